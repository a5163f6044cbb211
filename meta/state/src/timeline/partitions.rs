//! The events of partitions: elections, in-sync changes and operations.
//!
//! Texts and reasons name no partition, offset or target, so that the consequences of one failure form one group.

use stela_types::ids::{OpId, PartitionKey, TabletId};
use stela_types::wire::Member;

use super::REQUESTED;
use crate::command::Elect;
use crate::event::{Event, EventKind};
use crate::op::{Op, OpKind, OpStatus};
use crate::state::{Partition, State};

/// Describes an election, given the state before it.
pub(super) fn election(state: &State, elect: &Elect, cause: Option<&str>) -> Option<Event> {
    let partition = state.partitions.get(&elect.key)?;
    let former = state.endpoint(partition.leader);
    let mut text = if elect.leader == partition.leader {
        format!("{former} was elected again")
    } else {
        format!("leadership moved from {former}")
    };
    if elect.unclean.is_some() {
        text.insert_str(0, "unclean election, writes may be lost: ");
    }

    let is_planned = elect.surrendered.is_some() && elect.unclean.is_none();
    let mut event =
        Event::new(EventKind::Election, text, election_reason(state, partition, elect, cause));
    if elect.leader != partition.leader {
        event = event.with_target(state.endpoint(elect.leader));
    }
    Some(event.warning_if(!is_planned).with_replica(state, elect.key, partition.leader))
}

fn election_reason(
    state: &State,
    partition: &Partition,
    elect: &Elect,
    cause: Option<&str>,
) -> String {
    if elect.unclean.is_some() {
        let longest_log =
            "every in-sync replica may have lost its last writes, so the longest log leads";
        let reason = if elect.auto { longest_log } else { REQUESTED };
        return reason.to_owned();
    }

    if !state.is_leader_running(partition) {
        let failure = if state.is_healthy(partition.leader) { "restarted" } else { "went offline" };
        let request = if elect.auto || elect.surrendered.is_some() {
            ""
        } else {
            ", and an election was requested"
        };
        return format!("the leader's tablet {failure}{request}");
    }

    match (cause, partition.switch.and_then(|switch| state.ops.get(&switch.op))) {
        (Some(cause), _) => cause.to_owned(),
        (None, Some(op)) => origin(state, op),
        (None, None) if elect.surrendered.is_some() => "the leader stepped down".to_owned(),
        (None, None) if elect.auto => "the leader stopped serving".to_owned(),
        (None, None) => REQUESTED.to_owned(),
    }
}

/// Describes how a partition's in-sync set differs from the `former` one. `cause` explains a removal.
pub(super) fn in_sync_changes(
    state: &State,
    key: PartitionKey,
    former: &[Member],
    cause: Option<&str>,
) -> Vec<Event> {
    let Some(partition) = state.partitions.get(&key) else { return Vec::new() };
    let event = |tablet, action: &str, reason: &str| {
        let text = format!("{} {action} the in-sync set", state.endpoint(tablet));
        Event::new(EventKind::InSync, text, reason).with_replica(state, key, tablet)
    };
    let mut events = Vec::new();

    for member in former.iter().filter(|member| partition.member(member.tablet).is_none()) {
        let reason = if !state.is_healthy(member.tablet) {
            "its tablet is offline"
        } else if member.untrusted {
            "it may lack acknowledged writes"
        } else if partition.is_held(member.tablet) {
            "it is held until an operator recovers it"
        } else {
            cause.unwrap_or("it did not acknowledge the leader's messages in time")
        };
        events.push(event(member.tablet, "left", reason).warning());
    }

    for member in &partition.in_sync {
        match former.iter().find(|other| other.tablet == member.tablet) {
            None if member.tablet == partition.leader => {
                events.push(event(member.tablet, "joined", "it was elected"))
            }
            None => events.push(event(member.tablet, "joined", "it caught up with the leader")),
            Some(before) if !before.untrusted => events.extend(distrust(state, key, member.tablet)),
            Some(_) => {}
        }
    }
    events
}

