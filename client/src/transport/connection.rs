//! The connection to one tablet: a gRPC channel with one session stream, whose frames batch the calls of all callers.
//!
//! A *sweep* is the periodic check that fails expired calls and reports stalled ones. A *gateway* is a server that uses
//! this client on behalf of its own callers.
//!
//! Invariants:
//! * A connection has at most one socket, which a call opens when there is none. Bulk writes use a second connection to
//!   the same tablet, and the large reads of a gateway a third.
//! * Whenever the transport is ready, the stream sends all queued calls. There is no batching timer: the longer the
//!   transport is busy, the more calls a frame holds.
//! * Every call completes with its response, or with [`CallFailure`] when the connection closes or its deadline passes.
//!   [`CallFailure::sent`] is `false` only if no byte of the call can have reached the tablet.
//! * A gateway cancels the reads for which nobody waits any longer, because its session outlives its callers.
//! * No call is sent to a tablet whose cluster has another name or ID.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use foldhash::HashMap;
use futures::Stream;
use futures::future::{self, BoxFuture, Either};
use parking_lot::Mutex;
use stela_proto::tablet::tablet_client::TabletClient;
use stela_proto::tablet::{Answer, Call, IdentityRequest, SessionAnswer, SessionFrame};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tonic::Streaming;
use tonic::transport::Endpoint;

use super::call::{CallEvent, CallFailure, Deadline, OutgoingCall, QueuedCall, Reply, Waiter};
use super::identity::ClusterIdentity;
use crate::secure::{Channel, NetworkPath, Security};
use crate::status::{is_denial, root_cause, status_message};

/// The maximum message size in either direction.
pub(crate) const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// No more calls are added to a frame once it reaches this size.
const TARGET_FRAME_BYTES: usize = 1 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// A connection that receives nothing for this long is closed. An idle connection still receives ping responses.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// Effectively disabled, because a ping response can be queued behind a large message. [`SILENCE_TIMEOUT`] detects dead
/// connections instead.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3600);
/// While a large message is being transferred, no call times out sooner than this.
const TRANSFER_GRACE: Duration = Duration::from_secs(1);
const MAX_TRANSFER_GRACE: Duration = Duration::from_secs(30);
/// The minimum number of bytes between two sweeps that counts as progress. Less may be just pings.
const MIN_PROGRESS_BYTES: u64 = 512;

/// The times of the first and the latest progress report for the frame being sent.
#[derive(Default)]
struct Upload(Option<(Instant, Instant)>);

impl Upload {
    /// Records a report, and returns how long the upload has taken so far.
    fn extend(&mut self, now: Instant) -> Duration {
        let first = match self.0 {
            Some((first, last)) if now - last < TRANSFER_GRACE => first,
            _ => now,
        };
        self.0 = Some((first, now));
        now - first
    }
}

/// How often calls are checked for expired deadlines.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);
const HTTP2_WINDOW_BYTES: u32 = 4 << 20;

/// The connection to one tablet. After a failure, the next call reconnects.
pub(crate) struct TabletConnection {
    endpoint: String,
    /// The local address of its sockets.
    source: Option<IpAddr>,
    security: Security,
    cluster: Arc<ClusterIdentity>,
    next_call_id: AtomicU64,
    /// Until this time, follower reads prefer other tablets.
    avoided_until: Mutex<Option<Instant>>,
    bulk: OnceLock<Arc<TabletConnection>>,
    large_reads: OnceLock<Arc<TabletConnection>>,
    is_for_large_reads: bool,
    closing: Notify,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Whether a task runs the connection, which may still be opening.
    connected: bool,
    /// Incremented when a connection closes, which ends that connection's frame stream.
    generation: u64,
    queue: VecDeque<QueuedCall>,
    sent: HashMap<u64, Waiter>,
    /// The IDs of the sent calls whose cancellation has yet to be sent.
    cancelled: Vec<u64>,
    /// Wakes the frame stream, which waits while there is nothing to send.
    waker: Option<Waker>,
}

impl State {
    /// Stops waiting for the response to a sent call.
    fn forget(&mut self, id: u64) -> Option<Waiter> {
        let waiter = self.sent.remove(&id)?;
        if waiter.is_cancellable {
            self.cancelled.push(id);
            if let Some(waker) = self.waker.take() {
                waker.wake();
            }
        }
        Some(waiter)
    }
}

