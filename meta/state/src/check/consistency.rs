//! The invariants that every state must satisfy on its own.

use std::collections::BTreeSet;

use stela_types::drill::{DRILL, DRILL_LEVEL};
use stela_types::eligibility::ELIGIBILITY_LEVEL;
use stela_types::ids::{PartitionKey, TabletId};
use stela_types::schema::Sync;

use super::InvariantViolation;
use crate::apply::{ACCESS, DEFAULTS_PREFIX, QUOTA_PREFIX};
use crate::divergence;
use crate::event::TIMELINE_LEVEL;
use crate::job::JobKind;
use crate::op::{Op, OpKind, OpStatus};
use crate::queue::RECOVERY_PRECEDENCE_LEVEL;
use crate::roster::ROSTER;
use crate::standby::{LEADER_MODE, READ_ONLY, REPLICATION, WATERMARKS};
use crate::state::{
    AUTO_BALANCE, BACKUP_SETTINGS, CLUSTER_ID, DEFAULT_MIN_INSYNC, LEADERS_TOGETHER,
    MAX_HISTORY_EPOCHS, MAX_PAST_INCARNATIONS, MAX_RETAINED_JOBS, MAX_RETAINED_OPS, MAX_SESSIONS,
    NEWER_BACKUP_SETTINGS, Partition, State, Tablet,
};

/// Checks the invariants of a state.
///
/// # Errors
/// Returns the first violated invariant.
pub fn state(state: &State) -> Result<(), InvariantViolation> {
    catalog(state)?;
    super::split::state(state)?;

    let mut switches = BTreeSet::new();
    for (key, partition) in &state.partitions {
        if let Some(switch) = partition.switch {
            let is_open = state.ops.get(&switch.op).is_some_and(|op| !op.status.is_final());
            holds!(
                is_open && switches.insert(switch.op),
                "the switch of {key} is not an op in progress"
            );
        }

        let syncs_periodically = state
            .tables
            .get(&key.tid)
            .is_some_and(|table| matches!(table.options.sync, Sync::Interval(_)));
        holds!(
            partition.may_lose_tail || !syncs_periodically,
            "{key} may lose its tail and is not so marked"
        );

        holds!(state.tables.contains_key(&key.tid), "partition {key} of no table");
        shape(*key, partition)?;
        queue(state, *key, partition)?;
        members(state, *key, partition)?;
        eligible_replicas(state, *key, partition)?;
        holds!(
            partition.version.0 <= state.applied,
            "{key} has version {} of the future",
            partition.version
        );
    }

    for (key, removals) in &state.removals {
        let partition = state.partitions.get(key);
        holds!(
            partition.is_some() && !removals.is_empty(),
            "a removal from {key}, which is not there"
        );
        let still_present = removals
            .keys()
            .find(|id| partition.is_some_and(|partition| partition.replica(**id).is_some()));
        holds!(still_present.is_none(), "{still_present:?} of {key} is there and taken away");
    }

    for (id, tablet) in &state.tablets {
        incarnations(*id, tablet)?;
    }

    ops_and_jobs(state)?;
    sessions(state)?;
    holds!(
        state.level >= TIMELINE_LEVEL || state.timeline.is_empty(),
        "level {} has a timeline",
        state.level
    );
    settings(state)
}

/// Checks that all queued operations are open, and that only the first one and recoveries have started.
fn queue(
    state: &State,
    key: PartitionKey,
    partition: &Partition,
) -> Result<(), InvariantViolation> {
    for (position, id) in partition.queue.iter().enumerate() {
        let op = state.ops.get(id);
        holds!(
            op.is_some_and(|op| op.key == key && !op.status.is_final()),
            "op {id} is queued at {key} and has ended, or is another partition's"
        );

        let overtakes = |op: &Op| {
            state.level >= RECOVERY_PRECEDENCE_LEVEL
                && (op.is_recovery() || op.kind == OpKind::ReAddReplica)
        };
        holds!(
            position == 0 || op.is_some_and(|op| op.status == OpStatus::Inited || overtakes(op)),
            "op {id} of {key} has begun before its turn"
        );
        holds!(!partition.queue[..position].contains(id), "op {id} is queued twice at {key}");
    }
    Ok(())
}

