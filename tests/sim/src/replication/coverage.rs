//! Coverage counters. If a fault never hit a tablet in some role, the executions prove nothing about that combination.

use std::collections::BTreeMap;
use std::fmt;

use super::fault::{Fault, Role};
use super::point::Point;
use super::profile::is_required_in_batch;

/// The coverage counters of one execution or of a batch of executions.
#[derive(Clone, Debug)]
pub struct Coverage {
    faults: BTreeMap<(Fault, Role), u64>,
    points: [u64; Point::ALL.len()],
    crashed: [u64; Point::ALL.len()],
    /// The number of events processed.
    pub steps: u64,
    /// The number of acknowledged writes.
    pub acknowledged: u64,
    /// The number of elections that moved the leadership to another tablet.
    pub leader_changes: u64,
    /// The number of reads served by a leader.
    pub reads: u64,
    /// The number of follower reads served.
    pub follower_reads: u64,
    /// The number of divergent entries that were truncated.
    pub truncated_entries: u64,
    /// The number of records lost in power cuts.
    pub lost_records: u64,
    /// The number of records that had reached the disk, but were discarded because a power cut lost an earlier record.
    pub records_after_gap: u64,
    /// The number of acknowledged writes that an unclean election discarded. The durability guarantee does not cover
    /// such writes.
    pub lost_writes: u64,
    /// The number of acknowledgements that were checked against `min_insync_zones`.
    pub zoned_acknowledgements: u64,
    /// The number of writes that were rejected while the in-sync set spanned too few zones.
    pub zone_rejections: u64,
    /// The number of elections whose leader had to await fencing, because it or a predecessor came from outside the
    /// set.
    pub eligible_elections: u64,
    /// The number of partitions that the liveness oracle required to become writable during a lasting fault.
    pub liveness_checks: u64,
    /// The number of partitions that have split.
    pub splits: u64,
    /// The number of replicas of children that started without the split point.
    pub incomplete_seeds: u64,
    /// The number of times that a split entry had to wait for a seed.
    pub held_split_entries: u64,
    /// The number of retries whose key had moved to a child since their first attempt was applied.
    pub retries_across_splits: u64,
    /// The number of requests that a client routed again after a split.
    pub rerouted_requests: u64,
}

impl Default for Coverage {
    fn default() -> Self {
        Self {
            faults: BTreeMap::new(),
            points: [0; Point::ALL.len()],
            crashed: [0; Point::ALL.len()],
            steps: 0,
            acknowledged: 0,
            leader_changes: 0,
            reads: 0,
            follower_reads: 0,
            truncated_entries: 0,
            lost_records: 0,
            records_after_gap: 0,
            lost_writes: 0,
            zoned_acknowledgements: 0,
            zone_rejections: 0,
            eligible_elections: 0,
            liveness_checks: 0,
            splits: 0,
            incomplete_seeds: 0,
            held_split_entries: 0,
            retries_across_splits: 0,
            rerouted_requests: 0,
        }
    }
}

impl Coverage {
    /// Counts a fault that hit a tablet with the given role in one partition.
    pub fn record_fault(&mut self, fault: Fault, role: Role) {
        *self.faults.entry((fault, role)).or_default() += 1;
    }

    /// Counts a visit to a protocol point.
    pub fn record_point(&mut self, point: Point) {
        self.points[point as usize] += 1;
    }

    /// Counts a process that crashed at the given point.
    pub fn record_crash(&mut self, point: Point) {
        self.crashed[point as usize] += 1;
    }

    /// Returns how often a protocol point was reached.
    pub fn times_reached(&self, point: Point) -> u64 {
        self.points[point as usize]
    }

    /// Returns how often a fault hit, summed over all roles.
    fn hits(&self, fault: Fault) -> u64 {
        Role::ALL.iter().map(|role| self.faults.get(&(fault, *role)).copied().unwrap_or(0)).sum()
    }

    /// Returns the number of kills and power cuts. Each is counted once per replica on the affected tablet.
    pub fn crashes(&self) -> u64 {
        self.hits(Fault::Kill) + self.hits(Fault::PowerCut)
    }

