//! Decides what a partition's leader writes, sends to other clusters, and accepts from them.
//!
//! Requests and replies may be delayed, duplicated or answered by a deposed leader. Each decision therefore compares
//! histories, and never relies on an earlier message.
//!
//! The *source* is the cluster that sends data: the primary, or a standby while it repairs the primary. Two logs are
//! identical up to their *common offset*. The *verified offset* is the same, except that it is 0 if a rollback may have
//! made different markers look equal.

use std::num::NonZeroU64;

use stela_types::ids::{Epoch, Offset};

use crate::history::{History, Marker};
use crate::role::{Mode, Role};
use crate::surplus::{Disposal, Surplus};

/// The metadata that a partition's leader has received from its own nameservers. It may be out of date.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaderView {
    /// The role of the leader's cluster.
    pub role: Role,
    /// The leader's epoch.
    pub epoch: Epoch,
    /// The nonce of the leader's markers.
    pub nonce: Option<NonZeroU64>,
    /// The permission to replace entries that the other cluster lacks.
    pub consent: Consent,
}

/// The permission to replace entries that the other cluster lacks, after saving them (X15, X17).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Consent {
    /// The leader keeps the entries, unless a failover has abandoned them.
    None,
    /// A standby follows any later marker, because its table is dropped or its format level has no repairs.
    Implied,
    /// An operator has ordered a repair, which replaces the log if it has diverged.
    Repair,
    /// An operator has ordered a repair, which replaces the partition even if its log has not diverged.
    ForcedRepair,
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
    /// Returns whether an operator has ordered a repair of the partition.
    #[must_use]
    pub fn is_repairing(&self) -> bool {
        matches!(self.consent, Consent::Repair | Consent::ForcedRepair)
    }

    /// Returns the marker that the log must end with, or `None` on a standby and during a repair.
    fn own_marker(&self) -> Option<Marker> {
        if self.is_repairing() {
            return None;
        }
        let is_seal = match self.role.mode() {
            Mode::Primary => false,
            Mode::Draining { .. } => true,
            Mode::Standby => return None,
        };

        Some(Marker {
            generation: self.role.generation(),
            epoch: self.epoch,
            is_seal,
            nonce: self.nonce,
        })
    }

    /// Returns the marker that the leader must append before any other entry, given the last one in its log (X3).
    #[must_use]
    pub fn marker_to_append(&self, last: Option<Marker>) -> Option<Marker> {
        let own = self.own_marker()?;
        let Some(last) = last else { return Some(own) };

        // After a repair or a recovery of the metadata, the log may end with a higher marker that no cluster remembers.
        let is_from_other_leader = last.epoch != own.epoch || last.nonce != own.nonce;
        let is_inherited = own.nonce.is_some() && is_from_other_leader;
        (own > last || is_inherited).then_some(own)
    }

    /// Returns whether the leader may append a client's write or an entry of its own, such as an expiry, given the last
    /// marker in its log (X4). Given the last committed marker, it returns whether the leader may answer a retry from
    /// an entry that it has inherited.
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
        let own_marker = self.own_marker()?;
        if committed.last_marker() != Some(own_marker) {
            return None;
        }

        // Entries suffice only if the standby can continue from the common offset, and the log still has them.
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
            Comparison::Stale | Comparison::Diverged => Action::Ignore,
            // Only a snapshot repairs a primary, or rows that the logs cannot tell apart.
            _ if self.role.mode() != Mode::Standby || self.consent == Consent::ForcedRepair => {
                Action::Ignore
            }
            // Logs that share no marker need a snapshot first, unless this one is empty and the source's begins with a
            // marker. Otherwise this log could end up with entries that no marker identifies.
            _ if log.common_offset(source) == Offset(0) && !can_start_empty(log, source) => {
                Action::Ignore
            }
            Comparison::Behind => Action::Append,
            Comparison::ReplaceAfter(last_kept) if last_kept >= rewind_limit => {
                Action::Rewind(last_kept)
            }
            // The next request asks for a snapshot.
            Comparison::ReplaceAfter(_) => Action::Ignore,
        }
    }

    /// Decides what to do with a snapshot at `offset` from a cluster whose committed history is `source`. Installing it
    /// must not remove any entry that the source has (X7).
    #[must_use]
    pub fn on_snapshot(&self, log: &History, offset: Offset, source: &History) -> Action {
        if offset < self.snapshot_must_reach(log, source) {
            return Action::Ignore;
        }

        match self.compare(log, source) {
            Comparison::Behind if offset > log.last() => Action::Install(log.last()),
            Comparison::ReplaceAfter(last_kept) => Action::Install(last_kept),
            _ => Action::Ignore,
        }
    }

    /// Returns the lowest offset of a snapshot that may replace the log. A primary fetches no entries afterwards.
    #[must_use]
    pub fn snapshot_must_reach(&self, log: &History, source: &History) -> Offset {
        match self.role.mode() {
            Mode::Standby => log.common_offset(source).max(source.first_marker_offset()),
            Mode::Primary | Mode::Draining { .. } => source.last(),
        }
    }

    /// Compares the log with the committed history of the primary or, on a primary, of the source of its repair.
    #[must_use]
    pub fn compare(&self, log: &History, source: &History) -> Comparison {
        if self.role.mode() != Mode::Standby {
            return self.compare_with_standby(log, source);
        }
        let verified = log.verified_offset(source);

        // A leader answers only after it has committed its own marker. If the log already has a marker of the followed
        // generation, and the reply's history is a strict prefix of the log, the reply is therefore a delayed one.
        let is_followed = |history: &History| {
            history.last_marker().is_some_and(|marker| marker.generation == self.role.generation())
        };
        let is_delayed = verified == source.last() && verified < log.last() && is_followed(log);

        if is_delayed || !is_followed(source) {
            Comparison::Stale
        } else if self.consent == Consent::ForcedRepair {
            self.replace_after(Offset(0), log, source)
        } else if verified == log.last() {
            Comparison::Behind
        } else {
            self.replace_after(verified, log, source)
        }
    }

    /// Compares a primary's log with a standby's. Only a repair lets the standby's entries replace it.
    fn compare_with_standby(&self, log: &History, standby: &History) -> Comparison {
        let last_kept = match self.consent {
            Consent::None | Consent::Implied => return Comparison::Stale,
            Consent::Repair => standby.verified_offset(log),
            // Either side may have expired rows of the shared entries, so all of them are saved.
            Consent::ForcedRepair => Offset(0),
        };

        if standby.has_data_after(last_kept) {
            self.replace_after(last_kept, log, standby)
        } else {
            Comparison::Stale
        }
    }

    /// Decides whether the entries after `last_kept` may be replaced (X15).
    fn replace_after(&self, last_kept: Offset, log: &History, source: &History) -> Comparison {
        let has_consent = match self.consent {
            Consent::None => false,
            // A log without any marker is ordered before all others.
            Consent::Implied => source.last_marker() > log.last_marker(),
            Consent::Repair | Consent::ForcedRepair => true,
        };

        match Surplus::of_log(log, source).disposal(has_consent) {
            Disposal::Discard | Disposal::Save => Comparison::ReplaceAfter(last_kept),
            Disposal::Keep => Comparison::Diverged,
        }
    }
}

