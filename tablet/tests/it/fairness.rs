//! Tests that a bulk load on one table does not starve another table.

use std::sync::Arc;
use std::time::{Duration, Instant};

use stela_common::fs::{Disk, Recorder};
use stela_proto::tablet as pb;
use stela_proto::tablet::{answer, call};
use stela_types::code::Code;

use crate::cluster::*;
use crate::nameserver::FakeNameserver;
use crate::single_tablet::start_leader_with;

/// The small table, which is in the same shard as the bulk table.
const SMALL_TID: u32 = TID + 2;
const BULK_WRITES: u64 = 12;
/// The time after which a partition that commits nothing is exempt from its table's window.
const STUCK_TIMEOUT: Duration = Duration::from_millis(750);

/// A tablet that leads the bulk table, on a disk that can be stalled.
struct Fixture {
    nameserver: FakeNameserver,
    recorder: Arc<Recorder>,
    client: Client,
    _running: RunningTablet,
    _home: TabletHome,
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.recorder.slow(false);
    }
}

impl Fixture {
    async fn start() -> Self {
        let nameserver = FakeNameserver::start().await;
        // A stalled disk ends the renewal of leases.
        nameserver.state.lock().lease_ms = 60_000;
        let home = TabletHome::new(&nameserver);
        let recorder = Arc::new(Recorder::new());
        let running = home.start_on(Disk::recording(recorder.clone())).await;
        let client = running.client().await;
        let fixture = Self { nameserver, recorder, client, _running: running, _home: home };
        fixture.create(TID, &[1]).await;
        fixture
    }

    /// Creates a table that the first of `replicas` leads.
    async fn create(&self, tid: u32, replicas: &[u32]) {
        let table = stela_proto::common::Table { tid, ..table(1, replicas.len() as u32) };
        self.nameserver.create(table, replicas);
        self.nameserver.elect(tid, replicas[0], replicas);
        until("the leader serves", || self.nameserver.report(replicas[0], tid, 0).serving).await;
    }

    /// Stalls the disk, and sends the bulk writes followed by `more` in one frame.
    async fn send_bulk(&mut self, more: Option<pb::PutRequest>) -> Session {
        let mut session = Session::open(&mut self.client).await;
        let value = "x".repeat(128 << 10);
        let bulk = (1..=BULK_WRITES).map(|time| put(vec![row("k", time, &value)], (0, 0)));
        let calls = (0..).zip(bulk.chain(more));
        let calls = calls.map(|(id, put)| pb::Call {
            id,
            kind: Some(call::Kind::Put(put)),
            max_reply_bytes: 0,
        });
        self.recorder.slow(true);
        session.send_calls(calls.collect()).await;
        session
    }

    /// Waits until the bulk table has at least `count` entries in the log, and returns how many it has.
    async fn wait_for_appended(&mut self, count: u64) -> u64 {
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            let appended = self.client.status().await.offset;
            if appended >= count {
                return appended;
            }
            assert!(Instant::now() < deadline, "only {appended} entries were appended");
        }
    }

    /// Checks that the window holds the bulk writes back, but not forever.
    async fn assert_bulk_is_held_back(&mut self) {
        let started = Instant::now();
        let before = self.client.status().await.offset;
        let mut session = self.send_bulk(None).await;
        self.wait_for_appended(before + BULK_WRITES).await;
        assert!(started.elapsed() >= STUCK_TIMEOUT, "{:?}", started.elapsed());
        self.recorder.slow(false);
        let answers = session.receive_answers(BULK_WRITES as usize).await;
        assert!(answers.iter().map(offset_of).eq(before + 1..=before + BULK_WRITES));
    }
}

fn small_put() -> pb::PutRequest {
    let target = Some(pb::Target {
        tid: SMALL_TID,
        pid: 0,
        epoch: 0,
        partition_num: 0,
        created: 0,
        signature: 0,
    });
    pb::PutRequest { target, ..put(vec![row("k", 1, "v")], (rand::random_range(1..u64::MAX), 1)) }
}

fn offset_of(answer: &pb::Answer) -> u64 {
    let Some(answer::Kind::Put(reply)) = &answer.kind else { panic!("{answer:?}") };
    assert_eq!(code_and_text(&reply.status), OK);
    reply.offset
}

#[tokio::test]
async fn a_small_write_overtakes_queued_bulk_writes() {
    let mut fixture = Fixture::start().await;
    fixture.create(SMALL_TID, &[1]).await;
    fixture.client.store("k", 1, "v").await;
    assert_eq!(code_and_text(&fixture.client.put(small_put()).await.status), OK);

    let mut session = fixture.send_bulk(Some(small_put())).await;
    fixture.wait_for_appended(2).await;
    fixture.recorder.slow(false);
    let answers = session.receive_answers(BULK_WRITES as usize + 1).await;
    let small = answers.iter().position(|answer| answer.id == BULK_WRITES).unwrap();
    assert!(small < BULK_WRITES as usize, "the small write was answered last");
    let bulk = answers.iter().filter(|answer| answer.id != BULK_WRITES);
    assert!(bulk.map(|answer| (answer.id, offset_of(answer))).eq((0..BULK_WRITES).zip(2..)));
}

#[tokio::test]
async fn bulk_writes_are_held_back_for_another_table_of_the_leader() {
    let mut fixture = Fixture::start().await;
    fixture.create(SMALL_TID, &[1]).await;
    fixture.client.store("k", 1, "v").await;
    assert_eq!(code_and_text(&fixture.client.put(small_put()).await.status), OK);
    fixture.assert_bulk_is_held_back().await;
}

#[tokio::test]
async fn bulk_writes_are_held_back_for_a_table_that_the_tablet_follows() {
    let mut fixture = Fixture::start().await;
    let other_home = TabletHome::new(&fixture.nameserver);
    let other = other_home.start().await;
    fixture.create(SMALL_TID, &[2, 1]).await;
    fixture.client.store("k", 1, "v").await;
    assert_eq!(code_and_text(&other.client().await.put(small_put()).await.status), OK);
    fixture.assert_bulk_is_held_back().await;
}

/// Repeats a put until it is rejected, and returns the error code.
async fn put_until_rejected(client: &mut Client, request: pb::PutRequest) -> Option<Code> {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let reply = client.put(request.clone()).await;
        match code_and_text(&reply.status) {
            OK => assert!(Instant::now() < deadline, "puts are still accepted"),
            (code, _) => return Code::from_number(code),
        }
    }
}

#[tokio::test]
async fn a_small_table_continues_above_the_memory_limit_within_an_allowance() {
    let (nameserver, _home, _running, mut client) =
        start_leader_with(table(1, 1), |config| config.max_memory = 100_000).await;
    nameserver.create(stela_proto::common::Table { tid: SMALL_TID, ..table(1, 1) }, &[1]);
    nameserver.elect(SMALL_TID, 1, &[1]);
    until("the small table serves", || nameserver.report(1, SMALL_TID, 0).serving).await;

    let rows = (1..=200).map(|time| row("k", time, "v")).collect();
    let large = put(rows, (0, 0));
    assert_eq!(put_until_rejected(&mut client, large.clone()).await, Some(Code::MemoryFull));
    assert_eq!(code_and_text(&client.put(small_put()).await.status), OK);

    let growing = pb::PutRequest { target: small_put().target, ..large };
    assert_eq!(put_until_rejected(&mut client, growing).await, Some(Code::MemoryFull));
    assert_eq!(code_and_text(&client.delete("k").await.status), OK);
}
