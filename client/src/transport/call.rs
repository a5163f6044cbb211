//! One call to a tablet: its request, its deadline, and the caller that waits for its response.
//!
//! Calls have no timers. Their connection checks all of them for expiry and silence in a periodic *sweep*.

use std::time::Instant;

use stela_proto::tablet::{Call, answer, call};
use tokio::sync::oneshot;

/// A call is stalled once nothing has arrived from the tablet for this many sweeps while the call was pending.
const STALLED_AFTER_SWEEPS: u8 = 4;

/// The time at which a call fails without a response.
#[derive(Clone, Copy)]
pub(crate) struct Deadline {
    pub(crate) expiry: Instant,
    /// The latest time to which reports that the call is queued can postpone it.
    pub(crate) limit: Instant,
}

impl From<Instant> for Deadline {
    fn from(expiry: Instant) -> Self {
        Self { expiry, limit: expiry }
    }
}

/// The error of a call that got no response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct CallFailure {
    /// Whether the tablet may have received the call.
    pub(crate) sent: bool,
    /// Whether the tablet denied access to this client.
    pub(crate) denied: bool,
    /// The cause.
    pub(crate) text: String,
}

pub(super) type Reply = Result<answer::Kind, CallFailure>;

/// An event that wakes a waiting caller. The connection reports stalls, so that calls need no timers of their own.
pub(super) enum CallEvent {
    Completed(Reply),
    /// The tablet is silent. The reply will arrive on the new channel.
    Stalled(oneshot::Receiver<CallEvent>),
}

/// A call that has no ID yet.
pub(crate) struct OutgoingCall {
    pub(crate) kind: call::Kind,
    /// The approximate size of the request in bytes.
    pub(crate) size: usize,
    /// The memory that the reply to a read may take, or 0 if it is unlimited.
    pub(crate) max_reply_bytes: u64,
}

pub(super) struct QueuedCall {
    pub(super) call: Call,
    pub(super) size: usize,
    pub(super) waiter: Waiter,
}

pub(super) struct Waiter {
    pub(super) deadline: Deadline,
    pub(super) answer: oneshot::Sender<CallEvent>,
    /// The number of consecutive sweeps without a message from the tablet.
    pub(super) silent_sweeps: u8,
    /// Whether the tablet is sent a cancellation when the caller stops waiting. Only metered reads are cancelled.
    pub(super) is_cancellable: bool,
}

impl Waiter {
    pub(super) fn complete(self, reply: Reply) {
        let _ = self.answer.send(CallEvent::Completed(reply));
    }

    pub(super) fn fail(self, sent: bool, text: &str) {
        self.complete(Err(CallFailure { sent, denied: false, text: text.to_owned() }));
    }

    pub(super) fn deny(self, text: &str) {
        self.complete(Err(CallFailure { sent: false, denied: true, text: text.to_owned() }));
    }

    /// Counts the silent sweeps, and notifies the caller when the call becomes stalled.
    pub(super) fn on_sweep(&mut self, is_silent: bool) {
        self.silent_sweeps = if is_silent { self.silent_sweeps.saturating_add(1) } else { 0 };
        if self.silent_sweeps == STALLED_AFTER_SWEEPS {
            let (answer, reply) = oneshot::channel();
            let previous = std::mem::replace(&mut self.answer, answer);
            let _ = previous.send(CallEvent::Stalled(reply));
        }
    }
}
