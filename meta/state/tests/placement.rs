//! Failure domains and capacity in the state machine and the planner. `stela-sim` tests the complete controller loop.

use stela_meta_state::command::{Command, Work};
use stela_meta_state::job::JobKind;
use stela_meta_state::observed::Observed;
use stela_meta_state::op::{OpKind, OpStatus};
use stela_meta_state::order::Order;
use stela_meta_state::placement::{place, table_safety};
use stela_meta_state::plan::{dry_run, plan};
use stela_types::code::Code;
use stela_types::ids::{OpId, PartitionKey, TabletId};
use stela_types::level::Level;
use stela_types::locality::Locality;
use stela_types::schema::{OptionChanges, Options, Table};
use stela_types::survival::Survival;

use super::maintenance::maintained;
use super::operations::{order, pass_as, reports, settle, t};
use super::{World, table};

pub(super) fn set_zone(w: &World, tablet: TabletId, zone: &str) -> Command {
    let locality = Locality::new(zone, "").unwrap();
    Command::SetLocality { tablet, incarnation: w.incarnation(tablet), locality }
}

/// Returns a cluster at level 4 with one tablet in each of the given zones, each on its own host.
fn zoned<const N: usize>(zones: [&str; N]) -> (World, [TabletId; N]) {
    let mut w = World::new();
    w.done(Command::SetLevel { level: Level(4) });
    let tablets = std::array::from_fn(|n| {
        let tablet = w.register(&format!("host{n}:1"));
        w.done(set_zone(&w, tablet, zones[n]));
        tablet
    });
    (w, tablets)
}

fn create(w: &mut World, replicas: &[TabletId]) -> PartitionKey {
    PartitionKey { tid: w.create("t", &[replicas]), pid: 0.into() }
}

fn set_options(assignment: &str) -> Command {
    let changes = OptionChanges::parse(&[assignment]).unwrap();
    Command::SetTable { db: "db".into(), name: "t".into(), changes }
}

fn settled(w: &World) -> Observed {
    Observed { settled: true, ..reports(w) }
}

fn rebalance(w: &mut World) {
    for _ in 0..100 {
        if !pass_as(w, &settled(w)) {
            return;
        }
    }
    panic!("the planner does not come to rest");
}

/// Starts moving the replica on `from` to `to`, as balancing would.
fn start_move(w: &mut World, key: PartitionKey, from: TabletId, to: TabletId) -> OpId {
    let work = vec![Work { kind: OpKind::Migrate, key, tablet: from, to: Some(to) }];
    w.done(Command::Maintain { work });
    let op = w.of(key).queue[0];
    w.done(Command::StartOp { op });
    op
}

fn replicas(w: &World, key: PartitionKey) -> Vec<TabletId> {
    w.of(key).replicas.iter().map(|replica| replica.tablet).collect()
}

#[test]
fn a_reported_zone_is_recorded_from_level_4_on_and_reaches_the_views() {
    let mut w = World::new();
    let [a, b, c] = ["a:1", "b:1", "c:1"].map(|endpoint| w.register(endpoint));
    let key = create(&mut w, &[a, b, c]);
    settle(&mut w);
    let mut observed = reports(&w);
    for tablet in [a, c] {
        observed
            .localities
            .insert(tablet, (w.incarnation(tablet), Locality::new("x", "").unwrap()));
    }
    assert_eq!(plan(&w.state, &observed), []);
    w.refused(set_zone(&w, a, "x"), Code::LevelTooLow);
    w.refused(set_options("leader_zone="), Code::LevelTooLow);

    w.done(Command::SetLevel { level: Level(4) });
    let version = w.of(key).version;
    assert!(pass_as(&mut w, &observed) && !pass_as(&mut w, &observed));
    assert!(w.of(key).version > version);
    w.restart(a);
    assert_eq!(w.state.view(key).unwrap().zones, [1, 0, 1]);
}

#[test]
fn new_replicas_go_to_different_hosts_and_are_as_even_as_the_zones_allow() {
    let mut w = World::new();
    let tablets = ["a:1", "a:2", "b:1", "b:2", "c:1", "c:2"].map(|endpoint| w.register(endpoint));
    let host = |id: &TabletId| tablets.iter().position(|t| t == id).unwrap() / 2;
    for row in place(&w.state, &Observed::default(), &table("t", 12, 3)).unwrap() {
        assert_eq!(row.iter().map(|t| 1 << host(t)).sum::<u32>(), 0b111, "{row:?}");
    }
    let (w, [.., b1, b2]) = zoned(["a", "a", "a", "a", "b", "b"]);
    for row in place(&w.state, &Observed::default(), &table("t", 12, 4)).unwrap() {
        assert!(row.contains(&b1) && row.contains(&b2), "{row:?}");
    }
}

