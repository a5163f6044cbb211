//! Measures how long requests wait for each server of the partitions that a tablet leads, including the tablet itself,
//! and decides which servers are slow (R7b).
//!
//! A server's *lag* is the time for which it has owed something that another replica has already delivered: an entry on
//! its disk or, for a follower, a read permit. A follower's network round trip does not count. The leader also lags
//! while its own process is stalled. Such a stall does not count against the followers, because their lag is measured on
//! a clock that advances by at most one interval per tick.
//!
//! A server is *late* while its lag is twice its limit. The limit is `--slow-follower-ms`, but it rises while the other
//! side lags too: on an overloaded machine every server stalls in turn, and removing one of them would not help.
//!
//! Being late once costs a follower nothing after it has caught up. A server that is late again and again, or whose
//! entries lag by more than the limit on average, collects a [`penalty`] and becomes *slow*. For example, a follower
//! that pauses for 0.7 s in every 2 s leaves the in-sync sets 0.1 s into each of its first two pauses, and returns after
//! each. After the third it is slow, and stays out until it has not paused for 10 s.

mod penalty;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use stela_types::clock::{Millis, ms};
use stela_types::ids::{Incarnation, Offset, PartitionKey, TabletId};

use self::penalty::{Offense, Penalty};
use crate::message::{Standing, Timing};
use crate::mutations::Mutations;

/// Each sample replaces this fraction (1/n) of a moving average.
const SMOOTHING_DIVISOR: u32 = 8;
/// A late server lags at least this many times as much as the other side has lately.
const SLOWDOWN_FACTOR: u32 = 3;

/// A server whose lag is measured.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Server {
    /// The tablet that measures.
    Leader,
    /// One of its followers.
    Follower(TabletId),
}

/// What a tablet reports about a server, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Verdict {
    /// The follower is connected and not slow.
    Steady,
    /// The server is slow because it keeps stalling or losing packets.
    Flapping,
    /// The server is slow although it responds, and its entries lag by this much on average.
    SlowDisk(Duration),
}

/// The lag of a tablet and of its followers.
#[derive(Clone, Debug, Default)]
pub struct Lags {
    /// The time for which this process had been running at the last tick. Lag is measured on this clock.
    clock: Duration,
    /// The time and the interval of the last tick.
    last_tick: Option<(Millis, Duration)>,
    /// The end of this process's last long stall.
    running_since: Millis,
    period_started: Millis,
    own: ServerLag,
    followers: BTreeMap<TabletId, FollowerLag>,
}

#[derive(Clone, Debug, Default)]
struct FollowerLag {
    incarnation: Incarnation,
    /// The recent minimum of the round-trip time on the open connection.
    round_trip: Option<Duration>,
    /// When the last permit on the open connection arrived.
    granted_at: Option<Duration>,
    lag: ServerLag,
}

#[derive(Clone, Debug, Default)]
struct ServerLag {
    /// Only one entry at a time is timed, so that the cost does not grow with the number of partitions.
    awaited: Option<AwaitedEntry>,
    /// The moving average of the lag of the timed entries.
    average: Duration,
    /// Whether an entry has been timed in this period.
    has_samples: bool,
    /// The longest recent lag. It falls by a third after each period.
    peak: Duration,
    is_late: bool,
    /// When becoming late last counted as an offense.
    offended_at: Option<Millis>,
    penalty: Penalty,
    /// The average in the last period that raised the penalty, if it exceeded the limit.
    disk_lag: Option<Duration>,
}

/// An entry that a server lacks although another replica has it.
#[derive(Clone, Copy, Debug)]
struct AwaitedEntry {
    key: PartitionKey,
    offset: Offset,
    since: Duration,
}

impl Lags {
    /// Records a new connection. A restarted follower may have another disk, so it starts without a penalty.
    pub fn on_connected(&mut self, tablet: TabletId, incarnation: Incarnation) {
        let follower = self.followers.entry(tablet).or_default();
        if follower.incarnation != incarnation {
            follower.incarnation = incarnation;
            follower.lag = ServerLag::default();
        }
    }

    /// Records a closed connection. If the follower was responding, that counts like being late, so that a flapping
    /// connection does not make the meta group change the in-sync sets many times per second. A connection that was
    /// closed for its silence adds nothing to what the lag has shown.
    pub fn on_disconnected(&mut self, tablet: TabletId, timing: &Timing) {
        let Some(follower) = self.followers.get_mut(&tablet) else { return };
        let granted_at = follower.granted_at.take();
        follower.round_trip = None;
        follower.lag.awaited = None;

        let was_responding = granted_at.is_none_or(|time| self.clock < time + timing.read_lease);
        if was_responding && !follower.lag.is_late {
            follower.lag.penalty.record(Offense::Late);
        }
    }

