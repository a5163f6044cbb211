//! Callers that wait for a write, and the replies that they get.

use std::time::Instant;

use stela_common::log::AppendError;
use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::ids::Epoch;
use stela_types::schema::Ack;
use stela_types::wire;
use tokio::sync::oneshot;

use crate::batch_queue::{BatchQueue, Gather};

/// Answers that wait for the stream of one session.
#[derive(Default)]
pub struct Answers(pub pb::SessionAnswer);

impl Gather for Answers {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn weight(&self) -> usize {
        self.0.bytes()
    }
}

/// The caller of a write.
pub enum Caller {
    /// A unary call.
    Unary(oneshot::Sender<pb::PutReply>),
    /// A call of a session, by its id.
    Session(BatchQueue<Answers>, u64),
}

impl Caller {
    /// Answers.
    pub fn answer(self, reply: &pb::PutReply) {
        match self {
            // A caller that is gone needs no answer.
            Self::Unary(sender) => drop(sender.send(reply.clone())),
            Self::Session(queue, id) => queue.fill(|a| a.0.push_put(id, reply)),
        }
    }
}

/// A caller whose write is in the log and not acknowledged yet.
pub struct Waiter {
    /// The caller.
    pub caller: Caller,
    /// The write has a request id, so it can be repeated.
    pub repeatable: bool,
    /// The replicas that must have the write.
    pub level: Ack,
    /// When it was admitted.
    pub since: Instant,
}

/// The reply to a write that is refused.
#[must_use]
pub fn refusal_of_write(refusal: &Refusal, leader: &str, epoch: Epoch) -> pb::PutReply {
    pb::PutReply {
        status: wire::refused(refusal),
        leader: leader.into(),
        epoch: epoch.0,
        ..pb::PutReply::default()
    }
}

impl stela_shard::writes::Waiter for Waiter {
    fn level(&self) -> Ack {
        self.level
    }
}

/// Refuses writes that may have been applied or not. One with a request id gets the refusal, and may be repeated.
pub fn refuse(
    waiters: impl IntoIterator<Item = Waiter>,
    refusal: &Refusal,
    leader: &str,
    epoch: Epoch,
) {
    for waiter in waiters {
        let refusal = if waiter.repeatable { refusal.clone() } else { Code::UnknownOutcome.into() };
        waiter.caller.answer(&refusal_of_write(&refusal, leader, epoch));
    }
}

/// Refuses writes that the log did not take.
pub fn not_written(waiters: Vec<Waiter>, error: &AppendError) {
    let code = match error {
        AppendError::TooLarge { .. } => Code::TooLarge,
        e if e.is_full() => Code::DiskFull,
        // Nothing was written and the tablet stops, so the client can safely repeat the write at another one.
        AppendError::Closed => Code::NotServing,
        _ => Code::WriteDataFailed,
    };
    let refusal = Refusal::new(code, format!("{}: {error}", code.text()));
    for waiter in waiters {
        waiter.caller.answer(&refusal_of_write(&refusal, "", Epoch(0)));
    }
}

/// The same answer, to a write that stored nothing, as its condition was not met.
#[must_use]
pub fn existed(answer: &pb::PutReply) -> pb::PutReply {
    let mut answer = pb::PutReply { existed: true, ..answer.clone() };
    if let Some(status) = &mut answer.status {
        status.msg = wire::EXISTED.into(); // for clients of earlier versions
    }
    answer
}
