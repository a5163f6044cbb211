//! Disk snapshots, like those of a virtual machine, and the rules for which of them the nameservers must detect as
//! stale.
//!
//! A snapshot from an earlier incarnation is detectable because it does not list the registered incarnation (R14). A
//! snapshot from the current incarnation is detectable if its log ends before a position that the tablet has reported
//! as synced. The nameservers record such a position within [`RECORD_DEADLINE_MS`] of the report. A more recent
//! snapshot may pass for the current disk, which is a documented limit, so the simulation never restores one.

use std::collections::{BTreeMap, VecDeque};

use stela_types::ids::Incarnation;

use super::clock::{MS, SimTime};
use super::disk::Disk;
use super::tablet::{DirectoryFiles, Machine};

/// The number of snapshots that are kept per disk.
const MAX_SNAPSHOTS: usize = 3;
/// The maximum time that the nameservers take to record a reported position, in milliseconds. It includes a margin for
/// slow clocks.
const RECORD_DEADLINE_MS: u64 = 1050;

/// A snapshot of a machine's disk.
pub struct DiskSnapshot {
    disk: Disk,
    directory: DirectoryFiles,
}

impl DiskSnapshot {
    /// Returns whether the snapshot predates the incarnation `registered`.
    fn predates(&self, registered: Incarnation) -> bool {
        !self.directory.starts.contains(&registered)
    }

    /// Returns whether the snapshot was taken during the incarnation `registered` and ends before the recorded
    /// position.
    fn is_stale_within(&self, registered: Incarnation, recorded: usize) -> bool {
        !self.predates(registered) && self.disk.synced() < recorded
    }
}

impl Machine {
    /// Takes a snapshot of the disk, evicting the oldest one if necessary.
    pub fn take_snapshot(&mut self) {
        self.snapshots.push_back(DiskSnapshot {
            disk: self.disk.snapshot(),
            directory: self.directory.clone(),
        });
        if self.snapshots.len() > MAX_SNAPSHOTS {
            self.snapshots.pop_front();
        }
    }

    /// Returns whether there is a snapshot that predates the incarnation `registered`.
    pub fn has_snapshot_before(&self, registered: Incarnation) -> bool {
        self.snapshots.iter().any(|snapshot| snapshot.predates(registered))
    }

    /// Restores the latest snapshot that predates the incarnation `registered`.
    pub fn roll_back(&mut self, registered: Incarnation) {
        let index = self.snapshots.iter().rposition(|snapshot| snapshot.predates(registered));
        self.restore_snapshot(index);
    }

    /// Returns whether there is a snapshot from the incarnation `registered` that ends before the position `recorded`.
    pub fn has_snapshot_within(&self, registered: Incarnation, recorded: usize) -> bool {
        self.snapshots.iter().any(|snapshot| snapshot.is_stale_within(registered, recorded))
    }

    /// Restores the latest snapshot from the incarnation `registered` that ends before the position `recorded`.
    pub fn restore(&mut self, registered: Incarnation, recorded: usize) {
        let index = self
            .snapshots
            .iter()
            .rposition(|snapshot| snapshot.is_stale_within(registered, recorded));
        self.restore_snapshot(index);
    }

    fn restore_snapshot(&mut self, snapshot: Option<usize>) {
        if let Some(snapshot) = snapshot.and_then(|index| self.snapshots.remove(index)) {
            self.disk = snapshot.disk;
            self.directory = snapshot.directory;
            self.snapshots.clear();
        }
    }
}

/// Tracks, for each incarnation, the synced log position that the nameservers are required to know.
#[derive(Default)]
pub struct SyncedPositions {
    /// The positions that each incarnation has reported to the active controller, with their arrival times.
    reported: BTreeMap<Incarnation, VecDeque<(SimTime, usize)>>,
    recorded: BTreeMap<Incarnation, usize>,
}

impl SyncedPositions {
    /// Notes that the active controller has received an incarnation's synced position.
    pub fn report(&mut self, incarnation: Incarnation, synced: usize, now: SimTime) {
        self.reported.entry(incarnation).or_default().push_back((now, synced));
    }

    /// Takes the positions that the active controller must have proposed by now.
    pub fn take_overdue(&mut self, now: SimTime) -> BTreeMap<Incarnation, usize> {
        let mut overdue = BTreeMap::new();
        for (incarnation, reports) in &mut self.reported {
            let overdue_count = reports
                .partition_point(|(reported_at, _)| *reported_at + RECORD_DEADLINE_MS * MS <= now);
            overdue.extend(
                reports
                    .drain(..overdue_count)
                    .next_back()
                    .map(|(_, synced)| (*incarnation, synced)),
            );
        }
        overdue
    }

    /// Marks positions as committed by the metadata group.
    pub fn record(&mut self, positions: BTreeMap<Incarnation, usize>) {
        self.recorded.extend(positions);
    }

    /// Returns the position that the metadata group must know for an incarnation, or 0 if there is none.
    pub fn recorded_for(&self, incarnation: Incarnation) -> usize {
        self.recorded.get(&incarnation).copied().unwrap_or(0)
    }

    /// Discards the unrecorded reports, which are lost when the active controller crashes.
    pub fn discard_reports(&mut self) {
        self.reported.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::context::Context;
    use crate::replication::{profile, replica};

    #[test]
    fn snapshot_is_stale_once_a_later_position_is_recorded() {
        let mut context = Context::new(1, profile::MIXED, false);
        let make_core = replica::make_core::<stela_replica::mutations::NoMutations>;
        let mut machine = Machine::new(0, &mut context, make_core);
        machine.start(&mut context);
        let incarnation = machine.process.as_ref().unwrap().incarnation;
        assert!(machine.has_snapshot_before(incarnation), "each start takes a snapshot");

        machine.take_snapshot();
        assert!(
            !machine.has_snapshot_within(incarnation, 0)
                && machine.has_snapshot_within(incarnation, 1)
        );

        let mut positions = SyncedPositions::default();
        positions.report(incarnation, 7, 100);
        assert!(positions.take_overdue(100).is_empty());
        let overdue = positions.take_overdue(100 + RECORD_DEADLINE_MS * MS);
        assert_eq!(positions.recorded_for(incarnation), 0);
        positions.record(overdue);
        assert_eq!(positions.recorded_for(incarnation), 7);
    }
}
