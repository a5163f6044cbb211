//! Operator commands, which identify tables and tablets by name.
//!
//! Applying an order resolves its names and checks all preconditions in one step. An order is either executed entirely,
//! or rejected without any change and with the messages of OpenMLDB's nameserver.

use serde::{Deserialize, Serialize};
use stela_types::ids::{Epoch, JobId, OpId, TableId};
use stela_types::level::Level;
use stela_types::schema::{Column, ColumnSources, Index, Table, Ttl, WIDE_TABLES_LEVEL};
use stela_types::split::SPLIT_LEVEL;

use crate::job::JobKind;
use crate::op::OpStatus;

/// A reference to a table, by name or by id.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TableRef {
    /// By name.
    Name {
        /// The database name, or empty for a table without a database.
        db: String,
        /// The table name.
        name: String,
    },
    /// By id.
    Id(TableId),
}

/// The next leader of a partition.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Candidate {
    /// Any suitable replica, but only if the partition has no leader.
    IfNobodyLeads,
    /// Any suitable replica.
    Auto,
    /// The replica on the tablet with this endpoint.
    Endpoint(String),
}

/// One replica in the input of `settablepartition`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Row {
    /// The tablet of the replica.
    pub endpoint: String,
    /// Whether the replica is or was the leader.
    pub leader: bool,
    /// Whether the replica is alive.
    pub alive: bool,
}

/// Selects the operations to delete.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Which {
    /// The operation with this id. It is canceled first if it is open.
    Id(OpId),
    /// The operations with the given final status, in one database or, if `db` is empty, in all.
    Ended {
        /// The status.
        status: OpStatus,
        /// The database.
        db: String,
    },
}

/// A partition as found on the tablets.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AdoptedReplicas {
    /// The highest epoch in which one of its replicas acted.
    pub epoch: Epoch,
    /// The tablets that have a replica. For a known table, only those missing from the metadata need to be listed.
    pub endpoints: Vec<String>,
}

/// A change of a table's definition.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Alter {
    /// Sets the TTL of one index or of all indexes.
    Ttl {
        /// The time to live.
        ttl: Ttl,
        /// The index name, or empty for all indexes.
        index: String,
    },
    /// Adds a nullable column.
    AddColumn(Column),
    /// Adds an index. Existing rows are backfilled if the table has a schema. Otherwise the index finds them only after
    /// they are written again.
    AddIndex(Index),
    /// Deletes an index.
    DeleteIndex(String),
    /// Adds nullable columns, except those whose names exist.
    AddColumns(Vec<Column>, ColumnSources),
}

/// An operator command.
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
        /// The source tablet.
        from: String,
        /// The table.
        table: TableRef,
        /// The partitions.
        pids: Vec<u32>,
        /// The destination tablet.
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
        /// Whether the order is also accepted while `auto_failover` is on.
        always: bool,
    },
    /// `offlineendpoint`.
    OfflineEndpoint {
        /// The tablet.
        endpoint: String,
        /// How many operations may run concurrently. 0 means unlimited.
        concurrency: u32,
    },
    /// `recoverendpoint`.
    RecoverEndpoint {
        /// The tablet.
        endpoint: String,
        /// Whether the tablet gets back the leadership of the partitions that it led before.
        need_restore: bool,
        /// How many operations may run concurrently. 0 means unlimited.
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
        /// The partition, or `None` for all partitions.
        pid: Option<u32>,
        /// The tablet.
        endpoint: String,
        /// `true` (`yes`) releases the replicas, and `false` holds them.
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
        /// The address for clients in other networks. An empty string removes it.
        endpoint: String,
    },
    /// `cancelop`.
    CancelOp(OpId),
    /// `deleteop`.
    DeleteOps(Which),
    /// Starts a job, such as `stela ops recoverdata`.
    StartJob {
        /// The kind of job.
        kind: JobKind,
        /// The tablets that the job acts on.
        endpoints: Vec<String>,
        /// Whether the leaders of single-replica partitions may stay in place.
        allow_single_replica: bool,
    },
    /// Cancels a job. Its running operations still finish.
    CancelJob(JobId),
    /// `stela cluster forget`: removes a tablet that is permanently gone.
    Forget {
        /// The tablet.
        endpoint: String,
    },
    /// `stela cluster adopt`: adds replicas that exist on tablets but not in the metadata, after the nameservers were
    /// lost.
    Adopt {
        /// The table definition, including its id and creation index. An unknown table is added.
        table: Table,
        /// The table's partitions, in order.
        partitions: Vec<AdoptedReplicas>,
    },
    /// `undrop`.
    Undrop {
        /// The dropped table.
        table: TableRef,
        /// The new name, or empty to keep the old one.
        name: String,
    },
    /// `stela table split`.
    SplitTable {
        /// The table.
        table: TableRef,
        /// The number of partitions at the end of the split.
        partitions: u32,
    },
}

impl Order {
    /// Returns the format level that this order requires.
    #[must_use]
    pub fn level(&self) -> Level {
        match self {
            Self::Forget { .. } | Self::Undrop { .. } => Level(2),
            Self::SplitTable { .. } => SPLIT_LEVEL,
            Self::Adopt { table, .. } => Level(2).max(table.level()),
            Self::Alter { change: Alter::AddIndex(index), .. } => index.level(),
            Self::Alter { change: Alter::AddColumns(..), .. } => WIDE_TABLES_LEVEL,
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
