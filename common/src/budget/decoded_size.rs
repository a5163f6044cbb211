//! Estimates the memory that a protobuf message takes once it is decoded, while its bytes are still arriving.
//!
//! An empty element of a repeated field takes two bytes on the wire, but hundreds in memory. The length of a message
//! therefore does not bound its memory.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

use crate::descriptors::POOL;

/// The decoder rejects messages that are nested more deeply.
const MAX_DEPTH: usize = 100;
/// A vector allocates this many elements for its first one.
const MIN_VECTOR_ELEMENTS: usize = 4;
const SCALAR_BYTES: usize = 8;
/// The size of a string, a vector or a `Bytes`, without its contents.
const HANDLE_BYTES: usize = 32;

/// The wire types of protobuf that have a payload.
const VARINT: u64 = 0;
const FIXED_64: u64 = 1;
const LENGTH_DELIMITED: u64 = 2;
const FIXED_32: u64 = 5;

/// The contents of a length-delimited field.
#[derive(Clone, Copy, Debug)]
enum Contents {
    /// Each of its bytes takes this many bytes in memory.
    Flat(usize),
    /// A message, with the number of its layout.
    Message(usize),
}

#[derive(Clone, Copy, Debug)]
struct FieldLayout {
    /// The memory of one element if the field is repeated, and otherwise 0.
    element_bytes: usize,
    contents: Contents,
}

/// A field that the decoder skips.
const UNKNOWN_FIELD: FieldLayout = FieldLayout { element_bytes: 0, contents: Contents::Flat(0) };

/// The layouts of all messages of Stela's services.
#[derive(Default)]
struct Layouts {
    /// The fields of each message, indexed by their numbers.
    messages: Vec<Vec<FieldLayout>>,
    /// The layout of each method's request, by the path of the method.
    requests: HashMap<String, usize>,
}

static LAYOUTS: LazyLock<Layouts> = LazyLock::new(|| {
    let messages: Vec<MessageDescriptor> = POOL.all_messages().collect();
    let number_of = |message: &MessageDescriptor| {
        messages.iter().position(|candidate| candidate == message).unwrap_or(0)
    };

    let mut layouts = Layouts::default();
    for message in &messages {
        let last_number = message.fields().map(|field| field.number()).max().unwrap_or(0);
        let mut fields = vec![UNKNOWN_FIELD; last_number as usize + 1];
        for field in message.fields() {
            fields[field.number() as usize] = field_layout(&field, number_of);
        }
        layouts.messages.push(fields);
    }

    for service in POOL.services() {
        for method in service.methods() {
            let path = format!("/{}/{}", service.full_name(), method.name());
            layouts.requests.insert(path, number_of(&method.input()));
        }
    }
    layouts
});

fn is_repeated(field: &FieldDescriptor) -> bool {
    field.is_list() || field.is_map()
}

fn field_layout(
    field: &FieldDescriptor,
    number_of: impl Fn(&MessageDescriptor) -> usize,
) -> FieldLayout {
    let contents = match field.kind() {
        Kind::Message(message) => Contents::Message(number_of(&message)),
        // The decoder shares the buffer of the message.
        Kind::Bytes => Contents::Flat(0),
        Kind::String => Contents::Flat(1),
        // Packed numbers may take one byte each.
        _ => Contents::Flat(SCALAR_BYTES),
    };
    let element_bytes = if is_repeated(field) { value_bytes(&field.kind()) } else { 0 };
    FieldLayout { element_bytes, contents }
}

/// Returns the size of a field within its message, which excludes the elements of a repeated one.
fn field_bytes(field: FieldDescriptor) -> usize {
    if is_repeated(&field) { HANDLE_BYTES } else { value_bytes(&field.kind()) }
}