    /// Records the duration of an exchange that needs no disk write.
    pub fn record_round_trip(&mut self, tablet: TabletId, sample: Duration, timing: &Timing) {
        // A follower that far away could not join, so the sample shows a stall or a retransmission.
        if sample > timing.replica_lag / 2 {
            return;
        }

        // The estimate falls immediately, but rises only step by step, because a stall is not distance. It follows a
        // longer route within a second, before the follower would be found slow.
        let follower = self.followers.entry(tablet).or_default();
        let highest = follower.round_trip.map_or(sample, |estimate| estimate * 3 / 2 + ms(5));
        follower.round_trip = Some(sample.min(highest));
    }

    /// Records the arrival of a permit.
    pub fn on_granted(&mut self, tablet: TabletId, now: Millis) {
        let clock = self.clock_at(now);
        if let Some(follower) = self.followers.get_mut(&tablet) {
            follower.granted_at = Some(clock);
        }
    }

    /// Records that a server has the entries of a partition up to `offset`, while others have them up to `available`.
    pub(crate) fn record_progress(
        &mut self,
        server: Server,
        key: PartitionKey,
        (offset, available): (Offset, Offset),
        now: Millis,
    ) {
        let clock = self.clock_at(now);
        let (lag, round_trip) = match server {
            Server::Leader => (&mut self.own, Duration::ZERO),
            Server::Follower(tablet) => {
                let Some(follower) = self.followers.get_mut(&tablet) else { return };
                (&mut follower.lag, follower.round_trip.unwrap_or_default())
            }
        };

        let delivered = lag.awaited.take_if(|entry| entry.key == key && entry.offset <= offset);
        if let Some(entry) = delivered {
            lag.add_sample(clock.saturating_sub(entry.since + round_trip));
        }
        if offset < available {
            lag.awaited.get_or_insert(AwaitedEntry { key, offset: available, since: clock });
        }
    }

    /// Stops timing the entries that will not be reported, because the leader or the in-sync set has changed.
    pub fn retain_awaited(&mut self, is_timed: impl Fn(&Self, Server, PartitionKey) -> bool) {
        let followers = self.followers.iter();
        let followers = followers.map(|(id, follower)| (Server::Follower(*id), &follower.lag));
        let servers = followers.chain([(Server::Leader, &self.own)]);
        let is_obsolete = |(server, lag): &(Server, &ServerLag)| {
            lag.awaited.is_some_and(|entry| !is_timed(self, *server, entry.key))
        };
        let obsolete: Vec<Server> = servers.filter(is_obsolete).map(|(server, _)| server).collect();

        for server in obsolete {
            match server {
                Server::Leader => self.own.awaited = None,
                Server::Follower(id) => self.followers.entry(id).or_default().lag.awaited = None,
            }
        }
    }

    /// Advances the clock by at most one tick `interval`, and judges every server. Returns the followers whose standing
    /// has worsened.
    pub fn tick<V: Mutations>(
        &mut self,
        now: Millis,
        interval: Duration,
        timing: &Timing,
    ) -> Vec<TabletId> {
        let gap = self.last_tick.map_or(Duration::ZERO, |(last_tick, _)| now.since(last_tick));
        if gap > timing.replica_lag / 2 || self.last_tick.is_none() {
            self.running_since = now;
        }
        self.clock = self.clock_at(now);
        self.last_tick = Some((now, interval));

        if timing.slow_follower.is_zero() {
            return Vec::new();
        }
        let ends_period = now.since(self.period_started) >= Penalty::period(timing);
        if ends_period {
            self.period_started = now;
        }

        self.judge_leader::<V>(gap.saturating_sub(interval), ends_period, now, timing);
        self.judge_followers::<V>(ends_period, now, timing)
    }

    /// Judges this tablet, whose process has just been stalled for `stall`, by comparing it with its followers. A
    /// stall that they all share is invisible here, so the nameserver also compares the tablets' verdicts on themselves.
    fn judge_leader<V: Mutations>(
        &mut self,
        stall: Duration,
        ends_period: bool,
        now: Millis,
        timing: &Timing,
    ) {
        let connected = self.followers.values().filter(|follower| follower.granted_at.is_some());
        let mut peaks: Vec<Duration> = connected.map(|follower| follower.lag.peak).collect();
        peaks.sort_unstable();
        let typical_peak =
            peaks.get(peaks.len().saturating_sub(1) / 2).copied().unwrap_or_default();

        let limit = if V::leader_is_never_slow() {
            Duration::MAX
        } else {
            limit_beside(typical_peak, timing)
        };
        let lag = stall.max(self.own.entry_lag(self.clock));
        self.own.observe(lag, limit, now, timing);
        if ends_period {
            self.own.end_period::<V>(limit);
        }
    }

