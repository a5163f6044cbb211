//! Measures the skew between the clocks of two clusters. Watermarks are on the primary's clock, so a standby needs the
//! skew to know its lag (X8).

/// Clocks that differ by no more than this many milliseconds count as synchronized.
pub const SKEW_TOLERANCE_MS: u64 = 1000;

/// Returns how far the other clock is ahead, given its time in a reply and the local times of the request and the
/// reply, all in milliseconds. The result is the upper bound, so that a lag is not understated. It is `None` if the
/// reply has no time, or took too long to tell.
#[must_use]
pub fn skew_ms(sent_ms: u64, remote_ms: u64, received_ms: u64) -> Option<i64> {
    if remote_ms == 0 || received_ms.checked_sub(sent_ms)? > SKEW_TOLERANCE_MS {
        return None;
    }
    let skew_ms = i64::try_from(i128::from(remote_ms) - i128::from(sent_ms)).ok()?;
    Some(if skew_ms.unsigned_abs() <= SKEW_TOLERANCE_MS { 0 } else { skew_ms })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_is_not_taken_for_skew() {
        assert_eq!(skew_ms(50_000, 50_300, 50_600), Some(0));
        assert_eq!(skew_ms(50_000, 70_000, 50_600), Some(20_000));
        assert_eq!(skew_ms(50_000, 30_000, 50_600), Some(-20_000));
        assert_eq!(skew_ms(50_000, 70_000, 70_100), None);
        assert_eq!(skew_ms(50_000, 0, 50_600), None);
    }
}
