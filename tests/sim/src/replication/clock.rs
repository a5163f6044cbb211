//! Simulated time, and the per-machine clocks, each of which has its own offset and rate.
//!
//! The rates of any two clocks differ by less than 5 %, which is the drift that leases must tolerate (R38).

use stela_common::clock::Millis;

use crate::random::Random;

/// A point in simulated time, in microseconds since the start of the execution.
pub type SimTime = u64;

/// One millisecond in units of simulated time.
pub const MS: u64 = 1000;

/// The clock of one machine.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// The clock's reading at `since`, in microseconds.
    base_micros: u64,
    since: SimTime,
    /// The clock's rate relative to simulated time, in parts per million.
    rate_ppm: u64,
}

impl Clock {
    /// Creates a clock with a random offset and rate.
    pub fn random(random: &mut Random) -> Self {
        Self {
            base_micros: random.between(10_000, 100_000) * MS,
            since: 0,
            rate_ppm: random_rate(random),
        }
    }

    /// Returns the clock's reading at the simulated time `now`.
    pub fn at(self, now: SimTime) -> Millis {
        Millis(self.micros_at(now) / MS)
    }

    /// Switches to a new random rate without a jump in the reading.
    pub fn drift(&mut self, now: SimTime, random: &mut Random) {
        *self =
            Self { base_micros: self.micros_at(now), since: now, rate_ppm: random_rate(random) };
    }

    fn micros_at(self, now: SimTime) -> u64 {
        self.base_micros + (now - self.since) * self.rate_ppm / 1_000_000
    }
}

fn random_rate(random: &mut Random) -> u64 {
    1_000_000 - 24_000 + random.below(48_001)
}

#[cfg(test)]
mod tests {
    use stela_common::clock::ms;

    use super::*;

    #[test]
    fn a_permit_ends_at_its_holder_before_it_ends_at_its_grantor() {
        let slow = Clock { base_micros: 0, since: 0, rate_ppm: 976_000 };
        let fast = Clock { base_micros: 0, since: 0, rate_ppm: 1_024_000 };
        let asked = slow.at(0);
        let granted = fast.at(0);
        let expiry_at_grantor =
            (0..1_000_000).step_by(100).find(|t| fast.at(*t).since(granted) >= ms(330)).unwrap();
        assert!(slow.at(expiry_at_grantor).since(asked) >= ms(300));
    }
}
