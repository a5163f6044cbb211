//! The session stream, which multiplexes the concurrent calls of one client. Calls arrive in frames, and replies are
//! sent in frames in order of completion.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use stela_client::metering::Pacer;
use stela_common::budget::{Account, Charge};
use stela_common::bulk_threads::movable;
use stela_common::clock::Millis;
use stela_common::grpc_stream::IncomingMessages;
use stela_common::guard::{self, Role, SessionAuthorizer};
use stela_proto::tablet::{self as pb, call};
use stela_types::code::{Code, Refusal};
use stela_types::ids::Epoch;
use tokio::sync::{Semaphore, oneshot};
use tonic::Status;

use super::cancellation::WaitingReads;
use super::large_reads::MAX_SMALL_REPLY_BYTES;
use super::read::{Read as _, ReplyMetadata, SessionRead};
use super::read_latency::{READ_KIND_COUNT, ReadKind};
use super::read_scheduling::{NotServed, serve_read, try_serve_read};
use super::read_state::Reads;
use super::{MAX_WATCHERS, watch_rows};
use crate::admission::Admission;
use crate::admission::batch_queue::BatchQueue;
use crate::admission::large_write::MAX_SMALL_WRITE_BYTES;
use crate::admission::request::Request;
use crate::admission::waiters::{Answers, Caller, rejected_write_reply};
use crate::node::Node;
use crate::write::submit;

/// The memory that a waiting read takes besides its request.
const TASK_BYTES: usize = 2 << 10;
/// The memory of a valid request, as a multiple of its encoded length.
const DECODED_SIZE_FACTOR: usize = 16;
/// While a large frame is arriving, progress is reported at this interval, so that the client's calls do not time out.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(400);
/// Less traffic than this per interval may be just pings.
const MIN_PROGRESS_BYTES: u64 = 512;
/// The maximum number of reads per session that may wait for a read permit.
const MAX_PARKED_SESSION_READS: usize = 1024;
/// Calls that take constant time read the clock only once in this many.
const BRIEF_CALLS_PER_TICK: usize = 32;

/// Serves one session until the client or the node ends it.
pub(super) fn serve(
    reads: Arc<Reads>,
    admission: Arc<Admission>,
    authorizer: Option<SessionAuthorizer>,
    account: Account,
    reports_progress: bool,
    mut frames: IncomingMessages,
) -> BoxStream<'static, Result<Bytes, Status>> {
    let queue = BatchQueue::<Answers>::default();
    queue.fill(|answers| answers.charge_to(&account));
    queue.fill(|answers| answers.set_reports_progress(reports_progress));

    // A session that fails sends its status after the remaining replies.
    let (status_sender, status) = oneshot::channel();
    let last = futures::stream::once(status).filter_map(async |reason| reason.ok().map(Err));
    let answers = queue.stream().map(|answers| Ok(answers.message.into_bytes())).chain(last);

    let replies = queue.clone();
    let serve_calls = async move {
        let mut session = Session::new(reads, admission, authorizer, account, queue.clone());
        if let Err(status) = session.serve_frames(&mut frames, reports_progress).await {
            // The client may be gone.
            let _ = status_sender.send(status);
        }
        queue.close();
    };

    // The calls that have been received can be minutes of work, which ends when the client leaves.
    tokio::spawn(movable(async move {
        tokio::select! {
            biased;
            () = replies.abandoned() => {}
            () = serve_calls => {}
        }
    }));
    Box::pin(answers)
}

/// The state of one session.
struct Session {
    reads: Arc<Reads>,
    admission: Arc<Admission>,
    /// The client's permissions, if authentication is enabled.
    authorizer: Option<SessionAuthorizer>,
    caller: Option<guard::Caller>,
    queue: BatchQueue<Answers>,
    /// Limits the reads that wait in a task.
    parked: Arc<Semaphore>,
    /// Limits the watches.
    watching: Arc<Semaphore>,
    waiting: WaitingReads,
    account: Account,
    /// The account of the calls that limit the size of their replies, which only a gateway does.
    gateway_account: Account,
    /// The account that holds the requests of waiting reads.
    waiting_account: Account,
}

impl Session {
    fn new(
        reads: Arc<Reads>,
        admission: Arc<Admission>,
        authorizer: Option<SessionAuthorizer>,
        account: Account,
        queue: BatchQueue<Answers>,
    ) -> Self {
        let caller = authorizer.as_ref().map(SessionAuthorizer::caller);
        let gateway_account = match &caller {
            Some(caller) if caller.may_be_gateway() => account.clone().with_share_for_large_reads(),
            _ => account.clone(),
        };
        let waiting_account = account.for_waiting_calls();

        Self {
            reads,
            admission,
            authorizer,
            caller,
            queue,
            parked: Arc::new(Semaphore::new(MAX_PARKED_SESSION_READS)),
            watching: Arc::new(Semaphore::new(MAX_WATCHERS)),
            waiting: WaitingReads::default(),
            account,
            gateway_account,
            waiting_account,
        }
    }

