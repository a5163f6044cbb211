//! Makes the result of recovery durable before any of it is reported (R24, H7).
//!
//! Four steps, each durable before the next:
//! 1. The valid tail after the largest mark is written again in place. Its bytes may only be in the page cache, and
//!    after a failed sync the pages may be marked clean. Writing them again makes them dirty, so that a sync writes
//!    them. The names of the segments are synced as well.
//! 2. A batch without records after the tail says that everything before it is synced. It replaces marks that were
//!    found only in the torn part, and it ends the state of a clean stop (R14). Damaged bytes before it are known as such
//!    by it, so it takes the place of their end if they fill the segment.
//! 3. If only headers that will be removed say which log this is, a segment that stays gets a new one.
//! 4. The rest of the segment is zeroed, and later segments are removed. So nothing of the old tail reappears after
//!    later appends (H6). Zeros also make a page usable that the disk could not read.
//!
//! **Crashes**: after a crash between these steps, the next recovery handles the log in the same way, since the part
//! that is cut was never reported.

use std::ops::Range;
use std::path::Path;

use super::batch::{self, BATCH_HEADER};
use super::recovery_plan::{self, RecoveryPlan};
use super::scan::{FoundSegment, Scan};
use super::segment::{FoundHeader, Header};
use super::{OpenError, Position, spare};
use crate::fs::{Disk, Why};

const CHUNK: usize = 1 << 20;

/// Carries out the repair. Afterwards the last kept segment ends after the new mark.
pub(super) fn repair(
    disk: &Disk,
    dir: &Path,
    scan: &Scan,
    plan: &mut RecoveryPlan,
) -> Result<(), OpenError> {
    for found in &plan.kept {
        let holes = recovery_plan::holes(&plan.damage, found.number, scan.length);
        write_again(found, plan.tail, scan.length, &holes)?;
    }
    disk.sync_dir(dir, Why::Recover).map_err(OpenError::io(dir))?;
    let whole = plan.clean && plan.torn.is_none();
    if let Some(last) = plan.kept.last_mut() {
        let io = |last: &FoundSegment| OpenError::io(&last.path);
        let room = scan.length - BATCH_HEADER as u64;
        if last.end == scan.length && damaged_from(last, scan.length, &plan.damage) <= room {
            last.end = room;
        }
        // A file that is too short stays as it is, as evidence. The log continues in the next segment.
        if last.end + BATCH_HEADER as u64 <= scan.length {
            let at = Position(last.number * scan.length + last.end);
            let mut mark = vec![0; BATCH_HEADER];
            batch::seal(&mut mark, 0, 0, scan.seed(last.number), at, at);
            last.file.write_at(&mark, last.end).map_err(io(last))?;
            last.file.sync(Why::Recover).map_err(io(last))?;
            last.end += BATCH_HEADER as u64;
        }
        if !whole || last.map.unreadable().is_some() {
            spare::zero(&last.file, last.end..scan.length, &|| false).map_err(io(last))?;
            last.file.sync(Why::Recover).map_err(io(last))?;
        }
    }
    let named = |found: &FoundSegment| matches!(found.header, FoundHeader::Good(_));
    if !plan.kept.iter().any(named)
        && let Some(found) = plan.kept.iter().rfind(|found| found.readable)
    {
        let header = Header { id: scan.id, number: found.number, length: scan.length };
        let write = || {
            found.file.write_at(&header.encode(), 0)?;
            found.file.sync(Why::Recover)
        };
        write().map_err(OpenError::io(&found.path))?;
    }
    for found in &plan.dropped {
        disk.remove_file(&found.path).map_err(OpenError::io(&found.path))?;
    }
    if plan.dropped.is_empty() {
        return Ok(());
    }
    disk.sync_dir(dir, Why::Recover).map_err(OpenError::io(dir))
}

/// The byte from which on all of the segment is damaged. What the disk cannot read and what a file is short of is found
/// again in any case, and no damage here.
fn damaged_from(last: &FoundSegment, length: u64, damage: &[(Range<u64>, &'static str)]) -> u64 {
    if last.map.unreadable().is_some() || (last.map.len() as u64) < length {
        return length;
    }
    let holes = recovery_plan::holes(damage, last.number, length);
    holes.iter().find(|hole| hole.end == length).map_or(length, |hole| hole.start)
}

/// Writes the valid bytes from `tail` on again: those between the holes.
fn write_again(
    found: &FoundSegment,
    tail: Position,
    length: u64,
    holes: &[Range<u64>],
) -> Result<(), OpenError> {
    let from = tail.0.saturating_sub(found.number * length);
    let end = found.end.min(found.map.len() as u64);
    if from >= end {
        return Ok(());
    }
    let io = || OpenError::io(&found.path);
    let mut chunk = vec![0; CHUNK];
    let mut at = from;
    while at < end {
        if let Some(hole) = holes.iter().find(|hole| hole.contains(&at)) {
            at = hole.end;
            continue;
        }
        let hole = holes.iter().map(|hole| hole.start).find(|start| *start > at);
        // At most CHUNK: no truncation.
        let len = (end.min(hole.unwrap_or(end)) - at).min(CHUNK as u64) as usize;
        found.file.read_at(&mut chunk[..len], at).map_err(io())?;
        found.file.write_again_at(&chunk[..len], at).map_err(io())?;
        at += len as u64;
    }
    found.file.sync(Why::Recover).map_err(io())
}
