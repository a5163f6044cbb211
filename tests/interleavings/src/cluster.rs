//! Connects the tablets and the nameservers, and writes a transcript of what they do.
//!
//! Messages and syncs take no time unless a script holds them back. Heartbeats, leases and read permits are exchanged at
//! every step on the routes that are not cut, and do not appear in the transcript.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use stela_meta_state::command::{ChangeInSync, Command};
use stela_meta_state::plan;
use stela_replica::core::Env;
use stela_replica::message::{Conn, Input, Output, Timing, ToFollower};
use stela_replica::mutations::NoMutations;
use stela_types::clock::{Millis, ms};
use stela_types::ids::{Epoch, Offset, TabletId, Version};
use stela_types::level::Level;
use stela_types::schema::{Ack, Options, Table};

use crate::meta::{KEY, LEASE, Meta};
use crate::tablet::{Entry, Process, Tablet};
use crate::text;

const TICK_INTERVAL: Duration = ms(50);
/// The time that a leader gets to surrender.
const DRAIN_TIMEOUT: Duration = ms(1000);
/// A cluster that is still busy after this many rounds without time passing is in a loop.
const MAX_ROUNDS: usize = 200;

/// A server in a script.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Node {
    Meta,
    Tablet(TabletId),
}

impl Node {
    pub fn tablet(self) -> TabletId {
        let Self::Tablet(id) = self else { panic!("this command needs a tablet") };
        id
    }
}

impl FromStr for Node {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match name.strip_prefix('t').map(str::parse) {
            Some(Ok(id)) => Ok(Self::Tablet(TabletId(id))),
            _ if name == "meta" => Ok(Self::Meta),
            _ => Err(format!("{name} is not a server: use meta, t1, t2 and so on")),
        }
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Meta => f.write_str("meta"),
            Self::Tablet(id) => write!(f, "t{id}"),
        }
    }
}

/// A message between two servers.
#[derive(Clone)]
struct Message {
    from: Node,
    to: Node,
    /// The connection between tablets, with which the message is lost.
    conn: Option<Conn>,
    body: Body,
}

#[derive(Clone)]
enum Body {
    /// An input of a replica, with the entries that it carries.
    Input(Input, Vec<Entry>),
    Command(Command),
}

/// A replication stream.
struct Connection {
    leader: TabletId,
    follower: TabletId,
    /// The last entry that has been shipped, while shipping is on.
    shipped: Option<Offset>,
}

/// The servers and the network of one script.
pub struct Cluster {
    pub meta: Meta,
    /// The routes on which messages are held back.
    pub cuts: BTreeSet<(Node, Node)>,
    tablets: BTreeMap<TabletId, Tablet>,
    connections: BTreeMap<Conn, Connection>,
    last_conn: u64,
    in_flight: VecDeque<Message>,
    delivered: Vec<Message>,
    /// The version of the last view that was sent to each process.
    sent_views: BTreeMap<TabletId, Version>,
    /// The epochs whose leader has been asked to surrender.
    drained: BTreeSet<Epoch>,
    /// The entries that have been acknowledged to a client since the last unclean election.
    acknowledged: Vec<Entry>,
    now: Millis,
    transcript: Vec<String>,
}

impl Cluster {
    /// Registers the tablets, and creates a partition that has a replica on each.
    pub fn new(tablet_count: u32, options: Options) -> Self {
        let ids: Vec<TabletId> = (1..=tablet_count).map(TabletId).collect();
        let mut cluster = Self {
            meta: Meta::default(),
            cuts: BTreeSet::new(),
            tablets: ids.iter().map(|id| (*id, Tablet::new(*id))).collect(),
            connections: BTreeMap::new(),
            last_conn: 0,
            in_flight: VecDeque::new(),
            delivered: Vec::new(),
            sent_views: BTreeMap::new(),
            drained: BTreeSet::new(),
            acknowledged: Vec::new(),
            now: Millis(1_000_000),
            transcript: Vec::new(),
        };

        let Self { meta, tablets, now, .. } = &mut cluster;
        meta.apply(Command::Bootstrap { cluster: "script".into() }, *now);
        meta.apply(Command::SetLevel { level: Level::KNOWN }, *now);
        for tablet in tablets.values_mut() {
            tablet.start(options, *now);
            meta.apply(Command::Register(tablet.registration()), *now);
            tablet.process.as_mut().expect("it has just started").is_registered = true;
        }

        // The first leader must not have to wait for permits of earlier processes, and no tablet has just returned.
        *now = now.plus(ms(10_000));
        let table = Table { options, ..Table::new("t", 1, tablet_count) };
        let reply = meta.apply(Command::CreateTable { table, placement: vec![ids] }, *now);
        assert_eq!(reply.refusal(), None);
        cluster.tick();
        cluster
    }

