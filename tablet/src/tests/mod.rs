//! A test harness that runs a tablet without networking.

mod crash;
mod define;
mod discard;
mod expiry;
mod expiry_rules;
#[path = "../../../tests/src/crash/image.rs"]
#[allow(dead_code, unreachable_pub, clippy::disallowed_methods)]
mod image;
mod install;
mod loading;
mod lost_found;
mod manual;
mod merge_now;
mod model;
mod pacing;
mod prune;
mod rejections;
pub(crate) mod released;
mod retain;
mod runs;
mod scrub;
mod snapshots;
mod split;
mod standby;
mod stop;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use stela_common::clock::Millis;
use stela_common::fs::Disk;
use stela_common::log::Position;
use stela_common::metrics::MetricsText;
use stela_engine::fixtures::schemaless_table;
use stela_engine::read::query::Range;
use stela_proto::tablet as pb;
use stela_shard::replica::Replica as _;
use stela_shard::restart::quarantine;
use stela_shard::step::step;
use stela_test_support::until_async as until;
use stela_types::ids::{
    Epoch, Incarnation, Offset, PartitionId, PartitionKey, TableId, TabletId, Version,
};
use stela_types::schema::{Table, Ttl};
use stela_types::wire::{Member, View};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::admission::Inbox;
use crate::admission::request::Request;
use crate::admission::waiters::Caller;
use crate::background::tick;
use crate::config::Config;
use crate::directory::files::Files;
use crate::nameserver::directives::NameserverUpdate;
use crate::nameserver::{assignments, drops, report};
use crate::node::Node;
use crate::replica::LocalReplica;
use crate::start::{self, Parts};
use crate::write;

const KEY: PartitionKey = PartitionKey { tid: TableId(7), pid: PartitionId(1) };
const ME: TabletId = TabletId(1);

fn config(dir: &Path) -> Config {
    let mut config = Config::new("127.0.0.1:1".into(), vec![], dir.to_owned(), "test".into());
    config.segment_bytes = 64 << 10;
    config.log_keep = 8 << 20;
    // Periodic tasks do not interfere.
    config.snapshots.check_interval = Duration::from_secs(3600);
    config
}

/// Opens the tablet in a directory, and starts none of its tasks.
fn open_on(disk: Disk, config: Config) -> Parts {
    let files = Files::new(disk.clone(), config.dir.clone());
    stela_common::fs::create_dir_all(&disk, config.dir.join("tables")).unwrap();
    let (parts, pending) = start::open(config, disk, files, CancellationToken::new()).unwrap();
    parts.maintenance.load(pending);
    parts.node.set_tablet_id(ME);
    // A tablet keeps its log until a nameserver has told it that there are no standby clusters.
    parts.node.cluster.standby.update(&stela_proto::heartbeat::HeartbeatDown::default()).unwrap();
    parts
}

/// A running tablet.
struct Running {
    parts: Parts,
}

impl std::ops::Deref for Running {
    type Target = Parts;

    fn deref(&self) -> &Parts {
        &self.parts
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.node.stop.cancel();
    }
}

fn row(key: &str, ts: u64, value: &[u8]) -> pb::Row {
    let dimensions = vec![pb::Dimension { index: 0, key: Bytes::copy_from_slice(key.as_bytes()) }];
    pb::Row { time: ts, dimensions, value: Bytes::copy_from_slice(value) }
}

impl Running {
    fn new(parts: Parts) -> Self {
        let Parts { node, admission, maintenance, utilization, applier, .. } = &parts;
        for at in 0..node.shard_count() {
            tokio::spawn(write::drain(node.clone(), admission.clone(), at));
            tokio::spawn(start::forward_sync_notifications(node.clone(), at));
            tokio::spawn(node.clone().run_deferred_work(at));
        }
        tokio::spawn(tick::tick(maintenance.clone(), admission.clone(), utilization.clone()));
        tokio::spawn(drops::run(applier.clone()));
        Self { parts }
    }

