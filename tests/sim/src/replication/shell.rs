//! The critical sections of a simulated tablet. They provide the disk, clock and client I/O that [`stela_shard`] needs
//! to execute the decisions of the replica cores.

use stela_common::clock::{Millis, ms};
use stela_common::log::{AppendError, Appended, Position};
use stela_replica::message::{Conn, Input, Output, Timing, ToFollower, ToLeader, Write};
use stela_shard::batch::{self, PendingWork};
use stela_shard::host::{Host, TruncateError, WriteFailure};
use stela_shard::outputs::commit;
use stela_shard::replica::ApplyError;
use stela_shard::replica::ReadPosition;
use stela_shard::restart::{quarantine, resume_expired};
use stela_shard::shard::{Incoming, Shard};
use stela_shard::step::{self, step};
use stela_types::ids::{Offset, PartitionKey};
use stela_types::schema::Ack;

use super::client::{ClientOp, Outcome, Reply, Request};
use super::clock::MS;
use super::context::{Context, Event, TabletAction, trace};
use super::disk::{Disk, Entry, Record};
use super::fault::FaultEnd;
use super::mistake::ActiveMutations;
use super::oracle::ZonedWrite;
use super::point::Point;
use super::replica::{MakeCore, Outbox, ReceivedEntry, SimReplica, Waiter};
use super::tablet::{DirectoryFiles, Machine, Process, identity};

/// One critical section of a tablet process, with exclusive access to the process and its disk.
pub struct ShardContext<'a> {
    /// The index of the machine.
    pub node: usize,
    /// The state of the process.
    pub process: &'a mut Process,
    /// The shared state of the execution.
    pub context: &'a mut Context,
    pub(super) disk: &'a mut Disk,
    pub(super) directory: &'a mut DirectoryFiles,
    pub(super) make_core: MakeCore,
    pub(super) generation: u64,
    pub(super) now: Millis,
    pub(super) extra_sync_ms: u64,
    work: PendingWork<SimReplica>,
}

impl Machine {
    /// Runs `f` in a critical section, then flushes its writes and schedules the resulting sends and sync. Returns
    /// `None` if no process is running.
    pub fn with_process<R>(
        &mut self,
        context: &mut Context,
        f: impl FnOnce(&mut ShardContext<'_>) -> R,
    ) -> Option<R> {
        let now = self.clock.at(context.now);
        let mut shard_context = ShardContext {
            node: self.node,
            process: self.process.as_mut()?,
            context,
            disk: &mut self.disk,
            directory: &mut self.directory,
            make_core: self.make_core,
            generation: self.generation,
            now,
            extra_sync_ms: self.extra_sync_ms,
            work: PendingWork::default(),
        };
        let result = f(&mut shard_context);

        step::finish(&mut shard_context);
        shard_context.schedule_sends();
        shard_context.start_sync();
        if !shard_context.process.shard.behind.is_empty()
            && !shard_context.process.catch_up_scheduled
        {
            shard_context.process.catch_up_scheduled = true;
            shard_context.schedule_soon(TabletAction::CatchUp);
        }
        Some(result)
    }
}

impl Host for ShardContext<'_> {
    type Mutations = ActiveMutations;
    type Replica = SimReplica;

    fn shard(&mut self) -> &mut Shard<SimReplica> {
        &mut self.process.shard
    }

    fn work(&mut self) -> &mut PendingWork<SimReplica> {
        &mut self.work
    }

    fn now(&self) -> Millis {
        self.now
    }

    fn timing(&self) -> Timing {
        self.context.timeouts.timing
    }

    fn lease_until(&self) -> Millis {
        self.process.lease_until
    }