    pub fn tablet(&mut self, id: TabletId) -> &mut Tablet {
        self.tablets.get_mut(&id).expect("the cluster has no such tablet")
    }

    fn process(&mut self, id: TabletId) -> Option<&mut Process> {
        self.tablet(id).process.as_mut()
    }

    /// Returns both directions between `node` and `others`, or between it and all servers if there are no others.
    pub fn routes(&self, node: Node, others: &[Node]) -> Vec<(Node, Node)> {
        let all = self.tablets.keys().map(|id| Node::Tablet(*id)).chain([Node::Meta]);
        let others = all.filter(|other| others.is_empty() || others.contains(other));
        others.flat_map(|other| [(node, other), (other, node)]).collect()
    }

    fn is_linked(&self, a: Node, b: Node) -> bool {
        !self.cuts.contains(&(a, b)) && !self.cuts.contains(&(b, a))
    }

    fn note(&mut self, line: impl fmt::Display) {
        self.transcript.push(line.to_string());
    }

    pub fn take_transcript(&mut self) -> String {
        self.transcript.drain(..).map(|line| line + "\n").collect()
    }

    pub fn show_status(&mut self) {
        let view = self.meta.state.view(KEY).expect("the partition exists");
        self.note(format!("meta {}", text::view(&view)));
        for (_, reason) in plan::obstacles(&self.meta.state, &self.meta.observed) {
            self.note(format!("meta: the partition is not served: {reason}"));
        }
        self.transcript.extend(self.tablets.values().map(text::tablet));
    }

    pub fn put(&mut self, id: TabletId, level: Ack) {
        let now = self.now;
        let process = self.process(id).expect("the tablet is stopped");
        match process.core.accept_write(level, now) {
            Err(refusal) => self.note(format!("t{id} rejects the write: {refusal:?}")),
            Ok(accepted) => {
                process.unsynced = Some(accepted.write);
                let entry = Entry { epoch: accepted.epoch, commit: accepted.commit };
                self.tablet(id).written.entries.push(entry);
                self.note(format!("t{id} appends [{}@{}]", accepted.offset, accepted.epoch));
            }
        }

        if level == Ack::Leader {
            self.sync(id);
            let offset = self.process(id).and_then(|process| process.core.leader_ack_offset(now));
            self.transcript.extend(offset.map(|to| format!("t{id} acknowledges {to} alone")));
        }
    }

    /// Reads from a tablet, and checks that the result has every acknowledged write.
    pub fn read(&mut self, id: TabletId) {
        let tablet = &self.tablets[&id];
        let process = tablet.process.as_ref().expect("the tablet is stopped");
        if let Err(refusal) = process.core.may_read(self.now, self.now, &process.env()) {
            return self.note(format!("t{id} rejects the read: {refusal:?}"));
        }

        let end = match self.meta.options().ack {
            Ack::Leader => process.core.last(),
            _ => process.core.commit(),
        };
        let visible = &tablet.written.entries[..end.0 as usize];
        assert!(visible.starts_with(&self.acknowledged), "t{id} misses an acknowledged write");

        let entries = (1..).map(Offset).zip(visible.iter().map(|entry| entry.epoch));
        self.note(format!("t{id} returns {}", text::entries(entries)));
    }

