//! Proposes commands at the leader. Concurrent commands share one entry.
//!
//! Waiting commands are batched into one entry whenever one of two slots is free. Every command has a deadline, because
//! openraft never replies without a quorum (O6).
//!
//! **Invariants**
//! * At most two entries are in flight. A slot is released when its entry completes or all its deadlines have passed.
//! * The commands of one call stay together and in order, in one entry.
//! * The result is [`ProposeError::Unknown`] if and only if the command may be in the log. A call that times out
//!   withdraws its commands if they are not part of an entry yet.
//! * A leader without a lease proposes nothing. Its commands wait, because the lease usually begins within a round trip.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ClientWriteError, RaftError};
use stela_meta_state::command::{Batch, Proposal};
use stela_meta_state::reply::Reply;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use super::committed::Committed;
use crate::raft::error::{MAX_COMMAND_BYTES, ProposeError};
use crate::raft::membership::quorum_silence;
use crate::raft::storage::log::LogStore;
use crate::raft::types::{Metrics, Payload, Raft};

/// The maximum number of entries in flight.
const MAX_IN_FLIGHT_ENTRIES: u32 = 2;
/// The maximum number of queued calls.
const QUEUE_CAPACITY: usize = 4096;

type Outcome = Result<Committed<Vec<Reply>>, ProposeError>;

/// The size limits for proposals, in encoded bytes.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The maximum size of the commands of one call.
    pub call: usize,
    /// The size beyond which no further call is added to an entry.
    pub entry: usize,
}

impl Limits {
    /// Returns the limits for a log with segments of `bytes` bytes.
    #[must_use]
    pub fn for_segments(bytes: u64) -> Self {
        let segment = usize::try_from(bytes).unwrap_or(usize::MAX);
        Self {
            call: (4 * MAX_COMMAND_BYTES).min(segment / 4),
            entry: MAX_COMMAND_BYTES.min(segment / 4),
        }
    }
}

/// The queue of commands to propose. Dropping it stops the proposer.
pub struct Proposer {
    queue: mpsc::Sender<Call>,
    limits: Limits,
    slots: Arc<Semaphore>,
}

/// A guard that keeps further entries from being proposed. Commands wait in the queue until it is dropped.
pub(in crate::raft) struct ProposalPause {
    _slots: OwnedSemaphorePermit,
}

struct Call {
    proposals: Vec<Proposal>,
    bytes: usize,
    deadline: Instant,
    ticket: Arc<Ticket>,
    reply_tx: oneshot::Sender<Outcome>,
}

/// Decides atomically whether a call's commands are withdrawn by the caller or taken into an entry.
#[derive(Default)]
struct Ticket(AtomicU8);

impl Ticket {
    const WAITING: u8 = 0;
    const TAKEN: u8 = 1;
    const WITHDRAWN: u8 = 2;

    fn take(&self) -> bool {
        self.set(Self::TAKEN)
    }

    fn withdraw(&self) -> bool {
        self.set(Self::WITHDRAWN)
    }

    /// Leaves the waiting state. Returns `false` if the other side has taken or withdrawn the commands first.
    fn set(&self, to: u8) -> bool {
        self.0.compare_exchange(Self::WAITING, to, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }
}

impl Proposer {
    /// Spawns the task that proposes the queued commands.
    #[must_use]
    pub fn start(raft: Raft, log: LogStore, limits: Limits) -> Self {
        let (queue, calls) = mpsc::channel(QUEUE_CAPACITY);
        let slots = Arc::new(Semaphore::new(MAX_IN_FLIGHT_ENTRIES as usize));
        tokio::spawn(run(raft, log, calls, limits, slots.clone()));
        Self { queue, limits, slots }
    }

    /// Waits until no entry is in flight, and pauses the proposer by taking all of its slots.
    pub(in crate::raft) async fn pause(&self) -> Option<ProposalPause> {
        let slots = self.slots.clone().acquire_many_owned(MAX_IN_FLIGHT_ENTRIES).await.ok()?;
        Some(ProposalPause { _slots: slots })
    }

    /// Proposes commands in one entry. Returns one reply for each, and the index.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose(&self, proposals: Vec<Proposal>, deadline: Instant) -> Outcome {
        let mut bytes = 0;
        for proposal in &proposals {
            let size = rmp_serde::to_vec_named(proposal)
                .map_err(|e| ProposeError::Unsent(e.to_string()))?
                .len();
            if size > MAX_COMMAND_BYTES.min(self.limits.call) {
                return Err(ProposeError::TooLarge { bytes: size });
            }
            bytes += size;
        }
        if bytes > self.limits.call {
            return Err(ProposeError::TooLarge { bytes });
        }

