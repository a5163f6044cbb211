//! Detects that the group has gone on without committed entries of this directory.
//!
//! That happens when an operator lets other nameservers go on alone, or when nobody that was asked knew of the entries
//! (O20). The library assumes that it never does: it would panic, or take the leader's entries for those in this log.
//!
//! Invariant: the library gets no message of a present leader that contradicts what is applied here. The process ends
//! instead, with an error that says what both sides have, and how to keep either. A leader of an earlier term may have
//! entries that were never committed: it hears of the later term from the library, and steps down.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use stela_meta_state::state::State;
use tokio::time::timeout;
use tonic::Status;

use super::compare::StateTransferError;
use super::node::RaftNode;
use super::types::{LogId, TypeConfig};

/// The leader of a term.
type LeaderId = openraft::LeaderId<u64>;

use crate::error::StartError;

/// The other side has this time to say what it has.
const ANSWER: Duration = Duration::from_secs(3);
/// At most this many tables are named.
const NAMED: usize = 5;

/// The leader of the group that has gone on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Rival {
    /// Its number.
    pub(super) node: u64,
    /// Its first entry that contradicts one here, as far as it is known.
    pub(super) from: u64,
}

/// The first of these entries that contradicts what is applied here, up to `applied`. `ours` are the entries of this
/// log, if it still has them. Terms never decrease in a log, so an earlier entry with a later term is another one.
fn contradicts(
    applied: LogId,
    leader: LeaderId,
    theirs: impl IntoIterator<Item = LogId>,
    ours: impl Fn(u64) -> Option<LogId>,
) -> Option<u64> {
    let differs = |id: &LogId| {
        let later = id.leader_id > applied.leader_id;
        id.index <= applied.index && (later || ours(id.index).is_some_and(|own| own != *id))
    };
    if leader < applied.leader_id {
        return None;
    }
    theirs.into_iter().find(differs).map(|id| id.index)
}

/// What one side has: the index of its last entry, and the names of its tables.
struct Side {
    last: u64,
    tables: BTreeSet<String>,
}

impl Side {
    fn of(state: &State, last: u64) -> Self {
        let tables = state.tables.values().filter(|table| table.hidden.is_none());
        Self { last, tables: tables.map(|t| format!("{}.{}", t.db, t.name)).collect() }
    }

    /// Says what it has, and what the other side lacks.
    fn describe(&self, other: Option<&Self>) -> String {
        let Self { last, tables } = self;
        let mut text = format!("{} tables, up to entry {last}", tables.len());
        let only: Vec<&str> = match other {
            Some(other) => tables.difference(&other.tables).map(String::as_str).collect(),
            None => Vec::new(),
        };
        if !only.is_empty() {
            let named = only.iter().take(NAMED).copied().collect::<Vec<_>>().join(", ");
            let more = only.len().saturating_sub(NAMED);
            let more = if more > 0 { format!(" and {more} more") } else { String::new() };
            text.push_str(&format!(" (only there: {named}{more})"));
        }
        text
    }
}

impl RaftNode {
    /// Refuses entries of a leader that contradict what is applied here.
    pub(super) fn check_entries(
        &self,
        append: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), Status> {
        let entries = append.entries.iter().map(|entry| entry.log_id);
        self.check_ids(append.vote.leader_id, append.prev_log_id.into_iter().chain(entries))
    }

    /// The same for a snapshot that ends with this entry.
    pub(super) fn check_snapshot(
        &self,
        leader: LeaderId,
        last: Option<LogId>,
    ) -> Result<(), Status> {
        self.check_ids(leader, last)
    }

    fn check_ids(
        &self,
        leader: LeaderId,
        ids: impl IntoIterator<Item = LogId>,
    ) -> Result<(), Status> {
        let Some(applied) = self.store().last() else { return Ok(()) };
        let Some(from) = contradicts(applied, leader, ids, |index| self.log().id_at(index)) else {
            return Ok(());
        };
        self.set_rival(Rival { node: leader.node_id, from });
        // The sender waits before it tries again.
        let text = format!("this nameserver has committed another entry {from}");
        Err(Status::permission_denied(text))
    }

    /// The reason why this nameserver ends.
    pub(super) async fn diverged(&self, rival: &Rival) -> StartError {
        let there = self.others().into_iter().find(|(_, identity)| identity.to == rival.node);
        let theirs = match &there {
            Some((endpoint, identity)) => {
                timeout(ANSWER, self.state_of(endpoint, identity.clone(), 0)).await
            }
            None => Ok(Err(StateTransferError::NotMember)),
        };
        let theirs = theirs.unwrap_or(Err(StateTransferError::Timeout));
        let theirs = theirs.and_then(|(meta, image)| {
            let state = image.state()?;
            Ok(Side::of(&state, meta.last_log_id.map_or(0, |id| id.index)))
        });
        let ours = self.store().read(|state| Side::of(state, self.store().applied()));
        StartError::Diverged {
            dir: self.config().dir.clone(),
            from: rival.from,
            ours: ours.describe(theirs.as_ref().ok()),
            endpoint: there.map_or_else(|| rival.node.to_string(), |(endpoint, _)| endpoint),
            theirs: match &theirs {
                Ok(theirs) => theirs.describe(Some(&ours)),
                Err(why) => format!("an unknown state ({why})"),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::testing::log_id;

    use super::*;

    #[test]
    fn only_what_is_applied_here_can_be_contradicted() {
        let ours =
            |index: u64| (index >= 5).then(|| log_id(if index < 8 { 2 } else { 3 }, 1, index));
        let of = |term: u64, theirs: &[LogId]| {
            let leader = LeaderId::new(term, 2);
            contradicts(log_id(3, 1, 9), leader, theirs.iter().copied(), ours)
        };
        let with = |theirs: &[LogId]| of(4, theirs);
        assert_eq!(with(&[log_id(2, 1, 7), log_id(3, 1, 8), log_id(3, 1, 9)]), None);
        assert_eq!(with(&[log_id(2, 1, 7), log_id(4, 2, 8)]), Some(8));
        assert_eq!(with(&[log_id(2, 2, 7)]), Some(7), "another leader in the same term");
        assert_eq!(with(&[log_id(4, 2, 10)]), None, "what is not committed here may change");
        assert_eq!(with(&[log_id(1, 1, 3)]), None, "it is purged here");
        assert_eq!(with(&[log_id(4, 2, 3)]), Some(3), "a later term, although it is purged here");
        assert_eq!(
            of(2, &[log_id(2, 2, 8)]),
            None,
            "a leader that was replaced, and never committed it"
        );
    }

    #[test]
    fn both_sides_say_what_only_they_have() {
        let side = |last, names: &[&str]| {
            let tables = names.iter().map(|name| format!("db.{name}")).collect();
            Side { last, tables }
        };
        let (ours, theirs) = (side(40, &["a", "b", "c"]), side(12, &["a"]));
        assert_eq!(
            ours.describe(Some(&theirs)),
            "3 tables, up to entry 40 (only there: db.b, db.c)"
        );
        assert_eq!(theirs.describe(Some(&ours)), "1 tables, up to entry 12");
        let many = side(9, &["1", "2", "3", "4", "5", "6", "7"]);
        assert!(many.describe(Some(&theirs)).ends_with("db.5 and 2 more)"));
        assert_eq!(ours.describe(None), "3 tables, up to entry 40");
    }
}
