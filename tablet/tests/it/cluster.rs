//! The test harness: in-process tablets that a test can start, stop, pause and kill, and clients for them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use stela_common::fs::Disk;
use stela_proto::tablet as pb;
use stela_proto::tablet::tablet_client::TabletClient;
use stela_tablet::{Config, StartError};
pub use stela_test_support::until_async as until;
use stela_test_support::{ClosedPort, Poller};
use stela_types::route::partition_of;
use stela_types::schema::Table;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::nameserver::{CLUSTER, FakeNameserver};

pub const TID: u32 = 7;

/// A request to pause a tablet. The tablet confirms the pause on the sender, then blocks on the receiver.
type PauseRequest = (std::sync::mpsc::Sender<()>, std::sync::mpsc::Receiver<()>);

/// Returns the protobuf definition of the schemaless test table.
pub fn table(partitions: u32, replicas: u32) -> stela_proto::common::Table {
    (&plain_table(partitions, replicas)).into()
}

pub fn plain_table(partitions: u32, replicas: u32) -> Table {
    Table { tid: TID.into(), db: "db".into(), ..Table::new("t", partitions, replicas) }
}

/// The address and data directory of a tablet, which persist across its restarts.
pub struct TabletHome {
    dir: tempfile::TempDir,
    pub endpoint: String,
    pub nameserver: String,
    _port: ClosedPort,
}

impl TabletHome {
    pub fn new(nameserver: &FakeNameserver) -> Self {
        let port = ClosedPort::reserve_for_server();
        let dir = tempfile::tempdir().unwrap();
        let endpoint = port.endpoint.clone();
        Self { dir, endpoint, nameserver: nameserver.endpoint.clone(), _port: port }
    }

    pub fn path(&self) -> PathBuf {
        self.dir.path().join("tablet")
    }

    pub fn config(&self) -> Config {
        let nameservers = vec![self.nameserver.clone()];
        Config {
            heartbeat: Duration::from_millis(50),
            segment_bytes: 4 << 20,
            ..Config::new(self.endpoint.clone(), nameservers, self.path(), CLUSTER.into())
        }
    }

    /// Starts a tablet with this address and directory, and waits until it is ready.
    pub async fn start(&self) -> RunningTablet {
        self.start_on(Disk::real()).await
    }

    /// Like `start`, but on the given disk.
    pub async fn start_on(&self, disk: Disk) -> RunningTablet {
        self.start_and_wait(disk, self.config()).await
    }

    /// Like `start`, but with the given configuration.
    pub async fn start_with(&self, config: Config) -> RunningTablet {
        self.start_and_wait(Disk::real(), config).await
    }

    async fn start_and_wait(&self, disk: Disk, config: Config) -> RunningTablet {
        let poller = Poller::start(Duration::from_secs(20), Duration::from_millis(20));
        loop {
            let (running, ready) = self.launch(disk.clone(), config.clone());
            if ready.await.is_ok() {
                return running;
            }
            let outcome = running.wait_for_exit().await;
            // The previous tablet may not have released the port yet.
            assert!(
                matches!(outcome, Err(StartError::Listen { .. }))
                    && poller.next_attempt_async().await,
                "{outcome:?}"
            );
        }
    }

    /// Starts a tablet without waiting for it. The returned receiver is notified when the tablet is ready.
    pub fn launch(&self, disk: Disk, config: Config) -> (RunningTablet, oneshot::Receiver<()>) {
        let (ready, is_ready) = oneshot::channel();
        let (outcome_sender, outcome) = oneshot::channel();
        let stop = CancellationToken::new();
        let kill = CancellationToken::new();
        let stopped = stop.clone();
        let killed = kill.clone();
        let (pause, mut paused) = mpsc::unbounded_channel::<PauseRequest>();

        // Each tablet gets its own runtime to simulate a process: dropping the runtime aborts all of its tasks without
        // warning.
        let thread = std::thread::spawn(move || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.spawn(async move {
                while let Some((has_paused, resume)) = paused.recv().await {
                    let _ = has_paused.send(());
                    // This deliberately blocks every other task on the runtime.
                    let _ = resume.recv();
                }
            });

            let server = async {
                tokio::select! {
                    outcome = stela_tablet::run_on(disk, config, stopped, move |_| ready.send(()).unwrap_or_default()) => Some(outcome),
                    () = killed.cancelled() => None,
                }
            };
            let outcome = runtime.block_on(server);
            // This waits for blocking tasks, which would otherwise use the directory after a restart or its removal.
            drop(runtime);
            if let Some(outcome) = outcome {
                let _ = outcome_sender.send(outcome);
            }
        });

