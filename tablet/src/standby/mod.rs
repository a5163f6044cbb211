//! The tablet's part in replication between clusters. `docs/internals/cluster-replication.md` states the rules, and
//! [`stela_standby`] makes the decisions.
//!
//! A primary's leader appends a *marker*, which identifies it, before any other entry. A log's *history* is its markers
//! and its last offset, and two histories show up to which offset their logs are equal (X3). A *watermark* pairs a time
//! with an offset: a standby that has committed the offset has every write acknowledged before that time (X8).
//!
//! * On the primary, [`source`] sends entries and snapshots.
//! * On a standby, [`fetch`] requests entries and [`append`] stores them. [`reset`] rewinds a partition or replaces it
//!   with the primary's snapshot. [`progress`] reports to the nameserver.
//! * [`repair`] replaces a primary's partition with a standby's.
//! * [`mod@verify`] compares the rows of both sides. [`compression`] encodes their messages.
//!
//! These tasks share a [`Standby`]. Writes need the cluster's role and the markers in a leader's log too, so those are
//! in [`standby`](crate::node::standby) and [`standby_leader`](crate::write::standby_leader).

mod append;
mod compression;
mod fetch;
mod progress;
#[cfg(test)]
mod released;
mod repair;
mod reset;
mod source;
mod state;
mod verify;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};

pub(crate) use self::reset::on_view;
pub(crate) use self::source::source_service;
pub(crate) use self::state::Standby;
#[cfg(test)]
pub(crate) use self::verify::checksums;
pub(crate) use self::verify::verify;
use crate::admission::Admission;
use crate::node::Node;
use crate::replica::LocalReplica;

/// The interval at which a standby's tablet collects the progress of its partitions.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Runs one fetcher for each of the primary's tablets, and reports the progress, until the node stops.
pub(crate) async fn run(standby: Arc<Standby>, admission: Arc<Admission>) {
    let node = &standby.node;
    let mut tasks = JoinSet::new();
    let mut fetchers: BTreeMap<String, AbortHandle> = BTreeMap::new();
    let mut reporter = progress::Reporter::default();
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = tokio::time::sleep(PROGRESS_INTERVAL) => {}
        }

        node.cluster.standby.sample_log(node.time.now(), node.log.start(), node.log.end());
        release_after_demotion(node);

        // Fetchers are stopped and started as the primary's leaders move between tablets.
        let sources = node.cluster.standby.sources();
        fetchers.retain(|endpoint, fetcher| {
            let is_needed = sources.endpoints.contains(endpoint);
            if !is_needed {
                fetcher.abort();
            }
            is_needed
        });
        while tasks.try_join_next().is_some() {}
        for endpoint in &sources.endpoints {
            let start =
                || tasks.spawn(fetch::run(standby.clone(), admission.clone(), endpoint.clone()));
            fetchers.entry(endpoint.clone()).or_insert_with(start);
        }

        reporter.report(&standby);
    }
}

/// On a standby, releases the log once no replica ends with writes that this cluster has accepted as the primary. Until
/// then, the log tells exactly which writes the new primary lacks.
fn release_after_demotion(node: &Node) {
    let Some(role) = node.cluster.standby.standby_role() else { return };
    if node.cluster.standby.needed_log_position().is_none() {
        return;
    }

    let may_have_own_writes = |replica: &LocalReplica| {
        let Some(stream) = replica.store.table().stream else { return false };
        let last = replica.store.markers().of(stream).last();
        replica.loading().is_some()
            || last.is_some_and(|(_, marker)| marker.generation.primary == role.cluster())
    };
    if !node.shards().any(|shard| shard.partitions.values().any(may_have_own_writes)) {
        node.cluster.standby.release_log();
    }
}