/// Describes the partitions whose last online in-sync replica is on a tablet that is about to go offline.
pub(super) fn unserved_without(state: &State, tablet: TabletId) -> Vec<Event> {
    let unserved = state.partitions.iter().filter(|(_, partition)| {
        let members = partition.in_sync.iter().map(|member| member.tablet);
        members.filter(|member| state.is_healthy(*member)).eq([tablet])
    });
    let event =
        Event::new(EventKind::InSync, "became unserved", "the last in-sync replica went offline")
            .warning();
    unserved.map(|(key, _)| event.clone().with_replica(state, *key, tablet)).collect()
}

/// Describes why a member is untrusted, if it is.
pub(super) fn distrust(state: &State, key: PartitionKey, tablet: TabletId) -> Option<Event> {
    let doubt = state.partitions.get(&key)?.doubt(tablet)?;
    let text = format!("the replica on {} is no longer trusted", state.endpoint(tablet));
    Some(
        Event::new(EventKind::InSync, text, doubt.text())
            .warning()
            .with_replica(state, key, tablet),
    )
}

/// Describes an operation that a command has changed: the start and end of a move, and any failure.
pub(super) fn operation(
    state: &State,
    id: OpId,
    is_new: bool,
    cause: Option<&str>,
) -> Option<Event> {
    let op = state.ops.get(&id).filter(|op| is_new || op.status.is_final())?;
    let is_aborted = matches!(op.status, OpStatus::Failed | OpStatus::Canceled);
    let (kind, action) = match op.kind {
        OpKind::Migrate => (EventKind::Move, "moving a replica from"),
        OpKind::AddReplica => (EventKind::Move, "adding a replica on"),
        OpKind::DelReplica => (EventKind::Move, "removing a replica from"),
        OpKind::Backup | OpKind::SplitPartition => return None,
        _ if !is_aborted => return None,
        OpKind::ChangeLeader | OpKind::ReLoadTable => {
            (EventKind::Election, "a leader switch involving")
        }
        OpKind::OfflineReplica | OpKind::UpdatePartitionStatus => {
            (EventKind::InSync, "holding the replica on")
        }
        OpKind::ReAddReplica | OpKind::RecoverTable => {
            (EventKind::InSync, "recovering the replica on")
        }
        OpKind::MakeSnapshot => (EventKind::Table, "making a snapshot on"),
        OpKind::AddIndex => (EventKind::Table, "filling an index on"),
    };

    let reason = match cause {
        _ if is_aborted && !op.reason.is_empty() => op.reason.clone(),
        Some(cause) if is_new => cause.to_owned(),
        _ => origin(state, op),
    };
    let tablet = match op.to {
        Some(target) if op.kind == OpKind::AddReplica => target,
        _ => op.tablet,
    };
    let endpoint = state.endpoint(tablet);
    let event = Event::new(kind, format!("{}: {action} {endpoint}", outcome(op.status)), reason)
        .warning_if(op.status == OpStatus::Failed)
        .with_server(endpoint)
        .with_table(&op.db, &op.name)
        .with_partition(op.key);

    Some(match op.to {
        Some(target) if op.kind == OpKind::Migrate => event.with_target(state.endpoint(target)),
        _ => event,
    })
}

/// Returns the word for the status of an operation or a job.
pub(super) fn outcome(status: OpStatus) -> &'static str {
    match status {
        OpStatus::Inited | OpStatus::Doing => "planned",
        OpStatus::Done => "finished",
        OpStatus::Failed => "failed",
        OpStatus::Canceled => "canceled",
    }
}

/// States who has started an operation.
fn origin(state: &State, op: &Op) -> String {
    match op.job.and_then(|job| state.jobs.get(&job)) {
        Some(job) => format!("part of {}", job.kind.word()),
        None if op.maintains || op.auto => "planned by automatic placement".to_owned(),
        None => REQUESTED.to_owned(),
    }
}

impl Event {
    fn with_replica(self, state: &State, key: PartitionKey, tablet: TabletId) -> Self {
        self.with_server(state.endpoint(tablet)).with_table_id(state, key.tid).with_partition(key)
    }
}
