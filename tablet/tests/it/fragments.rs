//! Tests that a leader splits the large entries of a copy, by reading its messages on their way to the follower.

use std::sync::Arc;

use bytes::BytesMut;
use parking_lot::Mutex;
use stela_proto::replication::ToFollower;
use stela_proto::tablet::ReadFrom;
use stela_shard::frame;
use stela_tablet::Config;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::cluster::*;
use crate::nameserver::FakeNameserver;
use crate::replication::is_fully_replicated;

const ROWS: u64 = 12;
/// The size of a large value, which is several times the initial congestion window.
const LARGE_VALUE_BYTES: usize = 200_000;

/// The bytes that one connection has sent to the follower.
type Recording = Arc<Mutex<Vec<u8>>>;

/// A proxy in front of the follower, which records everything that it forwards to it.
struct RecordingProxy {
    endpoint: String,
    connections: Arc<Mutex<Vec<Recording>>>,
}

impl RecordingProxy {
    async fn start(follower: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        let connections: Arc<Mutex<Vec<Recording>>> = Arc::default();

        let accepted = connections.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let recording = Recording::default();
                accepted.lock().push(recording.clone());
                tokio::spawn(forward(client, follower.clone(), recording));
            }
        });
        Self { endpoint, connections }
    }

    /// Decodes the messages of all links.
    fn messages(&self) -> Vec<ToFollower> {
        let mut messages = Vec::new();
        for recording in self.connections.lock().iter() {
            let bytes = recording.lock();
            if !bytes.starts_with(b"GET /stela-link ") {
                continue;
            }

            let head_end = bytes.windows(4).position(|window| window == b"\r\n\r\n").unwrap();
            let mut frames = BytesMut::from(&bytes[head_end + 4..]);
            while let Some(message) = frame::take(&mut frames, usize::MAX).unwrap() {
                messages.push(message);
            }
        }
        messages
    }
}

/// Forwards a connection in both directions, until either side closes it.
async fn forward(client: TcpStream, follower: String, recording: Recording) -> std::io::Result<()> {
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_follower, mut to_follower) = TcpStream::connect(follower).await?.into_split();

    let requests = async {
        let mut chunk = BytesMut::with_capacity(64 << 10);
        while from_client.read_buf(&mut chunk).await? > 0 {
            recording.lock().extend_from_slice(&chunk);
            to_follower.write_all(&chunk).await?;
            chunk.clear();
        }
        Ok(())
    };
    tokio::select! {
        result = requests => result,
        result = tokio::io::copy(&mut from_follower, &mut to_client) => result.map(drop),
    }
}

/// Stores large and small rows while the follower is down, and checks that it receives all of them after its restart.
/// Returns the messages that the leader has sent to it.
async fn copy_to_lagging_follower(level: u32) -> Vec<ToFollower> {
    let nameserver = FakeNameserver::start().await;
    nameserver.change(|state| state.level = level);
    let homes = [TabletHome::new(&nameserver), TabletHome::new(&nameserver)];
    let proxy = RecordingProxy::start(homes[1].endpoint.clone()).await;
    let behind_proxy = Config {
        endpoint: proxy.endpoint.clone(),
        listen: Some(homes[1].endpoint.clone()),
        ..homes[1].config()
    };

    let first = homes[0].start().await;
    let second = homes[1].start_with(behind_proxy.clone()).await;
    nameserver.create(table(1, 2), &[1, 2]);
    nameserver.elect(TID, 1, &[1, 2]);
    until("the leader serves", || nameserver.report(1, TID, 0).serving).await;

    second.kill().await;
    let mut leader = first.client().await;
    for time in 1..=ROWS {
        let repetitions = if time % 3 == 0 { 1 } else { LARGE_VALUE_BYTES / 5 };
        leader.store("k", time, &format!("{time:05}").repeat(repetitions)).await;
    }

    let second = homes[1].start_with(behind_proxy).await;
    until("the follower catches up", || {
        nameserver.report(2, TID, 0).commit == ROWS && is_fully_replicated(&nameserver, 1, 2)
    })
    .await;
    let rows = leader.rows("k", ReadFrom::Leader).await;
    assert_eq!(rows.len() as u64, ROWS);
    assert!(second.client().await.rows("k", ReadFrom::Any).await == rows);
    proxy.messages()
}

#[tokio::test]
async fn large_entries_are_copied_in_fragments_to_a_lagging_follower() {
    let messages = copy_to_lagging_follower(4).await;

    // The congestion window grows during the copy, so later entries may fit into one message.
    let mut batches = messages.iter().flat_map(|message| &message.runs);
    let first_batch = batches.find(|batch| !batch.records.is_empty()).unwrap();
    assert!(first_batch.prefix_bytes > 0, "the first entry was not split");

    let first_fragment = messages.iter().find_map(|message| message.fragment.as_ref()).unwrap();
    assert!(first_fragment.data.len() < LARGE_VALUE_BYTES / 2, "{}", first_fragment.data.len());
}

#[tokio::test]
async fn no_entry_is_split_below_level_4() {
    let messages = copy_to_lagging_follower(3).await;

    let mut batches = messages.iter().flat_map(|message| &message.runs);
    assert!(batches.any(|batch| batch.records.len() > LARGE_VALUE_BYTES));
    assert!(messages.iter().all(|message| message.fragment.is_none()));
}
