//! Formats quantities.

use stela_query::zones::local_time;

/// Formats a byte count with three decimals and a binary unit: `498.000`, `8.646 K`.
pub(super) fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["", " K", " M", " G", " T", " P", " E"];

    let mut value = bytes as f64;
    let mut rest = bytes >> 10;
    let mut unit = 0;
    while rest > 0 && unit < UNITS.len() - 1 {
        value /= 1024.0;
        rest >>= 10;
        unit += 1;
    }
    format!("{value:.3}{}", UNITS[unit])
}

/// Like [`bytes`], but a count below 1 KiB has a unit too: `498 B`.
pub(super) fn size(count: u64) -> String {
    if count < 1024 { format!("{count} B") } else { bytes(count) }
}

/// Formats a Unix time in the local time zone.
pub(super) fn local_timestamp(seconds: u64) -> String {
    let time =
        i64::try_from(seconds).ok().and_then(|seconds| local_time(seconds.checked_mul(1000)?));
    time.map(|time| time.format("%Y%m%d%H%M%S").to_string()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documented_examples() {
        for (n, text) in [
            (0, "0.000"),
            (498, "498.000"),
            (1023, "1023.000"),
            (1024, "1.000 K"),
            (8854, "8.646 K"),
        ] {
            assert_eq!(bytes(n), text);
        }
        assert_eq!([0, 1023, 1024].map(size), ["0 B", "1023 B", "1.000 K"]);
        assert_eq!(bytes(5 << 30), "5.000 G");
        assert_eq!(bytes(u64::MAX), "16.000 E");
    }

    #[test]
    fn timestamp_has_fourteen_digits() {
        let text = local_timestamp(1_535_099_596);
        assert_eq!((text.len(), &text[..6]), (14, "201808"));
        assert!(text.bytes().all(|b| b.is_ascii_digit()));
    }
}