    fn on(disk: Disk, dir: &Path) -> Self {
        Self::new(open_on(disk, config(dir)))
    }

    /// Applies a view in which `leader` leads a partition of `table`.
    fn assign(&self, key: PartitionKey, epoch: u64, leader: TabletId, table: Table) {
        self.assign_in_sync(key, (epoch, epoch), &[leader], table);
    }

    /// Applies a view with the given version and in-sync set, whose first member is the leader.
    fn assign_in_sync(
        &self,
        key: PartitionKey,
        (epoch, version): (u64, u64),
        in_sync: &[TabletId],
        table: Table,
    ) {
        // Disable the check of a key's partition, so that tests can use any key.
        let table = Table { partition_num: 0, ..table };
        let mine = self.node.cluster.incarnation;
        let incarnation_of = |tablet| if tablet == ME { mine } else { Incarnation(9) };
        self.node.lease.extend(Millis::now().plus(Duration::from_secs(3600)));

        let member =
            |t: &TabletId| Member { tablet: *t, incarnation: incarnation_of(*t), untrusted: false };
        let mut replicas = in_sync.to_vec();
        replicas.retain(|t| *t != ME);
        replicas.insert(0, ME);
        let view = View {
            key,
            epoch: Epoch(epoch),
            version: Version(version),
            leader: in_sync[0],
            leader_incarnation: incarnation_of(in_sync[0]),
            in_sync: in_sync.iter().map(member).collect(),
            replicas,
            last_unclean: Epoch(0),
            uncleans: 0,
            surrendered: None,
            held: vec![],
            zones: Vec::new(),
            eligibility: Default::default(),
            split_points: Vec::new(),
            new_replicas: 0,
        };

        let update = NameserverUpdate {
            views: vec![(Arc::new(table), view)],
            ..NameserverUpdate::default()
        };
        assignments::apply(&self.applier, update).unwrap();
    }

    async fn lead(&self, key: PartitionKey, epoch: u64) {
        self.lead_table(key, epoch, schemaless_table()).await;
    }

    async fn lead_table(&self, key: PartitionKey, epoch: u64, table: Table) {
        self.assign(key, epoch, ME, table);
        let serves = |replica: &LocalReplica| replica.core.serving() && !replica.is_behind();
        until("it serves", || serves(&self.node.shard(key).partitions[&key])).await;
    }

    async fn submit(&self, request: Request) -> pb::PutReply {
        let (sender, receiver) = oneshot::channel();
        self.admission.inbox.offer(request, Caller::Unary(sender));
        receiver.await.unwrap()
    }

    async fn request(&self, key: PartitionKey, id: (u64, u64), rows: Vec<pb::Row>) -> u64 {
        let target = Some(pb::Target {
            tid: key.tid.0,
            pid: key.pid.0,
            epoch: 0,
            partition_num: 0,
            created: 0,
            signature: 0,
        });
        let put = pb::PutRequest { target, session: id.0, seq: id.1, rows, ..Default::default() };
        let reply = self.submit(Request::Put(put)).await;
        assert_eq!(reply.status.unwrap().code, 0);
        reply.offset
    }

    async fn put(&self, key: &str, ts: u64, value: &[u8]) -> u64 {
        self.request(KEY, (0, 0), vec![row(key, ts, value)]).await
    }

    async fn delete(&self, key: &str) {
        let target = Some(pb::Target {
            tid: KEY.tid.0,
            pid: KEY.pid.0,
            epoch: 0,
            partition_num: 0,
            created: 0,
            signature: 0,
        });
        let dimensions =
            vec![pb::Dimension { index: 0, key: Bytes::copy_from_slice(key.as_bytes()) }];
        let delete = pb::DeleteRequest { target, dimensions, ..Default::default() };
        assert_eq!(self.submit(Request::Delete(delete)).await.status.unwrap().code, 0);
    }

