//! Clients that are waiting for a write, and the replies sent to them.
//!
//! A *session* carries many calls on one stream, and its replies are batched into messages. Their memory is *charged*
//! to a budget. A *progress report* is a reply without content, which makes the client postpone its timeouts.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use stela_common::budget::{Account, Charge};
use stela_common::log::AppendError;
use stela_proto::{PROGRESS_ID, tablet as pb};
use stela_types::code::{Code, Refusal};
use stela_types::ids::Epoch;
use stela_types::schema::Ack;
use stela_types::wire;
use tokio::sync::oneshot;

use super::batch_queue::{BatchQueue, Batchable};
use crate::admission::WritePermit;

/// Replies queued for the stream of one session.
#[derive(Default)]
pub struct Answers {
    /// The message to which replies are added.
    pub message: pb::SessionAnswer,
    charge: Option<Charge>,
    /// The messages that are sent before `message`, oldest first.
    full_messages: VecDeque<Self>,
    /// Whether the client has asked for progress reports.
    reports_progress: bool,
    /// When the backlog of full messages began, or was last reported.
    backlog_unreported_since: Option<Instant>,
}

/// Answers are charged in steps of this size, so that most small ones touch no shared counter.
const CHARGE_STEP_BYTES: usize = 4 << 10;
/// A message of this size takes no further reply. The gRPC encoder and the client's decoder each keep a buffer as large
/// as the largest message of a session, and the budget does not count these buffers.
const FULL_MESSAGE_BYTES: usize = 1 << 20;
/// While full messages are queued, progress is reported at this interval. The client would otherwise retry the calls
/// whose replies are queued, and each retry would add a copy to the backlog. A report postpones the client's timeouts
/// by at least 1 s.
const BACKLOG_REPORT_INTERVAL: Duration = Duration::from_millis(200);

impl Answers {
    /// Charges all future replies to `account`.
    pub fn charge_to(&mut self, account: &Account) {
        self.charge = Some(account.charge(0).in_transfer(true));
    }

    /// Sets whether the client understands progress reports. Clients before 0.4.0 do not.
    pub(crate) fn set_reports_progress(&mut self, reports_progress: bool) {
        self.reports_progress = reports_progress;
    }

    /// Reports that the write with this call ID is still queued, if the client has asked for progress reports.
    pub(crate) fn report_queued(&mut self, id: u64) {
        if self.reports_progress {
            self.add(|message| message.push(&pb::Answer { id, kind: None }));
        }
    }

    /// Postpones the timeouts of all calls of the session, if the client has asked for progress reports.
    pub(crate) fn report_progress(&mut self) {
        self.report_queued(PROGRESS_ID);
    }

    /// Adds replies and charges their size to the account.
    pub fn add(&mut self, push: impl FnOnce(&mut pb::SessionAnswer)) {
        if self.message.bytes() >= FULL_MESSAGE_BYTES {
            let full = self.take_open_message();
            self.full_messages.push_back(full);
        }

        push(&mut self.message);
        if let Some(charge) = &mut self.charge {
            charge.resize(self.message.bytes().next_multiple_of(CHARGE_STEP_BYTES));
        }
    }

    /// Returns the next message to send, which is a progress report if one is due.
    fn take_message(&mut self, now: Instant) -> Self {
        let Some(full) = self.full_messages.pop_front() else {
            self.backlog_unreported_since = None;
            let last = self.take_open_message();
            if last.delays_other_calls() {
                self.report_progress();
            }
            return last;
        };

        let since = *self.backlog_unreported_since.get_or_insert(now);
        if !self.reports_progress || now - since < BACKLOG_REPORT_INTERVAL {
            return full;
        }

        // The report overtakes the backlog.
        self.full_messages.push_front(full);
        self.backlog_unreported_since = Some(now);
        let mut report = Self::default();
        report.message.push(&pb::Answer { id: PROGRESS_ID, kind: None });
        report
    }

    /// Returns whether this message is large and the budget is exhausted. The session's backlog then consists of calls
    /// that wait for the budget, rather than of replies.
    fn delays_other_calls(&self) -> bool {
        self.message.bytes() >= FULL_MESSAGE_BYTES
            && self.charge.as_ref().is_some_and(|charge| !charge.account().has_capacity(0))
    }

