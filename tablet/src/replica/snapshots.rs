//! Tracks whether a replica's snapshots are running, paused, or blocked by lack of disk space.

use stela_types::ids::Offset;

/// The state of snapshot creation for one replica.
#[derive(Default)]
pub struct SnapshotState {
    /// Whether an operator has paused snapshots. The pause is not persisted across restarts.
    pub paused: bool,
    /// Whether the last snapshot has failed.
    pub has_failed: bool,
    /// Whether the last merge has failed.
    pub has_merge_failed: bool,
    protected_up_to: Option<Offset>,
    running: bool,
    /// The free disk bytes and the row count at the time the last snapshot ran out of disk space.
    last_out_of_space: Option<(u64, u64)>,
}

impl SnapshotState {
    /// Records that a snapshot up to offset `to` has started.
    pub fn begin(&mut self, to: Offset) {
        self.protected_up_to = Some(to);
        self.running = true;
    }

    /// Records that the snapshot has ended. If its file is kept because it could not be removed, its entries must still
    /// not be truncated.
    pub fn end(&mut self, is_file_kept: bool) {
        self.running = false;
        if !is_file_kept {
            self.protected_up_to = None;
        }
    }

    /// Records whether a snapshot has succeeded.
    pub fn record_outcome(&mut self, has_succeeded: bool) {
        self.has_failed = !has_succeeded;
        if has_succeeded {
            self.last_out_of_space = None;
        }
    }

    /// Records that a snapshot ran out of disk space, given the free bytes and row count at that time.
    pub fn did_not_fit(&mut self, free: u64, rows: u64) {
        self.last_out_of_space = Some((free, rows));
    }

    /// Returns whether a snapshot is worth trying: none has run out of space, or there is now clearly more space or
    /// fewer rows.
    #[must_use]
    pub fn may_fit(&self, free: u64, rows: u64) -> bool {
        let with_margin = |amount: u64| amount + amount / 8;
        self.last_out_of_space.is_none_or(|(free_then, rows_then)| {
            free > with_margin(free_then) || with_margin(rows) < rows_then
        })
    }

    /// Returns whether a snapshot is being made.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.running
    }

    /// Returns whether truncating to `to` would remove entries of a running snapshot.
    #[must_use]
    pub fn forbids_truncation(&self, to: Offset) -> bool {
        self.protected_up_to.is_some_and(|last_protected| to < last_protected)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn out_of_space_snapshot_is_retried_only_with_more_space_or_fewer_rows() {
        let mut snapshots = SnapshotState::default();
        assert!(snapshots.may_fit(0, 9000));
        snapshots.did_not_fit(800, 9000);
        assert!(!snapshots.may_fit(800, 9000) && !snapshots.may_fit(900, 8000));
        assert!(snapshots.may_fit(901, 9000) && snapshots.may_fit(800, 7999));
    }
}
