//! The commands of operators, with the names that operators use.
//!
//! Applying an order looks up its names and checks everything in one step. An order is carried out as a whole, or
//! refused with the texts of OpenMLDB's nameserver, and then nothing has changed.

use serde::{Deserialize, Serialize};
use stela_types::ids::{Epoch, JobId, OpId, TableId};
use stela_types::level::Level;
use stela_types::schema::{Column, Index, Table, Ttl};

use crate::job::JobKind;
use crate::op::OpStatus;

/// A table, by name or by number.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TableRef {
    /// By name.
    Name {
        /// Its database; empty: none.
        db: String,
        /// Its name.
        name: String,
    },
    /// By number.
    Id(TableId),
}

/// The next leader of a partition.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Candidate {
    /// Any suitable replica, but only if the partition has no leader.
    IfNobodyLeads,
    /// Any suitable replica.
    Auto,
    /// The replica on that tablet.
    Endpoint(String),
}

/// A line of `settablepartition`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Row {
    /// The tablet of the replica.
    pub endpoint: String,
    /// It is the leader, or was.
    pub leader: bool,
    /// It is alive.
    pub alive: bool,
}

/// The operations to delete.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Which {
    /// The operation with that id. An open one is cancelled.
    Id(OpId),
    /// The operations with that final status, of one database or, if `db` is empty, of all.
    Ended {
        /// The status.
        status: OpStatus,
        /// The database.
        db: String,
    },
}

/// A partition as tablets have it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Adopted {
    /// The highest epoch in which one of its replicas acted.
    pub epoch: Epoch,
    /// The tablets that have a replica. Of a known table, it is enough to name those that are missing.
    pub endpoints: Vec<String>,
}

/// A change of a table's definition.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Alter {
    /// Another time to live for one index or for all.
    Ttl {
        /// The time to live.
        ttl: Ttl,
        /// The index; empty: all.
        index: String,
    },
    /// Adds a column, which may be null.
    AddColumn(Column),
    /// One more index; rows that are there are not found by it until they are written again.
    AddIndex(Index),
    /// Deletes an index.
    DeleteIndex(String),
}

/// An order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Order {
    /// `addreplica`.
    AddReplica {
        /// The table.
        table: TableRef,
        /// The partitions.
        pids: Vec<u32>,
        /// The tablet.
        endpoint: String,
    },
    /// `delreplica`.
    DelReplica {
        /// The table.
        table: TableRef,
        /// The partitions.
        pids: Vec<u32>,
        /// The tablet.
        endpoint: String,
    },
    /// `migrate`.
    Migrate {
        /// The tablet that has the replicas.
        from: String,
        /// The table.
        table: TableRef,
        /// The partitions.
        pids: Vec<u32>,
        /// The tablet that gets them.
        to: String,
    },
    /// `changeleader`.
    ChangeLeader {
        /// The table.
        table: TableRef,
        /// The partition.
        pid: u32,
        /// The next leader.
        candidate: Candidate,
        /// The order is accepted while `auto_failover` is on, too.
        always: bool,
    },
    /// `offlineendpoint`.
    OfflineEndpoint {
        /// The tablet.
        endpoint: String,
        /// How many operations may run at a time; 0: any number.
        concurrency: u32,
    },
    /// `recoverendpoint`.
    RecoverEndpoint {
        /// The tablet.
        endpoint: String,
        /// The tablet leads the same partitions again afterwards.
        need_restore: bool,
        /// How many operations may run at a time; 0: any number.
        concurrency: u32,
    },
    /// `recovertable`.
    RecoverTable {
        /// The table.
        table: TableRef,
        /// The partition.
        pid: u32,
        /// The tablet.
        endpoint: String,
    },
    /// `updatetablealive`.
    SetAlive {
        /// The table.
        table: TableRef,
        /// The partition; `None`: all.
        pid: Option<u32>,
        /// The tablet.
        endpoint: String,
        /// `yes`.
        alive: bool,
    },
    /// `settablepartition`.
    SetPartition {
        /// The table.
        table: TableRef,
        /// The partition.
        pid: u32,
        /// The desired replicas.
        rows: Vec<Row>,
    },
    /// `makesnapshot`.
    MakeSnapshot {
        /// The table.
        table: TableRef,
        /// The partition.
        pid: u32,
    },
    /// `setttl`, `addtablefield`, `addindex`, `deleteindex`.
    Alter {
        /// The table.
        table: TableRef,
        /// The change.
        change: Alter,
    },
    /// `setsdkendpoint`.
    SetSdkEndpoint {
        /// The tablet.
        server: String,
        /// The address for clients in other networks; empty: none.
        endpoint: String,
    },
    /// `cancelop`.
    CancelOp(OpId),
    /// `deleteop`.
    DeleteOps(Which),
    /// `stela ops recoverdata` and the like.
    StartJob {
        /// Its kind.
        kind: JobKind,
        /// The tablets that it is about.
        endpoints: Vec<String>,
        /// Leaders of partitions with one replica may stay where they are.
        allow_single_replica: bool,
    },
    /// Ends a job at its present step.
    CancelJob(JobId),
    /// `stela cluster forget`: a tablet that is gone for good.
    Forget {
        /// The tablet.
        endpoint: String,
    },
    /// `stela cluster adopt`: copies that tablets have and the metadata does not name, after the nameservers were lost.
    Adopt {
        /// The definition of their table, with its number and its creation. If it is unknown, it is added.
        table: Table,
        /// Its partitions, in order.
        partitions: Vec<Adopted>,
    },
    /// `undrop`.
    Undrop {
        /// The dropped table.
        table: TableRef,
        /// Its new name; empty: the one that it had.
        name: String,
    },
}

impl Order {
    /// The format level that must be in force before this is ordered.
    #[must_use]
    pub fn level(&self) -> Level {
        match self {
            Self::Forget { .. } | Self::Undrop { .. } => Level(2),
            Self::Adopt { table, .. } => Level(2).max(table.level()),
            Self::Alter { change: Alter::AddIndex(index), .. } => index.level(),
            Self::Alter { change: Alter::Ttl { ttl, .. }, .. } => ttl.level(),
            Self::Alter { change: Alter::AddColumn(_) | Alter::DeleteIndex(_), .. }
            | Self::AddReplica { .. }
            | Self::DelReplica { .. }
            | Self::Migrate { .. }
            | Self::ChangeLeader { .. }
            | Self::OfflineEndpoint { .. }
            | Self::RecoverEndpoint { .. }
            | Self::RecoverTable { .. }
            | Self::SetAlive { .. }
            | Self::SetPartition { .. }
            | Self::MakeSnapshot { .. }
            | Self::SetSdkEndpoint { .. }
            | Self::CancelOp(_)
            | Self::DeleteOps(_)
            | Self::StartJob { .. }
            | Self::CancelJob(_) => Level::FIRST,
        }
    }
}
