//! Callers that wait for a write, and the replies that they get.

use std::time::Instant;

use stela_common::budget::{Account, Charge};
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
pub struct Answers(pub pb::SessionAnswer, Option<Charge>);

/// Answers are charged in steps of this size, so that most small ones touch no shared counter.
const CHARGE_STEP_BYTES: usize = 4 << 10;

impl Answers {
    /// Charges all answers from now on to this account.
    pub fn charge_to(&mut self, account: &Account) {
        self.1 = Some(account.charge(0).in_transfer(true));
    }

    /// Adds answers, and charges them.
    pub fn add(&mut self, push: impl FnOnce(&mut pb::SessionAnswer)) {
        push(&mut self.0);
        if let Some(charge) = &mut self.1 {
            charge.resize(self.0.bytes().next_multiple_of(CHARGE_STEP_BYTES));
        }
    }
}

impl Gather for Answers {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn cut(&mut self) -> Self {
        let next = self.1.as_ref().map(|charge| charge.account().charge(0).in_transfer(true));
        std::mem::replace(self, Self(pb::SessionAnswer::default(), next))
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
            Self::Session(queue, id) => {
                queue.fill(|answers| answers.add(|to| to.push_put(id, reply)))
            }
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

impl stela_shard::waiting::Waiter for Waiter {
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
        AppendError::Malformed(_) | AppendError::Io(_) | AppendError::Fatal(_) => {
            Code::WriteDataFailed
        }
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