    pub fn start(&mut self, id: TabletId) {
        let options = self.meta.options();
        let now = self.now;
        let tablet = self.tablet(id);
        tablet.start(options, now);

        let registration = Command::Register(tablet.registration());
        self.send(Node::Tablet(id), Node::Meta, None, Body::Command(registration));
    }

    /// Ends the processes of several tablets at the same moment.
    pub fn stop(&mut self, ids: &[TabletId], loses_power: bool) {
        for id in ids {
            self.tablet(*id).stop(loses_power);
            self.sent_views.remove(id);
            let node = Node::Tablet(*id);
            self.in_flight.retain(|message| message.from != node && message.to != node);
        }
        self.close_connections(|leader, follower| ids.contains(&leader) || ids.contains(&follower));
    }

    pub fn close_connections(&mut self, is_closed: impl Fn(TabletId, TabletId) -> bool) {
        let conns: Vec<Conn> = self.connections.keys().copied().collect();
        for conn in conns {
            let Connection { leader, follower, .. } = self.connections[&conn];
            if !is_closed(leader, follower) {
                continue;
            }

            self.connections.remove(&conn);
            self.in_flight.retain(|message| message.conn != Some(conn));
            if let Some(process) = self.process(leader) {
                process.lags.on_disconnected(follower, &Timing::REAL);
            }
            self.step(leader, Input::Disconnected(conn), &[]);
            self.step(follower, Input::Disconnected(conn), &[]);
        }
    }

    pub fn repeat(&mut self, from: Node, to: Node, kind: &str) {
        let is_selected = |message: &&Message| {
            (message.from, message.to) == (from, to) && describe(message).starts_with(kind)
        };
        let message = self.delivered.iter().find(is_selected).expect("no such message was sent");
        self.in_flight.push_back(message.clone());
    }

    /// Lets time pass. The transcript names each tick at which something happens.
    pub fn elapse(&mut self, length_ms: u64) {
        let start = self.now;
        while self.now < start.plus(ms(length_ms)) {
            self.now = self.now.plus(TICK_INTERVAL);
            let first_line = self.transcript.len();
            self.tick();
            self.settle();

            if self.transcript.len() > first_line {
                let heading = format!("after {} ms:", self.now.since(start).as_millis());
                self.transcript.insert(first_line, heading);
            }
        }
    }

    fn tick(&mut self) {
        let now = self.now;
        self.exchange_permits();
        for id in self.tablet_ids() {
            if let Some(Process { core, lags, .. }) = self.process(id) {
                lags.retain_awaited(|lags, server, _| core.is_timed(server, lags));
                lags.tick::<NoMutations>(now, TICK_INTERVAL, &Timing::REAL);
            }
            self.step(id, Input::Tick, &[]);
        }
    }

    fn tablet_ids(&self) -> Vec<TabletId> {
        self.tablets.keys().copied().collect()
    }

    /// Runs until no message can be delivered, no sync can finish and the planner has nothing to do.
    pub fn settle(&mut self) {
        for _ in 0..MAX_ROUNDS {
            self.ship_entries();
            let mut has_progressed = self.deliver_messages();
            for id in self.tablet_ids() {
                has_progressed |= self.sync(id);
            }
            if has_progressed || self.connect() {
                continue;
            }

            // Permits and leases come last, because they must not overtake messages (R11, R17).
            self.exchange_permits();
            self.exchange_heartbeats();
            if !self.run_planner() && !self.has_deliverable_message() {
                return;
            }
        }
        panic!("the cluster does not come to rest:\n{}", self.take_transcript());
    }

    fn has_deliverable_message(&self) -> bool {
        self.in_flight.iter().any(|message| !self.cuts.contains(&(message.from, message.to)))
    }

    fn send(&mut self, from: Node, to: Node, conn: Option<Conn>, body: Body) {
        self.in_flight.push_back(Message { from, to, conn, body });
    }

