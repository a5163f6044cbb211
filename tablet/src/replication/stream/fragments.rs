//! Splits a large record of a copy across several messages, and reassembles it on the follower.
//!
//! Sent unsplit, such a record would occupy a slow network for long enough to delay the writes of other partitions. The
//! leader therefore sends its beginning as fragments, and the rest in an ordinary batch. The partition's cursor
//! advances only with that batch, so fragments can be abandoned at any time. The record's checksum covers the
//! reassembly.

use std::ops::Range;

use bytes::BytesMut;
use stela_common::log::{Malformed, Position};
use stela_proto::replication as pb;
use stela_types::ids::PartitionKey;

use super::MAX_PEER_MESSAGE_BYTES;
use crate::node::transfer::MIN_CHUNK_BYTES;

/// The beginning of a record that the follower has received as fragments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SentPrefix {
    pub(super) key: PartitionKey,
    pub(super) position: Position,
    pub(super) bytes: usize,
}

/// The byte range of a copy's next record that goes into the next message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Piece {
    /// These bytes of the record, as a fragment.
    Fragment(Range<usize>),
    /// The record without the bytes that were sent as fragments, in a batch.
    Rest { prefix_bytes: usize },
}

/// Chooses the next piece of the record at `position`, which is `len` bytes long. `prefix` is what the partition has
/// sent as fragments so far, possibly of another record.
pub(super) fn next_piece(
    prefix: Option<SentPrefix>,
    (position, len): (Position, usize),
    allowance: usize,
) -> Piece {
    // A prefix of another record means that batches exempt from the throttle have overtaken the fragments. If that
    // happened to every record, the backlog would never shrink, so this one is sent unsplit.
    if prefix.is_some_and(|prefix| prefix.position != position) {
        return Piece::Rest { prefix_bytes: 0 };
    }

    let prefix_bytes = prefix.map_or(0, |prefix| prefix.bytes);
    if len - prefix_bytes > allowance.max(MIN_CHUNK_BYTES) {
        Piece::Fragment(prefix_bytes..prefix_bytes + allowance)
    } else {
        Piece::Rest { prefix_bytes }
    }
}

/// The fragments that a follower has received on one stream.
#[derive(Default)]
pub(super) struct Reassembler(BytesMut);

impl Reassembler {
    /// Completes the batches of a message, and stores its fragment.
    ///
    /// # Errors
    /// Fails if a batch or the fragment does not continue the earlier fragments, or if they exceed the message size.
    pub(super) fn receive(&mut self, message: &mut pb::ToFollower) -> Result<(), Malformed> {
        for batch in message.runs.iter_mut().filter(|batch| batch.prefix_bytes > 0) {
            self.append(batch.prefix_bytes, &batch.records)?;
            batch.records = std::mem::take(&mut self.0).freeze();
        }

        // A fragment at offset 0 starts a new record, and abandons any incomplete one.
        let Some(fragment) = message.fragment.take() else { return Ok(()) };
        if fragment.offset == 0 {
            self.0.clear();
        }
        self.append(fragment.offset, &fragment.data)
    }

    fn append(&mut self, offset: u32, data: &[u8]) -> Result<(), Malformed> {
        if offset as usize != self.0.len() {
            return Err(Malformed("the fragments of a record are not contiguous"));
        }
        if self.0.len() + data.len() > MAX_PEER_MESSAGE_BYTES {
            return Err(Malformed("a fragmented record exceeds the maximum message size"));
        }
        self.0.extend_from_slice(data);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng as _, RngExt as _, SeedableRng as _};

    use super::*;

    const KEY: PartitionKey = PartitionKey::new(1, 0);

    fn fragment(offset: usize, data: &[u8]) -> pb::ToFollower {
        let fragment = pb::Fragment { offset: offset as u32, data: data.to_vec().into() };
        pb::ToFollower { fragment: Some(fragment), ..Default::default() }
    }

    fn batch(prefix_bytes: usize, rest: &[u8]) -> pb::ToFollower {
        let prefix_bytes = prefix_bytes as u32;
        let records = rest.to_vec().into();
        let batch = pb::Run { prefix_bytes, records, ..Default::default() };
        pb::ToFollower { runs: vec![batch], ..Default::default() }
    }

    #[test]
    fn records_of_any_size_arrive_intact_in_bounded_pieces() {
        let mut random = StdRng::seed_from_u64(54);
        let mut follower = Reassembler::default();
        for position in (0..50).map(Position) {
            let mut record = vec![0; random.random_range(1..8 * MIN_CHUNK_BYTES)];
            random.fill_bytes(&mut record);
            follower.receive(&mut fragment(0, b"of an abandoned record")).unwrap();

            let mut prefix = None;
            let mut last = loop {
                let allowance = random.random_range(1..=MIN_CHUNK_BYTES);
                match next_piece(prefix, (position, record.len()), allowance) {
                    Piece::Rest { prefix_bytes } => {
                        break batch(prefix_bytes, &record[prefix_bytes..]);
                    }
                    Piece::Fragment(range) => {
                        assert_eq!(range.len(), allowance);
                        prefix = Some(SentPrefix { key: KEY, position, bytes: range.end });
                        follower.receive(&mut fragment(range.start, &record[range])).unwrap();
                    }
                }
            };

            assert!(last.runs[0].records.len() <= MIN_CHUNK_BYTES);
            follower.receive(&mut last).unwrap();
            assert_eq!(last.runs[0].records, record);
        }
    }

    #[test]
    fn the_record_after_an_overtaken_prefix_is_not_split() {
        let overtaken = SentPrefix { key: KEY, position: Position(1), bytes: 100 };
        let piece = next_piece(Some(overtaken), (Position(2), 1 << 20), 100);
        assert_eq!(piece, Piece::Rest { prefix_bytes: 0 });
    }

    #[test]
    fn gaps_and_oversized_records_are_rejected() {
        let mut follower = Reassembler::default();
        assert!(follower.receive(&mut batch(3, b"d")).is_err());
        follower.receive(&mut fragment(0, b"abc")).unwrap();
        assert!(follower.receive(&mut fragment(4, b"e")).is_err());
        assert!(follower.receive(&mut fragment(3, &vec![0; MAX_PEER_MESSAGE_BYTES])).is_err());
    }
}
