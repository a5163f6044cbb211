//! Varints, and a cursor over encoded bytes.

use stela_types::varint;

/// Appends a varint of up to 64 bits.
pub(crate) fn put_varint(out: &mut Vec<u8>, number: u64) {
    varint::write(out, number);
}

/// Appends a signed number as a zigzag-encoded varint.
pub(crate) fn put_signed(out: &mut Vec<u8>, number: i64) {
    varint::write_signed(out, number);
}

/// Like [`put_signed`], for a number of up to 128 bits.
pub(crate) fn put_wide(out: &mut Vec<u8>, number: i128) {
    varint::write(out, ((number << 1) ^ (number >> 127)).cast_unsigned());
}

/// The bytes that remain to be decoded.
#[derive(Clone, Copy)]
pub(crate) struct Input<'a>(pub(crate) &'a [u8]);

impl<'a> Input<'a> {
    #[inline]
    pub(crate) fn byte(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }

    #[inline]
    pub(crate) fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    #[inline]
    pub(crate) fn varint(&mut self) -> Option<u64> {
        varint::read(&mut self.0)
    }

    /// Reads a number that [`put_wide`] has written.
    pub(crate) fn wide(&mut self) -> Option<i128> {
        let mut number = 0u128;
        for shift in (0..u128::BITS).step_by(7) {
            let byte = self.byte()?;
            number |= u128::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some((number >> 1).cast_signed() ^ -(number & 1).cast_signed());
            }
        }
        None
    }

    /// Reads a varint that is a length, a count or an offset.
    #[inline]
    pub(crate) fn size(&mut self) -> Option<usize> {
        self.varint()?.try_into().ok()
    }

    #[inline]
    pub(crate) fn signed(&mut self) -> Option<i64> {
        varint::read_signed(&mut self.0)
    }
}
