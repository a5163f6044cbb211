//! Checks the invariants of replication between clusters.
//!
//! 1. Within a lineage, a cluster acknowledges no write after its successor has acknowledged one.
//! 2. A failover loses no write that the abandoned lineage acknowledged before the time that it announced.
//! 3. Once all faults have stopped, every cluster has the same log, in which no write occurs twice.
//! 4. That log has every write that its lineage acknowledged.
//! 5. Every acknowledged write is in a table or in a `lost+found`, unless a fault destroyed its last copy.
//! 6. A standby that shows a lag has every write that was acknowledged before it.
//! 7. Without a failover or a repair, replication removes no write from a table.
//! 8. No table diverges unless a cluster has gone backwards, or a user has undropped a table.
//!
//! If a fault or a repair removes a write from a log, its earlier acknowledgements are exempt from 2, 4 and 6. A table
//! that a user has dropped is exempt from all but 3. A cluster that is restored to an earlier role may act as a second
//! primary, which voids 1, 2 and 4, and limits 6 to the generation that the standby copies.

use std::collections::{BTreeMap, BTreeSet};

use stela_standby::generation::{Generation, Lineage};
use stela_standby::watermark::Watermark;

use super::partition::{Entry, Partition, WriteId, writes};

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
    /// The time at which a fault or a repair last removed each write.
    removed_at_ms: BTreeMap<WriteId, u64>,
    /// The writes whose last copy a fault has destroyed.
    destroyed: BTreeSet<WriteId>,
    /// The partitions whose table a user has dropped at some time.
    dropped: BTreeSet<usize>,
    /// The clusters and partitions for which an operator has ordered a repair.
    repaired: BTreeSet<(usize, usize)>,
    has_forgotten_role: bool,
}

impl Oracle {
    pub fn on_acknowledgement(&mut self, ack: Acknowledgement) -> Verdict {
        let writer = self.writers.entry(ack.generation.lineage).or_insert(ack.generation);
        let is_exempt = self.has_forgotten_role || self.dropped.contains(&ack.partition);
        if ack.generation < *writer && ack.generation.primary != writer.primary && !is_exempt {
            return Err(format!("{ack:?} follows an acknowledgement in {writer:?}"));
        }

        *writer = ack.generation.max(*writer);
        self.acknowledgements.push(ack);
        Ok(())
    }

    pub fn on_destruction(&mut self, destroyed: BTreeSet<WriteId>) {
        self.destroyed.extend(destroyed);
    }

    pub fn on_drop(&mut self, partition: usize) {
        self.dropped.insert(partition);
    }

    pub fn on_repair_order(&mut self, cluster: usize, partition: usize) {
        self.repaired.insert((cluster, partition));
    }

    pub fn on_forgotten_role(&mut self) {
        self.has_forgotten_role = true;
    }

    /// Checks the entries that a cluster removes in order to follow `lineage`.
    pub fn check_replacement(
        &self,
        cluster: usize,
        partition: usize,
        lineage: Lineage,
        removed: &[Entry],
    ) -> Verdict {
        let is_decided = lineage.failovers > 0
            || self.dropped.contains(&partition)
            || self.repaired.contains(&(cluster, partition));
        match writes(removed).next() {
            Some(write) if !is_decided => {
                Err(format!("cluster {cluster} has removed write {write}, which nobody gave up"))
            }
            _ => Ok(()),
        }
    }

    /// Checks the lag that a standby with these committed entries shows.
    pub fn check_status(&self, partition: usize, watermark: Watermark, log: &[Entry]) -> Verdict {
        let copied = watermark.marker.generation;
        let is_covered = |ack: &&Acknowledgement| {
            let is_known = ack.generation == copied
                || (ack.generation.lineage == copied.lineage && !self.has_forgotten_role);
            is_known && ack.time_ms < watermark.time_ms
        };

        match self.missing_from(partition, log).find(is_covered) {
            Some(ack) => {
                Err(format!("a standby is complete until {}, but lacks {ack:?}", watermark.time_ms))
            }
            None => Ok(()),
        }
    }

    /// Checks that the writes in all tables and in `lost+found` include the acknowledged ones.
    pub fn check_readable(&self, readable: &BTreeSet<WriteId>) -> Verdict {
        let is_expected = |ack: &&Acknowledgement| {
            !self.destroyed.contains(&ack.write) && !self.dropped.contains(&ack.partition)
        };

        match self
            .acknowledgements
            .iter()
            .filter(is_expected)
            .find(|ack| !readable.contains(&ack.write))
        {
            Some(ack) => Err(format!("{ack:?} was on a surviving disk, but cannot be read")),
            None => Ok(()),
        }
    }

    pub fn on_removal(&mut self, removed: &[Entry], time_ms: u64) {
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
                && !self.has_forgotten_role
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

        let is_promised =
            |ack: &&Acknowledgement| ack.generation.lineage == lineage && !self.has_forgotten_role;
        match self.missing_from(partition, log).find(is_promised) {
            Some(ack) => Err(format!("{ack:?} was lost without a failover")),
            None => Ok(()),
        }
    }

    /// Iterates over the acknowledged writes of a partition that are neither in `log` nor exempt.
    fn missing_from(
        &self,
        partition: usize,
        log: &[Entry],
    ) -> impl Iterator<Item = &Acknowledgement> {
        let present: BTreeSet<_> = writes(log).collect();
        self.acknowledgements.iter().filter(move |ack| {
            let was_removed = || {
                self.removed_at_ms.get(&ack.write).is_some_and(|time_ms| *time_ms >= ack.time_ms)
            };
            ack.partition == partition
                && !present.contains(&ack.write)
                && !was_removed()
                && !self.dropped.contains(&partition)
        })
    }
}
