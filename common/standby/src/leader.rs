//! Decides what a partition's leader writes, sends to other clusters, and accepts from them.
//!
//! Requests and replies may be delayed, duplicated or answered by a deposed leader. Each decision therefore compares
//! histories, and never relies on an earlier message.

use stela_types::ids::{Epoch, Offset};

use crate::history::{History, Marker};
use crate::role::{Mode, Role};

/// The metadata that a partition's leader has received from its own nameservers. It may be out of date.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaderView {
    /// The role of the leader's cluster.
    pub role: Role,
    /// The leader's epoch.
    pub epoch: Epoch,
}

/// A standby's request for entries.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FetchRequest {
    /// The history of the standby's log.
    pub history: History,
    /// The lowest offset to which the standby can rewind, which is that of its oldest retained snapshot.
    pub rewind_limit: Offset,
}

/// The data with which the primary answers a [`FetchRequest`]. Each reply also has the primary's committed history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Offer {
    /// The committed entries after this offset.
    EntriesAfter(Offset),
    /// A snapshot that reaches at least this offset.
    SnapshotReaching(Offset),
}

/// The change that a standby makes to its log for a reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// The reply is stale or has nothing new.
    Ignore,
    /// The standby appends the entries of the reply that directly follow its log.
    Append,
    /// The standby saves its entries after this offset to `lost+found`, and truncates them.
    Rewind(Offset),
    /// The standby saves its entries after this offset to `lost+found`, and installs the snapshot.
    Install(Offset),
}

impl LeaderView {
    /// Returns the marker that the log must end with, or `None` on a standby.
    fn own_marker(&self) -> Option<Marker> {
        let is_seal = match self.role.mode() {
            Mode::Primary => false,
            Mode::Draining { .. } => true,
            Mode::Standby => return None,
        };
        Some(Marker { generation: self.role.generation(), epoch: self.epoch, is_seal })
    }

    /// Returns the marker that the leader must append before any other entry, given the last one in its log (X3).
    #[must_use]
    pub fn marker_to_append(&self, last: Option<Marker>) -> Option<Marker> {
        self.own_marker().filter(|marker| Some(*marker) > last)
    }

    /// Returns whether the leader may append a client's write or an entry of its own, such as an expiry, given the last
    /// marker in its log (X4). Given the last committed marker, it returns whether the leader may answer a retry from an
    /// entry that it has inherited.
    #[must_use]
    pub fn is_writable(&self, last: Option<Marker>) -> bool {
        self.own_marker().is_some_and(|marker| !marker.is_seal && last == Some(marker))
    }

    /// Answers a standby, given the committed history and the last entry that the log no longer has (X5). Returns
    /// `None` until the leader's own marker is committed, because the end of its log is not final before then.
    #[must_use]
    pub fn offer(
        &self,
        committed: &History,
        last_trimmed: Offset,
        request: &FetchRequest,
    ) -> Option<Offer> {
        self.own_marker().filter(|marker| committed.last_marker() == Some(*marker))?;
        let common = committed.common_offset(&request.history);
        let cannot_rewind = common < request.history.last() && common < request.rewind_limit;
        let needs_first_copy = common == Offset(0) && !can_start_empty(&request.history, committed);
        Some(if needs_first_copy || common < last_trimmed || cannot_rewind {
            Offer::SnapshotReaching(common.max(committed.first_marker_offset()))
        } else {
            Offer::EntriesAfter(common)
        })
    }

    /// Decides what to do with entries from a primary whose committed history is `source` (X6, X7).
    #[must_use]
    pub fn on_entries(&self, log: &History, rewind_limit: Offset, source: &History) -> Action {
        match self.compare(log, source) {
            Comparison::Stale => Action::Ignore,
            _ if log.common_offset(source) == Offset(0) && !can_start_empty(log, source) => {
                Action::Ignore
            }
            Comparison::Behind => Action::Append,
            Comparison::DivergedAfter(common) if common >= rewind_limit => Action::Rewind(common),
            // The next request asks for a snapshot.
            Comparison::DivergedAfter(_) => Action::Ignore,
        }
    }

    /// Decides what to do with a snapshot at `offset` from a primary whose committed history is `source`. Installing it
    /// must not remove any entry that the primary has (X7).
    #[must_use]
    pub fn on_snapshot(&self, log: &History, offset: Offset, source: &History) -> Action {
        match self.compare(log, source) {
            _ if offset < source.first_marker_offset() => Action::Ignore,
            Comparison::Behind if offset > log.last() => Action::Install(log.last()),
            Comparison::DivergedAfter(common) if offset >= common => Action::Install(common),
            _ => Action::Ignore,
        }
    }

