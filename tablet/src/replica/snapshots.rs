//! Whether snapshots of a replica are made: one at the moment, or none.

use stela_types::ids::Offset;

/// The making of snapshots of one replica.
#[derive(Default)]
pub struct Snapshots {
    /// No snapshot is made until an operator allows it again, or the process ends.
    pub paused: bool,
    making: Option<Offset>,
    running: bool,
    /// The free disk space, in bytes, and the number of rows when the last one did not fit on the disk.
    unfit: Option<(u64, u64)>,
}

impl Snapshots {
    /// A snapshot of the entries up to there is being made.
    pub fn begin(&mut self, to: Offset) {
        (self.making, self.running) = (Some(to), true);
    }

    /// It has ended. If its file could not be removed, the entries in it must not be cut: `kept`.
    pub fn end(&mut self, kept: bool) {
        self.running = false;
        if !kept {
            self.making = None;
        }
    }

    /// One did not fit on the disk, when this much space was free and there were that many rows.
    pub fn did_not_fit(&mut self, free: u64, rows: u64) {
        self.unfit = Some((free, rows));
    }

    /// Whether one may fit now: the last one did, or there is more space or are fewer rows.
    #[must_use]
    pub fn may_fit(&self, free: u64, rows: u64) -> bool {
        let more = |before: u64| before + before / 8;
        self.unfit.is_none_or(|(then, there)| free > more(then) || more(rows) < there)
    }

    /// Whether one is being made at this moment.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.running
    }

    /// Whether a truncation to that entry would cut entries of a snapshot that is being made.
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
