//! The condition of each tablet, and the ranking of candidates for leadership that follows from it.

use std::collections::BTreeSet;

use stela_types::ids::{TableId, TabletId};
use stela_types::locality::Zone;

use super::locality_of;
use super::spread::{Concentration, DomainNumbers, NO_ZONE};
use crate::job::JobKind;
use crate::observed::{Observed, Phase};
use crate::op::OpStatus;
use crate::state::{Partition, State};

/// The reason why a tablet should not lead. Later variants are worse.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Impairment {
    /// The tablet is fit to lead.
    None,
    /// The tablet is about to be stopped, after a `pre-upgrade`, a `scalein` or a signal.
    Draining,
    /// Writes would wait for the tablet's disk, its stalls or its network.
    Slow,
    /// The tablet rejects puts, or soon will.
    LowOnSpace,
}

impl Impairment {
    /// Returns whether a leader with the impairment `current` should urgently hand over to a tablet with this one.
    pub(crate) fn relieves(self, current: Self) -> bool {
        match current {
            Self::None | Self::Draining => false,
            Self::Slow => self == Self::None,
            Self::LowOnSpace => matches!(self, Self::None | Self::Slow),
        }
    }
}

/// How suitable a tablet is to lead a partition, regardless of balance. Lower is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Suitability {
    pub(crate) impairment: Impairment,
    /// Whether the table prefers another zone for its leaders.
    pub(crate) outside_zone: bool,
}

/// The number of partitions that a tablet leads.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct LeaderCount {
    /// The partitions of the table whose leader is being chosen.
    pub(crate) table: usize,
    /// All partitions.
    pub(crate) total: usize,
}

/// The inputs of the placement policy that concern individual tablets.
pub(crate) struct Conditions<'a> {
    pub(super) state: &'a State,
    pub(super) observed: &'a Observed,
    upgrading: BTreeSet<TabletId>,
    leaders_together: bool,
}

impl<'a> Conditions<'a> {
    pub(crate) fn new(state: &'a State, observed: &'a Observed) -> Self {
        Self {
            state,
            observed,
            upgrading: upgrading_tablets(state),
            leaders_together: state.leaders_together(),
        }
    }

    pub(crate) fn impairment(&self, tablet: TabletId) -> Impairment {
        if self.observed.low_on_space.contains(&tablet) {
            Impairment::LowOnSpace
        } else if self.observed.slow.contains(&tablet) || self.observed.flapping.contains(&tablet) {
            Impairment::Slow
        } else if self.upgrading.contains(&tablet)
            || self.observed.phase(self.state, tablet) == Some(Phase::Stopping)
            || self.state.tablets.get(&tablet).is_none_or(|tablet| tablet.leaving)
        {
            Impairment::Draining
        } else {
            Impairment::None
        }
    }

    pub(crate) fn suitability(&self, tid: TableId, tablet: TabletId) -> Suitability {
        let preferred =
            self.state.tables.get(&tid).map_or(Zone::NONE, |table| table.options.leader_zone);
        let is_outside = || {
            self.observed
                .locality(self.state, tablet)
                .is_none_or(|locality| locality.zone != preferred)
        };
        Suitability {
            impairment: self.impairment(tablet),
            outside_zone: !preferred.is_none() && is_outside(),
        }
    }

    /// Returns whether the in-sync replicas are spread worse without the one on `from` than without the one on `to`.
    pub(crate) fn concentrates(&self, partition: &Partition, from: TabletId, to: TabletId) -> bool {
        let members = partition.in_sync.iter().map(|member| member.tablet);
        let members = members.filter(|tablet| self.state.is_electable(partition, *tablet));
        let mut numbers = DomainNumbers::default();
        let members: Vec<_> = members
            .map(|id| (id, numbers.domains(locality_of(self.state, self.observed, id))))
            .collect();

        let without = |excluded: TabletId| {
            let others = members.iter().filter(move |(id, _)| *id != excluded);
            Concentration::of(others.map(|(_, domains)| *domains), NO_ZONE)
        };
        without(from) > without(to)
    }

    /// Ranks equally suitable candidates by the partitions that they already lead. Lower is better.
    pub(crate) fn balance_rank(&self, count: LeaderCount) -> LeaderCount {
        if self.leaders_together {
            // The order is reversed, so that the tablet with the most leaders is the best.
            LeaderCount { table: 0, total: usize::MAX - count.total }
        } else {
            count
        }
    }
}

/// Returns the tablets that have had a `pre-upgrade`, and neither a restart nor a `post-upgrade` since.
fn upgrading_tablets(state: &State) -> BTreeSet<TabletId> {
    let mut upgrading = BTreeSet::new();
    for job in state.jobs.values().filter(|job| job.status != OpStatus::Canceled) {
        let has_restarted = |id: &TabletId| {
            job.status.is_final()
                && state.tablets.get(id).is_some_and(|tablet| tablet.version > job.version)
        };
        match job.kind {
            JobKind::PreUpgrade => {
                upgrading.extend(job.tablets.iter().filter(|id| !has_restarted(id)))
            }
            JobKind::PostUpgrade => upgrading.retain(|tablet| !job.tablets.contains(tablet)),
            JobKind::RecoverData | JobKind::ScaleOut | JobKind::ScaleIn | JobKind::Split => {}
        }
    }
    upgrading
}
