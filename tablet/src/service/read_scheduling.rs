//! Decides on which thread a read runs, and lets it wait for memory or a read permit.
//!
//! Reads that are likely to cause a page fault run on a separate thread, and so do reads whose work is not bounded by a
//! page. Such a read reserves its memory before it allocates it, and starts again if it had to wait for that.
//! [Large reads](super::large_reads) run on the bulk threads.
//!
//! Three terms describe an expensive read:
//! * A *large* read has a large reply, such as a page of a traversal.
//! * A *long* read examines many more rows than it returns, such as an aggregate query. It usually runs on a worker.
//! * A *bulky* read turns out to be long only once its rows are located, such as a watch that reaches a large entry.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use stela_common::budget::{Account, Charge, Reservation, Stage};
use stela_common::bulk_threads;
use stela_common::clock::Millis;
use stela_engine::rows::error::{ReadFailure, ReadMemory, Unmetered};

use super::large_reads::{MAX_SMALL_REPLY_BYTES, SmallRead};
use super::read::{Read, ReadStep, ReplyMetadata, confirm_read, key_of, locate_rows};
use super::read_state::Reads;
use crate::node::Node;
use crate::node::workers::WorkerPermit;

/// How long a read waits for a read permit, or for the leader to start serving.
const PERMIT_WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a waiting read checks again. Changes caused only by the passing of time send no notification.
const RECHECK_INTERVAL: Duration = Duration::from_millis(20);

/// A query of at most this many rows neither queues behind long ones nor runs at their low priority.
const SHORT_QUERY_ROWS: usize = 256;
/// The memory that such a query is charged in advance. All waiting queries of a session fit into the default budget.
const SHORT_QUERY_BYTES: usize = 1 << 20;

/// The memory of a read on another thread: an estimate that is charged while it runs, and a reservation for the rest.
struct DeferredMemory {
    estimate: usize,
    reservation: Arc<Reservation>,
}

impl ReadMemory for DeferredMemory {
    #[inline]
    fn ensure(&self, bytes: usize) -> Result<(), ReadFailure> {
        let beyond_estimate = bytes.saturating_sub(self.estimate);
        if beyond_estimate == 0 || self.reservation.try_grow_to(beyond_estimate) {
            return Ok(());
        }
        Err(ReadFailure::NeedsMemory(beyond_estimate))
    }
}

/// Serves a read that arrived at `since`, waiting for a read permit if necessary. The reply is built only while the
/// account has capacity, and the caller must charge it before its next `await`.
///
/// The waits are boxed, because few reads need them, and every read's task would otherwise allocate and copy them.
pub(super) async fn serve_read<R: Read>(
    reads: &Arc<Reads>,
    request: &R,
    since: Millis,
    account: &Account,
) -> R::Reply {
    let node = &reads.node;
    let deadline = tokio::time::Instant::now() + PERMIT_WAIT_TIMEOUT;
    let large_account = account.for_large_reads();
    let reservation = Arc::new(large_account.reservation(Stage::Storage));
    let mut is_bulky = false;
    let mut is_large = is_known_to_be_large(reads, request, since);

    // Each iteration is one attempt. A read starts over when it proves to be large or bulky, or after it has waited.
    loop {
        let has_reserved = reservation.bytes() > 0;
        if is_large || is_bulky || has_reserved {
            bulk_threads::enter().await.keep();
        }

        // Anything but a small read leaves room for the user's small ones. A read that has waited for its memory must
        // not wait for others while it holds that.
        let is_long = is_bulky || has_reserved || needs_worker(node, request);
        let account = if is_long || is_large { &large_account } else { account };
        let is_short_query = request.is_long() && !is_long && !is_large;
        let estimate =
            if is_short_query { R::REPLY_BYTES.min(SHORT_QUERY_BYTES) } else { R::REPLY_BYTES };
        let reply_bytes = if is_long || is_large || is_short_query { estimate } else { 0 };
        let has_capacity = || has_reserved || account.has_capacity(reply_bytes);
        if !has_capacity()
            && let Err(busy) = Box::pin(account.reserve(reply_bytes)).await
        {
            return R::reply(Err(busy), ReplyMetadata::default());
        }

        // The capacity may be gone by the time that a worker is free.
        let mut worker = if is_long { Some(Box::pin(WorkerPermit::acquire()).await) } else { None };
        if worker.is_some() && !has_capacity() {
            continue;
        }

        let mut step = locate_rows(node, request, since);
        if let ReadStep::Read(view, epoch, metadata) = step {
            if worker.is_none() && R::is_bulky(&view) {
                is_bulky = true;
                continue;
            }

            let is_deferred = is_long
                || request.is_long()
                || node.resources.exceeds_page_cache.load(Ordering::Relaxed);
            let read = if is_deferred {
                let memory = DeferredMemory { estimate, reservation: reservation.clone() };
                let node = node.clone();
                let work = move || R::read(view, &node.log, &memory);
                // Many reads can be on other threads at a time, so they are charged in advance.
                run_on_other_thread(worker.take(), account.charge(estimate), work).await
            } else if is_large {
                R::read(view, &node.log, &Unmetered)
            } else {
                let read = read_within(reads, request, view, MAX_SMALL_REPLY_BYTES);
                if matches!(read, Err(ReadFailure::NeedsMemory(_))) {
                    is_large = true;
                    continue;
                }
                read
            };
            step = confirm_read::<R>(node, request, since, read, epoch, metadata);
        }
        drop(worker);

        if let ReadStep::Answer(reply) = step {
            return reply;
        }
        if let Some(reply) = Box::pin(reply_or_wait(step, &reservation, deadline)).await {
            return reply;
        }
    }
}

