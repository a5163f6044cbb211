//! Serves the heartbeat stream of one tablet. The tablet's reports are stored, and decisions about it are pushed
//! immediately. Each heartbeat is answered with a lease after a linearizable read that started after the heartbeat
//! arrived (R17).
//!
//! **Invariants**
//! * A lease is sent with or after all decisions about the tablet up to that read. If the decisions span several
//!   messages, heartbeats are still received, but the lease waits for the last message. A tablet that does not request
//!   a lease gets none and counts as silent (R23).
//! * The stream ends when this nameserver stops being the active controller, so an open stream always leads to the
//!   active controller.
//! * Each tablet's send queue is bounded. A tablet that stops reading loses its stream.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesOrdered;
use futures::{Stream, StreamExt};
use stela_common::clock::{Millis, wall_ms};
use stela_common::log::Position;
use stela_meta_state::apply::ACCESS;
use stela_meta_state::observed::{Phase, Report};
use stela_meta_state::plan::{Drain, SplitPreparation};
use stela_meta_state::state::State;
use stela_proto::common::{ReadOnly, ReplicationRole};
use stela_proto::heartbeat as pb;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, Incarnation, Offset, PartitionKey, TableId, TabletId, Version};
use stela_types::level::Level;
use stela_types::locality::Locality;
use stela_types::wire;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::detectors::failure_detector::StreamId;
use super::updates::{TabletUpdate, UpdateTracker};
use super::volatile_state::VolatileState;
use super::{ActiveController, Control, standby};

/// The maximum number of heartbeats per tablet that wait for a linearizable read.
const MAX_PENDING_HEARTBEATS: usize = 64;
/// The maximum number of queued messages that the tablet has not read yet.
pub const SEND_QUEUE_CAPACITY: usize = 8;
/// How long to wait for a tablet's first heartbeat, or for it to read a message, before closing the stream.
const STREAM_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a tablet may take to apply one message of a multi-message update before reading the next. Such messages
/// carry new tables, which the tablet writes to disk.
const UPDATE_APPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The time that a leader gets to commit its log tail before surrendering (R12).
const DRAIN_DEADLINE_MS: u32 = 1_000;
/// The maximum number of drains per message. The rest follow once these leaders have surrendered.
const MAX_DRAINS: usize = 10_000;

/// The sending half of a heartbeat stream.
pub type HeartbeatSender = mpsc::Sender<Result<pb::HeartbeatDown, tonic::Status>>;

/// Serves one stream until it ends.
pub async fn serve_stream(
    control: Arc<Control>,
    mut heartbeats: impl Stream<Item = Result<pb::HeartbeatUp, tonic::Status>> + Unpin,
    sender: HeartbeatSender,
) {
    let first = match tokio::time::timeout(STREAM_TIMEOUT, heartbeats.next()).await {
        Ok(Some(Ok(first))) => first,
        Ok(Some(Err(malformed))) => return send_error(&sender, malformed).await,
        Ok(None) | Err(_) => return,
    };
    let session = match HeartbeatSession::open(&control, &first) {
        Ok(session) => session,
        Err(refusal) => return send_final(&sender, control.closing_message(&refusal)).await,
    };

    let HeartbeatSession { tablet, incarnation, stream, .. } = session;
    let outcome = session.serve(first, heartbeats, &sender).await;

    // The stream may have ended because the process has exited, which a probe detects before the lease expires (R18).
    if control.volatile.lock().detector.on_stream_closed(tablet, stream) {
        control.probe_suspect(tablet, incarnation);
        control.planner_wakeup.send_replace(());
    }
    if let Err(refusal) = outcome {
        send_final(&sender, control.closing_message(&refusal)).await;
    }
}

async fn send_final(sender: &HeartbeatSender, down: pb::HeartbeatDown) {
    // A tablet that has disconnected or stopped reading misses this message.
    let _ = tokio::time::timeout(STREAM_TIMEOUT, sender.send(Ok(down))).await;
}

