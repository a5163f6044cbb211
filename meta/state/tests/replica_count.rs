//! Declared replica counts (R22d), and the majority that follows them (R36c).

use stela_meta_state::command::Command;
use stela_meta_state::observed::{Observed, Report};
use stela_meta_state::order::{Order, TableRef};
use stela_meta_state::plan::{plan, replica_change};
use stela_types::code::Code;
use stela_types::ids::{PartitionKey, TabletId};
use stela_types::level::Level;
use stela_types::schema::{OptionChanges, Table};

use super::planning::{all_alive, apply_plan};
use super::{World, table};

pub(crate) fn set_table(assignments: &[&str]) -> Command {
    let changes = OptionChanges::parse(assignments).unwrap();
    Command::SetTable { db: "db".into(), name: "t".into(), changes }
}

/// Returns a cluster of five tablets, `a:1` to `e:1`, with one partition on the first `replicas` of them.
pub(crate) fn cluster(replicas: usize) -> (World, PartitionKey, [TabletId; 5]) {
    let mut world = World::new();
    world.done(Command::SetLevel { level: Level(6) });
    let tablets = ["a:1", "b:1", "c:1", "d:1", "e:1"].map(|endpoint| world.register(endpoint));
    let tid = world.create("t", &[&tablets[..replicas]]);
    (world, PartitionKey { tid, pid: 0.into() }, tablets)
}

/// Returns observations in which the healthy tablets are alive, their leaders serve, and removed replicas are deleted.
pub(crate) fn serving(world: &World) -> Observed {
    let mut observed = all_alive(world);
    observed.tablets.retain(|id, _| world.state.is_healthy(*id));
    for (key, partition) in &world.state.partitions {
        for tablet in partition.replicas.iter().map(|replica| replica.tablet) {
            let leading = tablet == partition.leader;
            let incarnation = world.incarnation(tablet);
            let report = Report {
                incarnation,
                epoch: partition.epoch,
                leading,
                serving: leading,
                ..Report::default()
            };
            observed.replicas.insert((*key, tablet), report);
        }
    }
    for (key, removals) in &world.state.removals {
        observed.removed.extend(removals.keys().map(|tablet| (*key, *tablet)));
    }
    observed
}

/// Runs the planner, and lets replicas catch up, until nothing is left to do. Writes must never stop meanwhile.
pub(crate) fn settle(world: &mut World, key: PartitionKey) {
    let accepts_writes =
        |world: &World| world.state.meets_minimums(key, world.of(key).trusted_members());
    let was_writable = accepts_writes(world);

    for _ in 0..50 {
        let observed = serving(world);
        let is_idle = apply_plan(world, &observed).is_empty();
        assert!(accepts_writes(world) || !was_writable, "{:?}", world.of(key));

        let behind: Vec<TabletId> = world.state.recovering_replicas(world.of(key)).collect();
        if !behind.is_empty() {
            world.done(Command::ChangeInSync(world.change(key, &[], &behind)));
        } else if is_idle {
            return;
        }
    }
    panic!("the planner does not come to rest: {:?}", world.of(key));
}

pub(crate) fn del_replica(key: PartitionKey, endpoint: &str) -> Order {
    Order::DelReplica { table: TableRef::Id(key.tid), pids: vec![0], endpoint: endpoint.into() }
}

fn add_replica(key: PartitionKey, endpoint: &str) -> Command {
    let table = TableRef::Id(key.tid);
    Command::Order(Order::AddReplica { table, pids: vec![0], endpoint: endpoint.into() })
}

pub(crate) fn lose(world: &mut World, key: PartitionKey, tablet: TabletId) {
    world.offline(tablet);
    world.shrink(key, &[tablet]);
}

#[test]
fn a_table_reaches_each_count_and_its_majority_follows() {
    for auto_failover in ["true", "false"] {
        let (mut world, key, [leader, ..]) = cluster(1);
        world.auto_failover(auto_failover);
        world.done(set_table(&["min_insync=majority"]));

        for (replicas, majority) in [(3, 2), (5, 3), (4, 3), (2, 1), (1, 1)] {
            world.done(set_table(&[&format!("replicas={replicas}")]));
            settle(&mut world, key);

            let partition = world.of(key);
            assert_eq!((partition.in_sync.len(), partition.replicas.len()), (replicas, replicas));
            assert_eq!((partition.leader, partition.target_replicas), (leader, None));
            assert_eq!(world.state.min_insync(key), majority);
        }
    }
}

#[test]
fn a_new_replica_counts_only_once_the_higher_majority_is_in_sync() {
    let (mut world, key, [_, b, ..]) = cluster(3);
    world.done(set_table(&["min_insync=majority"]));
    lose(&mut world, key, b);

    world.done(add_replica(key, "d:1"));
    let observed = serving(&world);
    apply_plan(&mut world, &observed);
    assert_eq!((world.of(key).replicas.len(), world.state.min_insync(key)), (4, 2));

    settle(&mut world, key);
    assert_eq!(world.state.min_insync(key), 3);
}