/// Checks that names are unique, ids do not exceed their counters, and every table has all of its partitions (R37).
fn catalog(state: &State) -> Result<(), InvariantViolation> {
    let mut names = BTreeSet::new();
    let mut streams = BTreeSet::new();
    let replication = state.replication();
    for (tid, table) in &state.tables {
        holds!(
            table.tid == *tid && tid.0 != 0 && tid.0 <= state.counters.table,
            "table {tid} was never numbered"
        );
        holds!(
            table.hidden.is_some() || names.insert((&table.db, &table.name)),
            "two tables are named {}.{}",
            table.db,
            table.name
        );
        holds!(
            table.hidden.is_some()
                || table.db.is_empty()
                || state.databases.contains_key(&table.db),
            "table {tid} is in no database"
        );
        holds!(
            table.created_index != 0 && table.created_index <= state.applied,
            "table {tid} was never created"
        );

        let is_covered = replication
            .as_ref()
            .is_some_and(|replication| replication.membership.covers(&table.db));
        let has_valid_stream = match table.stream {
            Some(stream) => is_covered && streams.insert(stream),
            None => !is_covered || table.hidden.is_some(),
        };
        holds!(
            has_valid_stream,
            "table {tid} has the stream ID {:?}, which does not match its database",
            table.stream
        );

        let pids = state.partitions_of(*tid).map(|(pid, _)| pid.0);
        holds!(pids.eq(0..table.partition_num), "table {tid} lacks partitions, or has more");
    }

    for (tid, tombstone) in &state.tombstones {
        holds!(!state.tables.contains_key(tid), "table {tid} is there and dropped");
        holds!(tid.0 <= state.counters.table, "dropped table {tid} was never numbered");
        holds!(!tombstone.waiting.is_empty(), "tombstone of {tid} waits for nobody");
    }

    let mut endpoints = BTreeSet::new();
    for (id, tablet) in &state.tablets {
        holds!(id.0 != 0 && id.0 <= state.counters.tablet, "tablet {id} was never numbered");
        holds!(endpoints.insert(&tablet.endpoint), "two tablets are at {}", tablet.endpoint);
    }
    Ok(())
}

/// Checks one partition: the leader is in the in-sync set, the set is a subset of the replicas, and the history ends
/// with the current epoch.
fn shape(key: PartitionKey, partition: &Partition) -> Result<(), InvariantViolation> {
    let distinct =
        |tablets: Vec<TabletId>| tablets.iter().collect::<BTreeSet<_>>().len() == tablets.len();
    holds!(
        distinct(partition.replicas.iter().map(|replica| replica.tablet).collect()),
        "{key} has two replicas on one tablet"
    );
    holds!(
        distinct(partition.in_sync.iter().map(|member| member.tablet).collect()),
        "{key} has a member twice"
    );
    holds!(
        partition.member(partition.leader).is_some(),
        "the leader of {key} is not in sync: {partition:?}"
    );

    for member in &partition.in_sync {
        holds!(
            partition.replica(member.tablet).is_some(),
            "member {} of {key} has no replica",
            member.tablet
        );
        holds!(
            partition
                .replica(member.tablet)
                .is_none_or(|replica| !replica.was_leader || replica.held),
            "member {} of {key} is shown as a former leader",
            member.tablet
        );
    }

    holds!(
        partition.last_unclean <= partition.epoch
            && (partition.last_unclean.0 == 0) == (partition.uncleans + partition.resets == 0),
        "{key} counts {} unclean epochs, the last one {}",
        partition.uncleans,
        partition.last_unclean
    );

    let leader = partition.replica(partition.leader);
    holds!(
        leader.is_none_or(|replica| !replica.was_leader),
        "the leader of {key} is shown as a former one"
    );
    holds!(partition.epoch.0 != 0, "{key} has no epoch");

    let history = &partition.history;
    holds!(
        !history.is_empty() && history.len() <= MAX_HISTORY_EPOCHS,
        "{key} has {} epochs on record",
        history.len()
    );
    holds!(
        history.windows(2).all(|pair| pair[0].epoch < pair[1].epoch),
        "the epochs of {key} do not grow: {history:?}"
    );
    let is_current = history.last().is_some_and(|leadership| {
        leadership.epoch == partition.epoch && leadership.leader == partition.leader
    });
    holds!(is_current, "the history of {key} does not end with its epoch: {partition:?}");
    Ok(())
}