    /// Serves frames until the session ends. An error is the last message to the client.
    async fn serve_frames(
        &mut self,
        frames: &mut IncomingMessages,
        reports_progress: bool,
    ) -> Result<(), Status> {
        let caller = self.caller.clone();
        let mut revoked = std::pin::pin!(async {
            match &caller {
                Some(caller) => caller.until_revoked().await,
                None => std::future::pending().await,
            }
        });

        let mut progress = tokio::time::interval(PROGRESS_INTERVAL);
        progress.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // The bytes that had been received at the last tick, and whether a frame has ended since then.
        let mut received = self.account.received_bytes();
        let mut has_frame = false;

        loop {
            let message = tokio::select! {
                // On the bulk threads, the session must not poll the timer of a runtime that has stopped.
                biased;
                () = self.reads.node.stop.cancelled() => return Ok(()),
                // The client may reconnect with other credentials.
                () = &mut revoked => return Err(Status::unauthenticated("the session has ended: log in again")),
                _ = progress.tick(), if reports_progress => {
                    let before = std::mem::replace(&mut received, self.account.received_bytes());
                    let is_within_frame = !std::mem::take(&mut has_frame);
                    if is_within_frame && received - before >= MIN_PROGRESS_BYTES && self.account.has_capacity(0) {
                        self.queue.fill(Answers::report_progress);
                    }
                    continue;
                }
                message = frames.next() => message,
            };

            has_frame = true;
            match message.and_then(|bytes| bytes.map(decode_frame).transpose()) {
                Ok(Some(frame)) => self.serve_frame(frame).await?,
                Ok(None) => return Ok(()),
                Err(error) => {
                    tracing::debug!(%error, "a session ended");
                    return Err(error);
                }
            }
        }
    }

    /// Serves the calls of one frame in order.
    async fn serve_frame(&mut self, frame: pb::SessionFrame) -> Result<(), Status> {
        let started = Instant::now();
        let since = Millis::now();
        let mut counts = [0; READ_KIND_COUNT];
        let mut pacer = Pacer::default();

        for (position, call) in frame.calls.into_iter().enumerate() {
            // An empty call cancels the waiting read with its ID.
            if call.kind.is_none() && self.waiting.cancel(call.id) {
                continue;
            }

            // A client that does not read its replies is disconnected.
            if let Err(busy) = self.account.admit().await {
                return Err(Status::unavailable(busy.text));
            }

            let is_brief = is_only_queued(&call);
            if let Some(authorizer) = &mut self.authorizer
                && let Err(refusal) = authorize_call(&self.reads.node, authorizer, started, &call)
            {
                reject_call(&self.queue, call, refusal);
            } else if let Some(kind) = self.serve_call(call, since) {
                counts[kind as usize] += 1;
            }
            if !is_brief || position.is_multiple_of(BRIEF_CALLS_PER_TICK) {
                pacer.tick().await;
            }
        }

        // These reads are too short to time individually, so record the average.
        let read_count: u32 = counts.iter().sum();
        if read_count > 0 {
            self.reads.latencies.add_all(counts, started.elapsed() / read_count);
        }
        Ok(())
    }

    /// Dispatches a call that arrived at `since`. Returns the read kind if it was a read that was answered immediately.
    fn serve_call(&self, call: pb::Call, since: Millis) -> Option<ReadKind> {
        let pb::Call { id, max_reply_bytes, .. } = call;
        let account = if max_reply_bytes == 0 { &self.account } else { &self.gateway_account };
        let read = ReadCall { session: self, account, id, max_reply_bytes, since };
        let caller = || Caller::Session(self.queue.clone(), id);
        let write = |request| submit(&self.reads.node, &self.admission, request, caller());

        match call.kind {
            Some(call::Kind::Put(request)) => write(Request::Put(request)),
            Some(call::Kind::PutIfNewest(request)) => write(request.into()),
            Some(call::Kind::Delete(request)) => write(Request::Delete(request)),
            Some(call::Kind::Get(request)) => return read.serve(request),
            Some(call::Kind::Scan(request)) => return read.serve(request),
            Some(call::Kind::Count(request)) => return read.serve(request),
            Some(call::Kind::Traverse(request)) => return read.serve(request),
            Some(call::Kind::Aggregate(request)) => return read.serve(request),
            Some(call::Kind::ScanColumns(request)) => return read.serve(request),
            Some(call::Kind::Changes(request)) => read.wait_for_rows(self.caller.clone(), request),
            None => caller().answer(&rejected_write_reply(&Code::Malformed.into(), "", Epoch(0))),
        }
        None
    }
}

