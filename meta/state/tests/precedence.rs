//! Tests that recovery overtakes other operations and jobs, and keeps the order that operators rely on (R22b).

use stela_meta_state::command::Command;
use stela_meta_state::job::JobKind;
use stela_meta_state::op::{OpKind, OpStatus};
use stela_meta_state::order::{Candidate, Order, TableRef};
use stela_types::code::Code;
use stela_types::ids::{PartitionKey, TabletId};
use stela_types::level::Level;

use super::operations::settle;
use super::planning::{all_alive, apply_plan};
use super::{World, three};

/// Returns a partition in manual mode that is being copied to a fourth tablet.
fn copying(level: u32) -> (World, PartitionKey, [TabletId; 4]) {
    let (mut world, key, [a, b, c]) = three();
    world.done(Command::SetLevel { level: Level(level) });
    let target = world.register("d:1");
    world.auto_failover("false");

    order(
        &mut world,
        Order::AddReplica { table: TableRef::Id(key.tid), pids: vec![0], endpoint: "d:1".into() },
    );
    assert_eq!(open_ops(&world, key), [(OpKind::AddReplica, OpStatus::Doing)]);
    (world, key, [a, b, c, target])
}

/// Applies an order, and then a few passes of the planner.
fn order(world: &mut World, order: Order) {
    world.done(Command::Order(order));
    run_planner(world);
}

fn run_planner(world: &mut World) {
    for _ in 0..3 {
        let observed = all_alive(world);
        apply_plan(world, &observed);
    }
}

fn open_ops(world: &World, key: PartitionKey) -> Vec<(OpKind, OpStatus)> {
    world.state.open_ops(world.of(key)).map(|(_, op)| (op.kind, op.status)).collect()
}

fn recover(endpoint: &str, concurrency: u32) -> Order {
    Order::RecoverEndpoint { endpoint: endpoint.into(), need_restore: false, concurrency }
}

fn change_leader(key: PartitionKey, endpoint: &str) -> Order {
    let candidate = Candidate::Endpoint(endpoint.into());
    Order::ChangeLeader { table: TableRef::Id(key.tid), pid: 0, candidate, always: false }
}

#[test]
fn a_recovery_overtakes_a_copy_that_waits_for_a_leader() {
    for (level, concurrency, is_led) in [(4, 0, false), (5, 0, true), (5, 1, true)] {
        let (mut world, key, [a, b, c, _]) = copying(level);
        [a, b, c].into_iter().for_each(|tablet| world.restart(tablet));

        order(&mut world, recover("b:1", concurrency));
        assert_eq!(world.state.is_leader_running(world.of(key)), is_led, "level {level}");
        assert_eq!(open_ops(&world, key)[0], (OpKind::AddReplica, OpStatus::Doing));
    }
}

#[test]
fn a_replica_that_cannot_catch_up_does_not_delay_the_recovery_of_another() {
    let (mut world, key, [_, b, c, _]) = copying(5);
    for endpoint in ["b:1", "c:1"] {
        order(&mut world, Order::OfflineEndpoint { endpoint: endpoint.into(), concurrency: 0 });
    }
    assert!(world.of(key).is_held(b) && world.of(key).is_held(c));

    order(&mut world, recover("b:1", 0));
    order(&mut world, recover("c:1", 0));
    world.done(Command::ChangeInSync(world.change(key, &[], &[c])));
    assert_eq!(
        open_ops(&world, key),
        [(OpKind::AddReplica, OpStatus::Doing), (OpKind::ReAddReplica, OpStatus::Doing)]
    );
}

#[test]
fn a_leader_change_waits_only_for_the_copy_to_its_own_target() {
    let (mut world, key, [_, b, ..]) = copying(5);
    order(&mut world, change_leader(key, "d:1"));
    assert_eq!(world.of(key).switch, None);

    order(&mut world, change_leader(key, "b:1"));
    assert_eq!(world.of(key).switch.and_then(|switch| switch.target), Some(b));
}

