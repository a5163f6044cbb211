//! A simulated tablet. The disk and the clock belong to a [`Machine`] and survive restarts, while the volatile state
//! belongs to a [`Process`].
//!
//! A process holds the state that `stela-tablet` keeps under its lock, without tokio or sockets.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use stela_common::clock::Millis;
use stela_meta_state::state::Partition;
use stela_replica::message::{Identity, Write};
use stela_shard::shard::Shard;
use stela_types::ids::{Epoch, Incarnation, Offset, PartitionKey, TableId, TabletId};
use stela_types::schema::Options;

use super::client::Request;
use super::clock::{Clock, SimTime};
use super::context::Context;
use super::disk::{Disk, Log};
use super::replica::{MakeCore, SimReplica};
use super::split::parent_of;
use super::split::seeding::LocalSplits;
use super::stale_disks::DiskSnapshot;
use super::timing::Timeouts;

/// The state at the time a read arrived.
#[derive(Clone, Copy, Debug)]
pub struct ReadStart {
    /// The arrival time on this tablet's clock. With `read=confirm`, only permits requested after this time count
    /// (R38).
    pub at: Millis,
    /// The minimum offset that the read must return.
    pub floor: Offset,
}

/// The volatile state of one incarnation of a tablet.
pub struct Process {
    /// The tablet id, or 0 until the process is registered.
    pub tablet: TabletId,
    /// Whether the replica cores have been given the tablet id. They keep it if the process registers again.
    pub cores_have_id: bool,
    /// The incarnation of this process.
    pub incarnation: Incarnation,
    /// The replicas and replication streams, in the same structure that a real tablet uses.
    pub shard: Shard<SimReplica>,
    /// The registered incarnations of the other tablets.
    pub addresses: BTreeMap<usize, Incarnation>,
    /// The nodes to which a stream is being opened.
    pub dialing: BTreeSet<usize>,
    /// The time at which the tablet's lease expires (R17).
    pub lease_until: Millis,
    /// The Raft index up to which the process has applied the controller's decisions.
    pub known_index: u64,
    /// The log position that the running sync covers, if a sync is running.
    pub syncing: Option<usize>,
    /// The time at which the last sync started.
    pub syncing_since: SimTime,
    /// The writes that have arrived but have not been accepted yet.
    pub inbox: Vec<Request>,
    /// Whether accepting the writes in `inbox` is scheduled.
    pub accept_scheduled: bool,
    /// Whether applying the backlog of committed entries is scheduled.
    pub catch_up_scheduled: bool,
    /// The reads that are waiting for a permit, with their deadlines.
    pub parked: Vec<(Request, SimTime, ReadStart)>,
    /// Whether a retry of the parked reads is scheduled.
    pub read_retry_scheduled: bool,
    /// The id of the open heartbeat stream, if any.
    pub heartbeat_stream: Option<u64>,
    /// The time at which the heartbeat stream was opened or last delivered a message.
    pub last_received_at: SimTime,
    /// The time of the next periodic heartbeat.
    pub next_heartbeat_at: SimTime,
    /// The partitions whose leadership the process has surrendered in a planned switch, with the surrendered epoch
    /// (R12).
    pub surrendered: BTreeMap<PartitionKey, Epoch>,
    /// The dropped tables, each with the log position that must be synced before the drop is confirmed (R37).
    pub dropping: BTreeMap<TableId, usize>,
    /// The replicas that were removed from this tablet.
    pub removing: BTreeMap<PartitionKey, ReplicaRemoval>,
    /// The progress of partition splits.
    pub splits: LocalSplits,
}

/// The progress of deleting a replica that was removed from its partition.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaRemoval {
    /// The Raft index of the removal.
    pub removal: u64,
    /// The log position after the purge record. `None` once that record is synced and nothing of the replica is left.
    pub end: Option<usize>,
}

/// The small metadata files next to the log in a tablet's directory. Every change is synced immediately.
#[derive(Clone, Debug)]
pub struct DirectoryFiles {
    /// The last registered incarnation and all that have started since, any of which the nameservers may have on record
    /// (R14).
    pub starts: Vec<Incarnation>,
    /// Whether every stop since the last registration was clean (R14). The last stop alone is not enough, because a
    /// process may start after a power cut that lost the log tail and then stop cleanly before it registers.
    pub clean: bool,
    /// The highest controller epoch seen (R20).
    pub controller: u64,
    /// The highest Raft index of an applied decision (R20).
    pub decision: u64,
    /// The partitions on this tablet, with the options of their tables.
    pub partitions: BTreeMap<PartitionKey, Options>,
    /// The partition count in the permanent table's definition, or 0 if the tablet does not have it.
    pub partition_count: u32,
    /// The unique id of the directory.
    pub id: u64,
}

