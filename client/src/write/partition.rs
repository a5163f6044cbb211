//! The write to one partition. It keeps its request id across retries, and tracks whether an attempt may have been
//! applied, which decides between a rejection and an unknown outcome.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::idempotency::{FINGERPRINT_LEVEL, seq_of};
use stela_types::level::Level;
use stela_types::quota::retry_after;
use stela_types::wire;

use super::counts::count_in_longest_index;
use super::send::SingleRequestId;
use super::{Acknowledgement, PartitionWrite, PendingWrite, PutMode, RowCounts, WriteToken};
use crate::retry::attempts::{Attempts, RetryAction, missing_split_error};
use crate::retry::rate_limit::RateLimitRetries;
use crate::table::destination::{Destination, KeySpaceState};
use crate::table::session::{Session, Slot};
use crate::transport::connection_pin::{ConnectionPin, PinnedConnection};
use crate::{Shared, TableHandle, WriteError};

/// The maximum number of sessions tried for one request, if the partition forgets each of them.
const MAX_SESSION_ATTEMPTS: u32 = 3;

/// Builds the call for one attempt. `again` is set if an earlier attempt may have been applied.
fn build_request(
    table: &TableHandle,
    pid: u32,
    epoch: u64,
    id: &WriteId<'_>,
    part: &PartitionWrite,
    again: bool,
    continuation: bool,
) -> pb::call::Kind {
    let target = Some(pb::Target {
        tid: table.tid(),
        pid,
        epoch,
        partition_num: 0,
        created: 0,
        signature: 0,
    });
    let (session, seq) = id.session_and_seq(table.routes.reported_level());

    match part {
        PartitionWrite::Rows { rows, ack, mode, version, newest, merge } => {
            let (rows, packed_rows) = rows.to_wire(table.routes.accepts_packed_rows());
            let put = pb::PutRequest {
                target,
                session,
                seq,
                rows,
                packed_rows,
                again,
                ack: (*ack).into(),
                if_absent: *mode != PutMode::Always,
                table_version: *version,
                filling: *mode == PutMode::Backfill,
                once: matches!(id, WriteId::Once(_)),
                escapes: true,
                continuation,
                merge: merge.clone(),
            };

            match newest.clone() {
                None => pb::call::Kind::Put(put),
                Some(newest) => {
                    let put = Some(put);
                    pb::call::Kind::PutIfNewest(pb::PutIfNewestRequest { put, newest })
                }
            }
        }
        PartitionWrite::Delete(request) => {
            let request = request.clone();
            let once = matches!(id, WriteId::Once(_));
            pb::call::Kind::Delete(pb::DeleteRequest {
                target,
                session,
                seq,
                again,
                once,
                ..request
            })
        }
    }
}

/// The request id of a write to one partition.
enum WriteId<'a> {
    /// An id from the client's session with the partition.
    Slot(Slot<'a>),
    /// An id derived from an idempotency key.
    Once(SingleRequestId),
}

impl WriteId<'_> {
    fn session_and_seq(&self, level: Level) -> (u64, u64) {
        match self {
            Self::Slot(slot) => (slot.session, slot.seq),
            Self::Once(id) if level >= FINGERPRINT_LEVEL => (id.session, seq_of(id.fingerprint)),
            Self::Once(id) => (id.session, 0),
        }
    }
}

/// Returns whether a write may be in the log even though it was rejected. A leader that steps down or loses its lease
/// fails pending writes with these codes, but its successor may still commit them (H13).
fn may_be_in_log(code: Code) -> bool {
    matches!(code, Code::TableIsFollower | Code::LeaseExpired | Code::WriteDataFailed)
}

/// Returns whether a write was not applied because the keys of its partition have changed. The routes then have the
/// change, so routing the write again makes progress.
pub(crate) fn needs_rerouting<T>(result: &Result<T, WriteError>) -> bool {
    matches!(result, Err(WriteError::Refused(refusal)) if refusal.code == Code::PartitionSplit)
}

