//! One heartbeat stream. Reports of the tablet are stored, decisions about it are pushed at once, and each heartbeat is
//! answered with a lease after a linearizable read that began when it had arrived (R17).
//!
//! **Invariants**
//! * A lease comes with all decisions about the tablet up to that read, or after them. While they take more than one
//!   message, heartbeats are received and the lease waits for the last message. A tablet that does not ask for a lease
//!   gets none, and counts as silent (R23).
//! * The stream ends when this nameserver is no longer the active controller, so a tablet with a stream is heard by the
//!   active controller.
//! * The queue for a tablet is bounded. A tablet that does not read loses its stream.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesOrdered;
use futures::{Stream, StreamExt};
use stela_common::clock::{Millis, wall_ms};
use stela_common::log::Position;
use stela_meta_state::apply::ACCESS;
use stela_meta_state::plan::{Drain, Report};
use stela_meta_state::state::State;
use stela_proto::heartbeat as pb;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, Incarnation, Offset, PartitionKey, TableId, TabletId, Version};
use stela_types::level::Level;
use stela_types::wire;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::failure_detector::StreamId;
use super::updates::{News, Told};
use super::volatile_state::VolatileState;
use super::{ActiveController, Control};

/// Heartbeats of one tablet that wait for their linearizable read.
const WAITING: usize = 64;
/// Messages that wait until the tablet reads them.
pub const UNREAD: usize = 8;
/// A tablet that does not read for this long loses its stream.
const READS: Duration = Duration::from_secs(2);
/// A tablet that gets several messages may take this long to carry one out before it reads the next: they bring new
/// tables, which it writes to disk.
const CARRIES_OUT: Duration = Duration::from_secs(10);

/// The deadline of a drain, ms (R12).
const DRAIN: u32 = 1_000;
/// At most this many drains are ordered at a time. The others follow when these leaders have surrendered.
const DRAINS: usize = 10_000;

/// The sender of the answers.
pub type Answers = mpsc::Sender<Result<pb::HeartbeatDown, tonic::Status>>;

/// Serves one stream until it ends.
pub async fn attend(
    control: Arc<Control>,
    mut said: impl Stream<Item = Result<pb::HeartbeatUp, tonic::Status>> + Unpin,
    answers: Answers,
) {
    let first = match tokio::time::timeout(READS, said.next()).await {
        Ok(Some(Ok(first))) => first,
        Ok(Some(Err(malformed))) => return complain(&answers, malformed).await,
        Ok(None) | Err(_) => return,
    };
    let visit = match Visit::open(&control, &first) {
        Ok(visit) => visit,
        Err(refusal) => return say(&answers, control.dismissal(&refusal)).await,
    };
    let (tablet, run, stream) = (visit.tablet, visit.run, visit.stream);
    let why = visit.go_on(first, said, &answers).await;
    if control.volatile.lock().detector.closed(tablet, stream) {
        control.suspect(tablet, run);
        control.signs.send_replace(());
    }
    if let Err(refusal) = why {
        say(&answers, control.dismissal(&refusal)).await;
    }
}

async fn say(answers: &Answers, down: pb::HeartbeatDown) {
    // A tablet that has gone or does not read misses this message.
    let _ = tokio::time::timeout(READS, answers.send(Ok(down))).await;
}

/// The last message, with an error, to a tablet whose heartbeat cannot be decoded.
async fn complain(answers: &Answers, status: tonic::Status) {
    let _ = tokio::time::timeout(READS, answers.send(Err(status))).await;
}

/// Waits until the tablet has read all messages, so that large ones do not pile up.
async fn all_read(answers: &Answers, deadline: Instant) -> Result<(), Refusal> {
    let all = answers.reserve_many(answers.max_capacity());
    match tokio::time::timeout_at(deadline, all).await {
        Ok(Ok(_)) => Ok(()),
        // The tablet has gone, which ends the stream.
        Ok(Err(_)) => std::future::pending().await,
        Err(_) => Err(unread()),
    }
}

fn unread() -> Refusal {
    Refusal::new(Code::Busy, "the tablet does not read what it is told")
}

/// The effects of a heartbeat, and the drains that a tablet is sent. Pure: the simulation calls the same code.
impl VolatileState {
    /// A stream opens with this heartbeat.
    ///
    /// # Errors
    /// Another run of the tablet is registered, or its version is too old for the format level in force.
    pub fn open(
        &mut self,
        state: &State,
        stream: StreamId,
        first: &pb::HeartbeatUp,
        now: Millis,
    ) -> Result<(), Refusal> {
        let (tablet, run) = (TabletId(first.tablet), Incarnation(first.incarnation));
        if state.tablets.get(&tablet).is_none_or(|t| t.incarnation != run || t.is_displaced()) {
            return Err(Refusal::new(
                Code::StaleEpoch,
                format!("tablet {tablet} is not registered as run {run}"),
            ));
        }
        let known = Level::of_message(first.level);
        if known < state.level {
            // The tablet learns the reason when it registers again.
            return Err(Refusal::new(Code::StaleEpoch, too_old(state.level, known)));
        }
        self.tells_version(tablet, run, known, &first.version);
        self.detector.opened(tablet, run, stream, now);
        Ok(())
    }

