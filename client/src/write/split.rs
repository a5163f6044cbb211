//! Splits the rows of a put into the parts that go to each partition.

use std::collections::BTreeMap;

use bytes::Bytes;
use stela_proto::tablet as pb;
use stela_types::schema::Table;

use super::{PartitionWrite, PutMode};
use crate::{Row, TableHandle};

/// Groups the dimensions of a row that are sent together: by partition, by put mode, and by index if that is checked
/// separately.
type DimensionGroup = (u32, PutMode, Option<u32>);

/// Splits rows by partition and put mode. Each part has only the dimensions that belong to its partition.
pub(super) fn split_by_partition(
    table: &TableHandle,
    definition: &Table,
    rows: Vec<Row>,
    ack: pb::AckLevel,
    mode: impl Fn(u32) -> PutMode,
) -> Vec<(u32, PartitionWrite)> {
    // A tablet checks only a row's first key for existence. That says nothing about an index added later, so such a key
    // is sent as a separate row.
    let separate_index = |index: u32, mode| {
        let added = definition.indexes.get(index as usize).is_some_and(|i| i.added.version > 0);
        (mode != PutMode::Always && added).then_some(index)
    };
    let mut parts: BTreeMap<(u32, PutMode), Vec<pb::Row>> = BTreeMap::new();
    let group_of = |(index, key): &(u32, Bytes)| {
        let mode = mode(*index);
        (table.partition_of(key), mode, separate_index(*index, mode))
    };
    let to_wire = |(index, key)| pb::Dimension { index, key };

    for Row { time, dimensions, value } in rows {
        if let [only] = &dimensions[..] {
            // This row needs no copy, and its list of dimensions is converted in place.
            let (pid, mode, _) = group_of(only);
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

        for ((pid, mode, _), dimensions) in groups {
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
