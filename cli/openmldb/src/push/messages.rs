//! The messages of a tablet that have to do with replicas, and those of brpc around them.
//!
//! `required` fields are always sent, as OpenMLDB does; where one is missing, it is 0.

use bytes::Bytes;

use crate::entry::Entry;

/// The service of all calls.
pub const SERVICE: &str = "openmldb.api.TabletServer";
/// A leader asks a replica how far it is, or sends entries: [`AppendEntries`], answered by [`Appended`].
pub const APPEND_ENTRIES: &str = "AppendEntries";
/// Asks a leader to send its log: [`Replica`], answered by [`Done`].
pub const ADD_REPLICA: &str = "AddReplica";
/// Asks a leader to send nothing more: [`Replica`], answered by [`Done`].
pub const DEL_REPLICA: &str = "DelReplica";
/// Asks a leader how long its log is, and who gets it: [`Replica`] without an address, answered by [`Followers`].
pub const GET_FOLLOWERS: &str = "GetTableFollower";

/// Asks a leader which snapshot it has: [`Partition`], answered by [`Shown`].
pub const GET_MANIFEST: &str = "GetManifest";
/// Asks a tablet for the state of all its partitions: an empty message, answered by [`Statuses`].
pub const GET_STATUS: &str = "GetTableStatus";
/// Asks a leader to make no snapshots: [`Partition`], answered by [`Done`].
pub const PAUSE_SNAPSHOT: &str = "PauseSnapshot";
/// Lets it go on: [`Partition`], answered by [`Done`].
pub const RECOVER_SNAPSHOT: &str = "RecoverSnapshot";
/// Asks a leader to send its snapshot: [`SendSnapshot`], answered by [`Done`] before it begins.
pub const SEND_SNAPSHOT: &str = "SendSnapshot";
/// A leader sends a part of a file: [`SendData`], answered by [`Done`].
pub const SEND_DATA: &str = "SendData";
/// A leader has sent a whole file: [`CheckFile`], answered by [`Done`].
pub const CHECK_FILE: &str = "CheckFile";

/// The codes in answers of a tablet.
pub mod code {
    /// It is done.
    pub const OK: i32 = 0;
    /// The tablet does not have the partition.
    pub const NO_TABLE: i32 = 100;
    /// The tablet has the partition, but does not lead it.
    pub const NOT_LEADER: i32 = 103;
    /// The tablet is making a snapshot of the partition, or loads it.
    pub const NOT_NORMAL: i32 = 105;
    /// The tablet may be making a new snapshot, so it does not send this one.
    pub const NOT_PAUSED: i32 = 107;
    /// The receiver was added before.
    pub const ALREADY_ADDED: i32 = 119;
    /// The receiver could not be added.
    pub const NOT_ADDED: i32 = 120;
    /// A replica does not take the entries.
    pub const NOT_APPENDED: i32 = 122;
    /// The file is not known, or cannot be written.
    pub const NO_FILE: i32 = 124;
    /// Another block has to come next.
    pub const OTHER_BLOCK: i32 = 125;
    /// The snapshot is on its way.
    pub const SENDING: i32 = 128;
    /// The log goes to nobody. The answer has its length nevertheless.
    pub const NO_FOLLOWER: i32 = 134;
}

/// The first part of each frame.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Meta {
    /// Present in requests.
    #[prost(message, optional, tag = "1")]
    pub request: Option<Request>,
    /// Present in answers.
    #[prost(message, optional, tag = "2")]
    pub response: Option<Response>,
    /// How the message is compressed; 0: it is not.
    #[prost(int32, required, tag = "3")]
    pub compress_type: i32,
    /// An answer has the number of its request.
    #[prost(int64, required, tag = "4")]
    pub correlation_id: i64,
    /// The last bytes of the frame do not belong to the message.
    #[prost(int32, tag = "5")]
    pub attachment_size: i32,
    /// Who calls, in the first request of a connection.
    #[prost(bytes = "bytes", optional, tag = "7")]
    pub authentication_data: Option<Bytes>,
}

/// What is called.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Request {
    /// [`SERVICE`].
    #[prost(string, required, tag = "1")]
    pub service_name: String,
    /// The method.
    #[prost(string, required, tag = "2")]
    pub method_name: String,
    /// A number for logs.
    #[prost(int64, required, tag = "3")]
    pub log_id: i64,
}

/// Whether the call arrived.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Response {
    /// A number of brpc's; 0: the message has the answer.
    #[prost(int32, required, tag = "1")]
    pub error_code: i32,
    /// What went wrong.
    #[prost(string, tag = "2")]
    pub error_text: String,
}

/// Entries of a leader's log; without entries, the question how far the replica is.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AppendEntries {
    /// The log index before the first entry.
    #[prost(uint64, required, tag = "2")]
    pub pre_log_index: u64,
    /// In order.
    #[prost(message, repeated, tag = "4")]
    pub entries: Vec<Entry>,
    /// The table.
    #[prost(uint32, required, tag = "6")]
    pub tid: u32,
    /// The partition.
    #[prost(uint32, required, tag = "7")]
    pub pid: u32,
    /// The term of the leader that sends; 0 in an installation without ZooKeeper.
    #[prost(uint64, required, tag = "8")]
    pub term: u64,
}

