//! Compressed snapshots: blocks of a mebibyte, each packed on its own.

use std::io::{self, Read};

use flate2::read::ZlibDecoder;

/// What each pack holds.
pub(crate) const BLOCK: usize = 1 << 20;
/// The size of the header of a pack in bytes.
pub const HEADER: usize = 64;
/// The header code of zlib compression.
pub const ZLIB: u8 = 1;
/// The header code of Snappy compression.
pub const SNAPPY: u8 = 2;

/// The longest pack: data that cannot be compressed grow a little.
const LONGEST: usize = BLOCK + BLOCK / 4;

/// The next pack of a file that has `left` more bytes: what it holds, or what is wrong with it, and its length. Both
/// are empty at the end.
///
/// # Errors
/// It cannot be read, or does not tell where the next one begins.
pub(crate) fn read(
    source: &mut impl Read,
    left: u64,
) -> io::Result<(Result<Vec<u8>, &'static str>, u64)> {
    let (mut header, mut packed) = (Vec::new(), Vec::new());
    source.take(left.min(HEADER as u64)).read_to_end(&mut header)?;
    let Some(&[a, b, c, d, kind]) = header.first_chunk() else {
        return Ok((Ok(Vec::new()), 0));
    };
    let len = u32::from_le_bytes([a, b, c, d]) as usize;
    if len == 0 || len > LONGEST {
        return Err(io::Error::other("a pack whose length is not valid"));
    }
    source.take((left - header.len() as u64).min(len as u64)).read_to_end(&mut packed)?;
    let unpacked = if packed.len() < len {
        Err("a pack that is cut off")
    } else {
        unpack(kind, &packed).ok_or("a damaged pack")
    };
    Ok((unpacked, (header.len() + packed.len()) as u64))
}

fn unpack(kind: u8, packed: &[u8]) -> Option<Vec<u8>> {
    let mut block = Vec::new();
    match kind {
        ZLIB => {
            block.reserve_exact(BLOCK);
            ZlibDecoder::new(packed).take(BLOCK as u64 + 1).read_to_end(&mut block).ok()?;
        }
        SNAPPY if snap::raw::decompress_len(packed).ok()? == BLOCK => {
            block = snap::raw::Decoder::new().decompress_vec(packed).ok()?;
        }
        _ => {}
    }
    (block.len() == BLOCK).then_some(block)
}
