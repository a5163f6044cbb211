//! Lists the tables, partitions and replicas in tablet data directories.
//!
//! * Nothing is written, and [`survey`] reads only the start and the end of each log.
//! * Everything that is skipped is listed with the reason.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::PartitionId;
use crate::assemble;
use crate::files;
use crate::find::{self, FoundPartitions};
pub use crate::find::{Skipped, SurveyError};
pub use crate::history::SkippedReplica;
use crate::meta::{MetaError, TableMeta};
pub use crate::partition::FoundPartition;
pub use crate::problem::IrregularTail;
pub use crate::replica::ReplicaSummary;
pub use crate::schema::{Column, DataType, Index, SchemaVersion, Ttl, TtlKind};
pub use crate::table::Table;

/// The contents of the surveyed directories.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Survey {
    /// The tables, sorted by database and name.
    pub tables: Vec<Table>,
    /// The paths that hold no user rows or cannot be read.
    pub skipped: Vec<Skipped>,
    /// The ids of the tables for which no replica has a definition, so that their rows cannot be read.
    pub undescribed: Vec<u32>,
}

/// Surveys `roots`, each of which is a tablet's data root, a directory that contains data roots, or a single partition.
///
/// # Errors
/// Returns [`SurveyError::Io`] if one of the paths cannot be read.
pub fn survey(roots: &[PathBuf]) -> Result<Survey, SurveyError> {
    let FoundPartitions { partitions, mut skipped } = find::find_partitions(roots)?;
    let replicas_by_tid = group_user_replicas(partitions, &mut skipped);

    let undescribed = replicas_by_tid
        .iter()
        .filter(|(_, replicas)| replicas.iter().all(|replica| replica.meta.is_none()))
        .map(|(tid, _)| *tid)
        .collect();
    let tables = assemble_tables(replicas_by_tid, &mut skipped);
    Ok(Survey { tables, skipped, undescribed })
}

/// Reads the definition in each directory, and groups the replicas by table id. System and derived tables are skipped.
fn group_user_replicas(
    partitions: Vec<(PathBuf, PartitionId)>,
    skipped: &mut Vec<Skipped>,
) -> BTreeMap<u32, Vec<assemble::FoundReplica>> {
    let mut tables: BTreeMap<u32, Vec<assemble::FoundReplica>> = BTreeMap::new();
    for (path, PartitionId { tid, pid }) in partitions {
        let file = path.join("table_meta.txt");
        let meta = match read_meta(&file) {
            Ok(meta) => Some(meta),
            Err(error) => {
                skipped.push(Skipped { path: file, reason: error.to_string() });
                None
            }
        };

        let system = ["__INTERNAL_DB", "INFORMATION_SCHEMA", "__PRE_AGG_DB"];
        let reason = match &meta {
            Some(meta) if system.contains(&meta.db.as_str()) => {
                format!("the database {} holds no data of users", meta.db)
            }
            Some(meta) if meta.derived => "it holds aggregations of another table".into(),
            _ => {
                tables.entry(tid).or_default().push(assemble::FoundReplica { path, pid, meta });
                continue;
            }
        };
        skipped.push(Skipped { path, reason });
    }
    tables
}

/// Assembles the newest table of each name, sorted by database and name.
fn assemble_tables(
    replicas_by_tid: BTreeMap<u32, Vec<assemble::FoundReplica>>,
    skipped: &mut Vec<Skipped>,
) -> Vec<Table> {
    let mut tables = BTreeMap::new();
    for (tid, replicas) in replicas_by_tid {
        for replicas in assemble::group_by_table(replicas) {
            let Some(table) = assemble::assemble_table(tid, &replicas, skipped) else {
                continue;
            };
            let Some(old) = tables.insert((table.db.clone(), table.name.clone()), table) else {
                continue;
            };

            // Table ids only increase. If two tables have the same name, the older one was dropped while its tablet was
            // down.
            let reason = format!(
                "table {} was dropped and created again as number {tid}; to read number {}, name only its directories",
                old.name, old.tid
            );
            let replicas = old.parts.into_iter().flat_map(|part| part.replicas);
            skipped.extend(
                replicas.map(|replica| Skipped { path: replica.dir, reason: reason.clone() }),
            );
        }
    }
    tables.into_values().collect()
}

fn read_meta(file: &Path) -> Result<TableMeta, MetaError> {
    TableMeta::parse(&files::read_text_file(file)?.ok_or(MetaError::Missing)?)
}
