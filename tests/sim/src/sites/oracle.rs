//! Checks the invariants of replication between clusters.
//!
//! 1. Within a lineage, a cluster acknowledges no write after its successor has acknowledged one.
//! 2. A failover loses no write that the abandoned lineage acknowledged before the time that it announced.
//! 3. Once all faults have stopped, every cluster has the same log, in which no write occurs twice.
//! 4. That log has every write that its lineage acknowledged. Every other acknowledged write is in that log or in a
//!    `lost+found`.
//!
//! If an unclean election removes a write, its earlier acknowledgements are exempt from 2 and 4.

use std::collections::{BTreeMap, BTreeSet};

use stela_standby::generation::{Generation, Lineage};

use super::partition::{Entry, Partition, WriteId};

/// The description of a violated invariant, as an error.
pub(super) type Verdict = Result<(), String>;

#[derive(Debug)]
pub(super) struct Acknowledgement {
    pub write: WriteId,
    pub partition: usize,
    /// The generation in which the leader acknowledged the write.
    pub generation: Generation,
    pub time_ms: u64,
}

/// The announcement of a failover for one partition.
#[derive(Debug)]
pub(super) struct Announcement {
    pub abandoned: Lineage,
    pub complete_until_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct Oracle {
    acknowledgements: Vec<Acknowledgement>,
    /// The highest generation of each lineage that has acknowledged a write.
    writers: BTreeMap<Lineage, Generation>,
    /// The unchecked announcements, by new lineage and partition.
    announcements: BTreeMap<(Lineage, usize), Announcement>,
    /// The time at which an unclean election last removed each write.
    removed_at_ms: BTreeMap<WriteId, u64>,
}

fn writes(entries: &[Entry]) -> impl Iterator<Item = WriteId> + '_ {
    entries.iter().filter_map(|entry| match entry {
        Entry::Write(write) => Some(*write),
        Entry::Marker(_) => None,
    })
}

impl Oracle {
    pub fn on_acknowledgement(&mut self, ack: Acknowledgement) -> Verdict {
        let writer = self.writers.entry(ack.generation.lineage).or_insert(ack.generation);
        if ack.generation < *writer && ack.generation.primary != writer.primary {
            return Err(format!("{ack:?} follows an acknowledgement in {writer:?}"));
        }
        *writer = ack.generation.max(*writer);
        self.acknowledgements.push(ack);
        Ok(())
    }

    pub fn on_unclean_election(&mut self, removed: &[Entry], time_ms: u64) {
        self.removed_at_ms.extend(writes(removed).map(|write| (write, time_ms)));
    }

    pub fn on_failover(&mut self, lineage: Lineage, partition: usize, announcement: Announcement) {
        self.announcements.insert((lineage, partition), announcement);
    }

    /// Checks a failover's announcement when the first marker of its lineage commits, after the entries in `log`.
    pub fn on_marker_committed(
        &mut self,
        lineage: Lineage,
        partition: usize,
        log: &[Entry],
    ) -> Verdict {
        let Some(announced) = self.announcements.remove(&(lineage, partition)) else {
            return Ok(());
        };
        let is_promised = |ack: &&Acknowledgement| {
            ack.generation.lineage == announced.abandoned
                && ack.time_ms < announced.complete_until_ms
        };
        match self.missing_from(partition, log).find(is_promised) {
            Some(ack) => Err(format!("a failover lost {ack:?} despite {announced:?}")),
            None => Ok(()),
        }
    }

    /// Checks the copies of a partition in all clusters after they have converged in `lineage`.
    pub fn check_final_state(
        &self,
        lineage: Lineage,
        partition: usize,
        copies: &[&Partition],
    ) -> Verdict {
        let log = &copies[0].leader.log;
        if copies.iter().any(|copy| copy.leader.log != *log) {
            return Err(format!("the clusters have different logs of partition {partition}"));
        }
        if writes(log).collect::<BTreeSet<_>>().len() != writes(log).count() {
            return Err(format!("partition {partition} has a write twice"));
        }
        let saved: BTreeSet<_> =
            copies.iter().flat_map(|copy| writes(&copy.lost_and_found)).collect();
        for ack in self.missing_from(partition, log) {
            if ack.generation.lineage == lineage {
                return Err(format!("{ack:?} was lost without a failover"));
            }
            if !saved.contains(&ack.write) {
                return Err(format!("{ack:?} was lost, and is in no lost+found"));
            }
        }
        Ok(())
    }

    /// Iterates over the acknowledged writes of a partition that are neither in `log` nor exempt.
    fn missing_from(
        &self,
        partition: usize,
        log: &[Entry],
    ) -> impl Iterator<Item = &Acknowledgement> {
        let present: BTreeSet<_> = writes(log).collect();
        self.acknowledgements.iter().filter(move |ack| {
            let is_exempt = self.removed_at_ms.get(&ack.write).is_some_and(|at| *at > ack.time_ms);
            ack.partition == partition && !present.contains(&ack.write) && !is_exempt
        })
    }
}
