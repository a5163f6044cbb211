//! The size of a partition and the work that it causes.

use stela_common::clock::Millis;
use stela_types::ids::PartitionKey;

/// The interval at which the noise changes the size of every partition.
pub const NOISE_INTERVAL_MS: u64 = 25_000;

/// The resources that one replica of a partition needs, or the sum for several replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Workload {
    pub disk: u64,
    pub memory: u64,
    /// The CPU time of the leader, in thousandths of a thread.
    pub millicores: u64,
}

impl Workload {
    /// Returns the workload of a partition without requests.
    pub const fn idle(disk: u64, memory: u64) -> Self {
        Self { disk, memory, millicores: 0 }
    }

    /// Returns this workload with its sizes scaled.
    pub fn scaled(self, per_mille: u64) -> Self {
        Self { disk: self.disk * per_mille / 1000, memory: self.memory * per_mille / 1000, ..self }
    }

    /// Returns this workload with sizes that deviate by at most 1%.
    ///
    /// The deviation alternates between two values. A cluster has therefore seen both before it counts as converged,
    /// and a later move cannot be excused by a size that crossed a threshold for the first time.
    pub fn with_noise(self, key: PartitionKey, now: Millis) -> Self {
        let deviation = u64::from(key.tid.0 * 5 + key.pid.0 * 13) % 21;
        let is_even_interval = (now.0 / NOISE_INTERVAL_MS).is_multiple_of(2);
        self.scaled(if is_even_interval { 990 + deviation } else { 1010 - deviation })
    }
}

impl std::ops::Add for Workload {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            disk: self.disk + other.disk,
            memory: self.memory + other.memory,
            millicores: self.millicores + other.millicores,
        }
    }
}

impl std::iter::Sum for Workload {
    fn sum<I: Iterator<Item = Self>>(workloads: I) -> Self {
        workloads.fold(Self::default(), |sum, workload| sum + workload)
    }
}
