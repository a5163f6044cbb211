//! A receiver that stores entries in memory, and a client that can send arbitrary bytes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::BytesMut;
use prost::Message;
use stela_openmldb::PartitionId;
use stela_openmldb::entry::Entry;
use stela_openmldb::push::frame::{self, Frame};
use stela_openmldb::push::messages::{
    APPEND_ENTRIES, AppendEntries, AppendEntriesResponse, Request, RpcMeta, SERVICE,
};
use stela_openmldb::push::receiver::{AppendError, Sink, serve};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

/// Awaits a future, and panics if it does not complete within 60 s.
pub async fn within_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), future).await.expect("timed out after 60 s")
}

/// An in-memory sink that holds the logs of the followed partitions.
#[derive(Default)]
pub struct MemorySink {
    logs: Mutex<BTreeMap<PartitionId, Vec<Entry>>>,
    /// The number of upcoming `store` calls that will fail.
    pub remaining_failures: Mutex<u32>,
    /// While a partition is set here, `store` blocks for it.
    pub blocked_partition: watch::Sender<Option<PartitionId>>,
    /// The partition of each `store` call, in order of arrival.
    pub arrivals: watch::Sender<Vec<PartitionId>>,
    /// The errors with which leaders' requests were rejected.
    pub rejections: watch::Sender<Vec<String>>,
}

impl MemorySink {
    pub fn follow(&self, tid: u32, pid: u32, initial_entries: Vec<Entry>) {
        self.logs.lock().unwrap().insert(PartitionId { tid, pid }, initial_entries);
    }

    pub fn log(&self, tid: u32, pid: u32) -> Vec<Entry> {
        self.logs.lock().unwrap()[&PartitionId { tid, pid }].clone()
    }
}

impl Sink for MemorySink {
    type Error = &'static str;

    async fn last_stored(&self, tid: u32, pid: u32) -> Option<u64> {
        Some(self.logs.lock().unwrap().get(&PartitionId { tid, pid })?.len() as u64)
    }

    async fn store(
        &self,
        tid: u32,
        pid: u32,
        _: u64,
        entries: Vec<Entry>,
    ) -> Result<(), Self::Error> {
        self.arrivals.send_modify(|arrivals| arrivals.push(PartitionId { tid, pid }));
        let _ = self
            .blocked_partition
            .subscribe()
            .wait_for(|blocked| *blocked != Some(PartitionId { tid, pid }))
            .await;

        let mut fails = self.remaining_failures.lock().unwrap();
        let fail = *fails > 0;
        *fails = fails.saturating_sub(1);

        let mut logs = self.logs.lock().unwrap();
        let log = logs.get_mut(&PartitionId { tid, pid }).unwrap();
        // A failing call still stores its first entry, like a disk that fills up midway.
        for entry in entries.into_iter().take(if fail { 1 } else { usize::MAX }) {
            assert_eq!(entry.log_index, log.len() as u64 + 1, "not the next entry");
            log.push(entry);
        }
        if fail { Err("the disk is full") } else { Ok(()) }
    }

    fn on_rejected(&self, _: u32, _: u32, error: &AppendError<Self::Error>) {
        self.rejections.send_modify(|refusals| refusals.push(error.to_string()));
    }
}

/// A running receiver and its in-memory sink.
pub struct Receiver {
    pub address: String,
    pub sink: Arc<MemorySink>,
    pub stop: oneshot::Sender<()>,
    pub server: JoinHandle<std::io::Result<()>>,
}

impl Receiver {
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let sink = Arc::<MemorySink>::default();
        let (stop, stopped) = oneshot::channel();
        let server = tokio::spawn(serve(listener, sink.clone(), async { drop(stopped.await) }));
        Self { address, sink, stop, server }
    }
}

/// A raw brpc connection to a receiver.
pub struct Caller {
    pub stream: TcpStream,
    read_buffer: BytesMut,
}

impl Caller {
    pub async fn connect(receiver: &Receiver) -> Self {
        let stream = TcpStream::connect(&receiver.address).await.unwrap();
        Self { stream, read_buffer: BytesMut::new() }
    }

    /// Sends entries without waiting for the response.
    pub async fn append(&mut self, correlation_id: i64, request: &AppendEntries) {
        self.send(correlation_id, SERVICE, APPEND_ENTRIES, &request.encode_to_vec()).await;
    }

    pub async fn send(&mut self, correlation_id: i64, service: &str, method: &str, body: &[u8]) {
        let service_name = service.to_owned();
        let method_name = method.to_owned();
        let request = Some(Request { service_name, method_name, log_id: 0 });
        let mut sent = BytesMut::new();
        frame::encode_frame(
            &RpcMeta { request, correlation_id, ..RpcMeta::default() },
            body,
            &mut sent,
        );
        self.stream.write_all(&sent).await.unwrap();
    }

    /// Returns the next response, or `None` if the connection is closed.
    pub async fn frame(&mut self) -> Option<Frame> {
        within_timeout(async {
            loop {
                if let Some(frame) = frame::decode_frame(&mut self.read_buffer).unwrap() {
                    return Some(frame);
                }
                if self.stream.read_buf(&mut self.read_buffer).await.unwrap_or(0) == 0 {
                    return None;
                }
            }
        })
        .await
    }

    /// Returns the correlation ID and the body of the next `AppendEntries` response.
    pub async fn append_response(&mut self) -> (i64, AppendEntriesResponse) {
        let frame = self.frame().await.expect("the connection is closed");
        assert_eq!(frame.meta.response.unwrap().error_code, 0);
        (frame.meta.correlation_id, AppendEntriesResponse::decode(frame.body).unwrap())
    }

    /// Returns the brpc error code of the next response.
    pub async fn error_code(&mut self) -> i32 {
        let frame = self.frame().await.expect("the connection is closed");
        frame.meta.response.unwrap().error_code
    }
}

/// Returns empty entries with the given log indexes.
pub fn entries(indexes: std::ops::RangeInclusive<u64>) -> Vec<Entry> {
    indexes.map(|log_index| Entry { log_index, ..Entry::default() }).collect()
}

/// Returns a request that appends empty entries with the given log indexes.
pub fn append_request(tid: u32, pid: u32, indexes: std::ops::RangeInclusive<u64>) -> AppendEntries {
    let pre_log_index = indexes.start() - 1;
    AppendEntries { pre_log_index, entries: entries(indexes), tid, pid, term: 1 }
}
