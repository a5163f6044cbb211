//! Memory that a request reserves piece by piece, each time before it allocates more.
//!
//! Requests that hold memory and wait for more could wait for each other. One of them at a time therefore gets the
//! *overdraft*, with which it grows beyond the budget until it finishes.
//!
//! **Invariants**
//! * Each [`Stage`] has at most one overdraft, of at most [`MAX_OVERDRAFT_BYTES`]. It does not reduce the capacity of
//!   other requests.
//! * Users take turns at the overdraft. A user gets none while many of its responses are unread.
//! * A request that has had the overdraft for a long time is [preempted](Reservation::preempted) by a waiting one of
//!   another user that needs a moderate amount. That one gets the overdraft next.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Account, Charge, SMALL_BYTES, User, allocator};
use crate::code::{Code, Refusal};

/// The most that one request may use beyond the budget.
pub const MAX_OVERDRAFT_BYTES: usize = 256 << 20;
/// How long a request keeps the overdraft before another one can preempt it.
const PREEMPTION_DELAY: Duration = Duration::from_secs(5);

/// The part of a server that a reservation is for. A request in one part may wait for the next, so each has an
/// overdraft of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    /// The HTTP API.
    Gateway,
    /// The decoding of gRPC messages.
    Decoding,
    /// The reads of a tablet.
    Storage,
}

/// The overdraft of one stage.
#[derive(Debug, Default)]
pub(super) struct Overdraft {
    queue: Mutex<OverdraftQueue>,
    pub(super) bytes: AtomicUsize,
}

#[derive(Debug, Default)]
struct OverdraftQueue {
    owner: Option<Owner>,
    /// One entry for each wait, oldest first, with the ID of its reservation.
    waiters: Vec<(u64, Arc<User>)>,
}

/// The reservation that has an overdraft.
#[derive(Debug)]
struct Owner {
    id: u64,
    user: Arc<User>,
    since: Instant,
    preempted: CancellationToken,
}

impl Overdraft {
    /// Returns whether a waiting reservation has the overdraft now.
    fn try_acquire(&self, reservation: &Reservation) -> bool {
        let mut queue = self.queue.lock();
        let next = queue.waiters.iter().find(|(_, user)| user.has_few_unread_bytes());
        if queue.owner.is_none() && next.is_some_and(|(next, _)| *next == reservation.id) {
            queue.owner = Some(Owner {
                id: reservation.id,
                user: reservation.account.user.clone(),
                since: Instant::now(),
                preempted: reservation.preempted.clone(),
            });
        }

        queue.owner.as_ref().is_some_and(|owner| owner.id == reservation.id)
    }

    /// Preempts an owner of another user whose time is up, and puts the waiting reservation first.
    fn preempt_for(&self, reservation: &Reservation) {
        let mut queue = self.queue.lock();
        let is_preemptible = |owner: &&Owner| {
            owner.since.elapsed() >= PREEMPTION_DELAY
                && !owner.preempted.is_cancelled()
                && !Arc::ptr_eq(&owner.user, &reservation.account.user)
        };
        let Some(owner) = queue.owner.as_ref().filter(is_preemptible) else { return };

        owner.preempted.cancel();
        // The sort is stable and puts `false` first, so the other waiters keep their order.
        queue.waiters.sort_by_key(|(id, _)| *id != reservation.id);
    }

    /// Ends the overdraft of one of a user's reservations, and moves that user's waiters after all others.
    fn release(&self, user: &Arc<User>) {
        let mut queue = self.queue.lock();
        queue.owner = None;
        queue.waiters.sort_by_key(|(_, waiter)| Arc::ptr_eq(waiter, user));
        self.bytes.store(0, SeqCst);
    }
}

/// The memory of one request, which only grows, and is released on drop. Concurrent parts of the request may share it.
#[derive(Debug)]
pub struct Reservation {
    id: u64,
    stage: Stage,
    account: Account,
    usage: Mutex<Usage>,
    preempted: CancellationToken,
}

#[derive(Debug)]
struct Usage {
    charge: Charge,
    /// The bytes beyond the budget, or `None` if the reservation does not have the overdraft.
    overdrawn: Option<usize>,
}

impl Account {
    /// Returns an empty reservation.
    #[must_use]
    pub fn reservation(&self, stage: Stage) -> Reservation {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let usage = Mutex::new(Usage { charge: self.charge(0), overdrawn: None });
        Reservation {
            id: NEXT_ID.fetch_add(1, Relaxed),
            stage,
            account: self.clone(),
            usage,
            preempted: CancellationToken::new(),
        }
    }

    /// Returns whether a reservation may grow by `step` to `total` bytes within the budget.
    fn may_grow(&self, step: usize, total: usize) -> bool {
        // A large reservation must leave room for small ones, however small its steps are.
        let counted = if total <= SMALL_BYTES { step } else { step.max(SMALL_BYTES + 1) };
        step <= self.user.budget.limit() / 4 && self.has_capacity(counted)
    }
}

