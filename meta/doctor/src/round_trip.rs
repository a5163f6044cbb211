//! The timing that a round trip between nameservers requires.

/// The maximum configurable round-trip time between nameservers, in ms. At this setting an election starts 3.4 to 4.5 s
/// after the last heartbeat.
pub const LONGEST_ROUND_TRIP_MS: u64 = 300;
/// Recommended round-trip settings are rounded up to a multiple of this value.
const ROUND_TRIP_STEP_MS: u64 = 10;

/// Returns the message deadline that a round-trip time requires, including a margin for jitter.
#[must_use]
pub fn required_deadline_ms(round_trip_ms: u64) -> u64 {
    round_trip_ms * 3 / 2
}

/// Returns advice for an operator whose message deadline is too short for this round-trip time.
#[must_use]
pub fn round_trip_remedy(round_trip_ms: u64) -> String {
    let rounded_ms = (round_trip_ms / ROUND_TRIP_STEP_MS + 1) * ROUND_TRIP_STEP_MS;
    if rounded_ms <= LONGEST_ROUND_TRIP_MS + ROUND_TRIP_STEP_MS {
        let setting_ms = rounded_ms.min(LONGEST_ROUND_TRIP_MS);
        format!("start every nameserver with --nameserver_round_trip_ms={setting_ms}")
    } else {
        format!(
            "move the nameservers closer together, because --nameserver_round_trip_ms allows at most {LONGEST_ROUND_TRIP_MS} ms"
        )
    }
}
