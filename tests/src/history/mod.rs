//! The history of a run: one JSON line for each request and each result, written as the run proceeds.
//!
//! ```text
//! {"drill":"kill-leader","seed":7,"commit":"67c0963","started":1764070000}
//! {"t":1204,"id":1,"p":3,"type":"invoke","op":"put","table":"left","key":"t0-w3-1","ts":1,"value":"3:1:9f"}
//! {"t":2710,"id":1,"p":3,"type":"ok","op":"put","table":"left","key":"t0-w3-1","ts":1,"value":"3:1:9f","pid":4,"epoch":2}
//! ```
//!
//! **Invariants**
//! * `t` counts nanoseconds since the start of the run, on a monotonic clock. The lines are in the order of the events:
//!   an invocation is written before the request is sent, a result after the answer has arrived.
//! * `id` identifies one logical operation and is never reused. The result `fail` means that the operation had no
//!   effect and never will. `info`, or a missing result, means that the outcome is unknown. Such an operation is never
//!   retried with the same `id`.
//! * Checks only use the stored lines, so a history can also be checked later.

mod event;
mod recorder;
mod stored;

pub use event::{Answer, Completion, Head, Op};
pub use recorder::History;
#[cfg(test)]
pub use stored::tests::Script;
pub use stored::{RecordedOp, StoredHistory};