impl Reservation {
    fn overdraft(&self) -> &Overdraft {
        &self.account.user.budget.overdrafts[self.stage as usize]
    }

    fn request_limit(&self) -> usize {
        self.account.user.budget.request_limit.load(Relaxed)
    }

    /// Returns a size to which the reservation can grow, whatever other requests hold.
    #[must_use]
    pub fn guaranteed_bytes(&self) -> usize {
        self.request_limit().min(MAX_OVERDRAFT_BYTES)
    }

    /// Returns the number of reserved bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let usage = self.usage.lock();
        usage.charge.bytes() + usage.overdrawn.unwrap_or(0)
    }

    /// Returns whether the reservation has the overdraft, for which other requests may be waiting.
    #[must_use]
    pub fn is_overdrawn(&self) -> bool {
        self.usage.lock().overdrawn.is_some()
    }

    /// Waits until another user needs the overdraft of this reservation, and returns the error for its request. A
    /// request that cannot be aborted need not call this.
    pub async fn preempted(&self) -> Refusal {
        self.preempted.cancelled().await;
        Refusal::new(
            Code::Busy,
            "the request exceeded its user's share of the server's buffers, and was aborted for another user's: retry later, send it in parts, or raise --max_buffer_mb",
        )
    }

    /// Grows the reservation to at least `total` bytes, if that needs no wait.
    #[must_use]
    pub fn try_grow_to(&self, total: usize) -> bool {
        let mut usage = self.usage.lock();
        let beyond_charge = total.saturating_sub(usage.charge.bytes());

        match usage.overdrawn {
            _ if beyond_charge == 0 => {}
            _ if total > self.request_limit() => return false,
            Some(_) if beyond_charge > MAX_OVERDRAFT_BYTES => return false,
            Some(overdrawn) => {
                usage.overdrawn = Some(overdrawn.max(beyond_charge));
                self.overdraft().bytes.fetch_max(beyond_charge, SeqCst);
            }
            None if self.account.may_grow(beyond_charge, total) => usage.charge.resize(total),
            None => return false,
        }
        true
    }

    /// Grows the reservation to at least `total` bytes, and waits for capacity or the overdraft if necessary.
    ///
    /// # Errors
    /// Returns [`Code::TooLarge`] if even the overdraft is too small, and [`Code::Busy`] after a wait of 20 s.
    pub async fn grow_to(&self, total: usize) -> Result<(), Refusal> {
        if self.try_grow_to(total) {
            return Ok(());
        }

        if total > self.request_limit() {
            let text = format!(
                "the request needs more than {} MiB of memory: send it in parts, or raise --max_request_mb",
                self.request_limit() >> 20
            );
            return Err(Refusal::new(Code::TooLarge, text));
        }

        let _queued = QueueGuard::join(self);
        self.account.wait_until(|| self.grow_or_overdraw(total)).await?
    }

    /// Makes one attempt to grow a queued reservation. Returns `None` if it must keep waiting.
    fn grow_or_overdraw(&self, total: usize) -> Option<Result<(), Refusal>> {
        if self.try_grow_to(total) {
            return Some(Ok(()));
        }

        let missing = total.saturating_sub(self.usage.lock().charge.bytes());
        if missing > MAX_OVERDRAFT_BYTES {
            return Some(Err(too_large_error()));
        }

        // Only a user that needs a moderate amount may preempt the owner of the overdraft.
        let user = &self.account.user;
        if self.overdraft().try_acquire(self) {
            self.usage.lock().overdrawn.get_or_insert(0);
        } else if user.used.load(SeqCst) + missing <= user.budget.limit() / 4 {
            self.overdraft().preempt_for(self);
        }
        self.try_grow_to(total).then_some(Ok(()))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some(overdrawn) = self.usage.get_mut().overdrawn {
            allocator::note_release(overdrawn);
            self.overdraft().release(&self.account.user);
            self.account.user.budget.released.notify_waiters();
        }
    }
}

/// Keeps a reservation in the queue for the overdraft until this guard is dropped.
struct QueueGuard<'a>(&'a Reservation);

impl<'a> QueueGuard<'a> {
    fn join(reservation: &'a Reservation) -> Self {
        let waiter = (reservation.id, reservation.account.user.clone());
        reservation.overdraft().queue.lock().waiters.push(waiter);
        Self(reservation)
    }
}

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        let mut queue = self.0.overdraft().queue.lock();
        if let Some(position) = queue.waiters.iter().position(|(id, _)| *id == self.0.id) {
            queue.waiters.remove(position);
        }

        // The next waiter may have been waiting only for this one.
        let is_free = queue.owner.is_none() && !queue.waiters.is_empty();
        drop(queue);
        if is_free {
            self.0.account.user.budget.released.notify_waiters();
        }
    }
}

fn too_large_error() -> Refusal {
    let text = format!(
        "the request needs over {} MiB more memory than its user's share of --max_buffer_mb has left: send it in parts",
        MAX_OVERDRAFT_BYTES >> 20
    );
    Refusal::new(Code::TooLarge, text)
}
