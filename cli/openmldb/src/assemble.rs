//! Assembles a table from the replicas of its partitions.
//!
//! * The definition (`table_meta.txt`) is taken from the most up-to-date replicas, preferring the newest definition and
//!   then the most common one. Definitions that differ are reported. A lagging replica that has merely missed a schema
//!   change is not treated as corrupt.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::find::Skipped;
use crate::meta::{TableMeta, is_near_match};
use crate::partition::{FoundPartition, assemble_partition};
use crate::replica::summarize_replica;
use crate::table::Table;

/// The directory of one replica of a partition.
pub(crate) struct FoundReplica {
    pub(crate) path: PathBuf,
    pub(crate) pid: u32,
    /// The content of its `table_meta.txt`, or `None` if that file cannot be read.
    pub(crate) meta: Option<TableMeta>,
}

/// Separates tables that have the same id because they come from different clusters. Names that differ in a single
/// letter are treated as corruption, not as different tables.
pub(crate) fn group_by_table(mut replicas: Vec<FoundReplica>) -> Vec<Vec<FoundReplica>> {
    // Replicas without a definition come last, and join the first table.
    replicas.sort_by_key(|replica| replica.meta.is_none());

    let mut tables: Vec<Vec<FoundReplica>> = Vec::new();
    for replica in replicas {
        let is_same_table = |a: &TableMeta, b: &TableMeta| {
            is_near_match(&a.db, &b.db) && is_near_match(&a.name, &b.name)
        };
        let table = tables.iter_mut().find(|table| match (&table[0].meta, &replica.meta) {
            (Some(a), Some(b)) => is_same_table(a, b),
            _ => true,
        });
        match table {
            Some(table) => table.push(replica),
            None => tables.push(vec![replica]),
        }
    }
    tables
}

/// Assembles a table from its replicas. Returns `None` if no replica has a readable definition.
pub(crate) fn assemble_table(
    tid: u32,
    replicas: &[FoundReplica],
    skipped: &mut Vec<Skipped>,
) -> Option<Table> {
    let mut parts = BTreeMap::new();
    for FoundReplica { path, pid, .. } in replicas {
        parts.entry(*pid).or_insert_with(Vec::new).push(summarize_replica(path, *pid));
    }
    let mut parts: BTreeMap<u32, FoundPartition> =
        parts.into_iter().map(|(pid, replicas)| (pid, assemble_partition(pid, replicas))).collect();

    // Prefer, in this order, a definition that shows no corruption, is supported, belongs to an up-to-date replica, is
    // the newest (has the most columns, then indexes), and is the most common. Reversing lets the first win a tie.
    let candidates = definitions(replicas, &parts);
    let chosen = *candidates.iter().rev().max_by_key(|candidate| {
        let SharedDefinition { meta, count, is_up_to_date, .. } = **candidate;
        let size = (meta.columns.len(), meta.indexes.len());
        (meta.corruption_signs.is_empty(), meta.unsupported.is_none(), is_up_to_date, size, count)
    })?;
    let meta = chosen.meta;

    // The definitions have no checksums, so they are checked against each other and against the directories.
    let mut differences = compare_definitions(&candidates, chosen, skipped);
    differences.extend(id_mismatches(tid, replicas));
    let count = replicas.iter().map(|replica| replica.pid.saturating_add(1)).max().unwrap_or(0);
    if meta.partitions == 0 {
        differences.push("table_meta.txt lacks the number of partitions".into());
    } else if count > meta.partitions {
        differences.push(format!(
            "there is a partition {}, of {} partitions",
            count - 1,
            meta.partitions
        ));
    }

    // Partitions without any replica are listed too, so that their loss is reported.
    for pid in 0..meta.partitions {
        parts.entry(pid).or_insert_with(|| assemble_partition(pid, Vec::new()));
    }

    Some(Table {
        db: meta.db.clone(),
        name: meta.name.clone(),
        tid,
        columns: meta.columns.clone(),
        defaults: meta.defaults.clone(),
        first_columns: meta.first_columns,
        versions: meta.versions.clone(),
        indexes: meta.indexes.clone(),
        compressed: meta.compressed,
        partitions: if meta.partitions == 0 { count } else { meta.partitions },
        replicas: meta.replicas,
        unsupported: meta.corruption_signs.first().or(meta.unsupported.as_ref()).cloned(),
        parts: parts.into_values().collect(),
        differences,
    })
}

