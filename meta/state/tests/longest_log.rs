//! All replicas lost power, and none is known to have every entry (R15). An election then needs all members, and any
//! loss beyond the tail needs an operator (R16).

use stela_meta_state::command::{ChangeInSync, Command, Elect, Register};
use stela_meta_state::observed::{Observed, Report};
use stela_meta_state::op::OpStatus;
use stela_meta_state::plan::{obstacles, plan};
use stela_meta_state::state::Doubt;
use stela_types::code::Code;
use stela_types::eligibility::{ELIGIBILITY_LEVEL, EligibilityChange, EntryId};
use stela_types::ids::{Epoch, Incarnation, Offset, PartitionKey, TabletId};
use stela_types::schema::{Options, Sync, Table};

use super::planning::{all_alive, apply_plan, elected};
use super::{World, table};

/// Returns three replicas with `sync=interval`, led by the first.
fn on_interval() -> (World, PartitionKey, [TabletId; 3]) {
    let mut w = World::new();
    let t = ["a:1", "b:1", "c:1"].map(|e| w.register(e));
    let options = Options { sync: Sync::Interval(100), ..Options::default() };
    let tid = w.create_as(Table { options, ..table("t", 1, 3) }, &[&t]);
    (w, PartitionKey { tid, pid: 0.into() }, t)
}

/// Restarts the tablet after its machine lost power.
fn lose_power(w: &mut World, tablet: TabletId) {
    let endpoint = w.state.tablets[&tablet].endpoint.clone();
    let registration = w.registration(&endpoint);
    let boot_id = format!("boot {}", registration.starts[registration.starts.len() - 1]);
    w.register_as(Register { boot_id, ..registration });
}

fn report_log_end(w: &World, o: &mut Observed, key: PartitionKey, t: TabletId, log: (u64, u64)) {
    let last_epoch = Epoch(log.0);
    let offset = Offset(log.1);
    let incarnation = w.incarnation(t);
    o.replicas.insert((key, t), Report { incarnation, last_epoch, offset, ..Report::default() });
}

/// Returns a cluster in which all replicas lost power, restarted and reported their logs.
fn all_back(logs: [(u64, u64); 3]) -> (World, PartitionKey, [TabletId; 3], Observed) {
    let (mut w, key, t) = on_interval();
    for t in t {
        lose_power(&mut w, t);
    }
    let mut o = all_alive(&w);
    for (t, log) in t.into_iter().zip(logs) {
        report_log_end(&w, &mut o, key, t, log);
    }
    (w, key, t, o)
}

