//! A simulated tablet: a machine whose disk and clock outlive its process, and the state of the process.
//!
//! The process has the state that `stela-tablet` keeps under its lock, without tokio and sockets.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Deref, DerefMut};

use stela_common::clock::Millis;
use stela_common::log::Position;
use stela_meta_state::state::Partition;
use stela_replica::message::{Identity, Stored, Write};
use stela_replica::mutations::Mutations;
use stela_shard::core::Core;
use stela_shard::dedup::Dedup;
use stela_shard::outbox::{FollowerBox, LeaderBox};
use stela_shard::replica::RequestId;
use stela_shard::replica::{Queue, Received, Replica, Standing};
use stela_shard::shard::Shard;
use stela_types::ids::{Epoch, Incarnation, Offset, PartitionKey, TableId, TabletId};
use stela_types::schema::{Ack, Options};
use stela_types::wire::View;

use super::client::Request;
use super::clock::{Clock, Moment};
use super::context::Context;
use super::disk::{Disk, Entry, Id, Log};
use super::images::Image;
use super::pace::Pace;

/// The beginning of a read.
#[derive(Clone, Copy, Debug)]
pub struct Arrived {
    /// When, by this tablet's clock: permits that were asked for later count (R38).
    pub at: Millis,
    /// What the answer has to show at least.
    pub floor: Offset,
}

/// Messages for a stream.
#[derive(Default)]
pub struct Outbox<B> {
    /// The next one.
    pub next: B,
    /// The transport will fetch it.
    pub sending: bool,
}

impl<B> Queue<B> for Outbox<B> {
    fn fill(&mut self, add: impl FnOnce(&mut B)) {
        add(&mut self.next);
    }
}

/// A client request that waits for a write.
#[derive(Clone, Copy, Debug)]
pub struct Waiter {
    /// The request.
    pub request: Request,
    /// The write.
    pub id: Id,
    /// The replicas that must have the write (R34).
    pub level: Ack,
    /// The level of the table when it was admitted.
    pub table: Ack,
}

impl stela_shard::waiting::Waiter for Waiter {
    fn level(&self) -> Ack {
        self.level
    }
}

/// An entry as a follower receives it.
#[derive(Clone, Copy)]
pub struct Sent(pub Offset, pub Entry);

impl Received for Sent {
    fn offset(&self) -> Offset {
        self.0
    }

    fn epoch(&self) -> Epoch {
        self.1.epoch
    }

    fn request(&self) -> RequestId {
        RequestId { session: self.1.id.session, seq: self.1.id.seq }
    }
}

/// One replica in a process.
pub struct Copy {
    standing: Standing<Box<dyn Core>, Waiter>,
    /// The last entry in its log.
    pub last: Offset,
    /// The table's options.
    pub options: Options,
    /// The last entry that it has shown as committed.
    pub agreed: Offset,
}

impl Deref for Copy {
    type Target = Standing<Box<dyn Core>, Waiter>;

    fn deref(&self) -> &Self::Target {
        &self.standing
    }
}

impl DerefMut for Copy {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.standing
    }
}

impl Replica for Copy {
    type Core = Box<dyn Core>;
    type Waiter = Waiter;
    type Received = Sent;
    type Body = Id;
    type ToFollower = Outbox<FollowerBox>;
    type ToLeader = Outbox<LeaderBox>;

    fn last(&self) -> Offset {
        self.last
    }

    fn options(&self) -> Options {
        self.options
    }

    fn created_index(&self) -> u64 {
        0 // all know the same table
    }

    fn appended(&mut self, offset: Offset, _: Epoch, _: Position) {
        self.last = offset;
    }

    fn acts_in(&mut self, _: Epoch) {}
}

/// Builds a core from the state that a log holds. With or without mutations it is one type, so that the simulation is
/// compiled only once.
pub type MakeCore = fn(Identity, Stored, Millis) -> Box<dyn Core>;

