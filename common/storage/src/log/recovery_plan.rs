//! Determines from a scan where the log ends and which ranges are corrupt (R24).
//!
//! A break in the chain of batches below the highest sync mark is corruption, because those bytes were synced. The same
//! applies to a break before the end of a truncated file or of unreadable pages, because sync marks may have been lost
//! with them. The first break that is not corruption starts the torn tail. Nothing after it was ever reported as
//! synced, so it is truncated.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::corruption_scope::CorruptionScope;
use super::ends::Ends;
use super::scan::{FoundSegment, Scan};
use super::segment::{HEADER, Segment};
use super::{OpenError, Position, files};
use stela_types::ids::PartitionKey;

/// A range that was synced and is now corrupt. Recovery leaves it in place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorruptRange {
    /// The segment file in which the range starts.
    pub path: PathBuf,
    /// The start of the range.
    pub at: Position,
    /// The length of the range in bytes.
    pub bytes: u64,
    /// The cause.
    pub reason: &'static str,
    /// The partitions that could not be shown to be intact (R30).
    pub suspects: BTreeSet<PartitionKey>,
}

/// A tail that was never reported as synced. It is truncated because it was only partly written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The new end of the log.
    pub at: Position,
    /// The distance from the new end to the end of the last valid bytes.
    pub bytes: u64,
}

/// The changes that recovery will make, and the findings that it will report.
pub(super) struct RecoveryPlan {
    /// The segments to keep. The log continues after the `end` of the last one.
    pub(super) kept: Vec<FoundSegment>,
    /// The segments to remove as part of the torn tail.
    pub(super) dropped: Vec<FoundSegment>,
    /// The end of the log.
    pub(super) end: Position,
    /// The start of the tail, after which nothing is known to be synced.
    pub(super) tail: Position,
    /// Whether the retained log ends with a clean-shutdown record.
    pub(super) clean: bool,
    pub(super) torn: Option<TornTail>,
    /// The corrupt ranges of log positions in ascending order, each with its cause.
    pub(super) corruption: Vec<(Range<u64>, &'static str)>,
}

impl RecoveryPlan {
    /// Plans the recovery of the log in `dir`.
    ///
    /// # Errors
    /// None of the segments to keep is readable. A repair would leave no log for later starts, so the files are left
    /// unchanged.
    pub(super) fn new(dir: &Path, scan: &mut Scan) -> Result<Self, OpenError> {
        // Breaks below this position are corruption, and the first other break starts the torn tail.
        let synced_end = scan.mark.max(scan.unreadable_end);
        let torn_index = scan.breaks.iter().position(|gap| gap.truncate_at >= synced_end);
        let corrupt_breaks = &scan.breaks[..torn_index.unwrap_or(scan.breaks.len())];
        let corruption = corrupt_breaks.iter().map(|gap| (gap.range.clone(), gap.reason)).collect();

        let torn_break = torn_index.map(|index| &scan.breaks[index]);
        let end = torn_break.map_or(scan.end, |gap| gap.truncate_at);
        let clean = torn_break.map_or(scan.clean, |gap| gap.clean);
        let torn = torn_break.map(|_| TornTail { at: end, bytes: scan.end.0 - end.0 });

        let length = scan.length;
        // A segment without any valid batch is dropped, and the log continues at the end of the previous one.
        let (mut kept, dropped): (Vec<_>, Vec<_>) = std::mem::take(&mut scan.segments)
            .into_iter()
            .partition(|segment| segment.number * length + HEADER < end.0);
        if let Some(last) = kept.last_mut() {
            last.end = last.end.min(end.0 - last.number * length);
        }

        if !kept.iter().any(|segment| segment.readable) {
            return Err(OpenError::Unreadable { dir: dir.to_owned() });
        }
        Ok(Self { kept, dropped, end, tail: scan.mark, clean, torn, corruption })
    }
}

/// Returns the corrupt byte ranges of a segment, excluding its header page.
pub(super) fn holes(
    corruption: &[(Range<u64>, &'static str)],
    number: u64,
    length: u64,
) -> Vec<Range<u64>> {
    let first = number * length + HEADER;
    let end = (number + 1) * length;
    let inside = corruption
        .iter()
        .map(|(range, _)| range.start.max(first)..range.end.min(end))
        .filter(|range| !range.is_empty());
    inside.map(|range| range.start - number * length..range.end - number * length).collect()
}

/// Replays the records to find the end of each partition and the suspects of each corrupt range.
pub(super) fn assess(
    dir: &Path,
    length: u64,
    segments: &[&Segment],
    end: Position,
    corruption: Vec<(Range<u64>, &'static str)>,
) -> (Ends, Vec<CorruptRange>) {
    // Each segment starts with the ends of all partitions, so without corruption only the last segment is needed.
    let from = if corruption.is_empty() { segments.len().saturating_sub(1) } else { 0 };
    let mut scope = CorruptionScope::default();
    let mut corrupt_starts = corruption.iter().map(|(range, _)| range.start).peekable();

    for segment in &segments[from..] {
        let (limit, _) = segment.end(end);
        let mut byte = HEADER;
        loop {
            // The assessment needs corrupt ranges and records interleaved in log order.
            let next = segment.record(byte, limit);
            let position = segment.position(next.map_or(limit, |(start, _)| start));
            while corrupt_starts.next_if(|start| *start < position.0).is_some() {
                scope.note_corruption();
            }

            let Some((start, record)) = next else { break };
            scope.record(&record);
            byte = start + record.raw.len() as u64;
        }
    }
    for _ in corrupt_starts {
        scope.note_corruption();
    }

    let (ends, suspects) = scope.finish();
    let corruption = corruption.into_iter().zip(suspects);
    let corruption = corruption.map(|((range, reason), suspects)| CorruptRange {
        path: files::segment(dir, range.start / length),
        at: Position(range.start),
        bytes: range.end - range.start,
        reason,
        suspects,
    });
    (ends, corruption.collect())
}
