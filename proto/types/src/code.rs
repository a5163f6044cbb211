//! Return codes. They use OpenMLDB's numbers and messages where OpenMLDB has an equivalent. Stela's own codes start
//! at 170.
//!
//! A [`Refusal`] is the error that is sent to the caller. Inside the servers, errors have their own types, which the
//! services convert. [`Malformed`] is the error of every conversion from a message.

use std::fmt;

/// Defines [`Code`] and its lookups from entries of the form `Name = number, "default message";`.
macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $number:literal, $text:literal;)*) => {
        /// A return code.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[repr(i32)]
        pub enum Code {
            $($(#[$doc])* $name = $number,)*
        }

        impl Code {
            /// Returns the default message.
            #[must_use]
            pub fn text(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }

            /// Returns the code with this number, or `None` if the number is unknown.
            #[must_use]
            pub fn from_number(number: i32) -> Option<Self> {
                match number { $($number => Some(Self::$name),)* _ => None }
            }
        }
    };
}

codes! {
    /// Success.
    Ok = 0, "ok";
    /// The table does not exist, or this tablet does not host the partition.
    TableNotFound = 100, "table does not exist";
    /// A table with this name already exists.
    TableExists = 101, "table already exists";
    /// This replica is the leader.
    TableIsLeader = 102, "table is leader";
    /// This replica is not the leader. The reply names the leader if it is known.
    TableIsFollower = 103, "table is follower";
    /// The replica is loading and not readable yet.
    TableLoading = 104, "table is loading";
    /// The state of the replica does not allow the request. The message names the state.
    TableNotNormal = 105, "table status is not kTableNormal";
    /// A snapshot of the replica is being created.
    MakingSnapshot = 106, "table status is kMakingSnapshot";
    /// The request requires the replica's snapshots to be paused.
    SnapshotNotPaused = 107, "snapshot is not paused";
    /// The index does not exist.
    IndexNotFound = 108, "idx name not found";
    /// The key does not exist.
    KeyNotFound = 109, "key not found";
    /// A dimension refers to an unknown index, or has an empty key.
    InvalidDimension = 115, "invalid dimension parameter";
    /// A row cannot be stored. The message gives the cause.
    PutFailed = 116, "put failed";
    /// The start time of a range is less than its end time. Ranges run from newest to oldest.
    StartBeforeEnd = 117, "starttime less than endtime";
    /// Writing to the disk failed.
    WriteDataFailed = 127, "write data failed";
    /// The partition has no followers.
    HasNoFollower = 134, "has no follower";
    /// The operation does not exist.
    OpNotFound = 136, "op id does not exist";
    /// No index uses this column as its timestamp column.
    TsNotFound = 137, "ts name not found";
    /// This tablet has no replica of the partition on disk.
    NoCopy = 138, "fail to get table db root path";
    /// An index with this name already exists.
    IndexExists = 141, "index has already exist!";
    /// The index cannot be deleted.
    IndexIsNeeded = 142, "index is primary key";
    /// An index cannot be added. The message gives the cause.
    AddIndexFailed = 143, "add index failed.";
    /// The indexes have reached the memory limit (`--max-memory-mb`).
    MemoryFull = 160, "exceed max memory";
    /// The row selection of a delete request is invalid. The message gives the cause.
    InvalidDeletion = 161, "invalid args";
    /// The server does not exist or is offline.
    ServerNotFound = 155, "server_name does not exist or offline";
    /// Another server already uses this SDK endpoint.
    SdkEndpointTaken = 156, "sdkendpoint duplicate";
    /// The epoch in the request differs from the epoch of the partition's leader.
    StaleEpoch = 170, "stale epoch";
    /// The leader could neither commit nor renew its lease (R9), or did not obtain a read permit in time (R11).
    LeaseExpired = 171, "kLeaseExpired: the leader has lost contact; try again";
    /// The outcome of a write is unknown and can no longer be determined, because only the latest writes are remembered
    /// (R32).
    UnknownOutcome = 172, "kUnknownOutcome: the write may or may not have been applied";
    /// Fewer replicas are in sync than the table requires (`min_insync` or `min_insync_zones`).
    NotEnoughInSync = 173, "not enough replicas in sync";
    /// A request queue is full.
    Busy = 174, "too many requests are waiting; try again";
    /// The disk is full. Writes are rejected, but reads are still served.
    DiskFull = 175, "disk is full: the partition is read-only until space is back";
    /// The replica cannot prove that its data is complete.
    Quarantined = 176, "replica is quarantined: its copy cannot be proven whole";
    /// A key, a value or a request exceeds its limit.
    TooLarge = 177, "too large";
    /// The leader of the partition does not serve requests yet.
    NotServing = 178, "the leader is not serving yet; try again";
    /// The server belongs to a different cluster than the one in the request.
    WrongCluster = 179, "wrong cluster";
    /// The message is invalid: no version of Stela sends it.
    Malformed = 180, "malformed message";
    /// The replica has not yet applied a write that the read requires (R35).
    Behind = 181, "the replica is behind what was asked for; try another one, or the leader";
    /// The sender's table definition lacks an index that was added to the table.
    StaleTable = 182, "the table has a new index: open the table again";
    /// The index is being backfilled. It serves reads once it has all rows.
    IndexFilling = 183, "the index is being filled; see showopstatus";
    /// The request requires a format level that is not active yet, because a process in the cluster does not support
    /// it.
    LevelTooLow = 184, "the cluster's format level is too low";
    /// A key was sent to the wrong partition.
    WrongPartition = 185, "the key belongs to another partition";
    /// The rows that a watch requests are no longer in the log, or those at which a page has ended have been removed.
    HistoryGone = 186, "the log does not go back that far: read the table again, and watch from there";
    /// A backup file is corrupt, or the backup location rejected a request.
    BackupFailed = 187, "the place of the backup refuses";
    /// The caller is not authenticated, or lacks the permission for this request.
    NotAllowed = 188, "not allowed";
    /// The database has reached its storage quota. Puts are rejected, but reads and deletions are still served.
    QuotaExceeded = 189, "the database has reached its storage quota";
    /// The database exceeds its write rate quota. The put was not applied, and the message states when to retry it.
    RateLimited = 190, "the database exceeds its write rate quota";
    /// The cluster is a standby, or is handing over to one, and rejects changes to replicated tables. The message names
    /// the primary.
    Standby = 191, "this cluster is a standby and rejects writes";
    /// The partition has split since the caller read the table's definition. The request was not applied, and neither
    /// was an earlier attempt with the same request ID.
    PartitionSplit = 192, "the partition has split: open the table again";
    /// An earlier write with other content had the same idempotency key. The partition has not applied this one.
    IdempotencyKeyReused = 193, "the idempotency key was used for a different write: give each write its own key";
    /// The nameserver is not the leader and cannot reach the leader.
    NotLeader = 300, "nameserver is not leader";
    /// A manual command is rejected because `auto_failover` is enabled.
    AutoFailoverEnabled = 301, "auto_failover is enabled";
    /// The tablet does not exist.
    EndpointNotFound = 302, "endpoint does not exist";
    /// The tablet is offline.
    TabletNotHealthy = 303, "tablet is not healthy";
    /// A metadata write was not committed in time. Its outcome is unknown.
    SetFailed = 304, "set meta failed: no quorum of nameservers within the deadline; the outcome is unknown";
    /// A parameter is out of range.
    InvalidParameter = 307, "invalid parameter";
    /// The partition does not exist.
    PidNotFound = 308, "pid does not exist";
    /// The operation is not possible in the current state.
    CreateOpFailed = 305, "create op failed";
    /// The partition already has a leader, and the request names no other replica.
    LeaderIsAlive = 309, "leader is alive";
    /// The operation has finished or does not exist.
    OpNotOpen = 312, "op status is not kDoing or kInited";
    /// The tablet already has a replica of this partition.
    PidExists = 317, "pid already exists";
    /// The source tablet of a replica move does not exist or is offline.
    SourceNotHealthy = 318, "src_endpoint does not exist or not healthy";
    /// The destination tablet of a replica does not exist or is offline.
    DestinationNotHealthy = 319, "des_endpoint does not exist or not healthy";
    /// A replica cannot be moved. The message gives the cause.
    MigrateFailed = 320, "migrate failed";
    /// None of the named replicas exists.
    NoPidUpdated = 321, "no pid has update";
    /// A column with this name already exists.
    ColumnExists = 323, "field name repeated in table_info!";
    /// The table has reached the limit of added columns.
    TooManyColumns = 324, "the count of adding field is more than 63";
    /// An operation of this kind is already running.
    OpExists = 334, "there is already a task running";
    /// A key column of an index does not exist, or its type is not allowed in a key.
    WrongColumnKey = 519, "wrong column key!";
    /// No follower can become the leader.
    NoAliveFollower = 310, "no alive follower";
    /// There are fewer healthy tablets than replicas.
    TooFewTablets = 314, "healthy endpoint num is less than replica num";
    /// A database with this name already exists.
    DatabaseExists = 801, "database already exists";
    /// The database does not exist.
    DatabaseNotFound = 802, "database not found";
    /// The database still has tables.
    DatabaseNotEmpty = 803, "database not empty";
    /// The server did not respond.
    RpcFailed = 1004, "rpc failed";
}

/// The reason why a request was rejected, as a code and a message for the caller.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub struct Refusal {
    /// The return code.
    pub code: Code,
    /// The error message.
    pub text: String,
}

impl Refusal {
    /// Creates an error with a custom message.
    #[must_use]
    pub fn new(code: Code, text: impl Into<String>) -> Self {
        Self { code, text: text.into() }
    }
}

impl From<Code> for Refusal {
    fn from(code: Code) -> Self {
        Self::new(code, code.text())
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// A field of a message is missing or out of range.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("malformed message: field {0} is missing or out of range")]
pub struct Malformed(pub &'static str);

impl From<Malformed> for Refusal {
    fn from(error: Malformed) -> Self {
        Self::new(Code::Malformed, error.to_string())
    }
}

#[cfg(feature = "transport")]
impl From<Malformed> for tonic::Status {
    fn from(error: Malformed) -> Self {
        Self::invalid_argument(error.to_string())
    }
}
