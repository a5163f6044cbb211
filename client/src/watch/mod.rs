//! Watches a table for new rows, as they are committed.
//!
//! Each partition is long-polled for the rows after the last position.
//!
//! **Invariants**
//! * Each row is returned exactly once, and the rows of a key are returned in write order, even across leader changes.
//! * A token records what has been returned. A watch that resumes from it returns exactly the rows after it.

mod token;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::future::IntoFuture;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream, FuturesUnordered, SelectAll};
use futures::{Stream, StreamExt, TryStreamExt as _};
use prost::Message as _;
use serde::de::DeserializeOwned;
use stela_proto::tablet as pb;
use stela_query::RowFilter;
use stela_types::code::{Code, Refusal};

use self::token::Position;
use crate::key::ExactKeyMatcher;
use crate::metering::Reserved;
use crate::read::{ReadFrom, ReadTarget};
use crate::retry::attempts::{RetryAction, retry_action};
use crate::sending::Sending;
use crate::{GivenKey, Key, TableHandle, fields};

pub use self::token::WatchToken;

/// How long a tablet waits for new rows before it returns an empty reply.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// If the copies of a filter for all partitions are longer than this, the client applies it instead of the tablets,
/// because every long poll would carry it.
const MAX_SENT_FILTER_BYTES: usize = 256 << 10;
/// The memory of a partition's long poll.
const PARTITION_BYTES: usize = 4 << 10;
/// The memory of a filter or a key, as a multiple of its encoded length.
const DECODED_SIZE_FACTOR: usize = 16;

/// The watched partitions with their encoded keys. An empty list selects all keys.
type KeysByPartition = BTreeMap<u32, Vec<Bytes>>;

/// For each ambiguous encoded key, the matchers that select the watched rows. `None` selects all of its rows.
type KeyMatchers = HashMap<Bytes, Vec<Option<ExactKeyMatcher>>>;

/// A new row, and the token that resumes the watch after it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct NewRow<T> {
    /// The row.
    pub row: T,
    /// The token that covers everything returned so far, including this row.
    pub token: Arc<WatchToken>,
}

/// A request to start a watch: see [`TableHandle::watch`].
#[must_use = "nothing is watched until it is awaited"]
pub struct WatchRows<'a, T> {
    table: &'a TableHandle,
    keys: Vec<GivenKey>,
    index: Option<String>,
    conditions: Vec<String>,
    after: Option<WatchToken>,
    row_type: PhantomData<fn() -> T>,
}

impl<'a, T> WatchRows<'a, T> {
    pub(super) fn new(table: &'a TableHandle) -> Self {
        Self {
            table,
            keys: Vec::new(),
            index: None,
            conditions: Vec::new(),
            after: None,
            row_type: PhantomData,
        }
    }

    /// Restricts the watch to this key. Call it repeatedly to watch several keys.
    pub fn key(mut self, key: impl Key) -> Self {
        self.keys.push(key.given());
        self
    }

    /// Selects the index that the keys belong to. The default is the first index.
    pub fn index(mut self, name: &str) -> Self {
        self.index = Some(name.to_owned());
        self
    }

    /// Adds a filter, such as `celsius > 20`. Rows must match all filters.
    pub fn filter(mut self, condition: impl Into<String>) -> Self {
        self.conditions.push(condition.into());
        self
    }

    /// Resumes after the rows that an earlier watch of the same keys has returned.
    pub fn after(self, token: WatchToken) -> Self {
        Self { after: Some(token), ..self }
    }

