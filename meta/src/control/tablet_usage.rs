//! Derives the inputs of the placement policy from heartbeats: which tablets are low on space, slow, flapping or
//! busy.
//!
//! This module is pure: the time is an input.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use foldhash::HashMap;
use stela_common::clock::Millis;
use stela_meta_state::observed::{Observed, Resources};
use stela_meta_state::state::State;
use stela_proto::heartbeat as pb;
use stela_types::ids::{PartitionKey, TabletId};

/// Replicas leave a tablet that has been low on space for this long. Log compaction often frees the space sooner.
const EVACUATION_DELAY: Duration = Duration::from_secs(20);
/// A tablet that stays just within its limits stops counting as low on space after this long.
const LOW_SPACE_TIMEOUT: Duration = Duration::from_secs(600);
/// Load reports are ignored for this long after leaders have moved, because they cover the preceding 10 s.
const LOAD_MEASUREMENT_DELAY: Duration = Duration::from_secs(15);
/// The interval at which a tablet that is low on space is assessed again.
const ASSESSMENT_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of busy partitions that is kept per tablet.
const MAX_BUSIEST_PARTITIONS: usize = 16;

/// The recent reports of all tablets about their resources.
#[derive(Debug, Default)]
pub(super) struct TabletUsage {
    tablets: BTreeMap<TabletId, Usage>,
    /// Load reports are ignored until this time.
    loads_from: Millis,
}

/// A period in which a tablet is low on space.
#[derive(Clone, Copy, Debug)]
struct Shortage {
    since: Millis,
    last_reported: Millis,
}

#[derive(Debug, Default)]
struct Usage {
    /// Whether the tablet reports that it is near one of its limits.
    near_limit: bool,
    /// The size of the live rows of its replicas.
    data_bytes: u64,
    shortage: Option<Shortage>,
    /// The tablets whose slow disks delay its writes, possibly including itself.
    slow_disks: BTreeSet<TabletId>,
    /// For each of its followers, whether that follower keeps falling behind. It lists itself only if it does (R7b).
    is_flapping: BTreeMap<TabletId, bool>,
}

impl TabletUsage {
    /// Records a heartbeat. Returns whether leaders may have to move immediately.
    pub(super) fn record(
        &mut self,
        observed: &mut Observed,
        heartbeat: &pb::HeartbeatUp,
        now: Millis,
    ) -> bool {
        let tablet = TabletId(heartbeat.tablet);

        // The load is sent increased by one, so that zero means that none is reported.
        if now >= self.loads_from
            && let Some(load) = heartbeat.load.checked_sub(1)
        {
            let busiest = heartbeat.busiest.iter().take(MAX_BUSIEST_PARTITIONS);
            let shares = busiest.map(|partition| {
                (
                    PartitionKey::new(partition.tid, partition.pid),
                    partition.share_per_mille.min(1000),
                )
            });
            observed.loads.insert(tablet, load);
            observed.threads.insert(tablet, heartbeat.threads);
            observed.load_shares.insert(tablet, shares.collect());
        }

        let resources = heartbeat.resources.map(|reported| Resources {
            memory_limit: reported.memory_limit,
            memory_used: reported.memory_used,
            disk_total: reported.disk_total,
            disk_free: reported.disk_free,
            disk_reserve: reported.disk_reserve,
        });
        match resources {
            Some(resources) => observed.resources.insert(tablet, resources),
            None => observed.resources.remove(&tablet),
        };

        let usage = self.tablets.entry(tablet).or_default();
        let slow_disks = heartbeat.slow.iter().map(|id| TabletId(*id)).collect();
        let steady = heartbeat.steady.iter().map(|id| (TabletId(*id), false));
        let is_flapping =
            steady.chain(heartbeat.flapping.iter().map(|id| (TabletId(*id), true))).collect();
        let has_changed = usage.slow_disks != slow_disks || usage.is_flapping != is_flapping;

        usage.is_flapping = is_flapping;
        usage.near_limit = heartbeat.short;
        usage.slow_disks = slow_disks;

        let had_shortage = usage.shortage.is_some();
        usage.update_shortage(resources, now);
        has_changed || had_shortage != usage.shortage.is_some()
    }

