//! The retry policy: which errors are retried, at which replica, and after what backoff.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use stela_proto::tablet::{Target, answer, call};
use stela_types::code::{Code, Refusal};
use stela_types::schema::Signature;
use tokio::sync::watch;

use super::follower_reads::ReplicaChooser;
use crate::backoff::{DENIAL_RETRY_PERIOD, backoff};
use crate::table::destination::{Destination, KeySpaceState};
use crate::table::routing::Route;
use crate::transport::call::{CallFailure, Deadline, OutgoingCall};
use crate::transport::connection::TabletConnection;
use crate::{Shared, TableHandle};

/// The timeout of the first attempt. It doubles with each unanswered attempt, so that a slow response eventually
/// arrives in time.
const INITIAL_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);
/// The shortest interval between route refreshes while a tablet is silent. The interval grows with the silence, so that
/// long queries cause few refreshes.
const MIN_ROUTE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A read that has reserved more than this for its reply uses the connection for large reads.
const MAX_SMALL_REPLY_BYTES: u64 = 512 << 10;
/// The number of consecutive leader hints that are followed without a backoff.
const MAX_IMMEDIATE_REDIRECTS: u32 = 2;
/// In a table that splits, each delay is used this many times, so that the backoff adds little to a partition's pause.
const TRIES_PER_SPLIT_BACKOFF: u32 = 4;

/// What to do after a request was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RetryAction {
    /// Follow the leader hint, because the leader or the epoch has changed.
    Redirect,
    /// Retry at the leader that the route names by then, which may be the same replica.
    Retry,
    /// Fail, because a retry would get the same error.
    Fail,
}

/// Returns the retry action for an error code.
pub(crate) fn retry_action(code: Code) -> RetryAction {
    match code {
        Code::TableIsFollower | Code::StaleEpoch => RetryAction::Redirect,
        // TableNotFound is retried because the replica may not know a new table yet. The route shows whether the table
        // was dropped.
        Code::TableNotFound
        | Code::TableLoading
        | Code::NotServing
        | Code::LeaseExpired
        | Code::Busy
        | Code::NotEnoughInSync
        | Code::Behind
        | Code::Quarantined => RetryAction::Retry,
        _ => RetryAction::Fail,
    }
}

/// Returns the partition to which a call is addressed.
pub(crate) fn target_of(call: &mut call::Kind) -> Option<&mut Target> {
    match call {
        call::Kind::Put(request) => request.target.as_mut(),
        call::Kind::PutIfNewest(request) => request.put.as_mut()?.target.as_mut(),
        call::Kind::Delete(request) => request.target.as_mut(),
        call::Kind::Get(request) => request.target.as_mut(),
        call::Kind::Scan(request) => request.target.as_mut(),
        call::Kind::Count(request) => request.target.as_mut(),
        call::Kind::Traverse(request) => request.target.as_mut(),
        call::Kind::Changes(request) => request.target.as_mut(),
        call::Kind::Aggregate(request) => request.target.as_mut(),
        call::Kind::ScanColumns(request) => request.target.as_mut(),
    }
}

/// Returns the error of a request that depends on a split which the cluster in use does not report.
pub(crate) fn missing_split_error(table: &TableHandle) -> Refusal {
    let text = format!(
        "table {} has {} partitions, but the request began with more: open the table again and start over",
        table.name(),
        table.routes.partitioning().count()
    );
    Refusal::new(Code::NotServing, text)
}

/// The retry state of one request to one partition.
pub(crate) struct Attempts<'a> {
    shared: &'a Arc<Shared>,
    table: &'a TableHandle,
    pid: u32,
    /// The partition count that the attempts state.
    stated_count: u32,
    /// The signature of the definition for which the request was made.
    signature: Signature,
    deadline: Instant,
    attempt_timeout: Duration,
    /// Whether the server may hold the request, in which case silence does not indicate a failure.
    is_long_poll: bool,
    /// The memory that the reply to a read may take, or 0 if it is unlimited.
    max_reply_bytes: u64,
    tries: u32,
    /// Redirects followed since the last pause.
    redirects: u32,
    /// Consecutive attempts without a response. From the second on, other replicas may be asked for the leader.
    unanswered: u32,
    /// When the current series of access denials started.
    denied_since: Option<Instant>,
    route_changes: watch::Receiver<u64>,
    /// The route from which the last target was chosen.
    route: Option<Arc<Route>>,
    /// The error of the last attempt, or `None` if no attempt was made.
    last_error: Option<Refusal>,
}

