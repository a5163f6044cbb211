//! Sends the parts of a write concurrently, resends those that a quota or a split has rejected, and merges their
//! outcomes.

use std::collections::HashMap;
use std::time::Instant;

use futures::future::join_all;
use parking_lot::Mutex;
use stela_types::code::Code;
use stela_types::idempotency::Fingerprint;
use stela_types::route::murmur64;

use super::partition::{needs_rerouting, write_part};
use super::{
    Acknowledgement, IdempotencyKey, PartitionWrite, PendingWrite, PutOutcome, PutReport, RowCounts,
};
use crate::retry::rate_limit::{RateLimitRetries, longest_delay};
use crate::sending::Sending;
use crate::table::destination::Destination;
use crate::{Client, TableHandle, WriteError};

/// The request id of one part of a write that has an idempotency key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SingleRequestId {
    pub(super) session: u64,
    pub(super) fingerprint: Fingerprint,
}

/// Derives request ids from an idempotency key, so that a retry by another process uses the same ids. Each id depends
/// on the key and on the number of earlier requests to the same partition or its ancestors, whose ids it inherits.
#[derive(Debug)]
pub(super) struct IdempotentIds {
    key: IdempotencyKey,
    /// The number of requests by partition and modulus.
    sent: Mutex<HashMap<(u32, u32), u64>>,
}

impl IdempotentIds {
    pub(super) fn new(key: IdempotencyKey) -> Self {
        Self { key, sent: Mutex::default() }
    }

    fn next(&self, destination: Destination) -> SingleRequestId {
        let pid = destination.pid;
        let mut modulus = destination.key_space().modulus;
        let mut sent = self.sent.lock();
        *sent.entry((pid, modulus)).or_default() += 1;

        let mut number = 0;
        while modulus >= destination.partitioning.initial() {
            number += sent.get(&(pid % modulus, modulus)).copied().unwrap_or(0);
            modulus /= 2;
        }

        // 0 is "no request id" on the wire.
        let session = murmur64(self.key.id.as_bytes(), number).max(1);
        SingleRequestId { session, fingerprint: self.key.fingerprint }
    }
}

/// The parts of a request that were stored before the current write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stored {
    Nothing,
    EarlierBatches,
    /// The same rows in other indexes.
    OtherParts,
}

impl Client {
    /// Writes parts that are already split by partition, without an idempotency key.
    pub(crate) fn write<'a>(
        &'a self,
        table: &'a TableHandle,
        parts: Vec<(Destination, PartitionWrite)>,
        size: usize,
    ) -> Sending<'a, Result<PutOutcome, WriteError>> {
        Box::pin(async move {
            Ok(self.write_partitions(table, parts, size, None, Stored::Nothing).await?.outcome)
        })
    }

    /// Writes to one partition, with a request id derived from the idempotency key `id` if there is one.
    pub(crate) async fn write_with_id(
        &self,
        table: &TableHandle,
        part: (Destination, PartitionWrite),
        size: usize,
        id: Option<&IdempotencyKey>,
    ) -> Result<PutOutcome, WriteError> {
        let once = id.map(|id| IdempotentIds::new(id.clone()));
        let write = self.write_partitions(table, vec![part], size, once.as_ref(), Stored::Nothing);
        Ok(Box::pin(write).await?.outcome)
    }

    /// Writes all parts, and sends those again that a quota has rejected. While it waits, the write holds neither
    /// in-flight budget nor sequence numbers, so it delays no reads, deletes or other tables.
    pub(super) async fn write_partitions(
        &self,
        table: &TableHandle,
        parts: Vec<(Destination, PartitionWrite)>,
        size: usize,
        once: Option<&IdempotentIds>,
        before: Stored,
    ) -> Result<PutReport, WriteError> {
        let deadline = Instant::now() + self.0.timeout;
        let to_pending = |(destination, part)| PendingWrite {
            destination,
            part,
            once: once.map(|ids| ids.next(destination)),
            is_continuation: before == Stored::OtherParts,
            skipped_rows: Vec::new(),
        };
        let mut pending: Vec<_> = parts.into_iter().map(to_pending).collect();

        let mut retries = RateLimitRetries::new(&self.0, deadline);
        let mut results = Vec::new();
        let mut stored = Vec::new();
        while let Some(sent) = self.send_parts(table, &mut pending, size, deadline).await {
            results = sent;
            if results.iter().any(needs_rerouting) {
                Box::pin(self.follow_splits(table, &mut pending, &mut results, size, deadline))
                    .await;
            }

            // A rate limit is waited out. Parts that only the storage quota has rejected are resent once, as
            // continuations, so that the write does not stay partly stored.
            let delay = longest_delay(&results);
            let is_first_split = pending.iter().any(|part| !part.is_continuation)
                && is_split_by_storage_quota(&results);
            if delay.is_none() && !is_first_split {
                break;
            }

            // Only the rejected parts are sent again. Quotas prefer them once another part is stored.
            let mut has_failed = results.iter().map(Result::is_err);
            pending.retain(|_| has_failed.next() == Some(true));
            stored.extend(results.extract_if(.., |result| result.is_ok()));
            for part in &mut pending {
                part.is_continuation |= !stored.is_empty();
            }

            let is_partly_stored = before != Stored::Nothing || !stored.is_empty();
            if let Some(delay) = delay
                && !Box::pin(retries.wait(delay, is_partly_stored)).await
            {
                break;
            }
        }

        // Nothing was sent, because the in-flight budget stayed exhausted.
        if results.is_empty() && !pending.is_empty() {
            return Err(WriteError::Refused(Code::Busy.into()));
        }
        if !stored.is_empty() {
            results.splice(..0, stored);
        }
        merge_outcomes(results)
    }

    /// Replaces the parts whose partitions have split, and their results, by those for the new partitions.
    async fn follow_splits(
        &self,
        table: &TableHandle,
        parts: &mut Vec<PendingWrite>,
        results: &mut Vec<Result<Acknowledgement, WriteError>>,
        size: usize,
        deadline: Instant,
    ) {
        loop {
            let known = table.routes.partitioning();
            let mut replacements = Vec::new();
            for (part, result) in std::mem::take(parts).into_iter().zip(std::mem::take(results)) {
                if needs_rerouting(&result)
                    && let Some(divided) = part.divide(known)
                {
                    replacements.extend(divided);
                } else {
                    parts.push(part);
                    results.push(result);
                }
            }
            if replacements.is_empty() {
                return;
            }

            let sent = self.send_parts(table, &mut replacements, size, deadline).await;
            let all_busy = || vec![Err(WriteError::Refused(Code::Busy.into())); replacements.len()];
            results.extend(sent.unwrap_or_else(all_busy));
            parts.append(&mut replacements);
        }
    }

    /// Sends the parts concurrently. Returns their results in order, or `None` if the in-flight budget stays exhausted.
    pub(crate) async fn send_parts(
        &self,
        table: &TableHandle,
        parts: &mut [PendingWrite],
        size: usize,
        deadline: Instant,
    ) -> Option<Vec<Result<Acknowledgement, WriteError>>> {
        let reservation = self.0.driver.reserve_for_write(&table.in_flight, size, deadline).await?;
        let write = |part| write_part(&self.0, table, part, size, reservation.is_bulk, deadline);
        Some(match parts {
            [part] => vec![write(part).await],
            parts => join_all(parts.iter_mut().map(write)).await,
        })
    }
}

