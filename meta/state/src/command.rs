//! The commands that change the metadata, and their replies.
//!
//! The proposer adds ids, placement and time to the command. Applying it checks every precondition again.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stela_types::access::{Role, Token, User};
use stela_types::code::{Code, Refusal};
use stela_types::ids::{
    Epoch, Incarnation, JobId, NodeId, Offset, OpId, PartitionKey, TableId, TabletId, Version,
};
use stela_types::level::Level;
use stela_types::position::Position;
use stela_types::schema::{OptionChanges, Options, Table};
use stela_types::wire::Member;

use crate::op::{OpKind, OpStatus};
use crate::order::Order;
use crate::state::AUTO_BALANCE;

/// The commands of one Raft entry, each with its own reply. A refused command changes nothing and does not stop the
/// others.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Batch {
    /// The commands, in order.
    pub commands: Vec<Proposal>,
}

/// A command, with the id of its request if clients repeat it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Proposal {
    /// Client and sequence number. A repetition gets the reply of the first.
    #[serde(default)]
    pub request: Option<RequestId>,
    /// Wall time of the proposer, ms.
    pub now: u64,
    /// The command.
    pub command: Command,
}

/// The id of one request of one client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RequestId {
    /// A random number, chosen by the client.
    pub client: u64,
    /// Starts at 1 and grows.
    pub seq: u64,
}

/// A change of the metadata.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// The first command of a group, which names it.
    #[serde(rename = "Found")]
    Bootstrap {
        /// The cluster's name.
        cluster: String,
    },
    /// A nameserver becomes controller, which raises the controller epoch.
    TakeOver {
        /// The nameserver.
        node: NodeId,
    },
    /// `confset`.
    SetConfig {
        /// The key.
        key: String,
        /// The value.
        value: String,
        /// The operator, for the record.
        by: String,
    },
    /// `createdb`.
    CreateDatabase {
        /// Its name.
        name: String,
    },
    /// `dropdb`; refused while it has tables.
    DropDatabase {
        /// Its name.
        name: String,
    },
    /// `create`: all or nothing. `tid` and `created_index` of the table are set by apply.
    CreateTable {
        /// The table.
        table: Table,
        /// The tablets of each partition. The first one leads. Empty: there were too few healthy tablets.
        placement: Vec<Vec<TabletId>>,
    },
    /// `drop`.
    DropTable {
        /// Database.
        db: String,
        /// Name.
        name: String,
    },
    /// A tablet has deleted everything of a dropped table.
    ConfirmDropped {
        /// The table.
        tid: TableId,
        /// The tablet.
        tablet: TabletId,
    },
    /// A run of a tablet registers (R14).
    Register(Register),
    /// A run of a tablet is declared offline. A later run is not affected. The elections of the partitions that it led
    /// follow as [`Command::Elect`] in the same batch.
    Offline {
        /// The tablet.
        tablet: TabletId,
        /// The run.
        incarnation: Incarnation,
        /// The cluster decided it by itself.
        auto: bool,
    },
    /// The registered run of an offline tablet is heard again.
    Online {
        /// The tablet.
        tablet: TabletId,
        /// The run.
        incarnation: Incarnation,
    },
    /// Elects a leader (R13).
    Elect(Elect),
    /// R12: a planned switch. The leader is drained first, and the election follows its surrender.
    Switch {
        /// The partition.
        key: PartitionKey,
        /// The next leader; `None`: any suitable replica.
        target: Option<TabletId>,
    },
    /// A planned switch took too long and is cancelled. Its operation fails.
    EndSwitch {
        /// The partition.
        key: PartitionKey,
        /// The operation of the switch.
        op: OpId,
        /// The reason, for operators.
        why: String,
    },
    /// `stela table set`: changes options of a table.
    SetTable {
        /// Database.
        db: String,
        /// Name.
        name: String,
        /// The changes. They are stored like the other fields.
        #[serde(flatten)]
        changes: OptionChanges,
    },
    /// Changes an in-sync set (R7, R8).
    ChangeInSync(ChangeInSync),
    /// The leader serves. For display only (R10).
    Started {
        /// The partition.
        key: PartitionKey,
        /// Its epoch.
        epoch: Epoch,
        /// The leader's log end when the epoch began.
        start: Offset,
    },
    /// A command of an operator.
    Order(Order),
    /// The first operation of a partition's queue begins.
    StartOp {
        /// The operation.
        op: OpId,
    },
    /// The next step of an open operation: the old replica is removed.
    #[serde(rename = "TakeAway")]
    RemoveReplica {
        /// The operation.
        op: OpId,
    },
    /// An operation ends. If it did not succeed, what it had begun is undone.
    EndOp {
        /// The operation.
        op: OpId,
        /// Its final status.
        status: OpStatus,
        /// The reason, for operators.
        why: String,
    },
    /// A tablet has deleted everything of a removed replica.
    ConfirmRemoved {
        /// The partition.
        key: PartitionKey,
        /// The tablet.
        tablet: TabletId,
    },
    /// The next operations of a job, in order for each partition.
    #[serde(rename = "GoOn")]
    ContinueJob {
        /// The job.
        job: JobId,
        /// The operations.
        work: Vec<Work>,
    },
    /// A job ends.
    EndJob {
        /// The job.
        job: JobId,
        /// Its final status.
        status: OpStatus,
        /// The reason, for operators.
        why: String,
    },
    /// Changes the status or the task of a recorded operation.
    UpdateOp {
        /// The operation.
        op: OpId,
        /// The new status.
        status: OpStatus,
        /// The current task's word.
        task: String,
    },
    /// Operations that the cluster starts by itself, in order for each partition.
    Maintain {
        /// The operations.
        work: Vec<Work>,
    },
    /// Raises the format level in force.
    SetLevel {
        /// The new level.
        level: Level,
    },
    /// Removes a dropped table with its rows, or one whose restoring was given up.
    Purge {
        /// The table.
        tid: TableId,
    },
    /// How a scheduled backup goes, for display.
    NoteBackup {
        /// Its place.
        place: String,
        /// Its status.
        status: OpStatus,
        /// How far it is.
        task: String,
        /// The reason for its final status.
        why: String,
    },
    /// Changes who may do what.
    ChangeAccess(AccessChange),
    /// All rows of these tables are restored from a backup: they are shown, and served.
    EndRestore {
        /// Of each table, the replicas of each partition that have its rows.
        restored: BTreeMap<TableId, Vec<Vec<Member>>>,
    },
    /// How far the logs of tablets are on disk (R14).
    NoteSynced {
        /// Of each tablet whose log has grown.
        logs: Vec<SyncedLog>,
    },
    /// A member of the set lacks entries that another replica knows as committed (R14). It neither leads nor counts.
    Distrust {
        /// The partition.
        key: PartitionKey,
        /// The partition's version on which the proposer decided.
        expected: Version,
        /// The member.
        tablet: TabletId,
    },
}

