//! Watches a table for new rows, as they are committed.
//!
//! The [`assignment`] gives each [`partition`] its keys, which is then long-polled for the rows after the last
//! position.
//!
//! **Invariants**
//! * Each row is returned exactly once, and the rows of a key are returned in write order, even across leader changes
//!   and splits.
//! * A token records what has been returned. A watch that resumes from it returns exactly the rows after it.

mod assignment;
mod partition;
mod token;

use std::collections::{HashMap, VecDeque};
use std::future::IntoFuture;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use futures::stream::{BoxStream, FuturesUnordered, SelectAll};
use futures::{Stream, StreamExt, TryStreamExt as _};
use serde::de::DeserializeOwned;
use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};

use self::assignment::Assignment;
use self::partition::{
    Batch, DECODED_SIZE_FACTOR, Split, Subscription, WatchedPartition, explain_missing_partition,
    is_fatal,
};
use self::token::Position;
use crate::key::ExactKeyMatcher;
use crate::metering::Reserved;
use crate::retry::attempts::Attempts;
use crate::sending::Sending;
use crate::{GivenKey, Key, TableHandle, fields};

pub use self::token::WatchToken;

/// The memory of a partition in a token and in its assignment.
const TOKEN_PARTITION_BYTES: usize = 128;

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

    /// Encodes the keys.
    fn resolve_keys(&self, index: u32) -> Result<(Vec<Bytes>, KeyMatchers), Refusal> {
        let definition = self.table.routes.definition();
        let mut keys = Vec::new();
        let mut matchers = KeyMatchers::new();
        for key in &self.keys {
            let (key, matcher) =
                key.normalized(&definition, index)?.encode_for_index(&definition, index);
            keys.push(key.clone());
            matchers.entry(key).or_default().push(matcher);
        }

        // A key without a matcher selects all rows with its encoding, so those need no check.
        matchers.retain(|_, matchers| matchers.iter().all(Option::is_some));
        Ok((keys, matchers))
    }

    async fn start(self) -> Result<Watch<'a, T>, Refusal> {
        let table = self.table;
        let index = table.find_index(self.index.as_deref()).await?;
        let (keys, matchers) = self.resolve_keys(index)?;

        let filter = table.row_filter(&self.conditions, None).await?;
        let subscription = Subscription::new(table, index, filter);

        // The keys and the filter stay in memory for as long as the watch.
        let key_bytes: usize = keys.iter().map(|key| key.len() + 2).sum();
        let mut reserved = Reserved::default();
        reserved.resize(DECODED_SIZE_FACTOR * (subscription.filter_bytes + key_bytes)).await?;

        let mut poll_memory = Reserved::default();
        let (partitions, mut token) = match self.after {
            Some(token) => {
                let assignment = resume_assignment(table, &keys, &token).await?;
                (create_polls(&subscription, assignment, &mut poll_memory).await?, token)
            }
            None => find_current_ends(table, &subscription, &keys, &mut poll_memory).await?,
        };

        // The cluster of an older table may have servers that cannot parse packed tokens.
        token.packed = table.schema().created > 0;
        token.tid = token_table_id(table);

        let mut batches = SelectAll::new();
        for partition in partitions {
            let position = token.positions.get(&partition.pid).copied().unwrap_or_default();
            batches.push(partition.batches(position, token.time));
        }
        Ok(Watch {
            table,
            matchers,
            batches,
            ready: VecDeque::new(),
            buffered_bytes: 0,
            token: Arc::new(token),
            reserved: vec![reserved, poll_memory],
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

/// Creates the poll of each partition, and resizes `reserved` to them.
async fn create_polls<'a>(
    subscription: &Subscription<'a>,
    assignment: Assignment,
    reserved: &mut Reserved,
) -> Result<Vec<WatchedPartition<'a>>, Refusal> {
    let subscription = subscription.for_polls(assignment.len());
    reserved.resize(assignment.len() * subscription.poll_bytes()).await?;

    let poll = |(pid, keys)| WatchedPartition::new(subscription.clone(), pid, keys);
    Ok(assignment.into_iter().map(poll).collect())
}

