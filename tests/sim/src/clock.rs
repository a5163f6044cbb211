//! The simulation's own clock, in microseconds, and one clock for each machine, with its own offset and rate.
//!
//! The rates of any two machines differ by less than 5 % (R38).

use stela_common::clock::Millis;

use super::random::Random;

/// A time of the simulation, in microseconds.
pub type Moment = u64;

/// One millisecond.
pub const MS: u64 = 1000;

/// The clock of one machine.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// The time that it showed at `since`, in microseconds.
    shown: u64,
    since: Moment,
    /// Its rate, in millionths.
    rate: u64,
}

impl Clock {
    /// A clock with a random offset and rate.
    pub fn draw(random: &mut Random) -> Self {
        Self { shown: random.between(10_000, 100_000) * MS, since: 0, rate: draw_rate(random) }
    }

    /// The time that it shows.
    pub fn at(self, now: Moment) -> Millis {
        Millis(self.shows(now) / MS)
    }

    /// Changes its rate from now on.
    pub fn drift(&mut self, now: Moment, random: &mut Random) {
        *self = Self { shown: self.shows(now), since: now, rate: draw_rate(random) };
    }

    fn shows(self, now: Moment) -> u64 {
        self.shown + (now - self.since) * self.rate / 1_000_000
    }
}

fn draw_rate(random: &mut Random) -> u64 {
    1_000_000 - 24_000 + random.below(48_001)
}

#[cfg(test)]
mod tests {
    use stela_common::clock::ms;

    use super::*;

    #[test]
    fn a_permit_ends_at_its_holder_before_it_ends_at_its_grantor() {
        let slow = Clock { shown: 0, since: 0, rate: 976_000 };
        let fast = Clock { shown: 0, since: 0, rate: 1_024_000 };
        let asked = slow.at(0);
        let granted = fast.at(0);
        let over_at_grantor =
            (0..1_000_000).step_by(100).find(|t| fast.at(*t).since(granted) >= ms(330)).unwrap();
        assert!(slow.at(over_at_grantor).since(asked) >= ms(300));
    }
}
