//! Lets a server account for the memory of the requests that it makes on behalf of its callers.
//!
//! Within [`metered`], every read reserves its reply before it is sent, and every operation reserves its state before
//! that grows. Elsewhere nothing is reserved, and nothing waits.
//!
//! **Invariant**: the budget covers the peak of the replies plus the peak of the state. A reply therefore stays covered
//! while its rows are processed, although its call has ended.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use stela_proto::tablet::answer;
use stela_types::code::Refusal;

/// The budget grows in multiples of this size.
const GROWTH_STEP_BYTES: usize = 4 << 10;
/// A read first allows for a reply of this size. A tablet answers a larger one with its size, and the read is repeated.
const INITIAL_REPLY_BYTES: usize = 48 << 10;
/// The smaller allowance of a long poll, of which a watch has one for each partition.
const INITIAL_POLL_REPLY_BYTES: usize = 1 << 10;
/// The limit on what a read allows for because an earlier reply was that large. It covers a full page of a scan.
const MAX_EXPECTED_REPLY_BYTES: usize = 6 << 20;
/// The limit on the margin that is added to the size which a tablet has asked for.
const MAX_REPLY_MARGIN_BYTES: usize = 1 << 20;
/// How long an operation computes before it yields to other tasks.
const YIELD_INTERVAL: Duration = Duration::from_micros(500);

/// The source of one request's memory.
pub trait MemoryBudget: Send + Sync {
    /// Waits until the request may use `total` bytes.
    fn grow_to(&self, total: usize) -> BoxFuture<'_, Result<(), Refusal>>;
}

tokio::task_local! {
    static METER: Arc<Meter>;
}

/// Runs `future` so that the requests which it makes in its own task draw their memory from `budget`.
#[cfg(any(test, feature = "internals"))]
pub fn metered<F: Future>(
    budget: Arc<dyn MemoryBudget>,
    future: F,
) -> impl Future<Output = F::Output> {
    METER.scope(Arc::new(Meter { budget, usage: Mutex::default() }), future)
}

/// Records that the caller has already reserved this many bytes for the state of the current request.
#[cfg(feature = "internals")]
pub fn add_prepaid_bytes(bytes: usize) {
    let _ = METER.try_with(|meter| meter.usage.lock().prepaid += bytes);
}

struct Meter {
    budget: Arc<dyn MemoryBudget>,
    usage: Mutex<Usage>,
}

#[derive(Default)]
struct Usage {
    /// The usage of each [`Pool`].
    pools: [PoolUsage; 2],
    /// The bytes of state that the caller has reserved itself, and that the budget is not asked for.
    prepaid: usize,
    /// The total that the budget has granted.
    granted: usize,
    /// The allowance with which the largest reply so far was fetched.
    largest_reply: usize,
}

#[derive(Clone, Copy, Default)]
struct PoolUsage {
    current: usize,
    /// The highest usage that was granted.
    peak: usize,
}

#[derive(Clone, Copy)]
enum Pool {
    State,
    Replies,
}

impl Usage {
    /// Returns the total that the budget must have granted to cover both pools.
    fn needed(&self) -> usize {
        let [state, replies] = self.pools.map(|pool| pool.current.max(pool.peak));
        state.saturating_sub(self.prepaid) + replies
    }
}

/// Memory that a part of a request has reserved. After the drop, other parts of the same request can use it.
pub struct Reserved {
    meter: Option<Arc<Meter>>,
    pool: Pool,
    bytes: usize,
}

impl Default for Reserved {
    /// Returns an empty reservation for state of the current request.
    fn default() -> Self {
        Self { meter: METER.try_with(Arc::clone).ok(), pool: Pool::State, bytes: 0 }
    }
}

impl Reserved {
    /// Returns whether the current request is metered.
    pub(crate) fn is_metered(&self) -> bool {
        self.meter.is_some()
    }

    /// Changes the size. The caller may allocate the additional bytes once this has succeeded.
    ///
    /// # Errors
    /// Returns the error of the budget.
    pub async fn resize(&mut self, bytes: usize) -> Result<(), Refusal> {
        let before = std::mem::replace(&mut self.bytes, bytes);
        let Some(meter) = &self.meter else { return Ok(()) };

        // Usage up to the peak of the pool is already covered by the budget.
        let (current, total_to_request) = {
            let mut usage = meter.usage.lock();
            let pool = &mut usage.pools[self.pool as usize];
            pool.current = pool.current - before + bytes;
            let current = pool.current;
            if current <= pool.peak {
                return Ok(());
            }
            (current, Some(usage.needed()).filter(|needed| *needed > usage.granted))
        };

        let total = total_to_request.map_or(0, |needed| needed.next_multiple_of(GROWTH_STEP_BYTES));
        if total > 0 {
            meter.budget.grow_to(total).await?;
        }

        // The peak rises only once the budget has granted it.
        let mut usage = meter.usage.lock();
        usage.granted = usage.granted.max(total);
        let pool = &mut usage.pools[self.pool as usize];
        pool.peak = pool.peak.max(current);
        Ok(())
    }