    fn append(
        &mut self,
        records: &[(PartitionKey, batch::Record<SimReplica>)],
    ) -> Result<Appended, AppendError> {
        // Occasionally only a prefix of the batch fits into one append, and the disk may fill up before the next
        // append.
        let split = self.context.random.chance(10);
        let count =
            if split { 1 + self.context.random.index(records.len()) } else { records.len() };
        let records = &records[..count];

        let batch: Vec<Record> =
            records.iter().map(|(key, record)| to_disk_record(*key, record)).collect();
        let Some(end) = self.disk.append(&batch) else {
            return Err(AppendError::Io(std::io::ErrorKind::StorageFull.into()));
        };

        if split && !self.context.healed && self.context.random.chance(100) {
            self.disk.full = true;
            let duration_ms = self.context.random.between(5, 500);
            self.context
                .schedule_after(duration_ms * MS, Event::Heal(FaultEnd::FullDisk(self.node)));
        }

        for record in &batch {
            self.check_appended_record(record);
        }
        for (_, record) in records {
            let point = match record {
                batch::Record::New { .. } => Point::Accepted,
                batch::Record::Received { .. } => Point::Stored,
                batch::Record::Epoch { leads: true, .. } => Point::Activated,
                batch::Record::Epoch { .. } => Point::Followed,
                batch::Record::Truncate { .. } | batch::Record::Purge => Point::Cut,
            };
            self.context.reached(point, self.node);
        }
        self.context.reached(Point::Appended, self.node);

        let end = Position(end as u64);
        Ok(Appended { positions: vec![end; count], end })
    }

    fn save_tail(&mut self, key: PartitionKey, to: Offset) -> Result<(), TruncateError> {
        self.disk.save_tail(key, to);
        let exposed = self
            .process
            .shard
            .partitions
            .get(&key)
            .map_or(Offset(0), |replica| replica.exposed_commit);
        let log = self.disk.written(key);
        self.context.oracle.check_truncation(self.node, key, to, exposed, log);
        self.context.coverage.truncated_entries += log.last().0.saturating_sub(to.0);
        Ok(())
    }

    fn truncated(&mut self, key: PartitionKey, to: Offset, _: Position) {
        let Some(replica) = self.process.shard.partitions.get_mut(&key) else { return };
        replica.truncated(to);
        replica.last = to;
        replica.exposed_commit = replica.exposed_commit.min(to);
        if to < replica.applied {
            replica.reload_entries(self.disk, key, to);
        }
    }

    fn purged(&mut self, _: PartitionKey, _: Position) {}

    fn apply(&mut self, key: PartitionKey) -> Result<(), ApplyError> {
        // Occasionally the entries cannot all be applied within one critical section.
        let late = self.context.random.chance(20);
        self.apply_entries(key, late)?;
        let Some(replica) = self.process.shard.partitions.get_mut(&key) else { return Ok(()) };

        // Entries that have become readable must match the agreed log, or extend it.
        let epoch = replica.core.epoch();
        let to = replica.visible_position().offset;
        if to > replica.exposed_commit {
            let log = self.disk.written(key);
            self.context.oracle.check_commit(
                self.node,
                (key, epoch),
                replica.exposed_commit,
                to,
                log,
            );
            replica.exposed_commit = to;
            self.context.reached(Point::Committed, self.node);
        }
        Ok(())
    }