/// A machine that hosts one tablet.
pub struct Machine {
    /// The index of the machine.
    pub node: usize,
    /// The address of the tablet.
    pub endpoint: String,
    /// The machine's disk.
    pub disk: Disk,
    /// The machine's clock.
    pub clock: Clock,
    /// The metadata files next to the log.
    pub directory: DirectoryFiles,
    /// The number of processes started so far, which identifies the current process.
    pub generation: u64,
    /// The running process, if any.
    pub process: Option<Process>,
    /// The time until which the process is paused.
    pub paused_until: SimTime,
    /// The time until which the machine, including its disk, is suspended.
    pub frozen_until: SimTime,
    /// The number of boots.
    pub boot: u64,
    /// Whether the last stop was clean.
    pub clean: bool,
    /// Whether the machine has lost written data and no incarnation has registered since.
    pub lost_data: bool,
    /// The partitions that a running process has found corrupt.
    pub found_corrupt: BTreeSet<PartitionKey>,
    /// The children whose rows were lost before their seed, and have not been replicated again.
    pub lost_seeds: BTreeSet<PartitionKey>,
    /// The number of partitions with which the permanent table was created.
    pub initial_partitions: u32,
    /// The number of times that the machine has lost written data.
    pub losses: u64,
    /// The most recent disk snapshots, taken at each process start and by injected faults.
    pub snapshots: VecDeque<DiskSnapshot>,
    /// The synced contents of the disk before each fault that destroyed synced data. Only profiles with zones keep
    /// them.
    pub destroyed_disks: Vec<Disk>,
    /// The extra duration of each sync while the disk is slow, in milliseconds.
    pub extra_sync_ms: u64,
    /// Whether a process start is scheduled.
    pub start_scheduled: bool,
    /// Builds the cores of the machine's replicas.
    pub make_core: MakeCore,
}

/// Returns the id of the tablet on a node.
pub fn tablet_id_of(node: usize) -> TabletId {
    TabletId(u32::try_from(node).unwrap_or(0) + 1)
}

/// Returns the node that hosts a tablet.
pub fn node_of(id: TabletId) -> usize {
    usize::try_from(id.0).unwrap_or(0).wrapping_sub(1)
}

impl Machine {
    /// Creates a machine with an empty disk and no process.
    pub fn new(node: usize, context: &mut Context, make_core: MakeCore) -> Self {
        Self {
            node,
            endpoint: format!("tablet{node}"),
            disk: Disk::default(),
            clock: Clock::random(&mut context.random),
            directory: DirectoryFiles::empty(context),
            generation: 0,
            process: None,
            paused_until: 0,
            frozen_until: 0,
            boot: 1,
            clean: true,
            lost_data: false,
            found_corrupt: BTreeSet::new(),
            lost_seeds: BTreeSet::new(),
            initial_partitions: context.profile.partitions,
            losses: 0,
            snapshots: VecDeque::new(),
            destroyed_disks: Vec::new(),
            extra_sync_ms: 0,
            start_scheduled: false,
            make_core,
        }
    }

    /// Returns the current time on the machine's clock.
    pub fn local_time(&self, context: &Context) -> Millis {
        self.clock.at(context.now)
    }