fn why(w: &World, o: &Observed) -> String {
    match &obstacles(&w.state, o)[..] {
        [(_, reason)] => reason.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_longer_unassigned_copy_leaves_the_election_to_an_operator() {
    let (mut world, key, _, mut observed) = all_back([(1, 90), (1, 7), (1, 100)]);
    let former = world.register("d:1");
    let incarnation = world.incarnation(former);
    let copy =
        Report { incarnation, last_epoch: Epoch(1), offset: Offset(100), ..Report::default() };
    observed.unassigned.insert((key, former), copy);
    assert_eq!(elected(&plan(&world.state, &observed)).len(), 1);

    observed.unassigned.insert((key, former), Report { offset: Offset(101), ..copy });
    assert_eq!(elected(&plan(&world.state, &observed)), []);
    assert!(why(&world, &observed).contains("d:1 has an unassigned copy"));
}

/// H17: without this rule the partition would have no leader.
#[test]
fn h17_longest_log_is_elected_uncleanly_when_all_tails_are_lost() {
    let (mut w, key, [_, b, _], o) = all_back([(1, 90), (2, 7), (1, 100)]);
    let commands = apply_plan(&mut w, &o);
    let shown = "a:1 90 of epoch 1, b:1 7 of epoch 2, c:1 100 of epoch 1";
    assert!(
        matches!(&commands[..], [Command::Elect(Elect { leader, auto: true, unclean: Some(text), .. })] if *leader == b && text == shown),
        "{commands:?}"
    );

    let partition = w.of(key);
    assert_eq!(
        (w.in_sync(key), partition.last_unclean, partition.uncleans),
        (vec![b], Epoch(2), 1)
    );
    assert!(!partition.in_sync[0].untrusted && partition.history.last().is_some_and(|l| l.unclean));
    assert!(
        partition.replicas.iter().all(|replica| replica.doubt.is_none()),
        "doubts go with the memberships"
    );

    let op = w.state.ops.values().next_back().expect("an op");
    assert_eq!(
        (op.status, op.reason.clone()),
        (OpStatus::Done, format!("tail may be lost: {shown}"))
    );
    assert!(op.auto && plan(&w.state, &all_alive(&w)).is_empty());
    assert_eq!(obstacles(&w.state, &all_alive(&w)), []);
}

/// H17: electing the first member that reports would lose writes that another has.
#[test]
fn h17_nobody_is_elected_before_all_are_back_and_have_reported() {
    let (mut w, key, [a, b, c]) = on_interval();
    for t in [a, b] {
        lose_power(&mut w, t);
    }
    w.offline(c);

    let mut o = all_alive(&w);
    o.tablets.get_mut(&c).expect("seen").alive = false;
    for t in [a, b] {
        report_log_end(&w, &mut o, key, t, (1, 100));
    }
    assert_eq!(plan(&w.state, &o), []);
    assert_eq!(why(&w, &o), "waits for c:1");

    // The state machine also rejects the election, because a member may still return intact.
    let early = Elect { unclean: Some(String::new()), ..w.elect(key, a) };
    w.refused(Command::Elect(early), Code::InvalidParameter);

    lose_power(&mut w, c);
    let mut o = Observed { replicas: o.replicas, ..all_alive(&w) };
    assert_eq!(plan(&w.state, &o), [], "it has not said what it has");
    assert_eq!(why(&w, &o), "waits for c:1");

    report_log_end(&w, &mut o, key, c, (1, 101));
    apply_plan(&mut w, &o);
    assert_eq!(w.of(key).leader, c);
}

/// A replica that does not yet know that its epoch is over may still receive entries from that epoch's leader, or write
/// them itself.
#[test]
fn r15_a_report_counts_when_its_tablet_knows_that_the_last_epoch_is_over() {
    let (w, key, [a, b, _], o) = all_back([(1, 90), (1, 95), (1, 91)]);
    let version = w.of(key).version.0;
    for late in [(w.incarnation(a), version - 1), (Incarnation(7), version)] {
        let mut early = o.clone();
        early.known.insert(a, late);
        assert_eq!(plan(&w.state, &early), []);
        assert_eq!(why(&w, &early), "waits for a:1");
    }
    let commands = plan(&w.state, &o);
    assert!(matches!(&commands[..], [Command::Elect(e)] if e.leader == b), "{commands:?}");
}

#[test]
fn r15_replica_that_returns_intact_is_elected_cleanly() {
    let (mut w, key, [a, b, c]) = on_interval();
    for t in [a, b] {
        lose_power(&mut w, t);
    }
    w.restart(c);
    let mut o = all_alive(&w);
    for (t, n) in [(a, 100), (b, 100), (c, 50)] {
        report_log_end(&w, &mut o, key, t, (1, n));
    }
    apply_plan(&mut w, &o);
    assert_eq!((w.of(key).leader, w.in_sync(key), w.of(key).uncleans), (c, vec![c], 0));
}

#[test]
fn r15_a_single_replica_that_lost_power_leads_again_automatically() {
    let mut w = World::new();
    let a = w.register("a:1");
    let options = Options { sync: Sync::Interval(100), ..Options::default() };
    let tid = w.create_as(Table { options, ..table("t", 1, 1) }, &[&[a]]);
    let key = PartitionKey { tid, pid: 0.into() };
    lose_power(&mut w, a);
    let mut o = all_alive(&w);
    report_log_end(&w, &mut o, key, a, (1, 10));
    apply_plan(&mut w, &o);
    assert_eq!((w.of(key).epoch, w.of(key).uncleans), (Epoch(2), 1));
}

/// A wiped or corrupt member needs an operator, regardless of what the others have lost.
#[test]
fn r15_a_wiped_or_corrupt_member_is_never_elected_without_an_operator() {
    for (corrupt, what) in [
        (true, "its copy is damaged"),
        (false, "it is on another disk, or on an older image of its disk"),
    ] {
        let (mut w, key, t) = on_interval();
        let [a, b, _] = t;
        for t in [a, b] {
            lose_power(&mut w, t);
        }
        let registration = w.registration("c:1");
        w.register_as(if corrupt {
            Register { corrupt: vec![key], boot_id: "next".into(), ..registration }
        } else {
            Register { dir_uuid: "new".into(), boot_id: "next".into(), ..registration }
        });

        let mut o = all_alive(&w);
        for t in t {
            report_log_end(&w, &mut o, key, t, (1, 100));
        }
        assert_eq!(plan(&w.state, &o), []);
        let lost = "its last writes may be lost";
        assert_eq!(
            why(&w, &o),
            format!(
                "no copy is known to be intact (a:1: {lost}; b:1: {lost}; c:1: {what}): see stela ops elect --unclean"
            )
        );

        let elect = |w: &World, t| Elect { unclean: Some(String::new()), ..w.elect(key, t) };
        w.refused(Command::Elect(elect(&w, a)), Code::InvalidParameter);
        w.done(Command::Elect(Elect { auto: false, ..elect(&w, a) }));
    }
}

#[test]
fn r15_a_doubt_never_becomes_smaller_while_the_membership_lasts() {
    let (mut w, key, [a, ..]) = on_interval();
    let doubt = |w: &World| w.of(key).doubt(a);

    lose_power(&mut w, a);
    assert_eq!(doubt(&w), Some(Doubt::Tail));
    w.restart(a);
    assert_eq!(doubt(&w), Some(Doubt::Tail), "a clean restart finds nothing again");

    let corrupt = Register { corrupt: vec![key], ..w.registration("a:1") };
    w.register_as(corrupt);
    assert_eq!(doubt(&w), Some(Doubt::Damage));
    lose_power(&mut w, a);
    assert_eq!(doubt(&w), Some(Doubt::Damage));

    // An old mark without a recorded reason counts as the worst doubt.
    let partition = w.state.partitions.get_mut(&key).expect("there");
    partition.replicas[0].doubt = None;
    assert_eq!(doubt(&w), Some(Doubt::Disk));
}

/// A member with a shorter log is not elected in place of one that is held, unreachable or corrupt.
#[test]
fn r15_election_waits_for_the_longest_log() {
    let (w, key, [_, _, c], o) = all_back([(1, 90), (1, 90), (1, 100)]);
    let mut unreachable = o.clone();
    unreachable.tablets.get_mut(&c).expect("seen").alive = false;
    assert_eq!(plan(&w.state, &unreachable), []);
    assert_eq!(why(&w, &unreachable), "waits for c:1");

    let mut bad = o.clone();
    bad.replicas.get_mut(&(key, c)).expect("reported").quarantined = true;
    assert_eq!(plan(&w.state, &bad), []);

    let mut with_hold = World { state: w.state.clone(), ..World::new() };
    with_hold.state.partitions.get_mut(&key).expect("there").replicas[2].held = true;
    assert_eq!(plan(&with_hold.state, &o), []);
    assert_eq!(why(&with_hold, &o), "c:1 is held back: updatetablealive releases it");
    let elect = Elect { unclean: Some(String::new()), ..with_hold.elect(key, c) };
    with_hold.refused(Command::Elect(elect), Code::InvalidParameter);
}

#[test]
fn r21_longest_log_is_not_elected_while_auto_failover_is_off() {
    let (mut w, key, t) = on_interval();
    w.auto_failover("false");
    for t in t {
        lose_power(&mut w, t);
    }
    let mut o = all_alive(&w);
    for t in t {
        report_log_end(&w, &mut o, key, t, (1, 100));
    }
    assert_eq!(plan(&w.state, &o), []);
    assert_eq!(why(&w, &o), "auto_failover is off: changeleader elects a leader");
    w.auto_failover("true");
    o.known = all_alive(&w).known;
    apply_plan(&mut w, &o);
    assert_eq!(w.of(key).uncleans, 1);
}

#[test]
fn a_member_that_lost_committed_entries_waits_for_the_eligible_replicas() {
    let (mut world, key, [a, b, c]) = on_interval();
    world.done(Command::SetLevel { level: ELIGIBILITY_LEVEL });
    for follower in [b, c] {
        world.offline(follower);
        world.shrink(key, &[follower]);
    }
    let commit_limit = Some(EntryId { epoch: Epoch(1), offset: Offset(7) });
    let eligibility = EligibilityChange { revoked: Vec::new(), commit_limit };
    world.done(Command::ChangeInSync(ChangeInSync { eligibility, ..world.change(key, &[], &[]) }));

    lose_power(&mut world, a);
    let mut observed = all_alive(&world);
    observed.tablets.retain(|tablet, _| *tablet == a);
    report_log_end(&world, &mut observed, key, a, (1, 6));
    assert_eq!(plan(&world.state, &observed), []);
    assert_eq!(why(&world, &observed), "waits for b:1 or c:1");

    report_log_end(&world, &mut observed, key, a, (1, 7));
    assert_eq!(elected(&plan(&world.state, &observed)), [(key, a)]);
}
