//! Tests of invalid requests, which a correct leader does not send.

use stela_openmldb::push::messages::{APPEND_ENTRIES, SERVICE, code};
use tokio::io::AsyncWriteExt as _;

use crate::support::{Caller, Receiver, append_request, within_timeout};

#[tokio::test]
async fn invalid_call_gets_an_error_and_the_connection_stays_open() {
    let receiver = Receiver::start().await;
    receiver.sink.follow(5, 0, vec![]);
    let mut caller = Caller::connect(&receiver).await;

    caller.send(1, SERVICE, "SendData", b"").await;
    assert_eq!(caller.error_code().await, 1002);
    caller.send(2, "openmldb.nameserver.NameServer", APPEND_ENTRIES, b"").await;
    assert_eq!(caller.error_code().await, 1001);
    caller.send(3, SERVICE, APPEND_ENTRIES, b"\xff").await;
    assert_eq!(caller.error_code().await, 1003);

    // Each empty entry takes two bytes on the wire, and a hundred times as much in memory.
    let many = [&b"\x30\x05\x38\0"[..], &b"\x22\0".repeat(1 << 20)].concat();
    caller.send(4, SERVICE, APPEND_ENTRIES, &many).await;
    assert_eq!(caller.error_code().await, 1003);

    caller.append(5, &append_request(5, 0, 1..=2)).await;
    assert_eq!(caller.append_response().await.1.log_offset, Some(2));
}

#[tokio::test]
async fn gaps_and_unknown_partitions_are_rejected() {
    let receiver = Receiver::start().await;
    receiver.sink.follow(5, 0, vec![]);
    let mut caller = Caller::connect(&receiver).await;

    caller.append(1, &append_request(5, 0, 2..=3)).await;
    let mut torn = append_request(5, 0, 1..=4);
    torn.entries.remove(2);
    caller.append(2, &torn).await;
    caller.append(3, &append_request(5, 1, 1..=1)).await;

    let mut codes = [0; 3];
    for _ in 0..3 {
        let (number, answer) = caller.append_response().await;
        assert_eq!(answer.log_offset, None);
        codes[usize::try_from(number).unwrap() - 1] = answer.code;
    }
    assert_eq!(codes, [code::NOT_APPENDED, code::NOT_APPENDED, code::NO_TABLE]);
    assert!(receiver.sink.log(5, 0).is_empty());

    let mut refusals = receiver.sink.rejections.borrow().clone();
    refusals.sort();
    assert_eq!(
        refusals,
        [
            "entry 2 does not follow entry 0",
            "entry 4 does not follow entry 2",
            "the partition is not followed"
        ]
    );
}

#[tokio::test]
async fn malformed_frame_closes_only_its_own_connection() {
    let receiver = Receiver::start().await;
    receiver.sink.follow(5, 0, vec![]);
    let mut leader = Caller::connect(&receiver).await;
    let too_long = b"PRPC\xff\xff\xff\xff\0\0\0\x01";
    let answer = b"PRPC\0\0\0\x08\0\0\0\x08\x12\x02\x08\0\x18\0\x20\x01";
    for (index, malformed) in (1..).zip([&b"GET / HTTP/1.1\r\n\r\n"[..], too_long, answer]) {
        let mut caller = Caller::connect(&receiver).await;
        caller.stream.write_all(malformed).await.unwrap();
        assert_eq!(caller.frame().await, None);
        leader.append(1, &append_request(5, 0, index..=index)).await;
        assert_eq!(leader.append_response().await.1.log_offset, Some(index));
    }
}

/// Tokio's paused clock advances whenever all tasks are idle, so the timeout expires immediately.
#[tokio::test(start_paused = true)]
async fn incomplete_frame_times_out() {
    let receiver = Receiver::start().await;
    let mut caller = Caller::connect(&receiver).await;
    caller.stream.write_all(b"PRPC\0\0\x01\0").await.unwrap();
    assert_eq!(caller.frame().await, None);
}

/// Tokio's paused clock lets the timeouts expire immediately.
#[tokio::test(start_paused = true)]
async fn incomplete_large_frames_delay_a_leader_only_until_they_time_out() {
    let receiver = Receiver::start().await;
    receiver.sink.follow(5, 0, vec![]);
    let mut leader = Caller::connect(&receiver).await;
    // Together, these frames would use the entire memory budget for frames.
    let mut stalled_callers = Vec::new();
    for _ in 0..4 {
        let mut caller = Caller::connect(&receiver).await;
        let frame_prefix = [&b"PRPC\x04\0\0\0\0\0\0\0"[..], &[0; 20_000]].concat();
        caller.stream.write_all(&frame_prefix).await.unwrap();
        stalled_callers.push(caller);
    }
    leader.append(1, &append_request(5, 0, 1..=32)).await;
    assert_eq!(leader.append_response().await.1.log_offset, Some(32));
    for mut caller in stalled_callers {
        assert_eq!(caller.frame().await, None);
    }
}

#[tokio::test]
async fn longest_idle_connection_is_evicted_at_the_limit() {
    let receiver = Receiver::start().await;
    receiver.sink.follow(5, 0, vec![]);
    let mut leader = Caller::connect(&receiver).await;
    leader.append(1, &append_request(5, 0, 1..=1)).await;
    assert_eq!(leader.append_response().await.0, 1);

    // The leader's connection is the oldest, but its second call leaves `silent` idle for the longest time.
    let mut silent = Caller::connect(&receiver).await;
    let mut others = Vec::new();
    for number in 0..255 {
        others.push(Caller::connect(&receiver).await);
        if number == 253 {
            leader.append(2, &append_request(5, 0, 2..=2)).await;
            assert_eq!(leader.append_response().await.0, 2);
        }
    }

    assert_eq!(within_timeout(silent.frame()).await, None);
    leader.append(3, &append_request(5, 0, 3..=3)).await;
    assert_eq!(leader.append_response().await.1.log_offset, Some(3));
}
