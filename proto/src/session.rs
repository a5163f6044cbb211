//! The frames of the session stream. An outgoing frame holds pre-encoded items. Each item is encoded once, directly
//! from its source values, and is then only copied as bytes. The wire format is ordinary protobuf.

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{
    self, DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint,
    encoded_len_varint, key_len, message, skip_field, uint64,
};
use prost::{DecodeError, Message};

use crate::tablet::{Answer, Call, PutReply, ScanReply, ScanRow, TraverseReply, answer};

/// Defines a frame: a message whose only field is a list of items. `$decode` decodes one item.
macro_rules! frame {
    ($(#[$doc:meta])* $name:ident { $items:ident: $item:ty }, $decode:expr) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Debug, Default)]
        pub struct $name {
            /// Items that were received, or that are encoded when the frame is sent.
            pub $items: Vec<$item>,
            /// Pre-encoded items, which are sent first.
            encoded: Vec<u8>,
        }

        impl $name {
            /// Encodes an item and adds it to the frame.
            pub fn push(&mut self, item: &$item) {
                message::encode(ITEM, item, &mut self.encoded);
            }

            /// Returns whether there is nothing to send.
            pub fn is_empty(&self) -> bool {
                self.encoded.is_empty() && self.$items.is_empty()
            }

            /// Returns the size of the pre-encoded items in bytes.
            pub fn bytes(&self) -> usize {
                self.encoded.len()
            }

            /// Encodes the frame, without copying its pre-encoded items.
            pub fn into_bytes(mut self) -> Bytes {
                message::encode_repeated(ITEM, &self.$items, &mut self.encoded);
                self.encoded.into()
            }
        }

        impl From<Vec<$item>> for $name {
            fn from($items: Vec<$item>) -> Self {
                Self { $items, encoded: Vec::new() }
            }
        }

        impl Message for $name {
            fn encode_raw(&self, buf: &mut impl BufMut) {
                buf.put_slice(&self.encoded);
                message::encode_repeated(ITEM, &self.$items, buf);
            }

            fn merge_field(
                &mut self,
                tag: u32,
                wire_type: WireType,
                buf: &mut impl Buf,
                ctx: DecodeContext,
            ) -> Result<(), DecodeError> {
                match tag {
                    ITEM => {
                        let mut item = Bytes::new();
                        encoding::bytes::merge(wire_type, &mut item, buf, ctx)?;
                        self.$items.push($decode(item)?);
                        Ok(())
                    }
                    _ => skip_field(wire_type, tag, buf, ctx),
                }
            }

            fn encoded_len(&self) -> usize {
                self.encoded.len() + message::encoded_len_repeated(ITEM, &self.$items)
            }

            fn clear(&mut self) {
                *self = Self::default();
            }
        }
    };
}

/// The field number of the repeated items.
const ITEM: u32 = 1;

frame! {
    /// A batch of calls from a client.
    SessionFrame { calls: Call }, Call::decode
}
frame! {
    /// A batch of answers from a tablet.
    SessionAnswer { answers: Answer }, answer
}

/// The pre-encoded rows of the reply to a scan or a traversal.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct EncodedRows(Vec<u8>);

/// The field numbers of `Answer` that this module encodes by hand.
const ANSWER_ID: u32 = 1;
const ANSWER_PUT: u32 = 2;
const ANSWER_SCAN: u32 = 4;
const ANSWER_TRAVERSE: u32 = 6;

/// The space reserved for the timestamp, the field keys and the lengths of a row.
const ROW_OVERHEAD_BYTES: usize = 20;

impl EncodedRows {
    /// Allocates space for `rows` rows whose values total `values` bytes.
    pub fn with_capacity_for(rows: usize, values: usize) -> Self {
        Self(Vec::with_capacity(values + rows * ROW_OVERHEAD_BYTES))
    }

    /// Adds a row of a scan.
    #[inline(always)]
    pub fn push(&mut self, ts: u64, value: &[u8]) {
        let buffer = &mut self.0;
        let len = value.len() as u64;

        // Protobuf omits a field that has its default value.
        let ts_field = if ts == 0 { 0 } else { 1 + encoded_len_varint(ts) };
        let value_field = if len == 0 { 0 } else { 1 + encoded_len_varint(len) + value.len() };
        put_field(buffer, SCAN_ROW_KEY, (ts_field + value_field) as u64);

        if ts != 0 {
            put_field(buffer, ROW_TS_KEY, ts);
        }
        if len != 0 {
            put_field(buffer, ROW_VALUE_KEY, len);
            buffer.extend_from_slice(value);
        }
    }

    /// Adds a row of a traversal.
    pub fn push_with_key(&mut self, key: &[u8], ts: u64, value: &[u8]) {
        let buffer = &mut self.0;
        let field_len = |bytes: &[u8]| 1 + encoded_len_varint(bytes.len() as u64) + bytes.len();
        let row_len = field_len(key) + 1 + encoded_len_varint(ts) + field_len(value);
        put_field(buffer, TRAVERSE_ROW_KEY, row_len as u64);

        put_field(buffer, TRAVERSE_KEY_KEY, key.len() as u64);
        buffer.extend_from_slice(key);
        put_field(buffer, TRAVERSE_TS_KEY, ts);
        put_field(buffer, TRAVERSE_VALUE_KEY, value.len() as u64);
        buffer.extend_from_slice(value);
    }

    /// Returns the encoded size in bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    /// Decodes the rows and appends them to `reply`.
    ///
    /// # Errors
    /// Never fails in practice, because this type encoded the rows itself.
    pub fn decode_into(self, reply: &mut ScanReply) -> Result<(), DecodeError> {
        reply.merge(Bytes::from(self.0))
    }

    /// Decodes the rows of a traversal and appends them to `reply`.
    ///
    /// # Errors
    /// Fails if the rows are those of a scan.
    pub fn decode_with_keys_into(self, reply: &mut TraverseReply) -> Result<(), DecodeError> {
        reply.merge(Bytes::from(self.0))
    }
}

/// The highest bit of each byte of a word, which marks every byte of a varint but the last.
const CONTINUATION_BITS: u64 = 0x8080_8080_8080_8080;

/// Appends an encoded field key and a varint. A timestamp is written as one word, instead of byte by byte.
#[inline(always)]
#[allow(clippy::cast_possible_truncation)]
fn put_field(buffer: &mut Vec<u8>, key: u8, number: u64) {
    if number < 0x80 {
        return buffer.extend_from_slice(&[key, number as u8]);
    }

    buffer.push(key);
    let start = buffer.len();
    let len = encoded_len_varint(number);
    if len > 8 {
        return encode_varint(number, buffer);
    }

    // Spread the number into halves of 28 bits, quarters of 14 bits, and bytes of 7 bits.
    let word = (number & 0x0fff_ffff) | ((number & 0x00ff_ffff_f000_0000) << 4);
    let word = (word & 0x0000_3fff_0000_3fff) | ((word & 0x0fff_c000_0fff_c000) << 2);
    let word = (word & 0x007f_007f_007f_007f) | ((word & 0x3f80_3f80_3f80_3f80) << 1);

    // Set the continuation bit in the first `len - 1` bytes, write all eight, and drop those after the varint.
    buffer.extend_from_slice(&(word | (CONTINUATION_BITS >> (8 * (9 - len)))).to_le_bytes());
    buffer.truncate(start + len);
}

impl SessionAnswer {
    /// Adds the answer to a write.
    pub fn push_put(&mut self, id: u64, reply: &PutReply) {
        self.push_reply(id, ANSWER_PUT, reply, &[]);
    }

    /// Adds the answer to a scan, which consists of `reply` and the pre-encoded `rows`.
    pub fn push_scan(&mut self, id: u64, reply: &ScanReply, rows: &EncodedRows) {
        self.push_reply(id, ANSWER_SCAN, reply, &rows.0);
    }

    /// Adds the answer to a traversal, which consists of `reply` and the pre-encoded `rows`.
    pub fn push_traverse(&mut self, id: u64, reply: &TraverseReply, rows: &EncodedRows) {
        self.push_reply(id, ANSWER_TRAVERSE, reply, &rows.0);
    }

    /// Adds an answer whose reply has the field number `kind`. `tail` holds further pre-encoded fields of the reply.
    fn push_reply(&mut self, id: u64, kind: u32, reply: &impl Message, tail: &[u8]) {
        let len = reply.encoded_len() + tail.len();
        let id_len = if id == 0 { 0 } else { uint64::encoded_len(ANSWER_ID, &id) };
        let answer_len = id_len + key_len(kind) + encoded_len_varint(len as u64) + len;

        let buffer = &mut self.encoded;
        buffer.reserve(key_len(ITEM) + encoded_len_varint(answer_len as u64) + answer_len);
        encode_key(ITEM, WireType::LengthDelimited, buffer);
        encode_varint(answer_len as u64, buffer);
        if id != 0 {
            uint64::encode(ANSWER_ID, &id, buffer);
        }

        encode_key(kind, WireType::LengthDelimited, buffer);
        encode_varint(len as u64, buffer);
        reply.encode_raw(buffer);
        buffer.extend_from_slice(tail);
    }
}

/// Decodes an answer. Scan answers take a fast path, because they have many rows and prost takes several times longer
/// per row.
fn answer(bytes: Bytes) -> Result<Answer, DecodeError> {
    match decode_scan_answer(&bytes) {
        Some(answer) => Ok(answer),
        None => Answer::decode(bytes),
    }
}

/// Decodes a scan answer. Returns `None` for any other answer or an unusual encoding, which prost must decode.
fn decode_scan_answer(bytes: &Bytes) -> Option<Answer> {
    let mut rest = &bytes[..];
    let mut id = 0;
    if rest.first() == Some(&ANSWER_ID_KEY) {
        rest = &rest[1..];
        id = varint(&mut rest)?;
    }

    // The scan reply must be the only other field.
    if rest.first() != Some(&ANSWER_SCAN_KEY) {
        return None;
    }
    rest = &rest[1..];
    let mut fields = length_delimited(&mut rest)?;
    if !rest.is_empty() {
        return None;
    }

    // Only the rows are decoded by hand, and their values share the memory of the frame.
    let mut reply = ScanReply::default();
    while let Some(key) = fields.first() {
        if *key != SCAN_ROW_KEY {
            let (tag, wire_type) = decode_key(&mut fields).ok()?;
            reply.merge_field(tag, wire_type, &mut fields, DecodeContext::default()).ok()?;
            continue;
        }

        fields = &fields[1..];
        let mut row = length_delimited(&mut fields)?;
        if reply.rows.is_empty() {
            // The size of the first row gives an estimate of the number of rows.
            reply.rows.reserve((fields.len() / (row.len() + 2) + 1).min(MAX_PREALLOCATED_ROWS));
        }

        let mut ts = 0;
        let mut value = Bytes::new();
        while let Some((key, after)) = row.split_first() {
            row = after;
            match *key {
                ROW_TS_KEY => ts = varint(&mut row)?,
                ROW_VALUE_KEY => value = bytes.slice_ref(length_delimited(&mut row)?),
                _ => return None,
            }
        }
        reply.rows.push(ScanRow { ts, value });
    }

    Some(Answer { id, kind: Some(answer::Kind::Scan(reply)) })
}

// An encoded field key is `(field number << 3) | wire type`. Wire type 0 is a varint, and 2 is length-delimited.
const ANSWER_ID_KEY: u8 = 1 << 3;
const ANSWER_SCAN_KEY: u8 = (4 << 3) | 2;
const SCAN_ROW_KEY: u8 = (2 << 3) | 2;
const ROW_TS_KEY: u8 = 1 << 3;
const ROW_VALUE_KEY: u8 = (2 << 3) | 2;
const TRAVERSE_ROW_KEY: u8 = (2 << 3) | 2;
const TRAVERSE_KEY_KEY: u8 = (1 << 3) | 2;
const TRAVERSE_TS_KEY: u8 = 2 << 3;
const TRAVERSE_VALUE_KEY: u8 = (3 << 3) | 2;

/// The maximum number of rows to preallocate.
const MAX_PREALLOCATED_ROWS: usize = 16_384;

/// Consumes a varint. One of up to 8 bytes is read as one word, which reverses [`put_field`].
#[inline(always)]
fn varint(rest: &mut &[u8]) -> Option<u64> {
    if let Some((byte @ ..0x80, after)) = rest.split_first() {
        *rest = after;
        return Some((*byte).into());
    }

    // The varint ends at the first byte without a continuation bit. If fewer than 8 bytes remain, the stand-in
    // `u64::MAX` has no such byte, which leaves the decoding to prost.
    let word = rest.first_chunk().map_or(u64::MAX, |word| u64::from_le_bytes(*word));
    let len = (!word & CONTINUATION_BITS).trailing_zeros() as usize / 8 + 1;
    if len > 8 {
        return decode_varint(rest).ok();
    }
    *rest = &rest[len..];

    // Drop the bytes after the varint, and join its groups of 7 bits.
    let word = word & (u64::MAX >> (8 * (8 - len)));
    let word = (word & 0x007f_007f_007f_007f) | ((word >> 1) & 0x3f80_3f80_3f80_3f80);
    let word = (word & 0x0000_3fff_0000_3fff) | ((word >> 2) & 0x0fff_c000_0fff_c000);
    Some((word & 0x0fff_ffff) | ((word >> 4) & 0x00ff_ffff_f000_0000))
}

/// Consumes a length-delimited field and returns its contents.
fn length_delimited<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(varint(rest)?).ok()?;
    let (field, after) = rest.split_at_checked(len)?;
    *rest = after;
    Some(field)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::Status;

    #[test]
    fn rows_of_a_traversal_are_ordinary_protobuf() {
        let head = TraverseReply { cursor: "next".into(), epoch: 3, ..Default::default() };
        let mut rows = EncodedRows::default();
        let mut expected = head.clone();
        for (len, ts) in [(0, 0), (1, 127), (127, 128), (128, 1 << 40), (70_000, u64::MAX)] {
            let key = Bytes::from(vec![b'k'; len]);
            let value = Bytes::from(vec![b'v'; 2 * len]);
            rows.push_with_key(&key, ts, &value);
            expected.rows.push(crate::tablet::TraverseRow { key, ts, value });
        }

        let mut sent = SessionAnswer::default();
        sent.push_traverse(7, &head, &rows);
        let received = SessionAnswer::decode(sent.into_bytes()).unwrap();

        let kind = Some(answer::Kind::Traverse(expected));
        assert_eq!(received.answers, [Answer { id: 7, kind }]);
    }

    /// Pre-encoded items decode exactly like items that were encoded normally.
    #[test]
    fn pre_encoded_frame_round_trips() {
        let status = Some(Status { code: 0, msg: "ok".into() });
        let put = PutReply { status: status.clone(), offset: 7, ..Default::default() };
        let values = [&b""[..], b"v", &[7; 200], &[9; 70_000]];
        let times = [0, 1, 127, 128, 1_700_000_000_000, u64::MAX];

        let mut sent = SessionAnswer::default();
        assert!(sent.is_empty());
        let mut expected = Vec::new();
        for id in [0, 1, 300, u64::MAX] {
            let head = ScanReply {
                status: status.clone(),
                finished: true,
                epoch: id,
                ..Default::default()
            };
            let mut rows = EncodedRows::default();
            let mut full_reply = head.clone();
            for (ts, value) in times.iter().flat_map(|ts| values.map(|value| (*ts, value))) {
                rows.push(ts, value);
                full_reply.rows.push(ScanRow { ts, value: Bytes::copy_from_slice(value) });
            }

            let mut decoded = head.clone();
            sent.push_scan(id, &head, &rows);
            rows.decode_into(&mut decoded).unwrap();
            assert_eq!(decoded, full_reply);
            expected.push(Answer { id, kind: Some(answer::Kind::Scan(full_reply)) });

            let other = Answer { id, kind: Some(answer::Kind::Put(put.clone())) };
            sent.push(&other);
            sent.push_put(id, &put);
            expected.extend([other.clone(), other]);
        }

        let last = Answer { id: 5, kind: None };
        sent.answers.push(last.clone());
        expected.push(last);

        let bytes = sent.encode_to_vec();
        assert_eq!(bytes.len(), sent.encoded_len());
        assert_eq!(bytes, sent.into_bytes());
        assert_eq!(SessionAnswer::decode(&bytes[..]).unwrap().answers, expected);
    }

    #[test]
    fn varints_of_every_length_match_prost() {
        for bits in 0..64 {
            for number in [(1 << bits) - 1, 1 << bits, 0xd6e8_feb8_6659_fd93 >> bits] {
                let mut written = Vec::new();
                let mut expected = vec![ROW_TS_KEY];
                put_field(&mut written, ROW_TS_KEY, number);
                encode_varint(number, &mut expected);
                assert_eq!(written, expected, "{number}");
                for following in [&[][..], &[0; 8], &[0xff; 8]] {
                    let bytes = [&written[1..], following].concat();
                    let mut rest = &bytes[..];
                    assert_eq!((varint(&mut rest), rest), (Some(number), following));
                }
            }
        }
    }

    /// For any input, the fast path agrees with prost.
    #[test]
    fn corrupt_and_unusual_answers_decode_like_prost() {
        let row = |ts| ScanRow { ts, value: Bytes::from_static(b"value") };
        let reply = ScanReply {
            rows: vec![row(7), row(300)],
            finished: true,
            leader: "a:1".into(),
            ..Default::default()
        };
        let intact = Answer { id: 200, kind: Some(answer::Kind::Scan(reply)) }.encode_to_vec();
        let same = |bytes: Vec<u8>| {
            let bytes = Bytes::from(bytes);
            assert_eq!(
                super::answer(bytes.clone()).ok(),
                Answer::decode(bytes.clone()).ok(),
                "{bytes:?}"
            );
        };
        for at in 0..intact.len() {
            same(intact[..at].to_vec());
            for byte in 0..=255 {
                let mut other = intact.clone();
                other[at] = byte;
                same(other);
            }
        }
        same([&intact[..], &intact[..]].concat());
    }

    #[test]
    fn fields_of_later_versions_are_skipped() {
        let mut bytes = SessionFrame::from(vec![Call { id: 3, kind: None, max_reply_bytes: 0 }])
            .encode_to_vec();
        uint64::encode(9, &1, &mut bytes);
        assert_eq!(
            SessionFrame::decode(&bytes[..]).unwrap().calls,
            [Call { id: 3, kind: None, max_reply_bytes: 0 }]
        );
    }
}
