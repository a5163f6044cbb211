//! The long poll of one partition. When it reaches a split, it hands the moved keys to a poll of the child (S12).

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use prost::Message as _;
use stela_proto::tablet as pb;
use stela_query::RowFilter;
use stela_types::code::{Code, Refusal};
use stela_types::ids::PartitionId;
use stela_types::split::Partitioning;

use super::assignment::WatchedKeys;
use super::token::Position;
use crate::TableHandle;
use crate::metering::Reserved;
use crate::read::{ReadFrom, ReadTarget, Scope};
use crate::retry::attempts::{RetryAction, retry_action};

/// How long a tablet waits for new rows before it returns an empty reply.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// If the copies of a filter for all partitions are longer than this, the client applies it instead of the tablets,
/// because every long poll would carry it.
const MAX_SENT_FILTER_BYTES: usize = 256 << 10;
/// The memory of a partition's long poll.
const PARTITION_BYTES: usize = 4 << 10;
/// The memory of a filter or a key, as a multiple of its encoded length.
pub(super) const DECODED_SIZE_FACTOR: usize = 16;

/// The parameters that the polls of a watch share.
#[derive(Clone)]
pub(super) struct Subscription<'a> {
    table: &'a TableHandle,
    index: u32,
    filter: Option<Arc<RowFilter>>,
    pub(super) filter_bytes: usize,
    /// Whether the tablet applies the filter.
    sends_filter: bool,
}

impl<'a> Subscription<'a> {
    pub(super) fn new(table: &'a TableHandle, index: u32, filter: Option<RowFilter>) -> Self {
        let filter_bytes = filter.as_ref().map_or(0, |filter| filter.to_wire().encoded_len());
        Self { table, index, filter: filter.map(Arc::new), filter_bytes, sends_filter: true }
    }

    /// Returns the parameters for one of `count` polls.
    pub(super) fn for_polls(&self, count: usize) -> Self {
        Self { sends_filter: self.filter_bytes * count <= MAX_SENT_FILTER_BYTES, ..self.clone() }
    }

    /// Returns the memory of one poll, without its keys.
    pub(super) fn poll_bytes(&self) -> usize {
        let sent_bytes = if self.sends_filter { self.filter_bytes } else { 0 };
        PARTITION_BYTES + DECODED_SIZE_FACTOR * sent_bytes
    }
}

/// The long poll of one partition.
pub(super) struct WatchedPartition<'a> {
    subscription: Subscription<'a>,
    pub(super) pid: u32,
    keys: WatchedKeys,
    /// The [time](super::WatchToken::time) of this partition's position.
    time: u64,
}

/// New rows of one partition.
pub(super) struct Batch<'a> {
    pub(super) pid: u32,
    /// The rows, each with the position after it.
    pub(super) rows: Vec<(Position, pb::NewRow)>,
    /// The position after all rows, including those that the tablet filtered out.
    pub(super) end: Position,
    /// The [time](super::WatchToken::time) of all positions up to `end`.
    pub(super) time: u64,
    /// The split that follows the rows.
    pub(super) split: Option<Box<Split<'a>>>,
}

/// A split that has moved watched keys.
pub(super) struct Split<'a> {
    pub(super) child: WatchedPartition<'a>,
    /// The position at which the child's log starts.
    pub(super) start: Position,
    pub(super) is_parent_watched: bool,
    /// The memory of the child's poll.
    pub(super) reserved: Reserved,
}

impl<'a> WatchedPartition<'a> {
    pub(super) fn new(subscription: Subscription<'a>, pid: u32, keys: WatchedKeys) -> Self {
        Self { subscription, pid, keys, time: 0 }
    }