    /// Sums the size of each tablet's replicas.
    pub(super) fn update_data_bytes(&mut self, state: &State, observed: &Observed) {
        let mut totals: HashMap<TabletId, u64> = HashMap::default();
        for ((_, tablet), report) in &observed.replicas {
            let total = totals.entry(*tablet).or_default();
            *total = total.saturating_add(report.live_bytes());
        }

        self.tablets.retain(|tablet, _| state.tablets.contains_key(tablet));
        for (tablet, usage) in &mut self.tablets {
            usage.data_bytes = totals.get(tablet).copied().unwrap_or(0);
        }
    }

    /// Ignores load reports until they no longer cover the time before this leader move.
    pub(super) fn record_leader_move(&mut self, now: Millis) {
        self.loads_from = now.plus(LOAD_MEASUREMENT_DELAY);
    }

    /// Returns the tablets that report being near a limit.
    pub(super) fn near_limit(&self) -> BTreeSet<TabletId> {
        self.tablets.iter().filter(|(_, usage)| usage.near_limit).map(|(id, _)| *id).collect()
    }

    /// Marks the tablets that are low on space, slow or flapping. Returns the next time at which that may change
    /// without a decisive heartbeat.
    pub(super) fn assess(
        &self,
        state: &State,
        observed: &mut Observed,
        now: Millis,
    ) -> Option<Millis> {
        let healthy = || self.tablets.iter().filter(|(id, _)| state.is_healthy(**id));
        let shortages = || {
            healthy().filter_map(|(id, usage)| usage.shortage.map(|shortage| (*id, shortage.since)))
        };
        observed.low_on_space = shortages().map(|(id, _)| id).collect();
        let exhausted = shortages().filter(|(_, since)| now.since(*since) >= EVACUATION_DELAY);
        observed.exhausted = exhausted.map(|(id, _)| id).collect();

        observed.slow = healthy().flat_map(|(_, usage)| usage.slow_disks.iter().copied()).collect();
        observed.flapping = find_flapping(healthy().map(|(id, usage)| (*id, &usage.is_flapping)));

        // Once load reports count again, the tablets get one more interval to send theirs.
        observed.loads_are_stale = now < self.loads_from.plus(ASSESSMENT_INTERVAL);
        let is_suspect = healthy().any(|(_, usage)| usage.shortage.is_some());
        is_suspect.then(|| now.plus(ASSESSMENT_INTERVAL))
    }
}

/// Returns the tablets that most of the verdicts on them find flapping.
fn find_flapping<'a>(
    verdicts: impl Iterator<Item = (TabletId, &'a BTreeMap<TabletId, bool>)> + Clone,
) -> BTreeSet<TabletId> {
    // If most tablets find themselves flapping, they share the cause, and moving leaders would not help.
    let self_reports = verdicts.clone().filter(|(tablet, verdicts)| verdicts.contains_key(tablet));
    let self_reports: BTreeSet<TabletId> = self_reports.map(|(tablet, _)| tablet).collect();
    let is_overload = 2 * self_reports.len() > verdicts.clone().count();

    // A tablet's margin is the number of verdicts that it is flapping, minus the number that it is steady.
    let mut margins: BTreeMap<TabletId, i32> = BTreeMap::new();
    for (leader, verdicts) in verdicts {
        let followers = || verdicts.iter().filter(|(tablet, _)| **tablet != leader);
        let unexplained = followers().filter(|(tablet, _)| !self_reports.contains(tablet));
        let flapping = unexplained.filter(|(_, is_flapping)| **is_flapping).count();

        // A lossy path looks the same from both ends, so a leader that finds most of its followers flapping counts
        // against itself instead, unless they report that themselves. A leader that stalls tolerates stalling followers,
        // so it cannot vouch for them.
        let is_lossy = flapping > 1 && 2 * flapping > followers().count();
        if is_lossy || (self_reports.contains(&leader) && !is_overload) {
            *margins.entry(leader).or_default() += 1;
            continue;
        }
        for (follower, is_flapping) in followers() {
            *margins.entry(*follower).or_default() += if *is_flapping { 1 } else { -1 };
        }
    }

    margins.into_iter().filter(|(_, margin)| *margin > 0).map(|(tablet, _)| tablet).collect()
}