/// [`MakeCore`] for one set of mutations.
pub fn make_core<V: Mutations + 'static>(
    identity: Identity,
    stored: Stored,
    now: Millis,
) -> Box<dyn Core> {
    Box::new(stela_replica::core::Replica::<V>::new(identity, stored, now))
}

/// One run of a tablet's process.
pub struct Process {
    /// The tablet id; 0 until the process is registered.
    pub tablet: TabletId,
    /// Its replicas know that id. They keep it when the process registers again.
    pub adopted: bool,
    /// The incarnation of this process.
    pub incarnation: Incarnation,
    /// Its replicas and streams, as the tablet has them.
    pub shard: Shard<Copy>,
    /// The registered incarnations of the other tablets.
    pub addresses: BTreeMap<usize, Incarnation>,
    /// Tablets to which a stream is being opened.
    pub dialing: BTreeSet<usize>,
    /// R17: the end of its lease.
    pub lease_until: Millis,
    /// It has applied the decisions up to this Raft index.
    pub known_index: u64,
    /// The end of the records that the running sync covers.
    pub syncing: Option<usize>,
    /// When that sync began.
    pub syncing_since: Moment,
    /// Writes that have arrived and are not admitted yet.
    pub inbox: Vec<Request>,
    /// Admitting them is scheduled.
    pub draining: bool,
    /// Applying what was left is scheduled.
    pub catching_up: bool,
    /// Reads that wait for a permit, with the time at which they fail.
    pub parked: Vec<(Request, Moment, Arrived)>,
    /// Checking them is scheduled.
    pub unparking: bool,
    /// The heartbeat stream.
    pub session: Option<u64>,
    /// When the last message arrived on it.
    pub heard: Moment,
    /// When the next heartbeat is due.
    pub beats_until: Moment,
    /// R12: the partitions that it surrendered, with the epoch.
    pub surrendered: BTreeMap<PartitionKey, Epoch>,
    /// Dropped tables, with the end of their purge records in the log (R37).
    pub dropping: BTreeMap<TableId, usize>,
    /// Removed replicas.
    pub removing: BTreeMap<PartitionKey, Removing>,
}

/// A replica that was removed from its partition.
#[derive(Clone, Copy, Debug)]
pub struct Removing {
    /// The index of the removal.
    pub removal: u64,
    /// The end of its purge record in the log; `None`: it is synced, and nothing of the replica is left.
    pub end: Option<usize>,
}

/// The small files in a tablet's directory beside the log. Each change is synced immediately.
#[derive(Clone, Debug)]
pub struct Fences {
    /// Incarnations that may be registered (R14).
    pub starts: Vec<Incarnation>,
    /// Every stop since the last registration was clean (R14). The last stop alone proves too little: a process may
    /// start after a power cut that lost the end of the log, and be stopped cleanly before it registers.
    pub clean: bool,
    /// The highest controller epoch seen (R20).
    pub controller: u64,
    /// The highest index of an applied decision (R20).
    pub decision: u64,
    /// The partitions on this tablet, with the options of their tables.
    pub held: BTreeMap<PartitionKey, Options>,
    /// The directory's id.
    pub directory: u64,
}

/// A machine.
pub struct Machine {
    /// The number of the machine.
    pub at: usize,
    /// The address of the tablet.
    pub endpoint: String,
    /// Its disk.
    pub disk: Disk,
    /// Its clock.
    pub clock: Clock,
    /// The small files beside the log.
    pub fences: Fences,
    /// The number of processes that were started so far.
    pub life: u64,
    /// The process, if one runs.
    pub process: Option<Process>,
    /// The process is paused until then.
    pub paused_until: Moment,
    /// The machine is suspended until then, including its disk.
    pub frozen_until: Moment,
    /// The number of boots.
    pub boot: u64,
    /// The last stop was clean.
    pub clean: bool,
    /// Written data was lost, and no incarnation has registered since.
    pub spoiled: bool,
    /// The partitions that were found damaged since the last registration.
    pub rotten: BTreeSet<PartitionKey>,
    /// How often written data was lost.
    pub losses: u64,
    /// Images of the disk: one from each start of a process, and others.
    pub images: VecDeque<Image>,
    /// Extra duration of a sync, in milliseconds.
    pub slow_ms: u64,
    /// A start is scheduled.
    pub starting: bool,
    /// Builds the cores of its replicas.
    pub make_core: MakeCore,
}

