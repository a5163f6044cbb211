//! The rows that a put sends to one partition. Small rows are packed once into a buffer that all attempts share.

use bytes::Bytes;
use stela_proto::tablet as pb;
use stela_types::put_rows::{Dimension, Rows, pack_row, unpack};

use crate::Row;

/// The memory that packing saves per key: its messages, and their copies for an attempt.
const MESSAGE_BYTES: usize = 2 * (size_of::<pb::Row>() + size_of::<pb::Dimension>());
/// Packing may copy this much more per put than it saves.
const MAX_EXTRA_BYTES: usize = 1 << 10;

/// Returns whether the rows are small enough to be packed. Packing copies a value for each of its partitions, whereas
/// messages share it.
pub(super) fn should_pack(rows: &[Row]) -> bool {
    let mut copied_bytes = 0;
    let mut saved_bytes = 0;
    for row in rows {
        for (_, key) in &row.dimensions {
            copied_bytes += key.len() + row.value.len();
            saved_bytes += MESSAGE_BYTES;
        }
    }
    copied_bytes <= saved_bytes + MAX_EXTRA_BYTES
}

/// The rows for one partition.
pub(crate) enum PartRows {
    Messages(Vec<pb::Row>),
    Packed(Bytes),
}

impl PartRows {
    pub(super) fn iter(&self) -> Rows<'_> {
        match self {
            Self::Messages(messages) => Rows::new(messages, &[]),
            Self::Packed(packed) => Rows::new(&[], packed),
        }
    }

    /// Returns the fields `rows` and `packed_rows` for one attempt. A retry may go to an older cluster than the one for
    /// which the rows were packed.
    pub(super) fn to_wire(&self, accepts_packed_rows: bool) -> (Vec<pb::Row>, Bytes) {
        match self {
            Self::Messages(messages) => (messages.clone(), Bytes::new()),
            Self::Packed(packed) if accepts_packed_rows => (Vec::new(), packed.clone()),
            Self::Packed(packed) => (unpack(packed), Bytes::new()),
        }
    }
}

/// Collects the rows for one partition.
pub(super) enum PartRowsBuilder {
    Messages(Vec<pb::Row>),
    Packed(Vec<u8>),
}

impl PartRowsBuilder {
    pub(super) fn new(is_packed: bool) -> Self {
        if is_packed { Self::Packed(Vec::new()) } else { Self::Messages(Vec::new()) }
    }

    /// Adds a row with only the given ones of its keys.
    pub(super) fn push<'a>(
        &mut self,
        row: &Row,
        keys: impl Iterator<Item = &'a (u32, Bytes)> + Clone,
    ) {
        match self {
            Self::Messages(messages) => {
                let mut dimensions = Vec::with_capacity(keys.clone().count());
                dimensions.extend(keys.cloned().map(|(index, key)| pb::Dimension { index, key }));
                messages.push(pb::Row { time: row.time, dimensions, value: row.value.clone() });
            }
            Self::Packed(packed) => {
                let dimensions = keys.map(|(index, key)| Dimension { index: *index, key });
                pack_row(packed, row.time, dimensions, &row.value);
            }
        }
    }

    pub(super) fn finish(self) -> PartRows {
        match self {
            Self::Messages(messages) => PartRows::Messages(messages),
            Self::Packed(packed) => PartRows::Packed(packed.into()),
        }
    }
}