impl<'a> Attempts<'a> {
    pub(crate) fn new(
        shared: &'a Arc<Shared>,
        table: &'a TableHandle,
        pid: u32,
        deadline: Instant,
    ) -> Self {
        Self {
            shared,
            table,
            pid,
            stated_count: 0,
            signature: table.signature(),
            deadline,
            attempt_timeout: INITIAL_ATTEMPT_TIMEOUT,
            is_long_poll: false,
            max_reply_bytes: 0,
            tries: 0,
            redirects: 0,
            unanswered: 0,
            denied_since: None,
            route_changes: table.routes.changes(),
            route: None,
            last_error: None,
        }
    }

    /// Sends the following attempts to `destination`, whatever partition their calls name.
    pub(crate) fn address(&mut self, destination: Destination) {
        self.pid = destination.pid;
        self.stated_count = destination.stated_count();
    }

    /// Extends the attempt timeout by `wait`, for requests that the server may hold that long.
    pub(crate) fn extend_timeout(&mut self, wait: Duration) {
        self.attempt_timeout += wait;
        self.is_long_poll = !wait.is_zero();
    }

    /// Limits the replies of the following attempts. The time for which the request has `waited` for that memory does
    /// not count towards its deadline.
    pub(crate) fn allow_reply(&mut self, bytes: u64, waited: Duration) {
        self.max_reply_bytes = bytes;
        self.deadline += waited;
    }

    /// Returns the replica and the epoch for the next attempt of a request to the leader.
    pub(crate) fn target(&mut self) -> Option<(Arc<TabletConnection>, u64)> {
        self.route_changes.mark_unchanged();
        let route = self.route.insert(self.table.routes.route(self.pid));
        if route.is_abandoned() {
            return None;
        }

        // After two unanswered attempts with no nameserver reachable, try the other replicas, which may know the
        // leader.
        if self.unanswered > 1
            && self.table.routes.last_refresh_error().is_some()
            && !route.replicas.is_empty()
        {
            let position = (self.unanswered as usize - 2) % route.replicas.len();
            return Some((route.replicas[position].connection.clone(), route.epoch));
        }
        route.leader.clone().map(|leader| (leader, route.epoch))
    }

    /// Returns the next replica for a read that any replica may serve. Without a `chooser`, they are tried round-robin.
    /// Epoch 0 accepts any epoch.
    pub(crate) fn next_replica(
        &mut self,
        tries: usize,
        chooser: Option<&mut ReplicaChooser>,
    ) -> Option<(Arc<TabletConnection>, u64)> {
        self.route_changes.mark_unchanged();
        let route = self.route.insert(self.table.routes.route(self.pid));
        if route.is_abandoned() {
            return None;
        }

        let replica = match chooser {
            Some(chooser) => chooser.choose(&route.replicas),
            None => route
                .replicas
                .get(tries % route.replicas.len().max(1))
                .map(|replica| replica.connection.clone()),
        };
        replica.or_else(|| route.leader.clone()).map(|connection| (connection, 0))
    }

