//! The old leader's side of a planned leadership transfer (R12).

use super::*;

fn drain(b: &mut Harness<impl Mutations>, ms: u64) -> Vec<Output> {
    b.step(Input::Drain { epoch: Epoch(2), deadline: b.now.plus(Duration::from_millis(ms)) })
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