impl Usage {
    /// Starts or ends a shortage. It ends only once the tablet has clearly recovered, so that leaders do not move back
    /// and forth while the usage hovers around the threshold.
    fn update_shortage(&mut self, resources: Option<Resources>, now: Millis) {
        if self.near_limit || resources.is_some_and(|resources| resources.is_low(self.data_bytes)) {
            let since = self.shortage.map_or(now, |shortage| shortage.since);
            self.shortage = Some(Shortage { since, last_reported: now });
        } else if resources.is_none_or(|resources| resources.is_relieved(self.data_bytes)) {
            self.shortage = None;
        } else {
            self.shortage
                .take_if(|shortage| now.since(shortage.last_reported) >= LOW_SPACE_TIMEOUT);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::volatile_state::tests::state;

    fn assess(usage: &mut TabletUsage, heartbeats: &[pb::HeartbeatUp], now: Millis) -> Observed {
        let mut observed = Observed::default();
        for heartbeat in heartbeats {
            usage.record(&mut observed, heartbeat, now);
        }
        usage.assess(&state(), &mut observed, now);
        observed
    }

    #[test]
    fn a_shortage_lasts_until_the_tablet_has_clearly_recovered() {
        let mut usage = TabletUsage::default();
        let mut is_low_and_exhausted = |memory_used, seconds: u64| {
            let resources = Some(stela_proto::common::Resources {
                memory_limit: 100,
                memory_used,
                ..Default::default()
            });
            let heartbeat = pb::HeartbeatUp { tablet: 1, resources, ..Default::default() };
            let observed = assess(&mut usage, &[heartbeat], Millis(seconds * 1000));
            (!observed.low_on_space.is_empty(), !observed.exhausted.is_empty())
        };
        assert_eq!(is_low_and_exhausted(89, 0), (false, false));
        assert_eq!(is_low_and_exhausted(91, 1), (true, false));
        assert_eq!(is_low_and_exhausted(89, 21), (true, true));
        assert_eq!(is_low_and_exhausted(85, 22), (false, false));
        assert_eq!(is_low_and_exhausted(91, 23), (true, false));
        assert_eq!(is_low_and_exhausted(89, 623), (false, false));
    }

    #[test]
    fn a_tablet_that_reports_itself_is_flapping_unless_most_tablets_do() {
        let flapping = |stalling: &[u32]| {
            let heartbeats = [1, 2].map(|tablet| pb::HeartbeatUp {
                tablet,
                flapping: stalling.iter().copied().filter(|id| *id == tablet).collect(),
                ..Default::default()
            });
            assess(&mut TabletUsage::default(), &heartbeats, Millis(0)).flapping
        };
        assert_eq!(flapping(&[1]), [TabletId(1)].into());
        assert_eq!(flapping(&[1, 2]), [].into());
    }

    #[test]
    fn tablets_that_stall_do_not_vouch_for_each_other() {
        let verdicts_of = |leader: u32, other: u32| {
            (TabletId(leader), [(TabletId(leader), true), (TabletId(other), false)].into())
        };
        let mut verdicts: Vec<(TabletId, BTreeMap<TabletId, bool>)> =
            vec![verdicts_of(1, 2), verdicts_of(2, 1)];
        verdicts.extend((3..=5).map(|idle| (TabletId(idle), BTreeMap::new())));

        let flapping = find_flapping(verdicts.iter().map(|(leader, verdicts)| (*leader, verdicts)));
        assert_eq!(flapping, [TabletId(1), TabletId(2)].into());
    }

    #[test]
    fn a_lossy_link_is_blamed_on_the_tablet_that_it_belongs_to() {
        let flapping = |reports: &[(u32, &[u32])]| {
            let verdicts_of = |(leader, flapping): &(u32, &[u32])| {
                let followers = (1..=3).filter(|follower| follower != leader);
                (
                    TabletId(*leader),
                    followers
                        .map(|follower| (TabletId(follower), flapping.contains(&follower)))
                        .collect(),
                )
            };
            let verdicts: Vec<(TabletId, BTreeMap<TabletId, bool>)> =
                reports.iter().map(verdicts_of).collect();
            let flapping =
                find_flapping(verdicts.iter().map(|(leader, verdicts)| (*leader, verdicts)));
            flapping.into_iter().map(|tablet| tablet.0).collect::<Vec<u32>>()
        };

        assert_eq!(flapping(&[(1, &[3]), (2, &[3]), (3, &[1, 2])]), [3]);
        assert_eq!(flapping(&[(1, &[3]), (2, &[3]), (3, &[1])]), [3]);
        assert_eq!(flapping(&[(1, &[3])]), [3], "one tablet leads everything");
        assert_eq!(flapping(&[(3, &[1, 2])]), [3], "the lossy tablet leads everything");
        assert!(flapping(&[(1, &[3]), (2, &[]), (3, &[1])]).is_empty(), "only one link is lossy");
    }
}
