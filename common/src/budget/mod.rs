//! A per-server memory budget that covers all buffered client requests and responses.
//!
//! Each user has an [`Account`]. Work waits until its account has capacity, and then [charges](Charge) the bytes that
//! it actually buffers. Work whose size is not known in advance grows a [`Reservation`].
//!
//! **Invariants**
//! * A user has capacity only while it holds less than what remains for the others. One user therefore gets about half
//!   of the budget, and a second greedy user a quarter. A single request that needs more runs alone, and counts as
//!   half.
//! * Large reservations leave an eighth of the budget to small requests, and the two kinds wait in separate queues.
//! * A user that holds almost nothing has capacity for small requests whatever the others hold, until such users
//!   together hold an eighth of the budget.
//! * HTTP requests wait for gRPC calls, also to this server. Whatever they hold, gRPC calls therefore have a small
//!   budget of their own.
//! * Calls that wait while they hold memory, such as long polls, have a limit of their own, so that they leave room for
//!   their replies.
//! * A user's large reservations for different [lanes](Account::in_lane) take turns.
//! * A large body that is being read and needs more memory goes before its user's queued large reservations.
//! * A connection that holds bytes without transferring any is closed if a request on another connection is waiting. A
//!   request that is merely waiting is never disconnected, but gets an error response after 20 s.

mod allocator;
mod charge;
mod decoded_size;
mod request;
mod reservation;
mod response;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

pub use self::allocator::trim_arenas;
pub use self::charge::Charge;
pub use self::request::{BodyError, collect, is_incomplete_body};
pub(crate) use self::request::{RequestMemory, charge_messages, watch_for_abandonment};
use self::reservation::Overdraft;
pub use self::reservation::{MAX_OVERDRAFT_BYTES, Reservation, Stage};
pub(crate) use self::response::charge_frames;
use crate::activity::Activity;
use crate::code::{Code, Refusal};

/// The default of `--max_buffer_mb`, in bytes.
pub const DEFAULT_BYTES: usize = 256 << 20;
/// The default of `--query_timeout`.
const DEFAULT_QUERY_TIMEOUT: Duration = Duration::from_secs(600);
/// The maximum size of a small reservation.
pub const SMALL_BYTES: usize = 256 << 10;
/// The budget that gRPC calls have while HTTP requests hold the server's.
const GRPC_MIN_BYTES: usize = 32 << 20;
/// How long a reservation waits for capacity.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
/// While requests are waiting, a connection that has held bytes this long without progress is closed.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The end of the name of an account for large reads. User names cannot contain parentheses.
const LARGE_READS_SUFFIX: &str = " (large reads)";

/// The memory budget of a server.
#[derive(Debug)]
pub struct Budget {
    limit: AtomicUsize,
    /// The limit on one reservation, including its overdraft.
    request_limit: AtomicUsize,
    query_timeout: Mutex<Duration>,
    used: AtomicUsize,
    /// The part of `used` that each [`Class`] holds.
    used_by_class: [AtomicUsize; 3],
    /// The sum of what users hold beyond half of the limit.
    excess: AtomicUsize,
    /// The sum of what users hold up to [`SMALL_BYTES`] each.
    first_bytes: AtomicUsize,
    /// The overdraft of each [`Stage`].
    overdrafts: [Overdraft; 3],
    /// The number of requests waiting for capacity.
    waiting: AtomicUsize,
    released: Notify,
    rejected: AtomicU64,
    closed: AtomicU64,
    users: Mutex<HashMap<String, Weak<User>>>,
    connections: Mutex<Vec<Weak<Activity>>>,
    last_stall_check: Mutex<Option<Instant>>,
}

impl Default for Budget {
    fn default() -> Self {
        Self {
            limit: AtomicUsize::new(DEFAULT_BYTES),
            request_limit: AtomicUsize::new(usize::MAX),
            query_timeout: Mutex::new(DEFAULT_QUERY_TIMEOUT),
            used: AtomicUsize::new(0),
            used_by_class: Default::default(),
            excess: AtomicUsize::new(0),
            first_bytes: AtomicUsize::new(0),
            overdrafts: Default::default(),
            waiting: AtomicUsize::new(0),
            released: Notify::new(),
            rejected: AtomicU64::new(0),
            closed: AtomicU64::new(0),
            users: Mutex::default(),
            connections: Mutex::default(),
            last_stall_check: Mutex::default(),
        }
    }
}

