//! Images of a machine's disk, as of a virtual machine, and which of them the nameservers must recognize as old.
//!
//! An image from an earlier run of the process names other runs (R14). One of the present run ends before a position
//! that the tablet has reported as synced. The nameservers remember such a position within [`NOTED_WITHIN`] of its
//! report. A younger image may be taken for the present disk, as the limits say, so it is never restored here.

use std::collections::{BTreeMap, VecDeque};

use stela_types::ids::Incarnation;

use super::clock::{MS, Moment};
use super::disk::Disk;
use super::tablet::{Fences, Machine};

/// The number of images that are kept of each disk.
const IMAGES: usize = 3;
/// The nameservers remember a reported position after this time at the latest, in milliseconds. Their clocks may be a
/// little slow.
const NOTED_WITHIN: u64 = 1050;

/// An older state of a machine's disk.
pub struct Image {
    disk: Disk,
    fences: Fences,
}

impl Image {
    /// Returns whether the disk is older than the run `registered`.
    fn is_before(&self, registered: Incarnation) -> bool {
        !self.fences.starts.contains(&registered)
    }

    /// Returns whether the disk is of the run `registered`, and known to be older than the end of its log.
    fn is_within(&self, registered: Incarnation, noted: usize) -> bool {
        !self.is_before(registered) && self.disk.synced() < noted
    }
}

impl Machine {
    /// Makes an image of the disk.
    pub fn make_image(&mut self) {
        self.images.push_back(Image { disk: self.disk.image(), fences: self.fences.clone() });
        if self.images.len() > IMAGES {
            self.images.pop_front();
        }
    }

    /// Returns whether there is an image from before the run `registered`.
    pub fn has_image_before(&self, registered: Incarnation) -> bool {
        self.images.iter().any(|image| image.is_before(registered))
    }

    /// Puts the disk back to the last image from before the run `registered`.
    pub fn roll_back(&mut self, registered: Incarnation) {
        let old = self.images.iter().rposition(|image| image.is_before(registered));
        self.put_back(old);
    }

    /// Returns whether there is an image of the run `registered` that ends before the position `noted`.
    pub fn has_image_within(&self, registered: Incarnation, noted: usize) -> bool {
        self.images.iter().any(|image| image.is_within(registered, noted))
    }

    /// Puts the disk back to the last image of the run `registered` that ends before the position `noted`.
    pub fn restore(&mut self, registered: Incarnation, noted: usize) {
        let old = self.images.iter().rposition(|image| image.is_within(registered, noted));
        self.put_back(old);
    }

    fn put_back(&mut self, image: Option<usize>) {
        if let Some(image) = image.and_then(|at| self.images.remove(at)) {
            (self.disk, self.fences) = (image.disk, image.fences);
            self.images.clear();
        }
    }
}

/// How far each run of a tablet had synced its log, as the nameservers have to know it.
#[derive(Default)]
pub struct Positions {
    /// What each run has reported to the active controller, and when.
    reported: BTreeMap<Incarnation, VecDeque<(Moment, usize)>>,
    noted: BTreeMap<Incarnation, usize>,
}

impl Positions {
    /// The active controller hears how far a run has synced its log.
    pub fn report(&mut self, run: Incarnation, synced: usize, now: Moment) {
        self.reported.entry(run).or_default().push_back((now, synced));
    }

    /// The positions that the active controller must have proposed by now.
    pub fn due(&mut self, now: Moment) -> BTreeMap<Incarnation, usize> {
        let mut due = BTreeMap::new();
        for (run, reports) in &mut self.reported {
            let old = reports.partition_point(|(since, _)| *since + NOTED_WITHIN * MS <= now);
            due.extend(reports.drain(..old).next_back().map(|(_, synced)| (*run, synced)));
        }
        due
    }

    /// The group has committed what was due.
    pub fn note(&mut self, due: BTreeMap<Incarnation, usize>) {
        self.noted.extend(due);
    }

    /// The position that the group knows of a run.
    pub fn of(&self, run: Incarnation) -> usize {
        self.noted.get(&run).copied().unwrap_or(0)
    }

    /// The active controller has failed, with everything that was reported to it.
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
        let run = machine.process.as_ref().unwrap().incarnation;
        assert!(machine.has_image_before(run), "each start makes an image");
        machine.make_image();
        assert!(!machine.has_image_within(run, 0) && machine.has_image_within(run, 1));
        let mut positions = Positions::default();
        positions.report(run, 7, 100);
        assert!(positions.due(100).is_empty());
        let due = positions.due(100 + NOTED_WITHIN * MS);
        assert_eq!(positions.of(run), 0);
        positions.note(due);
        assert_eq!(positions.of(run), 7);
    }
}