    fn acknowledge(&mut self, key: PartitionKey, waiters: Vec<(Offset, Waiter)>) {
        let Some(replica) = self.process.shard.partitions.get(&key) else { return };
        let process = (self.node, self.process.incarnation);
        let epoch = replica.core.epoch();
        let unclean_elections = replica.uncleans;

        // Writes that the core released before a change of the options or the view are exempt from the new minimums.
        let min_insync = replica.min_insync();
        let members = replica.in_sync_count();
        let min_insync_met_at = replica.min_insync_met_at;
        let min_zones = replica.options.min_insync_zones;
        let zones_raised_at = replica.zones_raised_at;

        for (offset, waiter) in waiters {
            let Some(request) = waiter.request else { continue };
            if min_zones > 1 && offset > zones_raised_at {
                self.context.zoned_writes.push(ZonedWrite {
                    key,
                    offset,
                    id: waiter.id,
                    min_zones,
                });
            }

            if waiter.level == Ack::Leader {
                self.acknowledge_early(request, waiter, ReadPosition { unclean_elections, offset });
                continue;
            }

            if min_insync > members && offset > min_insync_met_at {
                self.context.oracle.report_violation(format_args!(
                    "{key}: {} acknowledges in epoch {epoch} with {members} in sync; {min_insync} are required (R36)",
                    self.node
                ));
            }

            self.context.oracle.check_acknowledgement(key, epoch, process, offset, waiter.id);
            self.context.splits.record_acknowledgement(request);
            self.reply_to_client(
                request,
                Outcome::Done(ReadPosition { unclean_elections, offset }),
            );
            self.context.reached(Point::Acknowledged, self.node);
        }
    }

    fn fail_waiters(&mut self, key: PartitionKey, waiters: Vec<Waiter>, reason: WriteFailure<'_>) {
        let hint = match reason {
            WriteFailure::NotWritten(_) => None,
            WriteFailure::NotLeading | WriteFailure::NoLease => self.process.leader_hint(key),
        };
        for request in waiters.into_iter().filter_map(|waiter| waiter.request) {
            self.reply_to_client(request, Outcome::Rejected(hint));
        }
    }

    fn on_output(&mut self, key: PartitionKey, output: &Output) {
        trace!(self.context, "{}: {key}: {output:?}", self.node);

        let point = match output {
            Output::SendFollower(_, ToFollower::Lead { .. }) => Point::Leads,
            Output::SendFollower(_, ToFollower::CommonPoint { .. }) => Point::Truncating,
            Output::SendFollower(..) => Point::SendsCommit,
            Output::SendLeader(_, ToLeader::Left { .. }) => Point::Leaves,
            Output::SendLeader(_, ToLeader::Hello { epoch, .. } | ToLeader::Ack { epoch, .. }) => {
                self.context.oracle.check_sent_epoch(self.node, key, *epoch);
                let is_hello = matches!(output, Output::SendLeader(_, ToLeader::Hello { .. }));
                if is_hello { Point::Joined } else { Point::Acks }
            }
            Output::Ship { .. } => Point::Shipping,
            Output::StopShip(_) => Point::ShippingEnds,
            Output::FetchSnapshot { .. } if self.disk.is_corrupt(key) => {
                return self.schedule_soon(TabletAction::ReplaceCorrupt(key));
            }
            Output::FetchSnapshot { .. } => {
                return self.context.oracle.report_violation(format_args!(
                    "{key}: the replica on {} requests a snapshot, although every log here is complete",
                    self.node
                ));
            }
            Output::Serving { epoch, .. } => {
                let log = self.disk.written(key);
                let exposed = self
                    .process
                    .shard
                    .partitions
                    .get(&key)
                    .map_or(Offset(0), |replica| replica.exposed_commit);
                self.context.oracle.check_commit(self.node, (key, *epoch), Offset(0), exposed, log);
                self.schedule_soon(TabletAction::RetryParkedReads);
                self.schedule_soon(TabletAction::Heartbeat);
                Point::Serving
            }
            Output::SteppedDown => {
                self.schedule_soon(TabletAction::Heartbeat);
                Point::Deposed
            }
            Output::FailWaiting => Point::GaveUp,
            Output::Surrendered(epoch) => {
                self.process.surrendered.insert(key, *epoch);
                self.schedule_soon(TabletAction::Heartbeat);
                Point::Surrendered
            }
            Output::Quarantined(reason) => {
                return self.context.oracle.report_violation(format_args!(
                    "{key}: the replica on {} is quarantined: {reason}",
                    self.node
                ));
            }
            _ => return,
        };

        self.context.reached(point, self.node);
    }