        let (reply_tx, outcome) = oneshot::channel();
        let ticket = Arc::new(Ticket::default());
        let call = Call { proposals, bytes, deadline, ticket: ticket.clone(), reply_tx };
        match timeout_at(deadline, self.queue.send(call)).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err(stopping()),
            Err(_) => return Err(ProposeError::Unsent("too many commands wait".into())),
        }

        // Without a reply, only a successful withdrawal proves that the commands are in no entry.
        match timeout_at(deadline, outcome).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) if ticket.withdraw() => Err(stopping()),
            Err(_) if ticket.withdraw() => {
                Err(ProposeError::Unsent("no quorum of nameservers answers".into()))
            }
            _ => Err(ProposeError::Unknown),
        }
    }
}

fn stopping() -> ProposeError {
    ProposeError::Unsent("this nameserver is stopping".into())
}

/// Batches the queued calls into entries until the proposer is dropped.
async fn run(
    raft: Raft,
    log: LogStore,
    mut calls: mpsc::Receiver<Call>,
    limits: Limits,
    slots: Arc<Semaphore>,
) {
    // A call that did not fit into the previous entry starts the next one.
    let mut deferred = None;
    loop {
        let first = match deferred.take() {
            Some(call) => call,
            None => match calls.recv().await {
                Some(call) => call,
                None => return,
            },
        };
        let Ok(slot) = slots.clone().acquire_owned().await else { return };
        log.commit_progress().await_lease(wait_for_lease(&raft)).await;

        // The entry is built only now, so that it includes everything that arrived while the slots were taken.
        let mut entry = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(call) = next.take().or_else(|| calls.try_recv().ok()) {
            if !entry.is_empty() && bytes + call.bytes > limits.entry {
                deferred = Some(call);
                break;
            }
            if call.ticket.take() {
                bytes += call.bytes;
                entry.push(call);
            }
        }

        if !entry.is_empty() {
            tokio::spawn(write(raft.clone(), entry, slot));
        }
    }
}

/// Waits while this nameserver is the leader, but no quorum has acknowledged it recently.
async fn wait_for_lease(raft: &Raft) {
    let lease = Duration::from_millis(raft.config().election_timeout_max);
    let is_decided = |metrics: &Metrics| {
        !metrics.state.is_leader() || quorum_silence(metrics).is_some_and(|silence| silence < lease)
    };
    let _ = raft.metrics().wait_until(is_decided).await; // if openraft has stopped, the proposal fails
}

/// Appends a batch as one entry, and waits until it is applied or the deadline has passed.
async fn commit_batch(raft: &Raft, batch: Batch, deadline: Instant) -> Outcome {
    let payload = Payload::encode(batch).map_err(|e| ProposeError::Unsent(e.to_string()))?;
    let Ok(written) = timeout_at(deadline, raft.client_write(payload)).await else {
        return Err(ProposeError::Unknown);
    };

    match written {
        Ok(response) => Ok(Committed { reply: response.data, index: response.log_id.index }),
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to))) => {
            Err(ProposeError::NotLeading { hint: to.leader_node.map(|peer| peer.endpoint) })
        }
        // An entry that has reached the log may still be committed, even if this nameserver has discarded it.
        Err(_) => Err(ProposeError::Unknown),
    }
}

/// Proposes one entry and distributes the replies to its calls.
async fn write(raft: Raft, mut calls: Vec<Call>, slot: OwnedSemaphorePermit) {
    let counts: Vec<usize> = calls.iter().map(|call| call.proposals.len()).collect();
    let commands = calls.iter_mut().flat_map(|call| std::mem::take(&mut call.proposals)).collect();

    let deadline = calls.iter().map(|call| call.deadline).max().unwrap_or_else(Instant::now);
    let outcome = commit_batch(&raft, Batch { commands }, deadline).await;
    drop(slot);

    match outcome {
        Ok(Committed { reply: replies, index }) => {
            let mut replies = replies.into_iter();
            for (call, count) in calls.into_iter().zip(counts) {
                let reply = replies.by_ref().take(count).collect();
                let _ = call.reply_tx.send(Ok(Committed { reply, index }));
            }
        }
        Err(e) => {
            for call in calls {
                let _ = call.reply_tx.send(Err(e.clone())); // the caller may have timed out
            }
        }
    }
}