    fn compare(&self, log: &History, source: &History) -> Comparison {
        let (own, other) = (log.last_marker(), source.last_marker());
        let is_followed = self.role.mode() == Mode::Standby
            && other.is_some_and(|marker| marker.generation == self.role.generation());
        // With the same last marker, one log is a prefix of the other, and a shorter one proves no divergence.
        if !is_followed || (other, source.last()) <= (own, log.last()) {
            return Comparison::Stale;
        }
        match log.common_offset(source) {
            common if common == log.last() => Comparison::Behind,
            common => Comparison::DivergedAfter(common),
        }
    }
}

/// Returns whether the first copy can consist of entries. Otherwise it must be a snapshot, so that the standby's log
/// never has entries without a marker.
fn can_start_empty(log: &History, source: &History) -> bool {
    log.last() == Offset(0) && source.first_marker_offset() == Offset(1)
}

/// The relation between a standby's log and the history in a reply.
enum Comparison {
    /// The reply is not from the followed generation, or is no newer than the log.
    Stale,
    /// The log is a prefix of the primary's.
    Behind,
    /// The log has entries after this offset that the primary lacks.
    DivergedAfter(Offset),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generation::{ClusterId, Generation};
    use crate::history::tests::history;

    const PRIMARY: ClusterId = ClusterId(1);
    const STANDBY: ClusterId = ClusterId(2);

    fn view(cluster: ClusterId, epoch: u64) -> LeaderView {
        LeaderView { role: Role::new(cluster, Generation::first(PRIMARY)), epoch: Epoch(epoch) }
    }

    #[test]
    fn writes_need_the_leaders_own_opening_marker() {
        let mut leader = view(PRIMARY, 1);
        let logs = ["..", "0.", "0.1", "1s"].map(|log| history(log).last_marker());
        assert_eq!(logs.map(|log| leader.is_writable(log)), [false, false, true, false]);
        let needs_marker =
            |leader: LeaderView| logs.map(|log| leader.marker_to_append(log).is_some());
        assert_eq!(needs_marker(leader), [true, true, false, false]);
        leader.role.begin_switchover(STANDBY).unwrap();
        assert_eq!(needs_marker(leader), [true, true, true, false]);
        assert_eq!(needs_marker(view(STANDBY, 1)), [false; 4]);
        assert!(!leader.is_writable(logs[2]) && !view(STANDBY, 1).is_writable(logs[2]));
    }

    #[test]
    fn snapshot_is_offered_only_if_entries_cannot_be_used() {
        let offer = |standby, rewind_limit, last_trimmed| {
            let request =
                FetchRequest { history: history(standby), rewind_limit: Offset(rewind_limit) };
            view(PRIMARY, 1).offer(&history("0..1.."), Offset(last_trimmed), &request)
        };
        assert_eq!(offer("", 0, 0), Some(Offer::EntriesAfter(Offset(0))));
        assert_eq!(offer("", 0, 1), Some(Offer::SnapshotReaching(Offset(1))));
        assert_eq!(offer("2", 0, 0), Some(Offer::SnapshotReaching(Offset(1))));
        assert_eq!(offer("0.", 2, 2), Some(Offer::EntriesAfter(Offset(2))));
        assert_eq!(offer("0.", 2, 3), Some(Offer::SnapshotReaching(Offset(2))));
        assert_eq!(offer("0....", 3, 0), Some(Offer::EntriesAfter(Offset(3))));
        assert_eq!(offer("0....", 4, 0), Some(Offer::SnapshotReaching(Offset(3))));
    }

    #[test]
    fn only_a_higher_marker_removes_entries() {
        let (standby, log) = (view(STANDBY, 0), history("0.1.."));
        let on_entries = |source, limit| standby.on_entries(&log, Offset(limit), &history(source));
        assert_eq!(on_entries("0.1...", 5), Action::Append);
        assert_eq!(on_entries("0.1", 0), Action::Ignore);
        assert_eq!(on_entries("0.......", 0), Action::Ignore);
        assert_eq!(on_entries("0.12", 3), Action::Rewind(Offset(3)));
        assert_eq!(on_entries("0.12", 4), Action::Ignore);
        let on_snapshot = |source, at| standby.on_snapshot(&log, Offset(at), &history(source));
        assert_eq!(on_snapshot("0.1...", 6), Action::Install(Offset(5)));
        assert_eq!(on_snapshot("0.1...", 5), Action::Ignore);
        assert_eq!(on_snapshot("0.12", 3), Action::Install(Offset(3)));
        assert_eq!(on_snapshot("0.12", 2), Action::Ignore);
    }
}
