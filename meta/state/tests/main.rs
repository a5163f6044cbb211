//! Tests of the state machine: scenarios for each rule, and random commands checked against the invariants.
#![allow(clippy::unwrap_used)] // test helpers may panic

mod catalog;
mod chosen_leaders;
mod columns;
mod consolidate;
mod defaults;
mod degraded;
mod drills;
mod election;
mod eligibility;
mod hidden;
mod impact;
mod in_sync;
mod interleavings;
mod keys;
mod leader_switch;
mod level;
mod lifecycle;
mod longest_log;
mod maintenance;
mod new_tables;
mod operations;
mod placement;
mod planning;
mod precedence;
mod quotas;
mod random;
mod recovery;
mod registration;
mod released;
mod replica_count;
mod replica_safety;
mod split;
mod stale_replicas;
mod standby;
mod table_ids;
mod timeline;

use stela_meta_state::check;
use stela_meta_state::command::{
    Batch, ChangeInSync, Command, Elect, Proposal, Register, RequestId,
};
use stela_meta_state::object::Changed;
use stela_meta_state::reply::Reply;
use stela_meta_state::state::{Partition, State};
use stela_types::code::Code;
use stela_types::ids::{Incarnation, PartitionKey, TableId, TabletId, Version};
use stela_types::schema::Table;
use stela_types::wire::Member;

/// A state and its history, with the invariants checked after every batch.
pub(crate) struct World {
    pub(crate) state: State,
    pub(crate) now: u64,
    runs: u64,
    /// All applied batches.
    log: Vec<Batch>,
}

impl World {
    /// Returns a named cluster with one database, `db`.
    pub(crate) fn new() -> Self {
        let mut world = Self { state: State::default(), now: 1_000_000, runs: 0, log: Vec::new() };
        world.done(Command::Bootstrap { cluster: "c".into() });
        world.done(Command::CreateDatabase { name: "db".into() });
        world
    }

    /// Applies one batch. Checks the state, the transition, and that the reported changes suffice to rebuild the state.
    pub(crate) fn batch(&mut self, batch: &Batch) -> Vec<Reply> {
        let before = self.state.clone();
        self.log.push(batch.clone());
        let mut changed = Changed::new();
        let replies = self.state.apply_tracked(before.applied + 1, batch, &mut changed);
        check::state(&self.state).unwrap_or_else(|e| panic!("{e}\nafter {batch:?}"));
        check::step(&before, &self.state).unwrap_or_else(|e| panic!("{e}\nafter {batch:?}"));
        assert_eq!(
            patched(before, &self.state, &changed),
            self.state,
            "keys {changed:?} after {batch:?}"
        );
        replies
    }

    pub(crate) fn propose(&mut self, commands: Vec<Command>) -> Vec<Reply> {
        let proposal = |command| Proposal { request: None, now: self.now, command };
        self.batch(&Batch { commands: commands.into_iter().map(proposal).collect() })
    }

    pub(crate) fn apply(&mut self, command: Command) -> Reply {
        self.propose(vec![command]).remove(0)
    }

    pub(crate) fn request(&mut self, client: u64, seq: u64, command: Command) -> Reply {
        let request = Some(RequestId { client, seq });
        self.batch(&Batch { commands: vec![Proposal { request, now: self.now, command }] })
            .remove(0)
    }

    /// Applies a command that must succeed.
    pub(crate) fn done(&mut self, command: Command) -> Reply {
        let reply = self.apply(command);
        assert_eq!(reply.refusal(), None);
        reply
    }

    /// Applies a command that must be rejected with `code` and change nothing but the index.
    pub(crate) fn refused(&mut self, command: Command, code: Code) {
        let before = State { applied: self.state.applied + 1, ..self.state.clone() };
        let refusal = self.apply(command).refusal().expect("it was not refused");
        assert_eq!(refusal.code, code, "{refusal}");
        assert_eq!(self.state, before, "a refused command changed something");
    }

    /// Returns a new, unregistered incarnation.
    pub(crate) fn run(&mut self) -> Incarnation {
        self.runs += 1;
        Incarnation(1000 + self.runs)
    }

    /// Returns the registration of a tablet's next incarnation after a `kill -9`: same directory, same boot.
    pub(crate) fn registration(&mut self, endpoint: &str) -> Register {
        let registered = self.state.tablet(endpoint).map(|(_, t)| t.incarnation);
        let log_end = self.state.tablet(endpoint).map(|(_, t)| t.synced).unwrap_or_default();
        let own = self.run();
        Register {
            endpoint: endpoint.into(),
            starts: registered.into_iter().chain([own]).collect(),
            dir_uuid: format!("dir of {endpoint}"),
            boot_id: "boot".into(),
            clean: false,
            corrupt: Vec::new(),
            highest: 0.into(),
            level: Default::default(),
            log_end,
        }
    }

