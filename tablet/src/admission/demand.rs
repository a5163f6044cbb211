//! Measures the rate at which a database tries to write, by which the nameserver divides its quota among the tablets.

use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(1);

/// The average rate over the current and the previous interval.
#[derive(Debug)]
pub(super) struct DemandMeter {
    interval_start: Instant,
    current_bytes: u64,
    previous_bytes: u64,
}

impl DemandMeter {
    pub(super) fn new(now: Instant) -> Self {
        Self { interval_start: now, current_bytes: 0, previous_bytes: 0 }
    }

    pub(super) fn add(&mut self, bytes: usize, now: Instant) {
        self.advance(now);
        self.current_bytes += bytes as u64;
    }

    pub(super) fn bytes_per_second(&mut self, now: Instant) -> u64 {
        self.advance(now);
        let span = INTERVAL + now.duration_since(self.interval_start);
        ((self.previous_bytes + self.current_bytes) as f64 / span.as_secs_f64()).ceil() as u64
    }

    /// Moves to the interval that contains `now`, and forgets all but the one before it.
    fn advance(&mut self, now: Instant) {
        let elapsed = now.duration_since(self.interval_start);
        if elapsed >= INTERVAL * 2 {
            *self = Self::new(now);
        } else if elapsed >= INTERVAL {
            self.interval_start += INTERVAL;
            self.previous_bytes = std::mem::take(&mut self.current_bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use stela_common::clock::ms;

    use super::*;

    #[test]
    fn the_demand_follows_the_rate_and_ends_with_the_writes() {
        let start = Instant::now();
        let mut meter = DemandMeter::new(start);
        (0..55).for_each(|tenth| meter.add(100, start + ms(tenth * 100)));
        assert_eq!(meter.bytes_per_second(start + ms(5500)), 1000);
        assert_eq!(meter.bytes_per_second(start + ms(7000)), 0);
    }
}
