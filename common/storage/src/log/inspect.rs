//! Inspects a log without opening it. Every byte is verified as in recovery, but nothing is changed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::ends::End;
use super::record::Kind;
use super::recovery_plan::{self, CorruptRange, RecoveryPlan, TornTail};
use super::segment::{HEADER, Segment};
use super::{OpenError, Position, files, scan};
use crate::fs::Disk;
use stela_types::ids::{Offset, PartitionKey};

/// The content of a log's directory.
#[derive(Debug)]
pub struct Inspection {
    /// The segment files, each with the number of bytes in use.
    pub segments: Vec<(PathBuf, u64)>,
    /// The start of the oldest segment.
    pub start: Position,
    /// The end of the last record.
    pub end: Position,
    /// Whether the log was stopped cleanly.
    pub clean: bool,
    /// The torn tail that recovery would truncate. It was never reported as synced.
    pub torn: Option<TornTail>,
    /// Ranges that were synced and are now corrupt.
    pub corruption: Vec<CorruptRange>,
    /// The end of each partition.
    pub ends: BTreeMap<PartitionKey, End>,
    /// The offset of each partition's first retained entry. Partitions whose first record is not an entry are omitted.
    pub begins: BTreeMap<PartitionKey, Offset>,
}

/// Verifies the log in `dir`. No process may have it open.
///
/// # Errors
/// Fails like [`Log::open`](super::Log::open) if the log is completely unreadable, and also if there is no log.
pub fn inspect(disk: &Disk, dir: &Path) -> Result<Inspection, OpenError> {
    let found = files::list(dir).map_err(OpenError::io(dir))?;
    let mut scan = scan::scan(disk, dir, &found.segments)?;
    let plan = RecoveryPlan::new(dir, &mut scan)?;
    let mut used = Vec::new();
    let mut segments = Vec::new();
    let mut end = scan.end;
    for found in plan.kept {
        used.push((found.path.clone(), found.end));
        let holes = recovery_plan::holes(&plan.corruption, found.number, scan.length);
        let segment =
            Segment::new(found.number, scan.length, found.file, found.map).with_holes(holes);
        segment.seal(found.end);
        end = Position(found.number * scan.length + found.end);
        segments.push(segment);
    }
    let start = segments.first().map_or(end, |first| first.position(0));
    let list: Vec<&Segment> = segments.iter().collect();
    let (ends, damage) = recovery_plan::assess(dir, scan.length, &list, end, plan.corruption);
    let (clean, torn, ends) = (plan.clean, plan.torn, ends.sorted());
    let begins = first_offsets(&segments, end);
    Ok(Inspection { segments: used, start, end, clean, torn, corruption: damage, ends, begins })
}

fn first_offsets(segments: &[Segment], log_end: Position) -> BTreeMap<PartitionKey, Offset> {
    let mut begins: BTreeMap<PartitionKey, Option<Offset>> = BTreeMap::new();
    for segment in segments {
        let (limit, _) = segment.end(log_end);
        let mut byte = HEADER;
        while let Some((start, record)) = segment.record(byte, limit) {
            match record.kind {
                Kind::Entry => _ = begins.entry(record.partition).or_insert(Some(record.offset)),
                Kind::Truncate | Kind::Installed => {
                    _ = begins.entry(record.partition).or_insert(None)
                }
                Kind::Purge => _ = begins.remove(&record.partition),
                Kind::EpochStart | Kind::Ends | Kind::Vote | Kind::Note => {}
            }
            byte = start + record.raw.len() as u64;
        }
    }
    begins.into_iter().filter_map(|(key, first)| Some((key, first?))).collect()
}
