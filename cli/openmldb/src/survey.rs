//! Which tables, partitions and copies there are in the directories of tablets.
//!
//! * Nothing is written, and [`survey`] reads only the beginnings and the ends of logs.
//! * What is left out is listed with the reason.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::PartitionId;
use crate::files;
use crate::find::{self, FoundPartitions};
pub use crate::find::{Skipped, SurveyError};
use crate::gather;
pub use crate::history::PassedOver;
use crate::meta::{Meta, MetaError};
pub use crate::partition::Part;
pub use crate::problem::OddEnd;
pub use crate::replica::Copy;
pub use crate::schema::{Column, Index, Kind, SchemaVersion, Ttl, TtlKind};
pub use crate::table::Table;

/// What the directories hold.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Survey {
    /// By database and name.
    pub tables: Vec<Table>,
    /// What holds no rows of users, or cannot be read.
    pub skipped: Vec<Skipped>,
    /// The numbers of the tables that no copy describes, so that their rows cannot be read.
    pub undescribed: Vec<u32>,
}

/// Looks at the data roots of tablets, at directories that contain some, or at single partitions.
///
/// # Errors
/// [`SurveyError::Io`]: one of the paths cannot be read.
pub fn survey(roots: &[PathBuf]) -> Result<Survey, SurveyError> {
    let FoundPartitions { partitions, mut skipped } = find::partitions(roots)?;
    let mut tables: BTreeMap<u32, Vec<gather::FoundReplica>> = BTreeMap::new();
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
                tables.entry(tid).or_default().push(gather::FoundReplica { path, pid, meta });
                continue;
            }
        };
        skipped.push(Skipped { path, reason });
    }
    let undescribed =
        tables.iter().filter(|(_, copies)| copies.iter().all(|copy| copy.meta.is_none()));
    let undescribed = undescribed.map(|(tid, _)| *tid).collect();
    // Numbers of tables only grow, so of two with one name the first was dropped while its tablet was away.
    let mut found = BTreeMap::new();
    for (tid, copies) in tables {
        for copies in gather::separate(copies) {
            let Some(table) = gather::table(tid, &copies, &mut skipped) else { continue };
            let Some(old) = found.insert((table.db.clone(), table.name.clone()), table) else {
                continue;
            };
            let reason = format!(
                "table {} was dropped and created again as number {tid}; to read number {}, name only its directories",
                old.name, old.tid
            );
            let dirs = old.parts.into_iter().flat_map(|part| part.copies);
            skipped.extend(dirs.map(|copy| Skipped { path: copy.dir, reason: reason.clone() }));
        }
    }
    Ok(Survey { tables: found.into_values().collect(), skipped, undescribed })
}

fn read_meta(file: &Path) -> Result<Meta, MetaError> {
    Meta::parse(&files::read(file)?.ok_or(MetaError::Missing)?)
}
