//! The write requests of clients, in the form in which they wait in the inbox.

use stela_engine::entry::{Expected, hash};
use stela_proto::tablet as pb;
use stela_shard::replica::RequestId;
use stela_types::code::Refusal;
use stela_types::ids::{PartitionId, PartitionKey};
use stela_types::put_rows::Rows;
use stela_types::route;
use stela_types::schema::{Ack, Table};
use stela_types::split::KeySpace;

/// The bytes that the size estimate of a deletion adds for each row and each dimension, besides keys and values.
const ROW_OVERHEAD_BYTES: usize = 16;
const DIMENSION_OVERHEAD_BYTES: usize = 8;

/// A write request from a client.
pub enum Request {
    /// An insertion of rows.
    Put(pb::PutRequest),
    /// An insertion that takes effect only if the newest row of its first key is the expected one.
    PutIfNewest(pb::PutRequest, Expected),
    /// The deletion of a key.
    Delete(pb::DeleteRequest),
}

impl From<pb::PutRequest> for Request {
    fn from(request: pb::PutRequest) -> Self {
        Self::Put(request)
    }
}

impl From<pb::DeleteRequest> for Request {
    fn from(request: pb::DeleteRequest) -> Self {
        Self::Delete(request)
    }
}

impl From<pb::PutIfNewestRequest> for Request {
    fn from(request: pb::PutIfNewestRequest) -> Self {
        let row = |row: pb::ScanRow| Expected::Row { ts: row.ts, hash: hash(&row.value) };
        let expected = request.newest.map_or(Expected::Nothing, row);
        Self::PutIfNewest(request.put.unwrap_or_default(), expected)
    }
}

impl Request {
    /// Returns the put request, or `None` for a deletion.
    pub(crate) fn put(&self) -> Option<&pb::PutRequest> {
        match self {
            Self::Put(put) | Self::PutIfNewest(put, _) => Some(put),
            Self::Delete(_) => None,
        }
    }

    /// Returns whether this is a put of points.
    pub(crate) fn is_merge(&self) -> bool {
        self.put().is_some_and(|put| put.merge.is_some())
    }

    /// Returns whether quotas apply. Deletions free space, and a backfill only indexes rows that are already stored.
    pub(crate) fn is_subject_to_quotas(&self) -> bool {
        match self {
            Self::Put(put) => !put.filling,
            Self::PutIfNewest(..) => true,
            Self::Delete(_) => false,
        }
    }

    pub(crate) fn target(&self) -> pb::Target {
        match self {
            Self::Put(put) | Self::PutIfNewest(put, _) => put.target.unwrap_or_default(),
            Self::Delete(delete) => delete.target.unwrap_or_default(),
        }
    }

    pub(crate) fn key(&self) -> PartitionKey {
        let target = self.target();
        PartitionKey::new(target.tid, target.pid)
    }

    pub(crate) fn id(&self) -> RequestId {
        match self {
            Self::Put(put) | Self::PutIfNewest(put, _) => {
                RequestId { session: put.session, seq: put.seq }
            }
            Self::Delete(delete) => RequestId { session: delete.session, seq: delete.seq },
        }
    }

    /// Rejects keys that have never belonged to the partition. If a split has moved any key to a child, returns the
    /// last key space of the partition that had all of them.
    pub(crate) fn check_keys(&self, table: &Table) -> Result<Option<KeySpace>, Refusal> {
        let pid = self.target().pid;
        if table.split.is_none() {
            self.try_for_each_key(|key| route::check(key, pid, table.partition_num))?;
            return Ok(None);
        }

        let partitioning = table.partitioning();
        let current = partitioning.key_space(PartitionId(pid));
        let mut enclosing = current;
        self.try_for_each_key(|key| {
            while !enclosing.contains(key) {
                if enclosing <= partitioning.first_key_space(current.pid) {
                    return Err(route::foreign_key_error(pid));
                }
                enclosing.modulus /= 2;
            }
            Ok(())
        })?;
        Ok((enclosing != current).then_some(enclosing))
    }

    /// Returns whether the effect depends on the partition's entire key space (S10). A deletion may have no key, or
    /// may also remove the rows from those other indexes whose keys are in the same partition.
    pub(crate) fn depends_on_key_space(&self, table: &Table) -> bool {
        let Self::Delete(delete) = self else { return false };
        let affects_other_indexes = !delete.only_there && table.live_indexes().count() > 1;
        if delete.rows.is_empty() {
            return delete.dimensions.is_empty() || affects_other_indexes;
        }

        // Deleting these rows is the first step of such a deletion. A caller without a count could not finish it.
        affects_other_indexes && self.target().partition_num == 0
    }

    #[inline]
    fn try_for_each_key(
        &self,
        mut check: impl FnMut(&[u8]) -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        match self {
            Self::Put(put) | Self::PutIfNewest(put, _) => Rows::of(put)
                .flat_map(|row| row.dimensions)
                .try_for_each(|dimension| check(dimension.key)),
            Self::Delete(delete) => {
                delete.dimensions.iter().try_for_each(|dimension| check(&dimension.key))?;
                delete.rows.iter().try_for_each(|row| check(&row.key))
            }
        }
    }

    /// The version of the table that the client knows.
    pub(crate) fn version(&self) -> u32 {
        match self {
            Self::Put(put) | Self::PutIfNewest(put, _) => put.table_version,
            Self::Delete(delete) => delete.table_version,
        }
    }

    /// Returns whether the client may have sent this request before.
    pub(crate) fn is_retry(&self) -> bool {
        match self {
            Self::Put(put) | Self::PutIfNewest(put, _) => put.again,
            Self::Delete(delete) => delete.again,
        }
    }

    /// Returns the acknowledgement level that the request asks for, or `None` for the table's default.
    pub(crate) fn requested_ack(&self) -> Option<Ack> {
        let level = match self {
            Self::Put(put) | Self::PutIfNewest(put, _) => put.ack(),
            Self::Delete(delete) => delete.ack(),
        };
        match level {
            pb::AckLevel::Table => None,
            pb::AckLevel::All => Some(Ack::All),
            pb::AckLevel::Leader => Some(Ack::Leader),
        }
    }

    /// Returns the approximate size of the request.
    pub(crate) fn bytes(&self) -> usize {
        let key_bytes = |dimensions: &[pb::Dimension]| {
            dimensions
                .iter()
                .map(|dimension| dimension.key.len() + DIMENSION_OVERHEAD_BYTES)
                .sum::<usize>()
        };

        match self {
            Self::Put(put) | Self::PutIfNewest(put, _) => {
                let merge = put
                    .merge
                    .iter()
                    .map(|merge| merge.layout.len() + size_of_val(&merge.expected[..]));
                Rows::of(put).packed_bytes() + merge.sum::<usize>()
            }
            Self::Delete(delete) => {
                let rows = delete
                    .rows
                    .iter()
                    .map(|row| row.key.len() + row.value.len() + ROW_OVERHEAD_BYTES);
                key_bytes(&delete.dimensions) + rows.sum::<usize>()
            }
        }
    }

    /// Returns the memory that the decoded request takes besides its keys and values.
    pub(crate) fn decoding_overhead(&self) -> usize {
        fn allocated<T>(items: &Vec<T>) -> usize {
            items.capacity() * size_of::<T>()
        }

        match self {
            Self::Put(put) | Self::PutIfNewest(put, _) => {
                allocated(&put.rows)
                    + put.rows.iter().map(|row| allocated(&row.dimensions)).sum::<usize>()
            }
            Self::Delete(delete) => allocated(&delete.rows) + allocated(&delete.dimensions),
        }
    }
}