/// Sends a final error to a tablet whose heartbeat cannot be decoded.
async fn send_error(sender: &HeartbeatSender, status: tonic::Status) {
    let _ = tokio::time::timeout(STREAM_TIMEOUT, sender.send(Err(status))).await;
}

/// Waits until the tablet has read all messages, so that large ones do not pile up.
async fn wait_until_drained(sender: &HeartbeatSender, deadline: Instant) -> Result<(), Refusal> {
    let entire_queue = sender.reserve_many(sender.max_capacity());
    match tokio::time::timeout_at(deadline, entire_queue).await {
        Ok(Ok(_)) => Ok(()),
        // The tablet has disconnected, and the caller ends the stream.
        Ok(Err(_)) => std::future::pending().await,
        Err(_) => Err(slow_reader_error()),
    }
}

fn slow_reader_error() -> Refusal {
    Refusal::new(Code::Busy, "the tablet does not read its heartbeat stream")
}

/// The effects of a heartbeat, and the drains sent to a tablet. These methods are pure, so that the simulation can run
/// the same code.
impl VolatileState {
    /// Opens a stream with its first heartbeat.
    ///
    /// # Errors
    /// Fails if another incarnation of the tablet is registered, or its version is too old for the active format level.
    pub fn open(
        &mut self,
        state: &State,
        stream: StreamId,
        first: &pb::HeartbeatUp,
        now: Millis,
    ) -> Result<(), Refusal> {
        let tablet = TabletId(first.tablet);
        let incarnation = Incarnation(first.incarnation);
        if !is_registered(state, tablet, incarnation) {
            return Err(Refusal::new(
                Code::StaleEpoch,
                format!("tablet {tablet} is not registered as run {incarnation}"),
            ));
        }

        let supported_level = Level::of_message(first.level);
        if supported_level < state.level {
            // The tablet learns the reason when it registers again.
            return Err(Refusal::new(
                Code::StaleEpoch,
                too_old_message(state.level, supported_level),
            ));
        }

        self.record_version(tablet, incarnation, supported_level, &first.version);
        self.detector.on_stream_opened(tablet, incarnation, stream, now);
        Ok(())
    }

    /// Processes a heartbeat on an open stream. Returns whether the planner may have work to do.
    ///
    /// # Errors
    /// Fails if another incarnation of the tablet has registered in the meantime.
    pub fn handle_heartbeat(
        &mut self,
        state: &State,
        stream: StreamId,
        heartbeat: &pb::HeartbeatUp,
        now: Millis,
    ) -> Result<bool, Refusal> {
        let tablet = TabletId(heartbeat.tablet);
        let incarnation = Incarnation(heartbeat.incarnation);
        if !is_registered(state, tablet, incarnation) {
            return Err(Refusal::new(
                Code::StaleEpoch,
                "another run of this tablet has registered",
            ));
        }

        self.detector.on_update_acked(tablet, incarnation, heartbeat.known_index);
        self.detector.on_update_progress(tablet, incarnation, heartbeat.progress, now);

        // A tablet that requests no lease counts as silent (R23).
        if heartbeat.ask_lease {
            self.detector.on_heartbeat(tablet, stream, now);
        }
        let affects_suspicion = self.suspicions.on_heartbeat(heartbeat, now);

        let has_awaited_index =
            self.record_applied_index(tablet, incarnation, heartbeat.known_index);
        self.record_dropped(state, tablet, heartbeat.dropped.iter().map(|tid| TableId(*tid)));
        let removed = heartbeat.removed.iter();
        let removed = removed
            .map(|replica| (PartitionKey::new(replica.tid, replica.pid), Version(replica.removal)));
        self.record_removed(state, tablet, removed);
        self.logs.record_position(tablet, incarnation, Position(heartbeat.log_synced));
        let has_decisive_report = self.report(
            state,
            tablet,
            heartbeat.reports.iter().map(|replica| report(incarnation, replica)),
        );

        let has_moved = match &heartbeat.locality {
            Some(locality) => {
                self.record_locality(tablet, incarnation, Locality::try_from(locality)?)
            }
            None => false,
        };
        let is_impaired = self.record_usage(heartbeat, now);
        let has_new_phase = self.record_phase(heartbeat);
        self.record_links(heartbeat, now);
        self.record_snapshots(heartbeat);

        Ok(self.logs.pending_command(state, now).is_some()
            || has_decisive_report
            || has_awaited_index
            || has_moved
            || is_impaired
            || has_new_phase
            || affects_suspicion)
    }

