//! Derives the events of each command. The matches have no wildcard, so a new command must be classified here.

use stela_types::drill::DRILL;
use stela_types::ids::{JobId, PartitionKey, TableId};
use stela_types::wire::Member;

use super::{REQUESTED, drills, partitions, servers, settings, standbys};
use crate::command::{ChangeInSync, Command, Elect, SplitPartition};
use crate::event::{ATTRIBUTION_LEVEL, Event, EventKind, Partitions, TIMELINE_LEVEL};
use crate::object::{Changed, Key};
use crate::op::OpStatus;
use crate::order::{Alter, Order, TableRef};
use crate::state::State;

/// Observes the state before and after one command, and records the command's events.
pub(crate) struct Recorder<'a> {
    command: &'a Command,
    /// The reason that the proposer has attached.
    cause: Option<&'a str>,
    now: u64,
    events: Vec<Event>,
    /// The in-sync set that the command replaces.
    former_in_sync: Option<(PartitionKey, Vec<Member>)>,
    /// The ID of the last operation before the command.
    last_op: u64,
}

impl<'a> Recorder<'a> {
    /// Inspects the state before a command, which may be invalid. Returns `None` if the level has no timeline.
    pub(crate) fn begin(
        state: &State,
        command: &'a Command,
        cause: Option<&'a str>,
        now: u64,
    ) -> Option<Self> {
        let level = if let Command::SetLevel { level } = command { *level } else { state.level };
        if level < TIMELINE_LEVEL {
            return None;
        }

        let former_in_sync = match command {
            Command::Elect(Elect { key, .. })
            | Command::ChangeInSync(ChangeInSync { key, .. })
            | Command::SplitPartition(SplitPartition { key, .. })
            | Command::Distrust { key, .. } => {
                state.partitions.get(key).map(|partition| (*key, partition.in_sync.clone()))
            }
            _ => None,
        };
        let events = command_events(state, command, cause, now);
        Some(Self { command, cause, now, events, former_in_sync, last_op: state.counters.op })
    }

    /// Records the events of an accepted command. `changed` must hold the keys that this command alone has changed.
    pub(crate) fn commit(self, state: &mut State, changed: &mut Changed, user: Option<&str>) {
        let mut events = self.events;
        if let Some((key, former)) = &self.former_in_sync {
            let is_election = matches!(self.command, Command::Elect(_));
            let cause =
                if is_election { Some("it must catch up with the new leader") } else { self.cause };
            events.extend(partitions::in_sync_changes(state, *key, former, cause));
        }

        // Many commands start or end operations as a side effect, so those are found among the changed objects.
        for key in changed.iter() {
            match (key, self.command) {
                (Key::Op(id), _) => events.extend(partitions::operation(
                    state,
                    *id,
                    id.0 > self.last_op,
                    self.cause,
                )),
                (Key::Partition(key), Command::Register(register)) => {
                    let tablet = state.tablet(&register.endpoint);
                    events.extend(tablet.and_then(|(id, _)| partitions::distrust(state, *key, id)));
                }
                _ => {}
            }
        }

        events.retain(|event| !is_about_dropped_table(state, event));
        for mut event in events {
            if let Some(user) = user {
                event = event.by_user(user);
            }
            state.record_event(event, self.now, changed);
        }
    }
}

/// Returns whether an event is routine in a partition that serves nobody, and would only puzzle an operator.
fn is_about_dropped_table(state: &State, event: &Event) -> bool {
    let Some(Partitions::One(key)) = event.partitions else { return false };
    state.level >= ATTRIBUTION_LEVEL
        && matches!(event.kind, EventKind::Election | EventKind::InSync)
        && state.is_dropped(key.tid)
}