impl TabletConnection {
    pub(crate) fn new(
        endpoint: String,
        source: Option<IpAddr>,
        security: Security,
        cluster: Arc<ClusterIdentity>,
    ) -> Self {
        Self {
            endpoint,
            source,
            security,
            cluster,
            next_call_id: AtomicU64::new(1),
            avoided_until: Mutex::default(),
            bulk: OnceLock::new(),
            large_reads: OnceLock::new(),
            is_for_large_reads: false,
            closing: Notify::new(),
            state: Mutex::default(),
        }
    }

    pub(crate) fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Returns the connection for bulk writes to the same tablet. On a shared one, all other calls would wait for the
    /// megabytes that are queued, in socket buffers or held back by the tablet's flow control.
    pub(crate) fn bulk(&self) -> Arc<Self> {
        self.bulk.get_or_init(|| Arc::new(self.sibling())).clone()
    }

    /// Returns the connection for reads whose replies are known to be large, which would delay the replies behind them.
    pub(crate) fn large_reads(&self) -> &Arc<Self> {
        let create = || Arc::new(Self { is_for_large_reads: true, ..self.sibling() });
        self.large_reads.get_or_init(create)
    }

    fn sibling(&self) -> Self {
        Self::new(self.endpoint.clone(), self.source, self.security.clone(), self.cluster.clone())
    }

    /// Closes the connections, which fails their pending calls.
    pub(crate) fn close(&self) {
        self.closing.notify_waiters();
        for sibling in self.bulk.get().into_iter().chain(self.large_reads.get()) {
            sibling.close();
        }
    }

    /// Makes follower reads prefer other tablets for a while.
    pub(crate) fn avoid_for(&self, period: Duration) {
        *self.avoided_until.lock() = Some(Instant::now() + period);
    }

    pub(crate) fn is_avoided(&self) -> bool {
        self.avoided_until.lock().is_some_and(|until| Instant::now() < until)
    }