    /// Returns the partitions whose leadership a tablet must surrender (R12). Every message repeats them until they
    /// have another leader.
    #[must_use]
    pub fn drains_of(&self, tablet: TabletId) -> Vec<pb::Drain> {
        let drains = self.drains().filter(|drain| drain.leader == tablet).take(MAX_DRAINS);
        let encode = |drain: Drain| pb::Drain {
            tid: drain.key.tid.0,
            pid: drain.key.pid.0,
            epoch: drain.epoch.0,
            deadline_ms: DRAIN_DEADLINE_MS,
        };
        drains.map(encode).collect()
    }

    /// Returns the splits for which a tablet must prepare (S2). Every message repeats them as long as they apply.
    #[must_use]
    pub fn split_preparations_of(&self, tablet: TabletId) -> Vec<pb::PrepareSplit> {
        let orders = self.split_preparations.iter().filter(|order| order.tablet == tablet);
        let encode = |order: &SplitPreparation| pb::PrepareSplit {
            tid: order.key.tid.0,
            pid: order.key.pid.0,
            child: order.child.0,
        };
        orders.map(encode).collect()
    }
}

/// Returns whether this is the tablet's registered incarnation, and the tablet has not been displaced.
fn is_registered(state: &State, id: TabletId, incarnation: Incarnation) -> bool {
    state
        .tablets
        .get(&id)
        .is_some_and(|tablet| tablet.incarnation == incarnation && !tablet.is_displaced())
}

/// The open heartbeat stream of a registered incarnation.
struct HeartbeatSession {
    control: Arc<Control>,
    active: ActiveController,
    tablet: TabletId,
    incarnation: Incarnation,
    stream: StreamId,
    updates: UpdateTracker,
    /// When the last message was sent.
    last_sent: Instant,
    /// The send time of the latest lease request whose read is confirmed but which has not been answered yet.
    pending_lease_request: Option<u64>,
    /// The nameserver list last sent to the tablet.
    nameservers: Vec<String>,
    /// The access policy last sent to the tablet.
    access: String,
    /// The quota grants last sent to the tablet.
    quotas: Option<pb::QuotaGrants>,
    /// The cluster's role in replication that was last sent to the tablet.
    role: Option<ReplicationRole>,
    /// The read-only databases that were last sent to the tablet.
    read_only: Option<ReadOnly>,
    /// The primary's routes that were last sent to the tablet.
    sources: Option<Arc<pb::Sources>>,
}

impl HeartbeatSession {
    /// Opens a session from the first heartbeat, which identifies the tablet and its incarnation.
    fn open(control: &Arc<Control>, first: &pb::HeartbeatUp) -> Result<Self, Refusal> {
        control.check_cluster_name(&first.cluster)?;
        let endpoint = control.endpoint_of(TabletId(first.tablet));

        // A term of 0 means that the tablet has received nothing from this group, or runs an older version.
        if first.known_term != 0 {
            control.group.record_tablet_witness(first.known_term, first.known_index, &endpoint);
        }

        let active = control.active.borrow().ok_or(Code::NotLeader)?;
        let tablet = TabletId(first.tablet);
        let incarnation = Incarnation(first.incarnation);
        let stream = control.next_stream();
        control.update_volatile(|volatile, state| {
            volatile.open(state, stream, first, Millis::now())
        })?;
        tracing::info!(%tablet, endpoint, "heartbeat stream opened");

        Ok(Self {
            control: control.clone(),
            active,
            tablet,
            incarnation,
            stream,
            updates: UpdateTracker::new(tablet, first.known_index, Level::of_message(first.level)),
            last_sent: Instant::now(),
            pending_lease_request: None,
            nameservers: Vec::new(),
            access: String::new(),
            quotas: None,
            role: None,
            read_only: None,
            sources: None,
        })
    }