impl Budget {
    /// Sets the limit. Call this before the server accepts connections.
    pub fn set_limit(&self, bytes: usize) {
        self.limit.store(bytes, Relaxed);
    }

    /// Sets the memory above which a request is rejected. Call this before the server accepts connections.
    pub fn set_request_limit(&self, bytes: usize) {
        self.request_limit.store(bytes, Relaxed);
    }

    /// Sets the time for which one read over HTTP may run.
    pub fn set_query_timeout(&self, timeout: Duration) {
        *self.query_timeout.lock() = timeout;
    }

    /// Returns the limit in bytes.
    #[must_use]
    pub fn limit(&self) -> usize {
        self.limit.load(Relaxed)
    }

    /// Returns the bytes held by all users, including overdrafts.
    #[must_use]
    pub fn used(&self) -> usize {
        let overdrawn = self.overdrafts.iter().map(|overdraft| overdraft.bytes.load(SeqCst));
        self.used.load(SeqCst) + overdrawn.sum::<usize>()
    }

    /// Returns the number of requests that were rejected after waiting for capacity.
    #[must_use]
    pub fn rejected(&self) -> u64 {
        self.rejected.load(Relaxed)
    }

    /// Returns the number of stalled connections that were closed.
    #[must_use]
    pub fn closed(&self) -> u64 {
        self.closed.load(Relaxed)
    }

    /// Returns a user's account for the requests on one connection.
    #[must_use]
    pub fn account(self: &Arc<Self>, user: &str, connection: Option<Arc<Activity>>) -> Account {
        allocator::restore_threshold_if_idle();

        let mut users = self.users.lock();
        let user = users.get(user).and_then(Weak::upgrade).unwrap_or_else(|| {
            // Remove unused entries only when the map would otherwise grow.
            if users.len() == users.capacity() {
                users.retain(|_, user| user.strong_count() > 0);
            }
            let new_user = Arc::new(User {
                name: user.to_owned(),
                budget: self.clone(),
                used: AtomicUsize::new(0),
                in_transfer: AtomicUsize::new(0),
                priority_waiters: AtomicUsize::new(0),
                queues: Default::default(),
                growth: tokio::sync::Mutex::default(),
                lanes: Mutex::default(),
            });
            users.insert(user.to_owned(), Arc::downgrade(&new_user));
            new_user
        });

        Account { user, large_reads: None, connection, lane: None, class: Class::Grpc }
    }

    /// Registers a new connection.
    pub(crate) fn register_connection(&self) -> Arc<Activity> {
        let activity = Arc::new(Activity::default());
        let mut connections = self.connections.lock();
        if connections.len() == connections.capacity() {
            connections.retain(|connection| connection.strong_count() > 0);
        }
        connections.push(Arc::downgrade(&activity));
        activity
    }

    fn close_stalled_connections(&self) {
        let now = Instant::now();
        {
            let mut last = self.last_stall_check.lock();
            if last.is_some_and(|last| now - last < STALL_CHECK_INTERVAL) {
                return;
            }
            *last = Some(now);
        }

        // A stalled connection is closed only if a request on another connection is waiting.
        let connections: Vec<_> =
            self.connections.lock().iter().filter_map(Weak::upgrade).collect();
        let waiting = self.waiting.load(SeqCst);
        let mut closed = 0_usize;
        for connection in &connections {
            if connection.stalled_for(now) > STALL_TIMEOUT
                && connection.waiting.load(SeqCst) < waiting
            {
                connection.close();
                closed += 1;
            }
        }

        if closed > 0 {
            self.closed.fetch_add(closed as u64, Relaxed);
            tracing::warn!(
                connections = closed,
                "requests wait for --max_buffer_mb: closed connections that hold buffers and transfer nothing"
            );
        }
    }
}