#[test]
fn the_size_of_a_replica_that_replays_the_log_causes_no_further_moves() {
    let (mut w, [a, b, c]) = zoned(["x", "x", "x"]);
    let tid = w.create("t", &[&[a, b], &[b, c], &[c, a], &[a, b], &[b, c], &[c, a]]);
    let replaying = (PartitionKey { tid, pid: 0.into() }, b);
    settle(&mut w);

    let mut observed = reports(&w);
    for report in observed.replicas.values_mut() {
        report.memory = 10 << 20;
    }
    observed.replicas.get_mut(&replaying).unwrap().memory = 40 << 20;

    let forecast = dry_run(&w.state, &observed, JobKind::ScaleOut, &[]).unwrap();
    assert_eq!(forecast.moves, []);
}

#[test]
fn min_insync_zones_needs_replicas_in_that_many_zones() {
    let (mut w, [a1, a2, b]) = zoned(["a", "a", "b"]);
    let options = Options { min_insync_zones: 2, ..Options::default() };
    let strict = Table { options, ..table("strict", 1, 2) };
    w.refused(
        Command::CreateTable { table: strict, placement: vec![vec![a1, a2]] },
        Code::InvalidParameter,
    );

    let key = create(&mut w, &[a1, a2]);
    let safety = |w: &World| table_safety(&w.state, &reports(w))[&key.tid];
    assert_eq!(
        (safety(&w).survives, safety(&w).achievable, safety(&w).misplaced_partitions),
        (Survival::Host, Survival::Zone, 1)
    );
    w.refused(set_options("min_insync_zones=2"), Code::InvalidParameter);
    rebalance(&mut w);
    assert_eq!(replicas(&w, key), [a1, b]);
    w.done(set_options("min_insync_zones=2"));
    w.refused(set_options("ack=leader"), Code::InvalidParameter);
    assert_eq!(
        (safety(&w).survives, safety(&w).accepts_writes),
        (Survival::Zone, Survival::Nothing)
    );

    let endpoint = w.state.endpoint(b);
    let forecast =
        dry_run(&w.state, &reports(&w), JobKind::ScaleIn, std::slice::from_ref(&endpoint));
    assert_eq!(forecast.unwrap().blocked_replicas, 1);
    w.done(order(Order::DelReplica { table: t(), pids: vec![0], endpoint }));
    settle(&mut w);
    assert_eq!(replicas(&w, key), [a1, b]);
}

#[test]
fn a_dry_run_purges_the_same_dropped_tables_as_the_job() {
    let (mut w, [a, b, c]) = zoned(["a", "b", "c"]);
    let kept = create(&mut w, &[a, c]);
    let dropped = w.create("dropped", &[&[a, b, c]]);
    settle(&mut w);
    w.done(Command::DropTable { db: "db".into(), name: "dropped".into() });

    let endpoints = vec![w.state.endpoint(c)];
    let forecast = dry_run(&w.state, &reports(&w), JobKind::ScaleIn, &endpoints).unwrap();
    assert_eq!(forecast.obstacles, [""; 0]);
    assert_eq!(forecast.purged_tables, ["db/dropped"]);

    w.apply(order(Order::StartJob {
        kind: JobKind::ScaleIn,
        endpoints,
        allow_single_replica: false,
    }));
    settle(&mut w);
    assert!(!w.state.tables.contains_key(&dropped));
    assert_eq!(replicas(&w, kept), [a, b]);
}

#[test]
fn a_dry_run_expects_only_a_running_follower_to_catch_up() {
    let (mut w, [a, b, ..]) = zoned(["a", "b", "c", "d"]);
    let key = create(&mut w, &[a, b]);
    let blocked = |w: &World| {
        let forecast = dry_run(&w.state, &reports(w), JobKind::ScaleIn, &[w.state.endpoint(a)]);
        forecast.unwrap().blocked_replicas
    };

    w.offline(b);
    w.shrink(key, &[b]);
    assert_eq!(blocked(&w), 1);
    w.online(b);
    assert_eq!(blocked(&w), 0);
}