    /// Encodes the keys, and groups them by partition. Without keys, every partition is watched.
    fn resolve_keys(&self, index: u32) -> Result<(KeysByPartition, KeyMatchers), Refusal> {
        let definition = self.table.routes.definition();
        let mut keys = KeysByPartition::new();
        let mut matchers = KeyMatchers::new();
        for key in &self.keys {
            let (key, matcher) =
                key.normalized(&definition, index)?.encode_for_index(&definition, index);
            keys.entry(self.table.partition_of(&key)).or_default().push(key.clone());
            matchers.entry(key).or_default().push(matcher);
        }

        // A key without a matcher selects all rows with its encoding, so those need no check.
        matchers.retain(|_, matchers| matchers.iter().all(Option::is_some));
        if keys.is_empty() {
            keys = (0..self.table.schema().partition_num).map(|pid| (pid, Vec::new())).collect();
        }
        Ok((keys, matchers))
    }

    async fn start(self) -> Result<Watch<'a, T>, Refusal> {
        let table = self.table;
        let index = table.find_index(self.index.as_deref()).await?;
        let (keys, matchers) = self.resolve_keys(index)?;

        let filter = table.row_filter(&self.conditions, None).await?.map(Arc::new);
        let filter_bytes = filter.as_ref().map_or(0, |filter| filter.to_wire().encoded_len());
        let sends_filter = filter_bytes * keys.len() <= MAX_SENT_FILTER_BYTES;

        // The keys and the copies of the filter stay in memory for as long as the watch.
        let filter_copies = if sends_filter { keys.len() + 1 } else { 1 };
        let key_bytes: usize = keys.values().flatten().map(|key| key.len() + 2).sum();
        let encoded_bytes = filter_copies * filter_bytes + key_bytes;
        let mut reserved = Reserved::default();
        reserved.resize(keys.len() * PARTITION_BYTES + DECODED_SIZE_FACTOR * encoded_bytes).await?;

        let partition = |(pid, keys)| WatchedPartition {
            table,
            pid,
            index,
            keys,
            filter: filter.clone(),
            sends_filter,
        };
        let partitions: Vec<_> = keys.into_iter().map(partition).collect();
        let token = initial_token(table, &partitions, self.after).await?;

        let mut batches = SelectAll::new();
        for partition in partitions {
            let position = token.positions.get(&partition.pid).copied().unwrap_or_default();
            batches.push(partition.batches(position));
        }
        Ok(Watch {
            table,
            matchers,
            batches,
            ready: VecDeque::new(),
            buffered_bytes: 0,
            token: Arc::new(token),
            _reserved: reserved,
            row_type: PhantomData,
        })
    }
}

impl<'a, T: DeserializeOwned + 'a> IntoFuture for WatchRows<'a, T> {
    type Output = Result<Watch<'a, T>, Refusal>;
    type IntoFuture = Sending<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.start())
    }
}

/// Returns the token at which a watch starts: `after` if it is given, and otherwise the current end of each partition.
async fn initial_token(
    table: &TableHandle,
    partitions: &[WatchedPartition<'_>],
    after: Option<WatchToken>,
) -> Result<WatchToken, Refusal> {
    let positions = if let Some(token) = after {
        let is_same_table = [table.tid(), token_table_id(table)].contains(&token.tid);
        let pids = partitions.iter().map(|partition| &partition.pid);
        if !is_same_table || !token.positions.keys().eq(pids) {
            let text = "the token belongs to another table, or to a watch of other keys";
            return Err(Refusal::new(Code::InvalidParameter, text));
        }
        token.positions
    } else {
        let requests = FuturesUnordered::new();
        for partition in partitions {
            requests.push(partition.current_position());
        }
        requests.try_collect().await?
    };

    // The cluster of an older table may have servers that cannot parse packed tokens.
    Ok(WatchToken { tid: token_table_id(table), positions, packed: table.schema().created > 0 })
}

/// The long poll of one partition.
struct WatchedPartition<'a> {
    table: &'a TableHandle,
    pid: u32,
    index: u32,
    keys: Vec<Bytes>,
    filter: Option<Arc<RowFilter>>,
    /// Whether the tablet applies the filter.
    sends_filter: bool,
}

