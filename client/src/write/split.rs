//! Splits the rows of a put into the parts that go to each partition.

use std::collections::BTreeMap;

use bytes::Bytes;
use stela_proto::tablet as pb;
use stela_types::schema::Table;

use super::rows::{PartRowsBuilder, should_pack};
use super::{PartitionWrite, PutMode};
use crate::table::destination::Destination;
use crate::{Row, TableHandle};

/// The properties that the dimensions of a row must share to be sent together.
#[derive(PartialEq, Eq)]
struct DimensionGroup {
    pid: u32,
    mode: PutMode,
    /// The index, if its key is sent as a separate row. A tablet checks only a row's first key for existence, which
    /// says nothing about an index that was added later, or that an earlier TTL has left with more rows.
    separate_index: Option<u32>,
}

/// Splits rows by partition and put mode. Each part has only the dimensions that belong to its partition.
pub(super) fn split_by_partition(
    table: &TableHandle,
    definition: &Table,
    rows: Vec<Row>,
    ack: pb::AckLevel,
    mode_for_index: impl Fn(u32) -> PutMode,
) -> Vec<(Destination, PartitionWrite)> {
    let partitioning = table.routes.partitioning();
    let may_differ = definition.ttl_changed != 0
        && definition.has_schema()
        && definition.options.replace.is_nothing();
    let group_of = |(index, key): &(u32, Bytes)| {
        let mode = mode_for_index(*index);
        let is_separate =
            mode != PutMode::Always && (may_differ || is_added_index(definition, *index));
        DimensionGroup {
            pid: partitioning.partition_of(key).0,
            mode,
            separate_index: is_separate.then_some(*index),
        }
    };
    let version = definition.version();
    let to_part = |pid: u32, mode: PutMode, builder: PartRowsBuilder| {
        let rows = builder.finish();
        let part = PartitionWrite::Rows { rows, ack, mode, version, newest: None, merge: None };
        (Destination { pid, partitioning }, part)
    };
    let is_packed = table.routes.accepts_packed_rows() && should_pack(&rows);

    // The most common put needs no grouping.
    if let [row] = &rows[..]
        && let [only] = &row.dimensions[..]
    {
        let DimensionGroup { pid, mode, .. } = group_of(only);
        let mut builder = PartRowsBuilder::new(is_packed);
        builder.push(row, row.dimensions.iter());
        return vec![to_part(pid, mode, builder)];
    }

    let mut parts: BTreeMap<(u32, PutMode), PartRowsBuilder> = BTreeMap::new();
    let mut groups: Vec<DimensionGroup> = Vec::new();
    for row in rows {
        groups.clear();
        for dimension in &row.dimensions {
            groups.push(group_of(dimension));
        }

        // The first dimension of each group adds the row with all dimensions of that group.
        for (position, group) in groups.iter().enumerate() {
            if groups[..position].contains(group) {
                continue;
            }
            let members = row.dimensions.iter().zip(&groups).filter(|(_, other)| *other == group);
            let builder = parts
                .entry((group.pid, group.mode))
                .or_insert_with(|| PartRowsBuilder::new(is_packed));
            builder.push(&row, members.map(|(dimension, _)| dimension));
        }
    }
    parts.into_iter().map(|((pid, mode), builder)| to_part(pid, mode, builder)).collect()
}

/// Returns whether an index was added after the table was created.
fn is_added_index(table: &Table, id: u32) -> bool {
    table.indexes.get(id as usize).is_some_and(|index| index.added.version > 0)
}
