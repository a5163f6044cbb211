//! The creation of tables while tablets are unavailable.

use stela_meta_state::command::Command;
use stela_meta_state::observed::{Observed, TabletLiveness};
use stela_meta_state::placement::plan_degraded_table;
use stela_types::code::Code;
use stela_types::ids::{PartitionKey, TabletId};
use stela_types::level::Level;
use stela_types::locality::Locality;
use stela_types::schema::Table;

use super::{World, table};

fn cluster(level: u32) -> (World, [TabletId; 3]) {
    let mut world = World::new();
    world.done(Command::SetLevel { level: Level(level) });
    let tablets = ["a:1", "b:1", "c:1"].map(|endpoint| world.register(endpoint));
    (world, tablets)
}

fn creation(world: &World, table: &Table) -> Command {
    plan_degraded_table(&world.state, &Observed::default(), table)
}

/// Checks that every partition has a replica on `tablet`, which is the only one that is not in sync and cannot lead.
fn assert_only_missing(world: &World, tablet: TabletId) {
    assert!(!world.state.partitions.is_empty());
    for partition in world.state.partitions.values() {
        assert_eq!((partition.replicas.len(), partition.in_sync.len()), (3, 2));
        assert!(partition.member(tablet).is_none() && !partition.is_eligible(tablet));
    }
}

#[test]
fn a_missing_replica_joins_when_its_tablet_returns() {
    for auto_failover in ["true", "false"] {
        let (mut world, [absent, ..]) = cluster(5);
        world.auto_failover(auto_failover);
        world.offline(absent);
        world.done(creation(&world, &table("t", 4, 3)));
        assert_only_missing(&world, absent);

        world.online(absent);
        let key = PartitionKey { tid: 1.into(), pid: 0.into() };
        world.done(Command::ChangeInSync(world.change(key, &[], &[absent])));
    }
}

#[test]
fn a_tablet_without_heartbeats_is_not_waited_for() {
    let (mut world, [silent, ..]) = cluster(5);
    let mut observed = Observed::default();
    observed.tablets.insert(silent, TabletLiveness::default());
    world.done(plan_degraded_table(&world.state, &observed, &table("t", 4, 3)));
    assert_only_missing(&world, silent);
}

#[test]
fn tablets_that_reconnect_to_a_new_controller_start_in_sync() {
    let (mut world, [_, second, third]) = cluster(5);
    let tablets = [second, third].map(|tablet| (tablet, TabletLiveness::default()));
    let observed = Observed { tablets: tablets.into(), awaits_reports: true, ..Default::default() };
    world.done(plan_degraded_table(&world.state, &observed, &table("t", 4, 3)));
    assert!(world.state.partitions.values().all(|partition| partition.in_sync.len() == 3));
}

#[test]
fn a_tablet_may_fail_between_the_placement_and_the_commit() {
    let (mut world, [failing, ..]) = cluster(5);
    let command = creation(&world, &table("t", 4, 3));
    world.offline(failing);
    world.done(command);
    assert_only_missing(&world, failing);
}

#[test]
fn available_tablets_are_preferred() {
    let (mut world, [absent, ..]) = cluster(5);
    world.offline(absent);
    world.done(creation(&world, &table("t", 4, 2)));
    assert!(world.state.partitions.values().all(|partition| partition.in_sync.len() == 2));
}

#[test]
fn the_available_replicas_must_meet_the_minimums() {
    let (mut world, tablets) = cluster(5);
    for (tablet, zone) in tablets.into_iter().zip(["east", "west", "west"]) {
        let locality = Locality { zone: zone.parse().unwrap(), ..Locality::default() };
        let incarnation = world.incarnation(tablet);
        world.done(Command::SetLocality { tablet, incarnation, locality });
    }
    world.offline(tablets[0]);

    for (option, value) in [("min_insync", "3"), ("min_insync_zones", "2")] {
        let mut strict = table("t", 4, 3);
        strict.options.set(option, value).unwrap();
        world.refused(creation(&world, &strict), Code::TooFewTablets);
    }
    world.refused(creation(&world, &table("t", 4, 4)), Code::TooFewTablets);
}

#[test]
fn degraded_creation_needs_level_5() {
    let (mut world, _) = cluster(4);
    world.refused(creation(&world, &table("t", 1, 3)), Code::LevelTooLow);
}
