//! The inbox, where writes wait for admission: one [`FairQueue`] per shard, and a limit on their total size.
//!
//! A queue's lock may be taken while a shard is locked. No other lock is taken while it is held.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stela_types::code::Code;
use stela_types::ids::{Epoch, PartitionKey};
use stela_types::schema::Ack;
use tokio::sync::Notify;

use super::congestion::PERIOD_MS;
use super::eviction::choose_victim;
use super::large_write::EncodedWrite;
use super::queue::{Conditions, FairQueue, Flight, Size};
use super::request::Request;
use super::waiters::{Caller, rejected_write_reply};
use crate::admission::WriteActivity;
use crate::config::shard_of;

/// The limit on the total size of writes waiting for admission.
pub(crate) const MAX_INBOX_BYTES: usize = 64 << 20;
/// No write occupies more than this, so that the largest request fits and leaves room for other tables.
const MAX_CHARGE_BYTES: usize = MAX_INBOX_BYTES / 4 * 3;
/// How often clients are told that their writes are still queued. A client retries after a second without a report.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// How often writes that a limit holds back are reconsidered, because stalls are detected by the passing of time.
const BACKLOG_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// A write in a shard's queue.
struct WaitingWrite {
    request: Request,
    /// The entry, if it was encoded in advance.
    encoded: Option<Box<EncodedWrite>>,
    caller: Caller,
}

/// The queued writes of one shard.
#[derive(Default)]
struct ShardQueue {
    writes: Mutex<FairQueue<WaitingWrite>>,
    /// Notified when a write may have become ready.
    changed: Notify,
    last_report: Mutex<Option<Instant>>,
}

impl ShardQueue {
    /// Tells clients periodically which writes are in an advancing queue, so that they do not send copies.
    fn report_progress(&self, now: Instant) {
        let mut last_report = self.last_report.lock();
        if last_report.is_some_and(|time| now.duration_since(time) < REPORT_INTERVAL) {
            return;
        }
        *last_report = Some(now);
        drop(last_report);

        // The calls are collected first, because no other lock may be taken under the queue's.
        let calls: Vec<_> = self
            .writes
            .lock()
            .advancing()
            .filter_map(|write| write.caller.session_call())
            .collect();
        for (queue, id) in calls {
            queue.fill(|answers| answers.report_queued(id));
        }
    }
}

/// The queue of writes that are waiting for admission.
pub struct Inbox {
    shards: Vec<Arc<ShardQueue>>,
    /// The capacity that the queued writes occupy.
    bytes: AtomicUsize,
    /// Whether congestion limits applied to the last batch.
    is_shared: AtomicBool,
}

/// A write that has been taken from the inbox.
pub(crate) struct QueuedWrite {
    pub(crate) request: Request,
    /// The entry of a large write, whose request then has no rows.
    pub(crate) encoded: Option<Box<EncodedWrite>>,
    pub(crate) caller: Caller,
    /// The size of the request.
    pub(crate) bytes: usize,
    /// The write's share of its table's congestion limit, if that applies.
    pub(crate) permit: Option<WritePermit>,
}

/// A write's share of its table's congestion limit. Dropping the permit releases it, so that no error path can leak it.
pub(crate) struct WritePermit {
    queue: Arc<ShardQueue>,
    flight: Flight,
    acknowledged_at: Option<Instant>,
}

impl WritePermit {
    /// Releases the permit, and lets the limit adapt to the write's latency.
    pub(crate) fn acknowledge(mut self, level: Ack, now: Instant) {
        self.flight.level = level;
        self.acknowledged_at = Some(now);
    }
}

impl Drop for WritePermit {
    fn drop(&mut self) {
        let mut writes = self.queue.writes.lock();
        writes.finish(self.flight, self.acknowledged_at);
        let has_backlog = !writes.is_empty();
        drop(writes);
        if has_backlog {
            self.queue.changed.notify_one();
        }
    }
}

impl Inbox {
    /// Creates an inbox with one queue per shard.
    #[must_use]
    pub fn new(shards: usize) -> Self {
        Self {
            shards: (0..shards).map(|_| Arc::default()).collect(),
            bytes: AtomicUsize::new(0),
            is_shared: AtomicBool::new(false),
        }
    }

    /// Queues a write that has not been encoded in advance.
    #[cfg(test)]
    pub fn offer(&self, request: Request, caller: Caller) {
        let bytes = request.bytes();
        self.offer_encoded(request, None, bytes, caller);
    }