/// Retries the write to one partition until its outcome is known.
pub(super) async fn write_part(
    shared: &Arc<Shared>,
    table: &TableHandle,
    pending: &mut PendingWrite,
    size: usize,
    is_bulk: bool,
    deadline: Instant,
) -> Result<Acknowledgement, WriteError> {
    let PendingWrite { destination, ref mut part, once, is_continuation, ref mut skipped_rows } =
        *pending;
    let pid = destination.pid;
    let session = table.sessions.get(pid);

    let pinned = pin_connection(shared, &session.connection_pin, is_bulk, deadline).await?;
    let mut attempts = Attempts::new(shared, table, pid, deadline);
    attempts.address(destination);
    let id = match once {
        Some(once) => WriteId::Once(once),
        None => WriteId::Slot(acquire_request_id(shared, session, deadline).await?),
    };
    let mut write = WriteState::new(shared, session, deadline, id);

    let finder = &shared.nameservers.finder;
    let mut should_retry = true;
    while should_retry {
        // A standby would accept the write if it has been removed since the client last asked for its role.
        let is_replicated = table.schema().stream.is_some();
        if is_replicated && let Some(refusal) = finder.standby_refusal() {
            finder.suspect_primary();
            should_retry = Box::pin(attempts.on_rejection(refusal, "", 0)).await;
            continue;
        }
        finder.check_unambiguous().map_err(|refusal| write.error(refusal))?;

        // The route is chosen first, so that it cannot belong to a cluster whose partitions were not checked.
        let target = attempts.target();
        if table.routes.partitioning().count() != destination.partitioning.count() {
            attempts.address(write.updated_destination(table, destination)?);
        }
        let Some((connection, epoch)) = target else {
            should_retry = Box::pin(attempts.on_no_target()).await;
            continue;
        };
        let connection = if pinned.is_bulk { connection.bulk() } else { connection };

        let request =
            build_request(table, pid, epoch, &write.id, part, write.maybe_applied, is_continuation);
        let reply = match attempts.attempt(&connection, request, size).await {
            Ok(pb::answer::Kind::Put(reply)) => reply,
            Ok(_) => {
                let text = format!("{} sent an unexpected reply to a write", connection.endpoint());
                return Err(WriteError::Unknown(text));
            }
            Err(failure) => {
                write.maybe_applied |= failure.sent;
                should_retry = Box::pin(attempts.on_no_response(&failure)).await;
                continue;
            }
        };

        let Err(refusal) = wire::outcome(reply.status.as_ref()) else {
            let mut acknowledgement =
                write.on_acknowledgement(pid, &reply, part.count_rows(table.first_index()));
            if acknowledgement.existed || !reply.skipped_rows.is_empty() {
                let skipped = (!acknowledgement.existed).then_some(&reply.skipped_rows[..]);
                acknowledgement.found_in_longest_index =
                    count_in_longest_index(&table.routes.definition(), part, skipped);
            }
            if reply.ttl_changed && matches!(part, PartitionWrite::Delete(_)) {
                table.routes.has_ttl_changed.store(true, Ordering::Relaxed);
            }
            *skipped_rows = reply.skipped_rows;
            return Ok(acknowledgement);
        };

        // This rejection also proves that no earlier attempt was or will be applied (S11).
        if refusal.code == Code::PartitionSplit {
            write.maybe_applied = false;
            should_retry = Box::pin(attempts.on_split(destination)).await;
            continue;
        }
        should_retry = Box::pin(write.on_rejection(&mut attempts, part, refusal, &reply)).await?;
    }
    Err(write.error(attempts.into_error()))
}

/// The request id of a write to one partition, and what its attempts have revealed about the outcome.
struct WriteState<'a> {
    shared: &'a Shared,
    session: &'a Session,
    deadline: Instant,
    id: WriteId<'a>,
    /// Whether an earlier attempt may have been applied, or still may be.
    maybe_applied: bool,
    abandoned_sessions: u32,
    rate_limit: RateLimitRetries<'a>,
}

impl<'a> WriteState<'a> {
    fn new(shared: &'a Shared, session: &'a Session, deadline: Instant, id: WriteId<'a>) -> Self {
        let rate_limit = RateLimitRetries::new(shared, deadline);
        Self {
            shared,
            session,
            deadline,
            id,
            maybe_applied: false,
            abandoned_sessions: 0,
            rate_limit,
        }
    }

    /// Returns the destination of the next attempt after the partition count has changed, or fails if the write must
    /// not go to the same partition.
    fn updated_destination(
        &self,
        table: &TableHandle,
        destination: Destination,
    ) -> Result<Destination, WriteError> {
        let has_shared_id = matches!(self.id, WriteId::Once(_));
        let partitioning = table.routes.partitioning();
        match KeySpaceState::of(destination.key_space(), partitioning) {
            // Some deletes need a count as soon as any partition has split.
            KeySpaceState::Current => Ok(Destination { partitioning, ..destination }),
            // Only the parent knows the outcome of the earlier attempts.
            KeySpaceState::Split if self.maybe_applied => Ok(destination),
            // A larger partition would mistake the second of two parts with a shared id for a retry.
            KeySpaceState::Unknown if self.maybe_applied || has_shared_id => {
                Err(self.error(missing_split_error(table)))
            }
            _ => Err(WriteError::Refused(Code::PartitionSplit.into())),
        }
    }

    /// Records the acknowledgement. The write has `rows` rows in the table's first index.
    fn on_acknowledgement(
        &mut self,
        pid: u32,
        reply: &pb::PutReply,
        rows: usize,
    ) -> Acknowledgement {
        if let WriteId::Slot(slot) = &mut self.id {
            slot.mark_acknowledged();
        }

        // Older servers report this only in the status message.
        let existed = reply.existed
            || reply.status.as_ref().is_some_and(|status| status.msg == wire::EXISTED);
        let pb::PutReply { offset, epoch, uncleans, .. } = *reply;
        let token = WriteToken { pid, offset, epoch, uncleans };

        // The entry may stem from an earlier attempt of this call, or from an earlier call with the same key.
        let is_ambiguous = reply.repeated && self.maybe_applied;
        let counts = RowCounts::of_reply(reply, rows).filter(|_| !is_ambiguous);
        Acknowledgement { token, existed, counts, found_in_longest_index: 0 }
    }

