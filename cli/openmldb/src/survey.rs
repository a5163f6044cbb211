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
    let mut tables: BTreeMap<u32, Vec<assemble::FoundReplica>> = BTreeMap::new();
    for (path, PartitionId { tid, pid }) in partitions {
        let file = path.join("table_meta.txt");
        let meta = read_meta(&file)
            .map_err(|error| skipped.push(Skipped { path: file, reason: error.to_string() }))
            .ok();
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
    let undescribed =
        tables.iter().filter(|(_, copies)| copies.iter().all(|copy| copy.meta.is_none()));
    let undescribed = undescribed.map(|(tid, _)| *tid).collect();
    // Table ids only increase. If two tables have the same name, the older one was dropped while its tablet was down.
    let mut found = BTreeMap::new();
    for (tid, copies) in tables {
        for copies in assemble::group_by_table(copies) {
            let Some(table) = assemble::assemble_table(tid, &copies, &mut skipped) else {
                continue;
            };
            let Some(old) = found.insert((table.db.clone(), table.name.clone()), table) else {
                continue;
            };
            let reason = format!(
                "table {} was dropped and created again as number {tid}; to read number {}, name only its directories",
                old.name, old.tid
            );
            let dirs = old.parts.into_iter().flat_map(|part| part.replicas);
            skipped.extend(dirs.map(|copy| Skipped { path: copy.dir, reason: reason.clone() }));
        }
    }
    Ok(Survey { tables: found.into_values().collect(), skipped, undescribed })
}

fn read_meta(file: &Path) -> Result<TableMeta, MetaError> {
    TableMeta::parse(&files::read_text_file(file)?.ok_or(MetaError::Missing)?)
}
