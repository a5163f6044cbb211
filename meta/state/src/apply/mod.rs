//! Applies batches of commands. This is the only code that changes the state.
//!
//! Invariants: applying is a pure function of state, index and batch, and never panics. Each command checks all its
//! preconditions before it changes anything, so a rejected command leaves the state unchanged. (The exception is a
//! rejected shrink of the in-sync set, which is recorded; see R20b.) Every object that a command changes gets the Raft
//! index as its version, and its key is reported to the caller.
//!
//! The type parameter `R: Mutations` lets tests enable deliberate bugs, such as `R::elect_outside()`. In a real
//! nameserver, all of these constants are false.
//!
//! The callers are the Raft state machine, the simulation and tests. Each family of commands has its own file.

mod access;
mod adopt;
mod alter;
mod backup;
mod catalog;
mod config;
mod defaults;
mod divergence;
mod drill;
mod elect;
mod eligibility;
mod evidence;
mod hidden;
mod in_sync;
mod jobs;
mod level;
mod op_error;
mod ops;
mod order;
mod quota;
mod register;
mod replica;
mod replica_count;
mod session;
mod split;
mod standby;
mod standby_group;
mod switch;
mod table_ids;
mod tablet;

use stela_types::code::{Code, Refusal};
use stela_types::ids::{PartitionKey, TabletId, Version};
use stela_types::level::Level;

pub use self::access::ACCESS;
pub(crate) use self::defaults::DEFAULTS_PREFIX;
pub use self::in_sync::{SHRINK_REJECTION_DURATION_MS, SHRINK_REJECTION_INTERVAL_MS};
pub(crate) use self::quota::QUOTA_PREFIX;
use crate::command::{Batch, Command};
use crate::mutations::{Mutations, NoMutations};
use crate::object::{Changed, Key};
use crate::reply::Reply;
use crate::roster::ROSTER;
use crate::state::{Partition, State, Tablet};
use crate::timeline::Recorder;

/// The result of a command.
type Outcome = Result<Reply, Refusal>;

/// The context in which one command is applied.
struct Step<'a> {
    state: &'a mut State,
    changed: &'a mut Changed,
    /// The Raft index of the batch.
    index: u64,
    /// The proposer's wall-clock time in milliseconds.
    now: u64,
}

impl State {
    /// Applies a batch at its Raft index. Returns one reply per command.
    pub fn apply(&mut self, index: u64, batch: &Batch) -> Vec<Reply> {
        self.apply_tracked(index, batch, &mut Changed::new())
    }

    /// Applies a batch and adds the keys of all changed objects to `changed`, always including [`Key::Meta`].
    pub fn apply_tracked(
        &mut self,
        index: u64,
        batch: &Batch,
        changed: &mut Changed,
    ) -> Vec<Reply> {
        self.apply_with::<NoMutations>(index, batch, changed)
    }

    /// Applies a batch with the deliberate bugs that `R` enables. A batch at an already applied index changes nothing,
    /// and its commands get an "unknown outcome" reply. An empty batch only advances the index.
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