    /// Describes the fault and role combinations, the crash points and the outcomes of writes that were never covered.
    pub fn missing(&self) -> Vec<String> {
        let combinations =
            Fault::ALL.iter().flat_map(|fault| Role::ALL.iter().map(|role| (*fault, *role)));
        let uncovered = combinations.filter(|(fault, role)| {
            fault.applies_to(*role)
                && is_required_in_batch(*fault)
                && !self.faults.contains_key(&(*fault, *role))
        });
        let uncovered = uncovered.map(|(fault, role)| format!("{fault} of a {role}"));
        let points = Point::ALL
            .iter()
            .filter(|point| !point.is_split_step() && self.crashed[**point as usize] == 0);

        let outcomes = [
            (self.zoned_acknowledgements, "an acknowledgement in several zones"),
            (self.zone_rejections, "a rejection for too few zones"),
            (self.eligible_elections, "an election of an eligible replica"),
            (self.liveness_checks, "a write during a lasting fault"),
        ];
        let outcomes =
            outcomes.into_iter().filter(|(times, _)| *times == 0).map(|(_, name)| name.into());

        uncovered
            .chain(points.map(|point| format!("a crash at: {}", point.name())))
            .chain(outcomes)
            .collect()
    }

    /// Describes the crash points and the outcomes of splits that were never covered.
    pub fn missing_in_splits(&self) -> Vec<String> {
        let steps = Point::ALL.iter().filter(|point| point.is_split_step());
        let crashes = steps
            .map(|point| (self.crashed[*point as usize], format!("a crash at: {}", point.name())));
        let outcomes = self.split_outcomes().map(|(times, name)| (times, name.to_owned()));

        crashes.chain(outcomes).filter(|(times, _)| *times == 0).map(|(_, name)| name).collect()
    }

    fn split_outcomes(&self) -> [(u64, &'static str); 5] {
        [
            (self.splits, "splits"),
            (self.incomplete_seeds, "seeds without the split point"),
            (self.held_split_entries, "waits of a split entry"),
            (self.retries_across_splits, "retries across a split"),
            (self.rerouted_requests, "rerouted requests"),
        ]
    }

    /// Adds the counters of another execution.
    pub fn add(&mut self, other: &Self) {
        for (key, times) in &other.faults {
            *self.faults.entry(*key).or_default() += times;
        }
        for point in Point::ALL {
            self.points[*point as usize] += other.points[*point as usize];
            self.crashed[*point as usize] += other.crashed[*point as usize];
        }

        self.steps += other.steps;
        self.acknowledged += other.acknowledged;
        self.leader_changes += other.leader_changes;
        self.reads += other.reads;
        self.follower_reads += other.follower_reads;
        self.truncated_entries += other.truncated_entries;
        self.lost_records += other.lost_records;
        self.records_after_gap += other.records_after_gap;
        self.lost_writes += other.lost_writes;
        self.zoned_acknowledgements += other.zoned_acknowledgements;
        self.zone_rejections += other.zone_rejections;
        self.eligible_elections += other.eligible_elections;
        self.liveness_checks += other.liveness_checks;
        self.splits += other.splits;
        self.incomplete_seeds += other.incomplete_seeds;
        self.held_split_entries += other.held_split_entries;
        self.retries_across_splits += other.retries_across_splits;
        self.rerouted_requests += other.rerouted_requests;
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<25}", "fault")?;
        for role in Role::ALL {
            write!(f, "{role:>11}")?;
        }

        for fault in Fault::ALL {
            write!(f, "\n{fault:<25}")?;
            for role in Role::ALL {
                match self.faults.get(&(*fault, role)) {
                    Some(times) => write!(f, "{times:>11}")?,
                    None if fault.applies_to(role) => write!(f, "{:>11}", 0)?,
                    None => write!(f, "{:>11}", "-")?,
                }
            }
        }

        write!(f, "\n{:<28}{:>11}{:>11}", "point", "passed", "crashes")?;
        for point in Point::ALL.iter().filter(|point| self.splits > 0 || !point.is_split_step()) {
            let passed = self.points[*point as usize];
            let crashed = self.crashed[*point as usize];
            write!(f, "\n{:<28}{passed:>11}{crashed:>11}", point.name())?;
        }

        if self.splits > 0 {
            let outcomes = self.split_outcomes().map(|(times, name)| format!("{times} {name}"));
            write!(f, "\n{}", outcomes.join("; "))?;
        }
        write!(
            f,
            "\n{} divergent entries truncated; {} unsynced records lost, {} behind them void; {} acknowledged writes \
             lost with all disks that had them",
            self.truncated_entries, self.lost_records, self.records_after_gap, self.lost_writes
        )?;
        write!(
            f,
            "\n{} acknowledgements checked against min_insync_zones; {} writes rejected for too few zones",
            self.zoned_acknowledgements, self.zone_rejections
        )?;
        write!(
            f,
            "\n{} elections from outside the in-sync set; {} partitions had to become writable during a lasting fault",
            self.eligible_elections, self.liveness_checks
        )
    }
}