    /// A heartbeat arrives on an open stream. Returns whether the planner may have something to do.
    ///
    /// # Errors
    /// Another run of the tablet has registered meanwhile.
    pub fn hear(
        &mut self,
        state: &State,
        stream: StreamId,
        up: &pb::HeartbeatUp,
        now: Millis,
    ) -> Result<bool, Refusal> {
        let (tablet, run) = (TabletId(up.tablet), Incarnation(up.incarnation));
        if state.tablets.get(&tablet).is_none_or(|t| t.incarnation != run || t.is_displaced()) {
            return Err(Refusal::new(
                Code::StaleEpoch,
                "another run of this tablet has registered",
            ));
        }
        self.detector.confirmed(tablet, run, up.known_index);
        self.detector.progressed(tablet, run, up.progress, now);
        if up.ask_lease {
            self.detector.heard(tablet, stream, now);
        }
        let informed = self.carried_out(tablet, run, up.known_index);
        self.dropped(state, tablet, up.dropped.iter().map(|tid| TableId(*tid)));
        let removed = up.removed.iter();
        let removed = removed.map(|r| (PartitionKey::new(r.tid, r.pid), Version(r.removal)));
        self.removed(state, tablet, removed);
        self.logs.heard(tablet, run, Position(up.log_synced));
        let decisive = self.report(state, tablet, up.reports.iter().map(|r| report(run, r)));
        let slow = up.slow.iter().map(|id| TabletId(*id)).collect();
        let slow = self.set_slow(tablet, slow, now);
        let load = up.load.checked_sub(1);
        let loaded = load.is_some_and(|load| self.set_load(state, tablet, load, up.threads, now));
        Ok(self.logs.due(state, now).is_some() || decisive || informed || slow || loaded)
    }

    /// R12: the partitions that a tablet must surrender. Every message to it repeats them until they have another leader.
    #[must_use]
    pub fn drains_of(&self, tablet: TabletId) -> Vec<pb::Drain> {
        let drains = self.drains().filter(|d| d.leader == tablet).take(DRAINS);
        let order = |d: Drain| pb::Drain {
            tid: d.key.tid.0,
            pid: d.key.pid.0,
            epoch: d.epoch.0,
            deadline_ms: DRAIN,
        };
        drains.map(order).collect()
    }
}

/// The open stream of a registered run.
struct Visit {
    control: Arc<Control>,
    active: ActiveController,
    tablet: TabletId,
    run: Incarnation,
    stream: StreamId,
    told: Told,
    /// When the last message was sent.
    said: Instant,
    /// The last heartbeat that asks for a lease, is confirmed, and has not got one yet.
    asks: Option<u64>,
    /// The nameservers of which the tablet was told.
    nameservers: Vec<String>,
    /// What it was told of users.
    access: String,
}

impl Visit {
    /// The first heartbeat identifies the tablet and its run.
    fn open(control: &Arc<Control>, first: &pb::HeartbeatUp) -> Result<Self, Refusal> {
        control.same_cluster(&first.cluster)?;
        let endpoint = control.endpoint_of(TabletId(first.tablet));
        // Without a term it has heard nothing from this group, or runs an older version.
        if first.known_term != 0 {
            control.group.tablet_has(first.known_term, first.known_index, &endpoint);
        }
        let active = control.active.borrow().ok_or(Code::NotLeader)?;
        let (tablet, run) = (TabletId(first.tablet), Incarnation(first.incarnation));
        let stream = control.next_stream();
        control.note(|volatile, state| volatile.open(state, stream, first, Millis::now()))?;
        tracing::info!(%tablet, endpoint, "is heard");
        let told = Told::new(tablet, first.known_index, Level::of_message(first.level));
        let (control, said) = (control.clone(), Instant::now());
        let (nameservers, access) = (Vec::new(), String::new());
        Ok(Self {
            control,
            active,
            tablet,
            run,
            stream,
            told,
            said,
            asks: None,
            nameservers,
            access,
        })
    }