#[test]
fn a_dry_run_names_a_blocking_table_beyond_its_listed_moves() {
    let (mut w, [a1, _, b]) = zoned(["a", "a", "b"]);
    for name in ["first", "second", "third"] {
        w.create(name, &vec![&[b, a1][..]; 340]);
    }
    create(&mut w, &[a1, b]);
    w.done(set_options("min_insync_zones=2"));

    let forecast =
        dry_run(&w.state, &reports(&w), JobKind::ScaleIn, &[w.state.endpoint(b)]).unwrap();
    assert!(forecast.truncated);
    let [obstacle] = &forecast.obstacles[..] else { panic!("{:?}", forecast.obstacles) };
    assert!(obstacle.starts_with("table db/t: ") && obstacle.ends_with("min_insync_zones"));
}

#[test]
fn nothing_is_repaired_while_some_tablets_have_no_zone() {
    let (mut w, [a1, a2, _, last]) = zoned(["a", "a", "b", ""]);
    create(&mut w, &[a1, a2]);
    settle(&mut w);
    assert_eq!(maintained(&w, &settled(&w)), []);
    w.done(set_zone(&w, last, "b"));
    assert_eq!(maintained(&w, &settled(&w)).len(), 1);
}

#[test]
fn the_leader_zone_gets_a_replica_and_the_leader_and_wins_elections() {
    let (mut w, [a, b, c]) = zoned(["a", "b", "c"]);
    let key = create(&mut w, &[a, b]);
    w.done(set_options("leader_zone=c"));
    rebalance(&mut w);
    assert_eq!(w.of(key).leader, c);

    let (mut w, [a, b, c]) = zoned(["a", "b", "c"]);
    let key = create(&mut w, &[a, b, c]);
    w.done(set_options("leader_zone=c"));
    w.offline(a);
    settle(&mut w);
    assert_eq!(w.of(key).leader, c);
}

#[test]
fn a_follower_with_a_full_or_slow_disk_does_not_depose_its_leader() {
    let (mut w, [a, b]) = zoned(["", ""]);
    let key = create(&mut w, &[a, b]);
    assert!(w.apply(Command::ChangeInSync(w.change(key, &[b], &[]))).refusal().is_some());
    let elects = |observed: Observed| {
        plan(&w.state, &observed).iter().any(|c| matches!(c, Command::Elect(_)))
    };
    assert!(elects(reports(&w)));
    assert!(!elects(Observed { low_on_space: [b].into(), ..reports(&w) }));
    assert!(!elects(Observed { slow: [b].into(), ..reports(&w) }));
    assert!(elects(Observed { low_on_space: [a].into(), slow: [b].into(), ..reports(&w) }));
}

#[test]
fn an_automatic_move_can_be_canceled_with_all_its_steps() {
    let (mut w, [a, b]) = zoned(["", ""]);
    let key = create(&mut w, &[a]);
    let steps = [
        (OpKind::AddReplica, b, Some(b)),
        (OpKind::ChangeLeader, b, Some(b)),
        (OpKind::DelReplica, a, None),
    ];
    w.done(Command::Maintain {
        work: steps.map(|(kind, tablet, to)| Work { kind, key, tablet, to }).to_vec(),
    });
    let op = w.of(key).queue[0];
    w.done(Command::StartOp { op });
    w.done(order(Order::CancelOp(op)));
    assert!(w.state.ops.values().all(|op| op.status == OpStatus::Canceled));
    assert_eq!(replicas(&w, key), [a]);

    w.done(order(Order::MakeSnapshot { table: t(), pid: 0 }));
    w.refused(order(Order::CancelOp(w.of(key).queue[0])), Code::AutoFailoverEnabled);
}

#[test]
fn a_move_is_aborted_if_its_target_fills_up_or_a_job_needs_the_partition() {
    let (mut w, [a, b, c, _]) = zoned(["", "", "", ""]);
    let key = create(&mut w, &[a, b]);
    let op = start_move(&mut w, key, b, c);
    let observed = Observed { low_on_space: [c].into(), ..reports(&w) };
    pass_as(&mut w, &observed);
    assert_eq!((w.state.ops[&op].status, replicas(&w, key)), (OpStatus::Failed, vec![a, b]));

    for (kind, tablet) in [(JobKind::PreUpgrade, a), (JobKind::ScaleIn, c)] {
        settle(&mut w);
        let follower = if w.of(key).leader == a { b } else { a };
        let op = start_move(&mut w, key, follower, c);
        let endpoints = vec![w.state.endpoint(tablet)];
        w.done(order(Order::StartJob { kind, endpoints, allow_single_replica: false }));
        settle(&mut w);
        assert_eq!(w.state.ops[&op].status, OpStatus::Canceled, "{kind:?}");
        assert!(w.state.jobs.values().all(|job| job.status == OpStatus::Done), "{kind:?}");
    }
}