    /// Delivers the messages that are in flight now, and returns whether there were any.
    fn deliver_messages(&mut self) -> bool {
        let is_held = |message: &Message| self.cuts.contains(&(message.from, message.to));
        let (held, due): (VecDeque<Message>, VecDeque<Message>) =
            std::mem::take(&mut self.in_flight).into_iter().partition(is_held);
        self.in_flight = held;

        let has_messages = !due.is_empty();
        for message in due {
            self.note(format!("{} → {} {}", message.from, message.to, describe(&message)));
            self.delivered.push(message.clone());
            match message.body {
                Body::Input(input, entries) => self.step(message.to.tablet(), input, &entries),
                Body::Command(command) => self.apply_from(message.from.tablet(), command),
            }
        }
        has_messages
    }

    /// Finishes a tablet's sync, and returns whether there was one.
    fn sync(&mut self, id: TabletId) -> bool {
        let tablet = self.tablet(id);
        let process = tablet.process.as_mut().filter(|_| !tablet.holds_syncs);
        let Some(write) = process.and_then(|process| process.unsynced.take()) else { return false };

        tablet.synced = tablet.written.clone();
        self.step(id, Input::Synced(write), &[]);
        true
    }

    /// Passes an input to a replica, and executes its outputs.
    fn step(&mut self, id: TabletId, input: Input, entries: &[Entry]) {
        let now = self.now;
        let Some(Process { core, permits, grants, lags, .. }) = self.process(id) else { return };
        let mut outputs = Vec::new();
        core.step(now, &Env { permits, grants, lags }, input, &mut outputs);
        core.report_progress(lags, now);

        for output in outputs {
            self.execute(id, output, entries);
        }
    }

    fn execute(&mut self, id: TabletId, output: Output, received: &[Entry]) {
        let me = Node::Tablet(id);
        let Tablet { written, process, .. } = self.tablet(id);
        let process = process.as_mut().expect("only a running replica has outputs");
        let incarnation = process.incarnation;

        match output {
            Output::StoreEpoch { write, epoch, .. } => {
                written.epoch = epoch;
                process.unsynced = Some(write);
            }
            Output::Append { write, from, to } => {
                written.entries.extend(&received[from..to]);
                process.unsynced = Some(write);
            }
            Output::Truncate { write, to } => {
                written.entries.truncate(to.0 as usize);
                process.unsynced = Some(write);
                self.note(format!("{me} truncates its log after {to}"));
            }

            Output::SendFollower(conn, message) => self.send_to_follower(conn, message, Vec::new()),
            Output::SendLeader(conn, message) => {
                if let Some(connection) = self.connections.get(&conn) {
                    let body = Body::Input(Input::FromFollower { conn, message }, Vec::new());
                    self.send(me, Node::Tablet(connection.leader), Some(conn), body);
                }
            }
            Output::Ship { conn, prev: (offset, _), .. } => self.set_shipped(conn, Some(offset)),
            Output::StopShip(conn) => self.set_shipped(conn, None),
            Output::Propose { epoch, expected, in_sync, eligibility } => {
                let change = ChangeInSync {
                    key: KEY,
                    epoch,
                    expected,
                    in_sync,
                    by: id,
                    by_incarnation: incarnation,
                    eligibility,
                    silent: Vec::new(),
                };
                // A retry replaces the proposal that is still on its way.
                self.in_flight.retain(|message| (message.from, message.to) != (me, Node::Meta));
                self.send(me, Node::Meta, None, Body::Command(Command::ChangeInSync(change)));
            }

            Output::Acknowledged(to) => {
                let entries = written.entries[..to.0 as usize].to_vec();
                assert!(
                    entries.starts_with(&self.acknowledged),
                    "{me} lacks an acknowledged write"
                );
                self.acknowledged = entries;
                self.note(format!("{me} acknowledges up to {to}"));
            }
            Output::Serving { epoch, start } => {
                process.served = Some((epoch, start));
                self.note(format!("{me} serves in e{epoch}"));
            }
            Output::SteppedDown => {
                let led =
                    self.connections.values_mut().filter(|connection| connection.leader == id);
                led.for_each(|connection| connection.shipped = None);
                self.note(format!("{me} steps down"));
            }
            Output::Surrendered(epoch) => self.note(format!("{me} surrenders e{epoch}")),
            Output::FailWaiting => self.note(format!("{me} fails its waiting writes")),
            Output::Quarantined(reason) => self.note(format!("{me} has diverged: {reason}")),
            Output::Committed(_) | Output::Removed(_) | Output::TakesPart => {}
            Output::FetchSnapshot { .. } => unreachable!("no script deletes the start of a log"),
        }
    }

