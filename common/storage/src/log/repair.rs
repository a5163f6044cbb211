//! Makes the result of recovery durable before any of it is reported (R24, H7).
//!
//! The repair has four steps, each durable before the next starts:
//! 1. The valid tail after the highest sync mark is rewritten in place. Its bytes may exist only in the page cache, and
//!    after a failed sync the pages may be marked clean. Rewriting dirties them, so that a sync writes them. The
//!    directory is synced as well.
//! 2. An empty batch is written after the tail, as a sync mark for everything before it. It replaces marks that were
//!    found only in the torn part, and it clears the clean-shutdown state (R14). The mark also identifies invalid bytes
//!    before it as corruption, so if they extend to the end of the segment, it overwrites their last bytes.
//! 3. If only segments that will be removed have a valid header, a retained segment gets a new header, which preserves
//!    the log id.
//! 4. The rest of the segment is zeroed and later segments are removed, so that the old tail cannot reappear after
//!    later appends (H6). Zeroing also makes an unreadable page usable again.
//!
//! **Crashes**: after a crash between these steps, the next recovery handles the log in the same way, because the
//! truncated part was never reported as synced.

use std::ops::Range;
use std::path::Path;

use super::batch::{self, BATCH_HEADER};
use super::recovery_plan::{self, RecoveryPlan};
use super::scan::{FoundSegment, Scan};
use super::segment::{FoundHeader, Header};
use super::{OpenError, Position, spare};
use crate::fs::{Disk, SyncReason};

const CHUNK_BYTES: usize = 1 << 20;

/// Executes the repair. Afterwards, the last retained segment ends with the new sync mark.
pub(super) fn repair(
    disk: &Disk,
    dir: &Path,
    scan: &Scan,
    plan: &mut RecoveryPlan,
) -> Result<(), OpenError> {
    for segment in &plan.kept {
        let holes = recovery_plan::holes(&plan.corruption, segment.number, scan.length);
        rewrite_tail(segment, plan.tail, scan.length, &holes)?;
    }
    disk.sync_dir(dir, SyncReason::Recover).map_err(OpenError::io(dir))?;

    let intact = plan.clean && plan.torn.is_none();
    if let Some(last) = plan.kept.last_mut() {
        write_sync_mark(scan, last, &plan.corruption)?;
        if !intact || last.map.unreadable().is_some() {
            let io = || OpenError::io(&last.path);
            spare::zero(&last.file, last.end..scan.length, &|| false).map_err(io())?;
            last.file.sync(SyncReason::Recover).map_err(io())?;
        }
    }

    // The dropped segments may hold the only valid headers, so they are removed last.
    preserve_log_id(scan, &plan.kept)?;
    for segment in &plan.dropped {
        disk.remove_file(&segment.path).map_err(OpenError::io(&segment.path))?;
    }
    if plan.dropped.is_empty() {
        return Ok(());
    }
    disk.sync_dir(dir, SyncReason::Recover).map_err(OpenError::io(dir))
}

/// Appends and syncs an empty batch, which marks everything before it as synced.
fn write_sync_mark(
    scan: &Scan,
    last: &mut FoundSegment,
    corruption: &[(Range<u64>, &'static str)],
) -> Result<(), OpenError> {
    // Corruption that reaches the end of the segment gives up its last bytes to the mark.
    let last_mark_offset = scan.length - BATCH_HEADER as u64;
    if last.end == scan.length
        && corrupt_suffix_start(last, scan.length, corruption) <= last_mark_offset
    {
        last.end = last_mark_offset;
    }

    // A file that is too short is left unchanged as evidence, and the log continues in the next segment.
    if last.end > last_mark_offset {
        return Ok(());
    }

    let position = Position(last.number * scan.length + last.end);
    let mut mark = vec![0; BATCH_HEADER];
    batch::seal(&mut mark, 0, 0, scan.seed(last.number), position, position);
    last.file.write_at(&mark, last.end).map_err(OpenError::io(&last.path))?;
    last.file.sync(SyncReason::Recover).map_err(OpenError::io(&last.path))?;
    last.end += BATCH_HEADER as u64;
    Ok(())
}

/// Gives the last readable segment a new header, unless a retained segment has a valid one.
fn preserve_log_id(scan: &Scan, retained: &[FoundSegment]) -> Result<(), OpenError> {
    if retained.iter().any(|segment| matches!(segment.header, FoundHeader::Valid(_))) {
        return Ok(());
    }
    let Some(segment) = retained.iter().rfind(|segment| segment.readable) else { return Ok(()) };

    let header = Header { id: scan.id, number: segment.number, length: scan.length };
    segment.file.write_at(&header.encode(), 0).map_err(OpenError::io(&segment.path))?;
    segment.file.sync(SyncReason::Recover).map_err(OpenError::io(&segment.path))
}

/// Returns the offset from which the rest of the segment is corrupt, or `length` if its end is intact. Also returns
/// `length` for unreadable pages and short files, which every recovery detects without a sync mark.
fn corrupt_suffix_start(
    last: &FoundSegment,
    length: u64,
    corruption: &[(Range<u64>, &'static str)],
) -> u64 {
    if last.map.unreadable().is_some() || (last.map.len() as u64) < length {
        return length;
    }
    let holes = recovery_plan::holes(corruption, last.number, length);
    holes.iter().find(|hole| hole.end == length).map_or(length, |hole| hole.start)
}

/// Rewrites and syncs the valid bytes from `tail` onwards, skipping the holes.
fn rewrite_tail(
    segment: &FoundSegment,
    tail: Position,
    length: u64,
    holes: &[Range<u64>],
) -> Result<(), OpenError> {
    let from = tail.0.saturating_sub(segment.number * length);
    let end = segment.end.min(segment.map.len() as u64);
    if from >= end {
        return Ok(());
    }

    let io = || OpenError::io(&segment.path);
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut offset = from;
    while offset < end {
        if let Some(hole) = holes.iter().find(|hole| hole.contains(&offset)) {
            offset = hole.end;
            continue;
        }

        let hole = holes.iter().map(|hole| hole.start).find(|start| *start > offset);
        // The cast is lossless, because the length is at most one chunk.
        let len = (end.min(hole.unwrap_or(end)) - offset).min(CHUNK_BYTES as u64) as usize;
        segment.file.read_at(&mut chunk[..len], offset).map_err(io())?;
        segment.file.write_again_at(&chunk[..len], offset).map_err(io())?;
        offset += len as u64;
    }

    segment.file.sync(SyncReason::Recover).map_err(io())
}
