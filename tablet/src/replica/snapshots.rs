//! Tracks whether a replica's snapshots are running, paused, or blocked by lack of disk space.

use stela_types::ids::Offset;

/// The state of snapshot creation for one replica.
#[derive(Default)]
pub struct Snapshots {
    /// Whether an operator has paused snapshots. The pause is not persisted across restarts.
    pub paused: bool,
    making: Option<Offset>,
    running: bool,
    /// The free disk bytes and the row count at the time the last snapshot ran out of disk space.
    unfit: Option<(u64, u64)>,
}

impl Snapshots {
    /// Records that a snapshot up to offset `to` has started.
    pub fn begin(&mut self, to: Offset) {
        (self.making, self.running) = (Some(to), true);
    }

    /// Records that the snapshot has ended. `kept` means that its file could not be removed, so its entries must still
    /// not be truncated.
    pub fn end(&mut self, kept: bool) {
        self.running = false;
        if !kept {
            self.making = None;
        }
    }

    /// Records that a snapshot ran out of disk space, given the free bytes and row count at that time.
    pub fn did_not_fit(&mut self, free: u64, rows: u64) {
        self.unfit = Some((free, rows));
    }

    /// Returns whether a snapshot is worth trying: none has run out of space, or there is now clearly more space or
    /// fewer rows.
    #[must_use]
    pub fn may_fit(&self, free: u64, rows: u64) -> bool {
        let more = |before: u64| before + before / 8;
        self.unfit
            .is_none_or(|(free_then, rows_then)| free > more(free_then) || more(rows) < rows_then)
    }

    /// Returns whether a snapshot is being made.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.running
    }

    /// Returns whether truncating to `to` would remove entries of a running snapshot.
    #[must_use]
    pub fn forbids_cut(&self, to: Offset) -> bool {
        self.making.is_some_and(|making| to < making)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_did_not_fit_is_not_tried_again_until_that_may_be_different() {
        let mut snapshots = Snapshots::default();
        assert!(snapshots.may_fit(0, 9000));
        snapshots.did_not_fit(800, 9000);
        assert!(!snapshots.may_fit(800, 9000) && !snapshots.may_fit(900, 8000));
        assert!(snapshots.may_fit(901, 9000) && snapshots.may_fit(800, 7999));
    }
}
