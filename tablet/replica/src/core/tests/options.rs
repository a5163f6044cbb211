//! The durability options of a table (`ack` and `sync`, R34), and changes to them at run time.

use super::*;

fn with(options: Options) -> Harness {
    Harness::with_identity(stored(1, &[]), |me| me.options = options)
}

/// H29: the leader acknowledges alone, but only while it has a lease.
#[test]
fn r34_the_leader_alone_acknowledges_what_it_has_synced_while_its_lease_holds() {
    let mut b = with(Options { ack: Ack::Leader, ..Options::default() });
    b.elect(5, 2, &[1, 2]);
    assert_eq!(b.replica.accept_write(Ack::Leader, b.now), Err(Refusal::LeaseExpired));
    assert_eq!(b.replica.leader_ack_offset(b.now), None);

    b.lease(2000);
    let accepted = b.replica.accept_write(Ack::Leader, b.now).unwrap();
    assert_eq!(b.replica.leader_ack_offset(b.now), Some(Offset(0)), "it is not synced");

    b.step(Input::Synced(accepted.write));
    assert_eq!(b.replica.leader_ack_offset(b.now), Some(Offset(1)));
    assert_eq!(b.replica.commit(), Offset(0), "nobody else has it");

    // Reads need the lease, but no permit.
    b.elapse(400);
    assert_eq!(b.may_read(), Ok(()));

    b.elapse(2000);
    assert_eq!(b.replica.leader_ack_offset(b.now), None);
    assert_eq!(b.may_read(), Err(Refusal::LeaseExpired));
}

#[test]
fn r34_only_a_serving_leader_acknowledges() {
    let mut b = with(Options { ack: Ack::Leader, ..Options::default() });
    b.lease(2000);
    assert_eq!(b.replica.leader_ack_offset(b.now), None, "a follower");
    b.decide(view(5, 2, ME, &[1, 2]));
    b.sync();
    b.lease(2000);
    assert_eq!(b.replica.leader_ack_offset(b.now), None, "before the barrier (R10)");
}

/// H28: when the options of a table change, they also apply to waiting writes.
#[test]
fn new_options_apply_to_waiting_writes() {
    let mut b = with(Options::default());
    b.elect(5, 2, &[1, 2]);
    let accepted = b.accept_write().unwrap();
    b.ack(2, 2, 1, 1);
    assert_eq!(b.replica.commit(), Offset(0), "not synced here");
    let interval = Options { sync: Sync::Interval(100), ..Options::default() };
    let out = b.step(Input::Options(interval));
    assert_eq!(acknowledged(&out), Some(1), "written is enough now");
    b.step(Input::Synced(accepted.write));
    b.step(Input::Options(Options { min_insync: 3, ..interval }));
    assert_eq!(b.accept_write(), Err(Refusal::NotEnoughInSync));
}

#[test]
fn follower_acknowledges_under_the_new_sync_option() {
    let mut b = with(Options::default());
    b.decide(view(5, 2, 2, &[1, 2]));
    let nonce = b.follow(2, 2, 0);
    assert!(!b.records(2, 2, (0, 0), &[2], 0).contains(&ack_of(2, 2, nonce, 1)));
    let out = b.step(Input::Options(Options { sync: Sync::Interval(9), ..Options::default() }));
    assert!(out.contains(&ack_of(2, 2, nonce, 1)), "{out:?}");
}
