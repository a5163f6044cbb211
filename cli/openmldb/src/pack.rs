//! Reads compressed snapshots, which consist of separately compressed 1 MiB blocks called packs.

use std::io::{self, Read};

use flate2::read::ZlibDecoder;

/// The decompressed size of a pack.
pub(crate) const BLOCK_BYTES: usize = 1 << 20;
/// The size of the header of a pack in bytes.
pub const HEADER_BYTES: usize = 64;
/// The header code of zlib compression.
pub const ZLIB: u8 = 1;
/// The header code of Snappy compression.
pub const SNAPPY: u8 = 2;

/// The size limit of a pack, which allows for the growth of incompressible data.
const MAX_PACK_BYTES: usize = BLOCK_BYTES + BLOCK_BYTES / 4;

/// Reads the next pack from a file with `remaining` unread bytes. Returns its contents or a description of its
/// corruption, and its size in the file. At the end of the file, the contents are empty and the size is 0.
///
/// # Errors
/// Fails on an I/O error, or if the length is invalid, so that the next pack cannot be located.
pub(crate) fn read_pack(
    source: &mut impl Read,
    remaining: u64,
) -> io::Result<(Result<Vec<u8>, &'static str>, u64)> {
    let mut header = Vec::new();
    source.take(remaining.min(HEADER_BYTES as u64)).read_to_end(&mut header)?;
    // The header starts with the compressed length in four bytes, followed by the compression code.
    let Some(&[a, b, c, d, kind]) = header.first_chunk() else {
        return Ok((Ok(Vec::new()), 0));
    };
    let len = u32::from_le_bytes([a, b, c, d]) as usize;
    if len == 0 || len > MAX_PACK_BYTES {
        return Err(io::Error::other("a pack whose length is not valid"));
    }

    // The length locates the next pack, so corrupt contents do not end the file.
    let mut packed = Vec::new();
    source.take((remaining - header.len() as u64).min(len as u64)).read_to_end(&mut packed)?;
    let unpacked = if packed.len() < len {
        Err("a truncated pack")
    } else {
        decompress(kind, &packed).ok_or("a corrupt pack")
    };
    Ok((unpacked, (header.len() + packed.len()) as u64))
}

fn decompress(kind: u8, packed: &[u8]) -> Option<Vec<u8>> {
    let mut block = Vec::new();
    match kind {
        ZLIB => {
            block.reserve_exact(BLOCK_BYTES);
            // Reading one extra byte detects an oversized block without decompressing all of it.
            ZlibDecoder::new(packed).take(BLOCK_BYTES as u64 + 1).read_to_end(&mut block).ok()?;
        }
        SNAPPY if snap::raw::decompress_len(packed).ok()? == BLOCK_BYTES => {
            block = snap::raw::Decoder::new().decompress_vec(packed).ok()?;
        }
        _ => {}
    }
    (block.len() == BLOCK_BYTES).then_some(block)
}