#[test]
fn a_leader_change_that_waits_for_a_copy_does_not_delay_the_recovery_of_its_target() {
    let (mut world, key, [.., target]) = copying(5);
    order(&mut world, change_leader(key, "d:1"));

    order(&mut world, Order::OfflineEndpoint { endpoint: "d:1".into(), concurrency: 0 });
    assert!(world.of(key).is_held(target));

    order(&mut world, recover("d:1", 0));
    assert!(!world.of(key).is_held(target));
}

#[test]
fn a_running_leader_change_does_not_delay_the_release_of_a_replica() {
    let (mut world, key, [_, _, c, _]) = copying(5);
    world.restart(c);
    order(&mut world, change_leader(key, "b:1"));
    assert!(world.of(key).switch.is_some() && world.of(key).is_held(c));

    order(&mut world, recover("c:1", 0));
    assert!(!world.of(key).is_held(c));
}

#[test]
fn only_a_writable_partition_waits_for_the_concurrency_limit() {
    let (mut world, first, [a, b, c, _]) = copying(5);
    let second = PartitionKey { tid: world.create("other", &[&[c, b, a]]), pid: 0.into() };
    order(&mut world, Order::OfflineEndpoint { endpoint: "b:1".into(), concurrency: 0 });

    order(&mut world, recover("b:1", 1));
    assert!(!world.of(first).is_held(b) && world.of(second).is_held(b));

    world.restart(c);
    run_planner(&mut world);
    assert!(!world.of(second).is_held(b));
}

#[test]
fn a_job_keeps_its_copy_when_the_source_is_elected() {
    let (mut world, key, [_, _, source]) = three();
    world.done(Command::SetLevel { level: Level(5) });
    let target = world.register("d:1");
    let endpoints = vec!["c:1".to_owned()];
    order(
        &mut world,
        Order::StartJob { kind: JobKind::ScaleIn, endpoints, allow_single_replica: false },
    );
    let (migration, _) = world.state.current_op(world.of(key)).unwrap();

    world.done(Command::Elect(world.elect(key, source)));
    run_planner(&mut world);
    assert_eq!(open_ops(&world, key), [(OpKind::Migrate, OpStatus::Doing)]);

    settle(&mut world);
    assert_eq!(world.state.ops[&migration].status, OpStatus::Done);
    assert!(world.of(key).replica(source).is_none() && world.of(key).member(target).is_some());
}

#[test]
fn commands_about_one_replica_keep_their_order() {
    let (mut world, key, [_, b, ..]) = copying(5);
    world.restart(b);

    // A concurrency limit leaves the start of the recovery to the planner.
    world.done(Command::Order(recover("b:1", 1)));
    order(&mut world, Order::OfflineEndpoint { endpoint: "b:1".into(), concurrency: 0 });
    assert!(world.of(key).is_held(b));
}

#[test]
fn a_copy_waits_for_a_target_that_is_briefly_offline() {
    let (mut world, key, [.., target]) = copying(5);
    world.offline(target);
    let mut observed = all_alive(&world);
    observed.tablets.remove(&target);

    observed.briefly_offline.insert(target);
    assert_eq!(apply_plan(&mut world, &observed), []);

    observed.briefly_offline.clear();
    apply_plan(&mut world, &observed);
    assert_eq!((open_ops(&world, key), world.of(key).replica(target)), (vec![], None));
}

#[test]
fn only_recoverdata_starts_beside_another_job() {
    let start = |kind, endpoints: &[&str]| {
        let endpoints = endpoints.iter().map(|endpoint| (*endpoint).to_owned()).collect();
        Command::Order(Order::StartJob { kind, endpoints, allow_single_replica: false })
    };
    let (mut world, ..) = copying(4);
    world.register("e:1");
    world.done(start(JobKind::ScaleIn, &["c:1"]));
    world.refused(start(JobKind::RecoverData, &[]), Code::OpExists);

    world.done(Command::SetLevel { level: Level(5) });
    world.refused(start(JobKind::ScaleOut, &[]), Code::OpExists);
    world.done(start(JobKind::RecoverData, &[]));
    world.refused(start(JobKind::RecoverData, &[]), Code::OpExists);
}