    fn set_shipped(&mut self, conn: Conn, shipped: Option<Offset>) {
        if let Some(connection) = self.connections.get_mut(&conn) {
            connection.shipped = shipped;
        }
    }

    fn send_to_follower(&mut self, conn: Conn, message: ToFollower, entries: Vec<Entry>) {
        let Some(&Connection { leader: peer, follower, .. }) = self.connections.get(&conn) else {
            return;
        };
        let incarnation = self.process(peer).expect("a connection has both ends").incarnation;
        let body = Body::Input(Input::FromLeader { conn, peer, incarnation, message }, entries);
        self.send(Node::Tablet(peer), Node::Tablet(follower), Some(conn), body);
    }

    fn ship_entries(&mut self) {
        let conns: Vec<Conn> = self.connections.keys().copied().collect();
        for conn in conns {
            let Connection { leader, shipped, .. } = self.connections[&conn];
            let tablet = &self.tablets[&leader];
            let log = &tablet.written;
            let Some(shipped) = shipped.filter(|shipped| *shipped < log.last()) else { continue };
            let core = &tablet.process.as_ref().expect("a connection has both ends").core;

            let entries = log.entries[shipped.0 as usize..].to_vec();
            let offsets = (shipped.0 + 1..).map(Offset);
            let records = ToFollower::Records {
                epoch: core.epoch(),
                prev: (shipped, log.epoch_at(shipped)),
                entries: offsets.zip(entries.iter().map(|entry| entry.epoch)).collect(),
                commit: core.commit(),
            };
            self.set_shipped(conn, Some(log.last()));
            self.send_to_follower(conn, records, entries);
        }
    }

    /// Opens the connections that the leaders lack, and returns whether there were any.
    fn connect(&mut self) -> bool {
        let ids = self.tablet_ids();
        let pairs = ids.iter().flat_map(|leader| ids.iter().map(|follower| (*leader, *follower)));
        let mut has_connected = false;

        for (leader, peer) in pairs.filter(|(leader, follower)| leader != follower) {
            let mut connections = self.connections.values();
            let exists = connections.any(|open| (open.leader, open.follower) == (leader, peer));
            if exists || !self.is_linked(Node::Tablet(leader), Node::Tablet(peer)) {
                continue;
            }
            let follower = self.process(peer).filter(|process| process.is_registered);
            let Some(incarnation) = follower.map(|process| process.incarnation) else { continue };
            let Some(process) = self.process(leader).filter(|process| process.core.leads()) else {
                continue;
            };

            process.lags.on_connected(peer, incarnation);
            self.last_conn += 1;
            let conn = Conn(self.last_conn);
            self.connections.insert(conn, Connection { leader, follower: peer, shipped: None });
            self.exchange_permits();
            self.step(leader, Input::Connected { conn, peer, incarnation }, &[]);
            has_connected = true;
        }
        has_connected
    }

    fn exchange_permits(&mut self) {
        let now = self.now;
        let conns: Vec<Conn> = self.connections.keys().copied().collect();
        for conn in conns {
            let Connection { leader, follower, .. } = self.connections[&conn];
            let is_idle = self.in_flight.iter().all(|message| message.conn != Some(conn));
            if !is_idle || !self.is_linked(Node::Tablet(leader), Node::Tablet(follower)) {
                continue;
            }

            self.process(follower).expect("a connection has both ends").grants.grant(leader, now);
            let process = self.process(leader).expect("a connection has both ends");
            process.permits.granted(conn, now);
            process.lags.on_granted(follower, now);
        }
    }

