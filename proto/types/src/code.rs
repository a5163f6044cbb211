//! Return codes, with the numbers and texts of OpenMLDB where it has them. Codes of Stela begin at 170.
//!
//! A [`Refusal`] is sent to the caller. Inside of the servers errors have their own types, which the services convert.

use std::fmt;

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $number:literal, $text:literal;)*) => {
        /// A return code.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[repr(i32)]
        pub enum Code {
            $($(#[$doc])* $name = $number,)*
        }

        impl Code {
            /// The default text.
            #[must_use]
            pub fn text(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }

            /// The code with this number.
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
    /// No such table, or no such partition here.
    TableNotFound = 100, "table does not exist";
    /// A table of that name exists.
    TableExists = 101, "table already exists";
    /// This replica is the leader.
    TableIsLeader = 102, "table is leader";
    /// This replica is not the leader. The reply names the leader if it is known.
    TableIsFollower = 103, "table is follower";
    /// The replica is loading and not readable yet.
    TableLoading = 104, "table is loading";
    /// The state of the replica does not allow the request. The text names the state.
    TableNotNormal = 105, "table status is not kTableNormal";
    /// A snapshot of the replica is being made.
    MakingSnapshot = 106, "table status is kMakingSnapshot";
    /// The request needs the replica's snapshots to be paused.
    SnapshotNotPaused = 107, "snapshot is not paused";
    /// No such index.
    IndexNotFound = 108, "idx name not found";
    /// No such key.
    KeyNotFound = 109, "key not found";
    /// A dimension names no index of the table, or has an empty key.
    InvalidDimension = 115, "invalid dimension parameter";
    /// A row cannot be stored. The text has the cause.
    PutFailed = 116, "put failed";
    /// The start time of a range is less than its end time: ranges go from new to old.
    StartBeforeEnd = 117, "starttime less than endtime";
    /// Writing to the disk failed.
    WriteDataFailed = 127, "write data failed";
    /// The partition has no followers.
    HasNoFollower = 134, "has no follower";
    /// No such operation.
    OpNotFound = 136, "op id does not exist";
    /// No index uses that column as its time.
    TsNotFound = 137, "ts name not found";
    /// This tablet has no copy of the partition on disk.
    NoCopy = 138, "fail to get table db root path";
    /// An index of that name exists.
    IndexExists = 141, "index has already exist!";
    /// The index cannot be deleted.
    IndexIsNeeded = 142, "index is primary key";
    /// An index cannot be added. The text has the cause.
    AddIndexFailed = 143, "add index failed.";
    /// The indexes have reached the memory limit (`--max_memory_mb`).
    MemoryFull = 160, "exceed max memory";
    /// A delete does not select rows correctly. The text has the cause.
    InvalidDeletion = 161, "invalid args";
    /// The server does not exist or is offline.
    ServerNotFound = 155, "server_name does not exist or offline";
    /// Another server has that SDK endpoint.
    SdkEndpointTaken = 156, "sdkendpoint duplicate";
    /// The epoch of the request is not that of the partition's leader.
    StaleEpoch = 170, "stale epoch";
    /// The leader could not commit or renew its lease (R9), or got no read permit in time (R11).
    LeaseExpired = 171, "kLeaseExpired: the leader has lost contact; try again";
    /// The outcome of a write is unknown, and cannot be found out any more (R32).
    UnknownOutcome = 172, "kUnknownOutcome: the write may or may not have been applied";
    /// Fewer replicas are in sync than the table requires (`min_insync`).
    NotEnoughInSync = 173, "not enough replicas in sync";
    /// A queue is full.
    Busy = 174, "too many requests are waiting; try again";
    /// The disk is full. Reads still work, writes do not.
    DiskFull = 175, "disk is full: the partition is read-only until space is back";
    /// The replica cannot prove that its copy is complete.
    Quarantined = 176, "replica is quarantined: its copy cannot be proven whole";
    /// A key, a value or a request exceeds its limit.
    TooLarge = 177, "too large";
    /// The leader of the partition does not serve requests yet.
    NotServing = 178, "the leader is not serving yet; try again";
    /// The server belongs to another cluster than the one asked for.
    WrongCluster = 179, "wrong cluster";
    /// The message is invalid: no version of Stela sends it.
    Malformed = 180, "malformed message";
    /// The replica lacks a write that the read asks for (R35).
    Behind = 181, "the replica is behind what was asked for; try another one, or the leader";
    /// The sender does not know an index that was added to the table.
    StaleTable = 182, "the table has a new index: open the table again";
    /// The index is being filled. It serves reads once it has all rows.
    IndexFilling = 183, "the index is being filled; see showopstatus";
    /// The request needs a format level that is not in force yet, as a process of the cluster does not support it.
    LevelTooLow = 184, "the cluster's format level is too low";
    /// A key was sent to a partition where it does not belong.
    WrongPartition = 185, "the key belongs to another partition";
    /// The rows that a watch asks for are not in the log any more.
    HistoryGone = 186, "the log does not go back that far: read the table again, and watch from there";
    /// A file of a backup is damaged, or its place refuses.
    BackupFailed = 187, "the place of the backup refuses";
    /// The caller did not log in, or may not do this.
    NotAllowed = 188, "not allowed";
    /// The nameserver does not lead and cannot reach the leader.
    NotLeader = 300, "nameserver is not leader";
    /// A manual command is refused because `auto_failover` is on.
    AutoFailoverEnabled = 301, "auto_failover is enabled";
    /// No such tablet.
    EndpointNotFound = 302, "endpoint does not exist";
    /// The tablet is offline.
    TabletNotHealthy = 303, "tablet is not healthy";
    /// A metadata write was not committed in time. Its outcome is unknown.
    SetFailed = 304, "set meta failed: no quorum of nameservers within the deadline; the outcome is unknown";
    /// A parameter is out of range.
    InvalidParameter = 307, "invalid parameter";
    /// No such partition.
    PidNotFound = 308, "pid does not exist";
    /// The operation is not possible in the current state.
    CreateOpFailed = 305, "create op failed";
    /// The partition has a leader, and no other replica was named.
    LeaderIsAlive = 309, "leader is alive";
    /// The operation has ended or does not exist.
    OpNotOpen = 312, "op status is not kDoing or kInited";
    /// The tablet already has a replica of that partition.
    PidExists = 317, "pid already exists";
    /// The tablet that a replica should leave does not exist or is offline.
    SourceNotHealthy = 318, "src_endpoint does not exist or not healthy";
    /// The tablet that should get a replica does not exist or is offline.
    DestinationNotHealthy = 319, "des_endpoint does not exist or not healthy";
    /// A replica cannot be moved. The text has the cause.
    MigrateFailed = 320, "migrate failed";
    /// None of the named replicas exists.
    NoPidUpdated = 321, "no pid has update";
    /// A column of that name exists.
    ColumnExists = 323, "field name repeated in table_info!";
    /// The table has reached the limit of added columns.
    TooManyColumns = 324, "the count of adding field is more than 63";
    /// An operation of that kind is running.
    OpExists = 334, "there is already a task running";
    /// A key column of an index does not exist, or its type cannot be a key.
    WrongColumnKey = 519, "wrong column key!";
    /// No follower can become the leader.
    NoAliveFollower = 310, "no alive follower";
    /// There are fewer healthy tablets than replicas.
    TooFewTablets = 314, "healthy endpoint num is less than replica num";
    /// A database of that name exists.
    DatabaseExists = 801, "database already exists";
    /// No such database.
    DatabaseNotFound = 802, "database not found";
    /// The database still has tables.
    DatabaseNotEmpty = 803, "database not empty";
    /// The server did not answer.
    RpcFailed = 1004, "rpc failed";
}

/// Why a request was refused: a code and a text for the caller.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub struct Refusal {
    /// The code.
    pub code: Code,
    /// The text.
    pub text: String,
}

impl Refusal {
    /// Creates a refusal with its own text.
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