#[test]
fn a_move_is_undone_if_a_failure_makes_it_harmful() {
    let (mut w, [a1, a2, b1, b2]) = zoned(["a", "a", "b", "b"]);
    let key = create(&mut w, &[b1, a1, a2]);
    let op = start_move(&mut w, key, a1, b2);
    w.offline(a2);
    w.shrink(key, &[a2]);
    settle(&mut w);
    assert_eq!(
        (w.state.ops[&op].status, replicas(&w, key)),
        (OpStatus::Canceled, vec![b1, a1, a2])
    );
}

#[test]
fn jobs_do_not_hand_the_leadership_to_a_full_follower() {
    for kind in [JobKind::ScaleIn, JobKind::PreUpgrade] {
        let (mut w, [a, b, c]) = zoned(["", "", ""]);
        let key = create(&mut w, &[a, b]);
        w.done(order(Order::StartJob {
            kind,
            endpoints: vec![w.state.endpoint(a)],
            allow_single_replica: false,
        }));
        for _ in 0..20 {
            let observed = Observed { low_on_space: [b].into(), ..reports(&w) };
            pass_as(&mut w, &observed);
            assert_ne!(w.of(key).leader, b, "{kind:?}");
        }
        assert_eq!(
            (w.of(key).leader, w.of(key).replica(a).is_some()),
            (c, kind == JobKind::PreUpgrade)
        );
    }
}

#[test]
fn the_old_replica_stays_if_its_copy_failed_and_the_leader_changed() {
    let (mut w, [a, b, c]) = zoned(["", "", ""]);
    let key = create(&mut w, &[a, b]);
    let steps = [
        (OpKind::AddReplica, c, Some(c)),
        (OpKind::ChangeLeader, c, Some(c)),
        (OpKind::DelReplica, a, None),
    ];
    w.done(Command::Maintain {
        work: steps.map(|(kind, tablet, to)| Work { kind, key, tablet, to }).to_vec(),
    });
    w.offline(c);
    w.done(Command::Elect(w.elect(key, b)));
    settle(&mut w);
    assert_eq!(replicas(&w, key), [a, b]);
}

#[test]
fn a_replacement_avoids_the_tablet_to_which_its_copy_failed() {
    let (mut w, [a, b, c, d]) = zoned(["", "", "", ""]);
    let key = create(&mut w, &[a, b]);
    w.offline(b);
    w.shrink(key, &[b]);
    settle(&mut w);
    let mut observed = Observed { gone: [b].into(), ..reports(&w) };
    assert_eq!(maintained(&w, &observed)[0].to, Some(c));
    observed.failed_copies.insert((key, c));
    assert_eq!(maintained(&w, &observed)[0].to, Some(d));
}

#[test]
fn logs_that_grow_between_snapshots_do_not_move_replicas() {
    let (mut w, [a, b]) = zoned(["", ""]);
    w.create("t", &[&[a], &[a], &[a], &[b], &[b], &[b]]);
    settle(&mut w);
    let moves = |data_bytes_on_a: u64| {
        let mut observed = settled(&w);
        for ((_, tablet), report) in &mut observed.replicas {
            (report.disk, report.data_bytes) =
                if *tablet == a { (1 << 30, data_bytes_on_a) } else { (1 << 20, 1 << 20) };
        }
        maintained(&w, &observed).len()
    };
    assert!(moves(1 << 20) == 0 && moves(1 << 30) > 0);
}

#[test]
fn a_follower_that_has_just_restarted_does_not_depose_its_leader() {
    for (age_ms, is_removed) in [(200, true), (3_000, false)] {
        let (mut w, [a, b]) = zoned(["", ""]);
        let key = create(&mut w, &[a, b]);
        w.restart(b);
        w.now += age_ms;
        let reply = w.apply(Command::ChangeInSync(w.change(key, &[b], &[])));
        assert_eq!(reply.refusal().is_none(), is_removed, "after {age_ms} ms");
        settle(&mut w);
        assert_eq!(w.of(key).leader, if is_removed { a } else { b });
    }
}
