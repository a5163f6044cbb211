//! CRC-32C of records and values, most of which are short.
//!
//! The `crc32c` crate first advances byte by byte to an aligned address, and then chooses among three code paths. For a
//! 30-byte value, this overhead is several times the cost of the checksum itself.
#![allow(unsafe_code)]

/// Returns the CRC-32C of `bytes`.
#[inline]
#[must_use]
pub fn checksum(bytes: &[u8]) -> u32 {
    append(0, bytes)
}

/// Extends the checksum `previous_crc` with `bytes`.
#[inline]
pub(super) fn append(previous_crc: u32, bytes: &[u8]) -> u32 {
    // The bits in which a checksum differs from 0 are the checksum itself.
    mismatched_bits(previous_crc, std::iter::once((bytes, 0)))
}

/// Returns whether each value has the checksum that it is paired with. For short values, this is faster than a call of
/// [`checksum`] for each.
#[inline]
#[must_use]
pub fn checksums_match<'a>(values: impl Iterator<Item = (&'a [u8], u32)>) -> bool {
    mismatched_bits(0, values) == 0
}

/// Extends `seed` with each value separately, and returns the bits in which any result differs from the expected one.
#[inline]
fn mismatched_bits<'a>(seed: u32, values: impl Iterator<Item = (&'a [u8], u32)>) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if std::arch::is_x86_feature_detected!("sse4.2") {
        // SAFETY: the CPU supports SSE 4.2, as checked above.
        return unsafe { mismatched_bits_sse(seed, values) };
    }
    values.fold(0, |bits, (value, expected)| bits | (crc32c::crc32c_append(seed, value) ^ expected))
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2")]
fn mismatched_bits_sse<'a>(seed: u32, values: impl Iterator<Item = (&'a [u8], u32)>) -> u32 {
    let mut bits = 0;
    for (value, expected) in values {
        // The `crc32c` crate is faster for long inputs, which it processes in three parallel lanes.
        let crc = if value.len() < 768 {
            append_short(seed, value)
        } else {
            crc32c::crc32c_append(seed, value)
        };
        bits |= crc ^ expected;
    }
    bits
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2")]
#[inline]
fn append_short(previous_crc: u32, bytes: &[u8]) -> u32 {
    use std::arch::x86_64::{_mm_crc32_u8, _mm_crc32_u16, _mm_crc32_u32, _mm_crc32_u64};

    let (words, mut rest) = bytes.as_chunks();
    let mut wide = u64::from(!previous_crc);
    for word in words {
        wide = _mm_crc32_u64(wide, u64::from_le_bytes(*word));
    }

    // At most seven bytes remain.
    let mut crc = wide as u32;
    if let [a, b, c, d, ref tail @ ..] = *rest {
        crc = _mm_crc32_u32(crc, u32::from_le_bytes([a, b, c, d]));
        rest = tail;
    }
    if let [a, b, ref tail @ ..] = *rest {
        crc = _mm_crc32_u16(crc, u16::from_le_bytes([a, b]));
        rest = tail;
    }
    !rest.first().map_or(crc, |byte| _mm_crc32_u8(crc, *byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_errors_in_a_batch_do_not_cancel_out() {
        let good = (&b"123456789"[..], 0xe306_9283);
        let bad = (&b"123456780"[..], 0xe306_9283);

        assert!(checksums_match([good, good].into_iter()));
        assert!(!checksums_match([bad, bad, good].into_iter()));
    }

    #[test]
    fn matches_crc32c_crate_at_every_length_and_alignment() {
        assert_eq!(checksum(b"123456789"), 0xe306_9283);
        let bytes: Vec<u8> = (0..1000u32).map(|n| (n * n / 7) as u8).collect();
        for (start, end) in (0..9).flat_map(|start| (start..1000).map(move |end| (start, end))) {
            let some = &bytes[start..end];
            let before = crc32c::crc32c(&bytes[..start]);
            assert_eq!(append(before, some), crc32c::crc32c(&bytes[..end]), "{start}..{end}");
        }
    }
}
