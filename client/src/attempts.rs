//! Retries: which answers lead to one, at which replica, and after what pause.

use std::sync::Arc;
use std::time::{Duration, Instant};

use stela_proto::tablet::{answer, call};
use tokio::sync::watch;

use super::link::{Link, Lost};
use super::{Shared, TableHandle};
use stela_types::code::{Code, Refusal};

/// The timeout of the first attempt. It doubles with each attempt, so that a slow answer arrives in the end.
const ATTEMPT: Duration = Duration::from_secs(1);
const ATTEMPT_MOST: Duration = Duration::from_secs(8);
/// How long a denial may be wrong: a server hears of new users and secrets within this time.
pub(super) const DENIED: Duration = Duration::from_secs(1);

/// The pause before a retry. It doubles from 10 ms to 200 ms; half of it is random, so that callers do not retry at the
/// same time.
pub(super) fn backoff(tries: u32) -> Duration {
    let most = (10u64 << tries.min(5)).min(200);
    Duration::from_millis(rand::random_range(most / 2..=most))
}

/// How a request goes on after a refusal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Advice {
    /// Another replica leads, or the epoch is another one.
    Redirect,
    /// Retry, at the same replica or at the leader that the route then names.
    Again,
    /// A retry would get the same answer.
    Final,
}

/// How a request goes on after a refusal with this code.
pub(super) fn advice(code: Code) -> Advice {
    match code {
        Code::TableIsFollower | Code::StaleEpoch => Advice::Redirect,
        // TableNotFound: the replica may not have heard yet of a table just created. The route tells if it was dropped.
        Code::TableNotFound
        | Code::TableLoading
        | Code::NotServing
        | Code::LeaseExpired
        | Code::Busy
        | Code::NotEnoughInSync
        | Code::Behind
        | Code::Quarantined => Advice::Again,
        _ => Advice::Final,
    }
}

/// The attempts of one request to one partition.
pub(super) struct Attempts<'a> {
    shared: &'a Arc<Shared>,
    table: &'a TableHandle,
    pid: u32,
    deadline: Instant,
    patience: Duration,
    tries: u32,
    /// Redirects followed since the last pause.
    hops: u32,
    /// Attempts without an answer since the last answer. From 2 on, other replicas are asked for the leader.
    astray: u32,
    /// When the first of the last denials came.
    denied: Option<Instant>,
    changes: watch::Receiver<u64>,
    /// The last refusal or lost attempt; `None`: nobody was asked.
    last: Option<Refusal>,
}

impl<'a> Attempts<'a> {
    pub(super) fn new(
        shared: &'a Arc<Shared>,
        table: &'a TableHandle,
        pid: u32,
        deadline: Instant,
    ) -> Self {
        Self {
            shared,
            table,
            pid,
            deadline,
            patience: ATTEMPT,
            tries: 0,
            hops: 0,
            astray: 0,
            denied: None,
            changes: table.routes.changes(),
            last: None,
        }
    }

    /// The answer may take that long.
    pub(super) fn wait_for(&mut self, wait: Duration) {
        self.patience += wait;
    }

    /// The replica to ask next for a request to the leader, and the epoch to name.
    pub(super) fn target(&mut self) -> Option<(Arc<Link>, u64)> {
        self.changes.mark_unchanged();
        let route = self.table.routes.of(self.pid);
        // No answer twice, and no nameserver answers either: another replica may know the leader.
        if self.astray > 1 && self.table.routes.trouble().is_some() && !route.replicas.is_empty() {
            let at = (self.astray as usize - 2) % route.replicas.len();
            return Some((route.replicas[at].clone(), route.epoch));
        }
        route.leader.clone().map(|leader| (leader, route.epoch))
    }

    /// The replica to ask next for a read that any replica may answer: each in turn. Epoch 0 accepts any epoch.
    pub(super) fn replica(&mut self, tries: usize) -> Option<(Arc<Link>, u64)> {
        self.changes.mark_unchanged();
        let route = self.table.routes.of(self.pid);
        let at = tries % route.replicas.len().max(1);
        route.replicas.get(at).or(route.leader.as_ref()).cloned().map(|link| (link, 0))
    }

    /// Makes one attempt.
    pub(super) async fn ask(
        &mut self,
        link: &Arc<Link>,
        kind: call::Kind,
        size: usize,
    ) -> Result<answer::Kind, Lost> {
        let driver = &self.shared.driver;
        let deadline = (Instant::now() + self.patience).min(self.deadline);
        link.call(driver.handle(), driver.cluster(), kind, size, deadline).await
    }