/// Returns the size of a value, including that of its singular fields.
fn value_bytes(kind: &Kind) -> usize {
    match kind {
        Kind::Message(message) => {
            let plain = message.fields().filter(|field| field.containing_oneof().is_none());
            let largest_variants =
                message.oneofs().map(|oneof| oneof.fields().map(field_bytes).max().unwrap_or(0));
            plain.map(field_bytes).sum::<usize>() + largest_variants.sum::<usize>()
        }
        Kind::String | Kind::Bytes => HANDLE_BYTES,
        _ => SCALAR_BYTES,
    }
}

/// The meaning of the next bytes.
#[derive(Clone, Copy, Debug)]
enum Expected {
    Key,
    Varint,
    Length(Contents),
    /// This many bytes have no structure.
    Opaque(usize),
}

/// A message whose end has not been reached.
#[derive(Debug)]
struct OpenMessage {
    layout: usize,
    /// The position after its last byte.
    end: usize,
    /// The number of the repeated field that had the last element.
    last_repeated: u64,
}

/// The running estimate for one message.
#[derive(Debug)]
pub(super) struct DecodedSize {
    open: Vec<OpenMessage>,
    position: usize,
    expected: Expected,
    /// The bits of the current varint so far, and their number.
    varint: u64,
    varint_bits: u32,
    bytes: usize,
}

/// Returns the layout of a method's request, unless the method belongs to none of Stela's services.
pub(super) fn layout_of_request(path: &str) -> Option<usize> {
    LAYOUTS.requests.get(path).copied()
}

impl DecodedSize {
    pub(super) fn new(layout: usize) -> Self {
        let open = vec![OpenMessage { layout, end: usize::MAX, last_repeated: 0 }];
        Self { open, position: 0, expected: Expected::Key, varint: 0, varint_bits: 0, bytes: 0 }
    }

    /// Returns the estimate for the bytes so far, which excludes these bytes themselves.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Reads the next bytes of the message. The decoder, not this function, rejects a malformed one.
    pub(super) fn feed(&mut self, mut data: &[u8]) {
        while let Some((byte, rest)) = data.split_first() {
            if let Expected::Opaque(missing) = self.expected {
                let skipped = missing.min(data.len());
                data = &data[skipped..];
                self.position += skipped;
                self.expected = opaque(missing - skipped);
                continue;
            }

            // Everything else is a varint: seven bits per byte, until a byte without the high bit.
            data = rest;
            self.position += 1;
            self.varint |= u64::from(byte & 0x7f).checked_shl(self.varint_bits).unwrap_or(0);
            self.varint_bits = self.varint_bits.saturating_add(7);
            if byte & 0x80 == 0 {
                let value = std::mem::take(&mut self.varint);
                self.varint_bits = 0;
                self.expected = self.after_varint(value);
            }
        }
    }

    /// Interprets a complete varint as a key, a length or a value, and returns what follows it.
    fn after_varint(&mut self, value: u64) -> Expected {
        let length = usize::try_from(value).unwrap_or(usize::MAX);
        match self.expected {
            // A key holds the wire type in its low three bits, and the field number above them.
            Expected::Key => self.after_key(value >> 3, value & 7),
            Expected::Length(Contents::Message(layout)) if self.open.len() <= MAX_DEPTH => {
                let end = self.position.saturating_add(length);
                self.open.push(OpenMessage { layout, end, last_repeated: 0 });
                Expected::Key
            }
            Expected::Length(Contents::Message(_)) => opaque(length),
            Expected::Length(Contents::Flat(factor)) => {
                self.bytes = self.bytes.saturating_add(length.saturating_mul(factor));
                opaque(length)
            }
            Expected::Varint | Expected::Opaque(_) => Expected::Key,
        }
    }