/// Returns whether a call is a put that enters the inbox without its rows being read.
fn is_only_queued(call: &pb::Call) -> bool {
    let Some(call::Kind::Put(put)) = &call.kind else { return false };
    !put.again
        && put.rows.is_empty()
        && put.merge.is_none()
        && put.packed_rows.len() <= MAX_SMALL_WRITE_BYTES
}

fn decode_frame(bytes: Bytes) -> Result<pb::SessionFrame, Status> {
    pb::SessionFrame::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

/// Checks that the client has the role that a call requires for its table.
fn authorize_call(
    node: &Node,
    authorizer: &mut SessionAuthorizer,
    now: Instant,
    call: &pb::Call,
) -> Result<(), Refusal> {
    let (role, target) = match &call.kind {
        Some(call::Kind::Put(request)) => (Role::Writer, request.target),
        Some(call::Kind::PutIfNewest(request)) => {
            (Role::Writer, request.put.as_ref().and_then(|put| put.target))
        }
        Some(call::Kind::Delete(request)) => (Role::Writer, request.target),
        Some(call::Kind::Get(request)) => (Role::Reader, request.target),
        Some(call::Kind::Scan(request)) => (Role::Reader, request.target),
        Some(call::Kind::Count(request)) => (Role::Reader, request.target),
        Some(call::Kind::Traverse(request)) => (Role::Reader, request.target),
        Some(call::Kind::Changes(request)) => (Role::Reader, request.target),
        Some(call::Kind::Aggregate(request)) => (Role::Reader, request.target),
        Some(call::Kind::ScanColumns(request)) => (Role::Reader, request.target),
        None => return Ok(()),
    };

    let tid = target.unwrap_or_default().tid;
    authorizer.authorize(role, tid, now, || node.database_of(tid))
}

fn reject_call(queue: &BatchQueue<Answers>, call: pb::Call, refusal: Refusal) {
    fn read<R: SessionRead>(queue: &BatchQueue<Answers>, id: u64, refusal: Refusal) {
        answer_read::<R>(queue, id, R::reply(Err(refusal), ReplyMetadata::default()));
    }

    let id = call.id;
    match call.kind {
        Some(call::Kind::Get(_)) => read::<pb::GetRequest>(queue, id, refusal),
        Some(call::Kind::Scan(_)) => read::<pb::ScanRequest>(queue, id, refusal),
        Some(call::Kind::Count(_)) => read::<pb::CountRequest>(queue, id, refusal),
        Some(call::Kind::Traverse(_)) => read::<pb::TraverseRequest>(queue, id, refusal),
        Some(call::Kind::Changes(_)) => read::<pb::ChangesRequest>(queue, id, refusal),
        Some(call::Kind::Aggregate(_)) => read::<pb::AggregateRequest>(queue, id, refusal),
        Some(call::Kind::ScanColumns(_)) => read::<pb::ScanColumnsRequest>(queue, id, refusal),
        Some(call::Kind::Put(_) | call::Kind::PutIfNewest(_) | call::Kind::Delete(_)) | None => {
            let reply = rejected_write_reply(&refusal, "", Epoch(0));
            Caller::Session(queue.clone(), id).answer(&reply);
        }
    }
}

/// One read of a session.
struct ReadCall<'a> {
    session: &'a Session,
    /// The account to which the reply is charged.
    account: &'a Account,
    id: u64,
    /// The memory that the caller allows for the reply, or 0 for no limit.
    max_reply_bytes: u64,
    /// When the call's frame arrived.
    since: Millis,
}

