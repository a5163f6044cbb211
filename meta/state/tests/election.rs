//! Elections: which replica is elected, which replicas stay in the in-sync set, and what clients see (R1, R13, R21).

use stela_meta_state::check;
use stela_meta_state::command::{Batch, Command, Elect, Proposal};
use stela_meta_state::object::Changed;
use stela_types::code::Code;
use stela_types::ids::{Epoch, Offset, Version};

use super::{set, three};

#[test]
fn the_next_epoch_drops_the_offline_and_the_untrusted_and_marks_the_former_leader() {
    let (mut w, key, [a, b, c]) = three();
    w.offline(a);
    let elect = w.elect(key, b);
    w.done(Command::Elect(elect));
    let partition = w.of(key);
    assert_eq!(
        (partition.epoch, partition.leader, partition.leader_incarnation),
        (Epoch(2), b, w.incarnation(b))
    );
    assert_eq!(w.in_sync(key), [b, c]);
    assert!(partition.replica(a).unwrap().was_leader && !w.state.is_alive(partition, a));
    assert_eq!(w.ops(), [("kChangeLeaderOP", b)]);

    // Once back in sync, the former leader is an ordinary follower.
    w.online(a);
    let change = w.change(key, &[], &[a]);
    w.done(Command::ChangeInSync(change));
    assert!(!w.of(key).replica(a).unwrap().was_leader && w.state.is_alive(w.of(key), a));
    assert_eq!(w.ops().last(), Some(&("kReAddReplicaOP", a)));
}

#[test]
fn offline_and_the_elections_that_follow_are_one_batch() {
    let (mut w, key, [a, b, c]) = three();
    let offline = Command::Offline { tablet: a, incarnation: w.incarnation(a), auto: true };
    let replies = w.propose(vec![offline, Command::Elect(w.elect(key, c))]);
    assert!(replies.iter().all(|reply| reply.refusal().is_none()), "{replies:?}");
    assert_eq!((w.of(key).leader, w.in_sync(key)), (c, vec![b, c]));
}

#[test]
fn restarted_leader_needs_a_new_epoch_even_as_the_only_member() {
    let (mut w, key, [a, b, c]) = three();
    w.shrink(key, &[b]);
    w.offline(c);
    w.shrink(key, &[c]);

    let before = w.of(key).clone();
    w.restart(a);
    let partition = w.of(key);
    assert_ne!(partition.leader_incarnation, w.incarnation(a));
    assert!(partition.version > before.version, "a decision about the former run must be refused");

    let elect = w.elect(key, a);
    w.done(Command::Elect(elect));
    let partition = w.of(key);
    assert_eq!(
        (partition.epoch, partition.leader_incarnation, w.in_sync(key)),
        (before.epoch.next(), w.incarnation(a), vec![a])
    );
}

#[test]
fn replica_that_may_lack_writes_is_not_elected() {
    let (mut w, key, [a, b, c]) = three();
    w.shrink(key, &[c]);
    let elect = w.elect(key, c);
    w.refused(Command::Elect(elect), Code::InvalidParameter);

    // The command names an incarnation that is no longer registered.
    let late = w.elect(key, b);
    w.restart(b);
    w.refused(Command::Elect(Elect { expected: w.of(key).version, ..late }), Code::StaleEpoch);

    w.offline(b);
    let elect = w.elect(key, b);
    w.refused(Command::Elect(elect), Code::TabletNotHealthy);

    // The replica is not proven intact.
    let mut registration = w.registration("a:1");
    registration.dir_uuid = "a new disk".into();
    w.register_as(registration);
    let elect = w.elect(key, a);
    w.refused(Command::Elect(elect), Code::InvalidParameter);
    assert_eq!(w.in_sync(key), [a, b], "it stays in the set until somebody takes its place (R14)");
}

#[test]
fn election_based_on_another_version_is_rejected() {
    let (mut w, key, [_, b, c]) = three();
    let elect = w.elect(key, c);
    w.shrink(key, &[b]);
    w.refused(Command::Elect(elect), Code::StaleEpoch);
    let elect = w.elect(key, c);
    w.done(Command::Elect(elect.clone()));
    w.refused(Command::Elect(elect), Code::StaleEpoch);
    w.refused(
        Command::Elect(Elect { expected: Version(u64::MAX), ..w.elect(key, c) }),
        Code::StaleEpoch,
    );
}

