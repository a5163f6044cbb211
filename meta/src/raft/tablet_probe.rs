//! Asks another nameserver whether it can reach tablets that appear silent to this one (R19).
//!
//! Invariant: only registered tablets are probed, at the addresses in the prober's own metadata.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::{self, FuturesUnordered};
use stela_proto::raft as pb;
use stela_types::ids::{Incarnation, TabletId};
use tonic::Request;

use super::channels::Lane;
use super::node::RaftNode;
use crate::probe::{ProbeResult, probe};

/// The timeout of a `Reach` request. A probe takes at most 400 ms, so a live nameserver responds in time.
const REACH_TIMEOUT: Duration = Duration::from_millis(1000);
/// The maximum number of concurrent probes.
const MAX_CONCURRENT_PROBES: usize = 256;

impl RaftNode {
    /// Returns whether the first other nameserver to respond can reach any of these tablets, or `None` if none responds
    /// (R19).
    pub async fn reached_by_another(&self, tablets: &BTreeSet<TabletId>) -> Option<bool> {
        let tablets: Vec<u32> = tablets.iter().map(|t| t.0).collect();
        let send_request = |(endpoint, from): (String, pb::Identity)| {
            let tablets = tablets.clone();
            async move {
                let mut client = self.channels().client(&endpoint, Lane::Control).ok()?;
                let mut request = Request::new(pb::ReachRequest { from: Some(from), tablets });
                request.set_timeout(REACH_TIMEOUT);
                let answer = tokio::time::timeout(REACH_TIMEOUT, client.reach(request)).await;
                answer.ok()?.ok().map(|reply| reply.into_inner().reached)
            }
        };
        let mut answers: FuturesUnordered<_> = self.peers().into_iter().map(send_request).collect();
        while let Some(answer) = answers.next().await {
            if answer.is_some() {
                return answer;
            }
        }
        None
    }

    /// Returns whether this nameserver can reach any of these tablets.
    pub(super) async fn can_reach_any(&self, tablets: &[u32]) -> bool {
        let asked: BTreeSet<TabletId> = tablets.iter().map(|t| TabletId(*t)).collect();
        let known: Vec<(String, Incarnation)> = self.store().read(|state| {
            let known = asked.iter().filter_map(|t| state.tablets.get(t));
            known.map(|t| (t.endpoint.clone(), t.incarnation)).collect()
        });
        let probes = known.into_iter().map(|(endpoint, run)| async move {
            probe(&endpoint, run).await == ProbeResult::Alive
        });
        let mut found = stream::iter(probes).buffer_unordered(MAX_CONCURRENT_PROBES);
        while let Some(is_alive) = found.next().await {
            if is_alive {
                return true;
            }
        }
        false
    }
}