    /// Judges the followers by comparing them with this tablet, for which requests wait in any case.
    fn judge_followers<V: Mutations>(
        &mut self,
        ends_period: bool,
        now: Millis,
        timing: &Timing,
    ) -> Vec<TabletId> {
        let own_peak = if V::ignore_own_stalls() { Duration::ZERO } else { self.own.peak };
        let limit = limit_beside(own_peak, timing);

        // A permit is overdue only if another follower has granted one meanwhile, or if there is no other follower. A
        // large row on the leader's own link delays the permits of all followers alike.
        let grants = || self.followers.values().filter_map(|follower| follower.granted_at);
        let latest_grant = grants().max().filter(|_| grants().count() > 1).unwrap_or(self.clock);
        let due_before = latest_grant.min(self.clock.saturating_sub(timing.permit_interval()));

        let mut worsened = Vec::new();
        for (tablet, follower) in &mut self.followers {
            let granted_at = follower.granted_at.unwrap_or(due_before);
            let permit_lag = due_before.saturating_sub(granted_at);
            let round_trip = follower.round_trip.unwrap_or_default();
            let server = &mut follower.lag;

            // An entry that waits for a stalled process says nothing about its disk.
            if permit_lag / 2 >= limit {
                server.awaited = None;
            }

            let previous_standing = server.standing();
            let entry_lag = server.entry_lag(self.clock).saturating_sub(round_trip);
            server.observe(permit_lag.max(entry_lag), limit, now, timing);
            if ends_period {
                server.end_period::<V>(limit);
            }
            if server.standing() > previous_standing {
                worsened.push(*tablet);
            }
        }
        worsened
    }

    /// Returns the time for which this process has been running at `now`.
    fn clock_at(&self, now: Millis) -> Duration {
        let Some((last_tick, interval)) = self.last_tick else { return self.clock };
        self.clock + now.since(last_tick).min(interval)
    }

    /// Returns the time since which this process has had no long stall, during which it could not receive messages.
    pub(crate) fn running_since(&self) -> Millis {
        self.running_since
    }

    /// Returns the round-trip time to a follower, or 0 if it is not known.
    #[must_use]
    pub fn round_trip(&self, tablet: TabletId) -> Duration {
        self.followers.get(&tablet).and_then(|follower| follower.round_trip).unwrap_or_default()
    }

    /// Returns how well a follower keeps up across all partitions. The result is never [`Standing::Failed`].
    pub(crate) fn standing(&self, tablet: TabletId) -> Standing {
        self.followers.get(&tablet).map_or(Standing::Prompt, |follower| follower.lag.standing())
    }

    /// Returns whether a follower is slow, even if it is also late.
    pub(crate) fn is_slow(&self, tablet: TabletId) -> bool {
        self.followers.get(&tablet).is_some_and(|follower| follower.lag.penalty.is_slow())
    }

    /// Returns the verdicts on the followers that are connected or slow, and on this tablet, `me`, if it is slow.
    pub fn verdicts(&self, me: TabletId) -> impl Iterator<Item = (TabletId, Verdict)> {
        let followers = self.followers.iter().filter_map(|(tablet, follower)| {
            let steady = follower.granted_at.map(|_| Verdict::Steady);
            Some((*tablet, follower.lag.slow_verdict().or(steady)?))
        });
        followers.chain(self.own.slow_verdict().map(|verdict| (me, verdict)))
    }
}

impl ServerLag {
    /// Returns the time for which the timed entry has been awaited.
    fn entry_lag(&self, clock: Duration) -> Duration {
        self.awaited.map_or(Duration::ZERO, |entry| clock.saturating_sub(entry.since))
    }

    fn add_sample(&mut self, lag: Duration) {
        self.average = (self.average * (SMOOTHING_DIVISOR - 1) + lag) / SMOOTHING_DIVISOR;
        self.has_samples = true;
    }

    /// Records the lag at a tick.
    fn observe(&mut self, lag: Duration, limit: Duration, now: Millis, timing: &Timing) {
        // The peak is bounded, so that one long stall does not raise the limit of the other side for long.
        self.peak = self.peak.max(lag).min(Penalty::period(timing));

        // One pause must count once, however long it lasts, and even if an entry and a permit reveal it in turn.
        let is_late = lag / 2 >= limit;
        let is_new =
            self.offended_at.is_none_or(|time| now.since(time) >= Penalty::period(timing) / 2);
        if is_late && !self.is_late && is_new {
            self.offended_at = Some(now);
            self.penalty.record(Offense::Late);
        }
        self.is_late = is_late;
    }

    fn end_period<V: Mutations>(&mut self, limit: Duration) {
        let lags_on_average = std::mem::take(&mut self.has_samples) && self.average > limit;
        if lags_on_average {
            self.penalty.record(Offense::HighAverage);
        }
        if self.penalty.end_period::<V>() {
            self.disk_lag = (self.average > limit).then_some(self.average);
        }
        self.peak = self.peak * 2 / 3;
    }

    fn standing(&self) -> Standing {
        if self.is_late {
            Standing::Late
        } else if self.penalty.is_slow() {
            Standing::Slow
        } else {
            Standing::Prompt
        }
    }

    fn slow_verdict(&self) -> Option<Verdict> {
        self.penalty.is_slow().then(|| self.disk_lag.map_or(Verdict::Flapping, Verdict::SlowDisk))
    }
}

/// Returns the limit for a server's average lag, given the longest recent lag of the other side. Twice the limit makes
/// the server late.
fn limit_beside(other_peak: Duration, timing: &Timing) -> Duration {
    timing.slow_follower.max(other_peak * SLOWDOWN_FACTOR / 2)
}