    /// Long-polls for the rows after a position. Without one, the reply reports the partition's current end.
    async fn fetch_changes(
        &self,
        scope: Scope<'static>,
        after: Option<Position>,
    ) -> Result<pb::ChangesReply, Refusal> {
        let Subscription { table, index, ref filter, sends_filter, .. } = self.subscription;
        let partition = ReadTarget { table, scope, index, size: 0 };
        let Position { offset, rows, uncleans } = after.unwrap_or_default();
        let sent_filter = if sends_filter { filter.as_deref() } else { None };
        let call = |epoch| {
            let (keys, modulus) = match &self.keys {
                WatchedKeys::All(key_space) => (Vec::new(), key_space.modulus),
                WatchedKeys::Listed(keys) => (keys.clone(), 0),
            };
            pb::call::Kind::Changes(pb::ChangesRequest {
                target: Some(pb::Target { epoch, ..partition.target() }),
                index,
                after: after.map(|_| offset),
                uncleans,
                keys,
                filter: sent_filter.map(RowFilter::to_wire),
                wait_ms: u32::try_from(LONG_POLL_TIMEOUT.as_millis()).unwrap_or(0),
                with_deletes: false,
                follows_splits: true,
                modulus,
                seen_offset: offset.saturating_add(u64::from(rows > 0)),
                seen_time: self.time,
            })
        };

        let reply = table
            .client
            .send_read_with_wait(&partition, ReadFrom::Leader, LONG_POLL_TIMEOUT, call)
            .await;
        reply.map_err(|error| match error.code {
            Code::Malformed => {
                let text =
                    "a tablet of the first release does not support watches: upgrade it first";
                Refusal::new(Code::LevelTooLow, text)
            }
            _ => explain_missing_partition(table, self.pid, error),
        })
    }

    /// Returns the partition's current end position, after which new rows appear, and its time. It fails with
    /// `PartitionSplit` if the partitioning by which the keys were assigned is outdated.
    pub(super) async fn current_position(
        &self,
        partitioning: Partitioning,
    ) -> Result<(u32, Position, u64), Refusal> {
        let scope = Scope::KeySpace(partitioning.key_space(PartitionId(self.pid)));
        let pb::ChangesReply { offset, uncleans, time, .. } =
            self.fetch_changes(scope, None).await?;
        Ok((self.pid, Position { offset, rows: 0, uncleans }, time))
    }

    /// Streams the rows after a position with its time, in batches. The stream ends if all of its keys move.
    pub(super) fn batches(
        self,
        from: Position,
        time: u64,
    ) -> BoxStream<'a, Result<Batch<'a>, Refusal>> {
        // Each step yields an item and the state for the next one, which is `None` after the last item.
        let next = |state: Option<(Self, Position)>| async move {
            let (mut this, from) = state?;
            let batch = this.next_batch(from).await;
            let resume_at = match &batch {
                Ok(batch) => (!this.keys.is_empty()).then_some(batch.end),
                Err(error) => (!is_fatal(error.code)).then_some(from),
            };
            Some((batch, resume_at.map(|position| (this, position))))
        };
        stream::unfold(Some((Self { time, ..self }, from)), next).boxed()
    }

    /// Polls until the position advances.
    async fn next_batch(&mut self, from: Position) -> Result<Batch<'a>, Refusal> {
        let table = self.subscription.table;
        loop {
            let mut reply = self.fetch_changes(Scope::Log(self.pid), Some(from)).await?;
            if !self.subscription.sends_filter
                && let Some(filter) = &self.subscription.filter
            {
                reply.rows.retain(|row| filter.passes(&row.value));
            }
            table.refresh_if_wider(reply.rows.iter().map(|row| &row.value)).await;

            let split = reply.split;
            let mut batch = Batch::new(self.pid, from, reply);
            if let Some(pb::WatchedSplit { child, after }) = split {
                let start = Position { offset: after, ..batch.end };
                batch.split = Some(Box::new(self.split_off(child, start).await?));
            }
            if batch.end != from {
                self.time = self.time.max(batch.time);
                return Ok(batch);
            }
        }
    }

    /// Moves the keys of a child to a new poll. After an error, they are unchanged.
    async fn split_off(&mut self, child: u32, start: Position) -> Result<Split<'a>, Refusal> {
        let partitioning = self.subscription.table.routes.partitioning();
        let key_space = partitioning.first_key_space(PartitionId(child));
        let subscription = self.subscription.for_polls(key_space.modulus as usize);
        let mut reserved = Reserved::default();
        reserved.resize(subscription.poll_bytes()).await?;

        let child = Self::new(subscription, child, self.keys.split_off(key_space));
        Ok(Split { child, start, is_parent_watched: !self.keys.is_empty(), reserved })
    }
}