/// Checks that every trusted member is in the set under its registered incarnation (R14).
fn members(
    state: &State,
    key: PartitionKey,
    partition: &Partition,
) -> Result<(), InvariantViolation> {
    for replica in &partition.replicas {
        holds!(
            state.tablets.contains_key(&replica.tablet),
            "{key} has a replica on unknown tablet {}",
            replica.tablet
        );
    }

    for replica in &partition.replicas {
        let is_untrusted = partition.member(replica.tablet).is_some_and(|member| member.untrusted);
        holds!(
            is_untrusted == replica.doubt.is_some(),
            "{} of {key} is marked without a reason, or doubted without a mark",
            replica.tablet
        );
    }

    for member in partition.in_sync.iter().filter(|member| !member.untrusted) {
        let registered = state.tablets.get(&member.tablet).map(|tablet| tablet.incarnation);
        holds!(
            registered == Some(member.incarnation),
            "member {} of {key} is trusted as run {}, registered is {registered:?}",
            member.tablet,
            member.incarnation
        );
    }
    Ok(())
}

/// Checks that eligible replicas exist and are not members, and that a commit limit and confirmations need them (R46).
fn eligible_replicas(
    state: &State,
    key: PartitionKey,
    partition: &Partition,
) -> Result<(), InvariantViolation> {
    let eligibility = &partition.eligibility;
    holds!(
        state.level >= ELIGIBILITY_LEVEL || eligibility.is_empty(),
        "{key} has {eligibility:?} at level {}",
        state.level
    );
    holds!(
        eligibility.commit_limit.is_none() || !eligibility.replicas.is_empty(),
        "{key} has a commit limit, but no eligible replica"
    );

    for (position, tablet) in eligibility.replicas.iter().enumerate() {
        let is_outside =
            partition.replica(*tablet).is_some() && partition.member(*tablet).is_none();
        let is_unique = !eligibility.replicas[..position].contains(tablet);
        holds!(is_outside && is_unique, "{tablet} cannot be eligible in {key}: {partition:?}");
    }
    for tablet in &partition.confirmed_eligible {
        let is_needed = partition.is_eligible(*tablet) && eligibility.commit_limit.is_some();
        holds!(is_needed, "{tablet} of {key} has an obsolete confirmation");
    }
    Ok(())
}

/// Checks that the list of starts ends with the registered incarnation, and that this incarnation is not superseded
/// (R14).
fn incarnations(id: TabletId, tablet: &Tablet) -> Result<(), InvariantViolation> {
    holds!(tablet.incarnation.0 != 0, "tablet {id} has no run");
    holds!(
        tablet.starts.last() == Some(&tablet.incarnation),
        "the starts of tablet {id} end with another run"
    );
    holds!(
        !tablet.past.contains(&tablet.incarnation),
        "tablet {id} is registered as a superseded run"
    );
    holds!(
        tablet.past.len() <= MAX_PAST_INCARNATIONS,
        "tablet {id} remembers {} past runs",
        tablet.past.len()
    );
    Ok(())
}

