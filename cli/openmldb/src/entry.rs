//! The entries of a partition's log, which have the same encoding in binlogs, in snapshots and on the wire.

pub use crate::record::DELETE;
use crate::record::Record;

/// One put or delete.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Entry {
    /// The term of the leader that wrote the entry.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The position in the partition's log, starting at 1.
    #[prost(uint64, tag = "2")]
    pub log_index: u64,
    /// The key, in tables without columns.
    #[prost(bytes = "bytes", tag = "3")]
    pub key: bytes::Bytes,
    /// The row, or any bytes in tables without columns.
    #[prost(bytes = "bytes", tag = "4")]
    pub value: bytes::Bytes,
    /// For a put, the insertion time in milliseconds. For a delete, the inclusive upper bound of the time range.
    #[prost(uint64, optional, tag = "5")]
    pub time: Option<u64>,
    /// The keys of the indexes that belong to this partition.
    #[prost(message, repeated, tag = "6")]
    pub dimensions: Vec<Dimension>,
    /// [`DELETE`] for a delete; anything else is a put.
    #[prost(uint32, optional, tag = "7")]
    pub method: Option<u32>,
    /// For a delete, the exclusive lower bound of the time range.
    #[prost(uint64, optional, tag = "9")]
    pub after: Option<u64>,
    /// For a delete without a key, the time column to which the range applies.
    #[prost(string, optional, tag = "10")]
    pub time_column: Option<String>,
}

impl Entry {
    /// Returns a hash that distinguishes entries with the same log index, regardless of which replica or file they come
    /// from.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        let bytes = prost::Message::encode_to_vec(self);
        Record::parse(&bytes).map_or(0, |record| record.fingerprint())
    }
}

/// The key of an entry under one index.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Dimension {
    /// The values of the index's columns, joined by `|`.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: bytes::Bytes,
    /// The number of the index.
    #[prost(uint32, tag = "2")]
    pub index: u32,
}