        let endpoint = self.endpoint.clone();
        (RunningTablet { endpoint, stop, kill, pause, thread: Some(thread), outcome }, is_ready)
    }

    pub fn lost_and_found(&self) -> Vec<PathBuf> {
        let mut paths = files(&self.path().join("lost+found"));
        paths.retain(|path| path.extension().is_none_or(|extension| extension != "origin"));
        paths
    }
}

pub fn files(dir: &Path) -> Vec<PathBuf> {
    stela_common::fs::read_dir(dir).unwrap_or_default()
}

/// A running tablet. Dropping it kills the tablet.
pub struct RunningTablet {
    pub endpoint: String,
    stop: CancellationToken,
    kill: CancellationToken,
    pause: mpsc::UnboundedSender<PauseRequest>,
    thread: Option<std::thread::JoinHandle<()>>,
    outcome: oneshot::Receiver<Result<(), StartError>>,
}

impl RunningTablet {
    /// Shuts the tablet down cleanly.
    pub async fn stop(self) {
        self.stop.cancel();
        self.wait_for_exit().await.unwrap();
    }

    /// Waits for the tablet to exit and returns its result.
    pub async fn wait_for_exit(mut self) -> Result<(), StartError> {
        let outcome = tokio::time::timeout(Duration::from_secs(20), &mut self.outcome)
            .await
            .expect("the tablet should exit")
            .unwrap();
        self.join().await;
        outcome
    }

    /// Suspends the tablet, with its connections left open, until the returned value is dropped.
    pub fn pause(&self) -> std::sync::mpsc::Sender<()> {
        let (paused, until) = std::sync::mpsc::channel();
        let (has_paused, is_paused) = std::sync::mpsc::channel();
        self.pause.send((has_paused, until)).unwrap();
        is_paused.recv().unwrap();
        paused
    }

    /// Simulates a crash: the tablet stops without notifying its peers or closing its log.
    pub async fn kill(mut self) {
        self.kill.cancel();
        self.join().await;
    }

    async fn join(&mut self) {
        if let Some(thread) = self.thread.take() {
            tokio::task::spawn_blocking(move || thread.join().unwrap()).await.unwrap();
        }
    }

    pub async fn client(&self) -> Client {
        Client(TabletClient::connect(format!("http://{}", self.endpoint)).await.unwrap())
    }
}

