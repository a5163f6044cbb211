//! The entry that removes the keys of a child from its parent (S4). It requires format level 5.
//!
//! ```text
//! split (kind 14, no items): now u64, pid u32, modulus u32, offset u64, split point u64
//! ```

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use stela_types::ids::{Offset, PartitionId};
use stela_types::schema::limits;
use stela_types::split::KeySpace;

use super::{Content, Cursor, Entry, SPLIT, Writer};

/// Encodes a split point that the leader does not know.
const UNKNOWN_SPLIT_POINT: u64 = u64::MAX;

/// The content of a split entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SplitEntry {
    /// The keys of the parent before the split.
    pub parent: KeySpace,
    /// The offset of this entry.
    pub offset: Offset,
    /// The last entry that the child shares with the parent. It is unknown in a restored table.
    pub split_point: Option<Offset>,
}

/// Returns whether a body is that of a split entry, without validating it.
#[inline]
#[must_use]
pub fn is_split(body: &[u8]) -> bool {
    matches!(body, [SPLIT, ..])
}

impl SplitEntry {
    /// Returns the split in the body of an entry, or `None` if it is of another kind or malformed.
    #[inline]
    #[must_use]
    pub fn of_body(body: &[u8]) -> Option<Self> {
        if !is_split(body) {
            return None;
        }
        match Entry::parse(body).ok()?.content() {
            Content::Split(split) => Some(split),
            _ => None,
        }
    }

    /// Returns the partition that the split has created.
    #[must_use]
    pub fn child(&self) -> PartitionId {
        self.parent.child_half().pid
    }

    /// Returns whether a table can have this parent.
    pub(crate) fn is_valid(&self) -> bool {
        self.parent.pid.0 < self.parent.modulus && self.parent.modulus <= limits::PARTITIONS
    }

    /// Reads the fields after the time. Returns `None` if they are truncated or invalid.
    pub(super) fn decode(cursor: &mut Cursor<'_>) -> Option<Self> {
        let parent = KeySpace { pid: PartitionId(cursor.u32()?), modulus: cursor.u32()? };
        let offset = Offset(cursor.u64()?);
        let point = cursor.u64()?;

        let split_point = (point != UNKNOWN_SPLIT_POINT).then_some(Offset(point));
        let split = Self { parent, offset, split_point };
        split.is_valid().then_some(split)
    }
}

impl Writer {
    /// Encodes a split entry at the wall-clock time `now` (ms).
    #[must_use]
    pub fn split(now: u64, split: &SplitEntry) -> Bytes {
        let split_point = split.split_point.map_or(UNKNOWN_SPLIT_POINT, |point| point.0);

        let mut writer = Self::new(SPLIT, 0, 0, 0);
        writer.bytes.extend(now.to_le_bytes());
        writer.bytes.extend(split.parent.pid.0.to_le_bytes());
        writer.bytes.extend(split.parent.modulus.to_le_bytes());
        writer.bytes.extend(split.offset.0.to_le_bytes());
        writer.bytes.extend(split_point.to_le_bytes());
        writer.finish()
    }
}
