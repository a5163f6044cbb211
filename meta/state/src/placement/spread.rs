//! Measures how well the replicas of a partition are spread over failure domains.

use std::collections::{BTreeMap, BTreeSet};

use stela_types::locality::{Locality, Zone};

/// The number that [`DomainNumbers`] assigns to a zone.
pub(super) type ZoneId = u32;
/// The zone of a tablet that has none, and the preferred zone of a table that has no preference.
pub(super) const NO_ZONE: ZoneId = 0;

/// The failure domains of a tablet, as numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Domains {
    pub(super) zone: ZoneId,
    pub(super) host: u32,
}

impl Domains {
    /// Returns whether both tablets may be in one zone. A tablet without a zone may be in any.
    fn may_share_zone(self, other: Self) -> bool {
        self.zone == other.zone || self.zone == NO_ZONE || other.zone == NO_ZONE
    }
}

/// Assigns numbers to zones and hosts, which are faster to compare than names.
#[derive(Default)]
pub(super) struct DomainNumbers {
    zones: BTreeMap<Zone, ZoneId>,
    hosts: BTreeMap<String, u32>,
}

impl DomainNumbers {
    pub(super) fn zone(&mut self, zone: Zone) -> ZoneId {
        let next = self.zones.len() as ZoneId + 1;
        if zone.is_none() { NO_ZONE } else { *self.zones.entry(zone).or_insert(next) }
    }

    pub(super) fn domains(&mut self, locality: Locality) -> Domains {
        let next = self.hosts.len() as u32;
        let host = *self.hosts.entry(locality.host).or_insert(next);
        Domains { zone: self.zone(locality.zone), host }
    }
}

/// The concentration of a set of replicas. Lower is better, and the fields are in order of priority.
///
/// Counting pairs also yields the most even spread if there are too few domains: four replicas in two zones form two
/// pairs as 2 + 2, but three as 3 + 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct Concentration {
    /// The pairs of replicas that may share a zone.
    pub(super) zone_pairs: u32,
    /// The pairs of replicas that share a host.
    pub(super) host_pairs: u32,
    /// Whether no replica is in the table's `leader_zone`.
    pub(super) lacks_leader_zone: bool,
}

impl Concentration {
    pub(super) const WORST: Self =
        Self { zone_pairs: u32::MAX, host_pairs: u32::MAX, lacks_leader_zone: true };

    pub(super) fn of(replicas: impl Iterator<Item = Domains> + Clone, leader_zone: ZoneId) -> Self {
        let mut concentration =
            Self { lacks_leader_zone: leader_zone != NO_ZONE, ..Self::default() };
        for (position, replica) in replicas.clone().enumerate() {
            let earlier = replicas.clone().take(position);
            concentration = concentration.with(replica, earlier, leader_zone);
        }
        concentration
    }

    /// Returns the concentration once `added` joins `replicas`, whose concentration is `self`.
    pub(super) fn with(
        mut self,
        added: Domains,
        replicas: impl Iterator<Item = Domains>,
        leader_zone: ZoneId,
    ) -> Self {
        for replica in replicas.filter(|replica| replica.may_share_zone(added)) {
            self.zone_pairs += 1;
            self.host_pairs += u32::from(replica.host == added.host);
        }
        self.lacks_leader_zone &= added.zone != leader_zone;
        self
    }
}

/// Returns the number of distinct zones, which is at least 1.
pub(super) fn zone_count(replicas: impl Iterator<Item = Domains>) -> usize {
    let zones = replicas.map(|replica| replica.zone).filter(|zone| *zone != NO_ZONE);
    zones.collect::<BTreeSet<_>>().len().max(1)
}
