//! Automatic maintenance, and the removal of a lost tablet.

use stela_meta_state::command::{Command, Elect, Work};
use stela_meta_state::job::JobKind;
use stela_meta_state::observed::Observed;
use stela_meta_state::op::{OpKind, OpStatus};
use stela_meta_state::order::{Order, TableRef};
use stela_meta_state::plan::plan;
use stela_meta_state::reply::Reply;
use stela_types::code::Code;
use stela_types::ids::{PartitionKey, TabletId};
use stela_types::level::Level;

use super::operations::{pass_as, reports};
use super::planning::all_alive;
use super::{World, set};

/// Returns observations in which every tablet is alive except one, about which nothing is known.
fn all_but(w: &World, unreachable: TabletId) -> Observed {
    let mut observed = all_alive(w);
    observed.tablets.remove(&unreachable);
    observed
}

/// Returns three tablets at level 2, with a two-replica table on the first two.
fn spare() -> (World, PartitionKey, [TabletId; 3]) {
    let mut w = World::new();
    let t = ["a:1", "b:1", "c:1"].map(|e| w.register(e));
    let tid = w.create("t", &[&t[..2]]);
    w.done(Command::SetLevel { level: Level(2) });
    (w, PartitionKey { tid, pid: 0.into() }, t)
}

pub(super) fn maintained(w: &World, observed: &Observed) -> Vec<Work> {
    let commands = plan(&w.state, observed).into_iter();
    let work = commands.filter_map(|command| match command {
        Command::Maintain { work } => Some(work),
        _ => None,
    });
    work.flatten().collect()
}

#[test]
fn the_replicas_of_a_tablet_that_is_gone_are_rebuilt_on_another() {
    let (mut w, key, [_, b, c]) = spare();
    w.offline(b);
    w.shrink(key, &[b]);
    let unreachable = all_but(&w, b);
    assert_eq!(maintained(&w, &unreachable), [], "it may come back");

    let gone = Observed { gone: [b].into(), ..unreachable };
    let work = maintained(&w, &gone);
    assert_eq!(work, [Work { kind: OpKind::Migrate, key, tablet: b, to: Some(c) }]);

    w.auto_failover("false");
    assert_eq!(maintained(&w, &gone), []);
    w.refused(Command::Maintain { work: work.clone() }, Code::AutoFailoverEnabled);

    w.auto_failover("true");
    w.done(Command::Maintain { work });
    assert_eq!(maintained(&w, &gone), [], "it goes on");
}

#[test]
fn leaders_are_spread_after_a_failover_and_stay_where_an_operator_put_them() {
    let mut w = World::new();
    let [a, b] = ["a:1", "b:1"].map(|e| w.register(e));
    let tid = w.create("t", &[&[a, b], &[b, a], &[a, b], &[b, a]]);
    w.done(Command::SetLevel { level: Level(2) });

    // A failover leaves all leaders on `a`, and `b` returns as a follower.
    w.offline(b);
    for pid in [1, 3] {
        let key = PartitionKey { tid, pid: pid.into() };
        let elect = w.elect(key, a);
        w.done(Command::Elect(elect));
    }
    w.online(b);
    for pid in [1, 3] {
        let back = w.change(PartitionKey { tid, pid: pid.into() }, &[], &[b]);
        w.done(Command::ChangeInSync(back));
    }

    let settled = Observed { settled: true, ..all_alive(&w) };
    assert_eq!(maintained(&w, &all_alive(&w)), []);
    let work = maintained(&w, &settled);
    assert_eq!(
        work.iter().map(|w| (w.kind, w.to)).collect::<Vec<_>>(),
        [(OpKind::ChangeLeader, Some(b)); 2]
    );

    // A tablet gets no leaders between its pre-upgrade and post-upgrade jobs.
    for job in [JobKind::PreUpgrade, JobKind::PostUpgrade] {
        let endpoints = vec!["b:1".to_owned()];
        let order = Order::StartJob { kind: job, endpoints, allow_single_replica: false };
        let Reply::Job(job_id) = w.done(Command::Order(order)) else { panic!("no job") };
        w.done(Command::EndJob { job: job_id, status: OpStatus::Done, why: String::new() });
        let expected = if job == JobKind::PreUpgrade { 0 } else { 2 };
        assert_eq!(maintained(&w, &settled).len(), expected, "{job:?}");
    }

    // A planned switch: the leader surrendered.
    for pid in 0..4 {
        let key = PartitionKey { tid, pid: pid.into() };
        let elect = Elect { surrendered: Some(w.of(key).leader), ..w.elect(key, a) };
        w.done(Command::Elect(elect));
    }
    assert_eq!(maintained(&w, &settled), []);
}

