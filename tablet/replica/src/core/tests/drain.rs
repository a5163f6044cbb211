//! The old leader's side of a planned leadership transfer (R12).

use super::*;

fn drain(b: &mut Harness<impl Mutations>, ms: u64) -> Vec<Output> {
    b.step(Input::Drain { epoch: Epoch(2), deadline: b.now.plus(Duration::from_millis(ms)) })
}

#[test]
fn accepts_nothing_more_and_surrenders_when_the_tail_is_committed() {
    let mut b = Harness::new(stored(1, &[]));
    b.elect(5, 2, &[1, 2]);
    b.write();

    assert_eq!(drain(&mut b, 1000), []);
    assert_eq!(b.accept_write(), Err(Refusal::NotServing));
    assert_eq!(b.may_read(), Ok(()), "it still leads");

    let out = b.ack(2, 2, 1, 1);
    let tail = [Output::Acknowledged(Offset(1)), Output::Surrendered(Epoch(2))];
    assert!(out.ends_with(&tail), "{out:?}");
    assert!(!b.replica.serving());

    // This holds for any later input.
    b.elapse_with_permits(3000, &[2]);
    b.lease(5000);
    assert_eq!(b.may_read(), Err(Refusal::NotServing));
    assert_eq!(b.replica.may_acknowledge(b.now), Err(Refusal::NotServing));
    assert_eq!(b.accept_write(), Err(Refusal::NotServing));
    assert_eq!(drain(&mut b, 1000), []);
}

#[test]
fn leader_resumes_when_the_drain_deadline_passes() {
    let mut b = Harness::new(stored(1, &[]));
    b.elect(5, 2, &[1, 2]);
    b.write();
    drain(&mut b, 200);
    b.elapse_with_permits(200, &[2]);
    assert!(b.accept_write().is_ok());
    let out = b.ack(2, 2, 1, 1);
    assert_eq!(acknowledged(&out), Some(1));
    assert!(!out.contains(&Output::Surrendered(Epoch(2))));
}

#[test]
fn stale_or_expired_drain_is_ignored() {
    let mut b = Harness::new(stored(1, &[]));
    b.elect(5, 2, &[1, 2]);
    assert_eq!(b.step(Input::Drain { epoch: Epoch(1), deadline: b.now.plus(ms(1000)) }), []);
    assert_eq!(b.step(Input::Drain { epoch: Epoch(2), deadline: b.now }), []);
    assert!(b.accept_write().is_ok());
}

#[test]
fn idle_leader_surrenders_immediately() {
    let mut b = Harness::new(stored(1, &[]));
    b.elect(5, 2, &[1, 2]);
    assert_eq!(drain(&mut b, 1000), [Output::Surrendered(Epoch(2))]);
}
