//! The events of replication between clusters. Each cluster records its own role changes, and never copies events.

use stela_standby::generation::Generation;
use stela_standby::role::Mode;

use super::REQUESTED;
use crate::event::{Event, EventKind};
use crate::standby::{Site, StandbyChange};
use crate::state::State;

/// Describes a change, given the state before it.
pub(super) fn replication(state: &State, change: &StandbyChange) -> Option<Event> {
    use StandbyChange::*;
    let event = |text: &str, reason: &str| Event::new(EventKind::Switchover, text, reason);

    Some(match change {
        AddStandby { site, .. } => event(&format!("standby {} added", site.alias), REQUESTED),
        RemoveStandby(alias) => event(&format!("standby {alias} removed"), REQUESTED),
        Join { generation, membership, .. } => event(
            &format!("became a standby of {}", membership.alias_of(generation.primary)),
            REQUESTED,
        ),
        Leave(None) => event("became an independent cluster", REQUESTED),
        Open => {
            state.read_only()?;
            event("the removed standby was opened for writes", REQUESTED)
        }
        Leave(Some(_)) => {
            event("became an independent cluster", "the primary removed this standby")
        }

        BeginSwitchover(alias) => event(&format!("switchover to {alias} started"), REQUESTED),
        CompleteSwitchover(_) => {
            let replication = state.replication()?;
            let Mode::Draining { successor } = replication.role.mode() else { return None };
            let text =
                format!("became a standby of {}", replication.membership.alias_of(successor));
            event(&text, "the switchover finished: the new primary has all writes")
        }
        AbortSwitchover(None) => event("switchover aborted", REQUESTED),
        AbortSwitchover(Some(_)) => {
            event("switchover aborted", "the standby did not catch up in time").warning()
        }
        FailOver(_) => event("promoted to primary without a switchover", REQUESTED).warning(),
        Observe { group, generation, primary } => {
            return new_primary(state, *group, *generation, primary);
        }

        ResetPartition(key, _) => event(
            "synchronization with another cluster started",
            "the partition is new here, or its log cannot be continued",
        )
        .with_table_id(state, key.tid)
        .with_partition(*key),
        BeginRepair { stream, .. } => {
            let event = event("repair from another cluster started", REQUESTED);
            match state.replicated_tables().find(|(id, _)| id == stream) {
                Some((_, table)) => event.with_table(&table.db, &table.name),
                None => event,
            }
        }

        SetLeaderMode(_)
        | SetNameservers(..)
        | Mirror(..)
        | RecordWatermarks(_)
        | AdvanceCatalog(_)
        | RecordClockSkew(..)
        | RecordDivergence(_)
        | EndRepair { .. }
        | CancelRepair(_) => return None,
    })
}

/// Describes a generation that another cluster has announced, if it changes the primary.
fn new_primary(state: &State, group: u64, generation: Generation, primary: &Site) -> Option<Event> {
    let role = state.replication().filter(|replication| replication.group == group)?.role;
    let current = role.generation();
    if generation <= current || generation.primary == current.primary {
        return None;
    }

    let text = if generation.primary == role.cluster() {
        "became the primary".to_owned()
    } else {
        format!("became a standby of {}", primary.alias)
    };
    let is_failover = generation.lineage != current.lineage;
    let reason = if is_failover {
        "a standby was promoted without a switchover"
    } else {
        "a switchover finished"
    };
    Some(Event::new(EventKind::Switchover, text, reason).warning_if(is_failover))
}
