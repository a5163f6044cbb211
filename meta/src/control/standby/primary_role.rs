//! The primary's controller: publishes the catalog, tracks the log that its standbys need, and ends switchovers (X9,
//! X10).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use stela_common::clock::Millis;
use stela_meta_state::standby::{StandbyChange, StandbyGroup};
use stela_meta_state::standby_catalog::Catalog;
use stela_meta_state::state::State;
use stela_proto::standby as pb;
use stela_standby::REPAIR_LEVEL;
use stela_standby::generation::{ClusterId, Generation};
use stela_standby::role::Mode;
use stela_types::code::Refusal;
use stela_types::ids::StreamId;

use super::obstacles::is_dropped_and_down;
use super::wire::{encode_catalog, encode_routes};
use super::{Control, GroupState};

/// A switchover is aborted, and writes resume, if the successor has not caught up within this time.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);
/// A switchover continues without the dropped tables after this time, so that they cannot abort it.
const DROPPED_DRAIN_TIMEOUT: Duration = Duration::from_secs(12);
/// If the tablets of a dropped table are down, the other dropped tables get this long after the visible ones.
const DROPPED_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// The times of a switchover, as one controller has seen them.
struct Drain {
    generation: Generation,
    started: Millis,
    /// When the successor first had all visible tables.
    visible_drained: Option<Millis>,
}

impl Drain {
    /// Returns whether to stop waiting for the dropped tables, given that the successor has all visible ones.
    fn skips_dropped(&mut self, is_any_down: bool, now: Millis) -> bool {
        let waited = now.since(*self.visible_drained.get_or_insert(now));
        (is_any_down && waited >= DROPPED_GRACE_PERIOD)
            || now.since(self.started) >= DROPPED_DRAIN_TIMEOUT
    }
}

/// The catalog and the routes as of one Raft index.
pub(super) struct Published {
    pub(super) catalog: pb::Catalog,
    pub(super) routes: pb::Routes,
}

impl Published {
    pub(super) fn hashes(&self) -> [u64; 2] {
        [self.catalog.hash, self.routes.hash]
    }
}

/// The volatile state of a primary's controller.
#[derive(Default)]
pub(super) struct PrimaryState {
    published: Option<Published>,
    /// The running or last switchover.
    draining: Option<Drain>,
    /// The time before which all standbys have every write, or 0 if it is unknown.
    pub(super) complete_until_ms: u64,
}

impl PrimaryState {
    /// Returns the current catalog and routes.
    pub(super) fn publish(&mut self, state: &State, replication: &StandbyGroup) -> &Published {
        self.published.take_if(|published| published.catalog.index != state.catalog_index());
        self.published.get_or_insert_with(|| Published {
            catalog: encode_catalog(&Catalog::of(state, replication)),
            routes: encode_routes(state),
        })
    }
}

impl GroupState {
    /// Returns the last progress that a standby has reported in the current lineage.
    pub(super) fn reported_progress(
        &self,
        replication: &StandbyGroup,
        standby: ClusterId,
    ) -> BTreeMap<StreamId, &pb::TableProgress> {
        let lineage = replication.role.generation().lineage;
        let peer = self.peers.get(&standby).filter(|peer| {
            peer.generation().is_some_and(|generation| generation.lineage == lineage)
        });
        peer.iter()
            .flat_map(|peer| &peer.site.tables)
            .map(|table| (StreamId(table.stream), table))
            .collect()
    }

    /// Returns the time before which all standbys have every write.
    fn oldest_watermark(&self, state: &State, replication: &StandbyGroup) -> u64 {
        let standbys =
            replication.membership.sites.keys().filter(|id| **id != replication.role.cluster());
        let oldest = |standby: &ClusterId| {
            let reported = self.reported_progress(replication, *standby);
            let times = state.replicated_tables().filter_map(|(stream, table)| {
                match reported.get(&stream) {
                    Some(progress) => Some(progress.complete_until),
                    // A standby does not create a table that has been dropped.
                    None => table.hidden.is_none().then_some(0),
                }
            });
            times.min().unwrap_or(u64::MAX)
        };

        standbys.map(oldest).min().unwrap_or(0)
    }