    pub(crate) fn register(&mut self, endpoint: &str) -> TabletId {
        let registration = self.registration(endpoint);
        self.register_as(registration)
    }

    pub(crate) fn register_as(&mut self, registration: Register) -> TabletId {
        match self.done(Command::Register(registration)) {
            Reply::Registered(id) => id,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn restart(&mut self, tablet: TabletId) {
        let endpoint = self.state.tablets[&tablet].endpoint.clone();
        self.register(&endpoint);
    }

    pub(crate) fn offline(&mut self, tablet: TabletId) {
        let incarnation = self.incarnation(tablet);
        self.done(Command::Offline { tablet, incarnation, auto: true });
    }

    pub(crate) fn online(&mut self, tablet: TabletId) {
        let incarnation = self.incarnation(tablet);
        self.done(Command::Online { tablet, incarnation });
    }

    pub(crate) fn auto_failover(&mut self, value: &str) {
        self.done(set("auto_failover", value));
    }

    /// Creates a table with one partition per row.
    pub(crate) fn create(&mut self, name: &str, rows: &[&[TabletId]]) -> TableId {
        self.create_as(table(name, rows.len(), rows[0].len()), rows)
    }

    pub(crate) fn create_as(&mut self, table: Table, rows: &[&[TabletId]]) -> TableId {
        let placement = rows.iter().map(|row| row.to_vec()).collect();
        match self.done(Command::CreateTable { table, placement }) {
            Reply::Created(tid) => tid,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn incarnation(&self, tablet: TabletId) -> Incarnation {
        self.state.tablets[&tablet].incarnation
    }

    pub(crate) fn of(&self, key: PartitionKey) -> &Partition {
        &self.state.partitions[&key]
    }

    /// Returns the members of the in-sync set.
    pub(crate) fn in_sync(&self, key: PartitionKey) -> Vec<TabletId> {
        self.of(key).in_sync.iter().map(|m| m.tablet).collect()
    }

    /// Returns the kind and the tablet of each recorded operation.
    pub(crate) fn ops(&self) -> Vec<(&'static str, TabletId)> {
        self.state.ops.values().map(|op| (op.kind.word(), op.tablet)).collect()
    }

    pub(crate) fn elect(&self, key: PartitionKey, leader: TabletId) -> Elect {
        Elect::automatic(key, self.of(key).version, (leader, self.incarnation(leader)))
    }

    /// Returns the leader's proposal for the current in-sync set minus `removed` plus `added`.
    pub(crate) fn change(
        &self,
        key: PartitionKey,
        removed: &[TabletId],
        added: &[TabletId],
    ) -> ChangeInSync {
        let partition = self.of(key);
        let mut in_sync = partition.in_sync.clone();
        in_sync.retain(|m| !removed.contains(&m.tablet));
        let member = |t: &TabletId| Member {
            tablet: *t,
            incarnation: self.incarnation(*t),
            untrusted: false,
        };
        in_sync.extend(added.iter().map(member));
        ChangeInSync {
            key,
            epoch: partition.epoch,
            expected: partition.version,
            in_sync,
            by: partition.leader,
            by_incarnation: partition.leader_incarnation,
            eligibility: Default::default(),
            silent: Vec::new(),
        }
    }

    pub(crate) fn shrink(&mut self, key: PartitionKey, removed: &[TabletId]) -> Version {
        match self.done(Command::ChangeInSync(self.change(key, removed, &[]))) {
            Reply::Version(version) => version,
            other => panic!("{other:?}"),
        }
    }
}

/// Returns the state of a store that held `before` and then wrote the objects in `changed`.
fn patched(mut before: State, after: &State, changed: &Changed) -> State {
    for key in changed {
        match after.get(key) {
            Some(object) => before.put(key.clone(), object).unwrap(),
            None => before.remove(key),
        }
    }
    before
}

pub(crate) fn set(key: &str, value: &str) -> Command {
    Command::SetConfig { key: key.into(), value: value.into(), by: "somebody".into() }
}

/// Returns the definition of a schemaless table in database `db`.
pub(crate) fn table(name: &str, partitions: usize, replicas: usize) -> Table {
    let partitions = partitions.try_into().unwrap();
    let replicas = replicas.try_into().unwrap();
    Table { db: "db".into(), ..Table::new(name, partitions, replicas) }
}

/// Returns three tablets and a single-partition table on them, led by the first.
pub(crate) fn three() -> (World, PartitionKey, [TabletId; 3]) {
    let mut world = World::new();
    let t = ["a:1", "b:1", "c:1"].map(|e| world.register(e));
    let tid = world.create("t", &[&t]);
    (world, PartitionKey { tid, pid: 0.into() }, t)
}
