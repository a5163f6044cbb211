//! The invariants between the states before and after one batch.

use stela_types::ids::PartitionKey;
use stela_types::level::Level;
use stela_types::schema::{Hidden, Table};

use super::InvariantViolation;
use crate::state::{Partition, State};

/// Checks the transition made by one applied batch. A partition gets at most one new leader per batch, because a real
/// proposer cannot know the version that an earlier command of the same batch assigns.
///
/// # Errors
/// Returns the first violated invariant.
pub fn step(before: &State, after: &State) -> Result<(), InvariantViolation> {
    holds!(
        after.level >= before.level,
        "the format level went back from {} to {}",
        before.level,
        after.level
    );
    holds!(
        after.applied >= before.applied,
        "the index went back from {} to {}",
        before.applied,
        after.applied
    );
    holds!(before.cluster.is_empty() || before.cluster == after.cluster, "the cluster was renamed");
    holds!(after.controller.epoch >= before.controller.epoch, "the controller epoch went back");

    counters(before, after)?;
    super::split::step(before, after)?;
    for (key, old) in &before.partitions {
        partition_step(before, after, *key, old)?;
    }
    tablets_step(before, after)
}

/// Checks the transition of one partition, according to whether it was dropped, reset or given a new leader.
fn partition_step(
    before: &State,
    after: &State,
    key: PartitionKey,
    old: &Partition,
) -> Result<(), InvariantViolation> {
    let Some(new) = after.partitions.get(&key) else {
        holds!(!after.tables.contains_key(&key.tid), "partition {key} is gone, its table is not");
        return Ok(());
    };

    // A removed replica must stay on record, so that its tablet deletes the data.
    let is_recorded =
        |id| after.removals.get(&key).is_some_and(|removals| removals.contains_key(&id));
    let mut tablets = old.replicas.iter().map(|replica| replica.tablet);
    let lost = tablets.find(|id| new.replica(*id).is_none() && !is_recorded(*id));
    holds!(lost.is_none(), "replica {lost:?} of {key} is forgotten");
    epochs(key, old, new)?;

    let is_restoring = |table: &Table| matches!(table.hidden, Some(Hidden::Restoring(_)));
    if before.tables.get(&key.tid).is_some_and(is_restoring) {
        // A table that is being restored has no acknowledged writes to lose.
        Ok(())
    } else if old.resets != new.resets {
        holds!(
            old.leader == new.leader && new.in_sync.len() == 1 && new.last_unclean == new.epoch,
            "the reset of {key} did not leave its leader alone in an unclean epoch"
        );
        Ok(())
    } else if old.epoch == new.epoch {
        same_epoch(after, key, old, new)
    } else {
        elected(before, after, key, old, new)
    }
}

/// Checks that only unused, offline tablets are forgotten, and that none returns to a superseded incarnation.
fn tablets_step(before: &State, after: &State) -> Result<(), InvariantViolation> {
    for (id, old) in &before.tablets {
        let Some(new) = after.tablets.get(id) else {
            let has_replicas =
                before.partitions.values().any(|partition| partition.replica(*id).is_some());
            holds!(
                after.level >= Level(2) && !old.healthy && !has_replicas,
                "tablet {id} is forgotten"
            );
            continue;
        };

        holds!(after.level >= Level(2) || old.endpoint == new.endpoint, "tablet {id} moved");
        let is_superseded = old.incarnation != new.incarnation
            && (old.starts.contains(&new.incarnation) || old.past.contains(&new.incarnation));
        holds!(!is_superseded, "tablet {id} went back to run {}", new.incarnation);
    }
    Ok(())
}

/// Checks that ids are never reused, and that a drop stays on record until it is confirmed (R37).
fn counters(before: &State, after: &State) -> Result<(), InvariantViolation> {
    let old = &before.counters;
    let new = &after.counters;
    let are_monotonic = new.table >= old.table
        && new.tablet >= old.tablet
        && new.op >= old.op
        && new.session >= old.session;
    holds!(are_monotonic, "a counter went back: {old:?} to {new:?}");

    for (tid, table) in &after.tables {
        let is_unique = match before.tables.get(tid) {
            Some(previous) => previous.created_index == table.created_index,
            // An adopted table keeps its id.
            None => tid.0 > old.table || table.created_index <= before.applied,
        };
        holds!(is_unique, "number {tid} was given to a second table");
    }

    for (tid, table) in before.tables.iter().filter(|(tid, _)| !after.tables.contains_key(tid)) {
        holds!(
            after.tombstones.contains_key(tid),
            "table {tid} ({}) was dropped without a tombstone",
            table.name
        );
    }

    for (tid, tombstone) in &after.tombstones {
        let is_subset =
            before.tombstones.get(tid).is_none_or(|old| tombstone.waiting.is_subset(&old.waiting));
        holds!(is_subset, "the tombstone of {tid} waits for more than before");
    }

    for (id, op) in before.ops.iter().filter(|(_, op)| op.status.is_final()) {
        holds!(
            after.ops.get(id).is_none_or(|current| current == op),
            "op {id} changed after its end"
        );
    }
    for (client, session) in &before.sessions {
        holds!(
            after.sessions.get(client).is_none_or(|current| current.seq >= session.seq),
            "session {client} went back"
        );
    }
    Ok(())
}

