//! Tests a disk with slow syncs: the tablet keeps sending heartbeats, and its leaders keep serving.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use stela_common::fs::{Disk, Handle, Hook, Op, SyncReason, Synced};
use stela_test_support::Poller;

use crate::cluster::*;
use crate::nameserver::FakeNameserver;

/// The lease duration, which is short so that a missed renewal shows quickly.
const LEASE_MS: u32 = 1500;

/// A disk hook that, while stuck, blocks the syncs of atomic file replacements. Log syncs are not affected.
#[derive(Default)]
struct SyncBlocker {
    stuck: Mutex<bool>,
    released: Condvar,
    /// The number of blocked syncs.
    waiting: Mutex<usize>,
}

impl SyncBlocker {
    fn set_stuck(&self, stuck: bool) {
        *self.stuck.lock() = stuck;
        self.released.notify_all();
    }
}

impl Hook for SyncBlocker {
    fn handle(&self) -> Handle {
        Handle(0)
    }

    fn run(&self, _: Op, operation: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        operation()
    }

    fn sync(
        &self,
        _: Synced,
        reason: SyncReason,
        operation: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        if reason == SyncReason::Replace {
            *self.waiting.lock() += 1;
            self.released.wait_while(&mut self.stuck.lock(), |stuck| *stuck);
            *self.waiting.lock() -= 1;
        }
        operation()
    }
}

/// Starts a leader with a short lease and stores one row.
async fn start_leader() -> (FakeNameserver, Arc<SyncBlocker>, TabletHome, RunningTablet, Client) {
    let nameserver = FakeNameserver::start().await;
    nameserver.state.lock().lease_ms = LEASE_MS;
    let home = TabletHome::new(&nameserver);
    let blocker = Arc::new(SyncBlocker::default());
    let running = home.start_on(Disk::with_hook(blocker.clone())).await;
    nameserver.create(table(1, 1), &[1]);
    nameserver.elect(TID, 1, &[1]);
    let mut client = running.client().await;
    client.store("k", 1, "v").await;
    (nameserver, blocker, home, running, client)
}

#[tokio::test]
async fn leases_and_reports_continue_while_new_table_files_sync() {
    const NEW_TID: u32 = 8;
    let (nameserver, blocker, _home, _running, mut client) = start_leader().await;

    blocker.set_stuck(true);
    nameserver.create(stela_proto::common::Table { tid: NEW_TID, ..table(1, 1) }, &[1]);
    nameserver.elect(NEW_TID, 1, &[1]);
    until("a sync is blocked", || *blocker.waiting.lock() > 0).await;

    // A leader without followers acknowledges only while it has a lease (R9).
    let end = Instant::now() + Duration::from_millis(u64::from(LEASE_MS) * 2);
    let mut last = 1;
    while Instant::now() < end {
        last += 1;
        let stored = client.put(put(vec![row("k", last, "v")], (0, 0))).await;
        assert_eq!(code_and_text(&stored.status), OK, "after {last} rows");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    until("the tablet reports the new rows", || nameserver.report(1, TID, 0).offset == last).await;
    assert_eq!(nameserver.report(1, NEW_TID, 0).epoch, 0, "the new table should still be blocked");

    blocker.set_stuck(false);
    until("the new table is served", || nameserver.report(1, NEW_TID, 0).serving).await;
}

/// A lease does not cover a partition for which the tablet has not yet applied a decision (R17).
#[tokio::test]
async fn replaced_leader_gets_no_lease_while_slow_disk_delays_decision() {
    let (nameserver, blocker, _home, _running, mut client) = start_leader().await;

    blocker.set_stuck(true);
    nameserver.change(|s| {
        let index = s.index;
        let (changed, partition) = s.partitions.get_mut(&(TID, 0)).unwrap();
        *changed = index;
        partition.version = index;
        partition.epoch = 2;
        partition.leader = 2;
        partition.leader_incarnation = 2;
    });
    until("a sync is blocked", || *blocker.waiting.lock() > 0).await;

    let poller = Poller::start(Duration::from_secs(20), Duration::from_millis(10));
    let mut ts = 1;
    while code_and_text(&client.put(put(vec![row("k", ts, "v")], (0, 0))).await.status) == OK {
        assert!(
            poller.next_attempt_async().await,
            "the old leader still acknowledges writes after being replaced"
        );
        ts += 1;
    }

    blocker.set_stuck(false);
}
