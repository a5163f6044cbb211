//! The tablet's part in replication between clusters. `docs/internals/cluster-replication.md` states the rules, and
//! [`stela_standby`] makes the decisions.
//!
//! * `sites` is what the tablet knows of its own cluster's role and of the primary's leaders.
//! * `leader` tracks the markers in a leader's log, and admits its writes.
//! * On the primary, `source` sends entries and snapshots, and `retention` keeps the log that standbys need.
//! * On a standby, `fetch` requests entries and `append` stores them. `reset` rewinds a partition or replaces it with the
//!   primary's snapshot. `progress` reports to the nameserver.
//! * `repair` replaces a primary's partition with a standby's.
//! * `verify` compares the rows of both sides. `compression` encodes their messages.

mod append;
mod compression;
mod fetch;
mod leader;
mod progress;
#[cfg(test)]
mod released;
mod repair;
mod reset;
mod retention;
mod sites;
mod source;
mod verify;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};

pub(crate) use self::leader::{RemoteState, may_answer_retry, prepare_write};
pub(crate) use self::reset::on_view;
pub(crate) use self::sites::Sites;
pub(crate) use self::source::source_service;
#[cfg(test)]
pub(crate) use self::verify::checksums;
pub(crate) use self::verify::verify;
use crate::node::Node;

/// The interval at which a standby's tablet collects the progress of its partitions.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Runs one fetcher for each of the primary's tablets, and reports the progress, until the node stops.
pub(crate) async fn run(node: Arc<Node>) {
    let mut tasks = JoinSet::new();
    let mut fetchers: BTreeMap<String, AbortHandle> = BTreeMap::new();
    let mut reporter = progress::Reporter::default();
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = tokio::time::sleep(PROGRESS_INTERVAL) => {}
        }
        node.sites.sample_log(node.time.now(), node.log.start(), node.log.end());
        retention::release_after_demotion(&node);
        let sources = node.sites.sources();
        fetchers.retain(|endpoint, fetcher| {
            let is_needed = sources.endpoints.contains(endpoint);
            if !is_needed {
                fetcher.abort();
            }
            is_needed
        });
        while tasks.try_join_next().is_some() {}
        for endpoint in &sources.endpoints {
            let start = || tasks.spawn(fetch::run(node.clone(), endpoint.clone()));
            fetchers.entry(endpoint.clone()).or_insert_with(start);
        }
        reporter.report(&node);
    }
}
