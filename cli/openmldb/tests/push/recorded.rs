//! Replays `frames/`, which holds the requests that an OpenMLDB leader sent to a new replica of partition 27/0, and the
//! responses that it accepts.

use std::path::Path;

use bytes::BytesMut;
use prost::Message as _;
use stela_openmldb::entry::DELETE;
use stela_openmldb::push::frame;
use stela_openmldb::push::messages::{APPEND_ENTRIES, AppendEntries, SERVICE};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::support::{Caller, Receiver, within_timeout};

/// The previous log index and the entry count of each call.
const CALLS: [(u64, usize); 4] = [(0, 0), (0, 32), (32, 9), (41, 5)];

fn recorded_frame(call: usize, kind: &str) -> Vec<u8> {
    let file = format!("tests/push/frames/{:02}.{kind}", call + 1);
    std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).unwrap()
}

#[test]
fn recorded_requests_are_decoded() {
    let mut index = 0;
    for (call, (pre_log_index, count)) in CALLS.into_iter().enumerate() {
        let mut bytes = BytesMut::from(&recorded_frame(call, "request")[..]);
        let frame = frame::decode_frame(&mut bytes).unwrap().unwrap();
        assert!(bytes.is_empty() && frame.attachment.is_empty());

        let called = frame.meta.request.unwrap();
        assert_eq!((&*called.service_name, &*called.method_name), (SERVICE, APPEND_ENTRIES));
        // Only the first request carries credentials.
        assert_eq!(frame.meta.authentication_data.is_some(), call == 0);

        let request = AppendEntries::decode(frame.body).unwrap();
        assert_eq!((request.tid, request.pid, request.term), (27, 0, 3));
        assert_eq!((request.pre_log_index, request.entries.len()), (pre_log_index, count));

        for entry in request.entries {
            index += 1;
            assert_eq!((entry.log_index, entry.term), (index, 3));
            let key = &entry.dimensions[0].key;
            if index == 41 {
                assert_eq!((entry.method, &key[..]), (Some(DELETE), &b"k3"[..]));
            } else {
                // There is one put per millisecond, cycling through seven keys.
                let put = index - 1 - u64::from(index > 41);
                assert_eq!(entry.time, Some(1_700_000_000_000 + put));
                assert_eq!(key, &format!("k{}", put % 7));
                assert!(entry.value.ends_with(key), "the row ends with its only string");
            }
        }
    }
    assert_eq!(index, 46);
}

#[tokio::test]
async fn responses_match_the_recording_byte_for_byte() {
    let receiver = Receiver::start().await;
    receiver.sink.follow(27, 0, vec![]);
    let mut leader = Caller::connect(&receiver).await;
    for call in 0..CALLS.len() {
        leader.stream.write_all(&recorded_frame(call, "request")).await.unwrap();
        let expected = recorded_frame(call, "response");
        let mut answer = vec![0; expected.len()];
        within_timeout(leader.stream.read_exact(&mut answer)).await.unwrap();
        assert_eq!(answer, expected, "call {call}");
    }
    assert_eq!(receiver.sink.log(27, 0).len(), 46);
}