    /// Prepares the next attempt, or fails if the rejection is final. Returns `false` once `attempts` gives up.
    async fn on_rejection(
        &mut self,
        attempts: &mut Attempts<'_>,
        part: &mut PartitionWrite,
        refusal: Refusal,
        reply: &pb::PutReply,
    ) -> Result<bool, WriteError> {
        match (refusal.code, attempts.retry_action_for(refusal.code, None).await) {
            (Code::UnknownOutcome, _) => {
                self.renew_session(refusal).await?;
                Ok(true)
            }

            // Retry with the newer schema version. The caller writes the rows to the new index afterwards.
            (Code::StaleTable, _) => {
                let PartitionWrite::Rows { version, .. } = part else {
                    // The caller retries with a broader delete, so it does not matter whether this one was applied.
                    return Err(WriteError::Refused(refusal));
                };
                let Some(newer) = attempts.wait_for_newer_version(*version, refusal).await else {
                    return Ok(false);
                };
                *version = newer;
                Ok(true)
            }

            // Only a retry with the same id can reveal the outcome of the earlier attempt, so this write keeps its id.
            (Code::RateLimited, _) if self.maybe_applied => {
                let delay = retry_after(&refusal).unwrap_or_default();
                if !Box::pin(self.rate_limit.wait(delay, true)).await {
                    return Err(WriteError::Unknown(refusal.text));
                }
                Ok(true)
            }

            (_, RetryAction::Fail) if self.maybe_applied => Err(WriteError::Unknown(refusal.text)),
            (Code::WriteDataFailed, _) => Err(WriteError::Unknown(refusal.text)),
            (_, RetryAction::Fail) => Err(WriteError::Refused(refusal)),
            (code, _) => {
                self.maybe_applied |= may_be_in_log(code);
                Ok(attempts.on_rejection(refusal, &reply.leader, reply.epoch).await)
            }
        }
    }

    /// Takes a request id from a new session, because the partition has forgotten the current one.
    async fn renew_session(&mut self, refusal: Refusal) -> Result<(), WriteError> {
        let WriteId::Slot(slot) = &self.id else {
            return Err(WriteError::Unknown(refusal.text));
        };
        slot.abandon_session();
        self.abandoned_sessions += 1;

        // A new session is safe only if no earlier attempt can have been applied.
        if self.maybe_applied || self.abandoned_sessions == MAX_SESSION_ATTEMPTS {
            return Err(WriteError::Unknown(refusal.text));
        }
        self.id =
            WriteId::Slot(acquire_request_id(self.shared, self.session, self.deadline).await?);
        Ok(())
    }

    /// Returns the error of the write, which is a definite rejection only if no attempt can have been applied.
    fn error(&self, refusal: Refusal) -> WriteError {
        if self.maybe_applied {
            WriteError::Unknown(format!("{}: {refusal}", Code::UnknownOutcome.text()))
        } else {
            WriteError::Refused(refusal)
        }
    }
}

/// Chooses the connection that keeps the write in order with the earlier ones to its partition.
async fn pin_connection<'a>(
    shared: &Shared,
    pin: &'a ConnectionPin,
    is_bulk: bool,
    deadline: Instant,
) -> Result<PinnedConnection<'a>, WriteError> {
    if let Some(pinned) = pin.try_acquire(is_bulk) {
        return Ok(pinned);
    }

    // A cooperative yield before the write has joined the queue would let a later one pass.
    let queued = tokio::task::unconstrained(pin.acquire(is_bulk));
    let pinned = Box::pin(shared.driver.timeout_at(deadline, queued)).await;
    pinned.ok_or_else(|| WriteError::Refused(Code::Busy.into()))
}

/// Waits until the session has a free sequence number.
async fn acquire_request_id<'a>(
    shared: &Shared,
    session: &'a Session,
    deadline: Instant,
) -> Result<Slot<'a>, WriteError> {
    match session.try_acquire_slot() {
        Some(slot) => Ok(slot),
        None => Box::pin(shared.driver.timeout_at(deadline, session.acquire_slot()))
            .await
            .ok_or_else(|| WriteError::Refused(Code::Busy.into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients in other languages are implemented from the protocol's README.
    #[test]
    fn protocol_readme_lists_the_unknown_outcome_codes() {
        let text = include_str!("../../../proto/README.md").replace('\n', " ");
        let (_, named) = text.split_once("the next leader may keep it: ").expect("the list");
        let (named, _) = named.split_once('.').expect("its end");
        let named: Vec<i32> = named.split(", ").map(|code| code.parse().unwrap()).collect();
        let open = |code: &Code| may_be_in_log(*code) || *code == Code::UnknownOutcome;
        let open = (0..2000).filter_map(Code::from_number).filter(open);
        assert_eq!(named, open.map(|code| code as i32).collect::<Vec<_>>());
    }
}