    fn changed(&mut self, key: PartitionKey) {
        let Some(replica) = self.process.shard.partitions.get_mut(&key) else { return };
        let commit = replica.core.commit();
        // The commit offset may decrease only after an election that is recorded as unclean (R16), or in a seed that
        // lacks the split point (S7).
        if commit < replica.exposed_commit
            && !replica.core.lacks_split_point()
            && self.context.oracle.unclean_elections(key) == 0
        {
            self.context.oracle.report_violation(format_args!(
                "{key}: the commit offset of {} went back from {} to {commit}",
                self.node, replica.exposed_commit
            ));
        }
    }

    fn on_corruption(&mut self, key: PartitionKey, reason: &str) {
        trace!(self.context, "{}: {key} is quarantined: {reason}", self.node);
        self.schedule_soon(TabletAction::Heartbeat);
    }

    fn restart(&mut self, key: PartitionKey, written: Write) -> bool {
        trace!(self.context, "{}: {key} is rebuilt from its log", self.node);
        let Some(options) = self.process.shard.partitions.get(&key).map(|replica| replica.options)
        else {
            return false;
        };

        let identity = identity(self.process, self.context, key, options);
        if let Some(replica) = self.process.shard.partitions.get_mut(&key) {
            replica.reset(self.make_core, identity, self.disk, written, self.now);
        }
        self.context.reached(Point::Suspended, self.node);
        true
    }

    fn close(&mut self, conn: Conn, _: Incoming<Outbox<stela_shard::outbox::LeaderOutbox>>) {
        self.context.break_connection(conn, false);
    }
}

/// Converts a record of a batch to its form on the simulated disk.
fn to_disk_record(key: PartitionKey, record: &batch::Record<SimReplica>) -> Record {
    match record {
        batch::Record::New { accepted, body: (id, change), .. } => {
            let entry =
                Entry { epoch: accepted.epoch, id: *id, commit: accepted.commit, change: *change };
            Record::Entry(key, accepted.offset, entry)
        }
        batch::Record::Received { entry: ReceivedEntry(offset, entry), .. } => {
            Record::Entry(key, *offset, *entry)
        }
        batch::Record::Epoch { epoch, .. } => Record::EpochStart(key, *epoch),
        batch::Record::Truncate { to, .. } => Record::Truncate(key, *to),
        batch::Record::Purge => Record::Purge(key),
    }
}