impl Command {
    /// The format level that must be in force before this is proposed. A nameserver that knows only a lower level would
    /// not understand the command, or would lose a part of it.
    #[must_use]
    pub fn level(&self) -> Level {
        match self {
            Self::Register(register) if !register.log_end.is_start() => Level(3),
            Self::Register(register) if !register.level.is_first() => Level(2),
            Self::Order(order) => order.level(),
            Self::Maintain { .. }
            | Self::Purge { .. }
            | Self::EndRestore { .. }
            | Self::NoteBackup { .. } => Level(2),
            Self::ChangeAccess(AccessChange::ServersTls(_) | AccessChange::Bring { .. })
            | Self::NoteSynced { .. }
            | Self::Distrust { .. } => Level(3),
            Self::ChangeAccess(_) => Level(2),
            // New tables get the mark when this is applied, whatever the command says.
            Self::CreateTable { table, .. } if table.hidden.is_none() => table.declared_level(),
            Self::CreateTable { table, .. } => {
                Level(2).max(table.level()).max(table.options.level())
            }
            Self::SetTable { changes, .. } => changes.apply(Options::default()).level(),
            Self::SetConfig { key, .. } if key == AUTO_BALANCE => Level(3),
            // It is proposed when every process knows the level that it names, and such a version knows the command.
            Self::SetLevel { .. }
            | Self::Bootstrap { .. }
            | Self::TakeOver { .. }
            | Self::SetConfig { .. }
            | Self::CreateDatabase { .. }
            | Self::DropDatabase { .. }
            | Self::DropTable { .. }
            | Self::ConfirmDropped { .. }
            | Self::Register(_)
            | Self::Offline { .. }
            | Self::Online { .. }
            | Self::Elect(_)
            | Self::Switch { .. }
            | Self::EndSwitch { .. }
            | Self::ChangeInSync(_)
            | Self::Started { .. }
            | Self::StartOp { .. }
            | Self::RemoveReplica { .. }
            | Self::EndOp { .. }
            | Self::ConfirmRemoved { .. }
            | Self::ContinueJob { .. }
            | Self::EndJob { .. }
            | Self::UpdateOp { .. } => Level::FIRST,
        }
    }
}

/// A change of who may do what.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AccessChange {
    /// `stela access`: what is absent does not change.
    Switch {
        /// Everybody has to log in.
        on: Option<bool>,
        /// Connections have to be encrypted.
        tls: Option<bool>,
    },
    /// A new user.
    Create {
        /// Its name.
        name: String,
        /// What it has.
        user: User,
    },
    /// Changes a user.
    Change {
        /// Its name.
        name: String,
        /// The hash of the new password; empty: none any more. Absent: it does not change.
        password: Option<String>,
        /// New roles by database; `None` takes one away.
        roles: BTreeMap<String, Option<Role>>,
        /// New tokens by name; `None` ends one.
        tokens: BTreeMap<String, Option<Token>>,
    },
    /// Removes a user.
    Remove {
        /// Its name.
        name: String,
    },
    /// Whether servers talk to each other with TLS only.
    ServersTls(bool),
    /// The users of a backup, for a cluster without any.
    Bring {
        /// By name.
        users: BTreeMap<String, User>,
    },
}

