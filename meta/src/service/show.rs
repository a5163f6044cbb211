//! Builds the rows of `showtable` and `showopstatus` from the state and the tablets' reports.
//!
//! Invariants: at most one row of a partition is `leader` and alive, and it is the real leader. A former leader is
//! shown as `leader`/`no` until it is in sync again. A value that no tablet has reported is marked as unknown, never
//! shown as 0.

use prost::Message as _;
use stela_common::clock::Millis;
use stela_meta_state::op::{Op, OpStatus};
use stela_meta_state::plan;
use stela_meta_state::state::{Doubt, Partition, Replica, State};
use stela_meta_state::unassigned;
use stela_proto::nameserver as pb;
use stela_types::ids::{OpId, PartitionId, PartitionKey};
use stela_types::schema::{Hidden, Table};

use crate::control::volatile_state::VolatileState;

/// A page of a paginated reply ends with the table that reaches this size.
const PAGE_BYTES: usize = 1 << 20;

/// Returns the requested tables, sorted by name, and whether another page follows. A request with a name selects that
/// table of the database. A request without a name selects all tables of the database and all tables that belong to no
/// database.
pub(super) fn tables(
    volatile: &VolatileState,
    state: &State,
    request: &pb::ShowTableRequest,
    now: Millis,
) -> (Vec<pb::TableRow>, bool) {
    let mut tables: Vec<&Table> =
        state.tables.values().filter(|table| is_selected(state, request, table)).collect();
    tables.sort_by(|a, b| sort_key(&a.db, &a.name).cmp(&sort_key(&b.db, &b.name)));

    // A request without a cursor is not paginated.
    let Some(after) = &request.after else {
        return (
            tables.into_iter().map(|definition| table(volatile, state, definition, now)).collect(),
            false,
        );
    };

    let after = sort_key(&after.db, &after.name);
    let start =
        tables.partition_point(|definition| sort_key(&definition.db, &definition.name) <= after);
    let mut rows = Vec::new();
    let mut bytes = 0;
    for definition in &tables[start..] {
        if bytes >= PAGE_BYTES {
            return (rows, true);
        }
        let row = table(volatile, state, definition, now);
        bytes += row.encoded_len();
        rows.push(row);
    }
    (rows, false)
}

/// Returns whether the request selects this table.
fn is_selected(state: &State, request: &pb::ShowTableRequest, table: &Table) -> bool {
    // `restoring` selects one hidden table by its ID, and overrides the other filters.
    if request.restoring != 0 {
        return table.tid.0 == request.restoring && table.hidden.is_some();
    }

    let is_visible = match table.hidden {
        None => !request.dropped,
        Some(Hidden::Dropped(_)) => request.dropped,
        Some(Hidden::Restoring(_)) => request.dropped && state.may_be_restored(table),
    };
    let matches_name = request.name.is_empty() || table.name == request.name;
    let ignores_database =
        request.all_databases || (request.name.is_empty() && table.db.is_empty());
    is_visible && matches_name && (ignores_database || table.db == request.db)
}

/// Returns the requested operations. An open operation on a leaderless partition reports what blocks the election.
pub(super) fn ops(
    volatile: &VolatileState,
    state: &State,
    request: &pb::ShowOpStatusRequest,
) -> Vec<pb::OpRow> {
    let selected = state.ops.iter().filter(|(_, op)| {
        (request.db.is_empty() || op.db == request.db)
            && (request.name.is_empty() || op.name == request.name)
            && request.pid.is_none_or(|pid| op.key.pid.0 == pid)
    });

    let election_blocker =
        |op: &Op| volatile.leaderless_reason(op.key).filter(|_| !op.status.is_final());
    let row = |(id, op): (&OpId, &Op)| pb::OpRow {
        id: id.0,
        r#type: op.kind.word().to_owned(),
        db: op.db.clone(),
        name: op.name.clone(),
        pid: Some(op.key.pid.0),
        status: op.status.word().to_owned(),
        start_time: if op.status == OpStatus::Inited { 0 } else { op.start },
        end_time: op.end,
        cur_task: op.task.clone(),
        why: election_blocker(op).map_or_else(|| op.reason.clone(), str::to_owned),
    };
    selected.map(row).collect()
}

