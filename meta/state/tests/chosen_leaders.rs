//! Balancing leaves a leader where it is only if an operator has chosen it.

use stela_meta_state::command::{Command, Work};
use stela_meta_state::observed::{Observed, Phase};
use stela_meta_state::op::OpKind;
use stela_meta_state::order::{Candidate, Order, TableRef};
use stela_types::ids::{PartitionKey, TabletId};
use stela_types::level::Level;

use super::World;
use super::maintenance::maintained;
use super::operations::{reports, settle};
use super::planning::apply_plan;

/// Returns two tablets that each lead one partition of a table, and the partition that the first one leads.
fn balanced() -> (World, PartitionKey, [TabletId; 2]) {
    let mut world = World::new();
    let [a, b] = ["a:1", "b:1"].map(|endpoint| world.register(endpoint));
    let tid = world.create("t", &[&[a, b], &[b, a]]);
    world.done(Command::SetLevel { level: Level(5) });
    (world, PartitionKey { tid, pid: 0.into() }, [a, b])
}

/// Returns the tablet to which balancing moves the leader of the partition.
fn rebalanced_to(world: &World, key: PartitionKey) -> Option<TabletId> {
    let settled = Observed { settled: true, ..reports(world) };
    let work = maintained(world, &settled);
    work.iter().find(|piece| piece.key == key && piece.kind == OpKind::ChangeLeader)?.to
}

#[test]
fn a_leader_that_an_operator_has_changed_stays() {
    for candidate in [Candidate::Endpoint("b:1".into()), Candidate::Auto] {
        let (mut world, key, [_, b]) = balanced();
        let table = TableRef::Id(key.tid);
        world.done(Command::Order(Order::ChangeLeader { table, pid: 0, candidate, always: true }));
        settle(&mut world);

        assert_eq!(world.of(key).leader, b);
        assert_eq!(rebalanced_to(&world, key), None);
    }
}

#[test]
fn a_leader_that_an_operator_has_named_after_a_failure_stays() {
    for (candidate, stays) in [(Candidate::Endpoint("b:1".into()), true), (Candidate::Auto, false)]
    {
        let (mut world, key, [a, b]) = balanced();
        world.auto_failover("false");
        world.offline(a);
        let table = TableRef::Id(key.tid);
        world.done(Command::Order(Order::ChangeLeader { table, pid: 0, candidate, always: false }));
        settle(&mut world);

        world.online(a);
        world.auto_failover("true");
        settle(&mut world);
        assert_eq!(world.of(key).leader, b);
        assert_eq!(rebalanced_to(&world, key), (!stays).then_some(a));
    }
}

#[test]
fn a_leader_returns_to_a_tablet_that_has_handed_over_to_shut_down() {
    let (mut world, key, [a, b]) = balanced();
    let mut observed = reports(&world);
    observed.phases.insert(a, (world.incarnation(a), Phase::Stopping));
    observed.replicas.get_mut(&(key, a)).unwrap().surrendered = world.of(key).epoch;
    apply_plan(&mut world, &observed);
    settle(&mut world);

    assert_eq!(world.of(key).leader, b);
    assert_eq!(rebalanced_to(&world, key), Some(a));
}

#[test]
fn a_leader_that_took_over_from_the_source_of_a_move_is_balanced() {
    let (mut world, key, [a, b]) = balanced();
    let target = world.register("c:1");
    let work = vec![Work { kind: OpKind::Migrate, key, tablet: b, to: Some(target) }];
    world.done(Command::Maintain { work });
    world.done(Command::StartOp { op: world.of(key).queue[0] });
    world.done(Command::Elect(world.elect(key, b)));
    settle(&mut world);
    assert_eq!(world.of(key).leader, a);

    // The second partition moves to the same tablet, and stays there.
    let table = TableRef::Id(key.tid);
    let candidate = Candidate::Endpoint("a:1".into());
    world.done(Command::Order(Order::ChangeLeader { table, pid: 1, candidate, always: true }));
    settle(&mut world);
    assert_eq!(rebalanced_to(&world, key), Some(target));
}