    /// Serves the stream until the tablet ends it (`Ok`), or it must be ended for a reason that the tablet is sent.
    async fn go_on(
        mut self,
        first: pb::HeartbeatUp,
        mut said: impl Stream<Item = Result<pb::HeartbeatUp, tonic::Status>> + Unpin,
        answers: &Answers,
    ) -> Result<(), Refusal> {
        let control = self.control.clone();
        let mut applied = control.group.store().watch();
        let mut active = control.active();
        let mut orders = control.orders.subscribe();
        self.still(*active.borrow_and_update())?;
        let mut reads = FuturesOrdered::new();
        let read = |up: &pb::HeartbeatUp| {
            let (group, sent) = (control.group.clone(), up.ask_lease.then_some(up.sent));
            async move { (sent, group.confirm().await.is_ok()) }
        };
        self.hear(&first)?;
        reads.push_back(read(&first));
        // Decisions about the tablet are sent before its first lease.
        let news = self.news();
        self.send(answers, news, None).await?;
        control.signs.send_replace(());
        loop {
            let goes_on = self.told.goes_on();
            tokio::select! {
                up = said.next(), if reads.len() < WAITING => {
                    let up = match up {
                        Some(Ok(up)) => up,
                        Some(Err(malformed)) => {
                            complain(answers, malformed).await;
                            return Ok(());
                        }
                        None => return Ok(()),
                    };
                    self.hear(&up)?;
                    reads.push_back(read(&up));
                }
                Some((sent, confirmed)) = reads.next(), if !reads.is_empty() => {
                    if confirmed {
                        self.asks = self.asks.max(sent);
                        if !goes_on {
                            self.answer(answers).await?;
                        }
                    }
                }
                read = all_read(answers, self.said + CARRIES_OUT), if goes_on => {
                    read?;
                    let news = self.news();
                    self.send(answers, news, None).await?;
                    if !self.told.goes_on() && self.asks.is_some() {
                        self.answer(answers).await?;
                    }
                }
                Ok(()) = applied.changed(), if !goes_on => {
                    let news = self.news();
                    if !news.is_empty() {
                        self.send(answers, news, None).await?;
                    }
                }
                Ok(()) = orders.changed(), if !goes_on => {
                    orders.borrow_and_update();
                    if !self.drains().is_empty() {
                        let news = self.news();
                        self.send(answers, news, None).await?;
                    }
                }
                _ = active.changed() => self.still(*active.borrow_and_update())?,
                () = answers.closed() => return Ok(()),
            }
        }
    }

    /// Checks that this nameserver is still the controller with which the stream began.
    fn still(&self, now: Option<ActiveController>) -> Result<(), Refusal> {
        if now == Some(self.active) { Ok(()) } else { Err(Code::NotLeader.into()) }
    }

    fn hear(&self, up: &pb::HeartbeatUp) -> Result<(), Refusal> {
        if (up.tablet, up.incarnation) != (self.tablet.0, self.run.0) {
            return Err(Refusal::new(Code::Malformed, "a stream speaks for one run of one tablet"));
        }
        let now = Millis::now();
        let hear = |volatile: &mut VolatileState, state: &State| {
            if up.wall != 0 {
                volatile.clocks.heard(self.tablet, up.wall, wall_ms(), now);
            }
            volatile.set_short(self.tablet, up.short);
            let ahead = volatile.clocks.wrong(self.tablet, now);
            volatile.hear(state, self.stream, up, now).map(|decisive| (decisive, ahead))
        };
        let (decisive, ahead) = self.control.note(hear)?;
        if let Some(ahead_ms) = ahead {
            let endpoint = self.control.endpoint_of(self.tablet);
            tracing::warn!(%endpoint, ahead_ms, "the clock of a tablet is wrong: no row expires by it");
        }
        if decisive {
            // A planned switch waits only for this, and the partition accepts no writes meanwhile (R12).
            self.control.signs.send_replace(());
        }
        Ok(())
    }

    fn drains(&self) -> Vec<pb::Drain> {
        self.control.volatile.lock().drains_of(self.tablet)
    }

    fn news(&mut self) -> News {
        let store = self.control.group.store();
        store.read(|state| self.told.news(state, store.changed_since(self.told.upto())))
    }

    /// News and lease are taken at the same moment. Which tablets are denied leases is forgotten when this nameserver
    /// stops being the active controller, so it grants none afterwards.
    fn news_with_lease(&mut self) -> (News, Option<Duration>) {
        let store = self.control.group.store();
        let volatile = self.control.volatile.lock();
        let is_active = *self.control.active.borrow() == Some(self.active);
        let now = Millis::now();
        store.read(|state| {
            let lease = volatile.lease(state, self.tablet, self.run, now).filter(|_| is_active);
            (self.told.news(state, store.changed_since(self.told.upto())), lease)
        })
    }

    /// Answers a heartbeat: the news, and the lease if no more news follows.
    async fn answer(&mut self, answers: &Answers) -> Result<(), Refusal> {
        let (news, lease) = self.news_with_lease();
        let asks = if news.more { None } else { self.asks.take() };
        self.send(answers, news, asks.zip(lease)).await
    }