/// New rows of one partition.
struct Batch {
    pid: u32,
    /// The rows, each with the position after it.
    rows: Vec<(Position, pb::NewRow)>,
    /// The position after all rows, including those that the tablet filtered out.
    end: Position,
}

impl<'a> WatchedPartition<'a> {
    /// Long-polls for the rows after a position. Without one, the reply reports the partition's current end.
    async fn fetch_changes(&self, after: Option<Position>) -> Result<pb::ChangesReply, Refusal> {
        let partition =
            ReadTarget { table: self.table, pid: self.pid, index: self.index, key: &[], size: 0 };
        let Position { offset, uncleans, .. } = after.unwrap_or_default();
        let sent_filter = if self.sends_filter { self.filter.as_deref() } else { None };
        let call = |epoch| {
            pb::call::Kind::Changes(pb::ChangesRequest {
                target: Some(pb::Target { epoch, ..partition.target() }),
                index: self.index,
                after: after.map(|_| offset),
                uncleans,
                keys: self.keys.clone(),
                filter: sent_filter.map(RowFilter::to_wire),
                wait_ms: u32::try_from(LONG_POLL_TIMEOUT.as_millis()).unwrap_or(0),
                with_deletes: false,
            })
        };

        let reply = self
            .table
            .client
            .send_read_with_wait(&partition, ReadFrom::Leader, LONG_POLL_TIMEOUT, call)
            .await;
        reply.map_err(|e| match e.code {
            Code::Malformed => {
                let text =
                    "a tablet of the first release does not support watches: upgrade it first";
                Refusal::new(Code::LevelTooLow, text)
            }
            _ => e,
        })
    }

    /// Returns the partition's current end position, after which new rows appear.
    async fn current_position(&self) -> Result<(u32, Position), Refusal> {
        let pb::ChangesReply { offset, uncleans, .. } = self.fetch_changes(None).await?;
        Ok((self.pid, Position { offset, rows: 0, uncleans }))
    }

    /// Streams the rows after a position, in batches.
    fn batches(self, from: Position) -> BoxStream<'a, Result<Batch, Refusal>> {
        // Each step yields an item and the state for the next one, which is `None` after a fatal error.
        let next = |state: Option<(Self, Position)>| async move {
            let (this, from) = state?;
            loop {
                let mut reply = match this.fetch_changes(Some(from)).await {
                    Ok(reply) => reply,
                    Err(error) if is_fatal(error.code) => return Some((Err(error), None)),
                    Err(error) => return Some((Err(error), Some((this, from)))),
                };

                if !this.sends_filter
                    && let Some(filter) = &this.filter
                {
                    reply.rows.retain(|row| filter.passes(&row.value));
                }
                this.table.refresh_if_wider(reply.rows.iter().map(|row| &row.value)).await;

                // A poll that has made no progress is repeated without yielding a batch.
                let batch = Batch::new(this.pid, from, reply);
                if batch.end != from {
                    let end = batch.end;
                    return Some((Ok(batch), Some((this, end))));
                }
            }
        };
        stream::unfold(Some((self, from)), next).boxed()
    }
}

/// Returns whether an error ends the watch. After other errors, the watch resumes once the partition has a leader
/// again.
fn is_fatal(code: Code) -> bool {
    let is_retryable = code == Code::RpcFailed || retry_action(code) != RetryAction::Fail;
    code == Code::TableNotFound || !is_retryable
}

impl Batch {
    /// Gives each row of a reply the position after it, and drops the rows that `from` already covers.
    fn new(pid: u32, from: Position, reply: pb::ChangesReply) -> Self {
        let pb::ChangesReply { rows, offset, uncleans, .. } = reply;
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
        Self { pid, rows: new_rows, end }
    }
}

/// A step of a watch to the position `after` in one partition.
struct Advance {
    pid: u32,
    after: Position,
    /// The row to return, or `None` at the end of a batch.
    row: Option<pb::NewRow>,
}