    /// Removes the message to which replies are added, with its charge, and starts an empty one.
    fn take_open_message(&mut self) -> Self {
        let next = self.charge.as_ref().map(|charge| charge.account().charge(0).in_transfer(true));
        Self {
            message: std::mem::take(&mut self.message),
            charge: std::mem::replace(&mut self.charge, next),
            ..Self::default()
        }
    }
}

impl Batchable for Answers {
    fn is_empty(&self) -> bool {
        self.message.is_empty() && self.full_messages.is_empty()
    }

    fn take_batch(&mut self) -> Self {
        self.take_message(Instant::now())
    }
}

/// The caller of a write.
pub enum Caller {
    /// A unary call.
    Unary(oneshot::Sender<pb::PutReply>),
    /// A call within a session, identified by its call ID.
    Session(BatchQueue<Answers>, u64),
}

impl Caller {
    /// Returns the session and the call ID, or `None` for a unary call.
    pub(crate) fn session_call(&self) -> Option<(BatchQueue<Answers>, u64)> {
        match self {
            Self::Unary(_) => None,
            Self::Session(queue, id) => Some((queue.clone(), *id)),
        }
    }

    /// Sends the reply to the caller.
    pub fn answer(self, reply: &pb::PutReply) {
        match self {
            // The send fails only if the caller has disconnected.
            Self::Unary(sender) => drop(sender.send(reply.clone())),
            Self::Session(queue, id) => {
                queue.fill(|answers| answers.add(|message| message.push_put(id, reply)))
            }
        }
    }
}

/// A caller whose write is in the log and not acknowledged yet.
pub struct Waiter {
    /// The caller.
    pub caller: Caller,
    /// Whether the write has a request ID, which makes it safe to retry.
    pub retryable: bool,
    /// Whether the write only repeats an earlier call with the same idempotency key.
    pub is_repeated: bool,
    /// The acknowledgement level that the write requires.
    pub level: Ack,
    /// When the write was admitted.
    pub accepted_at: Instant,
    /// The write's share of its table's congestion limit, if that applies.
    pub(crate) permit: Option<WritePermit>,
}

