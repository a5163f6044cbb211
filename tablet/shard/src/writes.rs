//! The admission and deduplication of writes.

use stela_replica::message::Refusal;
use stela_types::ids::{Offset, PartitionKey};
use stela_types::schema::Ack;

use super::batch::Record;
use super::core::Core as _;
use super::dedup::Verdict;
use super::host::{self, Host};
use super::replica::{Replica, RequestId};
use super::waiting::Waiter as _;

/// The most callers that wait for one write: the first, and repetitions.
const REPEATED: usize = 64;

/// What becomes of a write, with the one who waits for it if that one is to be answered now.
#[derive(PartialEq, Eq, Debug)]
pub enum Admission<W> {
    /// It goes into the log, or waits for the first attempt, which is there.
    Waits,
    /// It gets the result of the first attempt, which is committed at that offset.
    Done(Offset, W),
    /// Too many wait for the first attempt.
    Busy(W),
    /// It may have been applied before, and is not applied now.
    Unknown(W),
    /// The replica refuses it.
    Refused(Refusal, W),
}

/// Decides about a write with that request id, of which the replica knows that much. A repetition never gets into the log
/// again (R32), and is answered only by a leader that may acknowledge (R9, R36).
pub fn admit<H: Host>(
    host: &mut H,
    key: PartitionKey,
    (id, known): (RequestId, Verdict),
    body: <H::Replica as Replica>::Body,
    waiter: host::Waiter<H>,
) -> Admission<host::Waiter<H>> {
    let now = host.now();
    let shard = host.shard();
    let Some(p) = shard.partitions.get_mut(&key) else {
        return Admission::Refused(Refusal::NotLeader, waiter);
    };
    let known = match known {
        // It can be read, as the leader alone is enough for its table, and this caller wants it on all (R34). A leader that
        // does not serve yet refuses, since it may not know whether the condition of an earlier write was met.
        Verdict::Committed(offset)
            if waiter.level() == Ack::All && offset > p.core.commit() && p.core.serving() =>
        {
            Verdict::Pending(offset)
        }
        known => known,
    };
    match known {
        Verdict::Unknown => Admission::Unknown(waiter),
        Verdict::New => match p.core.admit(waiter.level(), now) {
            Ok(admitted) => {
                p.dedup.appended(admitted.offset, id.session, id.seq);
                host.work().write(key, Record::New { admitted, body, waiter });
                Admission::Waits
            }
            Err(refusal) => Admission::Refused(refusal, waiter),
        },
        Verdict::Pending(offset) => match p.core.may_wait(now) {
            Ok(()) if p.waiting.count(offset) >= REPEATED => Admission::Busy(waiter),
            Ok(()) => {
                shard.wait(key, offset, waiter);
                Admission::Waits
            }
            Err(refusal) => Admission::Refused(refusal, waiter),
        },
        Verdict::Committed(offset) => match p.core.may_acknowledge(now) {
            Ok(()) => Admission::Done(offset, waiter),
            Err(refusal) => Admission::Refused(refusal, waiter),
        },
    }
}