#[derive(Debug)]
struct User {
    name: String,
    budget: Arc<Budget>,
    used: AtomicUsize,
    /// The part of `used` that waits for the user to read or send it.
    in_transfer: AtomicUsize,
    /// The number of reservations that go before the queue of large ones.
    priority_waiters: AtomicUsize,
    /// The queues of small and of large reservations. Only the first entry of each is woken when bytes are released.
    queues: [tokio::sync::Mutex<()>; 2],
    /// Held by the only charge that waits in order to grow.
    growth: tokio::sync::Mutex<()>,
    /// The queue of each lane in which large reservations wait. Only its first entry joins the user's queue.
    lanes: Mutex<HashMap<Arc<str>, Weak<tokio::sync::Mutex<()>>>>,
}

impl User {
    fn has_few_unread_bytes(&self) -> bool {
        self.in_transfer.load(Relaxed) <= self.budget.limit() / 4
    }

    fn lane_queue(&self, lane: &Arc<str>) -> Arc<tokio::sync::Mutex<()>> {
        let mut lanes = self.lanes.lock();
        lanes.get(lane).and_then(Weak::upgrade).unwrap_or_else(|| {
            lanes.retain(|_, queue| queue.strong_count() > 0);
            let queue = Arc::default();
            lanes.insert(lane.clone(), Arc::downgrade(&queue));
            queue
        })
    }
}

/// A user's share of the budget.
#[derive(Clone, Debug)]
pub struct Account {
    user: Arc<User>,
    /// The share of the user's large reads, if they have one of their own.
    large_reads: Option<Arc<User>>,
    connection: Option<Arc<Activity>>,
    lane: Option<Arc<str>>,
    class: Class,
}

/// The kind of work to which an account belongs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Class {
    Grpc,
    Http,
    WaitingCalls,
}

/// An account with a budget of its own, for work that no client has requested.
impl Default for Account {
    fn default() -> Self {
        Arc::new(Budget::default()).account("", None)
    }
}

impl Account {
    /// Marks the account as that of an HTTP request.
    #[must_use]
    pub fn for_http(self) -> Self {
        Self { class: Class::Http, ..self }
    }

    /// Assigns the account's reservations to a lane, such as a table. A large reservation then waits for at most one
    /// reservation of each other lane, however many are queued there.
    #[must_use]
    pub fn in_lane(self, lane: &str) -> Self {
        Self { lane: Some(lane.into()), ..self }
    }

    /// Gives large reads a share of their own. This is for the account of a gateway, whose small reads are for other
    /// users than its large ones.
    #[must_use]
    pub fn with_share_for_large_reads(self) -> Self {
        let name = self.user.name.trim_end_matches(LARGE_READS_SUFFIX);
        let other = self.user.budget.account(&format!("{name}{LARGE_READS_SUFFIX}"), None);
        Self { large_reads: Some(other.user), ..self }
    }

    /// Returns the user's separate account for calls of a session that have to wait. They would otherwise fill the
    /// share that their replies, and the user's other calls, need.
    #[must_use]
    pub fn for_waiting_calls(&self) -> Self {
        let name = format!("{} (waiting calls)", self.user.name);
        Self { class: Class::WaitingCalls, ..self.user.budget.account(&name, None) }
    }

    /// Returns the account to which large reads are charged.
    #[must_use]
    pub fn for_large_reads(&self) -> Self {
        let user = self.large_reads.as_ref().unwrap_or(&self.user).clone();
        Self { user, large_reads: None, connection: self.connection.clone(), lane: None, ..*self }
    }

    /// Returns whether the user may buffer this many more bytes. A request larger than a quarter of the budget counts
    /// as a quarter, so that it can run when the user holds little else.
    #[must_use]
    pub fn has_capacity(&self, bytes: usize) -> bool {
        self.has_capacity_instead_of(0, bytes)
    }

