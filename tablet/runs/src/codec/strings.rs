//! Byte strings that are stored inside a block, compressed together if that saves space.
//!
//! ```text
//! strings:  packed lengths | compressed length (varint), or 0 | the zstd frame, or the bytes themselves
//! ```

use std::cell::RefCell;
use std::io;

use zstd::bulk::{Compressor, Decompressor};

use super::input::{Input, put_varint};
use super::packed::{Packed, put_packed};

const COMPRESSION_LEVEL: i32 = 1;
/// Fewer bytes than this are not worth compressing.
const MIN_COMPRESSED_BYTES: usize = 64;
/// Compression must save at least one in this many bytes, because it makes every read slower.
const MIN_SAVED_SHARE: usize = 16;
/// An upper bound on the strings of one column of a block, which holds at least one row of any permitted size.
const MAX_TOTAL_BYTES: usize = 2 * stela_types::schema::limits::REQUEST;

thread_local! {
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Encodes strings. It keeps its buffers between calls.
pub(crate) struct StringEncoder {
    compressor: Compressor<'static>,
    lengths: Vec<u64>,
    bytes: Vec<u8>,
    compressed: Vec<u8>,
}

/// What a [`StringEncoder`] has stored.
#[derive(Clone, Copy, Default)]
pub(crate) struct StoredStrings {
    /// The uncompressed size.
    pub(crate) bytes: usize,
    pub(crate) is_compressed: bool,
}

impl StringEncoder {
    pub(crate) fn new() -> io::Result<Self> {
        let compressor = Compressor::new(COMPRESSION_LEVEL)?;
        Ok(Self { compressor, lengths: Vec::new(), bytes: Vec::new(), compressed: Vec::new() })
    }

    pub(crate) fn put<'a>(
        &mut self,
        out: &mut Vec<u8>,
        strings: impl Iterator<Item = &'a [u8]>,
    ) -> io::Result<StoredStrings> {
        let Self { compressor, lengths, bytes, compressed } = self;
        lengths.clear();
        bytes.clear();
        for string in strings {
            lengths.push(string.len() as u64);
            bytes.extend_from_slice(string);
        }
        put_packed(out, lengths);

        let mut is_compressed = false;
        if bytes.len() >= MIN_COMPRESSED_BYTES {
            compressed.clear();
            compressed.reserve(zstd::zstd_safe::compress_bound(bytes.len()));
            let len = compressor.compress_to_buffer(bytes, compressed)?;
            is_compressed = len <= bytes.len() - bytes.len() / MIN_SAVED_SHARE;
        }

        // A compressed length of 0 marks uncompressed bytes.
        put_varint(out, if is_compressed { compressed.len() as u64 } else { 0 });
        out.extend_from_slice(if is_compressed { compressed } else { bytes });
        Ok(StoredStrings { bytes: bytes.len(), is_compressed })
    }
}

/// Decoded strings.
#[derive(Default)]
pub(crate) struct Strings<'a> {
    ends: Vec<usize>,
    /// The bytes in the block, or `None` if they are in `decompressed`.
    stored: Option<&'a [u8]>,
    decompressed: Vec<u8>,
}

impl<'a> Strings<'a> {
    /// Replaces the content with `count` strings from `input`.
    pub(crate) fn read(&mut self, input: &mut Input<'a>, count: usize) -> Option<()> {
        let lengths = Packed::read(input, count)?;
        let mut total = 0usize;
        self.ends.clear();
        self.ends.extend((0..count).map(|index| {
            total = total.saturating_add(lengths.get(index) as usize);
            total
        }));

        // The limit keeps malformed lengths from exhausting the memory.
        if total > MAX_TOTAL_BYTES {
            return None;
        }

        let compressed_len = input.size()?;
        if compressed_len == 0 {
            self.stored = Some(input.take(total)?);
            return Some(());
        }

        let frame = input.take(compressed_len)?;
        self.stored = None;
        self.decompressed.clear();
        self.decompressed.reserve(total);
        let len = DECOMPRESSOR
            .with_borrow_mut(|zstd| zstd.decompress_to_buffer(frame, &mut self.decompressed));
        (len.ok()? == total).then_some(())
    }

    #[inline]
    pub(crate) fn get(&self, index: usize) -> Option<&[u8]> {
        let end = *self.ends.get(index)?;
        let start = index.checked_sub(1).map_or(0, |before| self.ends[before]);
        self.stored.unwrap_or(&self.decompressed).get(start..end)
    }
}
