//! The rows of a put, which arrive as protobuf messages or packed into one buffer. [`Rows`] reads both forms in place,
//! so that the same code validates them.
//!
//! ```text
//! packed row: time u64 | length u32, dimensions | length u32, value
//! dimension:  index u32 | length u32, key
//! ```
//!
//! Integers are little endian, and lengths are in bytes. A row of a log entry also has a timestamp per index, a
//! checksum and possibly a TTL. The leader adds these, because checking a client's would take as long.

use bytes::Bytes;
use stela_proto::tablet as pb;

use crate::level::Level;

/// The first format level at which all tablets read packed rows.
pub const PACKED_ROWS_LEVEL: Level = Level(5);

/// The size of a packed row, besides its dimensions and its value.
const ROW_OVERHEAD_BYTES: usize = 16;
/// The size of a packed dimension, besides its key.
const DIMENSION_OVERHEAD_BYTES: usize = 8;

/// A row of a put.
#[derive(Clone, Debug)]
pub struct Row<'a> {
    /// The time of the row in indexes without a timestamp column.
    pub time: u64,
    /// The keys of the row.
    pub dimensions: Dimensions<'a>,
    /// The stored bytes.
    pub value: &'a [u8],
}

/// The key of a row in one index.
#[derive(Clone, Copy, Debug)]
pub struct Dimension<'a> {
    /// The number of the index.
    pub index: u32,
    /// The key.
    pub key: &'a [u8],
}

impl<'a> From<&'a pb::Dimension> for Dimension<'a> {
    #[inline]
    fn from(message: &'a pb::Dimension) -> Self {
        Self { index: message.index, key: &message.key }
    }
}

/// An iterator over the rows of a put, which ends early at a malformed one.
#[derive(Clone, Debug)]
pub struct Rows<'a> {
    messages: &'a [pb::Row],
    packed: &'a [u8],
}

impl<'a> Rows<'a> {
    /// Iterates over `messages`, and then over `packed`.
    #[inline]
    #[must_use]
    pub fn new(messages: &'a [pb::Row], packed: &'a [u8]) -> Self {
        Self { messages, packed }
    }

    /// Iterates over all rows of a request.
    #[inline]
    #[must_use]
    pub fn of(request: &'a pb::PutRequest) -> Self {
        Self::new(&request.rows, &request.packed_rows)
    }

    /// Returns whether no input remains. Input that remains after the iteration is malformed.
    #[inline]
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.messages.is_empty() && self.packed.is_empty()
    }

    /// Returns the size of the remaining rows in packed form. Quotas and queues charge this for either form.
    #[must_use]
    pub fn packed_bytes(&self) -> usize {
        let row_bytes = |row: &pb::Row| {
            let dimensions = row.dimensions.iter().map(Dimension::from);
            ROW_OVERHEAD_BYTES + dimension_bytes(dimensions) + row.value.len()
        };
        self.messages.iter().map(row_bytes).sum::<usize>() + self.packed.len()
    }

    /// Returns the remaining rows in packed form.
    #[must_use]
    pub fn pack(self) -> Bytes {
        let mut packed = Vec::with_capacity(self.packed_bytes());
        for row in self {
            pack_row(&mut packed, row.time, row.dimensions, row.value);
        }
        packed.into()
    }
}

impl<'a> Iterator for Rows<'a> {
    type Item = Row<'a>;

    #[inline]
    fn next(&mut self) -> Option<Row<'a>> {
        if let [message, rest @ ..] = self.messages {
            self.messages = rest;
            let dimensions = Dimensions { messages: &message.dimensions, packed: &[] };
            return Some(Row { time: message.time, dimensions, value: &message.value });
        }

        let (time, rest) = self.packed.split_first_chunk::<8>()?;
        let (packed, rest) = split_length_prefixed(rest)?;
        let (value, rest) = split_length_prefixed(rest)?;

        // The dimensions must fill their space exactly, so that iterating over them cannot fail.
        let mut unchecked = packed;
        while !unchecked.is_empty() {
            unchecked = split_dimension(unchecked)?.1;
        }

        self.packed = rest;
        let dimensions = Dimensions { messages: &[], packed };
        Some(Row { time: u64::from_le_bytes(*time), dimensions, value })
    }
}