/// Returns the events that a command causes if it is accepted in this state.
fn command_events(state: &State, command: &Command, cause: Option<&str>, now: u64) -> Vec<Event> {
    let event = match command {
        Command::Elect(elect) => partitions::election(state, elect, cause),
        Command::TakeOver { node } => Some(servers::takeover(state, *node, cause)),
        Command::Register(register) => servers::registration(state, register),
        Command::Offline { tablet, .. } => {
            let mut events = vec![servers::offline(state, *tablet, cause)];
            events.extend(partitions::unserved_without(state, *tablet));
            return events;
        }
        Command::Online { tablet, .. } => Some(servers::online(state.endpoint(*tablet))),
        Command::SetLocality { tablet, locality, .. } => {
            servers::zone_change(state, *tablet, locality)
        }
        Command::NoteNameservers { roster } => {
            return servers::roster_changes(&state.roster(), roster);
        }
        Command::NoteQuorumLoss { endpoint, duration_ms } => {
            Some(servers::quorum_loss(endpoint, *duration_ms, cause, now))
        }

        Command::SetConfig { key, value, .. } if key == DRILL => drills::start_or_end(state, value),
        Command::SetConfig { key, value, by } => settings::config(state, key, value, by),
        Command::SetTable { db, name, changes } => {
            settings::table_options(state, db, name, changes)
        }
        Command::SetQuota { db, max_bytes, write_bytes_per_second } => {
            Some(settings::quota(db, *max_bytes, *write_bytes_per_second))
        }
        Command::SetTableDefaults { db, changes, creates_database } => {
            let creation =
                creates_database.then(|| catalog_event(format!("database {db} created")));
            return creation.into_iter().chain(settings::table_defaults(db, changes)).collect();
        }
        Command::ChangeAccess(change) => return settings::access(state, change),
        Command::SetLevel { level } => settings::level(state, *level),
        Command::Replication(change) => standbys::replication(state, change),

        Command::CreateDatabase { name } => Some(catalog_event(format!("database {name} created"))),
        Command::DropDatabase { name } => Some(catalog_event(format!("database {name} dropped"))),
        Command::CreateTable { table, .. } | Command::CreateDegradedTable { table, .. } => table
            .hidden
            .is_none()
            .then(|| catalog_event("table created").with_table(&table.db, &table.name)),
        Command::DropTable { db, name } => {
            Some(catalog_event("table dropped").with_table(db, name))
        }
        Command::EndRestore { restored } => {
            let event = catalog_event("table restored from a backup");
            return restored.keys().map(|tid| event.clone().with_table_id(state, *tid)).collect();
        }

        Command::CompleteReplicas { tid, replicas } => {
            let text = format!("replicas raised to {replicas}");
            let event = Event::new(EventKind::Setting, text, "more tablets have joined");
            Some(event.with_table_id(state, *tid))
        }
        Command::StartSplit { tid, target } => {
            let is_resumed = state.tables.get(tid).is_some_and(|table| table.is_splitting());
            let reason = if is_resumed {
                "the table is partly split"
            } else {
                "most partitions exceed split_size_mb"
            };
            Some(split_start(*target, reason).with_table_id(state, *tid))
        }
        Command::SplitPartition(split) => {
            let reason = if split.job.is_some() {
                "part of split"
            } else {
                "the primary's partition has split"
            };
            let event = Event::new(EventKind::Move, "partition split in two", reason);
            Some(event.with_table_id(state, split.key.tid).with_partition(split.key))
        }

        Command::Order(order) => order_event(state, order),
        Command::EndJob { job, status, why } => job_end(state, *job, *status, why),

        // `Recorder::commit` finds the effects of these commands on in-sync sets and operations.
        Command::ChangeInSync(_)
        | Command::Distrust { .. }
        | Command::Switch { .. }
        | Command::EndSwitch { .. }
        | Command::StartOp { .. }
        | Command::UpdateOp { .. }
        | Command::RemoveReplica { .. }
        | Command::EndOp { .. }
        | Command::ContinueJob { .. }
        | Command::Maintain { .. } => None,

        // These commands are bookkeeping.
        Command::Bootstrap { .. }
        | Command::ConfirmDropped { .. }
        | Command::ConfirmRemoved { .. }
        | Command::ConfirmEligible { .. }
        | Command::ConfirmFenced { .. }
        | Command::Started { .. }
        | Command::Purge { .. }
        | Command::NoteBackup { .. }
        | Command::NoteSynced { .. }
        | Command::Explained { .. }
        | Command::ByUser { .. } => None,
    };
    event.into_iter().collect()
}

