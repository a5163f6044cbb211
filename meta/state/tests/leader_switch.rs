//! Planned switches, from the request to the election that completes them (R12), and unclean elections (R16).

use stela_meta_state::command::{Command, Elect};
use stela_meta_state::observed::{Observed, Report};
use stela_meta_state::op::OpStatus;
use stela_meta_state::plan::{Drain, drains, plan};
use stela_types::code::Code;
use stela_types::ids::{Epoch, OpId, PartitionKey, TabletId};
use stela_types::level::Level;

use super::planning::{all_alive, apply_plan};
use super::{World, three};

fn switch(key: PartitionKey, target: Option<TabletId>) -> Command {
    Command::Switch { key, target }
}

/// Adds the leader's report.
fn leads(w: &World, o: &mut Observed, key: PartitionKey, surrendered: bool) {
    let partition = w.of(key);
    let report = Report {
        incarnation: partition.leader_incarnation,
        epoch: partition.epoch,
        leading: true,
        serving: !surrendered,
        surrendered: if surrendered { partition.epoch } else { Epoch(0) },
        ..Report::default()
    };
    o.replicas.insert((key, partition.leader), report);
}

fn op(w: &World) -> (OpStatus, &str) {
    let op = w.state.ops.values().next_back().expect("an op");
    (op.status, if op.reason.is_empty() { op.task.as_str() } else { op.reason.as_str() })
}

#[test]
fn a_switch_drains_then_elects_the_target_and_is_an_op_until_then() {
    let (mut w, key, [a, _, c]) = three();
    w.auto_failover("false");
    w.done(switch(key, Some(c)));
    assert_eq!(op(&w), (OpStatus::Doing, "kSelectLeader"));

    let mut o = all_alive(&w);
    leads(&w, &mut o, key, false);
    assert_eq!(drains(&w.state, &o), [Drain { key, leader: a, epoch: Epoch(1) }]);
    assert_eq!(plan(&w.state, &o), [], "it leads until it has surrendered");

    leads(&w, &mut o, key, true);
    assert_eq!(drains(&w.state, &o), [], "it is drained");
    let commands = apply_plan(&mut w, &o);
    assert!(
        matches!(&commands[..], [Command::Elect(e)] if e.leader == c && e.surrendered == Some(a) && !e.auto),
        "{commands:?}"
    );
    assert_eq!((w.of(key).leader, w.of(key).switch), (c, None));
    assert_eq!(op(&w), (OpStatus::Done, ""));
    assert_eq!(plan(&w.state, &all_alive(&w)), []);
}

/// H11: a controller that fails after the surrender leaves a leader that will never lead again in its epoch.
#[test]
fn h11_surrendered_leader_is_replaced_or_reelected_without_an_open_switch() {
    let (mut w, key, [a, b, c]) = three();
    w.auto_failover("false");
    let mut o = all_alive(&w);
    leads(&w, &mut o, key, true);
    let commands = plan(&w.state, &o);
    assert!(matches!(&commands[..], [Command::Elect(e)] if e.surrendered == Some(a)));

    // As the only member of the set, the old leader is re-elected.
    for t in [b, c] {
        w.offline(t);
    }
    w.shrink(key, &[b, c]);

    let mut o = all_alive(&w);
    for t in [b, c] {
        o.tablets.get_mut(&t).expect("seen").alive = false;
    }
    leads(&w, &mut o, key, true);
    let commands = apply_plan(&mut w, &o);
    assert!(matches!(&commands[..], [Command::Elect(e)] if e.leader == a), "{commands:?}");
}

/// Found by the simulation: the leader's proposal to remove the others was rejected, and it was drained. The others
/// then lost power, and no leader was elected (R12, R20b).
#[test]
fn a_surrendered_leader_that_should_be_replaced_is_elected_again_if_nobody_else_can_be() {
    let (mut w, key, [a, b, c]) = three();
    let alone = w.change(key, &[b, c], &[]);
    w.apply(Command::ChangeInSync(alone));
    let mut o = all_alive(&w);
    leads(&w, &mut o, key, true);
    let commands = plan(&w.state, &o);
    assert!(matches!(&commands[..], [Command::Elect(e)] if e.leader != a), "{commands:?}");
    for t in [b, c] {
        o.tablets.get_mut(&t).expect("seen").alive = false;
    }
    let commands = plan(&w.state, &o);
    assert!(matches!(commands.last(), Some(Command::Elect(e)) if e.leader == a), "{commands:?}");
}

#[test]
fn switch_fails_on_timeout_or_when_another_replica_is_elected() {
    let (mut w, key, [_, b, c]) = three();
    w.done(switch(key, Some(c)));
    let op_id = w.of(key).switch.expect("a requested switch").op;

    let mut o = all_alive(&w);
    leads(&w, &mut o, key, false);
    o.overdue.insert(op_id);
    let commands = apply_plan(&mut w, &o);
    assert!(matches!(&commands[..], [Command::EndSwitch { .. }]));
    assert_eq!((op(&w).0, w.of(key).switch), (OpStatus::Failed, None));

    w.done(switch(key, Some(c)));
    let elect = w.elect(key, b);
    w.done(Command::Elect(elect));
    assert_eq!(op(&w), (OpStatus::Failed, "another replica was elected"));
    w.refused(Command::EndSwitch { key, op: OpId(1), why: String::new() }, Code::StaleEpoch);
}

