//! Tests what the planner proposes in each case, and that it proposes nothing when there is nothing to do.

use std::collections::BTreeSet;

use stela_meta_state::command::Command;
use stela_meta_state::observed::{Observed, PassedOver, Report, TabletLiveness};
use stela_meta_state::plan::{obstacles, plan};
use stela_types::ids::{Epoch, Incarnation, Offset, PartitionKey, TabletId};
use stela_types::schema::Ack;

use super::{World, table, three};

/// Returns observations in which all registered incarnations are alive.
pub(super) fn all_alive(w: &World) -> Observed {
    let tablets = w.state.tablets.iter();
    let tablets = tablets.map(|(id, t)| {
        (
            *id,
            TabletLiveness { incarnation: t.incarnation, alive: true, ..TabletLiveness::default() },
        )
    });
    let known = w.state.tablets.iter().map(|(id, t)| (*id, (t.incarnation, w.state.applied)));
    Observed { tablets: tablets.collect(), known: known.collect(), ..Observed::default() }
}

fn silent(o: &mut Observed, t: TabletId) {
    let seen = o.tablets.get_mut(&t).unwrap();
    (seen.alive, seen.silent) = (false, true);
}

pub(super) fn refused(o: &mut Observed, t: TabletId) {
    let seen = o.tablets.get_mut(&t).unwrap();
    (seen.alive, seen.refused) = (false, true);
}

pub(super) fn report(
    w: &World,
    o: &mut Observed,
    key: PartitionKey,
    t: TabletId,
    last_epoch: u64,
    offset: u64,
) {
    let report = Report {
        incarnation: w.incarnation(t),
        last_epoch: Epoch(last_epoch),
        offset: Offset(offset),
        ..Report::default()
    };
    o.replicas.insert((key, t), report);
}

/// Returns the partition and the leader of each planned election.
pub(super) fn elected(commands: &[Command]) -> Vec<(PartitionKey, TabletId)> {
    let elect =
        |c: &Command| if let Command::Elect(e) = c { Some((e.key, e.leader)) } else { None };
    commands.iter().filter_map(elect).collect()
}

/// Applies the planned commands, none of which may be rejected.
pub(super) fn apply_plan(w: &mut World, o: &Observed) -> Vec<Command> {
    let commands = plan(&w.state, o);
    for (command, reply) in commands.iter().zip(w.propose(commands.clone())) {
        assert_eq!(reply.refusal(), None, "{command:?}");
    }
    commands
}

/// Applies the plan for a cluster in which all tablets are alive.
fn apply_plan_all_alive(w: &mut World) -> Vec<Command> {
    let observed = all_alive(w);
    apply_plan(w, &observed)
}

#[test]
fn nothing_is_planned_when_all_is_well_or_nothing_is_known() {
    let (w, _, _) = three();
    assert_eq!(plan(&w.state, &all_alive(&w)), []);
    assert_eq!(plan(&w.state, &Observed::default()), []);
    let mut unknown = all_alive(&w);
    unknown.tablets.values_mut().for_each(|seen| seen.alive = false);
    assert_eq!(plan(&w.state, &unknown), [], "a stream that is not there yet is no reason");
}

#[test]
fn lost_leader_is_replaced_in_the_batch_that_marks_it_offline() {
    let (w, key, [a, b, c]) = three();
    for lose in [silent, refused] {
        let mut w = World { state: w.state.clone(), ..World::new() };
        let mut o = all_alive(&w);
        lose(&mut o, a);
        let commands = apply_plan(&mut w, &o);
        assert!(matches!(commands[0], Command::Offline { tablet, auto: true, .. } if tablet == a));
        assert_eq!(elected(&commands), [(key, b)]);
        assert_eq!(w.in_sync(key), [b, c]);
        assert_eq!(plan(&w.state, &o), [], "it is done");
    }
}

#[test]
fn lost_follower_is_marked_offline_without_shrinking_the_set() {
    let (mut w, key, [_, b, _]) = three();
    let mut o = all_alive(&w);
    refused(&mut o, b);
    assert_eq!(apply_plan(&mut w, &o).len(), 1);
    assert_eq!((w.of(key).epoch, w.in_sync(key).len()), (Epoch(1), 3));
}