/// An iterator over the keys of a row.
#[derive(Clone, Debug)]
pub struct Dimensions<'a> {
    messages: &'a [pb::Dimension],
    packed: &'a [u8],
}

impl Dimensions<'_> {
    /// Returns whether no keys remain.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty() && self.packed.is_empty()
    }
}

impl<'a> Iterator for Dimensions<'a> {
    type Item = Dimension<'a>;

    #[inline]
    fn next(&mut self) -> Option<Dimension<'a>> {
        if let [message, rest @ ..] = self.messages {
            self.messages = rest;
            return Some(message.into());
        }

        let (dimension, rest) = split_dimension(self.packed)?;
        self.packed = rest;
        Some(dimension)
    }
}

/// Appends a row to `packed`. Unless it is smaller than 4 GiB, the result is malformed.
pub fn pack_row<'a>(
    packed: &mut Vec<u8>,
    time: u64,
    dimensions: impl Iterator<Item = Dimension<'a>> + Clone,
    value: &[u8],
) {
    let encode_length = |length: usize| u32::try_from(length).unwrap_or(u32::MAX).to_le_bytes();
    let dimension_bytes = dimension_bytes(dimensions.clone());
    packed.reserve(ROW_OVERHEAD_BYTES + dimension_bytes + value.len());

    packed.extend_from_slice(&time.to_le_bytes());
    packed.extend_from_slice(&encode_length(dimension_bytes));
    for Dimension { index, key } in dimensions {
        packed.extend_from_slice(&index.to_le_bytes());
        packed.extend_from_slice(&encode_length(key.len()));
        packed.extend_from_slice(key);
    }

    packed.extend_from_slice(&encode_length(value.len()));
    packed.extend_from_slice(value);
}

/// Converts packed rows to messages that share their memory.
#[must_use]
pub fn unpack(packed: &Bytes) -> Vec<pb::Row> {
    let mut messages = Vec::new();
    for Row { time, dimensions, value } in Rows::new(&[], packed) {
        let dimensions = dimensions
            .map(|Dimension { index, key }| pb::Dimension { index, key: packed.slice_ref(key) })
            .collect();
        messages.push(pb::Row { time, dimensions, value: packed.slice_ref(value) });
    }
    messages
}

fn dimension_bytes<'a>(dimensions: impl Iterator<Item = Dimension<'a>>) -> usize {
    dimensions.map(|dimension| DIMENSION_OVERHEAD_BYTES + dimension.key.len()).sum()
}

#[inline]
fn split_dimension(input: &[u8]) -> Option<(Dimension<'_>, &[u8])> {
    let [a, b, c, d, ref rest @ ..] = *input else { return None };
    let (key, rest) = split_length_prefixed(rest)?;
    Some((Dimension { index: u32::from_le_bytes([a, b, c, d]), key }, rest))
}

#[inline]
fn split_length_prefixed(input: &[u8]) -> Option<(&[u8], &[u8])> {
    let [a, b, c, d, ref rest @ ..] = *input else { return None };
    let len = u32::from_le_bytes([a, b, c, d]) as usize;
    if len <= rest.len() { Some((&rest[..len], &rest[len..])) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACKED_ROW: &[u8] = b"\x05\0\0\0\0\0\0\0\x09\0\0\0\x03\0\0\0\x01\0\0\0k\x02\0\0\0vw";

    #[test]
    fn a_packed_row_has_the_documented_layout() {
        let dimensions = vec![pb::Dimension { index: 3, key: "k".into() }];
        let messages = [pb::Row { time: 5, dimensions, value: "vw".into() }];
        assert_eq!(Rows::new(&messages, &[]).pack(), PACKED_ROW);
        assert_eq!(unpack(&Bytes::from_static(PACKED_ROW)), messages);
    }

    #[test]
    fn every_byte_of_corrupt_input_is_part_of_a_row_or_remains() {
        let check = |input: &[u8]| {
            let mut rows = Rows::new(&[], input);
            let repacked = rows.clone().pack();
            rows.by_ref().for_each(drop);
            assert_eq!([&repacked[..], rows.packed].concat(), input);
        };

        let intact = PACKED_ROW.repeat(2);
        for position in 0..intact.len() {
            check(&intact[..position]);
            for byte in 0..=u8::MAX {
                let mut corrupt = intact.clone();
                corrupt[position] = byte;
                check(&corrupt);
            }
        }
    }
}