    /// Returns the change that ends the running switchover, once the successor has caught up or the time is over.
    fn end_switchover(
        &mut self,
        state: &State,
        replication: &StandbyGroup,
        successor: ClusterId,
    ) -> Option<StandbyChange> {
        let generation = replication.role.generation();
        let now = Millis::now();
        let catalog_hash = self.primary.publish(state, replication).catalog.hash;

        // The timeout starts when this controller first sees the switchover.
        self.primary.draining.take_if(|drain| drain.generation != generation);
        let drain = self.primary.draining.get_or_insert(Drain {
            generation,
            started: now,
            visible_drained: None,
        });

        let is_any_down =
            state.replicated_tables().any(|(_, table)| is_dropped_and_down(state, table));
        let current_successor = self.peers.get(&successor).filter(|peer| {
            peer.generation() == Some(generation) && peer.site.catalog_hash == catalog_hash
        });
        let is_drained = match current_successor {
            Some(peer) if peer.site.drained => true,
            Some(peer) if peer.site.visible_drained => drain.skips_dropped(is_any_down, now),
            _ => false,
        };

        if is_drained {
            Some(StandbyChange::CompleteSwitchover(generation))
        } else if now.since(drain.started) >= DRAIN_TIMEOUT {
            Some(StandbyChange::AbortSwitchover(Some(generation)))
        } else {
            None
        }
    }

    /// Returns the highest catalog index that a standby has seen, if it proves that this cluster was rolled back (X16).
    pub(super) fn index_before_rollback(
        &self,
        state: &State,
        replication: &StandbyGroup,
    ) -> Option<u64> {
        let standbys = self
            .peers
            .values()
            .filter(|peer| peer.generation() == Some(replication.role.generation()));
        let standby_index = standbys.map(|peer| peer.site.catalog_index).max();
        standby_index.filter(|standby_index| *standby_index > state.catalog_index())
    }

    /// Returns the changes that record new nameservers of any cluster. `own` lists those of this one.
    fn address_changes(&self, replication: &StandbyGroup, own: &Vec<String>) -> Vec<StandbyChange> {
        let changes = replication.membership.sites.iter().filter_map(|(id, site)| {
            let current = if *id == replication.role.cluster() {
                own
            } else {
                &self.peers.get(id)?.site.nameservers
            };
            (!current.is_empty() && *current != site.nameservers)
                .then(|| StandbyChange::SetNameservers(*id, current.clone()))
        });
        changes.collect()
    }
}

/// Runs one pass on a primary.
pub(super) async fn pass(control: &Control) {
    let nameservers = control.nameservers();
    let changes = control.with_group(|sites, state, replication| {
        // A primary's tablets must not keep the routes from its time as a standby.
        if sites.sources.as_ref().is_none_or(|sources| sources.routes.is_some()) {
            sites.sources = Some(Arc::default());
        }
        sites.primary.complete_until_ms = sites.oldest_watermark(state, replication);

        let mut changes = match replication.role.mode() {
            Mode::Draining { successor } => {
                sites.end_switchover(state, replication, successor).into_iter().collect()
            }
            Mode::Primary => sites.address_changes(replication, &nameservers),
            Mode::Standby => return Vec::new(),
        };

        if state.level >= REPAIR_LEVEL
            && let Some(standby_index) = sites.index_before_rollback(state, replication)
        {
            changes.push(StandbyChange::AdvanceCatalog(standby_index));
        }
        changes.extend(sites.progress.requested_resets(state, replication));
        changes.extend(sites.finished_repairs(state, replication));
        changes
    });

    for change in changes.unwrap_or_default() {
        let outcome = control.change_replication(vec![change.clone()]).await;
        log_outcome(outcome, &change);
    }
}

fn log_outcome(outcome: Result<(), Refusal>, change: &StandbyChange) {
    match (outcome, change) {
        (Err(error), change) => {
            tracing::warn!(%error, ?change, "cannot change the replication; will retry")
        }
        (Ok(()), StandbyChange::CompleteSwitchover(_)) => {
            tracing::info!("the switchover is complete; this cluster is now a standby")
        }
        (Ok(()), StandbyChange::AbortSwitchover(_)) => {
            tracing::warn!("the switchover timed out; accepting writes again")
        }
        (Ok(()), StandbyChange::AdvanceCatalog(_)) => {
            tracing::warn!("a standby knows newer metadata; this cluster was rolled back")
        }
        (Ok(()), _) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_switchover_still_waits_for_its_dropped_tables() {
        let generation = Generation::first(ClusterId(1));
        let mut drain = Drain { generation, started: Millis(0), visible_drained: None };
        for (now_ms, is_any_down, skips) in
            [(3000, true, false), (4000, true, true), (11_000, false, false), (12_000, false, true)]
        {
            assert_eq!(drain.skips_dropped(is_any_down, Millis(now_ms)), skips, "{now_ms} ms");
        }
    }
}