#[test]
fn the_partitions_of_a_lost_tablet_are_spread() {
    let mut w = World::new();
    let t = ["a:1", "b:1", "c:1"].map(|e| w.register(e));
    let [a, b, c] = t;
    w.create("t", &[&[a, b, c], &[b, c, a], &[c, a, b], &[a, b, c], &[b, c, a], &[a, b, c]]);
    let mut o = all_alive(&w);
    refused(&mut o, a);
    let commands = apply_plan(&mut w, &o);
    assert_eq!(elected(&commands).iter().map(|(_, t)| *t).collect::<Vec<_>>(), [c, b, c]);
}

#[test]
fn the_longest_log_is_preferred_and_a_later_epoch_counts_more_than_length() {
    let (w, key, [a, b, c]) = three();
    let mut o = all_alive(&w);
    silent(&mut o, a);
    report(&w, &mut o, key, b, 1, 10);
    report(&w, &mut o, key, c, 1, 11);
    assert_eq!(elected(&plan(&w.state, &o)), [(key, c)]);
    report(&w, &mut o, key, b, 2, 3);
    assert_eq!(elected(&plan(&w.state, &o)), [(key, b)]);
    // Reports from an earlier incarnation are ignored.
    o.replicas.get_mut(&(key, b)).unwrap().incarnation = Incarnation(1);
    assert_eq!(elected(&plan(&w.state, &o)), [(key, c)]);
}

#[test]
fn leader_restart_starts_a_new_epoch_once_a_candidate_is_alive() {
    let (mut w, key, [a, b, c]) = three();
    w.restart(a);
    let mut o = all_alive(&w);
    report(&w, &mut o, key, a, 1, 12);
    report(&w, &mut o, key, b, 1, 11);
    assert_eq!(elected(&plan(&w.state, &o)), [(key, a)], "the restarted one is a candidate");
    for t in [a, b, c] {
        o.tablets.get_mut(&t).unwrap().alive = false;
    }
    assert_eq!(plan(&w.state, &o), [], "nobody is known to be there: it has to wait");
    o.tablets.get_mut(&c).unwrap().alive = true;
    assert_eq!(elected(&apply_plan(&mut w, &o)), [(key, c)]);
    assert_eq!(w.in_sync(key), [a, b, c].to_vec(), "who is slow to answer stays in the set (R13)");
}

#[test]
fn one_replica_gets_a_new_epoch_when_its_tablet_is_back() {
    let mut w = World::new();
    let a = w.register("a:1");
    let key = PartitionKey { tid: w.create("t", &[&[a]]), pid: 0.into() };
    let mut o = all_alive(&w);
    silent(&mut o, a);
    assert_eq!(apply_plan(&mut w, &o).len(), 1, "offline, and nobody to elect");
    w.restart(a);
    assert_eq!(elected(&apply_plan_all_alive(&mut w)), [(key, a)]);
    assert_eq!(plan(&w.state, &all_alive(&w)), []);
}

#[test]
fn returning_tablet_keeps_leading_if_it_was_not_replaced() {
    let mut w = World::new();
    let a = w.register("a:1");
    let tid = w.create("t", &[&[a]]);
    w.offline(a);
    let commands = apply_plan_all_alive(&mut w);
    assert!(
        matches!(commands[..], [Command::Online { tablet, .. }] if tablet == a),
        "{commands:?}"
    );
    assert_eq!(w.of(PartitionKey { tid, pid: 0.into() }).epoch, Epoch(1));
}

#[test]
fn election_waits_for_the_version_change_of_a_returning_replica() {
    let (mut w, key, [a, b, c]) = three();
    w.shrink(key, &[c]);
    w.offline(c);
    let mut o = all_alive(&w);
    silent(&mut o, a);
    let commands = apply_plan(&mut w, &o);
    assert_eq!((commands.len(), elected(&commands)), (2, vec![]), "{commands:?}");
    assert_eq!(elected(&apply_plan(&mut w, &o)), [(key, b)]);
}

