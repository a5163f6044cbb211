//! The table option `min_insync_zones` (R36, R36b). Tablets 1 and 2 share a zone, and tablet 3 is in another.

use super::*;

const REJECTED: Result<(), Refusal> = Err(Refusal::NotEnoughInSync);

/// Returns a serving leader with an empty log and a lease, whose last view has version 6.
fn leader(options: Options, in_sync: &[u32]) -> Harness {
    let mut b = Harness::with_identity(stored(1, &[]), |me| me.options = options);
    b.elect(5, 2, in_sync);
    b.decide(zoned_view(6, in_sync));
    b.lease(60_000);
    b
}

/// Asserts that new writes and retries are rejected, while reads are served.
#[track_caller]
fn assert_read_only(b: &mut Harness) {
    assert_eq!(b.accept_write().map(drop), REJECTED, "a new write");
    assert_eq!(b.replica.may_wait(b.now), REJECTED, "a retry of a pending write");
    assert_eq!(b.replica.may_acknowledge(b.now), REJECTED, "a retry of a committed write");
    assert_eq!(b.may_read(), Ok(()));
}

#[test]
fn zones_count_and_replicas_do_not() {
    assert_read_only(&mut leader(two_zones(), &[1, 2]));
    assert_read_only(&mut leader(Options { min_insync_zones: 3, ..two_zones() }, &[1, 2, 3]));
    assert_read_only(&mut leader(Options { min_insync: 3, ..two_zones() }, &[1, 3]));
    assert!(leader(Options::default(), &[1, 2]).accept_write().is_ok());

    let mut b = leader(two_zones(), &[1, 3]);
    assert_eq!(acknowledged(&b.write()), None);
    assert_eq!(acknowledged(&b.ack(3, 2, 1, 1)), Some(1));
}

#[test]
fn a_replica_without_a_zone_adds_no_zone() {
    for zones in [vec![], vec![1, 0, 0], vec![0, 2, 2]] {
        let mut b = leader(two_zones(), &[1, 2, 3]);
        b.decide(View { zones, ..zoned_view(7, &[1, 2, 3]) });
        assert_read_only(&mut b);
    }
}

#[test]
fn a_write_that_loses_its_second_zone_is_acknowledged_when_the_zone_returns() {
    let mut b = leader(two_zones(), &[1, 2, 3]);
    b.write();
    b.ack(2, 2, 1, 1);
    let out = b.disconnect(3);
    assert_eq!((proposed(&out), acknowledged(&out)), (vec![vec![1, 2]], None));
    let out = b.decide(zoned_view(7, &[1, 2]));
    assert_eq!((b.replica.commit(), acknowledged(&out)), (Offset(1), None));
    assert_read_only(&mut b);

    b.connect(3);
    b.hello(3, 2, 2, &[]);
    let out = b.ack(3, 2, 2, 1);
    assert_eq!((proposed(&out), acknowledged(&out)), (vec![vec![1, 2, 3]], None));
    // The pending addition does not count yet.
    assert_read_only(&mut b);
    assert_eq!(acknowledged(&b.decide(zoned_view(8, &[1, 2, 3]))), Some(1));
    assert_eq!(b.replica.may_acknowledge(b.now), Ok(()));
}

#[test]
fn a_new_leader_does_not_acknowledge_an_inherited_tail_in_one_zone() {
    let mut b: Harness = Harness::with_identity(stored(1, &[1, 1]), |me| me.options = two_zones());
    b.decide(zoned_view(5, &[1, 2]));
    b.sync();
    b.connect(2);
    b.permit(2);
    b.hello(2, 2, 1, &[1, 1]);
    let out = b.ack(2, 2, 1, 2);
    assert!(serves(&out));
    assert_eq!((b.replica.commit(), acknowledged(&out)), (Offset(2), None));
    assert_read_only(&mut b);
}

#[test]
fn a_view_that_only_changes_zones_takes_effect() {
    let mut b = leader(two_zones(), &[1, 3]);
    b.write();
    b.decide(View { zones: vec![1, 1, 1], ..zoned_view(7, &[1, 3]) });
    assert_eq!(acknowledged(&b.ack(3, 2, 1, 1)), None);
    assert_read_only(&mut b);
    assert_eq!(acknowledged(&b.decide(zoned_view(8, &[1, 3]))), Some(1));
}

#[test]
fn a_changed_option_applies_to_waiting_writes() {
    let mut b = leader(Options::default(), &[1, 2]);
    let accepted = b.replica.accept_write(Ack::Leader, b.now).unwrap();
    b.step(Input::Options(two_zones()));
    b.step(Input::Synced(accepted.write));
    assert_eq!(b.replica.leader_ack_offset(b.now), None);
    assert_eq!(acknowledged(&b.ack(2, 2, 1, 1)), None);
    assert_read_only(&mut b);
    assert_eq!(acknowledged(&b.step(Input::Options(Options::default()))), Some(1));
    assert_eq!(b.replica.ack_level(Some(Ack::Leader)), Ack::Leader);
}

/// An unresponsive member blocks reads, so it is removed although writes need its zone.
#[test]
fn reads_resume_when_the_second_zone_hangs() {
    let mut b = leader(two_zones(), &[1, 2, 3]);
    assert_eq!(proposed(&b.elapse_with_permits(1100, &[2])).first(), Some(&vec![1, 2]));
    assert_eq!(b.may_read(), Err(Refusal::LeaseExpired));
    b.decide(zoned_view(7, &[1, 2]));
    assert_read_only(&mut b);
}
