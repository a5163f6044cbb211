//! Splits the rows of a put into the parts that go to each partition.

use std::collections::BTreeMap;

use bytes::Bytes;
use stela_proto::tablet as pb;
use stela_types::schema::Table;

use super::{PartitionWrite, PutMode};
use crate::{Row, TableHandle};

/// The properties that the dimensions of a row must share to be sent together.
#[derive(PartialEq, Eq)]
struct DimensionGroup {
    pid: u32,
    mode: PutMode,
    /// The index, if its key is sent as a separate row. A tablet checks only a row's first key for existence, which
    /// says nothing about an index that was added later.
    separate_index: Option<u32>,
}

/// Splits rows by partition and put mode. Each part has only the dimensions that belong to its partition.
pub(super) fn split_by_partition(
    table: &TableHandle,
    definition: &Table,
    rows: Vec<Row>,
    ack: pb::AckLevel,
    mode_for_index: impl Fn(u32) -> PutMode,
) -> Vec<(u32, PartitionWrite)> {
    let group_of = |(index, key): &(u32, Bytes)| {
        let mode = mode_for_index(*index);
        let is_separate = mode != PutMode::Always && is_added_index(definition, *index);
        DimensionGroup {
            pid: table.partition_of(key),
            mode,
            separate_index: is_separate.then_some(*index),
        }
    };
    let to_wire = |(index, key)| pb::Dimension { index, key };

    let mut parts: BTreeMap<(u32, PutMode), Vec<pb::Row>> = BTreeMap::new();
    for Row { time, dimensions, value } in rows {
        if let [only] = &dimensions[..] {
            // This row needs no copy, and its list of dimensions is converted in place.
            let DimensionGroup { pid, mode, .. } = group_of(only);
            let dimensions = dimensions.into_iter().map(to_wire).collect();
            parts.entry((pid, mode)).or_default().push(pb::Row { time, dimensions, value });
            continue;
        }

        let mut groups: Vec<(DimensionGroup, Vec<pb::Dimension>)> = Vec::new();
        for dimension in dimensions {
            let group = group_of(&dimension);
            match groups.iter_mut().find(|(other, _)| *other == group) {
                Some((_, members)) => members.push(to_wire(dimension)),
                None => groups.push((group, vec![to_wire(dimension)])),
            }
        }

        for (DimensionGroup { pid, mode, .. }, dimensions) in groups {
            let row = pb::Row { time, dimensions, value: value.clone() };
            parts.entry((pid, mode)).or_default().push(row);
        }
    }

    let version = definition.version();
    let part = |((pid, mode), rows)| {
        (pid, PartitionWrite::Rows { rows, ack, mode, version, newest: None, merge: None })
    };
    parts.into_iter().map(part).collect()
}

/// Returns whether an index was added after the table was created.
fn is_added_index(table: &Table, id: u32) -> bool {
    table.indexes.get(id as usize).is_some_and(|index| index.added.version > 0)
}