fn order_event(state: &State, order: &Order) -> Option<Event> {
    let requested = |kind, text: &str| Event::new(kind, text, REQUESTED);
    Some(match order {
        Order::OfflineEndpoint { endpoint, .. } => {
            requested(EventKind::Server, "tablet taken out of service with offlineendpoint")
                .with_server(endpoint)
        }
        Order::RecoverEndpoint { endpoint, .. } => {
            requested(EventKind::Server, "recovery started with recoverendpoint")
                .with_server(endpoint)
        }
        Order::Forget { endpoint } => {
            requested(EventKind::Server, "tablet forgotten").with_server(endpoint)
        }
        Order::SetSdkEndpoint { server, endpoint } => {
            requested(EventKind::Setting, &format!("address for clients set to '{endpoint}'"))
                .with_server(server)
        }

        Order::SetAlive { table, endpoint, alive, .. } => {
            let action = if *alive { "released" } else { "held" };
            let text = format!("replicas on {endpoint} {action} with updatetablealive");
            requested(EventKind::InSync, &text).with_server(endpoint).with_table_ref(state, table)
        }
        Order::SetPartition { table, .. } => {
            requested(EventKind::InSync, "replicas changed with settablepartition")
                .with_table_ref(state, table)
        }

        Order::Alter { table, change } => alteration(change).with_table_ref(state, table),
        Order::Undrop { table, .. } => {
            catalog_event("dropped table recovered").with_table_ref(state, table)
        }
        Order::Adopt { table, .. } => {
            catalog_event("replicas adopted").with_table(&table.db, &table.name)
        }

        Order::StartJob { kind, endpoints, .. } => match &endpoints[..] {
            [] => requested(EventKind::Move, &format!("{} started", kind.word())),
            [first, ..] => {
                let text = format!("{} started for {}", kind.word(), endpoints.join(", "));
                requested(EventKind::Move, &text).with_server(first)
            }
        },
        Order::SplitTable { table, partitions } => {
            split_start(*partitions, REQUESTED).with_table_ref(state, table)
        }
        Order::CancelJob(job) => return job_end(state, *job, OpStatus::Canceled, REQUESTED),

        // These orders act through operations.
        Order::AddReplica { .. }
        | Order::DelReplica { .. }
        | Order::Migrate { .. }
        | Order::ChangeLeader { .. }
        | Order::RecoverTable { .. }
        | Order::MakeSnapshot { .. }
        | Order::CancelOp(_)
        | Order::DeleteOps(_) => return None,
    })
}

fn alteration(change: &Alter) -> Event {
    match change {
        Alter::Ttl { ttl, index } if index.is_empty() => {
            settings::requested(format!("TTL set to {ttl}"))
        }
        Alter::Ttl { ttl, index } => {
            settings::requested(format!("TTL of index {index} set to {ttl}"))
        }
        Alter::AddColumn(_) | Alter::AddColumns(..) => catalog_event("columns added"),
        Alter::AddIndex(index) => catalog_event(format!("index {} added", index.name)),
        Alter::DeleteIndex(name) => catalog_event(format!("index {name} deleted")),
    }
}

fn split_start(target: u32, reason: &str) -> Event {
    Event::new(EventKind::Move, format!("split into {target} partitions started"), reason)
}

fn job_end(state: &State, id: JobId, status: OpStatus, reason: &str) -> Option<Event> {
    let job = state.jobs.get(&id)?;
    let text = format!("{} {}", job.kind.word(), partitions::outcome(status));
    let reason = if reason.is_empty() { "no work is left" } else { reason };
    let server = job.tablets.first().map(|tablet| state.endpoint(*tablet)).unwrap_or_default();
    let event = Event::new(EventKind::Move, text, reason)
        .with_server(server)
        .warning_if(status == OpStatus::Failed);

    Some(match &job.split {
        Some(split) => event.with_table(&split.db, &split.name),
        None => event,
    })
}

fn catalog_event(text: impl Into<String>) -> Event {
    Event::new(EventKind::Table, text, "requested by a client")
}

impl Event {
    pub(super) fn with_table_id(self, state: &State, tid: TableId) -> Self {
        match state.tables.get(&tid) {
            Some(table) => self.with_table(&table.db, &table.name),
            None => self,
        }
    }

    fn with_table_ref(self, state: &State, table: &TableRef) -> Self {
        match table {
            TableRef::Name { db, name } => self.with_table(db, name),
            TableRef::Id(tid) => self.with_table_id(state, *tid),
        }
    }
}
