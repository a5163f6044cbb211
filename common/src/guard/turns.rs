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

const AT_ONCE: usize = 2;
/// The maximum number of waiting checks, in one queue and in all queues together.
pub(super) const IN_LINE: usize = 128;
const WAITING: usize = 1024;

/// The client address and user name of a login attempt. The name is empty for an unknown user.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Asker {
    address: Option<IpAddr>,
    user: String,
}

impl Asker {
    pub(super) fn new(address: Option<IpAddr>, user: &str) -> Self {
        // Group IPv6 addresses by /64 network, because one client usually controls a whole network.
        let network = |ip: IpAddr| match ip.to_canonical() {
            IpAddr::V6(ip) => IpAddr::V6((u128::from(ip) >> 64 << 64).into()),
            v4 @ IpAddr::V4(_) => v4,
        };
        Self { address: address.map(network), user: user.to_owned() }
    }
}

type Line = VecDeque<oneshot::Sender<()>>;

#[derive(Default)]
struct Lines {
    /// How many passwords are being verified.
    running: usize,
    /// The sources that hold a permit, including during the delay after a failed check.
    busy: HashSet<Asker>,
    /// The queue of each waiting source, in round-robin order.
    lines: VecDeque<(Asker, Line)>,
}

impl Lines {
    fn waiting(&self) -> usize {
        self.lines.iter().map(|(_, queue)| queue.len()).sum()
    }

    fn wait(&mut self, source: &Asker) -> Option<oneshot::Receiver<()>> {
        let (grant, granted) = oneshot::channel();
        let own = self.lines.iter().position(|(owner, _)| owner == source);
        // Drop cancelled waiters, so that they do not count toward the limit.
        own.into_iter().for_each(|at| self.lines[at].1.retain(|grant| !grant.is_closed()));
        let length = own.map_or(0, |at| self.lines[at].1.len());
        if length >= IN_LINE {
            return None;
        }
        if self.waiting() >= WAITING {
            let longest = self.lines.iter_mut().max_by_key(|(_, line)| line.len())?;
            if longest.1.len() <= length + 1 {
                return None;
            }
            longest.1.pop_back();
        }
        match own {
            Some(at) => self.lines[at].1.push_back(grant),
            None => self.lines.push_back((source.clone(), [grant].into())),
        }
        self.next();
        Some(granted)
    }

    fn next(&mut self) {
        while self.running < AT_ONCE {
            let free = |(source, _): &(Asker, Line)| !self.busy.contains(source);
            let Some(at) = self.lines.iter().position(free) else { return };
            let Some((source, mut queue)) = self.lines.remove(at) else { return };
            let grant = queue.pop_front();
            if !queue.is_empty() {
                self.lines.push_back((source.clone(), queue));
            }
            if grant.is_some_and(|grant| grant.send(()).is_ok()) {
                self.running += 1;
                self.busy.insert(source);
            }
        }
    }
}

/// Hands out permits to verify a password.
#[derive(Default)]
pub(super) struct Turns(Arc<Mutex<Lines>>);

/// A permit to verify a password. Until it is dropped, no other check from the same source gets one.
pub(super) struct Turn {
    lines: Arc<Mutex<Lines>>,
    asker: Asker,
    runs: bool,
}

impl Turns {
    /// Waits for a permit. Returns `None` if the queue is full.
    pub(super) async fn take(&self, source: Asker) -> Option<Turn> {
        let granted = self.0.lock().wait(&source)?;
        let mut pending = Waits(self, Some((source, granted)));
        let result = match &mut pending.1 {
            Some((_, granted)) => granted.await,
            None => return None,
        };
        let (source, _) = pending.1.take()?;
        result.ok().map(|()| self.turn(source))
    }

    fn turn(&self, source: Asker) -> Turn {
        Turn { lines: self.0.clone(), asker: source, runs: true }
    }
}

/// A pending acquisition. If it is cancelled after a permit was granted, dropping it releases that permit.
struct Waits<'a>(&'a Turns, Option<(Asker, oneshot::Receiver<()>)>);

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        if let Some((source, mut granted)) = self.1.take()
            // Close the channel first, so that no permit can be granted afterwards.
            && { granted.close(); granted.try_recv().is_ok() }
        {
            drop(self.0.turn(source));
        }
    }
}

impl Turn {
    /// Releases the verification slot so that another source can run. This source stays blocked until the permit is
    /// dropped.
    pub(super) fn is_done(&mut self) {
        if std::mem::take(&mut self.runs) {
            let mut scheduler = self.lines.lock();
            scheduler.running -= 1;
            scheduler.next();
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.is_done();
        let mut scheduler = self.lines.lock();
        scheduler.busy.remove(&self.asker);
        scheduler.next();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn asker(address: &str, user: &str) -> Asker {
        Asker::new(Some(address.parse().unwrap()), user)
    }

    #[tokio::test]
    async fn who_guesses_waits_for_itself() {
        let queue = Turns::default();
        let guesser = || queue.take(asker("10.0.0.1", "root"));
        let first = guesser().await.unwrap();
        let mut others: Vec<_> = (0..IN_LINE).map(|_| Box::pin(guesser())).collect();
        assert!(others.iter_mut().all(|other| other.now_or_never().is_none()));
        assert!(guesser().await.is_none(), "the queue is full");
        // Another address or user is served immediately, even while a failed check is being delayed.
        for (address, user) in [("10.0.0.2", "root"), ("10.0.0.1", "ann")] {
            assert!(queue.take(asker(address, user)).now_or_never().flatten().is_some());
        }
        drop(first);
        // Each released permit admits the next waiter.
        for other in others {
            assert!(other.await.is_some());
        }
        assert!(queue.0.lock().busy.is_empty() && queue.0.lock().running == 0);
    }

    #[tokio::test]
    async fn one_who_does_not_wait_any_more_blocks_nobody() {
        let queue = Turns::default();
        let one = asker("::1", "a");
        let first = queue.take(one.clone()).await.unwrap();
        let mut waits = Box::pin(queue.take(one.clone()));
        assert!((&mut waits).now_or_never().is_none());
        drop(first);
        // The waiter was granted a permit, but is dropped before it notices.
        drop(waits);
        assert!(queue.take(one).now_or_never().flatten().is_some());
    }

    #[tokio::test]
    async fn a_new_line_takes_the_place_of_the_last_in_the_longest() {
        let queue = Turns::default();
        let of = |line: usize| asker(&format!("10.0.{line}.1"), "a");
        let both = [queue.take(of(0)).await.unwrap(), queue.take(of(1)).await.unwrap()];
        let mut waiting: Vec<_> =
            (0..WAITING).map(|at| Box::pin(queue.take(of(2 + at / IN_LINE)))).collect();
        assert!(waiting.iter_mut().all(|one| one.now_or_never().is_none()));
        let mut new = Box::pin(queue.take(of(200)));
        assert!((&mut new).now_or_never().is_none(), "it waits");
        assert_eq!(queue.0.lock().waiting(), WAITING);
        drop(both);
        drop(waiting);
        assert!(new.await.is_some());
        // Each IPv6 /64 network shares one queue.
        assert_eq!(asker("2001:db8::1", "a"), asker("2001:db8::2", "a"));
        assert_ne!(asker("2001:db8:0:1::1", "a"), asker("2001:db8::2", "a"));
    }
}