/// The id of the tablet on a machine.
pub fn id_of(at: usize) -> TabletId {
    TabletId(u32::try_from(at).unwrap_or(0) + 1)
}

/// The machine of a tablet id.
pub fn place_of(id: TabletId) -> usize {
    usize::try_from(id.0).unwrap_or(0).wrapping_sub(1)
}

impl Machine {
    /// A new machine, without a process.
    pub fn new(at: usize, context: &mut Context, make_core: MakeCore) -> Self {
        Self {
            at,
            endpoint: format!("tablet{at}"),
            disk: Disk::default(),
            clock: Clock::draw(&mut context.random),
            fences: Fences::empty(context),
            life: 0,
            process: None,
            paused_until: 0,
            frozen_until: 0,
            boot: 1,
            clean: true,
            spoiled: false,
            rotten: BTreeSet::new(),
            losses: 0,
            images: VecDeque::new(),
            slow_ms: 0,
            starting: false,
            make_core,
        }
    }

    /// The time on its clock.
    pub fn local(&self, context: &Context) -> Millis {
        self.clock.at(context.now)
    }

    /// Starts a process. It recovers its log, and every replica starts as a follower (R1).
    pub fn start(&mut self, context: &mut Context) {
        self.life += 1;
        (self.paused_until, self.frozen_until) = (0, 0);
        self.starting = false;
        let incarnation = Incarnation(context.number() << 20 | context.random.below(1 << 20));
        self.disk.recover();
        self.make_image();
        let now = self.local(context);
        self.fences.clean &= std::mem::take(&mut self.clean);
        let mut process = Process {
            tablet: TabletId(0),
            adopted: false,
            incarnation,
            shard: Shard::new(now),
            addresses: BTreeMap::new(),
            dialing: BTreeSet::new(),
            lease_until: Millis::default(),
            known_index: 0,
            syncing: None,
            syncing_since: 0,
            inbox: Vec::new(),
            draining: false,
            catching_up: false,
            parked: Vec::new(),
            unparking: false,
            session: None,
            heard: 0,
            beats_until: 0,
            surrendered: BTreeMap::new(),
            dropping: BTreeMap::new(),
            removing: BTreeMap::new(),
        };
        for (key, options) in &self.fences.held {
            let identity = identity(&process, context, *key, *options);
            let copy = Copy::load(self.make_core, identity, *options, &self.disk, now);
            process.shard.partitions.insert(*key, copy);
        }
        self.process = Some(process);
        if self.fences.starts.last() != Some(&incarnation) {
            self.fences.starts.push(incarnation);
        }
    }

    /// Loads the replicas of the partitions that the directory names.
    pub fn adopt(&mut self, context: &Context) {
        let now = self.local(context);
        let Some(process) = &mut self.process else { return };
        process.tablet = id_of(self.at);
        self.fences.starts = vec![process.incarnation];
        self.fences.clean = true;
        if std::mem::replace(&mut process.adopted, true) {
            return;
        }
        let keys: Vec<PartitionKey> = process.shard.partitions.keys().copied().collect();
        for key in keys {
            let Some(options) = process.shard.partitions.get(&key).map(|c| c.options) else {
                continue;
            };
            let identity = identity(process, context, key, options);
            if let Some(copy) = process.shard.partitions.get_mut(&key) {
                copy.reset(self.make_core, identity, &self.disk, Write(0), now);
            }
        }
    }

