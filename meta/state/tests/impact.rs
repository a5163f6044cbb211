//! What stopping or removing replicas would do to their partitions and to the quorum (R22c).

use stela_meta_state::command::Command;
use stela_meta_state::job::JobKind;
use stela_meta_state::observed::{Observed, Phase, Report, Resources};
use stela_meta_state::op::{OpKind, OpStatus};
use stela_meta_state::order::{Order, TableRef};
use stela_meta_state::plan::{
    Harm, Loss, Voter, impact, pending_partitions, planned_harm, quorum_loss, rebuild_obstacles,
};
use stela_types::ids::TabletId;

use super::World;
use super::planning::apply_plan;
use super::replica_count::{cluster, del_replica, lose, serving, set_table, settle};

fn harm_of_stop(world: &World, observed: &Observed, tablets: &[TabletId]) -> Option<Harm> {
    let tablets = tablets.iter().copied().collect();
    impact(&world.state, observed, Loss::Stop, &tablets, |_| true).0.into_keys().next()
}

fn is_refused(world: &World, order: &Order) -> bool {
    planned_harm(&world.state, &serving(world), order).is_some()
}

fn job(kind: JobKind, endpoint: &str) -> Order {
    Order::StartJob { kind, endpoints: vec![endpoint.into()], allow_single_replica: false }
}

fn offline_endpoint(endpoint: &str) -> Order {
    Order::OfflineEndpoint { endpoint: endpoint.into(), concurrency: 0 }
}

#[test]
fn a_stop_is_judged_by_what_remains() {
    let (mut world, _, [a, b, c, d, _]) = cluster(3);
    let harm = |world: &World, tablets: &[TabletId]| harm_of_stop(world, &serving(world), tablets);
    assert_eq!(harm(&world, &[a, d]), None);
    assert_eq!(harm(&world, &[a, b]), Some(Harm::SingleDisk));
    assert_eq!(harm(&world, &[a, b, c]), Some(Harm::NoReplica));

    world.done(set_table(&["min_insync=majority"]));
    assert_eq!(harm(&world, &[a, b]), Some(Harm::RejectsWrites));

    world.auto_failover("false");
    assert_eq!(harm(&world, &[a]), Some(Harm::NoFailover));
    assert_eq!(harm(&world, &[b]), None);

    assert_eq!(harm(&cluster(1).0, &[a]), Some(Harm::Unreplicated));
}

#[test]
fn a_leader_must_not_stop_if_every_successor_has_a_full_disk() {
    let (world, _, [a, b, c, ..]) = cluster(3);
    let full = Resources { disk_free: 1, disk_reserve: 2, ..Resources::default() };
    let mut observed = serving(&world);

    observed.resources.insert(b, full);
    assert_eq!(harm_of_stop(&world, &observed, &[a]), None);

    observed.resources.insert(c, full);
    assert_eq!(harm_of_stop(&world, &observed, &[a]), Some(Harm::FullDisks));
    assert_eq!(harm_of_stop(&world, &observed, &[b]), None);
}

#[test]
fn only_live_and_complete_replicas_remain() {
    let (mut world, key, [_, b, c, ..]) = cluster(3);
    world.done(set_table(&["min_insync=majority"]));
    let report = serving(&world).replicas[&(key, c)];
    let with_report = |report: Report| {
        let mut observed = serving(&world);
        observed.replicas.insert((key, c), report);
        observed
    };

    let mut stopping = serving(&world);
    stopping.phases.insert(c, (world.incarnation(c), Phase::Stopping));
    let mut silent = serving(&world);
    silent.tablets.remove(&c);
    let mut unreported = serving(&world);
    unreported.replicas.remove(&(key, c));

    for observed in [
        stopping,
        silent,
        unreported,
        with_report(Report { quarantined: true, ..report }),
        with_report(Report { set_aside: true, ..report }),
        with_report(Report { unproven: true, ..report }),
    ] {
        assert_eq!(harm_of_stop(&world, &observed, &[b]), Some(Harm::RejectsWrites));
    }
}

#[test]
fn planned_orders_are_refused_and_reactions_to_the_failure_are_not() {
    let (mut world, key, [.., c, _, _]) = cluster(3);
    world.done(set_table(&["min_insync=2"]));
    world.auto_failover("false");
    let orders = |endpoint| {
        [del_replica(key, endpoint), offline_endpoint(endpoint), job(JobKind::PreUpgrade, endpoint)]
    };
    assert!(!orders("b:1").iter().any(|order| is_refused(&world, order)));

    lose(&mut world, key, c);
    assert!(orders("b:1").iter().all(|order| is_refused(&world, order)));
    assert!(!orders("c:1").iter().any(|order| is_refused(&world, order)));
    assert!(!is_refused(&world, &del_replica(key, "a:1")), "OpenMLDB's error takes precedence");
}