impl ReadCall<'_> {
    /// Serves a read immediately and returns its kind, or spawns a task for it if it has to wait.
    fn serve<R>(self, request: R) -> Option<ReadKind>
    where
        R: SessionRead + Message + Default + Send + Sync + 'static,
        R::Reply: Send,
    {
        let Self { session, id, max_reply_bytes, since, .. } = self;
        let limit = match usize::try_from(max_reply_bytes) {
            Ok(allowed @ 1..MAX_SMALL_REPLY_BYTES) => allowed,
            _ => MAX_SMALL_REPLY_BYTES,
        };

        match try_serve_read(&session.reads, &request, since, self.account, limit) {
            Ok(reply) => {
                answer_within::<R>(&session.queue, id, max_reply_bytes, reply);
                return Some(R::KIND);
            }
            // The reply exceeds the caller's own limit, so the caller is told how much it needs. That is an estimate,
            // because computing the exact size would delay the calls after this one.
            Err(NotServed::NeedsBytes(bytes)) if limit < MAX_SMALL_REPLY_BYTES => {
                answer_needed_bytes(&session.queue, id, bytes.min(MAX_SMALL_REPLY_BYTES) as u64);
                return None;
            }
            Err(_) => {}
        }

        // Waiting reads are limited both in number and in memory.
        let permit = session.parked.clone().try_acquire_many_owned(request.weight()).ok();
        let Some(permit) = permit.filter(|_| session.waiting_account.has_capacity(0)) else {
            let reply = R::reply(Err(Code::Busy.into()), ReplyMetadata::default());
            answer_read::<R>(&session.queue, id, reply);
            return None;
        };

        let reads = session.reads.clone();
        let queue = session.queue.clone();
        let started = Instant::now();
        let account = self.account.clone();
        let (request, charge) = detach_from_frame(request, &session.waiting_account);
        session.waiting.spawn(id, async move {
            tokio::select! {
                biased;
                () = queue.abandoned() => {}
                reply = serve_read(&reads, &request, since, &account) => {
                    reads.latencies.add(R::KIND, started.elapsed(), 1);
                    answer_within::<R>(&queue, id, max_reply_bytes, reply);
                }
            }
            drop((permit, charge));
        });
        None
    }

    /// Serves a request for new rows in a task of its own.
    fn wait_for_rows(self, caller: Option<guard::Caller>, request: pb::ChangesRequest) {
        let Self { session, id, max_reply_bytes, .. } = self;
        let permit = session.watching.clone().try_acquire_owned().ok();
        let Some(permit) = permit.filter(|_| session.waiting_account.has_capacity(0)) else {
            let reply = pb::ChangesRequest::reply(Err(Code::Busy.into()), ReplyMetadata::default());
            return answer_read::<pb::ChangesRequest>(&session.queue, id, reply);
        };

        let reads = session.reads.clone();
        let queue = session.queue.clone();
        let account = self.account.clone();
        let (request, charge) = detach_from_frame(request, &session.waiting_account);
        session.waiting.spawn(id, async move {
            tokio::select! {
                biased;
                () = queue.abandoned() => {}
                reply = watch_rows(&reads, caller.as_ref(), request, &account) => {
                    answer_within::<pb::ChangesRequest>(&queue, id, max_reply_bytes, reply);
                }
            }
            drop((permit, charge));
        });
    }
}

/// Copies a request that must wait, and charges it. The keys of the original would keep their entire frame allocated.
fn detach_from_frame<R: Message + Default>(request: R, account: &Account) -> (R, Charge) {
    let encoded = Bytes::from(request.encode_to_vec());
    let charge = account.charge(TASK_BYTES + DECODED_SIZE_FACTOR * encoded.len());
    (R::decode(encoded).unwrap_or(request), charge)
}

fn answer_read<R: SessionRead>(queue: &BatchQueue<Answers>, id: u64, reply: R::Reply) {
    queue.fill(|answers| answers.add(|message| R::answer(id, reply, message)));
}

/// Answers with the reply, or with the memory that it needs if the caller has allowed less.
fn answer_within<R: SessionRead>(
    queue: &BatchQueue<Answers>,
    id: u64,
    max_reply_bytes: u64,
    reply: R::Reply,
) {
    let needed = if max_reply_bytes == 0 { 0 } else { R::decoded_bytes(&reply) as u64 };
    if needed <= max_reply_bytes {
        return answer_read::<R>(queue, id, reply);
    }

    answer_needed_bytes(queue, id, needed);
}

fn answer_needed_bytes(queue: &BatchQueue<Answers>, id: u64, needed: u64) {
    let answer = pb::Answer { id, kind: Some(pb::answer::Kind::NeededBytes(needed)) };
    queue.fill(|answers| answers.add(|message| message.push(&answer)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiting_request_does_not_keep_its_frame() {
        let frame = Bytes::from(vec![b'k'; 1 << 20]);
        let request = pb::ChangesRequest { keys: vec![frame.slice(..3)], ..Default::default() };

        let (request, charge) = detach_from_frame(request, &Account::default());

        assert_eq!(request.keys, ["kkk"]);
        assert!(frame.is_unique());
        assert!(charge.bytes() > TASK_BYTES + size_of::<Bytes>());
    }
}
