//! The queued writes of one table in one shard. Its partitions take turns and share one limit.
//!
//! **Invariants**: `ready` lists exactly the partitions that have queued writes, and `limit_usage` is the sum of that
//! of all partitions.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use stela_types::ids::{PartitionId, PartitionKey, TableId};
use stela_types::schema::Ack;

use super::partition::{PartitionQueue, Progress, SpareBuffers};
use super::{Batch, Conditions, Flight, Size};
use crate::admission::congestion::CongestionLimit;

/// The bytes that a table may take per turn. A larger write is paid for by skipping turns.
const QUANTUM_BYTES: isize = 64 << 10;
const PROGRESS_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// A partition is forgotten after this long without an acknowledgement.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of one table.
pub(super) struct TableQueue<T> {
    partitions: BTreeMap<PartitionId, PartitionQueue<T>>,
    /// The partitions with queued writes, in the order of their next turns.
    ready: VecDeque<PartitionId>,
    /// The bytes left of the current turn, which are negative after a large write.
    credit: isize,
    congestion: CongestionLimit,
    limit_usage: usize,
    last_progress_check: Option<Instant>,
    /// Whether a write has left since the last call of [`Self::advancing`].
    has_advanced: bool,
}

impl<T> Default for TableQueue<T> {
    fn default() -> Self {
        Self {
            partitions: BTreeMap::new(),
            ready: VecDeque::new(),
            credit: 0,
            congestion: CongestionLimit::default(),
            limit_usage: 0,
            last_progress_check: None,
            has_advanced: false,
        }
    }
}

impl<T> TableQueue<T> {
    pub(super) fn has_backlog(&self) -> bool {
        !self.ready.is_empty()
    }

    pub(super) fn is_unused(&self) -> bool {
        self.partitions.is_empty()
    }

    pub(super) fn backlogs(&self) -> impl Iterator<Item = (PartitionId, usize)> {
        self.ready.iter().filter_map(|pid| Some((*pid, self.partitions.get(pid)?.charge)))
    }

    pub(super) fn advancing(&mut self) -> impl Iterator<Item = &T> {
        let has_advanced = std::mem::take(&mut self.has_advanced);
        let partitions = self
            .partitions
            .values()
            .filter(move |partition| has_advanced && partition.progress == Progress::Normal);
        partitions.flat_map(PartitionQueue::writes)
    }

    pub(super) fn push(
        &mut self,
        pid: PartitionId,
        size: Size,
        write: T,
        spares: &mut SpareBuffers<T>,
    ) {
        let partition = self.partitions.entry(pid).or_insert_with(|| spares.new_partition());
        if !partition.has_backlog() {
            self.ready.push_back(pid);
        }
        partition.push(size, write);
    }

    /// Moves one turn's writes into `batch`. Returns whether another turn may yield more.
    pub(super) fn take_turn(
        &mut self,
        tid: TableId,
        conditions: Conditions,
        batch: &mut Batch<T>,
        spares: &mut SpareBuffers<T>,
    ) -> bool {
        if conditions.is_shared {
            self.congestion.enter_period(conditions.period, conditions.now);
            self.check_progress(conditions.now);
        }

        // Debt carries over from the last turn, but unused credit does not.
        self.credit = self.credit.min(0) + QUANTUM_BYTES;

        // The turn also ends once every partition in a row has yielded nothing.
        let mut blocked = 0;
        while self.credit > 0
            && blocked < self.ready.len()
            && let Some(pid) = self.ready.pop_front()
        {
            let before = batch.writes.len();
            self.take_from(PartitionKey { tid, pid }, conditions, batch, spares);
            blocked = if batch.writes.len() == before { blocked + 1 } else { 0 };
        }
        blocked < self.ready.len()
    }

    /// Takes writes of one partition as far as the credit and the limit allow, and requeues it if it has more.
    fn take_from(
        &mut self,
        key: PartitionKey,
        conditions: Conditions,
        batch: &mut Batch<T>,
        spares: &mut SpareBuffers<T>,
    ) {
        // An equal share for each partition keeps a slow one from occupying the whole limit.
        let limit = self.congestion.limit();
        let share = limit.div_ceil(self.partitions.len().max(1));
        let Some(partition) = self.partitions.get_mut(&key.pid) else { return };

        while self.credit > 0 && partition.has_backlog() {
            let is_full = self.limit_usage >= limit || partition.in_flight >= share;
            match partition.progress {
                Progress::Normal if conditions.is_shared && is_full => {
                    self.congestion.mark_full();
                    break;
                }
                Progress::Stalled if conditions.is_shared => break,
                _ => {}
            }

            let Some((Size { bytes, charge }, write)) = partition.pop_oldest() else { break };
            self.has_advanced = true;
            if conditions.is_shared {
                if partition.in_flight == 0 {
                    partition.last_progress = Some(conditions.now);
                }
                self.limit_usage -= partition.limit_usage();
                partition.in_flight += bytes;
                self.limit_usage += partition.limit_usage();
            }

            self.credit -= bytes.cast_signed();
            batch.bytes += bytes;
            batch.charge += charge;

            // The level is a placeholder until the write is acknowledged.
            let flight = Flight { key, bytes, accepted_at: conditions.now, level: Ack::All };
            batch.writes.push((flight, write));
        }

        if partition.has_backlog() {
            self.ready.push_back(key.pid);
        } else if partition.is_unused()
            && let Some(unused) = self.partitions.remove(&key.pid)
        {
            spares.recycle(unused);
        }
    }

    /// Detects stalled and stuck partitions, whose writes in flight then stop counting against the limit.
    fn check_progress(&mut self, now: Instant) {
        let is_recent = |time: Instant| now.duration_since(time) < PROGRESS_CHECK_INTERVAL;
        if self.last_progress_check.is_some_and(is_recent) {
            return;
        }

        self.last_progress_check = Some(now);
        let target = self.congestion.target_latency();
        for partition in self.partitions.values_mut() {
            partition.check_progress(now, target);
        }
        self.limit_usage = self.partitions.values().map(PartitionQueue::limit_usage).sum();
    }

    pub(super) fn finish(&mut self, flight: Flight, acknowledged_at: Option<Instant>) {
        let Some(partition) = self.partitions.get_mut(&flight.key.pid) else { return };
        self.limit_usage -= partition.limit_usage();
        partition.in_flight -= flight.bytes;

        if let Some(now) = acknowledged_at {
            partition.last_progress = Some(now);
            partition.is_known = true;
            self.congestion.on_acknowledged(flight.level, flight.accepted_at, now);
        }
        if acknowledged_at.is_some() || partition.in_flight == 0 {
            partition.progress = Progress::Normal;
        }

        self.limit_usage += partition.limit_usage();
        if partition.is_unused() {
            self.partitions.remove(&flight.key.pid);
        }
    }

    pub(super) fn evict(&mut self, pid: PartitionId) -> Option<(Size, T)> {
        let partition = self.partitions.get_mut(&pid)?;
        let evicted = partition.pop_newest()?;
        if !partition.has_backlog() {
            self.ready.retain(|ready| *ready != pid);
        }
        if partition.is_unused() {
            self.partitions.remove(&pid);
        }
        Some(evicted)
    }

    /// Forgets the partitions that are no longer written, so that they do not reduce the shares of the others.
    pub(super) fn forget_idle(&mut self, now: Instant) {
        self.partitions.retain(|_, partition| {
            partition.shrink();
            partition.is_known &= partition.time_without_progress(now) < IDLE_TIMEOUT;
            !partition.is_unused()
        });
    }
}