/// Returns the sort key of a table. Tables without a database come first, then tables are sorted by name.
fn sort_key<'a>(db: &'a str, name: &'a str) -> (bool, &'a str, &'a str) {
    (!db.is_empty(), name, db)
}

fn table(volatile: &VolatileState, state: &State, table: &Table, now: Millis) -> pb::TableRow {
    let partitions = state.partitions_of(table.tid).map(|(pid, metadata)| {
        let key = PartitionKey { tid: table.tid, pid };
        partition(volatile, state, key, metadata, now)
    });
    let change = plan::replica_change(state, volatile.observed(), table.tid);
    pb::TableRow {
        complete_until: None,
        replica_change: change.map(|change| pb::ReplicaChange {
            partitions_left: u32::try_from(change.partitions_left).unwrap_or(u32::MAX),
            detail: change.detail,
            blocked: change.is_blocked,
        }),
        table: Some(table.into()),
        partitions: partitions.collect(),
    }
}

fn partition(
    volatile: &VolatileState,
    state: &State,
    key: PartitionKey,
    partition: &Partition,
    now: Millis,
) -> pb::PartitionRow {
    let PartitionKey { pid: PartitionId(pid), .. } = key;
    let leader = volatile
        .report_of(state, key, partition.leader)
        .filter(|report| report.incarnation == partition.leader_incarnation);

    let reason = volatile.leaderless_reason(key);

    pb::PartitionRow {
        pid,
        epoch: partition.epoch.0,
        replicas: partition
            .replicas
            .iter()
            .map(|member| replica(volatile, state, key, partition, *member))
            .collect(),
        serving: leader.is_some_and(|report| report.serving && report.epoch == partition.epoch)
            && volatile.is_alive(state, partition.leader, now),
        waits: reason.unwrap_or_default().into(),
        awaits_members: reason.is_some() && plan::awaits_members(state, volatile.observed(), key),
        min_insync: u32::try_from(state.min_insync(key)).unwrap_or(u32::MAX),
        longer_copies: longer_copies(volatile, state, key),
    }
}

fn longer_copies(
    volatile: &VolatileState,
    state: &State,
    key: PartitionKey,
) -> Vec<pb::ReplicaRow> {
    let copies = unassigned::longer_copies(state, volatile.observed(), key).into_iter();
    let rows = copies.map(|(tablet, copy)| pb::ReplicaRow {
        endpoint: state.endpoint(tablet),
        known: true,
        offset: copy.offset.0,
        commit: copy.commit.0,
        last_epoch: copy.last_epoch.0,
        ..pb::ReplicaRow::default()
    });
    rows.collect()
}

