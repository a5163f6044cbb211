//! The outcome of a leader's proposal for a new in-sync set, and what the leader may conclude from it (R7, R8, R20b).

use stela_meta_state::apply::{SHRINK_REJECTION_DURATION_MS, SHRINK_REJECTION_INTERVAL_MS};
use stela_meta_state::command::{ChangeInSync, Command, SILENT_MEMBERS_LEVEL};
use stela_meta_state::reply::Verdict;
use stela_meta_state::state::Doubt;
use stela_types::code::Code;
use stela_types::ids::{Incarnation, PartitionKey, TabletId};

use super::planning::{all_alive, apply_plan, elected, report};
use super::{World, three};

#[test]
fn leader_removes_and_adds_members() {
    let (mut w, key, [a, b, c]) = three();
    let version = w.shrink(key, &[c]);
    assert_eq!((w.in_sync(key), w.of(key).version), (vec![a, b], version));
    let change = w.change(key, &[], &[c]);
    let reply = w.apply(Command::ChangeInSync(change));
    assert_eq!(reply.verdict(), Verdict::Applied(w.of(key).version));
    assert_eq!(w.in_sync(key), [a, b, c]);
    assert_eq!(w.ops(), [("kOfflineReplicaOP", c), ("kReAddReplicaOP", c)]);
}

#[test]
fn duplicate_proposal_is_applied_once_and_gets_an_unknown_verdict() {
    let (mut w, key, [_, _, c]) = three();
    let change = w.change(key, &[c], &[]);
    w.done(Command::ChangeInSync(change.clone()));
    assert_eq!(w.apply(Command::ChangeInSync(change)).verdict(), Verdict::Unknown);
}

#[test]
fn rejected_addition_never_takes_effect_later() {
    let (mut w, key, [_, _, c]) = three();
    w.shrink(key, &[c]);
    w.offline(c);

    let change = w.change(key, &[], &[c]);
    let copy = change.clone();
    assert_eq!(w.apply(Command::ChangeInSync(change)).verdict(), Verdict::Rejected);

    w.online(c);
    w.refused(Command::ChangeInSync(copy), Code::StaleEpoch);

    // This also holds for an incarnation that has exited.
    let mut change = w.change(key, &[], &[c]);
    w.restart(c);
    w.refused(Command::ChangeInSync(change.clone()), Code::StaleEpoch);
    change.expected = w.of(key).version;
    let reply = w.apply(Command::ChangeInSync(change));
    assert_eq!(reply.verdict(), Verdict::Rejected, "another run is registered (R8)");
}

#[test]
fn only_the_leader_adds_members_and_it_cannot_be_removed() {
    let (mut w, key, [a, b, c]) = three();
    w.shrink(key, &[c]);
    let by =
        |change: ChangeInSync, by, by_incarnation| ChangeInSync { by, by_incarnation, ..change };

    let add = w.change(key, &[], &[c]);
    w.refused(Command::ChangeInSync(by(add.clone(), b, w.incarnation(b))), Code::TableIsFollower);
    w.refused(Command::ChangeInSync(by(add, a, Incarnation(1))), Code::TableIsFollower);

    let remove = w.change(key, &[a], &[]);
    w.refused(Command::ChangeInSync(remove), Code::TableIsLeader);

    // Any other member may be removed by any tablet that holds a replica.
    let remove = by(w.change(key, &[b], &[]), c, w.incarnation(c));
    w.now += SHRINK_REJECTION_INTERVAL_MS;
    w.offline(b);
    w.done(Command::ChangeInSync(remove));
    assert_eq!(w.in_sync(key), [a]);
}

#[test]
fn invalid_in_sync_set_is_rejected() {
    let (mut w, key, [_, _, c]) = three();
    let change = w.change(key, &[], &[]);
    w.refused(Command::ChangeInSync(change), Code::InvalidParameter);

    let mut twice = w.change(key, &[c], &[]);
    twice.in_sync.push(twice.in_sync[1]);
    w.refused(Command::ChangeInSync(twice), Code::InvalidParameter);

    let mut stranger = w.change(key, &[], &[]);
    stranger.in_sync[1].tablet = TabletId(77);
    w.refused(Command::ChangeInSync(stranger), Code::PidNotFound);

    let mut other_run = w.change(key, &[c], &[]);
    other_run.in_sync[1].incarnation = Incarnation(5);
    w.refused(Command::ChangeInSync(other_run), Code::InvalidParameter);

    let mut nobody = w.change(key, &[], &[]);
    nobody.in_sync.clear();
    w.refused(Command::ChangeInSync(nobody), Code::TableIsLeader);
}

#[test]
fn member_stays_untrusted_until_it_leaves_the_set() {
    let (mut w, key, [a, b, c]) = three();
    let mut registration = w.registration("c:1");
    registration.dir_uuid = "a new disk".into();
    w.register_as(registration);
    let marked = *w.of(key).member(c).unwrap();
    assert!(marked.untrusted && marked.incarnation != w.incarnation(c));

    let mut clean = w.change(key, &[b], &[]);
    clean.in_sync[1].untrusted = false;
    w.done(Command::ChangeInSync(clean));
    assert_eq!(w.of(key).member(c), Some(&marked), "saying so does not make it trusted");

    // The only other member is untrusted and cannot be elected, so the shrink is accepted.
    w.shrink(key, &[c]);
    let change = w.change(key, &[], &[c]);
    w.done(Command::ChangeInSync(change));
    assert!(!w.of(key).member(c).unwrap().untrusted);
    assert_eq!(w.in_sync(key), [a, c]);
}