    /// Serves the stream until the tablet closes it (`Ok`), or until an error occurs that is then sent to the tablet.
    async fn serve(
        mut self,
        first: pb::HeartbeatUp,
        mut heartbeats: impl Stream<Item = Result<pb::HeartbeatUp, tonic::Status>> + Unpin,
        sender: &HeartbeatSender,
    ) -> Result<(), Refusal> {
        let control = self.control.clone();
        let mut applied = control.group.store().watch();
        let mut active = control.active();
        let mut drain_wakeup = control.drain_wakeup.subscribe();
        self.check_controller(*active.borrow_and_update())?;

        // Each heartbeat starts a linearizable read, which must succeed before its lease is granted (R17).
        let mut reads = FuturesOrdered::new();
        let start_read = |heartbeat: &pb::HeartbeatUp| {
            let group = control.group.clone();
            let sent = heartbeat.ask_lease.then_some(heartbeat.sent);
            async move { (sent, group.confirm().await.is_ok()) }
        };
        self.handle_heartbeat(&first)?;
        reads.push_back(start_read(&first));

        // Decisions about the tablet are sent before its first lease.
        self.send_next_update(sender).await?;
        control.planner_wakeup.send_replace(());

        loop {
            let has_more = self.updates.has_more();
            tokio::select! {
                heartbeat = heartbeats.next(), if reads.len() < MAX_PENDING_HEARTBEATS => {
                    let heartbeat = match heartbeat {
                        Some(Ok(heartbeat)) => heartbeat,
                        Some(Err(malformed)) => {
                            send_error(sender, malformed).await;
                            return Ok(());
                        }
                        None => return Ok(()),
                    };
                    self.handle_heartbeat(&heartbeat)?;
                    reads.push_back(start_read(&heartbeat));
                }
                Some((sent, confirmed)) = reads.next(), if !reads.is_empty() => {
                    if confirmed {
                        self.pending_lease_request = self.pending_lease_request.max(sent);
                        if !has_more {
                            self.answer(sender).await?;
                        }
                    }
                }
                drained = wait_until_drained(sender, self.last_sent + UPDATE_APPLY_TIMEOUT), if has_more => {
                    drained?;
                    self.continue_update(sender).await?;
                }
                Ok(()) = applied.changed(), if !has_more => self.send_changes(sender).await?,
                Ok(()) = drain_wakeup.changed(), if !has_more => {
                    drain_wakeup.borrow_and_update();
                    if !self.drains().is_empty() || !self.split_preparations().is_empty() {
                        self.send_next_update(sender).await?;
                    }
                }
                _ = active.changed() => self.check_controller(*active.borrow_and_update())?,
                () = sender.closed() => return Ok(()),
            }
        }
    }

    /// Sends the next update without a lease, even if it is empty.
    async fn send_next_update(&mut self, sender: &HeartbeatSender) -> Result<(), Refusal> {
        let update = self.next_update();
        self.send(sender, update, None).await
    }

    /// Sends the next message of a multi-message update. A pending lease request is answered after the last one.
    async fn continue_update(&mut self, sender: &HeartbeatSender) -> Result<(), Refusal> {
        self.send_next_update(sender).await?;
        if !self.updates.has_more() && self.pending_lease_request.is_some() {
            self.answer(sender).await?;
        }
        Ok(())
    }