    /// Counts the element that a field's key begins, and returns the form of its payload.
    fn after_key(&mut self, number: u64, wire_type: u64) -> Expected {
        // The key belongs to the innermost message that has not ended before it.
        while self.open.pop_if(|message| message.end < self.position).is_some() {}
        let Some(message) = self.open.last_mut() else { return Expected::Opaque(usize::MAX) };

        let fields = &LAYOUTS.messages[message.layout];
        let field = usize::try_from(number)
            .ok()
            .and_then(|index| fields.get(index))
            .unwrap_or(&UNKNOWN_FIELD);

        if field.element_bytes > 0 {
            let begins_vector = std::mem::replace(&mut message.last_repeated, number) != number;
            let elements = if begins_vector { MIN_VECTOR_ELEMENTS } else { 1 };
            self.bytes = self.bytes.saturating_add(elements * field.element_bytes);
        }

        match wire_type {
            VARINT => Expected::Varint,
            FIXED_64 => Expected::Opaque(8),
            FIXED_32 => Expected::Opaque(4),
            LENGTH_DELIMITED => Expected::Length(field.contents),
            // The start and the end of a group have no payload. Its fields count as those of the message.
            _ => Expected::Key,
        }
    }
}

fn opaque(bytes: usize) -> Expected {
    if bytes == 0 { Expected::Key } else { Expected::Opaque(bytes) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message as _;
    use stela_proto::tablet as pb;

    use super::*;

    fn estimate(method: &str, bytes: &[u8], chunk_bytes: usize) -> usize {
        let layout = layout_of_request(&format!("/stela.tablet.Tablet/{method}")).unwrap();
        let mut size = DecodedSize::new(layout);
        bytes.chunks(chunk_bytes).for_each(|chunk| size.feed(chunk));
        size.bytes()
    }

    #[test]
    fn the_estimate_for_a_put_is_close_to_its_memory_however_it_is_split() {
        let dimensions = vec![pb::Dimension { index: 1, key: "key".into() }];
        let row = pb::Row { time: 1 << 40, dimensions, value: vec![0x0a; 200].into() };
        let bytes = pb::PutRequest { rows: vec![row; 1000], ..Default::default() }.encode_to_vec();
        let decoded = pb::PutRequest::decode(&bytes[..]).unwrap();
        let row_bytes = size_of::<pb::Row>()
            + decoded.rows[0].dimensions.capacity() * size_of::<pb::Dimension>();

        for chunk_bytes in [1, 7, 4096] {
            let estimate = estimate("Put", &bytes, chunk_bytes);
            assert!((1000 * row_bytes..1100 * row_bytes).contains(&estimate), "{estimate}");
        }
    }

    #[test]
    fn empty_elements_count_with_their_size_in_memory() {
        let empty_calls = [0x0a, 0].repeat(1000);
        assert!(estimate("Session", &empty_calls, 64) >= 1000 * size_of::<pb::Call>());

        let leaves =
            pb::Condition { any: vec![pb::Condition::default(); 1000], ..Default::default() };
        let condition = Some(pb::Condition { all: vec![leaves], ..Default::default() });
        let filter = Some(Box::new(pb::RowFilter { condition, columns: 1 }));
        let scan = pb::ScanRequest { filter, ..Default::default() }.encode_to_vec();
        assert!(estimate("Scan", &scan, 64) >= 1000 * size_of::<pb::Condition>());
    }

    #[test]
    fn an_unknown_group_does_not_hide_the_elements_after_it() {
        let group = [0xa3, 0x06, 0x08, 0x01, 0xa4, 0x06];
        let bytes = [&group[..], &[0x22, 0].repeat(1000)].concat();

        assert_eq!(pb::PutRequest::decode(&bytes[..]).unwrap().rows.len(), 1000);
        assert!(estimate("Put", &bytes, 64) >= 1000 * size_of::<pb::Row>());
    }

    proptest! {
        #[test]
        fn any_bytes_have_one_estimate_that_covers_the_decoded_rows(
            bytes in prop::collection::vec(prop_oneof![Just(0x22), 0..8u8, any::<u8>()], 0..200),
        ) {
            let whole = estimate("Put", &bytes, 200);
            prop_assert_eq!(estimate("Put", &bytes, 1), whole);
            let rows = pb::PutRequest::decode(&bytes[..]).map_or(0, |put| put.rows.len());
            prop_assert!(whole >= rows * size_of::<pb::Row>());
        }
    }
}