    /// Makes one attempt. It ends early if the tablet falls silent and the nameservers replace it.
    pub(crate) fn attempt<'call>(
        &'call self,
        connection: &'call Arc<TabletConnection>,
        mut kind: call::Kind,
        size: usize,
    ) -> impl Future<Output = Result<answer::Kind, CallFailure>> + Send {
        let driver = &self.shared.driver;
        if let Some(target) = target_of(&mut kind) {
            target.pid = self.pid;
            target.partition_num = self.stated_count;
            target.signature = self.signature.0;
            // The table has another ID in each cluster.
            if let Some((_, table)) = self.route.as_ref().and_then(|route| route.location.as_ref())
            {
                target.tid = table.tid;
                target.created = table.created;
            }
        }

        let expiry = (Instant::now() + self.attempt_timeout).min(self.deadline);
        let deadline = Deadline { expiry, limit: self.deadline };
        let until_replaced = move || -> BoxFuture<'call, ()> {
            Box::pin(self.wait_until_replaced(connection.endpoint()))
        };
        let call = OutgoingCall { kind, size, max_reply_bytes: self.max_reply_bytes };

        let is_large_read = self.max_reply_bytes > MAX_SMALL_REPLY_BYTES;
        let connection = if is_large_read { connection.large_reads() } else { connection };
        connection.call(driver.handle(), call, deadline, until_replaced)
    }

    /// Polls the route until the replica at `endpoint` has left the in-sync set, or has lost the leadership that it
    /// had.
    async fn wait_until_replaced(&self, endpoint: &str) {
        let routes = &self.table.routes;
        let started = Instant::now();
        let mut changes = routes.changes();
        let Some(before) = &self.route else { return std::future::pending().await };

        while !routes.route(self.pid).replaces(before, endpoint) {
            if self.is_long_poll {
                let _ = changes.changed().await;
                continue;
            }

            let interval = MIN_ROUTE_POLL_INTERVAL.max(started.elapsed() / 8);
            routes.refresh_if_older(self.shared, interval);
            self.shared.driver.timeout_at(Instant::now() + interval, changes.changed()).await;
        }
    }

    /// Returns the retry action for an error code. `index` is the index that the request reads, or `None` for a write
    /// to all indexes.
    pub(crate) async fn retry_action_for(&self, code: Code, index: Option<u32>) -> RetryAction {
        // The nameservers may already have marked the backfill as complete without the tablet knowing yet.
        if code == Code::IndexFilling && self.table.routes.refresh_now(self.shared).await.is_ok() {
            let definition = self.table.routes.definition();
            let is_blocked = match definition.filling() {
                Some((filling, _)) => index.is_none_or(|index| index as usize == filling),
                None => false,
            };
            if !is_blocked {
                return RetryAction::Retry;
            }
        }

        if code == Code::Standby && self.shared.nameservers.finder.may_know_other_clusters() {
            return RetryAction::Retry;
        }

        if code == Code::IndexNotFound {
            // The index may have been dropped and re-created under a new id, which the next request needs.
            let _ = self.table.refresh().await;
        }
        retry_action(code)
    }

    /// Records an attempt that got no response, and backs off. Returns `false` if the deadline has passed, the table
    /// was dropped, or access is persistently denied.
    pub(crate) async fn on_no_response(&mut self, failure: &CallFailure) -> bool {
        self.unanswered += 1;
        if failure.sent {
            // The timeout of a long poll may already exceed the maximum, and must not shrink.
            self.attempt_timeout =
                (self.attempt_timeout * 2).min(MAX_ATTEMPT_TIMEOUT.max(self.attempt_timeout));
        }

        if failure.denied {
            self.last_error = Some(Refusal::new(Code::NotAllowed, failure.text.clone()));
            if self.denied_since.get_or_insert_with(Instant::now).elapsed() > DENIAL_RETRY_PERIOD {
                return false;
            }
        } else {
            self.denied_since = None;

            // An attempt that the deadline ends before it is sent says less than the failure before it.
            let is_cut_short = !failure.sent && Instant::now() >= self.deadline;
            let has_cause =
                self.last_error.as_ref().is_some_and(|error| error.code == Code::RpcFailed);
            if !(is_cut_short && has_cause) {
                self.last_error = Some(Refusal::new(Code::RpcFailed, failure.text.clone()));
            }
        }

        self.table.routes.refresh(self.shared);
        self.back_off().await
    }

    /// Records a retryable error, and backs off unless it redirects to a new leader. Returns `false` if the deadline
    /// has passed or the table was dropped.
    pub(crate) async fn on_rejection(
        &mut self,
        refusal: Refusal,
        leader: &str,
        epoch: u64,
    ) -> bool {
        self.unanswered = 0;
        let redirect = retry_action(refusal.code) == RetryAction::Redirect;
        self.last_error = Some(refusal);

        // A new leader is tried without a pause, but only twice in a row.
        let has_new_leader = redirect && epoch != 0 && self.apply_leader_hint(leader, epoch);
        if has_new_leader && self.redirects < MAX_IMMEDIATE_REDIRECTS {
            self.redirects += 1;
            return Instant::now() < self.deadline;
        }

        self.table.routes.refresh(self.shared);
        self.back_off().await
    }

    /// Records that a tablet has reported the split of `destination`, and backs off unless the routes already have it.
    /// Returns `false` if the deadline has passed or the table was dropped.
    pub(crate) async fn on_split(&mut self, destination: Destination) -> bool {
        let known = self.table.routes.partitioning();
        if KeySpaceState::of(destination.key_space(), known) != KeySpaceState::Current {
            return true;
        }

        let text = format!(
            "partition {} of table {} has split, but no nameserver has reported the new partition",
            self.pid,
            self.table.name()
        );
        self.on_rejection(Refusal::new(Code::NotServing, text), "", 0).await
    }

    /// Backs off because the request depends on a split that the routes lack. Returns `false` if the deadline has
    /// passed or the table was dropped.
    pub(crate) async fn on_unknown_split(&mut self) -> bool {
        self.last_error = Some(missing_split_error(self.table));
        self.on_no_target().await
    }

    /// Updates the route from the leader hint in the last attempt's reply. Returns whether the route changed.
    fn apply_leader_hint(&self, leader: &str, epoch: u64) -> bool {
        let Some(route) = &self.route else { return false };
        let Some((site, _)) = &route.location else { return false };
        self.table.routes.apply_leader_hint(site, self.pid, leader, epoch)
    }

    /// Backs off because no target replica is known. Returns `false` if the deadline has passed or the table was
    /// dropped.
    pub(crate) async fn on_no_target(&mut self) -> bool {
        self.table.routes.refresh(self.shared);
        self.back_off().await
    }

    /// Waits for a table definition newer than `version` and returns its version. This is needed when the leader knows
    /// an index that the client does not. Returns `None` if the deadline has passed or the table was dropped.
    pub(crate) async fn wait_for_newer_version(
        &mut self,
        version: u32,
        refusal: Refusal,
    ) -> Option<u32> {
        self.last_error = Some(refusal);
        loop {
            let newest = self.table.routes.definition().version();
            if newest > version {
                return Some(newest);
            }
            self.table.routes.refresh(self.shared);
            if !self.back_off().await {
                return None;
            }
        }
    }

    /// Waits until the backoff expires or the route changes. Returns whether to retry.
    async fn back_off(&mut self) -> bool {
        let now = Instant::now();
        if now >= self.deadline {
            return false;
        }

        let has_split = self.table.routes.partitioning().has_split();
        let step = if has_split { self.tries / TRIES_PER_SPLIT_BACKOFF } else { self.tries };
        let until = (now + backoff(step)).min(self.deadline);
        self.tries += 1;
        self.redirects = 0;
        let _ = self.shared.driver.timeout_at(until, self.route_changes.changed()).await;

        // No retry can succeed once the table has been dropped.
        if let Some(error) = self.table.routes.last_refresh_error()
            && error.code == Code::TableNotFound
        {
            self.last_error = Some(error);
            return false;
        }
        Instant::now() < self.deadline
    }

    /// Returns the final error of a request that ran out of time: the error of its last attempt, plus the reason why
    /// the partition has no leader.
    pub(crate) fn into_error(self) -> Refusal {
        let no_leader = || {
            let text =
                format!("partition {} of table {} has no leader", self.pid, self.table.name());
            Refusal::new(Code::NotServing, text)
        };
        let error = self.last_error.unwrap_or_else(no_leader);
        if matches!(error.code, Code::TableNotFound | Code::NotAllowed) {
            return error;
        }

        let seconds = self.shared.timeout.as_secs_f64();
        let route = self.table.routes.route(self.pid);
        let reason = match route.leaderless_reason.as_str() {
            "" => String::new(),
            explanation => format!("; partition {}: {explanation}", self.pid),
        };
        Refusal::new(error.code, format!("{error} (tried for {seconds:.1} s){reason}"))
    }
}
