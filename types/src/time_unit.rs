//! Recognizes times that were meant in another unit than ms.

use std::ops::RangeInclusive;

/// The last moments that languages have. As the end of a range they mean that it has none.
const LAST: [RangeInclusive<u64>; 6] = [
    // The year 9999 ends, in any time zone: Python and others.
    253_402_200_000_000..=253_402_387_200_000,
    // Chrono's last date, JavaScript's, and its greatest safe integer.
    8_210_266_876_799_999..=8_210_266_876_799_999,
    8_640_000_000_000_000..=8_640_000_000_000_000,
    9_007_199_254_740_991..=9_007_199_254_740_991,
    // The greatest integers of 64 bits.
    i64::MAX.cast_unsigned()..=i64::MAX.cast_unsigned(),
    u64::MAX..=u64::MAX,
];

/// The unit in which the time of a row seems to be; `None`: it is in ms.
#[must_use]
pub fn of_row(time: u64) -> Option<&'static str> {
    match time {
        1_000_000_000..10_000_000_000 => Some("seconds"),
        100_000_000_000_000..100_000_000_000_000_000 => Some("microseconds"),
        100_000_000_000_000_000.. => Some("nanoseconds"),
        _ => None,
    }
}

/// The same for a time that others are compared with.
#[must_use]
pub fn of_bound(time: u64) -> Option<&'static str> {
    of_row(time).filter(|_| !LAST.iter().any(|last| last.contains(&time)))
}