#[test]
fn a_tablet_that_is_gone_is_emptied_and_forgotten() {
    let (mut w, key, [a, b, c]) = spare();
    let forget = || Command::Order(Order::Forget { endpoint: "b:1".into() });
    w.refused(forget(), Code::InvalidParameter);
    w.offline(b);
    w.shrink(key, &[b]);
    w.refused(forget(), Code::InvalidParameter);

    // An operator adds a replica, so the partition exceeds its replication factor.
    w.done(Command::Order(Order::AddReplica {
        table: TableRef::Id(key.tid),
        pids: vec![0],
        endpoint: "c:1".into(),
    }));
    for command in plan(&w.state, &all_but(&w, b)) {
        w.done(command);
    }
    let grown = w.change(key, &[], &[c]);
    w.done(Command::ChangeInSync(grown));

    let kind = JobKind::ScaleIn;
    let endpoints = vec!["b:1".to_owned()];
    w.done(Command::Order(Order::StartJob { kind, endpoints, allow_single_replica: false }));
    for _ in 0..10 {
        for command in plan(&w.state, &reports(&w)) {
            w.done(command);
        }
    }
    assert!(w.state.jobs.values().all(|job| job.status == OpStatus::Done), "{:?}", w.state.jobs);
    assert_eq!(w.of(key).replicas.iter().map(|replica| replica.tablet).collect::<Vec<_>>(), [a, c]);
    assert!(!w.state.removals.is_empty(), "its copy may still be there");

    w.done(forget());
    assert!(w.state.removals.is_empty() && w.state.tablet("b:1").is_none());
}

/// Returns a cluster at `level` in which tablets a and b hold six two-replica partitions, and tablet c is new.
fn grown(level: u32) -> (World, [TabletId; 3]) {
    let mut w = World::new();
    let [a, b] = ["a:1", "b:1"].map(|e| w.register(e));
    w.create("t", &[&[a, b], &[b, a], &[a, b], &[b, a], &[a, b], &[b, a]]);
    w.done(Command::SetLevel { level: Level(level) });
    let c = w.register("c:1");
    (w, [a, b, c])
}

/// Runs the planner until it is idle. Returns the replica and leader counts of each tablet.
fn settle(w: &mut World, tablets: [TabletId; 3]) -> [(usize, usize); 3] {
    let mut passes = 0;
    while pass_as(w, &Observed { settled: true, ..reports(w) }) {
        passes += 1;
        assert!(passes < 500, "it does not come to rest");
    }
    let partitions = || w.state.partitions.values();
    tablets.map(|t| {
        let replica_count = partitions().filter(|partition| partition.replica(t).is_some()).count();
        (replica_count, partitions().filter(|partition| partition.leader == t).count())
    })
}

#[test]
fn a_new_tablet_takes_its_share_slowly_and_nothing_moves_back() {
    let (mut w, tablets) = grown(3);
    assert_eq!(maintained(&w, &all_alive(&w)), [], "it has only just come");
    let settled = Observed { settled: true, ..all_alive(&w) };
    let work = maintained(&w, &settled);
    assert_eq!(
        work.iter().map(|w| (w.kind, w.to)).collect::<Vec<_>>(),
        [(OpKind::Migrate, Some(tablets[2])); 2]
    );
    assert_eq!(settle(&mut w, tablets), [(4, 2); 3]);
    let (mut w, tablets) = grown(2);
    assert_eq!(settle(&mut w, tablets)[2], (0, 0), "older nameservers would not know the setting");
}

#[test]
fn no_rebalancing_while_it_is_disabled_or_a_job_runs() {
    let (mut w, _) = grown(3);
    let settled = Observed { settled: true, ..all_alive(&w) };
    let work = maintained(&w, &settled);
    w.done(Command::Maintain { work });
    let open = |w: &World| w.state.ops.values().filter(|op| !op.status.is_final()).count();
    assert_eq!(open(&w), 2);

    for key in ["auto_balance", "auto_failover"] {
        w.done(set(key, "false"));
        assert_eq!((open(&w), maintained(&w, &settled)), (0, Vec::new()), "{key}");
        w.done(set(key, "true"));
        assert_eq!(maintained(&w, &settled).len(), 2, "{key}");
    }
    w.refused(set("auto_balance", "maybe"), Code::InvalidParameter);

    let order = Order::StartJob {
        kind: JobKind::RecoverData,
        endpoints: Vec::new(),
        allow_single_replica: false,
    };
    w.done(Command::Order(order));
    assert_eq!(maintained(&w, &settled), []);
}

#[test]
fn a_tablet_with_a_slow_disk_leads_nothing_as_long_as_others_can() {
    let (mut w, [a, b, c]) = grown(2);
    let slow = Observed { slow: [a].into(), ..reports(&w) };
    let work = maintained(&w, &slow);
    assert_eq!(work.len(), 3);
    assert!(work.iter().all(|w| (w.kind, w.to) == (OpKind::ChangeLeader, Some(b))), "{work:?}");
    loop {
        let observed = Observed { slow: [a].into(), settled: true, ..reports(&w) };
        if !pass_as(&mut w, &observed) {
            break;
        }
    }
    assert!(
        w.state.partitions.values().all(|partition| partition.leader == b),
        "it gets none back"
    );
    // If all tablets are slow, no leader moves.
    assert_eq!(maintained(&w, &Observed { slow: [a, b, c].into(), ..reports(&w) }), []);
}