    /// Starts a process, which recovers the log and loads every replica as a follower (R1).
    pub fn start(&mut self, context: &mut Context) {
        self.generation += 1;
        self.paused_until = 0;
        self.frozen_until = 0;
        self.start_scheduled = false;
        let incarnation = Incarnation(context.next_id() << 20 | context.random.below(1 << 20));

        // The snapshot does not list the new incarnation yet, so `Fault::RollBack` can restore it later.
        self.disk.recover();
        self.take_snapshot();
        let now = self.local_time(context);
        self.directory.clean &= std::mem::take(&mut self.clean);

        let mut process = Process {
            tablet: TabletId(0),
            cores_have_id: false,
            incarnation,
            shard: Shard::new(now),
            addresses: BTreeMap::new(),
            dialing: BTreeSet::new(),
            lease_until: Millis::default(),
            known_index: 0,
            syncing: None,
            syncing_since: 0,
            inbox: Vec::new(),
            accept_scheduled: false,
            catch_up_scheduled: false,
            parked: Vec::new(),
            read_retry_scheduled: false,
            heartbeat_stream: None,
            last_received_at: 0,
            next_heartbeat_at: 0,
            surrendered: BTreeMap::new(),
            dropping: BTreeMap::new(),
            removing: BTreeMap::new(),
            splits: LocalSplits::default(),
        };

        for (key, options) in &self.directory.partitions {
            let identity = identity(&process, context, *key, *options);
            let replica = SimReplica::load(self.make_core, identity, *options, &self.disk, now);
            process.shard.partitions.insert(*key, replica);
        }
        self.process = Some(process);

        if self.directory.starts.last() != Some(&incarnation) {
            self.directory.starts.push(incarnation);
        }
    }

    /// Records a successful registration. On the first one, rebuilds the replica cores so that they know the tablet id.
    pub fn complete_registration(&mut self, context: &Context) {
        let now = self.local_time(context);
        let Some(process) = &mut self.process else { return };
        process.tablet = tablet_id_of(self.node);
        self.directory.starts = vec![process.incarnation];
        self.directory.clean = true;

        if std::mem::replace(&mut process.cores_have_id, true) {
            return;
        }
        let keys: Vec<PartitionKey> = process.shard.partitions.keys().copied().collect();
        for key in keys {
            let Some(options) = process.shard.partitions.get(&key).map(|replica| replica.options)
            else {
                continue;
            };
            let identity = identity(process, context, key, options);
            if let Some(replica) = process.shard.partitions.get_mut(&key) {
                replica.reset(self.make_core, identity, &self.disk, Write(0), now);
            }
        }
    }

    /// Returns the partition whose log has the entries of `key`. For an unseeded child, that is an ancestor.
    pub fn source_of(&self, key: PartitionKey) -> PartitionKey {
        match parent_of(key, self.initial_partitions) {
            Some(parent) if !self.directory.partitions.contains_key(&key) => self.source_of(parent),
            _ => key,
        }
    }

    /// Returns the part of a partition's log that is as durable as the table requires.
    pub fn stable_log(&self, key: PartitionKey, partition: &Partition) -> &Log {
        let key = self.source_of(key);
        if partition.may_lose_tail { self.disk.written(key) } else { self.disk.durable(key) }
    }

    /// Replaces the disk with an empty one.
    pub fn wipe(&mut self, context: &mut Context) {
        self.disk = Disk::default();
        self.directory = DirectoryFiles::empty(context);
        self.snapshots.clear();
    }

    /// Records that written data was lost.
    pub fn record_data_loss(&mut self) {
        self.lost_data = true;
        self.losses += 1;
        self.boot += 1;
        self.clean = false;
    }
}

impl DirectoryFiles {
    /// Creates the files of a new directory.
    fn empty(context: &mut Context) -> Self {
        Self {
            starts: Vec::new(),
            clean: true,
            controller: 0,
            decision: 0,
            partitions: BTreeMap::new(),
            partition_count: 0,
            id: context.next_id(),
        }
    }
}

/// Returns the identity and settings for a replica's core.
pub fn identity(
    process: &Process,
    context: &Context,
    key: PartitionKey,
    options: Options,
) -> Identity {
    let Timeouts { timing, .. } = context.timeouts;
    Identity {
        key,
        tablet: process.tablet,
        incarnation: process.incarnation,
        options,
        timing,
        creation_time: std::time::Duration::ZERO,
    }
}

impl Process {
    /// Returns the node of a partition's leader, as far as this tablet knows.
    pub fn leader_hint(&self, key: PartitionKey) -> Option<usize> {
        self.shard
            .partitions
            .get(&key)
            .and_then(|replica| replica.core.leader())
            .map(|(id, _)| node_of(id))
    }

    /// Returns the nodes to which this tablet needs a replication stream.
    pub fn followers_wanted(&self) -> BTreeSet<usize> {
        self.shard.followers_wanted().filter(|tablet| *tablet != self.tablet).map(node_of).collect()
    }
}
