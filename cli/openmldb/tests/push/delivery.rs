//! Tests that a pushed log arrives completely, with each entry stored exactly once.

use std::time::Duration;

use stela_openmldb::PartitionId;
use stela_openmldb::push::call;
use stela_stand_in::{Options, Tablet};

use crate::proxy::{Fault, proxy};
use crate::support::{Caller, Receiver, append_request, within_timeout};

/// Returns tablet options with a short retry delay and timeout, to keep tests fast.
pub fn short_timeouts() -> Options {
    let again = Duration::from_millis(5);
    let timeout = Duration::from_millis(300);
    Options { retry_delay: again, ack_timeout: timeout, ..Options::default() }
}

pub fn put(leader: &Tablet, tid: u32, pid: u32, count: u64) {
    for n in 0..count {
        leader.put(tid, pid, 1_700_000_000_000 + n, &[(0, &format!("k{}", n % 7))], &[1; 100]);
    }
}

#[tokio::test]
async fn entries_from_before_and_after_adding_the_receiver_arrive() {
    let leader = Tablet::start(short_timeouts()).await.unwrap();
    let receiver = Receiver::start().await;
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
        within_timeout(leader.caught_up(5, pid)).await;
        assert_eq!(leader.log(5, pid).len(), 111);
        assert_eq!(receiver.sink.log(5, pid), leader.log(5, pid));
    }
}

#[tokio::test]
async fn broken_connections_lost_responses_and_a_full_disk_lose_or_duplicate_nothing() {
    let leader = Tablet::start(short_timeouts()).await.unwrap();
    let receiver = Receiver::start().await;
    leader.create(5, 0, 1);
    put(&leader, 5, 0, 300);
    receiver.sink.follow(5, 0, vec![]);
    *receiver.sink.remaining_failures.lock().unwrap() = 3;

    // The leader's initial probe is shorter than 200 bytes, and a call with 32 entries is longer than 4,000.
    let mut faults = vec![Fault::BreakAfter(0), Fault::BreakAfter(50), Fault::DropResponses];
    faults.extend([300, 4_500, 9_000, 5_000].map(Fault::BreakAfter));
    faults.extend([Fault::DropResponses, Fault::BreakAfter(10_000)]);
    let fault_count = faults.len();
    let (address, connections) = proxy(receiver.address.clone(), faults).await;

    call::Tablet::new(leader.address()).add_replica(5, 0, &address).await.unwrap();
    within_timeout(leader.caught_up(5, 0)).await;
    assert_eq!(receiver.sink.log(5, 0), leader.log(5, 0));
    assert!(*connections.borrow() > fault_count, "some faults did not happen");
    let refusals = receiver.sink.rejections.borrow().clone();
    assert_eq!(refusals, ["the disk is full"; 3]);
}

#[tokio::test]
async fn long_rows_arrive_between_short_ones() {
    let leader = Tablet::start(Options::default()).await.unwrap();
    let receiver = Receiver::start().await;
    leader.create(5, 0, 1);
    for length in [10, 20_000_000, 10, 16_384, 300_000, 10] {
        leader.put(5, 0, 1, &[(0, "k")], &vec![7; length]);
    }
    receiver.sink.follow(5, 0, vec![]);
    call::Tablet::new(leader.address()).add_replica(5, 0, &receiver.address).await.unwrap();
    within_timeout(leader.caught_up(5, 0)).await;
    put(&leader, 5, 0, 40);
    within_timeout(leader.caught_up(5, 0)).await;
    assert!(receiver.sink.log(5, 0) == leader.log(5, 0), "the rows differ");
}

#[tokio::test]
async fn calls_are_serialized_per_partition_and_do_not_block_other_partitions() {
    let receiver = Receiver::start().await;
    receiver.sink.follow(5, 0, vec![]);
    receiver.sink.follow(5, 1, vec![]);
    receiver.sink.blocked_partition.send_replace(Some(PartitionId::new(5, 0)));

    let mut leader = Caller::connect(&receiver).await;
    leader.append(1, &append_request(5, 0, 1..=32)).await;
    // The leader times out and retries.
    leader.append(2, &append_request(5, 0, 1..=32)).await;
    leader.append(3, &append_request(5, 0, 33..=40)).await;
    leader.append(4, &append_request(5, 1, 1..=10)).await;
    let (number, answer) = leader.append_response().await;
    assert_eq!((number, answer.log_offset), (4, Some(10)));

    receiver.sink.blocked_partition.send_replace(None);
    for expected in [(1, Some(32)), (2, Some(32)), (3, Some(40))] {
        let (number, answer) = leader.append_response().await;
        assert_eq!((number, answer.log_offset), expected);
    }
}

#[tokio::test]
async fn in_flight_entries_are_acknowledged_during_shutdown() {
    let receiver = Receiver::start().await;
    receiver.sink.follow(5, 0, vec![]);
    receiver.sink.blocked_partition.send_replace(Some(PartitionId::new(5, 0)));
    let mut leader = Caller::connect(&receiver).await;
    let mut silent = Caller::connect(&receiver).await;

    leader.append(1, &append_request(5, 0, 1..=3)).await;
    let mut arrivals = receiver.sink.arrivals.subscribe();
    within_timeout(arrivals.wait_for(|arrivals| !arrivals.is_empty())).await.unwrap();

    // Shutdown closes the idle connection, but waits for the blocked call.
    receiver.stop.send(()).unwrap();
    assert_eq!(silent.frame().await, None);
    assert!(!receiver.server.is_finished());

    receiver.sink.blocked_partition.send_replace(None);
    assert_eq!(leader.append_response().await.1.log_offset, Some(3));
    within_timeout(receiver.server).await.unwrap().unwrap();
}