    /// Queues a call immediately, so that the future of its response does not have to hold it. The caller must check
    /// that the response is of the right kind.
    ///
    /// If the tablet falls silent, `until_replaced` is called. The call is abandoned once the future of that
    /// function completes.
    pub(crate) fn call<'a>(
        self: &Arc<Self>,
        runtime: &Handle,
        call: OutgoingCall,
        deadline: impl Into<Deadline>,
        until_replaced: impl FnOnce() -> BoxFuture<'a, ()> + Send,
    ) -> impl Future<Output = Reply> + Send {
        let (id, event) = self.enqueue(runtime, call, deadline.into());
        let mut cancel_guard = CancelGuard(Some((self, id)));

        async move {
            let reply = match event.await {
                Ok(CallEvent::Completed(reply)) => reply,
                Ok(CallEvent::Stalled(event)) => {
                    Box::pin(self.wait_or_abandon(id, event, until_replaced())).await
                }
                Err(_) => Err(closed_client_error()),
            };
            cancel_guard.disarm();
            reply
        }
    }

    /// Waits for the reply to a stalled call, and fails the call once `replaced` completes.
    async fn wait_or_abandon(
        &self,
        id: u64,
        mut event: oneshot::Receiver<CallEvent>,
        replaced: BoxFuture<'_, ()>,
    ) -> Reply {
        let reply = std::pin::pin!(async move {
            loop {
                match event.await {
                    Ok(CallEvent::Completed(reply)) => return reply,
                    Ok(CallEvent::Stalled(next)) => event = next,
                    Err(_) => return Err(closed_client_error()),
                }
            }
        });

        match future::select(reply, replaced).await {
            Either::Left((reply, _)) => reply,
            Either::Right(((), reply)) => {
                self.abandon(id);
                reply.await
            }
        }
    }

    /// Fails a call, unless it has already completed.
    fn abandon(&self, id: u64) {
        let text = format!("{} does not answer", self.endpoint);
        let mut state = self.state.lock();
        if let Some(waiter) = state.forget(id) {
            waiter.fail(true, &text);
        } else if let Some(position) = state.queue.iter().position(|queued| queued.call.id == id)
            && let Some(queued) = state.queue.remove(position)
        {
            queued.waiter.fail(false, &text);
        }
    }

    /// Queues a call, connecting first if necessary. Returns the call's id and the receiver for its response.
    fn enqueue(
        self: &Arc<Self>,
        runtime: &Handle,
        OutgoingCall { kind, size, max_reply_bytes }: OutgoingCall,
        deadline: Deadline,
    ) -> (u64, oneshot::Receiver<CallEvent>) {
        let id = self.next_call_id.fetch_add(1, Ordering::Relaxed);
        let (answer, reply) = oneshot::channel();
        let queued = QueuedCall {
            call: Call { id, kind: Some(kind), max_reply_bytes },
            size,
            waiter: Waiter {
                deadline,
                answer,
                silent_sweeps: 0,
                is_cancellable: max_reply_bytes != 0,
            },
        };

        // The call that finds the connection closed opens it.
        let mut state = self.state.lock();
        state.queue.push_back(queued);
        let was_connected = std::mem::replace(&mut state.connected, true);
        let generation = state.generation;
        let waker = state.waker.take();
        drop(state);

        if !was_connected {
            runtime.spawn(self.clone().run_connection(generation));
        }
        if let Some(waker) = waker {
            waker.wake();
        }
        (id, reply)
    }

    /// Runs one connection until it closes, then fails all pending calls.
    async fn run_connection(self: Arc<Self>, generation: u64) {
        let ended = tokio::select! {
            ended = self.serve(generation) => ended,
            () = self.closing.notified() => Err("the client has moved to another cluster".to_owned().into()),
        };
        let (denied, text) = match ended {
            Ok(()) => (false, format!("{} ended the session", self.endpoint)),
            Err(ConnectionFailure { denied, text }) => {
                (denied, format!("{}: {text}", self.endpoint))
            }
        };
        tracing::debug!(endpoint = self.endpoint, reason = text, "tablet connection ended");

        let mut state = self.state.lock();
        state.generation += 1;
        state.connected = false;
        state.cancelled.clear();
        let queue = std::mem::take(&mut state.queue);
        let sent = std::mem::take(&mut state.sent);
        let waker = state.waker.take();
        drop(state);

        // Only the calls that were still queued cannot have reached the tablet.
        for QueuedCall { waiter, .. } in queue {
            if denied {
                waiter.deny(&text);
            } else {
                waiter.fail(false, &text);
            }
        }
        for waiter in sent.into_values() {
            waiter.fail(true, &text);
        }

        // The frame stream ends once it sees the new generation.
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Connects and opens the session. Returns the responses, and counts the received bytes in `received`.
    async fn open_session(
        self: &Arc<Self>,
        generation: u64,
        received: Arc<AtomicU64>,
    ) -> Result<(TabletClient<Channel>, Streaming<SessionAnswer>), ConnectionFailure> {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.endpoint))
            .map_err(|e| root_cause(&e))?
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(HTTP2_WINDOW_BYTES)
            .initial_connection_window_size(HTTP2_WINDOW_BYTES);
        let channel = self.security.connect_counting(&endpoint, self.source, received).await;
        let channel = channel.map_err(|e| root_cause(&e))?;
        let mut client = TabletClient::new(channel)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);

        // Send no call until the tablet has identified itself, because the process may hang or belong to another
        // cluster.
        let identity = self
            .with_handshake_timeout("identity", client.identity(IdentityRequest::default()))
            .await?
            .into_inner();
        let reported = identity.cluster;
        let cluster = self.cluster.name.as_str();
        if !reported.is_empty() && !cluster.is_empty() && reported != cluster {
            return Err(format!("the tablet is of cluster '{reported}', not '{cluster}'").into());
        }

        // While the cluster ID is being assigned, one side may learn it first. Retrying the call refreshes the client's
        // ID.
        if identity.cluster_id != self.cluster.id() {
            return Err(format!(
                "the tablet at this address belongs to another cluster named '{reported}': give each tablet an --endpoint that reaches it from here"
            )
            .into());
        }

        let mut frames = tonic::Request::new(Frames { connection: self.clone(), generation });
        frames.metadata_mut().insert(stela_proto::PROGRESS_HEADER, 1.into());
        if self.is_for_large_reads {
            frames.metadata_mut().insert(stela_proto::LARGE_READS_HEADER, 1.into());
        }
        let answers = self.with_handshake_timeout("session", client.session(frames)).await?;
        Ok((client, answers.into_inner()))
    }

    async fn with_handshake_timeout<T>(
        &self,
        method: &str,
        call: impl Future<Output = Result<T, tonic::Status>>,
    ) -> Result<T, ConnectionFailure> {
        let path =
            NetworkPath { security: &self.security, source: self.source, endpoint: &self.endpoint };
        match path.timeout(|| HANDSHAKE_TIMEOUT, Box::pin(call)).await {
            Ok(result) => result.map_err(Into::into),
            Err(timeout) => Err(format!("no answer to {method}: {timeout}").into()),
        }
    }

    /// Opens the session, and delivers its responses until it ends or falls silent.
    async fn serve(self: &Arc<Self>, generation: u64) -> Result<(), ConnectionFailure> {
        let received = Arc::new(AtomicU64::new(0));
        let mut sweep = tokio::time::interval(SWEEP_INTERVAL);
        sweep.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        // Calls can stall and expire while the session is being opened.
        let mut opening = std::pin::pin!(self.open_session(generation, received.clone()));
        let (_client, mut answers) = loop {
            tokio::select! {
                session = &mut opening => break session?,
                _ = sweep.tick() => {
                    self.postpone_attempts();
                    self.expire_calls();
                    self.report_stalled_calls(true);
                }
            }
        };

        // Count silence in sweeps rather than elapsed time, so that a suspended process first reads what arrived in the
        // meantime.
        let mut previous_total = 0;
        let mut silence = Duration::ZERO;
        let mut has_frame = false;
        let mut upload = Upload::default();
        loop {
            tokio::select! {
                biased;
                message = answers.message() => match message {
                    Ok(Some(frame)) => {
                        has_frame = true;
                        if frame.answers.iter().any(|answer| answer.id == stela_proto::PROGRESS_ID) {
                            // Replicating the upload may take as long again.
                            let grace = TRANSFER_GRACE + upload.extend(Instant::now()) * 2;
                            self.extend_deadlines(grace.min(MAX_TRANSFER_GRACE));
                        }
                        self.dispatch(frame.answers);
                    }
                    Ok(None) => return Ok(()),
                    Err(status) => return Err(status.into()),
                },
                _ = sweep.tick() => {
                    let total = received.load(Ordering::Relaxed);
                    let arrived = total - previous_total;
                    previous_total = total;
                    silence = if arrived == 0 { silence + SWEEP_INTERVAL } else { Duration::ZERO };
                    if silence > SILENCE_TIMEOUT {
                        return Err(format!("nothing received for {} s", SILENCE_TIMEOUT.as_secs()).into());
                    }

                    // Bytes that complete no frame belong to a large response.
                    if !has_frame && arrived >= MIN_PROGRESS_BYTES {
                        self.extend_deadlines(TRANSFER_GRACE);
                    }
                    has_frame = false;
                    self.expire_calls();
                    self.report_stalled_calls(arrived == 0);
                }
            }
        }
    }

    /// Keeps the time for connecting from using up an attempt. Only the caller's timeout applies meanwhile.
    fn postpone_attempts(&self) {
        let earliest = Instant::now() + TRANSFER_GRACE;
        let state = &mut *self.state.lock();
        let queued = state.queue.iter_mut().map(|queued| &mut queued.waiter);
        for Waiter { deadline, .. } in state.sent.values_mut().chain(queued) {
            deadline.expiry = deadline.expiry.max(deadline.limit.min(earliest));
        }
    }

    /// Extends all deadlines while a large message is making progress. A retry would only queue a second copy behind
    /// it.
    fn extend_deadlines(&self, grace: Duration) {
        let earliest = Instant::now() + grace;
        let state = &mut *self.state.lock();
        let queued = state.queue.iter_mut().map(|queued| &mut queued.waiter);
        for waiter in state.sent.values_mut().chain(queued) {
            waiter.deadline.expiry = waiter.deadline.expiry.max(earliest);
        }
    }

    /// Passes each response to its caller. An answer without content reports that the call is queued.
    fn dispatch(&self, answers: Vec<Answer>) {
        let mut completed = Vec::with_capacity(answers.len());
        let mut state = self.state.lock();
        for answer in answers {
            let Some(kind) = answer.kind else {
                // The write is in a queue that advances, so a retry would only add a copy to it.
                if let Some(Waiter { deadline, .. }) = state.sent.get_mut(&answer.id) {
                    deadline.expiry =
                        deadline.expiry.max(deadline.limit.min(Instant::now() + TRANSFER_GRACE));
                }
                continue;
            };

            // Drop the response if the caller has stopped waiting.
            if let Some(waiter) = state.sent.remove(&answer.id) {
                completed.push((waiter, kind));
            }
        }

        // The callers are woken outside the lock.
        drop(state);
        for (waiter, kind) in completed {
            waiter.complete(Ok(kind));
        }
    }

    fn report_stalled_calls(&self, is_silent: bool) {
        let state = &mut *self.state.lock();
        let queued = state.queue.iter_mut().map(|queued| &mut queued.waiter);
        for waiter in state.sent.values_mut().chain(queued) {
            waiter.on_sweep(is_silent);
        }
    }

    /// Fails the sent and the queued calls whose deadlines have passed.
    fn expire_calls(&self) {
        let now = Instant::now();
        let mut state = self.state.lock();
        let expired = state.sent.iter().filter(|(_, waiter)| waiter.deadline.expiry <= now);
        let expired: Vec<u64> = expired.map(|(id, _)| *id).collect();
        for waiter in expired.into_iter().filter_map(|id| state.forget(id)) {
            waiter.fail(true, &format!("{} does not answer", self.endpoint));
        }

        let is_expired = |queued: &QueuedCall| queued.waiter.deadline.expiry <= now;
        if state.queue.iter().any(is_expired) {
            let (expired, remaining): (VecDeque<_>, _) =
                std::mem::take(&mut state.queue).into_iter().partition(is_expired);
            state.queue = remaining;
            for queued in expired {
                let text = format!("{} does not accept requests: timed out", self.endpoint);
                queued.waiter.fail(false, &text);
            }
        }
    }
}