#[test]
fn untrusted_quarantined_and_out_of_sync_replicas_are_not_candidates() {
    let (mut w, key, [a, b, c]) = three();
    let mut registration = w.registration("b:1");
    registration.corrupt = vec![key];
    w.register_as(registration);
    let mut o = all_alive(&w);
    silent(&mut o, a);
    report(&w, &mut o, key, b, 9, 99);
    assert_eq!(elected(&plan(&w.state, &o)), [(key, c)]);
    report(&w, &mut o, key, c, 1, 1);
    o.replicas.get_mut(&(key, c)).unwrap().quarantined = true;
    assert_eq!(elected(&plan(&w.state, &o)), []);

    let (mut w, key, [a, b, c]) = three();
    w.shrink(key, &[c]);
    let mut o = all_alive(&w);
    silent(&mut o, a);
    silent(&mut o, b);
    report(&w, &mut o, key, c, 9, 99);
    assert_eq!(
        elected(&apply_plan(&mut w, &o)),
        [],
        "the only one alive is outside the set: wait (R16)"
    );
    let _ = key;
}

#[test]
fn possibly_isolated_leader_is_replaced_by_a_follower_it_tried_to_remove() {
    let (mut w, key, [a, b, c]) = three();
    let alone = w.change(key, &[b, c], &[]);
    w.apply(Command::ChangeInSync(alone));
    let mut o = all_alive(&w);
    report(&w, &mut o, key, a, 1, 100);
    assert_eq!(elected(&apply_plan(&mut w, &o)), [(key, b)]);
    assert_eq!(plan(&w.state, &o), []);
}

#[test]
fn leader_with_a_rejected_shrink_is_a_candidate_again_after_a_restart() {
    // Found by the simulation: no other replica could be elected, so the partition stayed leaderless (R1, R20b).
    let (mut w, key, [a, b, c]) = three();
    let alone = w.change(key, &[b, c], &[]);
    w.apply(Command::ChangeInSync(alone));
    w.restart(a);
    let mut o = all_alive(&w);
    o.tablets.get_mut(&b).unwrap().alive = false;
    o.tablets.get_mut(&c).unwrap().alive = false;
    assert_eq!(elected(&apply_plan(&mut w, &o)), [(key, a)]);
    assert_eq!(plan(&w.state, &o), []);
}

#[test]
fn leader_with_a_corrupt_replica_is_replaced() {
    let (mut w, key, [a, b, _]) = three();
    let mut o = all_alive(&w);
    report(&w, &mut o, key, a, 1, 100);
    o.replicas.get_mut(&(key, a)).unwrap().quarantined = true;
    assert_eq!(elected(&apply_plan(&mut w, &o)), [(key, b)]);
}

#[test]
fn with_auto_failover_off_health_is_recorded_and_no_role_changes() {
    let (mut w, key, [a, b, c]) = three();
    w.auto_failover("false");
    let mut o = all_alive(&w);
    silent(&mut o, a);
    let commands = apply_plan(&mut w, &o);
    assert!(matches!(commands[..], [Command::Offline { .. }]), "{commands:?}");
    w.restart(a);
    assert_eq!(plan(&w.state, &all_alive(&w)), [], "a leader that came back is held");
    // Turning `auto_failover` on triggers the pending election.
    w.auto_failover("true");
    assert_eq!(elected(&apply_plan_all_alive(&mut w)), [(key, a)]);
    assert_eq!(w.in_sync(key), [a, b, c]);
}

