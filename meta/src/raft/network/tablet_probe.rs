//! Asks other nameservers whether they can reach tablets that appear silent to this one (R19, R19b).
//!
//! Invariant: only registered tablets are probed, at the addresses in the prober's own metadata.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::{self, FuturesUnordered, Stream};
use stela_proto::raft as pb;
use stela_types::ids::{Incarnation, TabletId};
use tonic::Request;

use super::channels::Lane;
use crate::probe::responder;
use crate::raft::node::RaftNode;

/// The timeout of a `Reach` request on a local network.
const REACH_TIMEOUT: Duration = Duration::from_millis(1000);
/// The limit of a probe for a `Reach` request, so that a live nameserver responds in time even about a distant tablet.
const PROBE_TIMEOUT: Duration = Duration::from_millis(700);
/// The maximum number of concurrent probes.
const MAX_CONCURRENT_PROBES: usize = 256;

impl RaftNode {
    /// Returns whether the first other nameserver to respond can reach any of these tablets, or `None` if none responds
    /// (R19).
    pub async fn reached_by_another(&self, tablets: &BTreeSet<TabletId>) -> Option<bool> {
        let mut replies = self.ask_peers(tablets, false);
        while let Some(reply) = replies.next().await {
            if let Some((_, reply)) = reply {
                return Some(reply.reached);
            }
        }
        None
    }

    /// Returns the address of each other nameserver that responds, with those of the tablets that it can reach (R19b).
    pub async fn reached_by_each_peer(
        &self,
        tablets: &BTreeSet<TabletId>,
    ) -> Vec<(String, BTreeSet<TabletId>)> {
        let replies: Vec<_> = self.ask_peers(tablets, true).collect().await;
        let reached = replies.into_iter().flatten();
        reached
            .map(|(endpoint, reply)| (endpoint, reply.tablets.into_iter().map(TabletId).collect()))
            .collect()
    }

    /// Sends a `Reach` request to each other nameserver. Yields the address and the reply of those that respond.
    /// Unless `lists_all` is set, a nameserver replies as soon as it has reached one tablet.
    fn ask_peers(
        &self,
        tablets: &BTreeSet<TabletId>,
        lists_all: bool,
    ) -> FuturesUnordered<impl Future<Output = Option<(String, pb::ReachReply)>>> {
        let tablets: Vec<u32> = tablets.iter().map(|tablet| tablet.0).collect();
        let send_request = |(endpoint, from): (String, pb::Identity)| {
            let mut request = Request::new(pb::ReachRequest {
                from: Some(from),
                tablets: tablets.clone(),
                lists_all,
            });
            let timeout = self.channels().scale_timeout(REACH_TIMEOUT);
            request.set_timeout(timeout);
            let client = self.channels().client(&endpoint, Lane::Control);

            async move {
                let reply = tokio::time::timeout(timeout, client.ok()?.reach(request)).await;
                Some((endpoint, reply.ok()?.ok()?.into_inner()))
            }
        };
        self.peers().into_iter().map(send_request).collect()
    }

    /// Probes these tablets from this nameserver. Yields each one at whose address a tablet responds, and whether that is
    /// the registered incarnation.
    pub fn probe_tablets(
        &self,
        tablets: &BTreeSet<TabletId>,
    ) -> impl Stream<Item = (TabletId, bool)> + use<> {
        let targets: Vec<(TabletId, String, Incarnation)> = self.store().read(|state| {
            let targets = tablets.iter().filter_map(|id| Some((*id, state.tablets.get(id)?)));
            targets.map(|(id, tablet)| (id, tablet.endpoint.clone(), tablet.incarnation)).collect()
        });

        let timeout = self.channels().scale_timeout(PROBE_TIMEOUT);
        let probes = targets.into_iter().map(move |(id, endpoint, registered)| async move {
            let responder = tokio::time::timeout(timeout, responder(&endpoint)).await.ok()??;
            Some((id, responder.incarnation == registered.0))
        });
        stream::iter(probes).buffer_unordered(MAX_CONCURRENT_PROBES).filter_map(std::future::ready)
    }
}