/// An endless stream of a table's new rows.
///
/// A retryable error, such as a partition without a leader, does not end the stream, which then resumes where it was.
/// Any other error is the stream's last item.
pub struct Watch<'a, T> {
    table: &'a TableHandle,
    matchers: KeyMatchers,
    batches: SelectAll<BoxStream<'a, Result<Batch, Refusal>>>,
    /// Rows that have been received but not yet returned.
    ready: VecDeque<Advance>,
    buffered_bytes: usize,
    token: Arc<WatchToken>,
    _reserved: Reserved,
    row_type: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> Watch<'_, T> {
    /// Returns the next row, or `None` if the previous error ended the watch.
    pub async fn next(&mut self) -> Option<Result<NewRow<T>, Refusal>> {
        StreamExt::next(self).await
    }

    /// Returns the size of the rows that have been received but not yet returned.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.buffered_bytes
    }

    /// Returns the token that covers the rows returned so far.
    #[must_use]
    pub fn token(&self) -> &WatchToken {
        &self.token
    }
}

impl<T: DeserializeOwned> Stream for Watch<'_, T> {
    type Item = Result<NewRow<T>, Refusal>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        loop {
            while let Some(Advance { pid, after, row }) = this.ready.pop_front() {
                // The token is cloned only if the application still holds the previous one.
                Arc::make_mut(&mut this.token).positions.insert(pid, after);
                let Some(pb::NewRow { key, ts, value, .. }) = row else { continue };
                this.buffered_bytes -= key.len() + value.len();

                // Skip the rows of other keys with the same encoding.
                if let Some(matchers) = this.matchers.get(&key)
                    && !matchers.iter().flatten().any(|matcher| matcher.matches_row(&value))
                {
                    continue;
                }

                let row = fields::deserialize_row(this.table.schema(), &key, ts, &value);
                let new = |row| NewRow { row, token: this.token.clone() };
                return Poll::Ready(Some(row.map(new).map_err(Refusal::from)));
            }

            match ready!(this.batches.poll_next_unpin(cx)) {
                None => return Poll::Ready(None),
                Some(Err(e)) => {
                    // Stop all partitions, because continuing without one would silently omit rows.
                    if is_fatal(e.code) {
                        this.batches.clear();
                    }
                    return Poll::Ready(Some(Err(e)));
                }
                Some(Ok(Batch { pid, rows, end })) => {
                    this.buffered_bytes +=
                        rows.iter().map(|(_, row)| row.key.len() + row.value.len()).sum::<usize>();
                    this.ready.extend(rows.into_iter().map(|(after, row)| Advance {
                        pid,
                        after,
                        row: Some(row),
                    }));
                    this.ready.push_back(Advance { pid, after: end, row: None });
                }
            }
        }
    }
}

/// Returns the number by which a token names its table. A table with standby clusters has another ID in each, so the
/// number is derived from its stream ID, in a range that table IDs do not reach.
fn token_table_id(table: &TableHandle) -> u32 {
    table.routes.definition().stream.map_or(table.tid(), |stream| stream.0 as u32 | 1 << 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(offset: u64, rows: u64) -> Position {
        Position { offset, rows, uncleans: 2 }
    }

    #[test]
    fn token_round_trips_as_a_string() {
        let positions = BTreeMap::from([(0, at(17, 0)), (7, at(u64::MAX, 3))]);
        let token = WatchToken { tid: 5, positions, packed: false };
        assert_eq!(token.to_string(), "5_0.17.0.2_7.18446744073709551615.3.2");
        assert_eq!(token.to_string().parse(), Ok(token));
        for bad in [
            "",
            "5",
            "5_",
            "5_1",
            "5_1.2.3",
            "5_1.2.3.4.5",
            "x_1.2.3.4",
            "5_1.2.3.4_",
            "5_-1.2.3.4",
        ] {
            assert!(bad.parse::<WatchToken>().is_err(), "{bad}");
        }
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