    /// How the request goes on after a refusal. `index`: the one that it reads; `None`: it changes all.
    pub(super) async fn advice(&self, code: Code, index: Option<u32>) -> Advice {
        // The nameservers may have confirmed that the index is filled, and the tablet has not heard of it yet.
        if code == Code::IndexFilling && self.table.routes.ask(self.shared).await.is_ok() {
            let definition = self.table.routes.definition();
            let filling = definition.filling().map(|(at, _)| at);
            if filling.is_none_or(|at| index.is_some_and(|index| index as usize != at)) {
                return Advice::Again;
            }
        }
        if code == Code::IndexNotFound {
            // The index may have been dropped and added again, which gives it another number for the next request.
            let _ = self.table.refresh().await;
        }
        advice(code)
    }

    /// Records an attempt without an answer, and pauses. `false`: the deadline has passed, or the table was dropped.
    pub(super) async fn lost(&mut self, lost: &Lost) -> bool {
        self.astray += 1;
        if lost.sent {
            self.patience = (self.patience * 2).min(ATTEMPT_MOST.max(self.patience));
        }
        if lost.denied {
            self.last = Some(Refusal::new(Code::NotAllowed, lost.text.clone()));
            if self.denied.get_or_insert_with(Instant::now).elapsed() > DENIED {
                return false;
            }
        } else {
            self.denied = None;
            self.last = Some(Refusal::new(Code::RpcFailed, lost.text.clone()));
        }
        self.table.routes.refresh(self.shared);
        self.pause().await
    }

    /// Records a refusal that allows a retry, and pauses if it has to. `false`: the deadline has passed, or the table
    /// was dropped.
    pub(super) async fn refused(&mut self, refusal: Refusal, leader: &str, epoch: u64) -> bool {
        self.astray = 0;
        let redirect = advice(refusal.code) == Advice::Redirect;
        self.last = Some(refusal);
        let news = redirect
            && epoch != 0
            && self.table.routes.hint(&self.shared.driver, self.pid, leader, epoch);
        if news && self.hops < 2 {
            self.hops += 1;
            return Instant::now() < self.deadline;
        }
        self.table.routes.refresh(self.shared);
        self.pause().await
    }

    /// Pauses because no replica is known to ask. `false`: the deadline has passed, or the table was dropped.
    pub(super) async fn nobody(&mut self) -> bool {
        self.table.routes.refresh(self.shared);
        self.pause().await
    }

    /// The leader knows an index that this version of the table does not have. Waits for a newer version and returns
    /// it. `None`: the deadline has passed, or the table was dropped.
    pub(super) async fn newer_than(&mut self, version: u32, refusal: Refusal) -> Option<u32> {
        self.last = Some(refusal);
        loop {
            let newest = self.table.routes.definition().version();
            if newest > version {
                return Some(newest);
            }
            self.table.routes.refresh(self.shared);
            if !self.pause().await {
                return None;
            }
        }
    }

    /// Waits until the pause ends or the route changes.
    async fn pause(&mut self) -> bool {
        let now = Instant::now();
        if now >= self.deadline {
            return false;
        }
        let until = (now + backoff(self.tries)).min(self.deadline);
        self.tries += 1;
        self.hops = 0;
        let _ = self.shared.driver.within(until, self.changes.changed()).await;
        if let Some(gone) = self.table.routes.trouble().filter(|t| t.code == Code::TableNotFound) {
            self.last = Some(gone);
            return false;
        }
        Instant::now() < self.deadline
    }

    /// The error of a request whose deadline has passed: that of its last attempt, and why the partition has no leader.
    pub(super) fn over(self) -> Refusal {
        let nobody = || {
            let text =
                format!("partition {} of table {} has no leader", self.pid, self.table.name());
            Refusal::new(Code::NotServing, text)
        };
        let last = self.last.unwrap_or_else(nobody);
        if matches!(last.code, Code::TableNotFound | Code::NotAllowed) {
            return last;
        }
        let tried = self.shared.timeout.as_secs_f64();
        let route = self.table.routes.of(self.pid);
        let why = match route.waits.as_str() {
            "" => String::new(),
            waits => format!("; partition {}: {waits}", self.pid),
        };
        Refusal::new(last.code, format!("{last} (tried for {tried:.1} s){why}"))
    }
}