/// Returns the polls of a new watch, and the token of their partitions' current ends.
async fn find_current_ends<'a>(
    table: &TableHandle,
    subscription: &Subscription<'a>,
    keys: &[Bytes],
    reserved: &mut Reserved,
) -> Result<(Vec<WatchedPartition<'a>>, WatchToken), Refusal> {
    loop {
        let partitioning = table.routes.partitioning();
        let assignment = assignment::current(partitioning, keys);
        let partitions = create_polls(subscription, assignment, reserved).await?;

        let ends: Result<Vec<(u32, Position, u64)>, Refusal> = {
            let requests = FuturesUnordered::new();
            for partition in &partitions {
                requests.push(partition.current_position(partitioning));
            }
            requests.try_collect().await
        };
        let ends = match ends {
            Err(error) if error.code == Code::PartitionSplit => continue,
            ends => ends?,
        };

        let time = ends.iter().map(|(_, _, time)| *time).max().unwrap_or(0);
        let positions = ends.into_iter().map(|(pid, position, _)| (pid, position)).collect();
        return Ok((partitions, WatchToken { tid: table.tid(), time, positions, packed: false }));
    }
}

/// Validates a token, and returns the assignment from which the watch resumes.
async fn resume_assignment(
    table: &TableHandle,
    keys: &[Bytes],
    token: &WatchToken,
) -> Result<Assignment, Refusal> {
    // A token from before the first standby has the table's ID in the cluster that was the primary then.
    let origin = table.routes.definition().stream.map_or(table.tid(), |stream| stream.origin().0);
    let is_same_table = [table.tid(), origin, token_table_id(table)].contains(&token.tid);
    let assignment = assignment::at_token(table.routes.partitioning(), keys, token);
    let Some(assignment) = assignment.filter(|_| is_same_table) else {
        let text = "the token belongs to another table, or to a watch of other keys";
        return Err(Refusal::new(Code::InvalidParameter, text));
    };

    // The token may come from a client that knows of more splits.
    let last_pid = assignment.last_key_value().map_or(0, |(pid, _)| *pid);
    let shared = &table.client.0;
    let mut attempts = Attempts::new(shared, table, last_pid, Instant::now() + shared.timeout);
    let mut reserved = Reserved::default();
    while last_pid >= table.routes.partitioning().count() {
        reserved.resize(assignment.len() * TOKEN_PARTITION_BYTES).await?;
        if !attempts.on_unknown_split().await {
            return Err(explain_missing_partition(table, last_pid, attempts.into_error()));
        }
    }
    Ok(assignment)
}

/// A step of a watch to the position `after` in one partition.
struct Advance {
    pid: u32,
    /// The position, or `None` if all watched keys have left the partition.
    after: Option<Position>,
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
    batches: SelectAll<BoxStream<'a, Result<Batch<'a>, Refusal>>>,
    /// Rows that have been received but not yet returned.
    ready: VecDeque<Advance>,
    buffered_bytes: usize,
    token: Arc<WatchToken>,
    reserved: Vec<Reserved>,
    row_type: PhantomData<fn() -> T>,
}

impl<'a, T> Watch<'a, T> {
    /// Queues the rows of a batch. The rows of a child therefore follow all that its parent had before the split.
    fn enqueue(&mut self, Batch { pid, rows, end, time, split }: Batch<'a>) {
        let token = Arc::make_mut(&mut self.token);
        token.time = token.time.max(time);
        let time = token.time;

        for (after, row) in rows {
            self.buffered_bytes += row.key.len() + row.value.len();
            self.ready.push_back(Advance { pid, after: Some(after), row: Some(row) });
        }

        // No row is returned between the next two steps, so a token has both or neither.
        let is_watched = split.as_ref().is_none_or(|split| split.is_parent_watched);
        self.ready.push_back(Advance { pid, after: is_watched.then_some(end), row: None });
        if let Some(split) = split {
            let Split { child, start, reserved, .. } = *split;
            self.ready.push_back(Advance { pid: child.pid, after: Some(start), row: None });
            self.batches.push(child.batches(start, time));
            self.reserved.push(reserved);
        }
    }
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
                let positions = &mut Arc::make_mut(&mut this.token).positions;
                match after {
                    Some(position) => positions.insert(pid, position),
                    None => positions.remove(&pid),
                };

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
                Some(Ok(batch)) => this.enqueue(batch),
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
    use std::collections::BTreeMap;

    use super::*;

    fn at(offset: u64, rows: u64) -> Position {
        Position { offset, rows, uncleans: 2 }
    }

    #[test]
    fn token_round_trips_as_a_string() {
        let positions = BTreeMap::from([(0, at(17, 0)), (7, at(u64::MAX, 3))]);
        let token = WatchToken { tid: 5, time: 0, positions, packed: false };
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
}