/// Checks that epochs and versions never decrease, and that the record of an epoch never changes.
fn epochs(key: PartitionKey, old: &Partition, new: &Partition) -> Result<(), InvariantViolation> {
    holds!(
        new.epoch >= old.epoch,
        "the epoch of {key} went back from {} to {}",
        old.epoch,
        new.epoch
    );
    holds!(
        new.version >= old.version,
        "the version of {key} went back from {} to {}",
        old.version,
        new.version
    );

    // Proposals detect a change of these fields by the version, so every such change must raise it.
    let decided = |partition: &Partition| {
        (
            partition.epoch,
            partition.leader,
            partition.leader_incarnation,
            partition.in_sync.clone(),
            partition.eligibility.clone(),
        )
    };
    holds!(
        new.version > old.version || decided(new) == decided(old),
        "{key} changed within version {}",
        new.version
    );

    holds!(
        new.uncleans_known() >= old.uncleans_known() && new.last_unclean >= old.last_unclean,
        "an unclean epoch of {key} was forgotten"
    );
    holds!(new.may_lose_tail || !old.may_lose_tail, "{key} is trusted more than it was (R14)");

    for original in &old.history {
        let retained = new.history.iter().find(|leadership| leadership.epoch == original.epoch);
        let is_unchanged = retained.is_none_or(|current| {
            (current.leader, current.unclean, current.surrendered)
                == (original.leader, original.unclean, original.surrendered)
                && (original.start.is_none() || current.start == original.start)
        });
        holds!(
            is_unchanged,
            "epoch {} of {key} was rewritten: {original:?} to {retained:?}",
            original.epoch
        );
    }
    Ok(())
}

/// Checks a transition within an epoch: the leader does not change, new members of the set are registered and not held,
/// and an untrusted member stays untrusted until it leaves the set (R1, R7, R8).
fn same_epoch(
    after: &State,
    key: PartitionKey,
    old: &Partition,
    new: &Partition,
) -> Result<(), InvariantViolation> {
    let leader = |partition: &Partition| (partition.leader, partition.leader_incarnation);
    holds!(leader(old) == leader(new), "epoch {} of {key} has two leaders", new.epoch);
    holds!(old.uncleans == new.uncleans, "epoch {} of {key} became unclean later", new.epoch);

    for member in &new.in_sync {
        match old.member(member.tablet) {
            None => {
                let tablet = after.tablets.get(&member.tablet);
                let is_registered = tablet.is_some_and(|tablet| {
                    member.untrusted || tablet.incarnation == member.incarnation
                });
                let is_held = new.is_held(member.tablet) && old.is_held(member.tablet);
                holds!(
                    is_registered && !is_held,
                    "{} was added to {key} as {member:?}",
                    member.tablet
                );
            }
            Some(former) => {
                holds!(
                    member.untrusted || !former.untrusted,
                    "{} of {key} is trusted again by itself",
                    member.tablet
                );
            }
        }
    }
    Ok(())
}

/// Checks a transition to the next epoch: unless the election is unclean, the leader is a trusted member of the old set
/// or an eligible replica, and the set gains no other member (R13).
fn elected(
    before: &State,
    after: &State,
    key: PartitionKey,
    old: &Partition,
    new: &Partition,
) -> Result<(), InvariantViolation> {
    holds!(new.epoch == old.epoch.next(), "{key} went from epoch {} to {}", old.epoch, new.epoch);
    let unclean = new.history.last().is_some_and(|leadership| leadership.unclean);
    holds!(
        new.uncleans == old.uncleans + u64::from(unclean)
            && unclean == (new.last_unclean == new.epoch),
        "epoch {} of {key} is not counted as it began",
        new.epoch
    );
    holds!(
        !unclean || new.in_sync.len() == 1,
        "after an unclean election {key} has {:?}",
        new.in_sync
    );

    let member = old.member(new.leader);
    let is_from_outside =
        old.is_eligible(new.leader) && new.in_sync.len() == 1 && new.eligibility.awaits_fencing;
    holds!(
        unclean || is_from_outside || member.is_some_and(|member| !member.untrusted),
        "{key} elected {} out of {:?}",
        new.leader,
        old.in_sync
    );

    // The next incarnation may have registered later in the same batch.
    let mut records =
        [before, after].into_iter().filter_map(|state| state.tablets.get(&new.leader));
    let registered = records.any(|tablet| tablet.incarnation == new.leader_incarnation);
    holds!(registered, "{key} elected run {} of {}", new.leader_incarnation, new.leader);

    let subset = new.in_sync.iter().all(|member| old.member(member.tablet).is_some());
    holds!(
        unclean || is_from_outside || subset,
        "an election brought a member into {key}: {:?} to {:?}",
        old.in_sync,
        new.in_sync
    );
    Ok(())
}