#[test]
fn invalid_switch_is_rejected() {
    let (mut w, key, [a, b, c]) = three();
    w.refused(switch(key, Some(a)), Code::InvalidParameter);
    w.refused(switch(key, Some(TabletId(9))), Code::PidNotFound);
    w.offline(c);
    w.refused(switch(key, Some(c)), Code::TabletNotHealthy);
    w.done(switch(key, Some(b)));
    w.refused(switch(key, None), Code::InvalidParameter);
    w.offline(a);
    let (mut w, key, [a, ..]) = three();
    w.offline(a);
    w.refused(switch(key, None), Code::InvalidParameter);
}

/// A replica that was rebuilt from its log no longer leads in its epoch (R1), although its process keeps running.
#[test]
fn rebuilt_leader_gets_a_new_epoch() {
    let (mut w, key, [a, ..]) = three();
    let mut o = all_alive(&w);
    leads(&w, &mut o, key, false);
    o.replicas.get_mut(&(key, a)).expect("reported").leading = false;
    let commands = apply_plan(&mut w, &o);
    assert!(matches!(&commands[..], [Command::Elect(_)]), "{commands:?}");
    assert_eq!(w.of(key).epoch, Epoch(2));
}

fn unclean(w: &World, key: PartitionKey, leader: TabletId) -> Elect {
    Elect { auto: false, unclean: Some("b 7 of epoch 1".into()), ..w.elect(key, leader) }
}

/// H31, L5, L6: electing a leader from outside the set needs an operator, and is allowed only if no other candidate is
/// left.
#[test]
fn r16_an_unclean_election_needs_an_operator_and_a_partition_that_nobody_can_lead() {
    let (mut w, key, [a, b, c]) = three();
    for t in [b, c] {
        w.offline(t);
    }
    w.shrink(key, &[b, c]);
    for t in [b, c] {
        w.online(t);
    }

    let elect = unclean(&w, key, b);
    w.refused(Command::Elect(elect.clone()), Code::InvalidParameter);

    w.offline(a);
    w.refused(Command::Elect(Elect { auto: true, ..elect.clone() }), Code::InvalidParameter);
    w.refused(Command::Elect(Elect { unclean: None, ..elect.clone() }), Code::InvalidParameter);
    assert_eq!(plan(&w.state, &all_alive_but(&w, a)), [], "nobody is elected by himself");

    w.done(Command::Elect(unclean(&w, key, b)));
    let partition = w.of(key);
    assert_eq!((partition.leader, w.in_sync(key)), (b, vec![b]));
    assert_eq!((partition.last_unclean, partition.uncleans), (Epoch(2), 1));
    assert!(partition.history.last().is_some_and(|l| l.unclean));
    assert_eq!(op(&w), (OpStatus::Done, "unclean: b 7 of epoch 1"));

    // The mark remains in later epochs.
    w.offline(b);
    w.online(b);
    let elect = w.elect(key, b);
    w.done(Command::Elect(elect));
    assert_eq!((w.of(key).last_unclean, w.of(key).uncleans), (Epoch(2), 1));
    assert_eq!(w.state.view(key).map(|v| v.last_unclean), Some(Epoch(2)));
}

/// The leader lacks entries that another replica knows to be committed. It is running and has surrendered.
#[test]
fn r16_surrendered_leader_is_replaced_manually_from_level_3_on() {
    let (mut w, key, [a, b, c]) = three();
    w.auto_failover("false");
    w.shrink(key, &[b, c]);
    let elect = |w: &World| Elect { surrendered: Some(a), ..unclean(w, key, b) };
    w.refused(Command::Elect(elect(&w)), Code::InvalidParameter);
    w.done(Command::SetLevel { level: Level(3) });
    w.refused(Command::Elect(unclean(&w, key, b)), Code::InvalidParameter);
    w.done(Command::Elect(elect(&w)));
    assert_eq!((w.of(key).leader, w.in_sync(key), w.of(key).uncleans), (b, vec![b], 1));
}

#[test]
fn r16_unclean_election_is_rejected_while_a_clean_one_is_possible() {
    let (mut w, key, [a, b, _]) = three();
    w.offline(a);
    let elect = unclean(&w, key, b);
    w.refused(Command::Elect(elect), Code::InvalidParameter);
    let elect = w.elect(key, b);
    w.done(Command::Elect(elect));
}

fn all_alive_but(w: &World, gone: TabletId) -> Observed {
    let mut o = all_alive(w);
    let seen = o.tablets.get_mut(&gone).expect("seen");
    (seen.alive, seen.silent) = (false, true);
    o
}