    /// Queues a write, which had `bytes` before its rows may have been `encoded`. If the inbox is full, the table that
    /// occupies the most of it gets `Busy`, either for this write or for its newest queued ones.
    pub(crate) fn offer_encoded(
        &self,
        request: Request,
        encoded: Option<Box<EncodedWrite>>,
        bytes: usize,
        caller: Caller,
    ) {
        let key = request.key();
        // A backlog persists only while limits hold it back. Otherwise, a client's whole budget must fit.
        let is_shared = self.is_shared.load(Ordering::Relaxed);
        let memory = if is_shared { bytes + request.decoding_overhead() } else { bytes };
        let size = Size::new(bytes, memory.min(MAX_CHARGE_BYTES));

        while !self.try_reserve_bytes(size.charge) {
            if !self.evict_for(key, size.charge) {
                return reject_as_busy(caller);
            }
        }

        let queue = self.queue_of(key);
        queue.writes.lock().push(key, size, WaitingWrite { request, encoded, caller });
        queue.changed.notify_one();
    }

    fn queue_of(&self, key: PartitionKey) -> &ShardQueue {
        &self.shards[shard_of(key, self.shards.len())]
    }

    /// Reserves `bytes` of the inbox's capacity. Returns `false` if they do not fit.
    fn try_reserve_bytes(&self, bytes: usize) -> bool {
        let reserve =
            |waiting: usize| Some(waiting + bytes).filter(|total| *total <= MAX_INBOX_BYTES);
        self.bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, reserve).is_ok()
    }

    /// Rejects a queued write to make room for an arriving one. Returns `false` if the arriving one has to yield.
    fn evict_for(&self, key: PartitionKey, bytes: usize) -> bool {
        let mut backlogs = BTreeMap::new();
        for queue in &self.shards {
            backlogs.extend(queue.writes.lock().backlogs());
        }
        let Some(victim) = choose_victim(backlogs, (key, bytes)) else { return false };

        // If the victim's writes have been taken in the meantime, that has made room too.
        let evicted = self.queue_of(victim).writes.lock().evict(victim);
        if let Some((size, WaitingWrite { caller, .. })) = evicted {
            self.bytes.fetch_sub(size.charge, Ordering::Relaxed);
            reject_as_busy(caller);
        }
        true
    }

    /// Waits until a write to the shard `shard_index` may be ready.
    pub(crate) async fn wait(&self, shard_index: usize) {
        let queue = &self.shards[shard_index];
        if queue.writes.lock().is_empty() {
            queue.changed.notified().await;
        } else {
            let _ = tokio::time::timeout(BACKLOG_POLL_INTERVAL, queue.changed.notified()).await;
        }
    }

    /// Takes the next batch of the shard `shard_index`. The caller must consume all of it.
    pub(crate) fn take(
        &self,
        activity: &Mutex<WriteActivity>,
        cluster_time: u64,
        shard_index: usize,
    ) -> impl ExactSizeIterator<Item = QueuedWrite> {
        let queue = &self.shards[shard_index];
        let now = Instant::now();
        let is_shared = activity.lock().is_shared(now);
        let conditions = Conditions { now, period: cluster_time / PERIOD_MS, is_shared };
        let batch = queue.writes.lock().take(conditions);

        self.bytes.fetch_sub(batch.charge, Ordering::Relaxed);
        self.is_shared.store(is_shared, Ordering::Relaxed);
        queue.report_progress(now);

        // A full batch may have left ready writes in the queue, so the next wait must return immediately.
        if batch.is_full {
            queue.changed.notify_one();
        }

        batch.writes.into_iter().map(move |(flight, WaitingWrite { request, encoded, caller })| {
            let permit = || WritePermit { queue: queue.clone(), flight, acknowledged_at: None };
            QueuedWrite {
                request,
                encoded,
                caller,
                bytes: flight.bytes,
                permit: is_shared.then(permit),
            }
        })
    }
}

fn reject_as_busy(caller: Caller) {
    caller.answer(&rejected_write_reply(&Code::Busy.into(), "", Epoch(0)));
}

#[cfg(test)]
mod tests {
    use stela_proto::tablet as pb;
    use tokio::sync::oneshot;

    use super::*;

    /// Returns how many of `count` puts with `rows` tiny rows each fit in an empty inbox.
    fn accepted(is_shared: bool, count: usize, rows: usize) -> usize {
        let inbox = Inbox::new(1);
        inbox.is_shared.store(is_shared, Ordering::Relaxed);
        let row = pb::Row { dimensions: vec![pb::Dimension::default()], ..Default::default() };
        let is_accepted = |_: &usize| {
            let (sender, mut receiver) = oneshot::channel();
            let put = pb::PutRequest { rows: vec![row.clone(); rows], ..Default::default() };
            inbox.offer(put.into(), Caller::Unary(sender));
            receiver.try_recv().is_err()
        };
        (0..count).filter(is_accepted).count()
    }

    #[test]
    fn a_backlog_that_limits_hold_is_limited_by_its_decoded_size() {
        assert!(accepted(true, 8, 100_000) < 8);
        assert_eq!(accepted(false, 8, 100_000), 8);
        assert_eq!(accepted(true, 2, 600_000), 1);
    }
}