fn replica(
    volatile: &VolatileState,
    state: &State,
    key: PartitionKey,
    partition: &Partition,
    replica: Replica,
) -> pb::ReplicaRow {
    let tablet = replica.tablet;
    let reported = volatile.report_of(state, key, tablet);
    let report = reported.copied().unwrap_or_default();

    pb::ReplicaRow {
        endpoint: state
            .tablets
            .get(&tablet)
            .map(|tablet| tablet.endpoint.clone())
            .unwrap_or_default(),
        leader: partition.leader == tablet || replica.was_leader,
        // A replica is not alive if its directory was replaced by an empty one, or while the replicas of the partition
        // are not all known.
        alive: state.is_alive(partition, tablet)
            && partition.doubt(tablet) != Some(Doubt::Disk)
            && !partition.copies_unknown,
        known: reported.is_some(),
        offset: report.offset.0,
        record_cnt: report.records,
        key_cnt: report.keys,
        memory: report.memory,
        disk: report.disk,
        commit: report.commit.0,
        in_sync: partition.member(tablet).is_some_and(|member| !member.untrusted),
        set_aside: report.set_aside,
        last_epoch: report.last_epoch.0,
        epoch: report.epoch.0,
        zone: volatile
            .observed()
            .locality(state, tablet)
            .map(|locality| locality.zone.into())
            .unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use stela_meta_state::command::{Batch, Command, Elect, Proposal, Register};
    use stela_meta_state::observed::Report;
    use stela_meta_state::reply::Reply;
    use stela_types::ids::{Epoch, Incarnation, Offset, TabletId};
    use stela_types::schema::{Column, ColumnType};
    use stela_types::wire;

    use super::*;
    use crate::control::detectors::failure_detector::{StreamId, Timing};

    const TIMING: Timing = Timing::new(2000, 200);

    fn apply(state: &mut State, command: Command) -> Reply {
        let index = state.applied + 1;
        state
            .apply(index, &Batch { commands: vec![Proposal { request: None, now: 0, command }] })
            .remove(0)
    }

    fn register(state: &mut State, endpoint: &str, runs: &[u64]) -> TabletId {
        let register = Register {
            endpoint: endpoint.into(),
            starts: runs.iter().map(|start| Incarnation(*start)).collect(),
            dir_uuid: "d".into(),
            boot_id: "b".into(),
            ..Default::default()
        };
        match apply(state, Command::Register(register)) {
            Reply::Registered(id) => id,
            other => panic!("{other:?}"),
        }
    }

    fn create(state: &mut State, db: &str, name: &str, row: &[TabletId]) {
        let replicas = row.len().try_into().unwrap();
        let table = Table { db: db.into(), ..Table::new(name, 1, replicas) };
        let reply = apply(state, Command::CreateTable { table, placement: vec![row.to_vec()] });
        assert!(matches!(reply, Reply::Created(_)), "{reply:?}");
    }

    /// Returns a state with two tablets and the table `db.t` on both.
    fn state() -> (State, [TabletId; 2]) {
        let mut state = State::default();
        apply(&mut state, Command::CreateDatabase { name: "db".into() });
        let t = [register(&mut state, "a:1", &[1]), register(&mut state, "b:1", &[2])];
        create(&mut state, "db", "t", &t);
        (state, t)
    }

    fn shown(volatile: &VolatileState, state: &State) -> pb::PartitionRow {
        let request =
            pb::ShowTableRequest { db: "db".into(), name: "t".into(), ..Default::default() };
        tables(volatile, state, &request, Millis(0)).0.remove(0).partitions.remove(0)
    }

    #[test]
    fn after_a_failover_the_former_leader_stays_leader_no() {
        let (mut state, [a, b]) = state();
        let key = PartitionKey::new(1, 0);
        apply(&mut state, Command::Offline { tablet: a, incarnation: Incarnation(1), auto: true });
        let expected = state.partitions[&key].version;
        let elect = Elect::automatic(key, expected, (b, Incarnation(2)));
        apply(&mut state, Command::Elect(elect));
        let row = shown(&VolatileState::new(TIMING, Millis(0)), &state);
        let cells: Vec<_> = row
            .replicas
            .iter()
            .map(|replica| {
                (
                    replica.endpoint.as_str(),
                    replica.leader,
                    replica.alive,
                    replica.in_sync,
                    replica.known,
                )
            })
            .collect();
        assert_eq!(cells, [("a:1", true, false, false, false), ("b:1", true, true, true, false)]);
    }

    #[test]
    fn stats_need_the_registered_incarnation_and_serving_needs_the_current_epoch_and_a_live_stream()
    {
        let (mut state, [a, _]) = state();
        let mut volatile = VolatileState::new(TIMING, Millis(0));
        let key = PartitionKey::new(1, 0);
        let report = Report {
            incarnation: Incarnation(1),
            epoch: Epoch(1),
            serving: true,
            leading: true,
            offset: Offset(7),
            commit: Offset(6),
            records: 5,
            ..Report::default()
        };

        volatile.report(&state, a, [(key, report), (PartitionKey::new(9, 0), report)]);
        assert!(!shown(&volatile, &state).serving, "it is not heard");

        volatile.detector.on_stream_opened(a, Incarnation(1), StreamId(1), Millis(0));
        let row = shown(&volatile, &state);
        assert!(row.serving);
        let first = &row.replicas[0];
        assert_eq!((first.known, first.offset, first.commit, first.record_cnt), (true, 7, 6, 5));
        assert!(!row.replicas[1].known);

        volatile.report(&state, a, [(key, Report { epoch: Epoch(2), ..report })]);
        assert!(!shown(&volatile, &state).serving);

        volatile.report(&state, a, [(key, report)]);
        register(&mut state, "a:1", &[1, 3]);
        let row = shown(&volatile, &state);
        assert!(!row.serving && !row.replicas[0].known);
    }

    #[test]
    fn tables_without_a_database_come_first_and_everywhere() {
        let (mut state, t) = state();
        create(&mut state, "", "z", &t);
        create(&mut state, "", "t", &t[..1]);
        apply(&mut state, Command::CreateDatabase { name: "other".into() });
        create(&mut state, "other", "a", &t);

        let volatile = VolatileState::new(TIMING, Millis(0));
        let send_request = |db: &str, name: &str, all_databases| {
            let db = db.into();
            let name = name.into();
            let request = pb::ShowTableRequest { db, name, all_databases, ..Default::default() };
            let rows = tables(&volatile, &state, &request, Millis(0)).0.into_iter();
            rows.map(|row| row.table.map(|t| format!("{}.{}", t.db, t.name)).unwrap())
                .collect::<Vec<_>>()
        };

        assert_eq!(send_request("db", "", false), [".t", ".z", "db.t"]);
        assert_eq!(send_request("db", "t", false), ["db.t"]);
        assert_eq!(send_request("", "t", false), [".t"]);
        assert_eq!(send_request("", "", true), [".t", ".z", "other.a", "db.t"]);
        assert_eq!(send_request("nowhere", "", false), [".t", ".z"]);
    }

    #[test]
    fn table_list_is_paginated_on_request_and_unpaginated_for_the_first_release() {
        let (mut state, t) = state();
        for n in 0..50 {
            create(&mut state, if n % 2 == 0 { "" } else { "db" }, &format!("t{n}"), &t);
        }
        let column =
            |n| Column { name: format!("{n:0>96}"), kind: ColumnType::Varchar, not_null: false };
        for table in state.tables.values_mut() {
            table.columns = (0..600).map(column).collect();
        }

        let volatile = VolatileState::new(TIMING, Millis(0));
        let send_request = |after| {
            let request = pb::ShowTableRequest { db: "db".into(), after, ..Default::default() };
            let (tables, more) = tables(&volatile, &state, &request, Millis(0));
            pb::ShowTableReply { tables, more, ..Default::default() }
        };

        let whole = send_request(None);
        assert_eq!((whole.tables.len(), whole.more), (51, false));

        let mut all = pb::ShowTableReply::default();
        let mut after = Some(pb::TableName::default());
        let mut replies = 0;
        while after.is_some() {
            let part = send_request(after);
            assert!(part.encoded_len() < 2 * PAGE_BYTES);
            after = wire::add_tables(&mut all, part);
            replies += 1;
        }
        assert!(replies > 2, "{replies} replies");
        assert_eq!(all.tables, whole.tables);

        // Simulate a first-release server answering the second request with the full list.
        let mut all = pb::ShowTableReply::default();
        assert!(wire::add_tables(&mut all, send_request(Some(pb::TableName::default()))).is_some());
        assert!(wire::add_tables(&mut all, whole.clone()).is_none());
        assert_eq!(all.tables, whole.tables);
    }
}