/// H16: the replica with the longest log must not be re-elected forever if it never starts serving.
#[test]
fn h16_leaders_that_never_serve_are_passed_over_round_robin() {
    let (mut w, key, [a, b, c]) = three();
    let mut o = all_alive(&w);
    for (t, offset) in [(a, 100), (b, 50), (c, 99)] {
        report(&w, &mut o, key, t, 1, offset);
    }

    let mut turns = Vec::new();
    for turn in 1..=4 {
        let leader = w.of(key).leader;
        o.stalled = BTreeSet::from([(key, w.of(key).epoch)]);
        let passed =
            PassedOver { incarnation: w.incarnation(leader), turn, ..PassedOver::default() };
        o.passed_over.insert((key, leader), passed);
        apply_plan(&mut w, &o);
        assert_eq!(plan(&w.state, &o), [], "the epoch that is over is judged no more");
        turns.push(w.of(key).leader);
    }
    assert_eq!(turns, [c, b, a, c]);

    // A new incarnation no longer counts as passed over.
    w.restart(a);
    report(&w, &mut o, key, a, 1, 100);
    o.tablets = all_alive(&w).tablets;
    o.stalled = BTreeSet::from([(key, w.of(key).epoch)]);
    assert_eq!(elected(&plan(&w.state, &o)), [(key, a)]);
}

#[test]
fn r23_stalled_leader_without_a_replacement_keeps_leading() {
    let (mut w, key, [a, b, c]) = three();
    for t in [b, c] {
        w.offline(t);
    }

    let mut o = all_alive(&w);
    for t in [b, c] {
        o.tablets.get_mut(&t).unwrap().alive = false;
    }
    o.stalled = BTreeSet::from([(key, Epoch(1))]);
    assert_eq!(plan(&w.state, &o), []);
    assert_eq!(obstacles(&w.state, &o), [(key, "waits for b:1, c:1".to_owned())]);

    w.shrink(key, &[b, c]);
    let alone = "a:1 does not come to serve, and no other replica can lead";
    assert_eq!(obstacles(&w.state, &o), [(key, alone.to_owned())]);

    w.auto_failover("false");
    let mut o = all_alive(&w);
    o.stalled = BTreeSet::from([(key, Epoch(1))]);
    assert_eq!(plan(&w.state, &o).len(), 2, "they are back online; nobody is elected (R21)");
    let _ = a;
}

#[test]
fn epoch_start_is_recorded_once_the_leader_serves() {
    let (mut w, key, [a, _, _]) = three();
    let mut o = all_alive(&w);
    report(&w, &mut o, key, a, 0, 0);
    let it = o.replicas.get_mut(&(key, a)).unwrap();
    (it.epoch, it.leading, it.start) = (Epoch(1), true, Some(Offset(0)));
    assert_eq!(plan(&w.state, &o), []);
    o.replicas.get_mut(&(key, a)).unwrap().serving = true;
    assert_eq!(
        apply_plan(&mut w, &o),
        [Command::Started { key, epoch: Epoch(1), start: Offset(0) }]
    );
    assert_eq!(plan(&w.state, &o), []);
}

#[test]
fn table_deletion_is_confirmed_once() {
    let (mut w, key, [a, b, _]) = three();
    w.done(Command::DropTable { db: "db".into(), name: "t".into() });
    let mut o = all_alive(&w);
    o.dropped = BTreeSet::from([(a, key.tid), (b, key.tid), (b, 77.into())]);
    assert_eq!(apply_plan(&mut w, &o).len(), 2);
    assert_eq!(plan(&w.state, &o), []);
}

#[test]
fn r18b_suspected_leader_is_replaced_unless_its_table_relies_on_the_lease() {
    let (mut w, key, [a, b, c]) = three();
    let mut unreplicated = table("fast", 1, 3);
    unreplicated.options.ack = Ack::Leader;
    let leased = PartitionKey { tid: w.create_as(unreplicated, &[&[a, b, c]]), pid: 0.into() };
    let partitions = |commands: &[Command]| Vec::from_iter(elected(commands).iter().map(|e| e.0));

    let mut observed = all_alive(&w);
    let seen = observed.tablets.get_mut(&a).unwrap();
    (seen.alive, seen.suspected) = (false, true);
    assert_eq!(partitions(&apply_plan(&mut w, &observed)), [key]);
    assert!(!w.state.is_healthy(a));

    observed.tablets.get_mut(&a).unwrap().suspected = false;
    assert_eq!(partitions(&plan(&w.state, &observed)), [], "a new controller waits too");

    silent(&mut observed, a);
    assert_eq!(partitions(&apply_plan(&mut w, &observed)), [leased]);
}
