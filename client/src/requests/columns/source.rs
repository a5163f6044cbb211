//! Reads the batches of one partition. The position is kept here, so a request can be retried on any replica.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use prost::Message as _;
use stela_proto::tablet as pb;
use stela_query::Condition;
use stela_query::scan::{FULL_BATCH_BYTES, MAX_KEYS_PER_REQUEST, Projection};
use stela_types::code::{Code, Refusal};
use stela_types::ids::PartitionId;
use stela_types::split::KeySpace;
use stela_types::wire::Malformed;

use super::plan::Plan;
use super::{ScanBatch, ScanColumns};
use crate::read::{KeySpaceCursor, ReadTarget, Scope, scan_columns_request, with_epoch};
use crate::requests::ScanRows;
use crate::table::destination::Destination;

/// The position of a scan in one partition, and in those that split off from it.
pub(super) struct Source<'a> {
    pub(super) key_space: KeySpace,
    /// The unfinished keys, each with the filter that excludes colliding keys. It is empty in a scan of all keys.
    pub(super) keys: VecDeque<(Bytes, Option<Condition>)>,
    /// The position in the first key, or else an encoded [`KeySpaceCursor`].
    pub(super) cursor: Bytes,
    /// The partition count for which the keys of each partition are adjacent.
    grouped_for: u32,
    /// The rest of the first key, if the [fallback](super::fallback) has begun it.
    pub(super) key_scan: Option<ScanRows<'a, ()>>,
    pub(super) is_finished: bool,
    /// A limit that keeps the tablet from locating many more rows than fit into a batch.
    max_rows: Option<usize>,
}

/// The result of one request.
#[derive(Default)]
pub(super) struct SourcePage {
    pub(super) batches: Vec<ScanBatch>,
    /// A lower bound on the table's number of columns.
    pub(super) table_columns: usize,
}

impl SourcePage {
    /// Adds the batch of a reply, unless it is empty.
    pub(super) fn push(
        &mut self,
        partition: u32,
        projection: &Projection,
        reply: pb::ScanColumnsReply,
    ) -> Result<(), Refusal> {
        self.table_columns = reply.table_columns as usize;
        if reply.rows > 0 {
            let columns = projection.decode_columns(reply.columns, reply.rows)?;
            self.batches.push(ScanBatch { partition, rows: reply.rows as usize, columns });
        }
        Ok(())
    }
}

impl<'a> Source<'a> {
    /// Returns a source for each partition that may have rows of a scan, in the order of their ids.
    pub(super) fn all_of(request: &ScanColumns<'a>) -> Result<VecDeque<Self>, Refusal> {
        let table = request.selector.table;
        let partitioning = match request.partitions {
            Some(_) => table.schema().partitioning(),
            None => table.routes.partitioning(),
        };
        let count = partitioning.count();
        for pid in request.partitions.iter().flatten() {
            table.check_partition(*pid)?;
        }

        let is_empty = request.end.is_some_and(|end| end <= request.start);
        let is_selected = |pid: &u32| {
            !is_empty && request.partitions.as_ref().is_none_or(|ids| ids.contains(pid))
        };
        let source = |pid| Self {
            key_space: partitioning.key_space(PartitionId(pid)),
            keys: VecDeque::new(),
            cursor: Bytes::new(),
            grouped_for: count,
            key_scan: None,
            is_finished: false,
            max_rows: None,
        };
        let Some(keys) = &request.keys else {
            return Ok((0..count).filter(is_selected).map(source).collect());
        };

        let mut sources = BTreeMap::<u32, Self>::new();
        for (key, filter) in request.selector.resolve_keys(keys)? {
            let pid = partitioning.partition_of(&key).0;
            if is_selected(&pid) {
                sources.entry(pid).or_insert_with(|| source(pid)).keys.push_back((key, filter));
            }
        }
        Ok(sources.into_values().collect())
    }

    /// Reads the next page, with at most `limit` rows, which must be positive.
    pub(super) async fn read(
        &mut self,
        plan: &Plan<'a>,
        limit: usize,
    ) -> Result<SourcePage, Refusal> {
        let projection = match self.keys.front() {
            Some((_, Some(filter))) => Cow::Owned(plan.projection.restricted_to(filter.clone())?),
            _ => Cow::Borrowed(&plan.projection),
        };

        if plan.is_columnar {
            self.read_batch(plan, &projection, limit).await
        } else {
            Box::pin(self.read_rows(plan, &projection, limit)).await
        }
    }

