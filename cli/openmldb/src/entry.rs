//! The entries of a partition's log. They are the same in binlogs, in snapshots and on the wire.

/// One put or delete.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Entry {
    /// The term of the leader that wrote it.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// 1, 2, 3 … in each partition.
    #[prost(uint64, tag = "2")]
    pub log_index: u64,
    /// The key, in tables without columns.
    #[prost(bytes = "bytes", tag = "3")]
    pub key: bytes::Bytes,
    /// The row, or any bytes in tables without columns.
    #[prost(bytes = "bytes", tag = "4")]
    pub value: bytes::Bytes,
    /// A put: the time of the insertion in milliseconds. A delete: the upper end of the range, itself included.
    #[prost(uint64, optional, tag = "5")]
    pub time: Option<u64>,
    /// The keys of the indexes that belong to this partition.
    #[prost(message, repeated, tag = "6")]
    pub dimensions: Vec<Dimension>,
    /// [`DELETE`], or a put.
    #[prost(uint32, optional, tag = "7")]
    pub method: Option<u32>,
    /// A delete: the lower end of the range, itself excluded.
    #[prost(uint64, optional, tag = "9")]
    pub after: Option<u64>,
    /// A delete without a key: the time column that is meant.
    #[prost(string, optional, tag = "10")]
    pub time_column: Option<String>,
}

impl Entry {
    /// Tells this entry from another one with the same log index, whichever replica or file it comes from.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        crate::record::Record::parse(&prost::Message::encode_to_vec(self))
            .map_or(0, |record| record.fingerprint())
    }
}

/// The method of a delete.
pub const DELETE: u32 = 2;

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