fn closed_client_error() -> CallFailure {
    CallFailure { sent: true, denied: false, text: "the client is closed".into() }
}

/// Removes the call when its caller stops waiting.
struct CancelGuard<'a>(Option<(&'a TabletConnection, u64)>);

impl CancelGuard<'_> {
    fn disarm(&mut self) {
        self.0 = None;
    }
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        if let Some((connection, id)) = self.0 {
            connection.state.lock().forget(id);
        }
    }
}

/// The stream of outgoing frames of one connection.
struct Frames {
    connection: Arc<TabletConnection>,
    generation: u64,
}

impl Stream for Frames {
    type Item = SessionFrame;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<SessionFrame>> {
        let mut state = self.connection.state.lock();
        if state.generation != self.generation {
            return Poll::Ready(None);
        }

        // A call without content cancels the earlier call with its ID.
        let mut calls = Vec::with_capacity(state.queue.len());
        calls.extend(state.cancelled.drain(..).map(|id| Call { id, ..Call::default() }));

        let mut bytes = 0;
        while bytes < TARGET_FRAME_BYTES {
            let Some(queued) = state.queue.pop_front() else { break };
            if queued.waiter.answer.is_closed() {
                continue;
            }
            bytes += queued.size;
            state.sent.insert(queued.call.id, queued.waiter);
            calls.push(queued.call);
        }

        if calls.is_empty() {
            state.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Some(calls.into()))
    }
}