    /// Sends newly applied metadata if it concerns the tablet.
    async fn send_changes(&mut self, sender: &HeartbeatSender) -> Result<(), Refusal> {
        let update = self.next_update();
        // Writes are paused until the tablets learn of a switchover's next step.
        let has_new_role =
            self.current_role() != self.role || self.current_read_only() != self.read_only;
        if !update.is_empty() || has_new_role {
            self.send(sender, update, None).await?;
        }
        Ok(())
    }

    /// Checks that the controller role under which the stream was opened is still active.
    fn check_controller(&self, current: Option<ActiveController>) -> Result<(), Refusal> {
        if current == Some(self.active) { Ok(()) } else { Err(Code::NotLeader.into()) }
    }

    fn handle_heartbeat(&self, heartbeat: &pb::HeartbeatUp) -> Result<(), Refusal> {
        if (heartbeat.tablet, heartbeat.incarnation) != (self.tablet.0, self.incarnation.0) {
            return Err(Refusal::new(
                Code::Malformed,
                "all heartbeats on a stream must come from the same tablet incarnation",
            ));
        }

        let now = Millis::now();
        let record = |volatile: &mut VolatileState, state: &State| {
            if heartbeat.wall != 0 {
                volatile.clocks.record_sample(self.tablet, heartbeat.wall, wall_ms(), now);
            }

            let skew = volatile.clocks.skew_to_report(self.tablet, now);
            volatile
                .handle_heartbeat(state, self.stream, heartbeat, now)
                .map(|is_decisive| (is_decisive, skew))
        };
        let (is_decisive, skew) = self.control.update_volatile(record)?;

        if let Some(reports) = &heartbeat.standby {
            self.control.record_standby_reports(self.tablet, reports);
        }
        if let Some(ahead_ms) = skew {
            let endpoint = self.control.endpoint_of(self.tablet);
            tracing::warn!(%endpoint, ahead_ms, "a tablet's clock is skewed; it is not used for row expiry");
        }
        if is_decisive {
            // A planned leader switch is waiting for this report, and the partition accepts no writes until then (R12).
            self.control.planner_wakeup.send_replace(());
        }
        Ok(())
    }

    fn current_role(&self) -> Option<ReplicationRole> {
        self.control.group.store().read(State::replication).as_ref().map(standby::wire::role)
    }

    fn current_read_only(&self) -> Option<ReadOnly> {
        self.control.group.store().read(State::read_only).map(Into::into)
    }

    fn drains(&self) -> Vec<pb::Drain> {
        self.control.volatile.lock().drains_of(self.tablet)
    }

    fn split_preparations(&self) -> Vec<pb::PrepareSplit> {
        self.control.volatile.lock().split_preparations_of(self.tablet)
    }

    fn next_update(&mut self) -> TabletUpdate {
        let store = self.control.group.store();
        store
            .read(|state| self.updates.next_update(state, store.changed_since(self.updates.upto())))
    }

    /// Computes the update and the lease atomically. The set of tablets that are denied leases is discarded with the
    /// controller role, so no lease is granted once the role has ended.
    fn next_update_with_lease(&mut self) -> (TabletUpdate, Option<Duration>) {
        let store = self.control.group.store();
        let volatile = self.control.volatile.lock();
        let is_active = *self.control.active.borrow() == Some(self.active);
        let now = Millis::now();

        store.read(|state| {
            let lease =
                volatile.lease(state, self.tablet, self.incarnation, now).filter(|_| is_active);
            (self.updates.next_update(state, store.changed_since(self.updates.upto())), lease)
        })
    }

    /// Replies to a heartbeat with the next update, and with the lease if no further update follows.
    async fn answer(&mut self, sender: &HeartbeatSender) -> Result<(), Refusal> {
        let (update, lease) = self.next_update_with_lease();
        let lease_request = if update.more { None } else { self.pending_lease_request.take() };
        self.send(sender, update, lease_request.zip(lease)).await
    }