/// Replaces the error of a request that has timed out because the cluster lacks the partition, as after a failover to
/// a standby that had not split yet.
pub(super) fn explain_missing_partition(table: &TableHandle, pid: u32, error: Refusal) -> Refusal {
    let is_missing =
        pid >= table.routes.partitioning().count() && table.routes.last_refresh_error().is_none();
    if error.code != Code::NotServing || !is_missing {
        return error;
    }

    let text = format!("the table has no partition {pid}: read it again, and watch from there");
    Refusal::new(Code::HistoryGone, text)
}

/// Returns whether an error ends the watch. After other errors, the watch resumes once the partition has a leader
/// again.
pub(super) fn is_fatal(code: Code) -> bool {
    let is_retryable = code == Code::RpcFailed || retry_action(code) != RetryAction::Fail;
    code == Code::TableNotFound || !is_retryable
}

impl Batch<'_> {
    /// Gives each row of a reply the position after it, and drops the rows that `from` already covers.
    fn new(pid: u32, from: Position, reply: pb::ChangesReply) -> Self {
        let pb::ChangesReply { rows, offset, uncleans, time, .. } = reply;
        let end = Position { offset, rows: 0, uncleans };

        let mut new_rows = Vec::with_capacity(rows.len());
        for row in rows {
            // A log entry holds one write request. A position within it names the entry before it and a row count.
            let offset = row.offset.saturating_sub(1);
            let rows = u64::from(row.place) + 1;
            let after = Position { offset, rows, uncleans };
            // Skip the rows of the first request that were already returned.
            if after.offset > from.offset || after.rows > from.rows {
                new_rows.push((after, row));
            }
        }

        // The position after a request's last row covers the whole request.
        for i in 0..new_rows.len() {
            let request_offset = new_rows[i].1.offset;
            if new_rows.get(i + 1).is_none_or(|(_, next)| next.offset != request_offset) {
                new_rows[i].0 = Position { offset: request_offset, rows: 0, uncleans };
            }
        }
        Self { pid, rows: new_rows, end, time, split: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(offset: u64, rows: u64) -> Position {
        Position { offset, rows, uncleans: 2 }
    }

    #[test]
    fn watch_resumes_after_any_row() {
        let row = |offset, place, key: &'static str| pb::NewRow {
            offset,
            place,
            key: key.into(),
            ..Default::default()
        };
        // The row between the first two was not stored.
        let all = [row(4, 0, "a"), row(4, 2, "b"), row(4, 3, "c"), row(6, 0, "d")];
        let reply = |after: u64| {
            let rows = all.iter().filter(|row| row.offset > after).cloned().collect();
            pb::ChangesReply { rows, offset: 9, uncleans: 2, ..Default::default() }
        };
        let whole = Batch::new(1, at(3, 0), reply(3));
        let places: Vec<Position> = whole.rows.iter().map(|(behind, _)| *behind).collect();
        assert_eq!((places, whole.end), (vec![at(3, 1), at(3, 3), at(4, 0), at(6, 0)], at(9, 0)));
        for (returned, (behind, _)) in whole.rows.iter().enumerate() {
            let rest = Batch::new(1, *behind, reply(behind.offset));
            assert_eq!(rest.rows, whole.rows[returned + 1..], "behind {behind:?}");
        }
    }
}
