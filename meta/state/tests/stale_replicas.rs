//! A tablet restarts from a stale disk snapshot that was taken during its last incarnation (R14).

use stela_meta_state::command::{Command, Register, SyncedLog};
use stela_meta_state::observed::{Observed, Report};
use stela_meta_state::op::{OpKind, OpStatus};
use stela_meta_state::order::Order;
use stela_meta_state::plan::{obstacles, plan};
use stela_meta_state::state::Doubt;
use stela_types::code::Code;
use stela_types::ids::{Epoch, Offset, PartitionKey, TabletId};
use stela_types::level::Level;
use stela_types::position::Position;

use super::operations::{alive, order, recover, settle};
use super::planning::{all_alive, apply_plan, elected};
use super::{World, three};

/// Like [`three`], with every log synced up to position 100.
fn three_synced() -> (World, PartitionKey, [TabletId; 3]) {
    let (mut w, key, t) = three();
    w.done(Command::SetLevel { level: Level(3) });
    note(&mut w, &t, 100);
    (w, key, t)
}

fn note(w: &mut World, tablets: &[TabletId], upto: u64) {
    let log = |tablet: &TabletId| SyncedLog {
        tablet: *tablet,
        incarnation: w.incarnation(*tablet),
        upto: Position(upto),
    };
    let logs = tablets.iter().map(log).collect();
    w.done(Command::NoteSynced { logs });
}

/// Restarts the tablet on a disk whose log ends at `log_end`.
fn return_with(w: &mut World, endpoint: &str, log_end: u64) {
    let registration = w.registration(endpoint);
    w.register_as(Register { log_end: Position(log_end), ..registration });
}

