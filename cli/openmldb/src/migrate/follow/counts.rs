//! Compares the stored rows with OpenMLDB's own count, which reveals what its log does not: a `TRUNCATE`.
//!
//! OpenMLDB counts deleted and expired rows until its garbage collection, so its count is an upper bound. It is never
//! less than the rows that it serves, and never more than the entries of its log.

use std::time::{Duration, Instant};

use crate::survey::Ttl;
use anyhow::{Result, bail, ensure};
use stela_client::TableHandle;

use super::super::compare;
use super::round::FollowSession;
use super::target::FollowedTable;
use super::verify::expected_tally;

/// How long the stored count may exceed OpenMLDB's. While applications write, the two can differ briefly.
const SURPLUS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the tablets may take to apply a new ttl.
const TTL_TIMEOUT: Duration = Duration::from_secs(5);
const TTL_POLL_INTERVAL: Duration = Duration::from_millis(50);
const REMEDY: &str = "it was probably truncated: drop the table in Stela, and begin again";

impl FollowedTable {
    /// Returns OpenMLDB's row count, if the stored log positions match its logs exactly.
    pub(super) fn source_rows(&self) -> Option<u64> {
        self.parts.iter().map(|part| part.status.lock().source_rows()).sum()
    }

    /// Returns the TTL of the first index in OpenMLDB, which is the index whose rows are counted.
    pub(super) fn first_ttl(&self) -> Ttl {
        self.source.lock().table.indexes.first().map(|index| index.ttl).unwrap_or_default()
    }
}

impl FollowSession<'_> {
    /// Fails if OpenMLDB has removed rows without a log entry, and its TTL cannot be the cause.
    pub(super) fn check_truncation(&mut self, target: &FollowedTable, now: Instant) -> Result<()> {
        let ttl = target.first_ttl();
        for part in &target.parts {
            let Some(entry) = part.status.lock().emptied_at() else { continue };
            let finding =
                format!("partition {} had no rows in OpenMLDB after entry {entry}", part.pid);
            // Only an age limit can empty a partition, because a row limit keeps the newest rows of each key.
            ensure!(ttl.minutes > 0 && !ttl.is_forever(), "{finding}: {REMEDY}");
            self.report_once(format!(
                "{}: {finding}: they have expired, or it was truncated; --finish compares the counts",
                target.name()
            ));
        }

        // A truncation also shows as a lasting surplus of stored rows.
        let stored = expected_tally(target).rows;
        let fewer = target.source_rows().filter(|rows| ttl.is_forever() && *rows < stored);
        let mut since = target.surplus_since.lock();
        let Some(rows) = fewer else {
            *since = None;
            return Ok(());
        };
        let surplus_start = *since.get_or_insert(now);
        if now - surplus_start > SURPLUS_TIMEOUT {
            bail!("OpenMLDB has {rows} rows, and {stored} are stored: {REMEDY}");
        }
        Ok(())
    }
}

/// Whether a partition was empty in OpenMLDB at some point, and the counts do not show that expiry was the cause. The
/// table's TTL must already be applied.
pub(super) async fn may_be_truncated(target: &FollowedTable, handle: &TableHandle) -> Result<bool> {
    if target.parts.iter().all(|part| part.status.lock().emptied_at().is_none()) {
        return Ok(false);
    }

    let deadline = Instant::now() + TTL_TIMEOUT;
    while Instant::now() < deadline {
        let unexpired = compare::count_rows(handle).await?;
        if unexpired.is_some_and(|rows| rows == 0 || Some(rows) == target.source_rows()) {
            return Ok(false);
        }
        tokio::time::sleep(TTL_POLL_INTERVAL).await;
    }
    Ok(true)
}

/// Compares the row counts at the end of a migration, after the table's TTL is applied.
pub(super) async fn compare_with_source(
    target: &FollowedTable,
    handle: &TableHandle,
) -> Result<()> {
    let name = target.name();
    let mut stored = expected_tally(target).rows;
    let Some(rows) = target.source_rows() else {
        stela_terminal::eprint_status(&format!(
            "{name}: OpenMLDB reports no count of rows, so only its offsets were compared"
        ));
        return Ok(());
    };

    // A surplus may consist of expired rows, which disappear once the tablets apply the TTL.
    let deadline = Instant::now() + TTL_TIMEOUT;
    while rows < stored && !target.first_ttl().is_forever() && Instant::now() < deadline {
        let Some(unexpired) = compare::count_rows(handle).await? else { return Ok(()) };
        stored = unexpired;
        tokio::time::sleep(TTL_POLL_INTERVAL).await;
    }
    ensure!(rows >= stored, "OpenMLDB has {rows} rows, and {stored} are stored: {REMEDY}");

    // Each entry puts at most one row, so any further rows are not in the logs.
    let entries: u64 = target.parts.iter().map(|part| part.status.lock().progress.last).sum();
    ensure!(
        rows <= entries,
        "OpenMLDB has {rows} rows, but its logs have only {entries} entries, so {} rows are missing: export the table with SQL instead",
        rows - stored
    );

    if rows > stored {
        stela_terminal::eprint_status(&format!(
            "{name}: OpenMLDB counts {} rows more, since it counts deleted and expired rows until it collects them",
            rows - stored
        ));
    }
    Ok(())
}