/// The answer to [`AppendEntries`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Appended {
    /// The last log index that the replica has.
    #[prost(uint64, optional, tag = "1")]
    pub log_offset: Option<u64>,
    /// One of [`code`].
    #[prost(int32, required, tag = "2")]
    pub code: i32,
    /// The same in words.
    #[prost(string, required, tag = "3")]
    pub msg: String,
}

/// A receiver for the log of a partition.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Replica {
    /// The table.
    #[prost(uint32, required, tag = "1")]
    pub tid: u32,
    /// The partition.
    #[prost(uint32, required, tag = "2")]
    pub pid: u32,
    /// `host:port` of the receiver.
    #[prost(string, required, tag = "3")]
    pub endpoint: String,
}

/// The answer to calls that return nothing.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Done {
    /// One of [`code`].
    #[prost(int32, required, tag = "1")]
    pub code: i32,
    /// The same in words.
    #[prost(string, required, tag = "2")]
    pub msg: String,
}

/// The answer to [`GET_FOLLOWERS`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Followers {
    /// One of [`code`].
    #[prost(int32, tag = "1")]
    pub code: i32,
    /// The same in words.
    #[prost(string, tag = "2")]
    pub msg: String,
    /// The last log index of the leader.
    #[prost(uint64, tag = "3")]
    pub offset: u64,
    /// Who gets the log.
    #[prost(message, repeated, tag = "4")]
    pub followers: Vec<Follower>,
}

/// Who gets the log of a partition.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Follower {
    /// `host:port`
    #[prost(string, tag = "1")]
    pub endpoint: String,
    /// The last log index that it has acknowledged.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
}

/// A partition.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Partition {
    /// The table.
    #[prost(uint32, required, tag = "1")]
    pub tid: u32,
    /// The partition.
    #[prost(uint32, required, tag = "2")]
    pub pid: u32,
}

/// The answer to [`GET_MANIFEST`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Shown {
    /// One of [`code`].
    #[prost(int32, tag = "1")]
    pub code: i32,
    /// The same in words.
    #[prost(string, tag = "2")]
    pub msg: String,
    /// The newest snapshot.
    #[prost(message, optional, tag = "3")]
    pub manifest: Option<Manifest>,
}

/// A snapshot.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Manifest {
    /// The last entry that it covers.
    #[prost(uint64, tag = "1")]
    pub offset: u64,
    /// Its file; empty: there is no snapshot.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The number of entries in it.
    #[prost(uint64, optional, tag = "3")]
    pub count: Option<u64>,
}

/// The answer to [`GET_STATUS`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Statuses {
    /// All partitions of the tablet.
    #[prost(message, repeated, tag = "1")]
    pub partitions: Vec<Status>,
}

/// The state of a partition on a tablet.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Status {
    /// The table.
    #[prost(uint32, tag = "1")]
    pub tid: u32,
    /// The partition.
    #[prost(uint32, tag = "2")]
    pub pid: u32,
    /// The last log index.
    #[prost(uint64, tag = "3")]
    pub offset: u64,
    /// [`LOADING`], or another state.
    #[prost(int32, optional, tag = "5")]
    pub state: Option<i32>,
    /// The indexes, in their order.
    #[prost(message, repeated, tag = "11")]
    pub indexes: Vec<IndexStatus>,
}

/// The state of a partition that serves.
pub const NORMAL: i32 = 1;
/// The state of a partition that is being loaded, and reports the offset 0 until then.
pub const LOADING: i32 = 2;

/// The size of an index.
#[derive(Clone, PartialEq, prost::Message)]
pub struct IndexStatus {
    /// The rows of each segment. Deleted and expired rows count until the tablet has collected them.
    #[prost(uint64, repeated, packed = "false", tag = "2")]
    pub rows: Vec<u64>,
}

/// Who gets the snapshot of a partition.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SendSnapshot {
    /// The table.
    #[prost(uint32, required, tag = "1")]
    pub tid: u32,
    /// The partition.
    #[prost(uint32, required, tag = "2")]
    pub pid: u32,
    /// `host:port` of the receiver.
    #[prost(string, required, tag = "3")]
    pub endpoint: String,
    /// The table as [`SendData`] will name it.
    #[prost(uint32, tag = "5")]
    pub remote_tid: u32,
}

/// A part of a file, whose bytes are the attachment.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SendData {
    /// The table.
    #[prost(uint32, required, tag = "1")]
    pub tid: u32,
    /// The partition.
    #[prost(uint32, required, tag = "2")]
    pub pid: u32,
    /// The file.
    #[prost(string, required, tag = "3")]
    pub file_name: String,
    /// 0: the file begins, without bytes; then 1, 2, 3 …
    #[prost(uint64, required, tag = "4")]
    pub block_id: u64,
    /// The number of bytes.
    #[prost(uint32, tag = "5")]
    pub block_size: u32,
    /// The directory, if it is one of a table on disk.
    #[prost(string, tag = "7")]
    pub dir_name: String,
}

/// How long a file should be.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CheckFile {
    /// The table.
    #[prost(uint32, tag = "1")]
    pub tid: u32,
    /// The partition.
    #[prost(uint32, tag = "2")]
    pub pid: u32,
    /// The file.
    #[prost(string, tag = "3")]
    pub file: String,
    /// Its length.
    #[prost(uint64, tag = "4")]
    pub size: u64,
    /// As in [`SendData`].
    #[prost(string, tag = "5")]
    pub dir_name: String,
}
