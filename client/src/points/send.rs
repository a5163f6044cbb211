//! Sends versions of points to the partitions of one index.

use std::collections::BTreeMap;
use std::time::Instant;

use futures::future::join_all;
use stela_proto::tablet::{self as pb, MergeMode};
use stela_types::code::{Code, Refusal};
use stela_types::quota::retry_after;

use super::{Point, PointWrite};
use crate::backoff::backoff;
use crate::table::destination::Destination;
use crate::write::{PartRows, PartitionWrite, PendingWrite, PutMode};

/// The size of a row in a request, besides its key and value.
const ROW_OVERHEAD_BYTES: usize = 24;

/// The result of sending one point.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Stored,
    /// The tablet has kept its version, which may be an equal one.
    Skipped,
    Failed,
}

impl Outcome {
    /// Returns the items at the positions of this outcome.
    pub(super) fn select<T>(
        self,
        outcomes: &[Self],
        items: impl IntoIterator<Item = T>,
    ) -> std::vec::IntoIter<T> {
        let selected = items.into_iter().zip(outcomes).filter(|(_, outcome)| **outcome == self);
        selected.map(|(item, _)| item).collect::<Vec<_>>().into_iter()
    }
}

/// The reply of a partition.
struct PartitionReply {
    /// The start and the end of each range of skipped rows.
    skipped: Vec<u32>,
    expired: usize,
}

/// Records the ranges that a partition has skipped. They index its own request, whose points have these `positions`.
fn mark_skipped(outcomes: &mut [Outcome], positions: &[usize], skipped: &[u32]) {
    for [start, end] in skipped.as_chunks().0 {
        let range = *start as usize..*end as usize;
        for position in positions.get(range).unwrap_or_default() {
            outcomes[*position] = Outcome::Skipped;
        }
    }
}

impl PointWrite<'_> {
    /// Returns the outcome of each point. `expected` has the version that each one replaces, or is empty.
    pub(super) async fn send(
        &mut self,
        index: u32,
        points: &[Point],
        mode: MergeMode,
        expected: &[u64],
    ) -> Vec<Outcome> {
        let mut outcomes = vec![Outcome::Stored; points.len()];
        let mut unsent: Vec<usize> = (0..points.len()).collect();
        while !unsent.is_empty() {
            let results = self.send_by_partition(index, points, mode, expected, &unsent).await;
            unsent.clear();

            for (positions, result) in results {
                match result {
                    Ok(PartitionReply { skipped, expired }) => {
                        mark_skipped(&mut outcomes, &positions, &skipped);
                        self.dropped.expired += expired;
                    }
                    Err(error) if error.code == Code::PartitionSplit => unsent.extend(positions),
                    Err(error) => {
                        for position in positions {
                            outcomes[position] = Outcome::Failed;
                        }
                        self.error.get_or_insert(error);
                    }
                }
            }
        }
        outcomes
    }

    /// Sends the points at the `selected` positions. Returns the positions and the result of each partition.
    async fn send_by_partition(
        &self,
        index: u32,
        points: &[Point],
        mode: MergeMode,
        expected: &[u64],
        selected: &[usize],
    ) -> Vec<(Vec<usize>, Result<PartitionReply, Refusal>)> {
        let partitioning = self.table.routes.partitioning();
        let mut by_partition: BTreeMap<u32, Vec<usize>> = BTreeMap::new();
        for &position in selected {
            let pid = partitioning.partition_of(&points[position].key).0;
            by_partition.entry(pid).or_default().push(position);
        }

        let mut writes = Vec::new();
        for (pid, positions) in &by_partition {
            let merge = pb::Merge {
                mode: mode.into(),
                layout: self.layout.clone().unwrap_or_default(),
                expected: positions
                    .iter()
                    .filter_map(|position| expected.get(*position).copied())
                    .collect(),
            };
            let row = |position: &usize| {
                let Point { key, time, value, .. } = points[*position].clone();
                pb::Row { time, dimensions: vec![pb::Dimension { index, key }], value }
            };
            let rows = positions.iter().map(row).collect();
            let destination = Destination { pid: *pid, partitioning };
            writes.push(self.send_to_partition(destination, index, rows, merge));
        }

        let results = join_all(writes).await;
        by_partition.into_values().zip(results).collect()
    }

    async fn send_to_partition(
        &self,
        destination: Destination,
        index: u32,
        rows: Vec<pb::Row>,
        merge: pb::Merge,
    ) -> Result<PartitionReply, Refusal> {
        let size = rows
            .iter()
            .map(|row| row.value.len() + row.dimensions[0].key.len() + ROW_OVERHEAD_BYTES)
            .sum();
        let part = PartitionWrite::Rows {
            rows: PartRows::Messages(rows),
            ack: pb::AckLevel::Table,
            mode: PutMode::IfAbsent,
            version: self.table.routes.definition().version(),
            newest: None,
            merge: Some(Box::new(merge)),
        };
        let is_continuation = index != self.first_index;
        let mut pending = [PendingWrite {
            destination,
            part,
            once: None,
            is_continuation,
            skipped_rows: Vec::new(),
        }];

        let client = &self.table.client;
        let mut tries = 0;
        loop {
            let results = client
                .send_parts(self.table, &mut pending, size, Instant::now() + client.0.timeout)
                .await;
            let Some(result) = results.and_then(|mut results| results.pop()) else {
                return Err(Code::Busy.into());
            };
            let error = match result {
                Ok(acknowledgement) => {
                    let skipped = std::mem::take(&mut pending[0].skipped_rows);
                    let expired = acknowledgement.counts.map_or(0, |counts| counts.expired);
                    return Ok(PartitionReply { skipped, expired });
                }
                Err(error) => error.refusal(),
            };

            // Only a rate limit is retried, and only if its delay ends in time.
            let Some(delay) = retry_after(&error) else { return Err(error) };
            let delay = delay.max(backoff(tries));
            if Instant::now() + delay >= self.throttling.wait_until {
                return Err(error);
            }
            client.0.driver.sleep(delay).await;
            tries += 1;
        }
    }
}