#[test]
fn a_queued_deletion_counts_as_done_and_fails_if_it_has_become_harmful() {
    let (mut world, key, [.., c, _, _]) = cluster(3);
    world.done(set_table(&["min_insync=2"]));
    world.auto_failover("false");
    let snapshot = Order::MakeSnapshot { table: TableRef::Id(key.tid), pid: 0 };
    world.done(Command::Order(snapshot));
    world.done(Command::Order(del_replica(key, "b:1")));
    assert!(is_refused(&world, &offline_endpoint("c:1")));

    lose(&mut world, key, c);
    let op = world.of(key).queue[0];
    world.done(Command::EndOp { op, status: OpStatus::Done, why: String::new() });
    settle(&mut world, key);
    assert_eq!(world.of(key).replicas.len(), 3);
    let deletion = world.state.ops.values().find(|op| op.kind == OpKind::DelReplica);
    assert_eq!(deletion.unwrap().status, OpStatus::Failed);
}

#[test]
fn the_quorum_needs_a_majority_of_ready_voters() {
    // Each letter is a voter that is ready, unready or stopping.
    let loss = |voters: &str| {
        let voter = |letter: char| Voter {
            endpoint: letter.into(),
            stops: letter == 's',
            is_ready: letter != 'u',
        };
        quorum_loss(&voters.chars().map(voter).collect::<Vec<_>>())
    };
    for safe in ["rrs", "rru", "ruu", "rrrss", "rrrus"] {
        assert_eq!(loss(safe), None, "{safe}");
    }
    for (voters, remedy) in
        [("s", "cluster add"), ("rss", "fewer of them at a time"), ("rus", "on u")]
    {
        assert!(loss(voters).unwrap().ends_with(remedy), "{voters}");
    }
}

#[test]
fn a_rebuild_needs_a_tablet_without_the_partition() {
    let (mut world, key, [.., c, d, e]) = cluster(3);
    lose(&mut world, key, c);
    assert!(rebuild_obstacles(&world.state, &serving(&world)).is_empty());

    world.offline(d);
    world.offline(e);
    let obstacles = rebuild_obstacles(&world.state, &serving(&world));
    assert_eq!(obstacles.len(), 1);
    assert!(obstacles[&c][0].contains("add a tablet"), "{obstacles:?}");
}

#[test]
fn only_the_restart_after_a_pre_upgrade_is_not_held() {
    let (mut world, key, [_, b, ..]) = cluster(3);
    world.auto_failover("false");
    world.done(Command::Order(job(JobKind::PreUpgrade, "b:1")));
    settle(&mut world, key);

    world.restart(b);
    assert!(!world.of(key).is_held(b));
    world.restart(b);
    assert!(world.of(key).is_held(b));

    let mut observed = serving(&world);
    observed.phases.insert(b, (world.incarnation(b), Phase::Joining));
    let pending = pending_partitions(&world.state, &observed)[&b];
    assert!(pending.obstacle.unwrap().contains("recoverendpoint"), "{pending:?}");

    // `post-upgrade` recovers the replica, and waits for it.
    world.shrink(key, &[b]);
    world.done(Command::Order(job(JobKind::PostUpgrade, "b:1")));
    for _ in 0..3 {
        let observed = serving(&world);
        apply_plan(&mut world, &observed);
    }
    let status = |world: &World| world.state.jobs.values().last().unwrap().status;
    assert_eq!((world.of(key).is_held(b), status(&world)), (false, OpStatus::Doing));
    settle(&mut world, key);
    assert_eq!(status(&world), OpStatus::Done);
}

#[test]
fn a_scalein_starts_no_copy_of_a_lost_single_replica() {
    let (mut world, key, [a, ..]) = cluster(1);
    world.offline(a);
    world.done(Command::Order(job(JobKind::ScaleIn, "a:1")));

    let mut observed = serving(&world);
    observed.stalled_jobs.extend(world.state.jobs.keys());
    apply_plan(&mut world, &observed);
    let job = world.state.jobs.values().last().unwrap();
    assert_eq!((job.status, world.of(key).replicas.len()), (OpStatus::Failed, 1));
    assert!(job.reason.contains("table db/t: there is no leader"), "{}", job.reason);
}

#[test]
fn a_deletion_must_not_lower_the_majority_to_what_is_left() {
    let (mut world, key, [.., c, _, _]) = cluster(3);
    world.done(set_table(&["min_insync=majority"]));
    assert!(!is_refused(&world, &del_replica(key, "b:1")));

    lose(&mut world, key, c);
    assert!(is_refused(&world, &del_replica(key, "b:1")));
    assert!(!is_refused(&world, &del_replica(key, "c:1")));
}

#[test]
fn one_of_two_lost_tablets_is_replaced_by_the_only_spare_one() {
    let (mut world, key, [a, b, c, d, e]) = cluster(3);
    world.done(set_table(&["min_insync=majority"]));
    lose(&mut world, key, b);
    lose(&mut world, key, c);
    world.offline(e);
    let obstacles = rebuild_obstacles(&world.state, &serving(&world));
    assert_eq!(obstacles.len(), 2);
    assert!(obstacles[&c][0].contains("the spare tablets can take either"), "{obstacles:?}");

    world.done(Command::Order(job(JobKind::ScaleIn, "c:1")));
    settle(&mut world, key);
    assert_eq!((world.in_sync(key), world.state.min_insync(key)), (vec![a, d], 2));
}
