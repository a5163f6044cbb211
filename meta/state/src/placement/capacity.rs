//! The memory and disk space of tablets, and whether a replica fits into it.
//!
//! The thresholds form a ladder, so that a tablet never receives a replica that it must give up again: balancing fills
//! memory to 80%, a tablet is low on space above 90%, and it counts as relieved only below 85%.
//!
//! The `AT_REST` thresholds are stricter. They apply to an automatic move after a period without moves, so that sizes
//! that fluctuate around a threshold do not start one.

use crate::observed::Resources;

/// Capacities that are at least this fraction of a larger one count as equal to it, because machines of one type
/// differ slightly.
const EQUAL_CAPACITY_FRACTION: f64 = 0.95;
/// The size that each replica counts in addition to its data. Small replicas are therefore balanced by count.
const REPLICA_OVERHEAD: Footprint = Footprint { memory: 512 << 10, disk: 4 << 20 };

/// The size of one or more replicas, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Footprint {
    pub(super) memory: u64,
    pub(super) disk: u64,
}

impl Footprint {
    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            memory: self.memory.saturating_add(other.memory),
            disk: self.disk.saturating_add(other.disk),
        }
    }

    pub(super) fn minus(self, other: Self) -> Self {
        Self {
            memory: self.memory.saturating_sub(other.memory),
            disk: self.disk.saturating_sub(other.disk),
        }
    }

    /// Rounds down to a multiple of the size that an empty replica counts.
    pub(super) fn rounded_down(self) -> Self {
        Self {
            memory: self.memory - self.memory % REPLICA_OVERHEAD.memory,
            disk: self.disk - self.disk % REPLICA_OVERHEAD.disk,
        }
    }

    /// Returns the memory and disk bytes that `replicas` replicas of this total size count for balancing.
    pub(super) fn weighted(self, replicas: usize) -> [f64; 2] {
        let weigh = |bytes: u64, overhead: u64| bytes as f64 + overhead as f64 * replicas as f64;
        [weigh(self.memory, REPLICA_OVERHEAD.memory), weigh(self.disk, REPLICA_OVERHEAD.disk)]
    }
}

/// The space that must stay free on a tablet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Headroom {
    /// The usable share of the memory limit.
    memory_percent: u64,
    /// The free disk space, relative to the reserve.
    reserve_percent: u64,
    /// The free disk space, relative to the tablet's data, which needs space for logs and snapshots.
    data_percent: u64,
}

impl Headroom {
    /// Below this headroom a tablet is low on space. Replicas that must leave their tablet may use all space above it.
    pub(super) const MINIMAL: Self =
        Self { memory_percent: 90, reserve_percent: 125, data_percent: 10 };
    /// Replicas that must leave their tablet leave this headroom if they end a period of rest.
    pub(super) const MINIMAL_AT_REST: Self =
        Self { memory_percent: 88, reserve_percent: 150, data_percent: 14 };
    /// With this headroom a tablet that was low on space is relieved.
    pub(super) const RELIEVED: Self =
        Self { memory_percent: 85, reserve_percent: 150, data_percent: 15 };
    /// Moves that can wait leave this headroom.
    pub(super) const AMPLE: Self =
        Self { memory_percent: 80, reserve_percent: 200, data_percent: 25 };
    /// Moves that can wait leave this headroom if they end a period of rest.
    pub(super) const AMPLE_AT_REST: Self =
        Self { memory_percent: 77, reserve_percent: 250, data_percent: 30 };
}

impl Resources {
    /// Returns whether a tablet with `data_bytes` on disk is running out of memory or disk space.
    #[must_use]
    pub fn is_low(&self, data_bytes: u64) -> bool {
        self.room(data_bytes, Headroom::MINIMAL).is_none()
    }

    /// Returns whether a tablet that was low on space has clearly recovered.
    #[must_use]
    pub fn is_relieved(&self, data_bytes: u64) -> bool {
        self.room(data_bytes, Headroom::RELIEVED).is_some()
    }

    /// Returns the size of the largest replica that leaves `headroom`, or `None` if the tablet already has less.
    pub(super) fn room(&self, data_bytes: u64, headroom: Headroom) -> Option<Footprint> {
        let memory =
            percent(self.memory_limit, headroom.memory_percent).checked_sub(self.memory_used)?;
        let above_reserve =
            self.disk_free.checked_sub(percent(self.disk_reserve, headroom.reserve_percent))?;
        let above_data_share =
            self.disk_free.checked_sub(percent(data_bytes, headroom.data_percent))?;

        // A new replica takes its own size, and also raises the required share of free space.
        let disk = above_reserve.min(above_data_share / (100 + headroom.data_percent) * 100);
        Some(Footprint { memory, disk })
    }

    /// Returns whether memory, as opposed to only disk space, lacks `headroom`.
    pub(super) fn lacks_memory(&self, headroom: Headroom) -> bool {
        self.memory_used > percent(self.memory_limit, headroom.memory_percent)
    }

    /// Returns the usage once `added` is stored and `removed` is deleted.
    pub(super) fn after(self, added: Footprint, removed: Footprint) -> Self {
        Self {
            memory_used: self
                .memory_used
                .saturating_add(added.memory)
                .saturating_sub(removed.memory),
            disk_free: self.disk_free.saturating_add(removed.disk).saturating_sub(added.disk),
            ..self
        }
    }
}

fn percent(bytes: u64, percent: u64) -> u64 {
    u64::try_from(u128::from(bytes) * u128::from(percent) / 100).unwrap_or(u64::MAX)
}

/// Returns the capacities to balance by. Nearly equal capacities become equal, and an unknown one becomes the median of
/// the others, or `default` if none is known.
pub(super) fn normalize(capacities: &[Option<u64>], default: f64) -> Vec<f64> {
    let mut reported: Vec<u64> = capacities.iter().flatten().copied().collect();
    reported.sort_unstable_by(|a, b| b.cmp(a));

    // Each class of nearly equal capacities is represented by its largest one.
    let mut classes: Vec<f64> = Vec::new();
    for capacity in reported.iter().map(|bytes| (*bytes).max(1) as f64) {
        if classes.last().is_none_or(|class| capacity < class * EQUAL_CAPACITY_FRACTION) {
            classes.push(capacity);
        }
    }

    let median = reported.get(reported.len() / 2).copied();
    let class_of =
        |bytes: u64| classes[classes.partition_point(|class| *class >= bytes.max(1) as f64) - 1];
    capacities.iter().map(|capacity| capacity.or(median).map_or(default, class_of)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_capacities_are_equal_and_unknown_ones_are_typical() {
        let capacities = [Some(980), Some(1_000), None, Some(500), Some(0)];
        assert_eq!(normalize(&capacities, 7.0), [1_000.0, 1_000.0, 500.0, 500.0, 1.0]);
        assert_eq!(normalize(&[None, None], 7.0), [7.0, 7.0]);
    }

    #[test]
    fn a_replica_that_fits_does_not_make_the_tablet_low() {
        let tablet = Resources {
            memory_limit: 10_000,
            memory_used: 5_000,
            disk_total: 900_000,
            disk_free: 300_000,
            disk_reserve: 10_000,
        };
        for data in [0, 500_000, 2_000_000] {
            let room = tablet.room(data, Headroom::MINIMAL).unwrap();
            assert!(!tablet.after(room, Footprint::default()).is_low(data + room.disk));
            for excess in [Footprint { memory: 1, disk: 0 }, Footprint { memory: 0, disk: 200 }] {
                let added = room.plus(excess);
                assert!(tablet.after(added, Footprint::default()).is_low(data + added.disk));
            }
        }
    }
}