    /// Delivers each tablet's report, and renews its lease once it has every decision (R17).
    fn exchange_heartbeats(&mut self) {
        let now = self.now;
        let view = self.meta.state.view(KEY).expect("the partition exists");
        for id in self.tablet_ids() {
            let node = Node::Tablet(id);
            if !self.process(id).is_some_and(|process| process.is_registered) {
                continue;
            }
            if self.sent_views.insert(id, view.version) != Some(view.version) {
                self.send(
                    Node::Meta,
                    node,
                    None,
                    Body::Input(Input::View(view.clone()), Vec::new()),
                );
            }

            let is_informed = self.is_linked(Node::Meta, node)
                && self
                    .in_flight
                    .iter()
                    .all(|message| (message.from, message.to) != (Node::Meta, node));
            if is_informed {
                self.step(id, Input::MetaLease(now.plus(LEASE)), &[]);
            }
            if !self.cuts.contains(&(node, Node::Meta)) {
                let report = self.tablets[&id].report().expect("the tablet is running");
                self.meta.hear(id, report, is_informed, now);
            }
        }
    }

    /// Applies the planner's commands, and returns whether there were any.
    fn run_planner(&mut self) -> bool {
        let is_reachable = |id: TabletId| self.is_linked(Node::Meta, Node::Tablet(id));
        // Nameservers that are cut off from every tablet stand for ones that are down.
        if !self.tablets.keys().any(|id| is_reachable(*id)) {
            return false;
        }

        let stopped = self.tablets.values().filter(|tablet| tablet.process.is_none());
        let exited: Vec<TabletId> =
            stopped.map(|tablet| tablet.id).filter(|id| is_reachable(*id)).collect();
        self.meta.refused.extend(exited);
        self.meta.assess(self.now);

        for drain in plan::drains(&self.meta.state, &self.meta.observed) {
            if self.drained.insert(drain.epoch) {
                let deadline = self.now.plus(DRAIN_TIMEOUT);
                let body = Body::Input(Input::Drain { epoch: drain.epoch, deadline }, Vec::new());
                self.send(Node::Meta, Node::Tablet(drain.leader), None, body);
            }
        }

        let commands = plan::plan(&self.meta.state, &self.meta.observed);
        let has_commands = !commands.is_empty();
        for command in commands {
            self.apply(command);
        }
        has_commands
    }

    /// Applies a command of the planner or of an operator.
    pub fn apply(&mut self, command: Command) {
        self.transcript.extend(text::command(&command).map(|action| format!("meta {action}")));
        self.commit(command);
    }

    /// Applies a tablet's registration or proposal.
    fn apply_from(&mut self, id: TabletId, command: Command) {
        let is_applied = self.commit(command.clone());
        match command {
            Command::ChangeInSync(ChangeInSync { expected, in_sync, .. }) if !is_applied => {
                let verdict = Input::Verdict { expected, in_sync, applied: false };
                self.send(Node::Meta, Node::Tablet(id), None, Body::Input(verdict, Vec::new()));
            }
            Command::Register(_) => {
                self.process(id).expect("its messages end with it").is_registered = is_applied;
            }
            _ => {}
        }
    }

    /// Passes a command to the state machine, notes its effect, and returns whether it was applied.
    fn commit(&mut self, command: Command) -> bool {
        let before = self.meta.state.view(KEY).expect("the partition exists");
        if let Some(refusal) = self.meta.apply(command, self.now).refusal() {
            self.note(format!("meta rejects that: {}", refusal.text));
            return false;
        }

        let after = self.meta.state.view(KEY).expect("the partition exists");
        if after.uncleans != before.uncleans {
            self.acknowledged.clear();
        }
        if after != before {
            self.note(format!("meta decides {}", text::view(&after)));
        }
        true
    }
}

fn describe(message: &Message) -> String {
    match &message.body {
        Body::Input(input, _) => text::message(input),
        Body::Command(command) => text::command(command).expect("a tablet's commands are shown"),
    }
}