/// Describes the corruption in the candidates, and how they differ from the chosen definition. A definition that has
/// only missed a schema change is added to `skipped` instead.
fn compare_definitions(
    candidates: &[SharedDefinition<'_>],
    chosen: SharedDefinition<'_>,
    skipped: &mut Vec<Skipped>,
) -> Vec<String> {
    let mut differences = Vec::new();
    for &SharedDefinition { path, meta, count, is_up_to_date } in candidates {
        let path = path.join("table_meta.txt");
        let mut file = path.display().to_string();
        if count > 1 {
            file += &format!(" and {} others", count - 1);
        }
        differences.extend(meta.corruption_signs.iter().map(|sign| format!("{file}: {sign}")));

        let Some(detail) = difference(meta, chosen.meta) else { continue };
        let detail = format!("{detail} than in {}", chosen.path.join("table_meta.txt").display());
        if !is_up_to_date && is_earlier(meta, chosen.meta) {
            skipped.push(Skipped { path, reason: format!("the replica lags, and has {detail}") });
        } else {
            differences.push(format!("{file}: {detail}"));
        }
    }
    differences
}

/// Describes the definitions whose table or partition id contradicts the name of their directory.
fn id_mismatches(tid: u32, replicas: &[FoundReplica]) -> Vec<String> {
    let mut mismatches = Vec::new();
    for FoundReplica { path, pid, meta } in replicas {
        if meta.as_ref().is_some_and(|meta| (meta.tid, meta.pid) != (tid, *pid)) {
            let file = path.join("table_meta.txt");
            mismatches.push(format!(
                "{}: other numbers than in the name of its directory",
                file.display()
            ));
        }
    }
    mismatches
}

/// A table definition that one or more replicas share.
#[derive(Clone, Copy)]
struct SharedDefinition<'a> {
    /// The directory of the first replica with this definition.
    path: &'a Path,
    meta: &'a TableMeta,
    count: usize,
    /// Whether any of these replicas is the most up-to-date of its partition.
    is_up_to_date: bool,
}

/// Groups the replicas by their definition.
fn definitions<'a>(
    replicas: &'a [FoundReplica],
    parts: &BTreeMap<u32, FoundPartition>,
) -> Vec<SharedDefinition<'a>> {
    let mut shared: Vec<SharedDefinition<'a>> = Vec::new();
    for FoundReplica { path, pid, meta } in replicas {
        let Some(meta) = meta else { continue };
        let Some(part) = parts.get(pid) else { continue };

        let end = part.latest.map(|i| (part.replicas[i].term, part.replicas[i].last));
        let is_up_to_date = part
            .replicas
            .iter()
            .any(|replica| replica.dir == *path && Some((replica.term, replica.last)) == end);

        let is_same = |other: &TableMeta| {
            other.corruption_signs == meta.corruption_signs && difference(other, meta).is_none()
        };
        match shared.iter_mut().find(|other| is_same(other.meta)) {
            Some(other) => {
                other.count += 1;
                other.is_up_to_date |= is_up_to_date;
            }
            None => shared.push(SharedDefinition { path, meta, count: 1, is_up_to_date }),
        }
    }
    shared
}

/// Whether `earlier` can have evolved into `later` by adding columns, adding or dropping indexes, or changing TTLs.
fn is_earlier(earlier: &TableMeta, later: &TableMeta) -> bool {
    let keeps_indexes = earlier.indexes.len() <= later.indexes.len()
        && earlier.indexes.iter().zip(&later.indexes).all(|(earlier, later)| {
            (&earlier.name, &earlier.columns, &earlier.time)
                == (&later.name, &later.columns, &later.time)
        });

    // Apart from what a schema change can alter, the definitions must be equal.
    let changed = TableMeta {
        columns: later.columns.clone(),
        versions: later.versions.clone(),
        indexes: later.indexes.clone(),
        ..earlier.clone()
    };

    keeps_indexes
        && later.columns.starts_with(&earlier.columns)
        && later.versions.starts_with(&earlier.versions)
        && difference(&changed, later).is_none()
}

/// Describes the first difference between two definitions, if any.
fn difference(meta: &TableMeta, other: &TableMeta) -> Option<String> {
    let description = if (&meta.db, &meta.name) != (&other.db, &other.name) {
        format!("another name, `{}.{}`,", meta.db, meta.name)
    } else if let Some((column, _)) = meta.columns.iter().zip(&other.columns).find(|(a, b)| a != b)
    {
        format!("another definition of column `{}`", column.name)
    } else if meta.columns.len() != other.columns.len() || meta.first_columns != other.first_columns
    {
        "another number of columns".into()
    } else if let Some((index, _)) = meta.indexes.iter().zip(&other.indexes).find(|(a, b)| a != b) {
        format!("another definition of index `{}`", index.name)
    } else if meta.indexes.len() != other.indexes.len() {
        "another number of indexes".into()
    } else if meta.versions != other.versions {
        "other versions of the columns".into()
    } else if (meta.partitions, meta.replicas) != (other.partitions, other.replicas) {
        "another number of partitions or replicas".into()
    } else if meta.compressed != other.compressed || meta.unsupported != other.unsupported {
        "another way to store rows".into()
    } else {
        return None;
    };
    Some(description)
}