    /// Returns whether the user would have capacity for `bytes` after releasing a charge of `held`.
    fn has_capacity_instead_of(&self, held: usize, bytes: usize) -> bool {
        let budget = &self.user.budget;
        let limit = budget.limit();
        let user_bytes = self.user.used.load(SeqCst).saturating_sub(held);
        let class_bytes =
            budget.used_by_class[self.class as usize].load(SeqCst).saturating_sub(held);

        // Waiting calls must leave room for their replies.
        if self.class == Class::WaitingCalls
            && !fits_in_share(bytes, user_bytes, class_bytes, limit / 8 * 3)
        {
            return false;
        }

        // The total counts at most half of the limit for each user.
        let counted_held = held.min((limit / 2).saturating_sub(user_bytes));
        let uncounted = budget.excess.load(SeqCst) + counted_held;
        if fits_in_share(
            bytes,
            user_bytes,
            budget.used.load(SeqCst).saturating_sub(uncounted),
            limit,
        ) {
            return true;
        }

        // Two users whose responses exceed their shares would otherwise block everybody.
        if user_bytes + bytes <= SMALL_BYTES && budget.first_bytes.load(SeqCst) < limit / 8 {
            return true;
        }

        // HTTP requests wait for gRPC calls, which therefore have a small budget of their own.
        self.class != Class::Http
            && bytes <= GRPC_MIN_BYTES
            && fits_in_share(bytes, user_bytes, class_bytes, limit.min(GRPC_MIN_BYTES))
    }

    /// Waits for capacity and charges the bytes.
    ///
    /// # Errors
    /// Returns [`Code::Busy`] if there is no capacity within 20 s.
    pub async fn reserve(&self, bytes: usize) -> Result<Charge, Refusal> {
        // A large reservation must not overtake those that are already waiting.
        let is_large = bytes > SMALL_BYTES;
        let queue = &self.user.queues[usize::from(is_large)];
        let may_charge = || {
            self.has_capacity(bytes) && (!is_large || self.user.priority_waiters.load(SeqCst) == 0)
        };
        if may_charge() && (!is_large || queue.try_lock().is_ok()) {
            return Ok(self.charge(bytes));
        }

        self.wait(async {
            let _first_in_lane = match &self.lane {
                Some(lane) if is_large => Some(self.user.lane_queue(lane).lock_owned().await),
                _ => None,
            };
            let _first = queue.lock().await;
            self.retry_on_release(|| may_charge().then(|| self.charge(bytes))).await
        })
        .await
    }

    /// Releases a charge, and reserves `bytes` ahead of the user's queued large reservations.
    async fn reserve_with_priority(&self, old: Charge, bytes: usize) -> Result<Charge, Refusal> {
        let _priority = PriorityGuard::begin(&self.user);
        drop(old);
        self.wait_until(|| self.has_capacity(bytes).then(|| self.charge(bytes))).await
    }

    /// Grows a charge to `bytes`, ahead of the user's queued large reservations. It fails at once if another charge of
    /// the user is waiting to grow, because the two could wait for each other.
    async fn grow_with_priority(
        &self,
        mut charge: Charge,
        bytes: usize,
    ) -> Result<Charge, Refusal> {
        // The charge does not count against itself. Otherwise, one that exceeds the share would fail even alone.
        let held = charge.bytes();
        let fits = || self.has_capacity_instead_of(held, bytes).then_some(());
        if fits().is_none() {
            let _only = self.user.growth.try_lock().map_err(|_| self.reject())?;
            let _priority = PriorityGuard::begin(&self.user);
            self.wait_until(fits).await?;
        }

        charge.resize(bytes);
        Ok(charge)
    }

    /// Waits until `attempt` succeeds, for at most the timeout of a reservation.
    async fn wait_until<T>(&self, attempt: impl Fn() -> Option<T>) -> Result<T, Refusal> {
        match attempt() {
            Some(value) => Ok(value),
            None => self.wait(self.retry_on_release(attempt)).await,
        }
    }

    /// Counts the request as waiting until `granted` completes or times out.
    fn wait<T>(
        &self,
        granted: impl Future<Output = T>,
    ) -> impl Future<Output = Result<T, Refusal>> {
        Box::pin(async {
            let _waiting = WaitGuard::begin(self);
            timeout(WAIT_TIMEOUT, granted).await.map_err(|_| self.reject())
        })
    }