/// The error that closed a connection.
struct ConnectionFailure {
    /// Whether the tablet denied access to this client.
    denied: bool,
    text: String,
}

impl From<String> for ConnectionFailure {
    fn from(text: String) -> Self {
        Self { denied: false, text }
    }
}

impl From<tonic::Status> for ConnectionFailure {
    fn from(status: tonic::Status) -> Self {
        Self { denied: is_denial(&status), text: status_message(&status) }
    }
}

#[cfg(test)]
mod tests {
    use stela_proto::tablet::call;

    use super::*;

    #[tokio::test]
    async fn only_a_forgotten_read_of_a_gateway_is_cancelled() {
        let connection = Arc::new(TabletConnection::new(
            String::new(),
            None,
            Security::default(),
            Arc::default(),
        ));
        connection.state.lock().connected = true;
        let mut frames = Frames { connection: connection.clone(), generation: 0 };
        let enqueue = |max_reply_bytes| {
            let kind = call::Kind::Get(Default::default());
            let call = OutgoingCall { kind, size: 1, max_reply_bytes };
            connection.enqueue(&Handle::current(), call, Instant::now().into())
        };
        let _unmetered = enqueue(0);
        let (metered_id, _metered) = enqueue(100);
        assert_eq!(futures::StreamExt::next(&mut frames).await.unwrap().calls.len(), 2);

        connection.expire_calls();

        let frame = futures::StreamExt::next(&mut frames).await.unwrap();
        assert_eq!(frame.calls, [Call { id: metered_id, ..Call::default() }]);
    }

    #[test]
    fn a_queue_report_postpones_only_its_call_and_only_up_to_the_limit() {
        let connection =
            TabletConnection::new(String::new(), None, Security::default(), Arc::default());
        let expiry = Instant::now();
        let limit = expiry + TRANSFER_GRACE / 2;
        for id in [1, 2] {
            let waiter = Waiter {
                deadline: Deadline { expiry, limit },
                answer: oneshot::channel().0,
                silent_sweeps: 0,
                is_cancellable: false,
            };
            connection.state.lock().sent.insert(id, waiter);
        }
        connection.dispatch(vec![Answer { id: 1, kind: None }]);
        assert_eq!(
            [1, 2].map(|id| connection.state.lock().sent[&id].deadline.expiry),
            [limit, expiry]
        );
    }
}
