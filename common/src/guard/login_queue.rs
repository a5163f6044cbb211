//! A fair queue for password verification.
//!
//! **Invariants**
//! * Password checks are queued per client address and user, and each queue runs one check at a time. A brute-force
//!   attempt therefore delays only its own queue.
//! * The queues are served round-robin. When the total limit is reached, the longest queue drops its last entry to
//!   admit a new one.

use std::collections::{HashSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

const MAX_CONCURRENT_CHECKS: usize = 2;
/// The maximum number of waiting checks, in one queue and in all queues together.
pub(super) const MAX_QUEUE_LEN: usize = 128;
const MAX_TOTAL_WAITING: usize = 1024;

/// The client address and user name of a login attempt. The name is empty for an unknown user.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct LoginSource {
    address: Option<IpAddr>,
    user: String,
}

impl LoginSource {
    pub(super) fn new(address: Option<IpAddr>, user: &str) -> Self {
        // Group IPv6 addresses by /64 network, because one client usually controls a whole network.
        let network = |ip: IpAddr| match ip.to_canonical() {
            IpAddr::V6(ip) => IpAddr::V6((u128::from(ip) >> 64 << 64).into()),
            v4 @ IpAddr::V4(_) => v4,
        };
        Self { address: address.map(network), user: user.to_owned() }
    }
}

type WaiterQueue = VecDeque<oneshot::Sender<()>>;

#[derive(Default)]
struct Scheduler {
    /// How many passwords are being verified.
    running: usize,
    /// The sources that hold a permit, including during the delay after a failed check.
    busy: HashSet<LoginSource>,
    /// The queue of each waiting source, in round-robin order.
    queues: VecDeque<(LoginSource, WaiterQueue)>,
}

impl Scheduler {
    fn waiting(&self) -> usize {
        self.queues.iter().map(|(_, queue)| queue.len()).sum()
    }

    /// Queues a check, and returns the receiver of its grant, or `None` if there is no capacity for it.
    fn enqueue(&mut self, source: &LoginSource) -> Option<oneshot::Receiver<()>> {
        let (grant, granted) = oneshot::channel();
        let own_index = self.queues.iter().position(|(owner, _)| owner == source);

        // Drop cancelled waiters, so that they do not count toward the limit.
        if let Some(index) = own_index {
            self.queues[index].1.retain(|grant| !grant.is_closed());
        }
        let length = own_index.map_or(0, |index| self.queues[index].1.len());
        if length >= MAX_QUEUE_LEN {
            return None;
        }

        // At the total limit, only a queue that is longer than this one would become has to make room.
        if self.waiting() >= MAX_TOTAL_WAITING {
            let (_, longest) = self.queues.iter_mut().max_by_key(|(_, queue)| queue.len())?;
            if longest.len() <= length + 1 {
                return None;
            }
            longest.pop_back();
        }

        match own_index {
            Some(index) => self.queues[index].1.push_back(grant),
            None => self.queues.push_back((source.clone(), [grant].into())),
        }
        self.grant_permits();
        Some(granted)
    }

    fn grant_permits(&mut self) {
        while self.running < MAX_CONCURRENT_CHECKS {
            let is_idle = |(source, _): &(LoginSource, WaiterQueue)| !self.busy.contains(source);
            let Some(index) = self.queues.iter().position(is_idle) else { return };
            let Some((source, mut queue)) = self.queues.remove(index) else { return };

            // The source moves to the back, which gives the round-robin order.
            let grant = queue.pop_front();
            if !queue.is_empty() {
                self.queues.push_back((source.clone(), queue));
            }

            // A cancelled waiter takes no slot.
            if grant.is_some_and(|grant| grant.send(()).is_ok()) {
                self.running += 1;
                self.busy.insert(source);
            }
        }
    }
}

/// Hands out permits to verify a password.
#[derive(Default)]
pub(super) struct LoginQueue(Arc<Mutex<Scheduler>>);

/// A permit to verify a password. Until it is dropped, no other check from the same source gets one.
pub(super) struct LoginPermit {
    scheduler: Arc<Mutex<Scheduler>>,
    source: LoginSource,
    /// Whether this check still counts toward `MAX_CONCURRENT_CHECKS`.
    holds_slot: bool,
}

impl LoginQueue {
    /// Waits for a permit. Returns `None` if the queue is full.
    pub(super) async fn acquire(&self, source: LoginSource) -> Option<LoginPermit> {
        let granted = self.0.lock().enqueue(&source)?;
        let mut pending = PendingPermit { queue: self, waiter: Some((source, granted)) };
        let (_, granted) = pending.waiter.as_mut()?;
        let result = granted.await;

        // The wait was not cancelled, so `pending` must not release the permit.
        let (source, _) = pending.waiter.take()?;
        result.ok().map(|()| self.new_permit(source))
    }