/// Returns whether the first copy can consist of entries. Otherwise it must be a snapshot, so that the standby's log
/// never has entries without a marker.
fn can_start_empty(log: &History, source: &History) -> bool {
    log.last() == Offset(0) && source.first_marker_offset() == Offset(1)
}

/// The relation between a leader's log and the history in another cluster's reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Comparison {
    /// The reply gives no reason to change the log, which happens in three cases:
    /// * The reply is not from the generation that this standby follows.
    /// * The reply was delayed, and this standby has since received more.
    /// * This cluster is not a standby, and either no repair is ordered or the source has no data to contribute.
    Stale,
    /// The log is a prefix of the primary's, or equals it.
    Behind,
    /// The entries after this offset are to be saved and replaced.
    ReplaceAfter(Offset),
    /// The log has entries that the primary lacks, and must keep them.
    Diverged,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generation::{ClusterId, Generation};
    use crate::history::tests::history;

    const PRIMARY: ClusterId = ClusterId(1);
    const STANDBY: ClusterId = ClusterId(2);

    fn view(cluster: ClusterId, epoch: u64) -> LeaderView {
        let role = Role::new(cluster, Generation::first(PRIMARY));
        LeaderView { role, epoch: Epoch(epoch), nonce: None, consent: Consent::None }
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
    fn standby_keeps_what_the_primary_has_lost_until_a_repair() {
        let log = history("0.1..");
        let compare = |consent, source| {
            LeaderView { consent, ..view(STANDBY, 0) }.compare(&log, &history(source))
        };
        for source in ["0.12", "0.r", "0.r.....", "2"] {
            assert_eq!(compare(Consent::None, source), Comparison::Diverged, "{source}");
        }
        let written_as_primary = history("0.f.");
        assert_eq!(
            view(STANDBY, 0).compare(&written_as_primary, &history("0.")),
            Comparison::Diverged
        );
        assert_eq!(compare(Consent::Repair, "0.r"), Comparison::ReplaceAfter(Offset(2)));
        assert_eq!(compare(Consent::Repair, "0.1.."), Comparison::Behind);
        assert_eq!(compare(Consent::ForcedRepair, "0.1.."), Comparison::ReplaceAfter(Offset(0)));
    }

    #[test]
    fn repaired_primary_installs_all_that_the_standby_has_and_then_reopens_its_log() {
        let log = history("0.r.");
        let primary =
            |consent| LeaderView { consent, nonce: NonZeroU64::new(7), ..view(PRIMARY, 1) };
        let install =
            |consent, source, at| primary(consent).on_snapshot(&log, Offset(at), &history(source));
        assert_eq!(install(Consent::Repair, "0.2..", 5), Action::Install(Offset(2)));
        assert_eq!(install(Consent::Repair, "0.2..", 4), Action::Ignore);
        assert_eq!(install(Consent::None, "0.2..", 5), Action::Ignore);
        assert_eq!(install(Consent::Repair, "0.", 2), Action::Ignore);
        assert_eq!(install(Consent::ForcedRepair, "0.", 2), Action::Install(Offset(0)));
        assert_eq!(install(Consent::ForcedRepair, "", 0), Action::Ignore);

        assert!(!primary(Consent::Repair).is_writable(log.last_marker()));
        for repaired in ["0.2..", "0.f.s"] {
            assert!(
                primary(Consent::None).marker_to_append(history(repaired).last_marker()).is_some()
            );
        }
    }

    #[test]
    fn implied_consent_needs_a_higher_marker() {
        let standby = LeaderView { consent: Consent::Implied, ..view(STANDBY, 0) };
        let log = history("0.1..");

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