    /// The part of a partition's log that is as durable as the table requires.
    pub fn stable(&self, key: PartitionKey, partition: &Partition) -> &Log {
        if partition.may_lose_tail { self.disk.written(key) } else { self.disk.durable(key) }
    }

    /// Replaces the disk by an empty one.
    pub fn wipe(&mut self, context: &mut Context) {
        (self.disk, self.fences) = (Disk::default(), Fences::empty(context));
        self.images.clear();
    }

    /// Records that written data was lost.
    pub fn spoil(&mut self) {
        self.spoiled = true;
        self.losses += 1;
        self.boot += 1;
        self.clean = false;
    }
}

impl Fences {
    /// The files of a new directory.
    fn empty(context: &mut Context) -> Self {
        Self {
            starts: Vec::new(),
            clean: true,
            controller: 0,
            decision: 0,
            held: BTreeMap::new(),
            directory: context.number(),
        }
    }
}

/// The identity and settings of a replica's core.
pub fn identity(
    process: &Process,
    context: &Context,
    key: PartitionKey,
    options: Options,
) -> Identity {
    let Pace { timing, .. } = context.pace;
    Identity { key, tablet: process.tablet, incarnation: process.incarnation, options, timing }
}

impl Copy {
    /// Builds a replica from the log. Entries that are known to be committed are readable immediately, and where the
    /// leader alone acknowledges all are (R34).
    pub fn load(
        make: MakeCore,
        identity: Identity,
        options: Options,
        disk: &Disk,
        now: Millis,
    ) -> Self {
        let log = disk.written(identity.key);
        let damaged = disk.is_damaged(identity.key);
        let stored = Stored { damaged, ..log.stored() };
        let agreed = stored.commit;
        let damage = damaged.then(|| "its entries in the log are damaged".to_owned());
        let standing = Standing::new(make(identity.clone(), stored, now), damage);
        let mut copy = Self { standing, last: log.last(), options, agreed };
        copy.fill(disk, identity.key, if options.ack == Ack::Leader { copy.last } else { agreed });
        copy
    }

    /// Makes exactly the entries up to `to` readable, and collects the request ids of all.
    pub fn fill(&mut self, disk: &Disk, key: PartitionKey, to: Offset) {
        let mut dedup = Dedup::default();
        for (offset, entry) in disk.written(key).from(Offset(1)) {
            dedup.appended(offset, entry.id.session, entry.id.seq);
        }
        dedup.committed(to);
        (self.dedup, self.applied) = (dedup, to);
    }

    /// Whether it waits for its first copy, and so answers no reads: the others may have rows.
    pub fn awaits_copy(&self, tablet: TabletId) -> bool {
        let in_sync = |view: &View| view.in_sync.iter().any(|m| m.tablet == tablet && !m.untrusted);
        self.last == Offset(0) && !self.core.leads() && !self.core.view().is_some_and(in_sync)
    }

    /// Rebuilds the core from the log. `written` is the last write of the former core that is not synced yet.
    pub fn reset(
        &mut self,
        make: MakeCore,
        identity: Identity,
        disk: &Disk,
        written: Write,
        now: Millis,
    ) {
        let stored = Stored {
            commit: self.applied.min(self.core.commit()),
            damaged: !self.health.is_whole(),
            contradicted: self.health.aside_until(),
            written,
            ..disk.written(identity.key).stored()
        };
        self.agreed = stored.commit;
        self.core = make(identity, stored, now);
    }
}

impl Process {
    /// The machine of a partition's leader, as far as this tablet knows.
    pub fn leader_hint(&self, key: PartitionKey) -> Option<usize> {
        self.shard.partitions.get(&key).and_then(|c| c.core.leader()).map(|(id, _)| place_of(id))
    }

    /// The tablets to which this one needs a stream.
    pub fn followers_wanted(&self) -> BTreeSet<usize> {
        self.shard.followers_wanted().filter(|t| *t != self.tablet).map(place_of).collect()
    }
}