    fn new_permit(&self, source: LoginSource) -> LoginPermit {
        LoginPermit { scheduler: self.0.clone(), source, holds_slot: true }
    }
}

/// A pending acquisition. If it is cancelled after a permit was granted, dropping it releases that permit.
struct PendingPermit<'a> {
    queue: &'a LoginQueue,
    /// The source and the receiver of its grant, until the wait has ended.
    waiter: Option<(LoginSource, oneshot::Receiver<()>)>,
}

impl Drop for PendingPermit<'_> {
    fn drop(&mut self) {
        let Some((source, mut granted)) = self.waiter.take() else { return };

        // Close the channel first, so that no permit can be granted afterwards.
        granted.close();
        if granted.try_recv().is_ok() {
            drop(self.queue.new_permit(source));
        }
    }
}

impl LoginPermit {
    /// Releases the verification slot so that another source can run. This source stays blocked until the permit is
    /// dropped.
    pub(super) fn release_slot(&mut self) {
        if std::mem::take(&mut self.holds_slot) {
            let mut scheduler = self.scheduler.lock();
            scheduler.running -= 1;
            scheduler.grant_permits();
        }
    }
}

impl Drop for LoginPermit {
    fn drop(&mut self) {
        self.release_slot();
        let mut scheduler = self.scheduler.lock();
        scheduler.busy.remove(&self.source);
        scheduler.grant_permits();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn login_source(address: &str, user: &str) -> LoginSource {
        LoginSource::new(Some(address.parse().unwrap()), user)
    }

    #[tokio::test]
    async fn brute_force_delays_only_its_own_queue() {
        let queue = LoginQueue::default();
        let guesser = || queue.acquire(login_source("10.0.0.1", "root"));
        let first = guesser().await.unwrap();
        let mut others: Vec<_> = (0..MAX_QUEUE_LEN).map(|_| Box::pin(guesser())).collect();
        assert!(others.iter_mut().all(|other| other.now_or_never().is_none()));
        assert!(guesser().await.is_none(), "the queue is full");
        // Another address or user is served immediately, even while a failed check is being delayed.
        for (address, user) in [("10.0.0.2", "root"), ("10.0.0.1", "ann")] {
            assert!(queue.acquire(login_source(address, user)).now_or_never().flatten().is_some());
        }
        drop(first);
        // Each released permit admits the next waiter.
        for other in others {
            assert!(other.await.is_some());
        }
        assert!(queue.0.lock().busy.is_empty() && queue.0.lock().running == 0);
    }

    #[tokio::test]
    async fn cancelled_waiter_releases_its_permit() {
        let queue = LoginQueue::default();
        let one = login_source("::1", "a");
        let first = queue.acquire(one.clone()).await.unwrap();
        let mut waits = Box::pin(queue.acquire(one.clone()));
        assert!((&mut waits).now_or_never().is_none());
        drop(first);
        // The waiter was granted a permit, but is dropped before it notices.
        drop(waits);
        assert!(queue.acquire(one).now_or_never().flatten().is_some());
    }

    #[tokio::test]
    async fn new_source_evicts_from_the_longest_queue() {
        let queue = LoginQueue::default();
        let source = |subnet: usize| login_source(&format!("10.0.{subnet}.1"), "a");
        let permits =
            [queue.acquire(source(0)).await.unwrap(), queue.acquire(source(1)).await.unwrap()];
        let mut waiting: Vec<_> = (0..MAX_TOTAL_WAITING)
            .map(|i| Box::pin(queue.acquire(source(2 + i / MAX_QUEUE_LEN))))
            .collect();
        assert!(waiting.iter_mut().all(|login| login.now_or_never().is_none()));

        let mut new = Box::pin(queue.acquire(source(200)));
        assert!((&mut new).now_or_never().is_none(), "it waits");
        assert_eq!(queue.0.lock().waiting(), MAX_TOTAL_WAITING);

        drop(permits);
        drop(waiting);
        assert!(new.await.is_some());

        // Each IPv6 /64 network shares one queue.
        assert_eq!(login_source("2001:db8::1", "a"), login_source("2001:db8::2", "a"));
        assert_ne!(login_source("2001:db8:0:1::1", "a"), login_source("2001:db8::2", "a"));
    }
}