    async fn read_batch(
        &mut self,
        plan: &Plan<'a>,
        projection: &Projection,
        limit: usize,
    ) -> Result<SourcePage, Refusal> {
        let limit = limit.min(self.max_rows.unwrap_or(limit));
        let request = pb::ScanColumnsRequest {
            index: plan.index,
            start: plan.start,
            end: plan.end,
            projection: Some(projection.to_wire()),
            limit: u32::try_from(limit).unwrap_or(u32::MAX),
            ..scan_columns_request(plan.selector.replicas)
        };
        let reply = if self.keys.is_empty() {
            self.read_all_keys(plan, request).await?
        } else {
            self.read_listed_keys(plan, request).await?
        };

        self.is_finished = self.keys.is_empty() && self.cursor.is_empty();
        let row_bytes = reply.encoded_len().checked_div(reply.rows as usize);
        self.max_rows = row_bytes.map(|row_bytes| 1 + FULL_BATCH_BYTES / row_bytes.max(1));

        let mut page = SourcePage::default();
        page.push(self.key_space.pid.0, projection, reply)?;
        Ok(page)
    }

    async fn read_all_keys(
        &mut self,
        plan: &Plan<'a>,
        mut request: pb::ScanColumnsRequest,
    ) -> Result<pb::ScanColumnsReply, Refusal> {
        let mut position = KeySpaceCursor::decode(self.key_space, self.cursor.clone())?;
        loop {
            let (key_space, cursor) = position.next_page().ok_or(Malformed("cursor"))?;
            request.cursor = cursor;

            let Some(reply) = send(plan, key_space, &mut request).await? else {
                position.split();
                continue;
            };
            position.advance(&reply.cursor);
            self.cursor = position.encode(self.key_space).unwrap_or_default();
            return Ok(reply);
        }
    }

    async fn read_listed_keys(
        &mut self,
        plan: &Plan<'a>,
        mut request: pb::ScanColumnsRequest,
    ) -> Result<pb::ScanColumnsReply, Refusal> {
        request.cursor = self.cursor.clone();
        loop {
            let partitioning = plan.selector.table.routes.partitioning();
            let key_space = Destination::of_key(partitioning, &self.keys[0].0).key_space();
            if self.grouped_for != partitioning.count() {
                // The sort is stable, so the key of the cursor stays first.
                self.keys.make_contiguous().sort_by_cached_key(|(key, _)| {
                    let pid = partitioning.partition_of(key);
                    (pid != key_space.pid, pid)
                });
                self.grouped_for = partitioning.count();
            }
            request.keys = self.next_keys(key_space);

            let Some(reply) = send(plan, key_space, &mut request).await? else { continue };
            self.keys.drain(..request.keys.len().min(reply.finished_keys as usize));
            self.cursor = Bytes::copy_from_slice(&reply.cursor);
            return Ok(reply);
        }
    }

    /// Returns the keys of the next request. A key with a filter of its own is sent alone.
    fn next_keys(&self, key_space: KeySpace) -> Vec<Bytes> {
        let candidates = self.keys.iter().take(MAX_KEYS_PER_REQUEST);
        let count = candidates
            .take_while(|(key, filter)| filter.is_none() && key_space.contains(key))
            .count();
        self.keys.iter().take(count.max(1)).map(|(key, _)| key.clone()).collect()
    }
}

/// Sends a request to the partition with this key space. Returns `None` if that has split.
async fn send(
    plan: &Plan<'_>,
    key_space: KeySpace,
    request: &mut pb::ScanColumnsRequest,
) -> Result<Option<pb::ScanColumnsReply>, Refusal> {
    let table = plan.selector.table;
    let scope = Scope::KeySpace(key_space);
    let partition = ReadTarget { table, scope, index: plan.index, size: request.encoded_len() };
    request.target = Some(partition.target());

    let request = &*request;
    let call =
        |epoch| pb::call::Kind::ScanColumns(with_epoch(request, epoch, |copy| &mut copy.target));
    let reply: Result<pb::ScanColumnsReply, _> =
        table.client.send_read(&partition, plan.selector.replicas, call).await;
    match reply {
        Ok(reply) if reply.rows > request.limit => Err(Malformed("rows").into()),
        Err(error) if error.code == Code::PartitionSplit => Ok(None),
        reply => reply.map(Some),
    }
}
