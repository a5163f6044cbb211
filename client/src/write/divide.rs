//! Divides the part of a write whose partition has split, once no attempt of it can be applied (S11).

use std::collections::BTreeMap;

use stela_proto::tablet as pb;
use stela_types::split::Partitioning;

use super::{PartRows, PartitionWrite, PendingWrite};
use crate::table::destination::Destination;

impl PendingWrite {
    /// Returns the writes that replace this one, or `None` if its caller has to plan it again. They share its
    /// idempotency key's id, which is also the one that a later retry derives.
    pub(super) fn divide(&self, known: Partitioning) -> Option<Vec<Self>> {
        // Two parts with the same id must not meet in one partition, even if the client has just changed clusters.
        let routed = self.destination.partitioning;
        let may_collide = self.once.is_some() && known.count() < routed.count();
        let partitioning = if may_collide { routed } else { known };

        let to_pending = |(pid, part)| Self {
            destination: Destination { pid, partitioning },
            part,
            once: self.once,
            is_continuation: self.is_continuation,
            skipped_rows: Vec::new(),
        };
        Some(divide_part(&self.part, partitioning)?.into_iter().map(to_pending).collect())
    }
}

fn divide_part(
    part: &PartitionWrite,
    partitioning: Partitioning,
) -> Option<Vec<(u32, PartitionWrite)>> {
    match *part {
        PartitionWrite::Rows { ref rows, ack, mode, version, newest: None, merge: None } => {
            let to_part = |(pid, rows)| {
                let rows = PartRows::Messages(rows);
                (pid, PartitionWrite::Rows { rows, ack, mode, version, newest: None, merge: None })
            };
            Some(divide_rows(rows, partitioning).into_iter().map(to_part).collect())
        }
        // A comparison decides whether the other keys are written, and points have an outcome for each position.
        PartitionWrite::Rows { .. } => None,
        PartitionWrite::Delete(ref request) => divide_delete(request, partitioning),
    }
}

/// Gives each partition its rows, in their order and with only its own keys.
fn divide_rows(rows: &PartRows, partitioning: Partitioning) -> BTreeMap<u32, Vec<pb::Row>> {
    let (messages, _) = rows.to_wire(false);
    let mut divided = BTreeMap::<u32, Vec<pb::Row>>::new();
    for pb::Row { time, dimensions, value } in messages {
        for (pid, dimensions) in group(dimensions, partitioning, |dimension| &dimension.key[..]) {
            divided.entry(pid).or_default().push(pb::Row {
                time,
                dimensions,
                value: value.clone(),
            });
        }
    }
    divided
}

/// Returns `None` for a delete from all indexes, because some entries that it would have removed may have moved.
fn divide_delete(
    request: &pb::DeleteRequest,
    partitioning: Partitioning,
) -> Option<Vec<(u32, PartitionWrite)>> {
    let mut request = request.clone();
    if let Some(dimension) = request.dimensions.first() {
        let pid = partitioning.partition_of(&dimension.key).0;
        return request.only_there.then(|| vec![(pid, PartitionWrite::Delete(request))]);
    }

    let entries = group(std::mem::take(&mut request.rows), partitioning, |row| &row.key[..]);
    let to_part =
        |(pid, rows)| (pid, PartitionWrite::Delete(pb::DeleteRequest { rows, ..request.clone() }));
    Some(entries.into_iter().map(to_part).collect())
}

fn group<T>(
    items: Vec<T>,
    partitioning: Partitioning,
    key_of: impl Fn(&T) -> &[u8],
) -> BTreeMap<u32, Vec<T>> {
    let mut groups = BTreeMap::<u32, Vec<T>>::new();
    for item in items {
        let pid = partitioning.partition_of(key_of(&item)).0;
        groups.entry(pid).or_default().push(item);
    }
    groups
}