/// Runs `work` on a worker, or without one on a blocking thread. The work continues if the caller stops waiting, so the
/// charge stays with it and with its result.
async fn run_on_other_thread<T: Send + 'static>(
    worker: Option<WorkerPermit>,
    charge: Charge,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let work = move || (work(), charge);

    let task = match worker {
        Some(worker) => worker.run(work),
        None => tokio::task::spawn_blocking(work),
    };
    let (result, _charge) =
        task.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
    result
}

/// Returns the reply of a read that has ended. Otherwise waits until the read can start over, and returns `None`.
async fn reply_or_wait<R: Read>(
    step: ReadStep<R>,
    reservation: &Reservation,
    deadline: tokio::time::Instant,
) -> Option<R::Reply> {
    match step {
        ReadStep::Answer(reply) => Some(reply),
        ReadStep::Read(..) | ReadStep::Retry => None,
        ReadStep::Reserve(bytes) => {
            // The margin keeps a read that grows in small steps from starting over for each.
            let with_margin = (2 * bytes).min(reservation.guaranteed_bytes()).max(bytes);
            match reservation.grow_to(with_margin).await {
                Ok(()) => None,
                Err(refusal) => Some(R::reply(Err(refusal), ReplyMetadata::default())),
            }
        }
        ReadStep::Park(notified, refusal, metadata) => {
            let recheck_at = (tokio::time::Instant::now() + RECHECK_INTERVAL).min(deadline);
            let was_notified = tokio::time::timeout_at(recheck_at, notified).await.is_ok();
            if was_notified || tokio::time::Instant::now() < deadline {
                return None;
            }
            Some(R::reply(Err(refusal), metadata))
        }
    }
}

fn is_known_to_be_large<R: Read>(reads: &Reads, request: &R, now: Millis) -> bool {
    let is_large_key = |key| reads.large_keys.contains(request.target(), key, now);
    request.is_large() || request.key().is_some_and(is_large_key)
}

/// Reads the rows on this thread. Fails with [`ReadFailure::NeedsMemory`] as soon as the reply exceeds the limit.
fn read_within<R: Read>(
    reads: &Reads,
    request: &R,
    view: R::Found,
    max_reply_bytes: usize,
) -> Result<(R::Reply, usize), ReadFailure> {
    let allowance = SmallRead::new(max_reply_bytes);
    let read = R::read(view, &reads.node.log, &allowance);
    if allowance.has_found_large_value()
        && let Some(key) = request.key()
    {
        reads.large_keys.insert(request.target(), key, Millis::now());
    }
    read
}

/// Returns whether a read is long, and not confined to a few rows that can be read without blocking.
fn needs_worker<R: Read>(node: &Node, request: &R) -> bool {
    if !request.is_long() {
        return false;
    }

    let key = key_of(request.target());
    let extent = node.shard(key).partitions.get(&key).and_then(|replica| request.extent(replica));
    let Some((view, start, end)) = extent else { return true };

    let may_block = view.has_runs() && node.resources.exceeds_page_cache.load(Ordering::Relaxed);
    if may_block {
        return true;
    }
    let Ok(rows) = view.count_between(start, end) else { return true };
    rows > SHORT_QUERY_ROWS
}

/// The reason why a read was not served immediately.
pub(super) enum NotServed {
    /// It must wait, or run on another thread.
    Deferred,
    /// Its reply exceeds the limit, and may need this many bytes.
    NeedsBytes(usize),
}

/// Serves a read that arrived at `since` immediately, if its reply has at most `max_reply_bytes`, which must be small.
pub(super) fn try_serve_read<R: Read>(
    reads: &Reads,
    request: &R,
    since: Millis,
    account: &Account,
    max_reply_bytes: usize,
) -> Result<R::Reply, NotServed> {
    let node = &reads.node;
    if request.is_long() || !account.has_capacity(0) || is_known_to_be_large(reads, request, since)
    {
        return Err(NotServed::Deferred);
    }

    let mut step = locate_rows(node, request, since);
    if let ReadStep::Read(view, epoch, metadata) = step {
        if node.resources.exceeds_page_cache.load(Ordering::Relaxed) || R::is_bulky(&view) {
            return Err(NotServed::Deferred);
        }
        let read = read_within(reads, request, view, max_reply_bytes);
        step = confirm_read::<R>(node, request, since, read, epoch, metadata);
    }

    match step {
        ReadStep::Answer(reply) => Ok(reply),
        ReadStep::Reserve(bytes) => Err(NotServed::NeedsBytes(bytes)),
        ReadStep::Park(..) | ReadStep::Read(..) | ReadStep::Retry => Err(NotServed::Deferred),
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use stela_common::budget::Budget;

    use super::*;

    #[test]
    fn cancelled_read_stays_charged_until_its_work_ends() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let budget = Arc::new(Budget::default());
        let charge = budget.account("reader", None).charge(SHORT_QUERY_BYTES);
        let (finish, finishes) = std::sync::mpsc::channel::<()>();

        let read = run_on_other_thread(None, charge, move || finishes.recv());
        assert_eq!(runtime.block_on(async { read.now_or_never() }), None);
        assert_eq!(budget.used(), SHORT_QUERY_BYTES);

        drop(finish);
        // The runtime waits for its blocking threads.
        drop(runtime);
        assert_eq!(budget.used(), 0);
    }
}
