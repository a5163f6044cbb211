//! Describes the progress of replicas that are catching up, in bytes.

use stela_types::ids::{PartitionKey, TabletId};
use stela_types::plural::pluralize;
use stela_types::units::size;

use super::Pass;
use crate::observed::Observed;
use crate::state::{Partition, State};

/// The combined progress of some replicas.
#[derive(Default)]
struct Totals {
    replicas: usize,
    received_bytes: u64,
    total_bytes: u64,
}

/// Describes how far the replicas that are out of sync have caught up. Returns `None` if none is doing so.
#[must_use]
pub fn recovery_progress(state: &State, observed: &Observed) -> Option<String> {
    Pass::new(state, observed).describe_copies(|_, _| true)
}

impl Pass<'_> {
    /// Describes how far the replicas of the selected partitions have caught up. Returns `None` if none is doing so.
    pub(super) fn describe_copies(
        &self,
        is_selected: impl Fn(PartitionKey, &Partition) -> bool,
    ) -> Option<String> {
        let mut totals = Totals::default();
        for (key, partition) in &self.state.partitions {
            let behind = self.state.recovering_replicas(partition);
            for tablet in behind.filter(|_| is_selected(*key, partition)) {
                let Some((received, total)) = self.bytes_of(*key, partition, tablet) else {
                    continue;
                };
                totals.replicas += 1;
                totals.received_bytes += received;
                totals.total_bytes += total;
            }
        }

        let replicas = pluralize(totals.replicas, "replica is", "replicas are");
        let received = size(totals.received_bytes);
        let total = size(totals.total_bytes);
        (totals.replicas > 0)
            .then(|| format!("{replicas} catching up: {received} of about {total}"))
    }

    /// Returns how many of the leader's bytes a replica has, and how many the leader has.
    fn bytes_of(
        &self,
        key: PartitionKey,
        partition: &Partition,
        tablet: TabletId,
    ) -> Option<(u64, u64)> {
        let leader =
            self.report(key, partition.leader).filter(|_| self.has_leader(key, partition))?;
        let total = leader.disk.max(leader.data_bytes);

        // A replica that replays the log has about the share of the bytes that it has of the entries.
        let offset = self.report(key, tablet).map_or(0, |report| report.offset.0);
        let replayed = u128::from(total) * u128::from(offset) / u128::from(leader.offset.0.max(1));
        let replayed = u64::try_from(replayed).unwrap_or(total);

        let received = self.observed.snapshot_bytes(key, tablet).unwrap_or(replayed);
        Some((received.min(total), total))
    }
}