    async fn send(
        &mut self,
        answers: &Answers,
        news: News,
        lease: Option<(u64, Duration)>,
    ) -> Result<(), Refusal> {
        if !news.is_empty() {
            let mut volatile = self.control.volatile.lock();
            volatile.detector.told(self.tablet, self.run, news.index, Millis::now());
        }
        self.said = Instant::now();
        let members = self.control.group.members().into_iter();
        let members: Vec<String> = members.map(|(_, endpoint)| endpoint).collect();
        let nameservers = if members == self.nameservers { Vec::new() } else { members.clone() };
        self.nameservers = members;
        let now = self.control.group.store().read(|state| {
            let set = state.config.get(ACCESS);
            let same = set.map_or("{}", |setting| setting.value.as_str()) == self.access;
            (!same).then(|| set.map_or_else(|| "{}".to_owned(), |setting| setting.value.clone()))
        });
        let access = now.unwrap_or_default();
        if !access.is_empty() {
            self.access.clone_from(&access);
        }
        let (lease_sent, length) = lease.unwrap_or_default();
        let down = pb::HeartbeatDown {
            controller_epoch: self.active.epoch,
            index: news.index,
            views: news.views,
            drops: news.drops,
            tablets: news.tablets,
            lease_sent,
            lease_ms: u32::try_from(length.as_millis()).unwrap_or(u32::MAX),
            status: wire::ok(),
            hint: String::new(),
            drains: self.drains(),
            nameservers,
            access,
            cluster_id: self.control.group.store().read(|state| state.cluster_id().to_owned()),
            level: self.control.group.store().read(|state| state.level).0,
            more: news.more,
            tables: news.tables,
            time: self.control.volatile.lock().clocks.time(wall_ms(), Millis::now()),
            term: self.control.group.store().last().map_or(0, |id| id.leader_id.term),
        };
        match tokio::time::timeout(READS, answers.send(Ok(down))).await {
            Ok(_) => Ok(()),
            Err(_) => Err(unread()),
        }
    }
}

impl Control {
    /// The last message of a stream: why it ends, and which nameserver leads.
    fn dismissal(&self, refusal: &Refusal) -> pb::HeartbeatDown {
        let hint = self.group.leadership().borrow().leader.clone().unwrap_or_default();
        pb::HeartbeatDown { status: wire::refused(refusal), hint, ..Default::default() }
    }

    /// Refuses a caller that belongs to another cluster.
    ///
    /// # Errors
    /// The caller belongs to another cluster.
    pub fn same_cluster(&self, asked: &str) -> Result<(), Refusal> {
        let ours = self.group.cluster();
        if asked == ours {
            return Ok(());
        }
        let own = self.group.endpoint();
        let text = format!(
            "nameserver {own} is of cluster '{ours}', not of '{asked}'; correct --nameservers or --cluster"
        );
        Err(Refusal::new(Code::WrongCluster, text))
    }
}

/// The message for a tablet whose version is too old.
#[must_use]
pub fn too_old(in_force: Level, known: Level) -> String {
    format!(
        "format level {in_force} is in force in the cluster, and this tablet's version knows up to {known}; start a newer version of it"
    )
}

/// A replica's report, converted for the planner.
fn report(run: Incarnation, r: &pb::ReplicaReport) -> (PartitionKey, Report) {
    let report = Report {
        incarnation: run,
        epoch: Epoch(r.epoch),
        leading: r.leading,
        serving: r.serving,
        waits_for_others: r.waits_for_others,
        quarantined: r.quarantined && !r.set_aside,
        set_aside: r.set_aside,
        loading: r.loading,
        surrendered: Epoch(r.surrendered),
        last_epoch: Epoch(r.last_epoch),
        offset: Offset(r.offset),
        commit: Offset(r.commit),
        commit_epoch: Epoch(r.commit_epoch),
        unproven: r.unproven,
        start: (r.leading && r.serving).then_some(r.epoch_start).flatten().map(Offset),
        records: r.record_cnt,
        keys: r.key_cnt,
        memory: r.memory,
        disk: r.disk,
    };
    (PartitionKey::new(r.tid, r.pid), report)
}

/// The report of a replica in a registration.
#[must_use]
pub fn inventory(run: Incarnation, i: &pb::Inventory) -> (PartitionKey, Report) {
    let report = Report {
        incarnation: run,
        last_epoch: Epoch(i.last_epoch),
        offset: Offset(i.last_offset),
        quarantined: i.damaged || i.loading,
        loading: i.loading,
        unproven: true,
        ..Report::default()
    };
    (PartitionKey::new(i.tid, i.pid), report)
}