/// Returns whether some parts are stored and the storage quota has rejected all others. Tablets learn at different
/// times that a database is full.
fn is_split_by_storage_quota<T>(results: &[Result<T, WriteError>]) -> bool {
    let is_full = |result: &&Result<T, WriteError>| match result {
        Err(WriteError::Refused(refusal)) => refusal.code == Code::QuotaExceeded,
        _ => false,
    };
    let rejected = results.iter().filter(is_full).count();
    let stored = results.iter().filter(|result| result.is_ok()).count();
    rejected > 0 && stored > 0 && rejected + stored == results.len()
}

/// Combines the results of all partitions. The write counts as refused only if no part can have been applied.
fn merge_outcomes(
    results: Vec<Result<Acknowledgement, WriteError>>,
) -> Result<PutReport, WriteError> {
    let is_split = results.len() > 1;
    let mut parts = Vec::with_capacity(results.len());
    let mut errors = Vec::new();
    let mut all_existed = !results.is_empty();
    let mut counts = Some(RowCounts::default());
    let mut existing = 0;
    for result in results {
        match result {
            Ok(acknowledgement) => {
                parts.push(acknowledgement.token);
                all_existed &= acknowledgement.existed;
                counts = RowCounts::sum(counts, acknowledgement.counts);
                existing += acknowledgement.found_in_longest_index;
            }
            Err(error) => errors.push(error),
        }
    }

    // An unknown outcome takes precedence over a rejection.
    let is_unknown = |error: &WriteError| matches!(error, WriteError::Unknown(_));
    let gravest_error = errors.into_iter().reduce(|a, b| if is_unknown(&a) { a } else { b });
    let Some(error) = gravest_error else {
        let counts = counts.map(|counts| counts.with_existing(existing));
        return Ok(PutReport { outcome: PutOutcome { parts, existed: all_existed }, counts });
    };
    let are_all_refused = parts.is_empty() && !is_unknown(&error);
    if !is_split || are_all_refused {
        return Err(error);
    }

    let pids: Vec<String> = parts.iter().map(|token| token.pid.to_string()).collect();
    let stored = if pids.is_empty() { "none".into() } else { pids.join(",") };
    Err(WriteError::Unknown(format!(
        "{error} (partitions that have acknowledged their part: {stored})"
    )))
}

#[cfg(test)]
mod tests {
    use stela_types::split::Partitioning;

    use super::*;

    #[test]
    fn a_child_continues_the_ids_of_its_parent() {
        let destination =
            |pid, count| Destination { pid, partitioning: Partitioning::new(3, count) };
        let ids =
            IdempotentIds::new(IdempotencyKey { id: "id".into(), fingerprint: Fingerprint::MAX });
        let [first, second] = [1, 2].map(|number| murmur64(b"id", number));

        assert_eq!(ids.next(destination(1, 3)).session, first);
        assert_eq!(ids.next(destination(1, 12)).session, second);
        assert_eq!(ids.next(destination(10, 12)).session, second);
        assert_eq!(ids.next(destination(11, 12)).session, first);
    }
}