#[test]
fn removing_all_healthy_followers_is_rejected_once() {
    let (mut w, key, [a, b, c]) = three();
    let alone = w.change(key, &[b, c], &[]);
    let before = w.of(key).version;
    let reply = w.apply(Command::ChangeInSync(alone.clone()));
    assert_eq!(reply.verdict(), Verdict::Rejected);
    let partition = w.of(key);
    assert_eq!((partition.version, partition.refused_shrink_epoch), (before, partition.epoch));

    w.now += SHRINK_REJECTION_DURATION_MS - 1;
    assert_eq!(w.apply(Command::ChangeInSync(alone.clone())).verdict(), Verdict::Rejected);

    // No other replica was elected, so the leader succeeds now.
    w.now += 1;
    w.done(Command::ChangeInSync(alone));
    assert_eq!((w.in_sync(key), w.of(key).refused_shrink_epoch.0), (vec![a], 0));
}

#[test]
fn followers_that_the_nameserver_has_missed_too_do_not_depose_their_leader() {
    let (mut w, key, [a, b, c]) = three();
    w.done(Command::SetLevel { level: SILENT_MEMBERS_LEVEL });
    let one_silent = ChangeInSync { silent: vec![b], ..w.change(key, &[b, c], &[]) };
    assert_eq!(w.apply(Command::ChangeInSync(one_silent)).verdict(), Verdict::Rejected);

    let both_silent = ChangeInSync { silent: vec![b, c], ..w.change(key, &[b, c], &[]) };
    w.done(Command::ChangeInSync(both_silent));
    assert_eq!((w.in_sync(key), w.of(key).refused_shrink_epoch.0), (vec![a], 0));
}

#[test]
fn successor_may_shrink_immediately() {
    let (mut w, key, [a, b, c]) = three();
    let alone = w.change(key, &[b, c], &[]);
    w.apply(Command::ChangeInSync(alone));
    let elect = w.elect(key, b);
    w.done(Command::Elect(elect));
    let alone = w.change(key, &[a, c], &[]);
    w.done(Command::ChangeInSync(alone));
    assert_eq!(w.in_sync(key), [b]);
}

#[test]
fn leader_shrinks_to_itself_immediately_if_no_other_would_be_elected() {
    let (mut w, key, [a, b, c]) = three();
    w.offline(b);
    w.offline(c);
    w.shrink(key, &[b, c]);
    assert_eq!(w.in_sync(key), [a]);

    let (mut w, key, [a, b, c]) = three();
    w.auto_failover("false");
    w.shrink(key, &[b, c]);
    assert_eq!(w.in_sync(key), [a]);
}

/// Returns the leader's proposal to mark a member that has lost acknowledged writes (R6).
fn mark(w: &World, key: PartitionKey, lost: TabletId) -> ChangeInSync {
    let mut change = w.change(key, &[], &[]);
    change.in_sync.iter_mut().filter(|m| m.tablet == lost).for_each(|m| m.untrusted = true);
    change
}

/// Without the mark, a rejected shrink (R20b) would elect the very replica that lost acknowledged writes.
#[test]
fn r20b_follower_that_lost_acknowledged_writes_does_not_replace_the_leader() {
    let (mut w, key, [a, b, c]) = three();
    w.offline(c);
    w.shrink(key, &[c]);

    let marks = mark(&w, key, b);
    w.done(Command::ChangeInSync(marks));
    assert_eq!(w.of(key).doubt(b), Some(Doubt::Lost));
    let elect = w.elect(key, b);
    w.refused(Command::Elect(elect), Code::InvalidParameter);

    // The follower is healthy but R20b does not protect it. It rejoins like any other replica.
    w.shrink(key, &[b]);
    assert_eq!(w.in_sync(key), [a]);
    let back = w.change(key, &[], &[b]);
    w.done(Command::ChangeInSync(back));
    assert_eq!((w.of(key).doubt(b), w.in_sync(key)), (None, vec![a, b]));
}

/// After a rejected shrink (R20b), the intact replica must lead, even if the one that lost writes has a longer log.
#[test]
fn r20b_the_intact_removed_replica_is_elected() {
    let (mut w, key, [_, b, c]) = three();
    let marks = mark(&w, key, b);
    w.done(Command::ChangeInSync(marks));
    let alone = w.change(key, &[b, c], &[]);
    assert_eq!(w.apply(Command::ChangeInSync(alone)).verdict(), Verdict::Rejected);
    let mut o = all_alive(&w);
    report(&w, &mut o, key, b, 9, 99);
    assert_eq!(elected(&apply_plan(&mut w, &o)), [(key, c)]);
}

#[test]
fn only_the_leader_marks_members_and_a_mark_keeps_the_rejected_shrink() {
    let (mut w, key, [a, b, c]) = three();
    let marks = mark(&w, key, b);
    let by = ChangeInSync { by: c, by_incarnation: w.incarnation(c), ..marks };
    w.refused(Command::ChangeInSync(by), Code::TableIsFollower);
    let itself = mark(&w, key, a);
    w.refused(Command::ChangeInSync(itself), Code::TableIsLeader);

    let alone = w.change(key, &[b, c], &[]);
    w.apply(Command::ChangeInSync(alone));
    let marks = mark(&w, key, b);
    w.done(Command::ChangeInSync(marks.clone()));
    assert_eq!(w.of(key).refused_shrink_epoch, w.of(key).epoch);

    assert_eq!(w.apply(Command::ChangeInSync(marks)).verdict(), Verdict::Unknown, "sent twice");
    let again = mark(&w, key, b);
    w.refused(Command::ChangeInSync(again), Code::InvalidParameter);
}