    /// Simulates a crash, and waits until no task uses the node.
    async fn kill(self) {
        let node = self.node.clone();
        drop(self);
        until("nobody has the node any more", || Arc::strong_count(&node) == 1).await;
    }

    /// Stops cleanly.
    async fn stop(self) {
        let node = self.node.clone();
        drop(self);
        until("nobody has the node any more", || Arc::strong_count(&node) == 1).await;
        start::close(&node);
    }
}

/// The readable rows and the state of a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
struct ObservedState {
    /// Each row's key, timestamp, and value length and checksum.
    rows: Vec<(String, u64, (usize, u32))>,
    last: Offset,
    applied: Offset,
    epochs: Vec<(Epoch, Offset)>,
    quarantine: Option<String>,
}

fn sum(value: &[u8]) -> (usize, u32) {
    (value.len(), crc32c::crc32c(value))
}

/// Applies the entire log and returns the state. After a start, a replica does not know how much is committed.
fn observe_all(node: &Node, keys: &[&str]) -> ObservedState {
    {
        let mut shard = node.shard(KEY);
        let replica = shard.partitions.get_mut(&KEY).unwrap();
        let last = replica.last();
        if replica.health.is_intact() {
            let deadline = Instant::now() + Duration::from_secs(3600);
            replica.advance_committed(last);
            replica.apply(&node.log, &node.splits, KEY, deadline).unwrap();
        }
    }
    observe(node, KEY, keys)
}

fn observe(node: &Node, key: PartitionKey, keys: &[&str]) -> ObservedState {
    let shard = node.shard(key);
    let replica = &shard.partitions[&key];
    let range = Range { bytes: usize::MAX / 8, ..Range::default() };
    let rows = keys.iter().flat_map(|key| {
        let rows = replica.store.scan(&node.log, 0, key.as_bytes(), range, 0).unwrap().rows;
        rows.into_iter().map(|(ts, value)| ((*key).to_owned(), ts, sum(&value)))
    });
    ObservedState {
        rows: rows.collect(),
        last: replica.last(),
        applied: replica.applied,
        epochs: replica.entries.epochs.iter().collect(),
        quarantine: replica.health.quarantine().map(Into::into),
    }
}

/// The files of a partition's snapshots.
fn snapshots(dir: &Path) -> Vec<PathBuf> {
    let of = dir.join("snapshots").join(KEY.to_string());
    if stela_common::fs::exists(&of) { stela_common::fs::read_dir(of).unwrap() } else { vec![] }
}

#[tokio::test]
async fn round_robin_batches_visit_every_replica() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    running.node.stop.cancel();
    for replicas in [0, 1, 2, 7, 8, 9, 23] {
        while running.node.keys().len() < replicas {
            let pid = PartitionId(u32::try_from(running.node.keys().len()).unwrap());
            running.assign(PartitionKey { pid, ..KEY }, 1, ME, schemaless_table());
        }
        for mut shard in running.node.shards() {
            let all: Vec<_> = shard.partitions.keys().copied().collect();
            for _ in 0..3 {
                let mut seen = Vec::new();
                while seen.len() < all.len() {
                    let part = shard.next_tick_slice(8);
                    assert!(!part.is_empty() && part.len() <= all.len().div_ceil(8));
                    seen.extend(part);
                }
                assert_eq!(seen, all);
            }
        }
    }
}

#[tokio::test]
async fn the_manual_has_every_metric() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::on(Disk::real(), dir.path());
    let mut text = MetricsText::for_request(&axum::http::HeaderMap::new());
    running.service().metrics(&mut text);
    let manual = include_str!("../../../docs/reference/metrics.md");
    assert_eq!(text.missing_in(manual, "stela_"), [""; 0], "in docs/reference/metrics.md");
    assert_eq!(text.missing_in("", "stela_tablet_rows"), ["stela_tablet_rows"]);
}
