//! Disk snapshots, like those of a virtual machine, and the rules for which of them the nameservers must detect as
//! stale.
//!
//! A snapshot from an earlier incarnation is detectable because it does not list the registered incarnation (R14). A
//! snapshot from the current incarnation is detectable if its log ends before a position that the tablet has reported
//! as synced. The nameservers record such a position within [`NOTED_WITHIN`] of the report. A more recent snapshot may
//! pass for the current disk, which is a documented limit, so the simulation never restores one.

use std::collections::{BTreeMap, VecDeque};

use stela_types::ids::Incarnation;

use super::clock::{MS, Moment};
use super::disk::Disk;
use super::tablet::{Fences, Machine};

/// The number of snapshots that are kept per disk.
const IMAGES: usize = 3;
/// The maximum time that the nameservers take to record a reported position, in milliseconds. It includes a margin for
/// slow clocks.
const NOTED_WITHIN: u64 = 1050;

/// A snapshot of a machine's disk.
pub struct Image {
    disk: Disk,
    fences: Fences,
}

impl Image {
    /// Returns whether the snapshot predates the incarnation `registered`.
    fn is_before(&self, registered: Incarnation) -> bool {
        !self.fences.starts.contains(&registered)
    }

    /// Returns whether the snapshot was taken during the incarnation `registered` and ends before the recorded
    /// position.
    fn is_within(&self, registered: Incarnation, recorded: usize) -> bool {
        !self.is_before(registered) && self.disk.synced() < recorded
    }
}

impl Machine {
    /// Takes a snapshot of the disk, evicting the oldest one if necessary.
    pub fn make_image(&mut self) {
        self.images.push_back(Image { disk: self.disk.image(), fences: self.fences.clone() });
        if self.images.len() > IMAGES {
            self.images.pop_front();
        }
    }

    /// Returns whether there is a snapshot that predates the incarnation `registered`.
    pub fn has_image_before(&self, registered: Incarnation) -> bool {
        self.images.iter().any(|snapshot| snapshot.is_before(registered))
    }

    /// Restores the latest snapshot that predates the incarnation `registered`.
    pub fn roll_back(&mut self, registered: Incarnation) {
        let index = self.images.iter().rposition(|snapshot| snapshot.is_before(registered));
        self.put_back(index);
    }

    /// Returns whether there is a snapshot from the incarnation `registered` that ends before the position `recorded`.
    pub fn has_image_within(&self, registered: Incarnation, recorded: usize) -> bool {
        self.images.iter().any(|snapshot| snapshot.is_within(registered, recorded))
    }

    /// Restores the latest snapshot from the incarnation `registered` that ends before the position `recorded`.
    pub fn restore(&mut self, registered: Incarnation, recorded: usize) {
        let index =
            self.images.iter().rposition(|snapshot| snapshot.is_within(registered, recorded));
        self.put_back(index);
    }

    fn put_back(&mut self, snapshot: Option<usize>) {
        if let Some(snapshot) = snapshot.and_then(|index| self.images.remove(index)) {
            (self.disk, self.fences) = (snapshot.disk, snapshot.fences);
            self.images.clear();
        }
    }
}

/// Tracks, for each incarnation, the synced log position that the nameservers are required to know.
#[derive(Default)]
pub struct Positions {
    /// The positions that each incarnation has reported to the active controller, with their arrival times.
    reported: BTreeMap<Incarnation, VecDeque<(Moment, usize)>>,
    noted: BTreeMap<Incarnation, usize>,
}

impl Positions {
    /// Notes that the active controller has received an incarnation's synced position.
    pub fn report(&mut self, incarnation: Incarnation, synced: usize, now: Moment) {
        self.reported.entry(incarnation).or_default().push_back((now, synced));
    }

    /// Takes the positions that the active controller must have proposed by now.
    pub fn due(&mut self, now: Moment) -> BTreeMap<Incarnation, usize> {
        let mut overdue = BTreeMap::new();
        for (incarnation, reports) in &mut self.reported {
            let old =
                reports.partition_point(|(reported_at, _)| *reported_at + NOTED_WITHIN * MS <= now);
            overdue
                .extend(reports.drain(..old).next_back().map(|(_, synced)| (*incarnation, synced)));
        }
        overdue
    }

    /// Marks positions as committed by the metadata group.
    pub fn note(&mut self, positions: BTreeMap<Incarnation, usize>) {
        self.noted.extend(positions);
    }

    /// Returns the position that the metadata group must know for an incarnation, or 0 if there is none.
    pub fn of(&self, incarnation: Incarnation) -> usize {
        self.noted.get(&incarnation).copied().unwrap_or(0)
    }

    /// Discards the unrecorded reports, which are lost when the active controller crashes.
    pub fn fail(&mut self) {
        self.reported.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::Context;
    use crate::{profile, tablet};

    #[test]
    fn an_image_is_known_to_be_old_once_the_nameservers_remember_a_later_position() {
        let mut context = Context::new(1, profile::MIXED, false);
        let make_core = tablet::make_core::<stela_replica::mutations::NoMutations>;
        let mut machine = Machine::new(0, &mut context, make_core);
        machine.start(&mut context);
        let incarnation = machine.process.as_ref().unwrap().incarnation;
        assert!(machine.has_image_before(incarnation), "each start takes a snapshot");
        machine.make_image();
        assert!(
            !machine.has_image_within(incarnation, 0) && machine.has_image_within(incarnation, 1)
        );
        let mut positions = Positions::default();
        positions.report(incarnation, 7, 100);
        assert!(positions.due(100).is_empty());
        let overdue = positions.due(100 + NOTED_WITHIN * MS);
        assert_eq!(positions.of(incarnation), 0);
        positions.note(overdue);
        assert_eq!(positions.of(incarnation), 7);
    }
}
