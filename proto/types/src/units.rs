//! Formats quantities for messages.

/// Formats a duration in the largest unit that fits, rounded down: `600ms`, `6s`, `1m`, `6h`, `5d`.
#[must_use]
pub fn age(ms: u64) -> String {
    let mut value = ms;
    let mut unit = "ms";
    for (size, larger) in [(1000, "s"), (60, "m"), (60, "h"), (24, "d")] {
        if value / size == 0 {
            break;
        }
        value /= size;
        unit = larger;
    }
    format!("{value}{unit}")
}

/// Formats a number of bytes with a binary unit and up to two decimals, such as `1.5 GiB`.
#[must_use]
pub fn size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];

    let exponent = bytes.checked_ilog2().unwrap_or(0) / 10;
    let value = bytes as f64 / (1_u64 << (10 * exponent)) as f64;
    let digits = format!("{value:.2}");
    let digits = digits.trim_end_matches('0').trim_end_matches('.');
    format!("{digits} {}", UNITS[exponent as usize])
}

/// Formats a count with thousands separators: 1,234,567.
#[must_use]
pub fn count(n: u64) -> String {
    let digits = n.to_string();
    let mut text = String::new();
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_are_rounded_down() {
        let ages = [0, 600, 6005, 60_000, 25_199_999, 5 * 86_400_000];
        assert_eq!(ages.map(age), ["0ms", "600ms", "6s", "1m", "6h", "5d"]);
    }

    #[test]
    fn sizes_have_binary_units() {
        let sizes = [0, 1000, 1536, 10 << 30, u64::MAX];
        assert_eq!(sizes.map(size), ["0 B", "1000 B", "1.5 KiB", "10 GiB", "16 EiB"]);
    }
}