fn why(w: &World, o: &Observed) -> String {
    match &obstacles(&w.state, o)[..] {
        [(_, reason)] => reason.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_a_log_shorter_than_the_synced_position_is_a_stale_disk() {
    let (mut w, key, [a, b, c]) = three_synced();
    return_with(&mut w, "b:1", 100);
    return_with(&mut w, "c:1", 99);
    assert_eq!([a, b, c].map(|t| w.of(key).doubt(t)), [None, None, Some(Doubt::Disk)]);
    assert_eq!(w.state.tablets[&c].synced, Position(99), "what it has now is what it must have");
    return_with(&mut w, "c:1", 99);
    assert_eq!(w.of(key).doubt(c), Some(Doubt::Disk), "it still lacks what it lacked");
    // After rejoining the set, the replica is trusted again.
    w.shrink(key, &[c]);
    w.done(Command::ChangeInSync(w.change(key, &[], &[c])));
    return_with(&mut w, "c:1", 99);
    assert_eq!(w.of(key).doubt(c), None);
}

#[test]
fn synced_position_only_grows_and_belongs_to_the_registered_incarnation() {
    let (mut w, key, [a, b, _]) = three_synced();
    let version = w.state.tablets[&a].version;
    note(&mut w, &[a], 90);
    assert_eq!(w.state.tablets[&a].synced, Position(100));
    assert_eq!(w.state.tablets[&a].version, version, "nobody is told");
    let late = SyncedLog { tablet: b, incarnation: w.incarnation(b), upto: Position(500) };
    return_with(&mut w, "b:1", 120);
    w.done(Command::NoteSynced { logs: vec![late] });
    assert_eq!(w.state.tablets[&b].synced, Position(120));
    return_with(&mut w, "b:1", 121);
    assert_eq!(w.of(key).doubt(b), None);
}

#[test]
fn stale_disks_are_not_detected_below_level_3() {
    let (mut w, key, [a, ..]) = three();
    w.done(Command::SetLevel { level: Level(2) });
    w.refused(Command::NoteSynced { logs: Vec::new() }, Code::LevelTooLow);
    let expected = w.of(key).version;
    w.refused(Command::Distrust { key, expected, tablet: a }, Code::LevelTooLow);
    let register = Register { log_end: Position(1), ..w.registration("a:1") };
    w.refused(Command::Register(register), Code::LevelTooLow);
    w.restart(a);
    assert_eq!(w.of(key).doubt(a), None);
}

/// All replicas stop, and the one with the stale disk returns first.
#[test]
fn stale_replica_waits_for_an_intact_one_and_names_it() {
    let (mut w, key, [a, b, c]) = three_synced();
    for tablet in [a, b, c] {
        w.offline(tablet);
    }

    return_with(&mut w, "a:1", 40);
    let mut o = all_alive(&w);
    for tablet in [b, c] {
        o.tablets.get_mut(&tablet).unwrap().alive = false;
    }
    report(&w, &mut o, a, (1, 5), true);
    assert_eq!(elected(&apply_plan(&mut w, &o)), []);
    assert_eq!(why(&w, &o), "waits for b:1, c:1");

    return_with(&mut w, "b:1", 100);
    let mut o = all_alive(&w);
    o.tablets.get_mut(&c).unwrap().alive = false;
    assert_eq!(elected(&apply_plan(&mut w, &o)), [(key, b)]);
    assert_eq!(w.in_sync(key), [b]);
}

#[test]
fn operator_decides_if_all_replicas_are_stale() {
    let (mut w, _, t) = three_synced();
    for endpoint in ["a:1", "b:1", "c:1"] {
        return_with(&mut w, endpoint, 40);
    }
    let mut o = all_alive(&w);
    for tablet in t {
        report(&w, &mut o, tablet, (1, 5), true);
    }
    assert_eq!(plan(&w.state, &o), []);
    let reason = why(&w, &o);
    assert!(reason.contains("older image") && reason.contains("stela ops elect"), "{reason}");
}

/// With `auto_failover` off, an operator recovers the tablet with the stale disk while intact replicas are running.
#[test]
fn manual_recovery_of_a_stale_replica_elects_an_intact_leader() {
    let endpoint = || "a:1".to_owned();
    let endpoints =
        || Order::RecoverEndpoint { endpoint: endpoint(), need_restore: false, concurrency: 0 };
    for command in [recover("a:1"), order(endpoints()), alive(None, "a:1", true)] {
        let (mut w, key, [a, b, c]) = three_synced();
        w.auto_failover("false");
        return_with(&mut w, "a:1", 40);
        settle(&mut w);
        assert!(!w.state.is_leader_running(w.of(key)));

        w.done(command.clone());
        settle(&mut w);
        let partition = w.of(key);
        assert!(
            w.state.is_leader_running(partition) && [b, c].contains(&partition.leader),
            "{command:?}: {partition:?}"
        );
        assert!(
            [a, b, c]
                .iter()
                .all(|t| w.state.is_alive(partition, *t) && partition.doubt(*t).is_none())
        );
    }
}

/// All tablets were restarted with `auto_failover` off, and the one with the stale disk is recovered first.
#[test]
fn recovery_of_a_stale_replica_yields_to_that_of_an_intact_one() {
    let (mut w, key, [a, b, c]) = three_synced();
    w.auto_failover("false");
    for (endpoint, log_end) in [("a:1", 40), ("b:1", 100), ("c:1", 100)] {
        return_with(&mut w, endpoint, log_end);
    }

    w.done(recover("a:1"));
    settle(&mut w);
    assert!(!w.state.is_leader_running(w.of(key)), "the others are still held");
    let waits = w.state.ops.values().find(|op| op.kind == OpKind::ReAddReplica).unwrap();
    assert_eq!(waits.status, OpStatus::Doing);

    w.done(recover("b:1"));
    settle(&mut w);
    assert_eq!(w.of(key).leader, b);
    assert!([a, b].iter().all(|t| w.state.is_alive(w.of(key), *t)) && w.of(key).is_held(c));
}

/// Adds a replica's report, and records that its tablet has applied all decisions.
fn report(w: &World, o: &mut Observed, t: TabletId, log: (u64, u64), unproven: bool) {
    let key = *w.state.partitions.keys().next().unwrap();
    let report = Report {
        incarnation: w.incarnation(t),
        last_epoch: Epoch(log.0),
        offset: Offset(log.1),
        unproven,
        ..Report::default()
    };
    o.replicas.insert((key, t), report);
    o.known.insert(t, (w.incarnation(t), w.state.applied));
}

/// The snapshot is so recent that no later synced position was recorded. Only the reports reveal it.
#[test]
fn replica_that_lacks_committed_entries_is_distrusted_and_not_elected() {
    let (mut w, key, [a, b, c]) = three_synced();
    for tablet in [a, b, c] {
        w.offline(tablet);
    }
    return_with(&mut w, "a:1", 100);

    let mut o = all_alive(&w);
    for tablet in [b, c] {
        o.tablets.get_mut(&tablet).unwrap().alive = false;
    }
    o.committed.insert(key, (Epoch(1), Offset(15)));
    assert_eq!(plan(&w.state, &o), [], "what it has is not known yet");

    report(&w, &mut o, a, (1, 15), true);
    assert_eq!(elected(&plan(&w.state, &o)), [(key, a)], "it has everything");

    report(&w, &mut o, a, (1, 5), true);
    o.known.insert(a, (w.incarnation(a), 1));
    assert_eq!(plan(&w.state, &o), [], "the report may be older than the loss of the leader");

    o.known.insert(a, (w.incarnation(a), w.state.applied));
    let commands = apply_plan(&mut w, &o);
    assert!(matches!(commands[..], [Command::Distrust { tablet, .. }] if tablet == a));
    assert_eq!(w.of(key).doubt(a), Some(Doubt::Lost));

    // The tablet has applied this decision too.
    o.known.insert(a, (w.incarnation(a), w.state.applied));
    assert_eq!(plan(&w.state, &o), []);
    assert_eq!(why(&w, &o), "waits for b:1, c:1");
}

/// Regression test: a leader that died just after its first commits was distrusted for its last heartbeat.
#[test]
fn reports_from_before_the_loss_of_the_leader_distrust_no_replica() {
    for (auto_failover, all_fail) in [("false", false), ("false", true), ("true", true)] {
        let (mut w, key, [a, b, c]) = three_synced();
        w.auto_failover(auto_failover);
        let mut o = all_alive(&w);
        o.committed.insert(key, (Epoch(1), Offset(15)));
        for (tablet, offset) in [(a, 0), (b, 0), (c, 15)] {
            report(&w, &mut o, tablet, (1, offset), offset == 0);
            let seen = o.tablets.get_mut(&tablet).unwrap();
            seen.refused = tablet == a || all_fail;
            seen.alive = !seen.refused;
        }
        // The first pass declares the leader offline, and the second one finds it so.
        for _ in 0..2 {
            let commands = apply_plan(&mut w, &o);
            assert!(!w.state.is_healthy(a));
            assert_eq!([a, b, c].map(|t| w.of(key).doubt(t)), [None; 3], "{commands:?}");
        }
    }
}

/// With `auto_failover` off, only a recovery that is ordered after the loss of the leader asks for an election (R21).
#[test]
fn a_recovery_from_before_the_loss_of_the_leader_elects_no_leader() {
    let (mut w, key, [a, ..]) = three_synced();
    w.auto_failover("false");
    w.done(alive(None, "b:1", false));
    w.done(recover("b:1"));
    let mut o = all_alive(&w);
    while !apply_plan(&mut w, &o).is_empty() {}
    assert!(w.state.current_op(w.of(key)).is_some_and(|(_, op)| op.kind == OpKind::ReAddReplica));
    let seen = o.tablets.get_mut(&a).unwrap();
    (seen.alive, seen.refused) = (false, true);
    for _ in 0..2 {
        assert_eq!(elected(&apply_plan(&mut w, &o)), []);
        assert!(!w.state.is_healthy(a));
    }
}

#[test]
fn a_planned_switch_waits_for_a_current_report_of_its_target_until_it_is_overdue() {
    let (mut w, key, [a, b, c]) = three_synced();
    w.done(Command::Switch { key, target: Some(c) });
    let mut o = all_alive(&w);
    o.committed.insert(key, (Epoch(1), Offset(15)));
    report(&w, &mut o, a, (1, 15), false);
    o.replicas.get_mut(&(key, a)).unwrap().surrendered = w.of(key).epoch;
    report(&w, &mut o, b, (1, 15), false);
    report(&w, &mut o, c, (0, 0), true);
    assert_eq!(plan(&w.state, &o), []);

    o.overdue.insert(w.of(key).switch.unwrap().op);
    assert!(matches!(elected(&plan(&w.state, &o))[..], [(_, leader)] if leader != c));
    o.overdue.clear();
    report(&w, &mut o, c, (1, 15), false);
    assert_eq!(elected(&plan(&w.state, &o)), [(key, c)]);
}

#[test]
fn delayed_report_of_a_caught_up_replica_does_not_indicate_a_stale_disk() {
    let (mut w, key, [a, b, c]) = three_synced();
    w.offline(a);
    let mut o = all_alive(&w);
    o.tablets.get_mut(&a).unwrap().alive = false;
    o.committed.insert(key, (Epoch(1), Offset(15)));
    report(&w, &mut o, b, (1, 12), false);
    report(&w, &mut o, c, (1, 5), true);
    assert_eq!(elected(&plan(&w.state, &o)), [(key, b)]);
}

#[test]
fn entries_discarded_by_an_unclean_election_are_ignored() {
    let (mut w, key, [a, b, c]) = three_synced();
    for endpoint in ["a:1", "b:1", "c:1"] {
        return_with(&mut w, endpoint, 40);
    }

    let elect = stela_meta_state::command::Elect {
        auto: false,
        unclean: Some("shown".into()),
        ..w.elect(key, b)
    };
    w.done(Command::Elect(elect));
    assert_eq!(w.in_sync(key), [b]);

    return_with(&mut w, "b:1", 50);
    let mut o = all_alive(&w);
    // The former leader has more entries, but from an epoch before the unclean election.
    o.committed.insert(key, (Epoch(1), Offset(15)));
    report(&w, &mut o, a, (1, 15), true);
    report(&w, &mut o, b, (1, 5), true);
    report(&w, &mut o, c, (1, 5), true);
    assert_eq!(elected(&plan(&w.state, &o)), [(key, b)]);
}

#[test]
fn distrust_rejects_the_leader_and_stale_versions() {
    let (mut w, key, [a, b, _]) = three_synced();
    let distrust = |w: &World, tablet| {
        let expected = w.of(key).version;
        Command::Distrust { key, expected, tablet }
    };
    w.refused(distrust(&w, a), Code::TableIsLeader);
    let late = distrust(&w, b);
    w.done(distrust(&w, b));
    w.refused(late, Code::StaleEpoch);
    w.refused(distrust(&w, b), Code::InvalidParameter);
}