    /// Counts a request that gets no capacity, and returns its error.
    fn reject(&self) -> Refusal {
        self.user.budget.rejected.fetch_add(1, Relaxed);
        self.busy_error()
    }

    fn busy_error(&self) -> Refusal {
        let holds_little = self.user.used.load(SeqCst) < self.user.budget.used() / 4;
        let text = if holds_little {
            "the requests of other users are using the server's buffers: retry later, or raise --max_buffer_mb"
        } else {
            "this user's share of the server's buffers is in use: read the pending responses or send fewer requests concurrently, or raise --max_buffer_mb"
        };
        Refusal::new(Code::Busy, text)
    }

    /// Repeats `attempt` whenever bytes are released.
    async fn retry_on_release<T>(&self, attempt: impl Fn() -> Option<T>) -> T {
        let budget = &self.user.budget;
        loop {
            let released = budget.released.notified();
            if let Some(value) = attempt() {
                return value;
            }

            budget.close_stalled_connections();
            // The timeout only schedules the next check for stalled connections.
            let _ = timeout(STALL_CHECK_INTERVAL, released).await;
        }
    }

    /// Waits until the user has any capacity. The caller must charge what it buffers before waiting for anything else.
    ///
    /// # Errors
    /// See [`reserve`](Self::reserve).
    pub async fn admit(&self) -> Result<(), Refusal> {
        if self.has_capacity(0) { Ok(()) } else { self.reserve(0).await.map(drop) }
    }

    /// Returns the time for which one read over HTTP may run.
    #[must_use]
    pub fn query_timeout(&self) -> Duration {
        *self.user.budget.query_timeout.lock()
    }

    /// Returns the number of bytes that the connection has received.
    #[must_use]
    pub fn received_bytes(&self) -> u64 {
        self.connection.as_ref().map_or(0, |connection| connection.received_bytes())
    }
}

/// Returns whether a user that holds `user_bytes` may hold `bytes` more, while all users hold `total_bytes` of `limit`.
fn fits_in_share(bytes: usize, user_bytes: usize, total_bytes: usize, limit: usize) -> bool {
    let available = if bytes <= SMALL_BYTES { limit } else { limit - limit / 8 };
    // Favor a user that holds almost nothing, because another user's large request may depend on it.
    let is_favored = user_bytes <= SMALL_BYTES && total_bytes < limit / 8 * 5;

    // Any other user must afterwards hold less than what remains free. The new bytes count twice, because they add to
    // the former and subtract from the latter. They are capped at `limit / 4` before they are doubled, so that a
    // request of any size counts as at most half of the budget. Otherwise, a very large one could never fit.
    is_favored || user_bytes + total_bytes + 2 * bytes.min(limit / 4) < available
}

/// Blocks a user's queue of large reservations until this guard is dropped.
struct PriorityGuard<'a>(&'a User);

impl<'a> PriorityGuard<'a> {
    fn begin(user: &'a User) -> Self {
        user.priority_waiters.fetch_add(1, SeqCst);
        Self(user)
    }
}

impl Drop for PriorityGuard<'_> {
    fn drop(&mut self) {
        self.0.priority_waiters.fetch_sub(1, SeqCst);
        self.0.budget.released.notify_waiters();
    }
}

/// Counts a request as waiting until this guard is dropped.
struct WaitGuard<'a>(&'a Account);

impl<'a> WaitGuard<'a> {
    fn begin(account: &'a Account) -> Self {
        allocator::note_wait();
        let waiting = Self(account);
        for counter in waiting.counters() {
            counter.fetch_add(1, SeqCst);
        }
        waiting
    }

    fn counters(&self) -> impl Iterator<Item = &AtomicUsize> {
        let connection = self.0.connection.iter().map(|connection| &connection.waiting);
        connection.chain([&self.0.user.budget.waiting])
    }
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        for counter in self.counters() {
            counter.fetch_sub(1, SeqCst);
        }
    }
}
