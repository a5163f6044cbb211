//! The position of a read of all keys of a partition that may split meanwhile.
//!
//! A tablet's cursor is valid in both halves of a split (S12), so the read continues in one half and then in the other.

use bytes::{Buf as _, BufMut as _, Bytes};
use stela_types::code::{Malformed, Refusal};
use stela_types::ids::PartitionId;
use stela_types::schema::limits;
use stela_types::split::KeySpace;

/// The start of an encoded cursor that has followed a split. No tablet's cursor starts like this.
const SPLIT_MARKER: &[u8] = b"split";
/// The length of a tablet's cursor before its key.
const KEY_OFFSET_BYTES: usize = 13;
/// The first byte of a tablet's cursor that has [`ANCHOR_BYTES`] after its key.
const ANCHORED_VERSION: u8 = 0x83;
const ANCHOR_BYTES: usize = 12;
/// Each doubling of the modulus leaves at most one half waiting.
const MAX_PIECES: usize = limits::PARTITIONS.ilog2() as usize + 1;

/// The unread parts of a key space.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct KeySpaceCursor {
    /// Disjoint key spaces, each with the tablet's cursor. The last one is read next.
    pieces: Vec<(KeySpace, Bytes)>,
}

impl KeySpaceCursor {
    /// Returns the position of the first row.
    pub(crate) fn new(key_space: KeySpace) -> Self {
        Self { pieces: vec![(key_space, Bytes::new())] }
    }

    /// Returns the key space and the cursor of the next request, or `None` after the last page.
    pub(crate) fn next_page(&self) -> Option<(KeySpace, Bytes)> {
        self.pieces.last().cloned()
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.pieces.is_empty()
    }

    /// Moves past a page. `next` is the cursor of its reply, which is empty after a partition's last page.
    pub(crate) fn advance(&mut self, next: &[u8]) {
        if let Some((key_space, _)) = self.pieces.pop()
            && !next.is_empty()
        {
            self.pieces.push((key_space, Bytes::copy_from_slice(next)));
        }
    }

    /// Replaces the current key space by its halves. The half with the cursor's key is read first, so that the rows of
    /// that key stay adjacent.
    pub(crate) fn split(&mut self) {
        let Some((parent, cursor)) = self.pieces.pop() else { return };
        let mut halves = [parent.child_half(), parent.kept_half()];
        if key_of(&cursor).is_some_and(|key| parent.child_half().contains(key)) {
            halves.reverse();
        }
        self.pieces.extend(halves.map(|half| (half, cursor.clone())));
    }

    /// Encodes a position within `root`, or returns `None` after the last page. Until `root` splits, the result is the
    /// tablet's own cursor, which clients of all versions accept.
    pub(crate) fn encode(&self, root: KeySpace) -> Option<Bytes> {
        let (current, cursor) = self.next_page()?;
        if current == root {
            return Some(cursor);
        }

        let mut encoded = SPLIT_MARKER.to_vec();
        for (key_space, cursor) in &self.pieces {
            encoded.put_u32(key_space.pid.0);
            encoded.put_u32(key_space.modulus);
            encoded.put_u32(cursor.len() as u32);
            encoded.put_slice(cursor);
        }
        Some(encoded.into())
    }

    /// Reverses [`encode`](Self::encode). An empty cursor is the position of the first row.
    pub(crate) fn decode(root: KeySpace, mut encoded: Bytes) -> Result<Self, Refusal> {
        if !encoded.starts_with(SPLIT_MARKER) {
            return Ok(Self { pieces: vec![(root, encoded)] });
        }

        encoded.advance(SPLIT_MARKER.len());
        let mut pieces = Vec::new();
        while pieces.len() < MAX_PIECES
            && let Some(piece) = take_piece(root, &mut encoded)
        {
            pieces.push(piece);
            if encoded.is_empty() {
                return Ok(Self { pieces });
            }
        }
        Err(Malformed("cursor").into())
    }
}

/// Returns the key of a tablet's cursor.
fn key_of(cursor: &[u8]) -> Option<&[u8]> {
    let suffix = if cursor.first() == Some(&ANCHORED_VERSION) { ANCHOR_BYTES } else { 0 };
    cursor.get(KEY_OFFSET_BYTES..cursor.len().checked_sub(suffix)?)
}

/// Consumes one piece. Returns `None` if it is incomplete, or if splits of `root` cannot produce its key space.
fn take_piece(root: KeySpace, encoded: &mut Bytes) -> Option<(KeySpace, Bytes)> {
    let pid = encoded.try_get_u32().ok()?;
    let modulus = encoded.try_get_u32().ok()?;
    let length = encoded.try_get_u32().ok()? as usize;

    let factor = modulus / root.modulus;
    let is_doubled = factor > 1 && factor.is_power_of_two() && factor * root.modulus == modulus;
    let is_descendant = is_doubled && pid < modulus && pid % root.modulus == root.pid.0;
    let is_valid = is_descendant && modulus <= limits::PARTITIONS && length <= encoded.len();
    is_valid.then(|| (KeySpace { pid: PartitionId(pid), modulus }, encoded.split_to(length)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_is_valid_only_within_its_key_space() {
        let root = KeySpace { pid: PartitionId(1), modulus: 3 };
        let mut cursor = KeySpaceCursor::new(root);
        cursor.advance(b"next");
        assert_eq!(cursor.encode(root).unwrap(), "next");

        cursor.split();
        cursor.split();
        let encoded = cursor.encode(root).unwrap();
        assert_eq!(KeySpaceCursor::decode(root, encoded.clone()), Ok(cursor));

        for other in [root.kept_half(), KeySpace { pid: PartitionId(2), ..root }] {
            assert!(KeySpaceCursor::decode(other, encoded.clone()).is_err());
        }
        for length in [SPLIT_MARKER.len(), SPLIT_MARKER.len() + 1, encoded.len() - 1] {
            assert!(KeySpaceCursor::decode(root, encoded.slice(..length)).is_err());
        }
    }
}