    /// Sends an update. `lease` holds the send time of the tablet's request and the duration that is granted.
    async fn send(
        &mut self,
        sender: &HeartbeatSender,
        update: TabletUpdate,
        lease: Option<(u64, Duration)>,
    ) -> Result<(), Refusal> {
        if !update.is_empty() {
            let mut volatile = self.control.volatile.lock();
            volatile.detector.on_update_sent(
                self.tablet,
                self.incarnation,
                update.index,
                Millis::now(),
            );
        }
        self.last_sent = Instant::now();

        let message = self.build_message(update, lease);
        match tokio::time::timeout(STREAM_TIMEOUT, sender.send(Ok(message))).await {
            Ok(_) => Ok(()),
            Err(_) => Err(slow_reader_error()),
        }
    }

    /// Builds a message from an update, a lease and the settings that the tablet has not been sent yet.
    fn build_message(
        &mut self,
        update: TabletUpdate,
        lease: Option<(u64, Duration)>,
    ) -> pb::HeartbeatDown {
        let nameservers = self.take_changed_nameservers();
        let access = self.take_changed_access();
        let quotas = self.take_changed_quotas();

        let pending = |phase| self.control.volatile.lock().pending_partitions(self.tablet, phase);
        let joining = pending(Phase::Joining);
        let lifecycle = pb::Lifecycle {
            replicas_to_join: joining.map(|pending| pending.partitions),
            leaders_to_hand_over: pending(Phase::Stopping).map(|pending| pending.partitions),
            join_obstacle: joining.and_then(|pending| pending.obstacle).unwrap_or_default().into(),
        };

        self.role = self.current_role();
        self.read_only = self.current_read_only();
        let (sources, standbys_complete_until) = self.control.standby.for_tablets();
        let sources = self.take_changed_sources(sources);

        // The final expression holds the lock of the volatile state, which must be taken after that of the sites.
        let repairs = self.control.repair_orders();
        let (lease_sent, lease_duration) = lease.unwrap_or_default();
        pb::HeartbeatDown {
            controller_epoch: self.active.epoch,
            index: update.index,
            views: update.views,
            drops: update.drops,
            tablets: update.tablets,
            lease_sent,
            lease_ms: u32::try_from(lease_duration.as_millis()).unwrap_or(u32::MAX),
            status: wire::ok(),
            hint: String::new(),
            drains: self.drains(),
            split_preparations: self.split_preparations(),
            nameservers,
            access,
            cluster_id: self.control.group.store().read(|state| state.cluster_id().to_owned()),
            level: self.control.group.store().read(|state| state.level).0,
            more: update.more,
            tables: update.tables,
            time: self.control.volatile.lock().clocks.time(wall_ms(), Millis::now()),
            term: self.control.group.store().last().map_or(0, |id| id.leader_id.term),
            quotas,
            lifecycle: Some(lifecycle),
            role: self.role.clone(),
            read_only: self.read_only.clone(),
            sources: sources.as_deref().cloned(),
            standbys_complete_until,
            repairs,
        }
    }

    /// Returns the primary's routes and marks them as sent, unless the tablet has them already.
    fn take_changed_sources(
        &mut self,
        current: Option<Arc<pb::Sources>>,
    ) -> Option<Arc<pb::Sources>> {
        let current = current?;
        if self.sources.as_ref().is_some_and(|sent| Arc::ptr_eq(sent, &current)) {
            return None;
        }
        self.sources = Some(current.clone());
        Some(current)
    }

    /// Returns the nameservers and marks them as sent. The list is empty if the tablet has them already.
    fn take_changed_nameservers(&mut self) -> Vec<String> {
        let nameservers = self.control.nameservers();
        if nameservers == self.nameservers {
            return Vec::new();
        }
        self.nameservers.clone_from(&nameservers);
        nameservers
    }