/// How far the log of one run of a tablet is on disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SyncedLog {
    /// The tablet.
    pub tablet: TabletId,
    /// The run.
    pub incarnation: Incarnation,
    /// Everything before this position is on disk.
    pub upto: Position,
}

/// One operation of a job.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Work {
    /// The kind of operation.
    pub kind: OpKind,
    /// The partition.
    pub key: PartitionKey,
    /// The tablet that it is about.
    pub tablet: TabletId,
    /// The other tablet, if the kind has one.
    pub to: Option<TabletId>,
}

/// R14: registers one run of a tablet process.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Register {
    /// Its address.
    pub endpoint: String,
    /// The last incarnation that is known to be registered, those tried since, and last the one of this run. Never
    /// empty.
    pub starts: Vec<Incarnation>,
    /// The uuid of its directory.
    pub dir_uuid: String,
    /// The boot id of its machine.
    pub boot_id: String,
    /// The last stop was clean.
    pub clean: bool,
    /// Partitions with unproven damage (R30).
    pub damaged: Vec<PartitionKey>,
    /// The highest number of a table of which it has data on disk. New tables get higher numbers (R37).
    #[serde(default)]
    pub highest: TableId,
    /// The highest format level that the run knows; from level 2 on.
    #[serde(default, skip_serializing_if = "Level::is_first")]
    pub level: Level,
    /// Where its log ended when it first started after its last registration; from level 3 on.
    #[serde(default, skip_serializing_if = "Position::is_start")]
    pub log_end: Position,
}

/// R13: elects a leader, which begins a new epoch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Elect {
    /// The partition.
    pub key: PartitionKey,
    /// The partition's version on which the proposer decided.
    pub expected: Version,
    /// The new leader.
    pub leader: TabletId,
    /// The run of the new leader.
    pub incarnation: Incarnation,
    /// The cluster decided it by itself. Refused while `auto_failover` is off (R21).
    pub auto: bool,
    /// The leader that has surrendered (R12).
    pub surrendered: Option<TabletId>,
    /// Set if the new leader may lack acknowledged writes. The text records what every replica was known to have. It is
    /// an operator's decision (R16), or, with `auto`, the election of the longest log after all members lost their
    /// tails (R15).
    #[serde(default)]
    pub unclean: Option<String>,
}

impl Elect {
    /// The election of a whole copy, which the cluster decided by itself.
    #[must_use]
    pub fn automatic(
        key: PartitionKey,
        expected: Version,
        (leader, incarnation): (TabletId, Incarnation),
    ) -> Self {
        Self { key, expected, leader, incarnation, auto: true, surrendered: None, unclean: None }
    }
}

/// R7, R8: a new in-sync set.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeInSync {
    /// The partition.
    pub key: PartitionKey,
    /// The epoch of the proposing leader.
    pub epoch: Epoch,
    /// The partition's version on which it decided.
    pub expected: Version,
    /// The new set. A member that becomes untrusted with this proposal has lost entries that it had acknowledged, as
    /// the leader noticed (R6). A member that is untrusted already stays so, whatever the proposal says.
    pub in_sync: Vec<Member>,
    /// The proposing tablet.
    pub by: TabletId,
    /// The run of the proposing tablet.
    pub by_incarnation: Incarnation,
}

/// The reply to a command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Reply {
    /// The command was applied.
    Done,
    /// `CreateTable`.
    Created(TableId),
    /// `Register`.
    Registered(TabletId),
    /// `TakeOver`.
    Controller(u64),
    /// `StartJob`.
    Job(JobId),
    /// `ChangeInSync`, `Elect`: the new version of the partition.
    Version(Version),
    /// The command was refused and changed nothing.
    Refused {
        /// The number of a [`stela_types::code::Code`].
        code: i32,
        /// The text.
        text: String,
    },
}

/// What the proposer of a [`ChangeInSync`] may conclude from the reply (R7).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// It took effect, and the partition has this version.
    Applied(Version),
    /// It did not take effect and never will, nor will any copy of it that is still on its way.
    Rejected,
    /// The partition has changed, perhaps by this very proposal. Its view with a higher version shows which.
    Unknown,
}

impl Reply {
    /// The meaning of this reply for the proposer of a [`ChangeInSync`]. A stale version or epoch is no rejection: if a
    /// proposal was sent twice, the first copy makes the second one stale.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        match self {
            Self::Version(version) => Verdict::Applied(*version),
            Self::Refused { code, .. }
                if *code != Code::StaleEpoch as i32 && *code != Code::UnknownOutcome as i32 =>
            {
                Verdict::Rejected
            }
            _ => Verdict::Unknown,
        }
    }

    /// The refusal, if this is one.
    #[must_use]
    pub fn refusal(&self) -> Option<Refusal> {
        match self {
            Self::Refused { code, text } => Some(Refusal::new(
                Code::from_number(*code).unwrap_or(Code::Malformed),
                text.clone(),
            )),
            _ => None,
        }
    }
}

impl From<Refusal> for Reply {
    fn from(refusal: Refusal) -> Self {
        Self::Refused { code: refusal.code as i32, text: refusal.text }
    }
}
