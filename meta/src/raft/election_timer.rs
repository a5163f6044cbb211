//! Decides how long a nameserver waits for its leader before it may stand for election (O23).
//!
//! On a starved machine, heartbeats arrive late although the leader is alive, and an election only adds to the load.
//! The timeout therefore grows with the recent delays: late heartbeats, and stalls of this process. A leader that has
//! died causes neither, so repeated failovers stay fast. All late heartbeats of one term count as a single delay, so a
//! leader that is the only one to be starved is replaced.
//!
//! This module is pure: the time is an input.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The interval at which [`ElectionTimer::tick`] is due.
pub(super) const TICK_INTERVAL: Duration = Duration::from_millis(50);
/// Shorter delays occur on any machine, and are ignored.
const MIN_DELAY: Duration = Duration::from_millis(150);
/// How long a delay is remembered.
const DELAY_RETENTION: Duration = Duration::from_secs(60);
/// The timeout is this many times the second longest recent delay, so that a single pause does not raise it.
const DELAY_FACTOR: u32 = 8;
/// The longest timeout.
const MAX_TIMEOUT: Duration = Duration::from_secs(5);

/// The time for which a nameserver has been running without a leader, and the recent delays.
#[derive(Debug)]
pub(super) struct ElectionTimer {
    /// The timeout without delays. It must be shorter than openraft's own, which then applies.
    min_timeout: Duration,
    heartbeat_interval: Duration,
    last_tick: Instant,
    /// The term and the arrival time of the leader's last message.
    last_message: Option<(u64, Instant)>,
    /// The term as of the last tick.
    term: u64,
    /// The time since the last message or change of the term, excluding the stalls of this process.
    silence: Duration,
    /// The recent delays, oldest first.
    delays: VecDeque<Delay>,
}

#[derive(Clone, Copy, Debug)]
struct Delay {
    ended: Instant,
    length: Duration,
    /// The term of a late heartbeat, or `None` for a stall of this process.
    term: Option<u64>,
}

impl ElectionTimer {
    pub(super) fn new(min_timeout: Duration, heartbeat_interval: Duration, now: Instant) -> Self {
        Self {
            min_timeout,
            heartbeat_interval,
            last_tick: now,
            last_message: None,
            term: 0,
            silence: min_timeout,
            delays: VecDeque::new(),
        }
    }

    /// Records a message from the leader of `term`.
    pub(super) fn on_leader_message(&mut self, term: u64, now: Instant) {
        if let Some((previous_term, previous_at)) = self.last_message.replace((term, now))
            && previous_term == term
        {
            let length = now.duration_since(previous_at).saturating_sub(self.heartbeat_interval);
            self.record_delay(Delay { ended: now, length, term: Some(term) });
        }
        self.silence = Duration::ZERO;
    }

    /// Advances the time. Returns whether the nameserver may stand for election.
    pub(super) fn tick(&mut self, term: u64, is_leader: bool, now: Instant) -> bool {
        let elapsed = now.duration_since(self.last_tick);
        self.last_tick = now;
        let length = elapsed.saturating_sub(TICK_INTERVAL);
        self.record_delay(Delay { ended: now, length, term: None });
        self.delays.retain(|delay| now.duration_since(delay.ended) < DELAY_RETENTION);

        // On a starved machine, an election that has just begun needs as much time as a heartbeat does.
        let timeout = self.timeout();
        let is_new_term = self.term != term;
        self.term = term;
        if is_leader || (is_new_term && timeout > self.min_timeout) {
            self.silence = Duration::ZERO;
        } else {
            // The cap keeps a stall of this process from counting as silence of the leader.
            self.silence += elapsed.min(2 * TICK_INTERVAL);
        }
        self.silence >= timeout
    }

    /// Records a delay that has just ended. A stall also delays a heartbeat, so overlapping delays count once.
    fn record_delay(&mut self, delay: Delay) {
        if delay.length < MIN_DELAY {
            return;
        }

        match self.delays.back_mut() {
            // The new delay began before the last one ended. If either is a stall, the merged delay is one too.
            Some(last) if delay.ended.duration_since(last.ended) < delay.length => {
                last.length = last.length.max(delay.length);
                last.term = last.term.and(delay.term);
            }
            _ => self.delays.push_back(delay),
        }
    }

    /// Derives the timeout from the second longest recent delay. The late heartbeats of one term count once.
    fn timeout(&self) -> Duration {
        let mut delays = Vec::from(self.delays.clone());
        delays.sort_unstable_by_key(|delay| Reverse(delay.length));
        delays.dedup_by(|next, longer| next.term.is_some() && next.term == longer.term);

        let second_longest = delays.get(1).map_or(Duration::ZERO, |delay| delay.length);
        (second_longest * DELAY_FACTOR).min(MAX_TIMEOUT).max(self.min_timeout)
    }
}

#[cfg(test)]
mod tests {
    use stela_common::clock::ms;

    use super::*;

    /// A follower with the default timing.
    struct Follower {
        timer: ElectionTimer,
        term: u64,
        now: Instant,
    }

    impl Follower {
        fn new() -> Self {
            let now = Instant::now();
            let mut follower =
                Self { timer: ElectionTimer::new(ms(275), ms(150), now), term: 1, now };
            follower.follow(ms(1000), ms(150));
            follower
        }

        fn tick_after(&mut self, delay: Duration) -> bool {
            self.now += delay;
            self.timer.tick(self.term, false, self.now)
        }

        /// Runs for at least `length` while the leader's heartbeats arrive at intervals of `gap`.
        fn follow(&mut self, length: Duration, gap: Duration) {
            let until = self.now + length;
            while self.now < until {
                for _ in 0..gap.as_millis() / TICK_INTERVAL.as_millis() {
                    self.tick_after(TICK_INTERVAL);
                }
                self.timer.on_leader_message(self.term, self.now);
            }
        }

        /// Returns how long the follower waits once its leader is silent.
        fn wait(&mut self) -> Duration {
            let started = self.now;
            while !self.tick_after(TICK_INTERVAL) {}
            self.now - started
        }
    }

    #[test]
    fn failovers_stay_fast_however_often_leaders_die() {
        let mut follower = Follower::new();
        for _ in 0..10 {
            assert_eq!(follower.wait(), ms(300));
            follower.term += 1;
            follower.follow(ms(1000), ms(150));
        }
    }

    #[test]
    fn a_single_stall_neither_starts_an_election_nor_raises_the_timeout() {
        let mut follower = Follower::new();
        assert!(!follower.tick_after(ms(5000)));

        follower.timer.on_leader_message(1, follower.now);
        assert_eq!(follower.wait(), ms(300));
    }

    #[test]
    fn late_heartbeats_raise_the_timeout_for_a_minute_if_an_election_has_not_helped() {
        let mut follower = Follower::new();
        follower.follow(ms(5000), ms(500));
        assert_eq!(follower.wait(), ms(300));

        follower.term += 1;
        follower.follow(ms(5000), ms(500));
        assert_eq!(follower.wait(), ms(2800));

        follower.term += 1;
        follower.follow(DELAY_RETENTION, ms(150));
        assert_eq!(follower.wait(), ms(300));
    }

    #[test]
    fn repeated_stalls_also_slow_down_further_attempts() {
        let mut follower = Follower::new();
        follower.tick_after(ms(1000));
        follower.tick_after(ms(1000));
        assert!(follower.wait() > MAX_TIMEOUT - ms(300));

        follower.term += 1;
        assert!(follower.wait() >= MAX_TIMEOUT);
    }
}
