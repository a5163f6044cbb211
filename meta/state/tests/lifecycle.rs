//! What joining and stopping tablets wait for.

use stela_meta_state::observed::{Observed, Phase, Report};
use stela_meta_state::plan::{Drain, drains, pending_partitions};
use stela_types::ids::{Epoch, PartitionKey, TabletId};

use super::planning::{all_alive, apply_plan};
use super::{World, three};

fn enter(world: &World, observed: &mut Observed, tablet: TabletId, phase: Phase) {
    observed.phases.insert(tablet, (world.incarnation(tablet), phase));
}

fn pending(world: &World, observed: &Observed, tablet: TabletId) -> u32 {
    pending_partitions(&world.state, observed)[&tablet].partitions
}

/// Adds the report of a leader that serves, or that has surrendered.
fn report_leader(world: &World, observed: &mut Observed, key: PartitionKey, has_surrendered: bool) {
    let partition = world.of(key);
    let report = Report {
        incarnation: partition.leader_incarnation,
        epoch: partition.epoch,
        leading: true,
        serving: !has_surrendered,
        surrendered: if has_surrendered { partition.epoch } else { Epoch(0) },
        ..Report::default()
    };
    observed.replicas.insert((key, partition.leader), report);
}

#[test]
fn a_stopping_leader_waits_until_a_tablet_that_keeps_running_serves() {
    let (mut world, key, [a, b, c]) = three();
    let mut observed = all_alive(&world);
    report_leader(&world, &mut observed, key, false);
    enter(&world, &mut observed, a, Phase::Stopping);
    enter(&world, &mut observed, b, Phase::Stopping);
    assert_eq!(drains(&world.state, &observed), [Drain { key, leader: a, epoch: Epoch(1) }]);
    assert_eq!((pending(&world, &observed, a), pending(&world, &observed, b)), (1, 0));

    report_leader(&world, &mut observed, key, true);
    apply_plan(&mut world, &observed);
    assert_eq!(world.of(key).leader, c);
    assert_eq!(pending(&world, &observed, a), 1, "the successor still needs its confirmation");
    report_leader(&world, &mut observed, key, false);
    assert_eq!(pending(&world, &observed, a), 0);
}

#[test]
fn a_stopping_leader_waits_until_its_followers_have_reached_a_new_controller() {
    let (world, key, [a, b, c]) = three();
    let mut observed = all_alive(&world);
    report_leader(&world, &mut observed, key, true);
    enter(&world, &mut observed, a, Phase::Stopping);

    for follower in [b, c] {
        observed.tablets.get_mut(&follower).unwrap().alive = false;
    }
    assert_eq!(pending(&world, &observed, a), 1);

    for follower in [b, c] {
        observed.tablets.get_mut(&follower).unwrap().refused = true;
    }
    assert_eq!(pending(&world, &observed, a), 0, "no tablet can take over");
}

#[test]
fn no_leader_moves_if_all_tablets_stop_or_auto_failover_is_off() {
    for (auto_failover, stopping) in [("true", 3), ("false", 1)] {
        let (mut world, key, tablets) = three();
        world.auto_failover(auto_failover);
        let mut observed = all_alive(&world);
        report_leader(&world, &mut observed, key, false);
        tablets[..stopping]
            .iter()
            .for_each(|id| enter(&world, &mut observed, *id, Phase::Stopping));
        assert_eq!(drains(&world.state, &observed), []);
        assert_eq!(pending(&world, &observed, tablets[0]), 0);
    }
}

#[test]
fn a_restarted_tablet_is_no_longer_stopping() {
    let (mut world, _, [a, ..]) = three();
    let mut observed = all_alive(&world);
    enter(&world, &mut observed, a, Phase::Stopping);
    world.restart(a);
    assert!(pending_partitions(&world.state, &observed).is_empty());
}

#[test]
fn a_joining_replica_must_be_in_sync_and_reached_by_its_leader() {
    let (mut world, key, [_, b, _]) = three();
    let mut observed = all_alive(&world);
    enter(&world, &mut observed, b, Phase::Joining);
    assert_eq!(pending(&world, &observed, b), 1, "it has not reported");
    for unproven in [true, false] {
        let report = Report { incarnation: world.incarnation(b), unproven, ..Report::default() };
        observed.replicas.insert((key, b), report);
        assert_eq!(pending(&world, &observed, b), u32::from(unproven));
    }
    world.shrink(key, &[b]);
    assert_eq!(pending(&world, &observed, b), 1);
}

#[test]
fn a_joining_tablet_names_its_obstacle_and_waits_only_if_a_replica_has_a_source() {
    let (mut world, key, [a, b, c]) = three();
    world.shrink(key, &[b]);
    let mut observed = all_alive(&world);
    enter(&world, &mut observed, b, Phase::Joining);
    let obstacle = |observed: &Observed| pending_partitions(&world.state, observed)[&b].obstacle;
    assert_eq!((pending(&world, &observed, b), obstacle(&observed)), (1, None));

    observed.low_on_space.insert(b);
    assert!(obstacle(&observed).unwrap().contains("low on memory or disk space"));

    world.offline(a);
    world.offline(c);
    assert_eq!(pending(&world, &observed, b), 0);
}