    /// Returns the access policy and marks it as sent. The string is empty if the tablet has it already.
    fn take_changed_access(&mut self) -> String {
        let access = self.control.group.store().read(|state| {
            let policy = state.config.get(ACCESS).map_or("{}", |setting| setting.value.as_str());
            if policy == self.access { String::new() } else { policy.to_owned() }
        });

        if !access.is_empty() {
            self.access.clone_from(&access);
        }
        access
    }

    /// Returns the quota grants and marks them as sent, unless the tablet has them already.
    fn take_changed_quotas(&mut self) -> Option<pb::QuotaGrants> {
        let quotas = self.control.volatile.lock().quotas.grants(self.tablet);
        let quotas = quotas.filter(|grants| self.quotas.as_ref() != Some(grants));
        if quotas.is_some() {
            self.quotas.clone_from(&quotas);
        }
        quotas
    }
}

impl Control {
    /// Builds the final message of a stream, which carries the error and a leader hint.
    fn closing_message(&self, refusal: &Refusal) -> pb::HeartbeatDown {
        let hint = self.group.leader_hint();
        pb::HeartbeatDown { status: wire::refused(refusal), hint, ..Default::default() }
    }

    /// Checks that a caller belongs to this cluster.
    ///
    /// # Errors
    /// Returns `WrongCluster` if the cluster names differ.
    pub fn check_cluster_name(&self, name: &str) -> Result<(), Refusal> {
        let cluster = self.group.cluster();
        if name == cluster {
            return Ok(());
        }

        let endpoint = self.group.endpoint();
        let text = format!(
            "nameserver {endpoint} is of cluster '{cluster}', not of '{name}'; correct --nameservers or --cluster"
        );
        Err(Refusal::new(Code::WrongCluster, text))
    }
}

/// Returns the error message for a tablet whose version is too old.
#[must_use]
pub fn too_old_message(active: Level, supported: Level) -> String {
    format!(
        "format level {active} is active in the cluster, and this tablet's version knows up to {supported}; start a newer version of it"
    )
}

/// Converts a replica's report for the planner.
fn report(incarnation: Incarnation, replica: &pb::ReplicaReport) -> (PartitionKey, Report) {
    let is_serving_leader = replica.leading && replica.serving;
    let report = Report {
        incarnation,
        created_index: replica.created_index,
        epoch: Epoch(replica.epoch),
        leading: replica.leading,
        serving: replica.serving,
        waits_for_others: replica.waits_for_others,
        quarantined: replica.quarantined && !replica.set_aside,
        set_aside: replica.set_aside,
        loading: replica.loading,
        surrendered: Epoch(replica.surrendered),
        last_epoch: Epoch(replica.last_epoch),
        offset: Offset(replica.offset),
        commit: Offset(replica.commit),
        commit_epoch: Epoch(replica.commit_epoch),
        unproven: replica.unproven,
        start: if is_serving_leader { replica.epoch_start.map(Offset) } else { None },
        eligible_version: Version(replica.eligible_version),
        modulus: replica.modulus,
        prepared_child: replica.prepared_child,
        has_shared_runs: replica.has_shared_runs,
        records: replica.record_cnt,
        keys: replica.key_cnt,
        memory: replica.memory,
        disk: replica.disk,
        data_bytes: replica.data_bytes,
    };
    (PartitionKey::new(replica.tid, replica.pid), report)
}

/// Converts a replica's inventory entry in a registration into a report.
#[must_use]
pub fn inventory(incarnation: Incarnation, entry: &pb::Inventory) -> (PartitionKey, Report) {
    let report = Report {
        incarnation,
        created_index: entry.created_index,
        last_epoch: Epoch(entry.last_epoch),
        offset: Offset(entry.last_offset),
        quarantined: entry.damaged || entry.loading,
        loading: entry.loading,
        unproven: true,
        ..Report::default()
    };
    (PartitionKey::new(entry.tid, entry.pid), report)
}
