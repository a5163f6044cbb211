//! The admission and deduplication of writes.

use stela_replica::message::Refusal;
use stela_types::ids::{Offset, PartitionKey};
use stela_types::schema::Ack;

use super::core::Core as _;
use super::dedup::RequestStatus;
use super::host::{self, Host};
use super::record::Record;
use super::replica::{Replica, RequestId};
use super::waiting::Waiter as _;

/// The maximum number of callers that wait for one write, counting retries.
const MAX_WAITERS_PER_WRITE: usize = 64;

/// The outcome of accepting a write. The waiter is returned if it must be answered immediately.
#[derive(PartialEq, Eq, Debug)]
pub enum WriteStatus<W> {
    /// The write is appended, or waits for its original attempt, which is in the log.
    Waits,
    /// The write is a retry whose original attempt is committed at this offset.
    Done(Offset, W),
    /// Too many retries already wait for the original attempt.
    Busy(W),
    /// The write may have been applied before, so it is not applied now.
    Unknown(W),
    /// The replica rejects the write.
    Refused(Refusal, W),
}

/// Accepts a write, given its request ID and deduplication status. A retry is never appended again (R32), and is only
/// answered by a leader that may acknowledge (R9, R36).
pub fn enqueue<H: Host>(
    host: &mut H,
    key: PartitionKey,
    (id, status): (RequestId, RequestStatus),
    body: <H::Replica as Replica>::Body,
    waiter: host::Waiter<H>,
) -> WriteStatus<host::Waiter<H>> {
    let now = host.now();
    let shard = host.shard();
    let Some(replica) = shard.partitions.get_mut(&key) else {
        return WriteStatus::Refused(Refusal::NotLeader, waiter);
    };

    let status = match status {
        // With `ack=leader` the original write is already visible, but this caller needs it on all replicas (R34). A
        // leader that is not serving yet rejects the retry instead, because it may not know whether the original's
        // condition was met.
        RequestStatus::Committed(offset)
            if waiter.level() == Ack::All
                && offset > replica.core.commit()
                && replica.core.serving() =>
        {
            RequestStatus::Pending(offset)
        }
        status => status,
    };

    match status {
        RequestStatus::Unknown => WriteStatus::Unknown(waiter),
        RequestStatus::New => match replica.core.accept_write(waiter.level(), now) {
            Ok(accepted) => {
                replica.dedup.appended(accepted.offset, id.session, id.seq);
                host.work().write(key, Record::New { accepted, body, waiter });
                WriteStatus::Waits
            }
            Err(refusal) => WriteStatus::Refused(refusal, waiter),
        },
        RequestStatus::Pending(offset) => match replica.core.may_wait(now) {
            Ok(()) if replica.waiting.count(offset) >= MAX_WAITERS_PER_WRITE => {
                WriteStatus::Busy(waiter)
            }
            Ok(()) => {
                shard.wait(key, offset, waiter);
                WriteStatus::Waits
            }
            Err(refusal) => WriteStatus::Refused(refusal, waiter),
        },
        RequestStatus::Committed(offset) => match replica.core.may_acknowledge(now) {
            Ok(()) => WriteStatus::Done(offset, waiter),
            Err(refusal) => WriteStatus::Refused(refusal, waiter),
        },
    }
}
