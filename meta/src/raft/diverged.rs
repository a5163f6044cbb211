//! Detects that the group's log has diverged from entries that this directory has committed.
//!
//! This happens when an operator recovers the group from other nameservers, or when no witness knew of the entries
//! (O20). openraft assumes that it never happens, and would either panic or mistake the leader's entries for the local
//! ones.
//!
//! Invariant: openraft never receives a message from a current leader that contradicts the locally applied entries.
//! Instead, the process exits with an error that describes both sides and how to keep either. A leader of an earlier
//! term may legitimately have uncommitted entries; openraft tells it the later term, and it steps down.

use std::collections::BTreeSet;
use std::time::Duration;

use stela_meta_state::state::State;
use tokio::time::timeout;
use tonic::Status;

use super::compare::StateTransferError;
use super::node::RaftNode;
use super::types::{AppendRequest, LeaderId, LogId};
use crate::error::StartError;

/// The timeout for fetching the other side's state.
const FETCH_STATE_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of tables listed in the error.
const MAX_LISTED_TABLES: usize = 5;

/// The leader whose log has diverged from the local one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct DivergedLeader {
    /// The leader's node ID.
    pub(super) node: u64,
    /// The index of the first entry known to conflict with a local one.
    pub(super) from: u64,
}

/// Returns the index of the first entry in `theirs` that conflicts with the local entries up to `applied`. `ours` looks
/// up the local entries that have not been purged. Terms never decrease in a log, so an entry at or before `applied`
/// with a later term conflicts even if the local one was purged.
fn first_conflict(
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

/// A summary of one side's metadata: the index of its last entry and the names of its tables.
struct StateSummary {
    last: u64,
    tables: BTreeSet<String>,
}

impl StateSummary {
    fn from_state(state: &State, last: u64) -> Self {
        let tables = state.tables.values().filter(|table| table.hidden.is_none());
        Self { last, tables: tables.map(|table| format!("{}.{}", table.db, table.name)).collect() }
    }

    /// Describes this side, including the tables that the other side lacks.
    fn describe(&self, other: Option<&Self>) -> String {
        let Self { last, tables } = self;
        let mut text = format!("{} tables, up to entry {last}", tables.len());

        let exclusive_tables: Vec<&str> = match other {
            Some(other) => tables.difference(&other.tables).map(String::as_str).collect(),
            None => Vec::new(),
        };
        if !exclusive_tables.is_empty() {
            let names = exclusive_tables
                .iter()
                .take(MAX_LISTED_TABLES)
                .copied()
                .collect::<Vec<_>>()
                .join(", ");
            let more = exclusive_tables.len().saturating_sub(MAX_LISTED_TABLES);
            let more = if more > 0 { format!(" and {more} more") } else { String::new() };
            text.push_str(&format!(" (only there: {names}{more})"));
        }
        text
    }
}

impl RaftNode {
    /// Rejects a leader's entries if they conflict with the locally applied ones.
    pub(super) fn check_entries(&self, append: &AppendRequest) -> Result<(), Status> {
        let entries = append.entries.iter().map(|entry| entry.log_id);
        self.check_ids(append.vote.leader_id, append.prev_log_id.into_iter().chain(entries))
    }

    /// Rejects a snapshot whose last entry conflicts with the locally applied ones.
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
        let Some(from) = first_conflict(applied, leader, ids, |index| self.log().id_at(index))
        else {
            return Ok(());
        };

        self.set_diverged(DivergedLeader { node: leader.node_id, from });
        // This status makes the sender back off before retrying.
        let text = format!("this nameserver has committed another entry {from}");
        Err(Status::permission_denied(text))
    }

    /// Fetches and summarizes another member's metadata.
    async fn fetch_summary(
        &self,
        endpoint: &str,
        identity: stela_proto::raft::Identity,
    ) -> Result<StateSummary, StateTransferError> {
        let fetched = timeout(FETCH_STATE_TIMEOUT, self.fetch_state(endpoint, identity, 0)).await;
        let (meta, image) = fetched.unwrap_or(Err(StateTransferError::Timeout))?;
        let state = image.state()?;
        Ok(StateSummary::from_state(&state, meta.last_log_id.map_or(0, |id| id.index)))
    }

    /// Builds the error with which this nameserver exits, describing both sides.
    pub(super) async fn divergence_error(&self, leader: &DivergedLeader) -> StartError {
        let peer = self.peers().into_iter().find(|(_, identity)| identity.to == leader.node);
        let theirs = match &peer {
            Some((endpoint, identity)) => self.fetch_summary(endpoint, identity.clone()).await,
            None => Err(StateTransferError::NotMember),
        };

        let ours =
            self.store().read(|state| StateSummary::from_state(state, self.store().applied()));
        StartError::Diverged {
            dir: self.config().dir.clone(),
            from: leader.from,
            ours: ours.describe(theirs.as_ref().ok()),
            endpoint: peer.map_or_else(|| leader.node.to_string(), |(endpoint, _)| endpoint),
            theirs: match &theirs {
                Ok(theirs) => theirs.describe(Some(&ours)),
                Err(reason) => format!("an unknown state ({reason})"),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::log_id;

    #[test]
    fn only_applied_entries_can_conflict() {
        let ours =
            |index: u64| (index >= 5).then(|| log_id(if index < 8 { 2 } else { 3 }, 1, index));
        let of = |term: u64, theirs: &[LogId]| {
            let leader = LeaderId { term, node_id: 2 };
            first_conflict(log_id(3, 1, 9), leader, theirs.iter().copied(), ours)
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
    fn summary_lists_tables_missing_on_other_side() {
        let side = |last, names: &[&str]| {
            let tables = names.iter().map(|name| format!("db.{name}")).collect();
            StateSummary { last, tables }
        };
        let ours = side(40, &["a", "b", "c"]);
        let theirs = side(12, &["a"]);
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
