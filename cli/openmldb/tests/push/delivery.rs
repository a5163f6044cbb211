//! Tests that a pushed log arrives completely, with each entry stored exactly once.

use std::time::Duration;

use stela_openmldb::PartitionId;
use stela_openmldb::push::call;
use stela_stand_in::{Options, Tablet};

use crate::proxy::{Fault, proxy};
use crate::support::{Caller, Receiver, push, soon};

/// Returns tablet options with a short retry delay and timeout, to keep tests fast.
pub fn impatient() -> Options {
    let (again, patience) = (Duration::from_millis(5), Duration::from_millis(300));
    Options { again, patience, ..Options::default() }
}

pub fn put(leader: &Tablet, tid: u32, pid: u32, count: u64) {
    for n in 0..count {
        leader.put(tid, pid, 1_700_000_000_000 + n, &[(0, &format!("k{}", n % 7))], &[1; 100]);
    }
}

#[tokio::test]
async fn a_log_arrives_before_and_after_the_receiver_was_added() {
    let (leader, receiver) = (Tablet::start(impatient()).await.unwrap(), Receiver::start().await);
    let tablet = call::Tablet::new(leader.address());
    for pid in 0..3 {
        leader.create(5, pid, 1);
        put(&leader, 5, pid, 100);
        let base = leader.log(5, pid)[..pid as usize * 10].to_vec();
        receiver.sink.follow(5, pid, base);
        tablet.add_replica(5, pid, &receiver.address).await.unwrap();
        put(&leader, 5, pid, 10);
        leader.delete(5, pid, (0, "k3"));
    }
    for pid in 0..3 {
        soon(leader.caught_up(5, pid)).await;
        assert_eq!(leader.log(5, pid).len(), 111);
        assert_eq!(receiver.sink.log(5, pid), leader.log(5, pid));
    }
}

#[tokio::test]
async fn nothing_is_lost_or_doubled_by_broken_connections_lost_answers_and_a_full_disk() {
    let (leader, receiver) = (Tablet::start(impatient()).await.unwrap(), Receiver::start().await);
    leader.create(5, 0, 1);
    put(&leader, 5, 0, 300);
    receiver.sink.follow(5, 0, vec![]);
    *receiver.sink.fails.lock().unwrap() = 3;
    // The leader's initial probe is shorter than 200 bytes, and a call with 32 entries is longer than 4,000.
    let mut faults = vec![Fault::Breaks(0), Fault::Breaks(50), Fault::LosesAnswers];
    faults.extend([300, 4_500, 9_000, 5_000].map(Fault::Breaks));
    faults.extend([Fault::LosesAnswers, Fault::Breaks(10_000)]);
    let fault_count = faults.len();
    let (address, connections) = proxy(receiver.address.clone(), faults).await;
    call::Tablet::new(leader.address()).add_replica(5, 0, &address).await.unwrap();
    soon(leader.caught_up(5, 0)).await;
    assert_eq!(receiver.sink.log(5, 0), leader.log(5, 0));
    assert!(*connections.borrow() > fault_count, "some faults did not happen");
    let refusals = receiver.sink.refusals.borrow().clone();
    assert_eq!(refusals, ["the disk is full"; 3]);
}

#[tokio::test]
async fn long_rows_arrive_between_short_ones() {
    let (leader, receiver) =
        (Tablet::start(Options::default()).await.unwrap(), Receiver::start().await);
    leader.create(5, 0, 1);
    for length in [10, 20_000_000, 10, 16_384, 300_000, 10] {
        leader.put(5, 0, 1, &[(0, "k")], &vec![7; length]);
    }
    receiver.sink.follow(5, 0, vec![]);
    call::Tablet::new(leader.address()).add_replica(5, 0, &receiver.address).await.unwrap();
    soon(leader.caught_up(5, 0)).await;
    put(&leader, 5, 0, 40);
    soon(leader.caught_up(5, 0)).await;
    assert!(receiver.sink.log(5, 0) == leader.log(5, 0), "the rows differ");
}

#[tokio::test]
async fn calls_of_one_partition_follow_one_another_and_do_not_hold_up_others() {
    let receiver = Receiver::start().await;
    receiver.sink.follow(5, 0, vec![]);
    receiver.sink.follow(5, 1, vec![]);
    receiver.sink.held.send_replace(Some(PartitionId::new(5, 0)));
    let mut leader = Caller::connect(&receiver).await;
    leader.append(1, &push(5, 0, 1..=32)).await;
    // The leader times out and retries.
    leader.append(2, &push(5, 0, 1..=32)).await;
    leader.append(3, &push(5, 0, 33..=40)).await;
    leader.append(4, &push(5, 1, 1..=10)).await;
    let (number, answer) = leader.appended().await;
    assert_eq!((number, answer.log_offset), (4, Some(10)));
    receiver.sink.held.send_replace(None);
    for expected in [(1, Some(32)), (2, Some(32)), (3, Some(40))] {
        let (number, answer) = leader.appended().await;
        assert_eq!((number, answer.log_offset), expected);
    }
}

#[tokio::test]
async fn what_is_being_stored_at_the_end_is_acknowledged() {
    let receiver = Receiver::start().await;
    receiver.sink.follow(5, 0, vec![]);
    receiver.sink.held.send_replace(Some(PartitionId::new(5, 0)));
    let (mut leader, mut silent) =
        (Caller::connect(&receiver).await, Caller::connect(&receiver).await);
    leader.append(1, &push(5, 0, 1..=3)).await;
    let mut arrivals = receiver.sink.came.subscribe();
    soon(arrivals.wait_for(|arrivals| !arrivals.is_empty())).await.unwrap();
    receiver.stop.send(()).unwrap();
    assert_eq!(silent.frame().await, None);
    assert!(!receiver.server.is_finished());
    receiver.sink.held.send_replace(None);
    assert_eq!(leader.appended().await.1.log_offset, Some(3));
    soon(receiver.server).await.unwrap().unwrap();
}
