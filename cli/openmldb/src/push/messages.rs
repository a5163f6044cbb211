//! The protobuf messages of OpenMLDB's replication protocol, and brpc's envelope around them.
//!
//! `required` fields are always sent, as OpenMLDB does. A missing one decodes as 0.

use bytes::Bytes;

use crate::entry::Entry;

/// The name of the tablet service.
pub const SERVICE: &str = "openmldb.api.TabletServer";
/// A leader queries a replica's position or sends entries: [`AppendEntries`], answered by [`AppendEntriesResponse`].
pub const APPEND_ENTRIES: &str = "AppendEntries";
/// Asks a leader to send its log: [`Replica`], answered by [`StatusResponse`].
pub const ADD_REPLICA: &str = "AddReplica";
/// Asks a leader to stop sending its log: [`Replica`], answered by [`StatusResponse`].
pub const DEL_REPLICA: &str = "DelReplica";
/// Asks a leader for its log offset and its followers: [`Replica`] without an address, answered by [`Followers`].
pub const GET_FOLLOWERS: &str = "GetTableFollower";

/// Asks a leader which snapshot it has: [`Partition`], answered by [`ManifestResponse`].
pub const GET_MANIFEST: &str = "GetManifest";
/// Asks a tablet for the state of all its partitions: an empty message, answered by [`Statuses`].
pub const GET_STATUS: &str = "GetTableStatus";
/// Asks a leader to pause making snapshots: [`Partition`], answered by [`StatusResponse`].
pub const PAUSE_SNAPSHOT: &str = "PauseSnapshot";
/// Asks a leader to resume making snapshots: [`Partition`], answered by [`StatusResponse`].
pub const RECOVER_SNAPSHOT: &str = "RecoverSnapshot";
/// Asks a leader to send its snapshot: [`SendSnapshot`], answered by [`StatusResponse`] before the transfer starts.
pub const SEND_SNAPSHOT: &str = "SendSnapshot";
/// A leader sends one block of a file: [`SendData`], answered by [`StatusResponse`].
pub const SEND_DATA: &str = "SendData";
/// A leader has finished sending a file: [`CheckFile`], answered by [`StatusResponse`].
pub const CHECK_FILE: &str = "CheckFile";

/// The status codes in a tablet's responses.
pub mod code {
    /// Success.
    pub const OK: i32 = 0;
    /// The tablet does not have the partition.
    pub const NO_TABLE: i32 = 100;
    /// The tablet has the partition, but does not lead it.
    pub const NOT_LEADER: i32 = 103;
    /// The tablet is making a snapshot of the partition, or is loading it.
    pub const NOT_NORMAL: i32 = 105;
    /// Snapshots are not paused, so the tablet does not send the current one.
    pub const NOT_PAUSED: i32 = 107;
    /// The receiver was added before.
    pub const ALREADY_ADDED: i32 = 119;
    /// The receiver could not be added.
    pub const NOT_ADDED: i32 = 120;
    /// The replica rejects the entries.
    pub const NOT_APPENDED: i32 = 122;
    /// The file is not known, or cannot be written.
    pub const NO_FILE: i32 = 124;
    /// The block is out of sequence.
    pub const OTHER_BLOCK: i32 = 125;
    /// The snapshot is already being sent.
    pub const SENDING: i32 = 128;
    /// The partition has no followers. The response still contains the log offset.
    pub const NO_FOLLOWER: i32 = 134;
}

/// brpc's metadata at the start of each frame.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RpcMeta {
    /// Present in requests.
    #[prost(message, optional, tag = "1")]
    pub request: Option<Request>,
    /// Present in responses.
    #[prost(message, optional, tag = "2")]
    pub response: Option<Response>,
    /// The compression of the message, or 0 for none.
    #[prost(int32, required, tag = "3")]
    pub compress_type: i32,
    /// Matches a response to its request.
    #[prost(int64, required, tag = "4")]
    pub correlation_id: i64,
    /// The number of bytes at the end of the frame that form the attachment.
    #[prost(int32, tag = "5")]
    pub attachment_size: i32,
    /// The caller's credentials, in the first request of a connection.
    #[prost(bytes = "bytes", optional, tag = "7")]
    pub authentication_data: Option<Bytes>,
}

/// The service and method that a request calls.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Request {
    /// The service name, such as [`SERVICE`].
    #[prost(string, required, tag = "1")]
    pub service_name: String,
    /// The method.
    #[prost(string, required, tag = "2")]
    pub method_name: String,
    /// An id for log messages.
    #[prost(int64, required, tag = "3")]
    pub log_id: i64,
}