impl ShardContext<'_> {
    fn check_appended_record(&mut self, record: &Record) {
        if let Record::Entry(key, offset, entry) = record {
            let log = self.disk.written(*key);
            self.context.oracle.check_append(self.node, *key, *offset, *entry, log);
            self.context.check_row_owner(*key, *offset, *entry, log);
        }
    }

    /// Acknowledges an `ack=leader` write without waiting for the followers (R34). The write may be lost later but,
    /// like any entry, must not be discarded without a trace.
    fn acknowledge_early(&mut self, request: Request, waiter: Waiter, position: ReadPosition) {
        let Waiter { id, table_ack, .. } = waiter;
        let requested_ack =
            if let ClientOp::Put(_, requested_ack) = request.op { requested_ack } else { None };
        if requested_ack.unwrap_or(table_ack) == Ack::All {
            self.context.oracle.report_violation(format_args!(
                "{}: {} acknowledges write {id:?} alone, which all members must have (R34)",
                request.key, self.node
            ));
        }

        self.context.reached(Point::AcknowledgedEarly, self.node);
        self.reply_to_client(request, Outcome::Done(position));
    }

    /// Schedules an action of this process after a short random delay.
    pub(super) fn schedule_soon(&mut self, action: TabletAction) {
        let delay = self.context.scheduling_delay();
        self.context.schedule_after(delay, Event::Tablet(self.node, self.generation, action));
    }

    pub(super) fn reply_to_client(&mut self, request: Request, outcome: Outcome) {
        let delay = self.context.latency();
        let reply = Reply { request, outcome };
        self.context.schedule_after(delay, Event::ClientReply(request.client, reply));
    }

    /// Starts a sync of the written records, unless one is already running.
    fn start_sync(&mut self) {
        if self.process.syncing.is_some() || self.disk.synced() == self.disk.end() {
            return;
        }

        self.process.syncing = Some(self.disk.end());
        self.process.syncing_since = self.context.now;
        let max_delay = self.context.profile.max_sync_ms * MS;
        let delay = self.context.random.between(100, max_delay) + self.extra_sync_ms * MS;
        self.context
            .schedule_after(delay, Event::DiskSynced(self.node, self.generation, self.disk.end()));
    }

    /// Quarantines a replica that was found to be corrupt.
    pub fn quarantine(&mut self, key: PartitionKey) {
        quarantine(self, key, "its entries in the log are corrupt".to_owned());
    }

    /// Executes a scheduled action of the process.
    pub fn handle_action(&mut self, action: TabletAction) {
        match action {
            TabletAction::Tick => {
                let interval_ms = self.context.timeouts.tick_interval_ms;
                self.advance_splits();
                step::tick(self, ms(interval_ms));
                resume_expired(self);
                self.context.schedule_after(
                    interval_ms * MS,
                    Event::Tablet(self.node, self.generation, TabletAction::Tick),
                );
            }
            TabletAction::AcceptWrites => self.accept_queued_writes(),
            TabletAction::CatchUp => {
                self.process.catch_up_scheduled = false;
                for key in std::mem::take(&mut self.process.shard.behind) {
                    commit(self, key, Offset(0));
                }
            }
            TabletAction::Synced(to) => self.handle_synced(to),
            TabletAction::SendToFollower(conn) => self.send_to_follower(conn),
            TabletAction::SendToLeader(conn) => self.send_to_leader(conn),
            TabletAction::KeepAlive(conn) => self.keep_alive(conn),
            TabletAction::FlushCommits(conn) => self.set_commit_linger(conn, false),
            TabletAction::ConnectFollowers => self.connect_followers(),
            TabletAction::Dial(peer) => self.dial(peer),
            TabletAction::DialFailed(peer) => {
                self.process.dialing.remove(&peer);
                let delay = self.context.timeouts.retry_delay_ms * MS;
                self.context.schedule_after(
                    delay,
                    Event::Tablet(self.node, self.generation, TabletAction::Dial(peer)),
                );
            }
            TabletAction::ProposalResult(key, expected, in_sync, applied) => {
                let outcome = if applied { "applied" } else { "rejected" };
                trace!(
                    self.context,
                    "{}: {key}: the proposal on {expected} was {outcome}", self.node
                );
                step(self, key, Input::Verdict { expected, in_sync, applied }, &[]);
                self.context.reached(Point::Answered, self.node);
            }
            TabletAction::RetryParkedReads => self.retry_parked_reads(),
            TabletAction::ReplaceCorrupt(key) => self.replace_corrupt_replica(key),
            TabletAction::Seed(key) => self.seed(key),
            // `World` handles these actions, because they involve the nameservers.
            TabletAction::Register
            | TabletAction::Registered
            | TabletAction::RegistrationRejected
            | TabletAction::OpenHeartbeatStream
            | TabletAction::Heartbeat
            | TabletAction::HeartbeatStreamClosed(_) => {}
        }
    }

    fn handle_synced(&mut self, to: usize) {
        self.process.syncing = None;
        step::synced(self, Position(to as u64));

        // A deleted replica stays in the directory until its purge record is durable.
        self.directory
            .partitions
            .retain(|key, _| self.process.dropping.get(&key.tid).is_none_or(|end| *end > to));
        for (key, removal) in &mut self.process.removing {
            if removal.end.take_if(|end| *end <= to).is_some() {
                self.directory.partitions.remove(key);
            }
        }

        self.context.reached(Point::Synced, self.node);
    }
}
