//! A replica is deleted or held only while the partition's leader serves (R45).

use stela_meta_state::command::Command;
use stela_meta_state::observed::Observed;
use stela_meta_state::op::{OpKind, OpStatus};
use stela_meta_state::order::{Order, Row};
use stela_meta_state::plan::{plan, removal_blocker};
use stela_types::ids::{PartitionKey, TabletId};
use stela_types::level::Level;

use super::operations::{reports, settle, t};
use super::{World, three};

/// Returns observations in which the leader's replica is corrupt, which only its report shows.
fn corrupt_leader(w: &World, key: PartitionKey) -> Observed {
    let mut observed = reports(w);
    let leader = w.of(key).leader;
    let report = observed.replicas.get_mut(&(key, leader)).unwrap();
    (report.quarantined, report.serving) = (true, false);
    observed
}

fn del(endpoint: &str) -> Order {
    Order::DelReplica { table: t(), pids: vec![0], endpoint: endpoint.into() }
}

#[test]
fn r45_order_that_removes_a_replica_waits_for_a_serving_leader() {
    let (mut w, key, _) = three();
    let hold = Order::SetAlive { table: t(), pid: None, endpoint: "b:1".into(), alive: false };
    let off = Order::OfflineEndpoint { endpoint: "b:1".into(), concurrency: 0 };
    let row = |endpoint: &str, leader| Row { endpoint: endpoint.into(), leader, alive: leader };
    let rows = vec![row("a:1", true), row("b:1", false)];
    let file = Order::SetPartition { table: t(), pid: 0, rows };
    w.auto_failover("false");

    for order in [del("b:1"), hold, off, file] {
        assert_eq!(removal_blocker(&w.state, &reports(&w), &order), None, "{order:?}");
        let reason = removal_blocker(&w.state, &corrupt_leader(&w, key), &order).unwrap();
        assert!(reason.contains("the replica on its leader a:1 is corrupt"), "{reason}");
        let reason = removal_blocker(&w.state, &Observed::default(), &order).unwrap();
        assert!(reason.contains("a:1 does not serve yet"), "{reason}");
    }

    // The state machine rejects these orders with its own reasons.
    assert_eq!(removal_blocker(&w.state, &corrupt_leader(&w, key), &del("a:1")), None);
    assert_eq!(removal_blocker(&w.state, &corrupt_leader(&w, key), &del("x:1")), None);
}

/// Returns the kind and status of each open operation.
fn open(w: &World) -> Vec<(OpKind, OpStatus)> {
    let open = w.state.ops.values().filter(|op| !op.status.is_final());
    open.map(|op| (op.kind, op.status)).collect()
}

#[test]
fn r45_planner_deletes_no_replica_while_the_leader_is_corrupt() {
    let (mut w, key, [a, b, c]) = three();
    w.auto_failover("false");
    let d = w.register("d:1");
    let holders =
        |w: &World| w.of(key).replicas.iter().map(|replica| replica.tablet).collect::<Vec<_>>();

    // The new replica of a migration is in sync, but the old one stays, even after the timeout.
    let from = "b:1".into();
    let to = "d:1".into();
    w.done(Command::Order(Order::Migrate { from, table: t(), pids: vec![0], to }));
    let begin = plan(&w.state, &reports(&w));
    w.propose(begin);
    let joined = w.change(key, &[], &[d]);
    w.done(Command::ChangeInSync(joined));

    let mut observed = corrupt_leader(&w, key);
    observed.overdue = w.state.ops.keys().copied().collect();
    assert_eq!(plan(&w.state, &observed), []);
    assert_eq!(holders(&w), [a, b, c, d]);

    settle(&mut w);
    assert_eq!((holders(&w), open(&w)), (vec![a, c, d], vec![]));

    // A removal that was queued after another operation also waits.
    w.done(Command::Order(Order::MakeSnapshot { table: t(), pid: 0 }));
    w.done(Command::Order(del("c:1")));
    let snapshot = *w.of(key).queue.first().unwrap();
    w.done(Command::EndOp { op: snapshot, status: OpStatus::Done, why: String::new() });
    assert_eq!(plan(&w.state, &corrupt_leader(&w, key)), []);
    assert_eq!(open(&w), [(OpKind::DelReplica, OpStatus::Inited)]);
    settle(&mut w);
    assert_eq!((holders(&w), open(&w)), (vec![a, d], vec![]));
}

#[test]
fn r45_surplus_replica_stays_while_the_leader_is_corrupt() {
    let mut w = World::new();
    let t = ["a:1", "b:1", "c:1"].map(|e| w.register(e));
    let tid = w.create("t", &[&t[..2]]);
    let key = PartitionKey { tid, pid: 0.into() };
    w.done(Command::SetLevel { level: Level(2) });
    let endpoint = "c:1".to_owned();
    w.done(Command::Order(Order::AddReplica { table: self::t(), pids: vec![0], endpoint }));
    settle(&mut w);

    let [_, b, _] = t;
    w.offline(b);
    w.shrink(key, &[b]);
    let planned = |observed: Observed, w: &World| {
        let gone = Observed { gone: [b].into(), ..observed };
        let commands = plan(&w.state, &gone);
        commands.iter().any(|c| matches!(c, Command::Maintain { work } if gone_from(work) == [b]))
    };

    // The planner only elects another leader now.
    assert!(!planned(corrupt_leader(&w, key), &w));
    assert!(!planned(Observed { replicas: Default::default(), ..reports(&w) }, &w));
    assert!(planned(reports(&w), &w));
}

fn gone_from(work: &[stela_meta_state::command::Work]) -> Vec<TabletId> {
    work.iter().filter(|w| w.kind == OpKind::DelReplica).map(|w| w.tablet).collect()
}
