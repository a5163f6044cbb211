//! Decides from a scan where the log ends and which parts of it are damaged (R24).
//!
//! A break below the largest mark is damage, since those bytes were synced. So is a break before the end of a file that
//! is too short, or of bytes that the disk cannot read, as the marks may have been lost with them. The first other break
//! is where the tail is torn: nothing after it was ever reported as synced, and it is cut.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::damage_scope::DamageScope;
use super::ends::Ends;
use super::scan::{FoundSegment, Scan};
use super::segment::{HEADER, Segment};
use super::{OpenError, Position, files};
use stela_types::ids::PartitionKey;

/// Bytes that were synced and are not readable any more. They stay as they are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The segment file in which it begins.
    pub path: PathBuf,
    /// The start of the damage.
    pub at: Position,
    /// The number of damaged bytes.
    pub bytes: u64,
    /// The cause.
    pub reason: &'static str,
    /// The partitions that are not proven to be complete (R30).
    pub suspects: BTreeSet<PartitionKey>,
}

/// A tail that was never reported as synced. It is cut because part of it is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Torn {
    /// The new end of the log.
    pub at: Position,
    /// The distance from there to the end of the last valid bytes.
    pub bytes: u64,
}

/// What recovery will do and report.
pub(super) struct RecoveryPlan {
    /// The segments that stay. The log continues after the `end` of the last one.
    pub(super) kept: Vec<FoundSegment>,
    /// The segments that are removed with the torn tail.
    pub(super) dropped: Vec<FoundSegment>,
    /// The end of the log.
    pub(super) end: Position,
    /// The start of the tail: nothing after it is known to be synced.
    pub(super) tail: Position,
    pub(super) clean: bool,
    pub(super) torn: Option<Torn>,
    pub(super) damage: Vec<(Range<u64>, &'static str)>,
}

impl RecoveryPlan {
    /// Plans the recovery of the log in `dir`.
    ///
    /// # Errors
    /// Nothing that stays is readable. Later starts would find no log at all, so the files are left as they are.
    pub(super) fn new(dir: &Path, scan: &mut Scan) -> Result<Self, OpenError> {
        let damaged = scan.mark.max(scan.short);
        let torn_at = scan.breaks.iter().position(|one| one.cut >= damaged);
        let torn = torn_at.map(|at| &scan.breaks[at]);
        let (end, clean) = torn.map_or((scan.end, scan.clean), |one| (one.cut, one.clean));
        let torn = torn.map(|one| Torn { at: one.cut, bytes: scan.end.0 - one.cut.0 });
        let damaged = &scan.breaks[..torn_at.unwrap_or(scan.breaks.len())];
        let damage = damaged.iter().map(|one| (one.bad.clone(), one.reason)).collect();
        let length = scan.length;
        // A segment without any valid batch is dropped: the log continues at the end of the previous one.
        let (mut kept, dropped): (Vec<_>, Vec<_>) = std::mem::take(&mut scan.found)
            .into_iter()
            .partition(|found| found.number * length + HEADER < end.0);
        if let Some(last) = kept.last_mut() {
            last.end = last.end.min(end.0 - last.number * length);
        }
        if !kept.iter().any(|found| found.readable) {
            return Err(OpenError::Unreadable { dir: dir.to_owned() });
        }
        Ok(Self { kept, dropped, end, tail: scan.mark, clean, torn, damage })
    }
}

/// The damaged bytes of this segment after its header.
pub(super) fn holes(
    damage: &[(Range<u64>, &'static str)],
    number: u64,
    length: u64,
) -> Vec<Range<u64>> {
    let (first, behind) = (number * length + HEADER, (number + 1) * length);
    let inside = damage
        .iter()
        .map(|(bad, _)| bad.start.max(first)..bad.end.min(behind))
        .filter(|bad| !bad.is_empty());
    inside.map(|bad| bad.start - number * length..bad.end - number * length).collect()
}

/// Reads the records to find the end of each partition, and which partitions are complete.
pub(super) fn assess(
    dir: &Path,
    length: u64,
    segments: &[&Segment],
    end: Position,
    damage: Vec<(Range<u64>, &'static str)>,
) -> (Ends, Vec<Damage>) {
    // Each segment begins with the ends of all partitions. Without damage, the last segment is enough.
    let from = if damage.is_empty() { segments.len().saturating_sub(1) } else { 0 };
    let mut scope = DamageScope::default();
    let mut ahead = damage.iter().map(|(bad, _)| bad.start).peekable();
    for segment in &segments[from..] {
        let (limit, _) = segment.end(end);
        let mut byte = HEADER;
        loop {
            let next = segment.record(byte, limit);
            let at = segment.position(next.map_or(limit, |(start, _)| start));
            while ahead.next_if(|start| *start < at.0).is_some() {
                scope.damage();
            }
            let Some((start, record)) = next else { break };
            scope.record(&record);
            byte = start + record.raw.len() as u64;
        }
    }
    ahead.for_each(|_| scope.damage());
    let (ends, suspects) = scope.finish();
    let damage = damage.into_iter().zip(suspects);
    let damage = damage.map(|((bad, reason), suspects)| Damage {
        path: files::segment(dir, bad.start / length),
        at: Position(bad.start),
        bytes: bad.end - bad.start,
        reason,
        suspects,
    });
    (ends, damage.collect())
}
