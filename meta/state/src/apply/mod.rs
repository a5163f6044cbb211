//! Applies batches of commands. Nothing else changes a state.
//!
//! Invariants: applying is a pure function of state, index and batch, and never panics. Each command checks all its
//! preconditions before it changes anything, so a refused command leaves the state as it was (except for the record
//! that R20b keeps of its own refusal). Every object that a command changes gets the index as its version, and its key
//! is reported.
//!
//! The Raft state machine, the simulation and tests call it. There is one file per family of commands.

mod access;
mod adopt;
mod backup;
mod catalog;
mod config;
mod elect;
mod evidence;
mod hidden;
mod in_sync;
mod jobs;
mod level;
mod op_error;
mod ops;
mod order;
mod register;
mod replica;
mod session;
mod switch;
mod tablet;

use stela_types::code::{Code, Refusal};
use stela_types::ids::{PartitionKey, TabletId, Version};

pub use self::access::ACCESS;
pub use self::backup::{
    LAST as BACKUP_LAST, MADE as BACKUP_MADE, NEWER_SETTINGS as NEWER_BACKUP_SETTINGS,
    PROVEN as BACKUP_PROVEN, SCHEDULE as BACKUP_SCHEDULE, SETTINGS as BACKUP_SETTINGS,
};
pub use self::in_sync::{REFUSAL_HOLDS, REFUSED_ONCE_IN};
use crate::command::{Batch, Command, Reply};
use crate::mutations::{Mutations, NoMutations};
use crate::object::{Changed, Key};
use crate::state::{Partition, State, Tablet};

/// The result of a command.
type Outcome = Result<Reply, Refusal>;

/// The application of one command.
struct Step<'a> {
    state: &'a mut State,
    changed: &'a mut Changed,
    /// The Raft index of the batch.
    index: u64,
    /// The proposer's wall time, ms.
    now: u64,
}

impl State {
    /// Applies a batch at its Raft index. Returns one reply per command.
    pub fn apply(&mut self, index: u64, batch: &Batch) -> Vec<Reply> {
        self.apply_tracked(index, batch, &mut Changed::new())
    }

    /// Applies a batch and adds the keys of all objects that it changed, always including [`Key::Meta`].
    pub fn apply_tracked(
        &mut self,
        index: u64,
        batch: &Batch,
        changed: &mut Changed,
    ) -> Vec<Reply> {
        self.apply_with::<NoMutations>(index, batch, changed)
    }

    /// Applies a batch under rules that may have a planted mistake. A batch at an index that was applied before changes
    /// nothing, and its replies are no longer known. An empty batch only raises the index.
    pub fn apply_with<R: Mutations>(
        &mut self,
        index: u64,
        batch: &Batch,
        changed: &mut Changed,
    ) -> Vec<Reply> {
        if index <= self.applied {
            return batch
                .commands
                .iter()
                .map(|_| Refusal::from(Code::UnknownOutcome).into())
                .collect();
        }
        self.applied = index;
        changed.insert(Key::Meta);
        let mut replies = Vec::with_capacity(batch.commands.len());
        for proposal in &batch.commands {
            let mut step = Step { state: self, changed, index, now: proposal.now };
            let reply = match proposal.request.and_then(|request| step.recall(request)) {
                Some(reply) => reply,
                None => {
                    let reply = step.command::<R>(&proposal.command).unwrap_or_else(Into::into);
                    if let Some(request) = proposal.request {
                        step.remember(request, &reply);
                    }
                    reply
                }
            };
            replies.push(reply);
        }
        replies
    }
}

impl Step<'_> {
    fn command<R: Mutations>(&mut self, command: &Command) -> Outcome {
        self.in_force(command.level())?;
        match command {
            Command::Bootstrap { cluster } => self.bootstrap(cluster),
            Command::TakeOver { node } => self.take_over(*node),
            Command::SetConfig { key, value, by } => self.set_config(key, value, by),
            Command::CreateDatabase { name } => self.create_database(name),
            Command::DropDatabase { name } => self.drop_database(name),
            Command::CreateTable { table, placement } => self.create_table(table, placement),
            Command::DropTable { db, name } => self.drop_table(db, name),
            Command::ConfirmDropped { tid, tablet } => self.confirm_dropped(*tid, *tablet),
            Command::Register(it) => self.register::<R>(it),
            Command::Offline { tablet, incarnation, auto: _ } => {
                self.offline(*tablet, *incarnation)
            }
            Command::Online { tablet, incarnation } => self.online(*tablet, *incarnation),
            Command::Elect(it) => self.elect::<R>(it),
            Command::Switch { key, target } => self.switch(*key, *target),
            Command::EndSwitch { key, op, why } => self.end_switch(*key, *op, why),
            Command::SetTable { db, name, changes } => self.set_table(db, name, changes),
            Command::ChangeInSync(it) => self.change_in_sync::<R>(it),
            Command::Started { key, epoch, start } => self.started(*key, *epoch, *start),
            Command::Order(order) => self.order(order),
            Command::StartOp { op } => self.start_op(*op),
            Command::RemoveReplica { op } => self.remove_replica(*op),
            Command::EndOp { op, status, why } => self.end_by_plan(*op, *status, why),
            Command::ConfirmRemoved { key, tablet } => self.confirm_removed(*key, *tablet),
            Command::ContinueJob { job, work } => self.continue_job(*job, work),
            Command::EndJob { job, status, why } => self.end_job(*job, *status, why),
            Command::UpdateOp { op, status, task } => self.update_op(*op, *status, task),
            Command::Maintain { work } => self.maintain(work),
            Command::SetLevel { level } => self.set_level(*level),
            Command::Purge { tid } => self.purge(*tid),
            Command::NoteBackup { place, status, task, why } => {
                self.note_backup(place, *status, task, why)
            }
            Command::EndRestore { restored } => self.end_restore(restored),
            Command::ChangeAccess(change) => self.change_access(change),
            Command::NoteSynced { logs } => self.note_synced(logs),
            Command::Distrust { key, expected, tablet } => self.distrust(*key, *expected, *tablet),
        }
    }

    /// The version that this command gives to what it changes.
    fn version(&self) -> Version {
        Version(self.index)
    }

    fn partition(&self, key: PartitionKey) -> Result<&Partition, Refusal> {
        self.state.partitions.get(&key).ok_or_else(|| Code::PidNotFound.into())
    }

    fn tablet_of(&self, id: TabletId) -> Result<&Tablet, Refusal> {
        self.state.tablets.get(&id).ok_or_else(|| Code::EndpointNotFound.into())
    }

    /// Raises the version of every partition with a replica on that tablet that is not in sync. Proposals from before
    /// the change of the tablet are stale afterwards.
    fn renew_outsiders(&mut self, id: TabletId) {
        let version = self.version();
        for (key, partition) in &mut self.state.partitions {
            if partition.replica(id).is_some() && partition.member(id).is_none() {
                partition.version = version;
                self.changed.insert(Key::Partition(*key));
            }
        }
    }
}

/// The refusal of a decision that is out of date.
fn stale(what: impl std::fmt::Display) -> Refusal {
    Refusal::new(Code::StaleEpoch, format!("{}: {what}", Code::StaleEpoch.text()))
}

/// Refuses a decision that was made on another version of the partition.
fn same_version(partition: &Partition, expected: Version) -> Result<(), Refusal> {
    if partition.version == expected {
        Ok(())
    } else {
        Err(stale(format_args!("version {expected} was expected, it is {}", partition.version)))
    }
}
