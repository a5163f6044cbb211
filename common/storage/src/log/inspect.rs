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
    let files = files::list(dir).map_err(OpenError::io(dir))?;
    let mut scan = scan::scan(disk, dir, &files.segments)?;
    let plan = RecoveryPlan::new(dir, &mut scan)?;

    let mut used_bytes = Vec::new();
    let mut segments = Vec::new();
    let mut end = scan.end;
    for scanned in plan.kept {
        used_bytes.push((scanned.path.clone(), scanned.end));
        let holes = recovery_plan::holes(&plan.corruption, scanned.number, scan.length);
        let segment =
            Segment::new(scanned.number, scan.length, scanned.file, scanned.map).with_holes(holes);
        segment.seal(scanned.end);
        end = Position(scanned.number * scan.length + scanned.end);
        segments.push(segment);
    }

    let start = segments.first().map_or(end, |first| first.position(0));
    let segment_refs: Vec<&Segment> = segments.iter().collect();
    let (ends, corruption) =
        recovery_plan::assess(dir, scan.length, &segment_refs, end, plan.corruption);

    Ok(Inspection {
        segments: used_bytes,
        start,
        end,
        clean: plan.clean,
        torn: plan.torn,
        corruption,
        ends: ends.sorted(),
        begins: first_offsets(&segments, end),
    })
}

/// Computes [`Inspection::begins`].
fn first_offsets(segments: &[Segment], log_end: Position) -> BTreeMap<PartitionKey, Offset> {
    // `None` marks a partition whose first record is not an entry, so that later entries do not count.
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
                Kind::EpochStart | Kind::Ends | Kind::Vote | Kind::Note | Kind::Inherited => {}
            }
            byte = start + record.raw.len() as u64;
        }
    }

    begins.into_iter().filter_map(|(key, first)| Some((key, first?))).collect()
}