#[test]
fn automatic_elections_stop_with_auto_failover() {
    let (mut w, key, [a, b, c]) = three();
    w.offline(a);
    w.auto_failover("false");
    let elect = w.elect(key, b);
    w.refused(Command::Elect(elect.clone()), Code::AutoFailoverEnabled);
    w.done(Command::Elect(Elect { auto: false, ..elect }));

    // An incarnation that starts while `auto_failover` is off is held, and can neither lead nor join the set.
    w.restart(c);
    assert!(w.of(key).is_held(c) && !w.state.is_alive(w.of(key), c));
    let elect = Elect { auto: false, ..w.elect(key, c) };
    w.refused(Command::Elect(elect), Code::InvalidParameter);
    w.restart(a);
    let change = w.change(key, &[], &[a]);
    w.refused(Command::ChangeInSync(change), Code::InvalidParameter);

    // Turning `auto_failover` on releases all replicas, and makes earlier proposals about them stale.
    let before = w.of(key).version;
    w.done(set("auto_failover", "TRUE"));
    assert!(w.of(key).replicas.iter().all(|replica| !replica.held) && w.of(key).version > before);
    let change = w.change(key, &[], &[a]);
    w.done(Command::ChangeInSync(change));
}

#[test]
fn epoch_start_is_recorded_once_without_changing_the_version() {
    let (mut w, key, [_, b, _]) = three();
    let version = w.of(key).version;
    w.done(Command::Started { key, epoch: Epoch(1), start: Offset(0) });
    w.done(Command::Started { key, epoch: Epoch(1), start: Offset(0) });
    w.refused(Command::Started { key, epoch: Epoch(1), start: Offset(7) }, Code::StaleEpoch);
    w.refused(Command::Started { key, epoch: Epoch(2), start: Offset(7) }, Code::StaleEpoch);
    assert_eq!((w.of(key).version, w.of(key).history[0].start), (version, Some(Offset(0))));
    let elect = w.elect(key, b);
    w.done(Command::Elect(elect));
    assert_eq!(w.of(key).history[1].start, None);
}

#[test]
fn a_history_keeps_the_latest_epochs() {
    let (mut w, key, [a, b, _]) = three();
    for n in 0..200 {
        let elect = w.elect(key, if n % 2 == 0 { b } else { a });
        w.done(Command::Elect(elect));
    }
    let partition = w.of(key);
    assert_eq!(
        (partition.epoch, partition.history.len(), partition.history[0].epoch),
        (Epoch(201), stela_meta_state::state::MAX_HISTORY_EPOCHS, Epoch(138))
    );
}

#[test]
fn health_changes_apply_only_to_the_named_incarnation() {
    let (mut w, key, [a, b, _]) = three();
    let judged = w.incarnation(a);
    w.restart(a);
    w.refused(Command::Offline { tablet: a, incarnation: judged, auto: true }, Code::StaleEpoch);
    w.offline(a);
    let again = Command::Offline { tablet: a, incarnation: w.incarnation(a), auto: true };
    w.refused(again, Code::TabletNotHealthy);
    assert_eq!(w.in_sync(key).len(), 3, "going offline changes no set");
    w.refused(Command::Online { tablet: a, incarnation: judged }, Code::StaleEpoch);
    w.online(a);
    w.refused(Command::Online { tablet: b, incarnation: w.incarnation(b) }, Code::InvalidParameter);
}

/// Proves that the invariant check works: it detects the election of a replica outside the in-sync set.
#[test]
fn check_detects_an_election_outside_the_in_sync_set() {
    struct Outside;
    impl stela_meta_state::mutations::Mutations for Outside {
        fn elect_outside() -> bool {
            true
        }
    }
    let (mut w, key, [_, _, c]) = three();
    w.shrink(key, &[c]);
    let before = w.state.clone();
    let proposal = Proposal { request: None, now: 0, command: Command::Elect(w.elect(key, c)) };
    let batch = Batch { commands: vec![proposal] };
    let replies = w.state.apply_with::<Outside>(before.applied + 1, &batch, &mut Changed::new());
    assert_eq!(replies[0].refusal(), None);
    let broken = check::step(&before, &w.state).unwrap_err();
    assert!(broken.0.contains("elected"), "{broken}");
}