/// Checks that open operations are queued, that jobs do not overlap, and that both stay within their limits.
fn ops_and_jobs(state: &State) -> Result<(), InvariantViolation> {
    for (id, op) in &state.ops {
        holds!(id.0 != 0 && id.0 <= state.counters.op, "op {id} was never numbered");
        holds!(
            op.status.is_final() == (op.end != 0) || op.start == 0,
            "op {id} ends at {} as {:?}",
            op.end,
            op.status
        );
    }

    // A backup belongs to no partition, so it is in no queue.
    let queued_kind = |op: &&Op| !op.status.is_final() && op.kind != OpKind::Backup;
    let open = state.ops.values().filter(queued_kind).count();
    let queued: usize = state.partitions.values().map(|partition| partition.queue.len()).sum();
    holds!(open == queued, "{open} ops have not ended, and {queued} are queued");

    let open_kinds: Vec<JobKind> =
        state.jobs.values().filter(|job| job.is_exclusive()).map(|job| job.kind).collect();
    let open_jobs = open_kinds.len();
    // Any number of tables may split concurrently, so their jobs can exceed the limit.
    let limited_jobs = state.jobs.values().filter(|job| job.kind != JobKind::Split).count();
    let recovers_beside = state.level >= RECOVERY_PRECEDENCE_LEVEL
        && matches!(open_kinds[..], [other, JobKind::RecoverData] if other != JobKind::RecoverData);
    holds!(
        (open_jobs <= 1 || recovers_beside) && limited_jobs <= MAX_RETAINED_JOBS,
        "{open_jobs} of {} jobs go on",
        state.jobs.len()
    );
    holds!(state.ops.len() <= MAX_RETAINED_OPS.max(open), "{} ops are remembered", state.ops.len());
    Ok(())
}

/// Checks that the sessions have a strict order of eviction, and stay within their limit.
fn sessions(state: &State) -> Result<(), InvariantViolation> {
    let mut used = BTreeSet::new();
    for (client, session) in &state.sessions {
        holds!(session.used <= state.counters.session, "session {client} was used in the future");
        holds!(used.insert(session.used), "session {client} was used at the same time as another");
    }
    holds!(
        state.sessions.len() <= MAX_SESSIONS,
        "{} sessions are remembered",
        state.sessions.len()
    );
    Ok(())
}

/// Checks that every setting is known and may exist in this state.
fn settings(state: &State) -> Result<(), InvariantViolation> {
    for (key, setting) in &state.config {
        if key == ROSTER {
            holds!(state.level >= TIMELINE_LEVEL, "level {} has a roster", state.level);
            continue;
        }
        if key == DRILL {
            holds!(state.level >= DRILL_LEVEL, "level {} has the record of a drill", state.level);
            continue;
        }
        if let Some(db) = key.strip_prefix(DEFAULTS_PREFIX) {
            holds!(state.databases.contains_key(db), "the missing database {db} has defaults");
            continue;
        }

        let of_backups =
            BACKUP_SETTINGS.iter().chain(&NEWER_BACKUP_SETTINGS).any(|name| key == name);
        let is_known = [
            ACCESS,
            CLUSTER_ID,
            DEFAULT_MIN_INSYNC,
            REPLICATION,
            WATERMARKS,
            LEADER_MODE,
            READ_ONLY,
        ]
        .contains(&&**key);
        let of_divergence = divergence::SETTINGS.contains(&&**key);
        if is_known || key.starts_with(QUOTA_PREFIX) || of_backups || of_divergence {
            continue;
        }

        // The remaining settings are booleans.
        let switches = ["auto_failover", AUTO_BALANCE, LEADERS_TOGETHER];
        holds!(switches.contains(&&**key), "unknown setting {key}");
        holds!(
            setting.value == "true" || setting.value == "false",
            "{key} is set to {}",
            setting.value
        );
    }
    Ok(())
}