/// The transport-level result of a call.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Response {
    /// brpc's error code, or 0 if the body holds the response.
    #[prost(int32, required, tag = "1")]
    pub error_code: i32,
    /// The error message.
    #[prost(string, tag = "2")]
    pub error_text: String,
}

/// Entries of a leader's log. A request without entries queries the replica's position.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AppendEntries {
    /// The log index before the first entry.
    #[prost(uint64, required, tag = "2")]
    pub pre_log_index: u64,
    /// The entries, in log order.
    #[prost(message, repeated, tag = "4")]
    pub entries: Vec<Entry>,
    /// The table.
    #[prost(uint32, required, tag = "6")]
    pub tid: u32,
    /// The partition.
    #[prost(uint32, required, tag = "7")]
    pub pid: u32,
    /// The sending leader's term, or 0 in an installation without ZooKeeper.
    #[prost(uint64, required, tag = "8")]
    pub term: u64,
}

/// The response to [`AppendEntries`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct AppendEntriesResponse {
    /// The last log index that the replica has.
    #[prost(uint64, optional, tag = "1")]
    pub log_offset: Option<u64>,
    /// One of [`code`].
    #[prost(int32, required, tag = "2")]
    pub code: i32,
    /// The status message.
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

/// The response to calls that return only a status.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StatusResponse {
    /// One of [`code`].
    #[prost(int32, required, tag = "1")]
    pub code: i32,
    /// The status message.
    #[prost(string, required, tag = "2")]
    pub msg: String,
}

/// The response to [`GET_FOLLOWERS`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Followers {
    /// One of [`code`].
    #[prost(int32, tag = "1")]
    pub code: i32,
    /// The status message.
    #[prost(string, tag = "2")]
    pub msg: String,
    /// The last log index of the leader.
    #[prost(uint64, tag = "3")]
    pub offset: u64,
    /// The replicas to which the leader sends its log.
    #[prost(message, repeated, tag = "4")]
    pub followers: Vec<Follower>,
}

/// A replica to which a leader sends its log.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Follower {
    /// The follower's `host:port`.
    #[prost(string, tag = "1")]
    pub endpoint: String,
    /// The last log index that the follower has acknowledged.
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

/// The response to [`GET_MANIFEST`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct ManifestResponse {
    /// One of [`code`].
    #[prost(int32, tag = "1")]
    pub code: i32,
    /// The status message.
    #[prost(string, tag = "2")]
    pub msg: String,
    /// The newest snapshot.
    #[prost(message, optional, tag = "3")]
    pub manifest: Option<Manifest>,
}

/// The description of a snapshot.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Manifest {
    /// The last log index that the snapshot covers.
    #[prost(uint64, tag = "1")]
    pub offset: u64,
    /// The file name, which is empty if there is no snapshot.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The number of entries in the snapshot.
    #[prost(uint64, optional, tag = "3")]
    pub count: Option<u64>,
}

/// The response to [`GET_STATUS`].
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

/// The state of a partition that is serving.
pub const NORMAL: i32 = 1;
/// The state of a partition that is being loaded. It reports offset 0 meanwhile.
pub const LOADING: i32 = 2;

/// The size of an index.
#[derive(Clone, PartialEq, prost::Message)]
pub struct IndexStatus {
    /// The row count of each segment, including deleted and expired rows that are not yet collected.
    #[prost(uint64, repeated, packed = "false", tag = "2")]
    pub rows: Vec<u64>,
}

/// Asks a leader to send the snapshot of a partition to a receiver.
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
    /// The table id to use in [`SendData`].
    #[prost(uint32, tag = "5")]
    pub remote_tid: u32,
}

/// One block of a file. The data is in the attachment.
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
    /// The block number. Block 0 starts the file and has no data.
    #[prost(uint64, required, tag = "4")]
    pub block_id: u64,
    /// The number of bytes.
    #[prost(uint32, tag = "5")]
    pub block_size: u32,
    /// The directory, for a disk table.
    #[prost(string, tag = "7")]
    pub dir_name: String,
}

/// Announces the final length of a file.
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
    /// The file's length in bytes.
    #[prost(uint64, tag = "4")]
    pub size: u64,
    /// The directory, as in [`SendData`].
    #[prost(string, tag = "5")]
    pub dir_name: String,
}
