//! Completes a migration: checks that everything is stored, applies the TTLs and marks the tables complete.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::Result;

use super::super::checkpoints::MigrationState;
use super::super::compare::{self, Tally};
use super::super::import::TableImport;
use super::counts;
use super::round::{FollowSession, partial_unless_failed};
use super::target::FollowedTable;
use super::verify::expected_tally;

/// A table whose rows in Stela have been tallied.
struct TalliedTable {
    tid: u32,
    target: Arc<FollowedTable>,
    stored: Tally,
    /// The last stored log index of each partition when the tally began.
    log_indexes: Vec<u64>,
}

impl TalliedTable {
    /// Whether entries have been stored since the tally began.
    fn is_outdated(&self) -> bool {
        last_stored_indexes(&self.target) != self.log_indexes
    }
}

impl FollowSession<'_> {
    /// Compares every table with what was received, and with OpenMLDB's offsets and counts. Returns `false` if new
    /// entries arrived meanwhile. Otherwise, all tables that match are marked complete. Applications are waiting during
    /// this step, so a table that was verified earlier is only counted.
    pub(super) async fn finish(&mut self) -> Result<bool> {
        let mut tallied = Vec::new();
        for (tid, target) in self.store.followed_tables() {
            let Some(handle) = target.handle.get() else { continue };
            let log_indexes = last_stored_indexes(&target);
            let counted = if target.is_verified.load(Ordering::Relaxed) {
                compare::count_rows(handle).await?
            } else {
                None
            };
            let stored = match counted {
                Some(rows) => Tally { rows, ..expected_tally(&target) },
                None => compare::tally_stored(self.client, handle).await?,
            };
            tallied.push(TalliedTable { tid, target, stored, log_indexes });
        }

        // The tallies are final only if another round finds that nothing has changed.
        let all_stored = self.poll_round().await?;
        let is_tallied = |tid: u32| tallied.iter().any(|table| table.tid == tid);
        let has_new_table = self.store.followed_tables().iter().any(|(tid, _)| !is_tallied(*tid));
        if !all_stored || has_new_table || tallied.iter().any(TalliedTable::is_outdated) {
            return Ok(false);
        }

        for TalliedTable { tid, target, stored, .. } in tallied {
            if self.store.target(tid).is_some() {
                self.complete(tid, &target, stored).await?;
            }
        }
        Ok(true)
    }

    /// Applies the TTLs and marks a table complete, or abandons it if its rows differ.
    async fn complete(
        &mut self,
        tid: u32,
        target: &Arc<FollowedTable>,
        stored: Tally,
    ) -> Result<()> {
        if !self.check_matches_received(tid, target, stored).await {
            return Ok(());
        }

        let refused: u64 =
            target.parts.iter().map(|part| part.status.lock().progress.refused).sum();
        let table_name = target.name();
        let table = target.source.lock().table.clone();
        let import = TableImport {
            args: self.args,
            client: self.client,
            checkpoints: self.checkpoints,
            table,
            final_state: MigrationState::Complete,
        };

        // The indexes and TTLs may have changed since following started.
        import.set_ttls(&import.define().await?).await?;
        if let Some(handle) = target.handle.get()
            && let Err(error) = counts::compare_with_source(target, handle).await
        {
            self.abandon_table(tid, &table_name, &format!("{error:#}")).await;
            return Ok(());
        }

        let may_be_truncated = match target.handle.get() {
            Some(handle) => counts::may_be_truncated(target, handle).await?,
            None => false,
        };
        self.checkpoints.set_state(&table_name, MigrationState::Complete).await?;
        if refused > 0 || may_be_truncated {
            self.status = partial_unless_failed(self.status);
        }

        let state = if refused > 0 {
            format!("but {refused} changes were left out")
        } else if may_be_truncated {
            "but OpenMLDB may have truncated some of them (compare with SELECT COUNT(*) there)"
                .into()
        } else {
            "complete".into()
        };
        stela_terminal::print_stdout(&format!(
            "{table_name}: {} rows, {state}: counted and compared\n",
            stored.rows
        ));
        Ok(())
    }
}

/// Returns the last stored log index of each partition.
fn last_stored_indexes(target: &FollowedTable) -> Vec<u64> {
    target.parts.iter().map(|part| part.status.lock().progress.last).collect()
}