    /// Like [`resize`](Self::resize), by a number of bytes.
    ///
    /// # Errors
    /// Returns the error of the budget.
    pub async fn add(&mut self, bytes: usize) -> Result<(), Refusal> {
        self.resize(self.bytes + bytes).await
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        if let Some(meter) = &self.meter {
            meter.usage.lock().pools[self.pool as usize].current -= self.bytes;
        }
    }
}

/// The memory that one read has reserved for its reply.
pub(crate) struct ReplyAllowance(Reserved);

impl ReplyAllowance {
    /// Reserves the first allowance. It is as large as an earlier one, if that needs no further memory.
    pub(crate) async fn reserve(is_long_poll: bool) -> Result<Self, Refusal> {
        let meter = METER.try_with(Arc::clone).ok();
        let mut reserved = Reserved { meter, pool: Pool::Replies, bytes: 0 };
        let Some(meter) = &reserved.meter else { return Ok(Self(reserved)) };

        let expected = {
            let usage = meter.usage.lock();
            let pool = usage.pools[Pool::Replies as usize];
            usage.largest_reply.min(pool.peak.saturating_sub(pool.current))
        };
        let initial = if is_long_poll { INITIAL_POLL_REPLY_BYTES } else { INITIAL_REPLY_BYTES };
        reserved.resize(expected.clamp(initial, MAX_EXPECTED_REPLY_BYTES)).await?;
        Ok(Self(reserved))
    }

    /// Returns the limit for the call, which is 0 if there is none.
    pub(crate) fn max_reply_bytes(&self) -> u64 {
        self.0.bytes as u64
    }

    /// Accounts for a reply that has arrived, because a tablet before version 0.5 ignores the allowance.
    pub(crate) async fn cover(&mut self, reply: &answer::Kind) -> Result<(), Refusal> {
        if !self.0.is_metered() {
            return Ok(());
        }
        self.0.resize(reply.encoded_len().max(self.0.bytes)).await
    }

    /// Raises the allowance for a reply of this size, with a margin for rows that are added meanwhile.
    pub(crate) async fn raise_to(&mut self, needed: u64) -> Result<(), Refusal> {
        let needed = usize::try_from(needed.min(u32::MAX.into())).unwrap_or(usize::MAX);
        let margin = (needed / 4).min(MAX_REPLY_MARGIN_BYTES);
        let bytes = needed.saturating_add(margin).max(self.0.bytes);
        self.0.resize(bytes).await?;

        if let Some(meter) = &self.0.meter {
            let mut usage = meter.usage.lock();
            usage.largest_reply = usage.largest_reply.max(bytes);
        }
        Ok(())
    }
}

/// Lets other tasks run during a long computation, which also ends if its future is dropped meanwhile.
pub struct Pacer(Instant);

impl Default for Pacer {
    fn default() -> Self {
        Self(Instant::now())
    }
}

impl Pacer {
    /// Yields if the computation has not done so for a while.
    pub async fn tick(&mut self) {
        if self.0.elapsed() > YIELD_INTERVAL {
            tokio::task::yield_now().await;
            self.0 = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use stela_types::code::Code;

    use super::*;

    const MIB: usize = 1 << 20;

    /// A budget of 10 MiB that records the highest total.
    #[derive(Default)]
    struct Recorder(Mutex<usize>);

    impl MemoryBudget for Recorder {
        fn grow_to(&self, total: usize) -> BoxFuture<'_, Result<(), Refusal>> {
            Box::pin(async move {
                if total > 10 * MIB {
                    return Err(Code::Busy.into());
                }
                *self.0.lock() = total;
                Ok(())
            })
        }
    }

    #[tokio::test]
    async fn released_state_is_reused_but_a_reply_stays_covered() {
        let budget = Arc::new(Recorder::default());

        metered(budget.clone(), async {
            ReplyAllowance::reserve(false).await.unwrap().raise_to(4 << 20).await.unwrap();
            for _ in 0..5 {
                Reserved::default().resize(3 * MIB).await.unwrap();
            }
            assert_eq!(ReplyAllowance::reserve(false).await.unwrap().max_reply_bytes(), 5 << 20);
        })
        .await;

        assert_eq!(*budget.0.lock(), 8 * MIB);
    }

    #[tokio::test]
    async fn a_rejected_size_does_not_count_against_later_ones() {
        metered(Arc::new(Recorder::default()), async {
            assert!(Reserved::default().resize(20 * MIB).await.is_err());
            assert!(Reserved::default().resize(MIB).await.is_ok());
        })
        .await;
    }

    #[tokio::test]
    async fn a_read_outside_a_server_has_no_limit() {
        assert_eq!(ReplyAllowance::reserve(false).await.unwrap().max_reply_bytes(), 0);
    }
}