impl Drop for RunningTablet {
    fn drop(&mut self) {
        self.kill.cancel();

        // If the directory is removed while the log syncs it, the tablet exits the process of all tests.
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// A client for unary calls to one tablet.
#[derive(Clone)]
pub struct Client(pub TabletClient<Channel>);

pub fn target(pid: u32) -> Option<pb::Target> {
    Some(pb::Target { tid: TID, pid, epoch: 0, partition_num: 0, created: 0, signature: 0 })
}

/// Returns a key that is routed to partition `pid`.
pub fn key_in_partition(pid: u32, partitions: u32) -> String {
    let own = |key: &String| partition_of(key.as_bytes(), partitions).0 == pid;
    (0..).map(|n| format!("key{n}")).find(own).unwrap()
}

pub fn bytes(key: &str) -> Bytes {
    Bytes::copy_from_slice(key.as_bytes())
}

pub fn row(key: &str, time: u64, value: &str) -> pb::Row {
    let dimensions = vec![pb::Dimension { index: 0, key: Bytes::copy_from_slice(key.as_bytes()) }];
    pb::Row { time, dimensions, value: Bytes::copy_from_slice(value.as_bytes()) }
}

pub fn put(rows: Vec<pb::Row>, (session, seq): (u64, u64)) -> pb::PutRequest {
    pb::PutRequest { target: target(0), session, seq, rows, again: false, ..Default::default() }
}

/// Returns the code and message of a status. Success is `(0, "ok")`.
pub fn code_and_text(status: &Option<stela_proto::common::Status>) -> (i32, &str) {
    status.as_ref().map_or((-1, ""), |s| (s.code, s.msg.as_str()))
}

pub const OK: (i32, &str) = (0, "ok");

impl Client {
    pub async fn put(&mut self, request: pb::PutRequest) -> pb::PutReply {
        self.0.put(request).await.unwrap().into_inner()
    }

    /// Retries a put until it is acknowledged, as a real client does while the leader is not serving yet.
    pub async fn store(&mut self, key: &str, time: u64, value: &str) -> pb::PutReply {
        let poller = Poller::start(Duration::from_secs(20), Duration::from_millis(5));
        loop {
            let reply = self.put(put(vec![row(key, time, value)], (0, 0))).await;
            if code_and_text(&reply.status) == OK {
                return reply;
            }
            assert!(poller.next_attempt_async().await, "{reply:?}");
        }
    }

    pub async fn get(&mut self, key: &str, ts: u64) -> pb::GetReply {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let request =
            pb::GetRequest { target: target(0), key, index: 0, ts, from: 0, ..Default::default() };
        self.0.get(request).await.unwrap().into_inner()
    }

    pub async fn scan(
        &mut self,
        key: &str,
        st: u64,
        et: u64,
        limit: u32,
        from: pb::ReadFrom,
    ) -> pb::ScanReply {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let request = pb::ScanRequest {
            target: target(0),
            key,
            index: 0,
            st,
            et,
            limit,
            from: from.into(),
            ..Default::default()
        };
        self.0.scan(request).await.unwrap().into_inner()
    }

    /// Returns all rows of a key as (timestamp, value) pairs.
    pub async fn rows(&mut self, key: &str, from: pb::ReadFrom) -> Vec<(u64, String)> {
        let reply = self.scan(key, 0, 0, 0, from).await;
        assert_eq!(code_and_text(&reply.status), OK, "{key}");
        reply
            .rows
            .iter()
            .map(|row| (row.ts, String::from_utf8(row.value.to_vec()).unwrap()))
            .collect()
    }

    pub async fn count(&mut self, key: &str) -> u64 {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let request = pb::CountRequest {
            target: target(0),
            key,
            index: 0,
            filter_expired: false,
            from: 0,
            ..Default::default()
        };
        let reply = self.0.count(request).await.unwrap().into_inner();
        assert_eq!(code_and_text(&reply.status), OK);
        reply.count
    }

    pub async fn delete(&mut self, key: &str) -> pb::PutReply {
        let dimensions =
            vec![pb::Dimension { index: 0, key: Bytes::copy_from_slice(key.as_bytes()) }];
        let request = pb::DeleteRequest { target: target(0), dimensions, ..Default::default() };
        self.0.delete(request).await.unwrap().into_inner()
    }

    pub async fn status(&mut self) -> pb::TableStatusRow {
        let request = pb::GetTableStatusRequest { tid: Some(TID), pid: Some(0) };
        self.0.get_table_status(request).await.unwrap().into_inner().rows.pop().unwrap_or_default()
    }
}

/// A session stream.
pub struct Session {
    calls: mpsc::Sender<pb::SessionFrame>,
    answers: tonic::Streaming<pb::SessionAnswer>,
}

impl Session {
    pub async fn open(client: &mut Client) -> Self {
        let (calls, frames) = mpsc::channel(8);
        let frames = tokio_stream::wrappers::ReceiverStream::new(frames);
        Self { calls, answers: client.0.session(frames).await.unwrap().into_inner() }
    }

    pub async fn send_calls(&mut self, calls: Vec<pb::Call>) {
        self.calls.send(calls.into()).await.unwrap();
    }

    /// Sends the calls in one frame and returns their answers in call order.
    pub async fn call_all(&mut self, calls: Vec<pb::call::Kind>) -> Vec<pb::answer::Kind> {
        let count = calls.len();
        let calls = (0u64..)
            .zip(calls)
            .map(|(id, kind)| pb::Call { id, kind: Some(kind), max_reply_bytes: 0 })
            .collect();
        self.send_calls(calls).await;
        let mut answers = self.receive_answers(count).await;
        answers.sort_by_key(|a| a.id);
        answers.into_iter().map(|a| a.kind.unwrap()).collect()
    }

    pub async fn receive_answers(&mut self, count: usize) -> Vec<pb::Answer> {
        let mut answers = Vec::new();
        while answers.len() < count {
            let answer = tokio::time::timeout(Duration::from_secs(20), self.answers.message())
                .await
                .expect("an answer");
            answers.extend(answer.unwrap().unwrap().answers);
        }
        answers
    }
}
