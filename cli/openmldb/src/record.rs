//! A zero-copy, allocation-free parser for the entry fields that are needed to read rows.
//!
//! [`entry::Entry`](crate::entry::Entry) is the complete message.

use aws_lc_rs::digest::{Context, SHA256};

/// The method of a delete.
pub const DELETE: u32 = 2;

/// A put or delete, as slices of its record.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Record<'a> {
    pub(crate) term: u64,
    pub(crate) log_index: u64,
    pub(crate) delete: bool,
    /// The key, in tables without columns.
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
    /// The insertion time, or the inclusive upper bound of a delete.
    pub(crate) time: Option<u64>,
    /// The exclusive lower bound of a delete.
    pub(crate) after: Option<u64>,
    /// The time column to which a delete without a key applies.
    pub(crate) time_column: Option<&'a [u8]>,
    /// The key in the first index.
    pub(crate) first_index_key: Option<&'a [u8]>,
    /// Whether the entry has a key in any index.
    pub(crate) keyed: bool,
}

impl<'a> Record<'a> {
    /// Returns a hash that distinguishes entries with the same log index. The keys of a put are excluded, because a
    /// snapshot drops some of them.
    pub(crate) fn fingerprint(&self) -> u64 {
        let mut hash = Context::new(&SHA256);
        for number in
            [self.term, self.time.unwrap_or(0), self.after.unwrap_or(0), self.delete.into()]
        {
            hash.update(&number.to_le_bytes());
        }
        hash.update(if self.delete {
            self.first_index_key.unwrap_or(self.key)
        } else {
            self.value
        });

        hash.finish().as_ref().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }

    /// Parses an entry, or returns `None` if the bytes are not a valid entry.
    pub(crate) fn parse(mut rest: &'a [u8]) -> Option<Self> {
        let mut record = Self::default();
        while !rest.is_empty() {
            match field(&mut rest)? {
                (1, WireValue::Number(term)) => record.term = term,
                (2, WireValue::Number(index)) => record.log_index = index,
                (3, WireValue::Bytes(key)) => record.key = key,
                (4, WireValue::Bytes(value)) => record.value = value,
                (5, WireValue::Number(time)) => record.time = Some(time),
                (6, WireValue::Bytes(dimension)) => {
                    record.keyed = true;
                    if let (key, 0) = parse_dimension(dimension)? {
                        record.first_index_key = Some(key);
                    }
                }
                (7, WireValue::Number(method)) => record.delete = method as u32 == DELETE,
                (9, WireValue::Number(after)) => record.after = Some(after),
                (10, WireValue::Bytes(column)) => record.time_column = Some(column),
                // A known field with another wire type makes the entry invalid, whereas unknown fields are skipped.
                (1..=7 | 9 | 10, _) => return None,
                _ => {}
            }
        }

        (record.log_index > 0).then_some(record)
    }
}

/// Reads only the log index, which is near the start of an entry. Returns `None` if the bytes are not an entry.
pub(crate) fn log_index(mut rest: &[u8]) -> Option<u64> {
    loop {
        if let (2, WireValue::Number(index)) = field(&mut rest)? {
            return (index > 0).then_some(index);
        }
    }
}

/// Whether an entry is a delete. This is faster than parsing it completely.
pub(crate) fn is_delete(mut rest: &[u8]) -> bool {
    let mut delete = false;
    while !rest.is_empty() {
        match field(&mut rest) {
            Some((7, WireValue::Number(method))) => delete = method as u32 == DELETE,
            Some(_) => {}
            None => return false,
        }
    }
    delete
}

/// Parses a dimension into its key and index number.
fn parse_dimension(mut rest: &[u8]) -> Option<(&[u8], u32)> {
    let mut key = &[][..];
    let mut index = 0;
    while !rest.is_empty() {
        match field(&mut rest)? {
            (1, WireValue::Bytes(bytes)) => key = bytes,
            (2, WireValue::Number(number)) => index = number as u32,
            (1 | 2, _) => return None,
            _ => {}
        }
    }
    Some((key, index))
}

enum WireValue<'a> {
    Number(u64),
    Bytes(&'a [u8]),
    Fixed,
}

/// Consumes one protobuf field, and returns its number and value.
#[inline(always)]
fn field<'a>(rest: &mut &'a [u8]) -> Option<(u64, WireValue<'a>)> {
    // The low three bits of a tag are the wire type: 0 is a varint, 1 has eight bytes, 2 has a length prefix, and 5 has
    // four bytes. The other bits are the field number, which is never 0.
    let tag = varint(rest)?;
    let value = match tag & 7 {
        0 => WireValue::Number(varint(rest)?),
        1 => take(rest, 8).map(|_| WireValue::Fixed)?,
        2 => {
            let len = usize::try_from(varint(rest)?).ok()?;
            WireValue::Bytes(take(rest, len)?)
        }
        5 => take(rest, 4).map(|_| WireValue::Fixed)?,
        _ => return None,
    };
    (tag >> 3 > 0).then_some((tag >> 3, value))
}

fn take<'a>(rest: &mut &'a [u8], len: usize) -> Option<&'a [u8]> {
    let (head, tail) = rest.split_at_checked(len)?;
    *rest = tail;
    Some(head)
}

/// Consumes a varint. Most have one byte, so that case is always inlined.
#[inline(always)]
fn varint(rest: &mut &[u8]) -> Option<u64> {
    let (&first, tail) = rest.split_first()?;
    if first < 0x80 {
        *rest = tail;
        return Some(first.into());
    }
    stela_types::varint::read(rest)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::entry::{Dimension, Entry};

    #[test]
    fn parser_agrees_with_prost() {
        let dimension = |key: &'static str, index| Dimension { key: key.into(), index };
        let entry = Entry {
            term: 3,
            log_index: u64::MAX,
            key: "k".into(),
            value: vec![7; 300].into(),
            time: Some(1_700_000_000_000),
            dimensions: vec![dimension("b", 1), dimension("a", 0)],
            method: Some(DELETE),
            after: Some(0),
            time_column: Some("at".into()),
        };
        let bytes = entry.encode_to_vec();

        let record = Record::parse(&bytes).unwrap();
        assert_eq!((record.term, record.log_index, record.delete), (3, u64::MAX, true));
        assert_eq!((record.key, record.value), (&b"k"[..], &[7; 300][..]));
        assert_eq!((record.time, record.after), (entry.time, Some(0)));
        assert_eq!(
            (record.time_column, record.first_index_key),
            (Some(&b"at"[..]), Some(&b"a"[..]))
        );
        assert!(record.keyed);

        assert_eq!((log_index(&bytes), is_delete(&bytes)), (Some(u64::MAX), true));
        assert!(!is_delete(&Entry { method: Some(1), ..entry }.encode_to_vec()));

        // Truncating at a field boundary leaves a valid shorter message; any other truncation fails.
        let cuts = (0..bytes.len()).filter(|&cut| Record::parse(&bytes[..cut]).is_some()).count();
        assert!(cuts < 9, "{cuts}");
    }
}