#[test]
fn the_planner_does_not_undo_an_operator() {
    let (mut world, key, _) = cluster(1);
    world.done(set_table(&["replicas=3"]));
    settle(&mut world, key);

    world.done(Command::Order(del_replica(key, "b:1")));
    settle(&mut world, key);
    assert_eq!(world.of(key).replicas.len(), 2);

    // An order against a pending change ends that change in its partition.
    world.done(set_table(&["replicas=1"]));
    world.done(add_replica(key, "e:1"));
    settle(&mut world, key);
    assert_eq!(world.of(key).replicas.len(), 3);

    // One in its direction becomes part of it.
    world.done(set_table(&["replicas=5"]));
    world.done(add_replica(key, "d:1"));
    settle(&mut world, key);
    assert_eq!(world.of(key).replicas.len(), 5);
}

#[test]
fn a_table_gets_its_declared_replicas_as_tablets_join() {
    let mut world = World::new();
    world.done(Command::SetLevel { level: Level(6) });
    let first = world.register("a:1");
    let tid = world.create_as(Table { declared_replicas: 3, ..table("t", 1, 1) }, &[&[first]]);
    let key = PartitionKey { tid, pid: 0.into() };

    for (endpoint, replicas) in [("b:1", 2), ("c:1", 3), ("d:1", 3)] {
        world.register(endpoint);
        settle(&mut world, key);
        assert_eq!(world.in_sync(key).len(), replicas);
        assert_eq!(world.state.tables[&tid].replica_num as usize, replicas);
    }
}

#[test]
fn offline_replicas_are_removed_first() {
    let (mut world, key, [a, b, c, d, e]) = cluster(5);
    world.done(set_table(&["min_insync=majority"]));
    lose(&mut world, key, b);
    lose(&mut world, key, d);

    world.done(set_table(&["replicas=3"]));
    settle(&mut world, key);
    assert_eq!(world.in_sync(key), [a, c, e]);
    assert_eq!(world.of(key).replicas.len(), 3);
}

#[test]
fn a_copy_is_canceled_if_the_count_is_lowered_again() {
    let (mut world, key, _) = cluster(1);
    world.done(set_table(&["replicas=2"]));
    while world.of(key).replicas.len() == 1 {
        let observed = serving(&world);
        assert_ne!(apply_plan(&mut world, &observed), []);
    }

    world.done(set_table(&["replicas=1"]));
    let observed = serving(&world);
    apply_plan(&mut world, &observed);
    assert_eq!((world.of(key).replicas.len(), world.of(key).target_replicas), (1, None));
}

#[test]
fn a_change_that_cannot_proceed_says_why() {
    let (mut world, key, [.., d, e]) = cluster(3);
    world.offline(d);
    world.offline(e);
    world.done(set_table(&["replicas=4"]));
    settle(&mut world, key);

    let change = replica_change(&world.state, &serving(&world), key.tid).unwrap();
    assert!(change.is_blocked && change.detail.ends_with("start or add a tablet"), "{change:?}");

    world.online(e);
    assert!(!replica_change(&world.state, &serving(&world), key.tid).unwrap().is_blocked);
    settle(&mut world, key);
    assert_eq!(replica_change(&world.state, &serving(&world), key.tid), None);
}

#[test]
fn a_count_that_is_impossible_or_would_stop_writes_is_refused() {
    let (mut world, _, _) = cluster(2);
    world.refused(set_table(&["replicas=6"]), Code::TooFewTablets);
    world.refused(set_table(&["replicas=5", "min_insync=3"]), Code::InvalidParameter);

    world.done(set_table(&["min_insync=2"]));
    world.refused(set_table(&["replicas=1"]), Code::InvalidParameter);
    world.done(set_table(&["replicas=1", "min_insync=1"]));
}

#[test]
fn a_dropped_table_gets_no_replicas() {
    let (mut world, _, _) = cluster(1);
    world.done(set_table(&["replicas=3"]));
    world.done(Command::DropTable { db: "db".into(), name: "t".into() });
    assert_eq!(plan(&world.state, &serving(&world)), []);
}

#[test]
fn a_copy_continues_after_its_target_restarts_with_auto_failover_off() {
    let (mut world, key, _) = cluster(1);
    world.auto_failover("false");
    world.done(set_table(&["replicas=2"]));
    while world.of(key).replicas.len() == 1 {
        let observed = serving(&world);
        assert_ne!(apply_plan(&mut world, &observed), []);
    }

    world.restart(world.of(key).replicas[1].tablet);
    settle(&mut world, key);
    assert_eq!((world.in_sync(key).len(), world.of(key).target_replicas), (2, None));
}