/// Builds the reply to a rejected write.
#[must_use]
pub fn rejected_write_reply(refusal: &Refusal, leader: &str, epoch: Epoch) -> pb::PutReply {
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

/// Fails writes whose outcome is unknown. A write with a request ID gets `refusal` and can be retried; the others get
/// `UnknownOutcome`.
pub fn fail_waiters(
    waiters: impl IntoIterator<Item = Waiter>,
    refusal: &Refusal,
    leader: &str,
    epoch: Epoch,
) {
    for waiter in waiters {
        let refusal = if waiter.retryable { refusal.clone() } else { Code::UnknownOutcome.into() };
        waiter.caller.answer(&rejected_write_reply(&refusal, leader, epoch));
    }
}

/// Fails writes that could not be appended to the log.
pub fn fail_unwritten(waiters: Vec<Waiter>, error: &AppendError) {
    let code = match error {
        AppendError::TooLarge { .. } => Code::TooLarge,
        error if error.is_full() => Code::DiskFull,
        // Nothing was written and the tablet is stopping, so the client can safely retry on another tablet.
        AppendError::Closed => Code::NotServing,
        AppendError::Malformed(_) | AppendError::Io(_) | AppendError::Fatal(_) => {
            Code::WriteDataFailed
        }
    };

    let refusal = Refusal::new(code, format!("{}: {error}", code.text()));
    for waiter in waiters {
        waiter.caller.answer(&rejected_write_reply(&refusal, "", Epoch(0)));
    }
}

/// Returns a copy of the reply that marks a conditional write as skipped because its condition was not met.
#[must_use]
pub fn condition_unmet_reply(answer: &pb::PutReply) -> pb::PutReply {
    let mut answer = pb::PutReply { existed: true, ..answer.clone() };
    if let Some(status) = &mut answer.status {
        status.msg = wire::EXISTED.into(); // for clients of earlier versions
    }
    answer
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use prost::Message as _;
    use stela_common::budget::Budget;

    use super::*;

    const REPLY_BYTES: usize = 300_000;

    /// Queues a scan reply of about `REPLY_BYTES` for each ID.
    fn add_scan_replies(answers: &mut Answers, ids: std::ops::Range<u64>) {
        let mut rows = pb::EncodedRows::default();
        rows.push(1, &vec![7; REPLY_BYTES]);
        for id in ids {
            answers.add(|to| to.push_scan(id, &pb::ScanReply::default(), &rows));
        }
    }

    #[test]
    fn a_backlog_of_replies_is_sent_in_order_in_messages_of_limited_size() {
        let mut answers = Answers::default();
        add_scan_replies(&mut answers, 1..41);

        let mut ids = Vec::new();
        while !answers.is_empty() {
            let encoded = answers.take_batch().message.encode_to_vec();
            assert!(encoded.len() < FULL_MESSAGE_BYTES + 2 * REPLY_BYTES, "{}", encoded.len());
            let received = pb::SessionAnswer::decode(&encoded[..]).unwrap();
            ids.extend(received.answers.iter().map(|answer| answer.id));
        }

        assert_eq!(ids, Vec::from_iter(1..41));
    }

    /// Sends all queued messages, one per `interval`, and returns the call IDs in them.
    fn send_all(answers: &mut Answers, start: Instant, interval: Duration) -> Vec<u64> {
        let mut now = start;
        let mut ids = Vec::new();
        while !answers.is_empty() {
            let encoded = answers.take_message(now).message.encode_to_vec();
            let received = pb::SessionAnswer::decode(&encoded[..]).unwrap();
            ids.extend(received.answers.iter().map(|answer| answer.id));
            now += interval;
        }
        ids
    }

    #[test]
    fn a_lasting_backlog_is_reported_at_intervals_to_a_client_that_asks() {
        let interval = BACKLOG_REPORT_INTERVAL / 2;
        let mut answers = Answers::default();
        add_scan_replies(&mut answers, 1..18);
        assert_eq!(send_all(&mut answers, Instant::now(), interval), Vec::from_iter(1..18));

        answers.set_reports_progress(true);
        add_scan_replies(&mut answers, 1..18);
        assert_eq!(
            send_all(&mut answers, Instant::now(), interval),
            [1, 2, 3, 4, 5, 6, 7, 8, PROGRESS_ID, 9, 10, 11, 12, PROGRESS_ID, 13, 14, 15, 16, 17]
        );
    }

    #[test]
    fn short_backlogs_are_not_reported() {
        let start = Instant::now();
        let mut answers = Answers::default();
        answers.set_reports_progress(true);

        for round in 0..3 {
            add_scan_replies(&mut answers, 1..18);
            let now = start + BACKLOG_REPORT_INTERVAL * round;
            let ids = send_all(&mut answers, now, BACKLOG_REPORT_INTERVAL / 10);
            assert_eq!(ids, Vec::from_iter(1..18));
        }
    }

    #[test]
    fn a_large_message_is_followed_by_one_report_while_the_budget_is_exhausted() {
        let budget = Arc::new(Budget::default());
        budget.set_limit(32 << 20);
        let account = budget.account("reader", None);
        let mut answers = Answers::default();
        answers.charge_to(&account);
        answers.set_reports_progress(true);

        add_scan_replies(&mut answers, 1..5);
        assert_eq!(send_all(&mut answers, Instant::now(), Duration::ZERO), [1, 2, 3, 4]);

        let _in_transfer = account.charge(16 << 20);
        add_scan_replies(&mut answers, 1..5);
        assert_eq!(
            send_all(&mut answers, Instant::now(), Duration::ZERO),
            [1, 2, 3, 4, PROGRESS_ID]
        );

        add_scan_replies(&mut answers, 5..6);
        assert_eq!(send_all(&mut answers, Instant::now(), Duration::ZERO), [5]);
    }

    #[test]
    fn each_queued_message_is_charged_until_it_is_sent() {
        let budget = Arc::new(Budget::default());
        let mut answers = Answers::default();
        answers.charge_to(&budget.account("reader", None));
        add_scan_replies(&mut answers, 1..41);
        assert!(budget.used() >= 40 * REPLY_BYTES);

        // The first message has four replies.
        drop(answers.take_batch());
        assert!((36 * REPLY_BYTES..37 * REPLY_BYTES).contains(&budget.used()));

        while !answers.is_empty() {
            drop(answers.take_batch());
        }
        assert_eq!(budget.used(), 0);

        add_scan_replies(&mut answers, 41..42);
        assert!(budget.used() >= REPLY_BYTES);
    }
}