        // A retried request gets its original reply, and is not applied again.
        let mut replies = Vec::with_capacity(batch.commands.len());
        for proposal in &batch.commands {
            let mut step = Step { state: self, changed, index, now: proposal.now };
            let reply = match proposal.request.and_then(|request| step.cached_reply(request)) {
                Some(reply) => reply,
                None => {
                    let reply =
                        step.apply_and_record::<R>(&proposal.command).unwrap_or_else(Into::into);
                    if let Some(request) = proposal.request {
                        step.cache_reply(request, &reply);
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
    /// Applies a command and, if it is accepted, records its events in the timeline.
    fn apply_and_record<R: Mutations>(&mut self, proposed: &Command) -> Outcome {
        let (proposed, user) = match proposed {
            Command::ByUser { command, user } => {
                self.require_level(proposed.level())?;
                (&**command, Some(user.as_str()))
            }
            command => (command, None),
        };
        let (command, cause) = match proposed {
            Command::Explained { command, cause } => {
                self.require_level(proposed.level())?;
                (&**command, Some(cause.as_str()))
            }
            command => (command, None),
        };
        let Some(recorder) = Recorder::begin(self.state, command, cause, self.now) else {
            return self.command::<R>(command);
        };

        // The recorder must not see the changes of the batch's earlier commands.
        let mut changed = Changed::new();
        let mut step =
            Step { state: self.state, changed: &mut changed, index: self.index, now: self.now };
        let outcome = step.command::<R>(command);
        if outcome.is_ok() {
            recorder.commit(self.state, &mut changed, user);
        }
        self.changed.extend(changed);
        outcome
    }

    /// Checks that the cluster's level and role allow a command, applies it, and updates the replicated catalog.
    fn command<R: Mutations>(&mut self, command: &Command) -> Outcome {
        // An older leader proposes a setting that it does not know, and the stored rejection must be the same on every
        // nameserver. Released versions already check the level of their own settings here.
        let is_newer_setting =
            matches!(command, Command::SetConfig { .. }) && command.level() > Level(4);
        if !is_newer_setting {
            self.require_level(command.level())?;
        }

        let changes_catalog = self.state.check_replicated_change(command)?;
        let reply = self.dispatch::<R>(command)?;

        let adds_table =
            matches!(reply, Reply::Created(_)) || matches!(command, Command::EndRestore { .. });
        if adds_table {
            self.assign_streams();
        }
        if changes_catalog || adds_table || matches!(command, Command::SetLevel { .. }) {
            self.revise_catalog();
        }
        Ok(reply)
    }

    fn dispatch<R: Mutations>(&mut self, command: &Command) -> Outcome {
        match command {
            Command::Replication(change) => self.change_replication(change),
            Command::Bootstrap { cluster } => self.bootstrap(cluster),
            Command::TakeOver { node } => self.take_over(*node),
            Command::SetConfig { key, value, by } => self.set_config(key, value, by),
            Command::CreateDatabase { name } => self.create_database(name),
            Command::DropDatabase { name } => self.drop_database(name),
            Command::CreateTable { table, placement } => self.create_table(table, placement),
            Command::CreateDegradedTable { table, placement, unresponsive } => {
                self.create_degraded_table(table, placement, unresponsive)
            }
            Command::DropTable { db, name } => self.drop_table(db, name),
            Command::ConfirmDropped { tid, tablet } => self.confirm_dropped(*tid, *tablet),
            Command::Register(registration) => self.register::<R>(registration),
            Command::Offline { tablet, incarnation, auto: _ } => {
                self.offline(*tablet, *incarnation)
            }
            Command::Online { tablet, incarnation } => self.online(*tablet, *incarnation),
            Command::Elect(elect) => self.elect::<R>(elect),
            Command::StartSplit { tid, target } => self.start_split(*tid, *target),
            Command::SplitPartition(split) => self.split_partition(split),
            Command::Switch { key, target } => self.switch(*key, *target),
            Command::EndSwitch { key, op, why: reason } => self.end_switch(*key, *op, reason),
            Command::SetTable { db, name, changes } => {
                let previous = self.state.table(db, name).cloned();
                let reply = self.set_table(db, name, changes)?;
                self.declare_options(previous.as_ref(), changes);
                Ok(reply)
            }
            Command::ChangeInSync(change) => self.change_in_sync::<R>(change),
            Command::Started { key, epoch, start } => self.record_epoch_start(*key, *epoch, *start),
            Command::Order(order) => self.order(order),
            Command::StartOp { op } => self.start_op(*op),
            Command::RemoveReplica { op } => self.remove_replica(*op),
            Command::EndOp { op, status, why: reason } => self.end_by_plan(*op, *status, reason),
            Command::ConfirmRemoved { key, tablet } => self.confirm_removed(*key, *tablet),
            Command::ContinueJob { job, work } => self.continue_job(*job, work),
            Command::EndJob { job, status, why: reason } => self.end_job(*job, *status, reason),
            Command::UpdateOp { op, status, task } => self.update_op(*op, *status, task),
            Command::Maintain { work } => self.maintain(work),
            Command::SetLevel { level } => self.set_level(*level),
            Command::Purge { tid } => self.purge(*tid),
            Command::NoteBackup { place, status, task, why: reason } => {
                self.record_backup(place, *status, task, reason)
            }
            Command::EndRestore { restored } => self.end_restore(restored),
            Command::ChangeAccess(change) => self.change_access(change),
            Command::NoteSynced { logs } => self.record_synced(logs),
            Command::Distrust { key, expected, tablet } => self.distrust(*key, *expected, *tablet),
            Command::ConfirmEligible { key, expected, tablet } => {
                self.confirm_eligible(*key, *expected, *tablet)
            }
            Command::ConfirmFenced { key, expected } => self.confirm_fenced(*key, *expected),
            Command::SetLocality { tablet, incarnation, locality } => {
                self.set_locality(*tablet, *incarnation, locality)
            }
            Command::SetTableDefaults { db, changes, creates_database } => {
                self.set_table_defaults(db, changes, *creates_database)
            }
            Command::NoteNameservers { roster } => {
                self.store_setting(ROSTER, roster);
                Ok(Reply::Done)
            }
            Command::NoteQuorumLoss { .. } => Ok(Reply::Done),
            Command::CompleteReplicas { tid, replicas } => self.complete_replicas(*tid, *replicas),
            Command::Explained { .. } | Command::ByUser { .. } => {
                Err(Refusal::new(Code::InvalidParameter, "a command must have at most one cause"))
            }
            Command::SetQuota { db, max_bytes, write_bytes_per_second } => {
                self.set_quota(db, *max_bytes, *write_bytes_per_second)
            }
        }
    }

    /// Returns the version for objects that this command changes.
    fn version(&self) -> Version {
        Version(self.index)
    }

    fn partition(&self, key: PartitionKey) -> Result<&Partition, Refusal> {
        self.state.partitions.get(&key).ok_or_else(|| Code::PidNotFound.into())
    }

    fn tablet_of(&self, id: TabletId) -> Result<&Tablet, Refusal> {
        self.state.tablets.get(&id).ok_or_else(|| Code::EndpointNotFound.into())
    }

    /// Bumps the version of every partition that has an out-of-sync replica on tablet `id`. This invalidates proposals
    /// that were made before the tablet changed.
    fn bump_out_of_sync_partitions(&mut self, id: TabletId) {
        let version = self.version();
        for (key, partition) in &mut self.state.partitions {
            if partition.replica(id).is_some() && partition.member(id).is_none() {
                partition.version = version;
                self.changed.insert(Key::Partition(*key));
            }
        }
    }
}

/// Returns the error for a decision that is out of date.
fn stale(detail: impl std::fmt::Display) -> Refusal {
    Refusal::new(Code::StaleEpoch, format!("{}: {detail}", Code::StaleEpoch.text()))
}

/// Rejects a decision that was based on another version of the partition.
fn check_version(partition: &Partition, expected: Version) -> Result<(), Refusal> {
    if partition.version == expected {
        Ok(())
    } else {
        Err(stale(format_args!("version {expected} was expected, it is {}", partition.version)))
    }
}
