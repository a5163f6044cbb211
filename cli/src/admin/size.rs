//! Parses and formats sizes with units, such as `10GiB`.

use anyhow::{Context as _, Result};
use byte_unit::Byte;
pub(super) use stela_types::units::size as format;

use crate::print::Cell;

/// Parses a number of bytes with an optional decimal or binary unit.
pub(super) fn parse(text: &str) -> Result<u64> {
    let size = Byte::parse_str(text, true).ok().and_then(Byte::as_u64_checked);
    size.context("it must be a size below 16EiB, such as 1000, 500MB or 10GiB")
}

/// Returns a cell that shows the size with a unit, and holds the number of bytes in JSON.
pub(super) fn cell(bytes: u64) -> Cell {
    Cell { text: format(bytes), json: bytes.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_decimal_or_binary_units() {
        for (text, bytes) in
            [("1000", 1000), ("10GiB", 10 << 30), ("500mb", 500_000_000), ("1.5 KiB", 1536)]
        {
            assert_eq!(parse(text).unwrap(), bytes, "{text}");
        }
        for text in ["", "GiB", "-1", "10 parsecs", "16EiB"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
