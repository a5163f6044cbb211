//! Asks other nameservers whether they can reach tablets that appear silent to this one (R19b, R43), or each other.
//!
//! Invariant: only registered tablets and members are probed, at the addresses in the prober's own metadata.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::{self, FuturesUnordered, Stream};
use stela_common::clock::ms;
use stela_proto::raft as pb;
use stela_types::ids::{Incarnation, TabletId};

use super::channels::Lane;
use crate::padding::padding;
use crate::probe::padded_responder;
use crate::raft::node::RaftNode;

/// The timeout of a `Reach` request on a local network.
const REACH_TIMEOUT: Duration = Duration::from_millis(1000);
/// The limit of a probe for a `Reach` request, so that a live nameserver responds in time even about a distant tablet.
const PROBE_TIMEOUT: Duration = Duration::from_millis(700);
/// The maximum number of concurrent probes.
const MAX_CONCURRENT_PROBES: usize = 256;

impl RaftNode {
    /// Returns whether the first other nameserver to respond can reach any of these tablets, or `None` if none responds
    /// (R43).
    pub async fn reached_by_another(&self, tablets: &BTreeSet<TabletId>) -> Option<bool> {
        let mut replies = self.ask_peers(tablets, false).filter_map(std::future::ready);
        replies.next().await.map(|(_, reply)| reply.reached)
    }

    /// Returns the address of each other nameserver that responds, with those of the tablets that it can reach (R19b).
    pub async fn reached_by_each_peer(
        &self,
        tablets: &BTreeSet<TabletId>,
    ) -> Vec<(String, BTreeSet<TabletId>)> {
        let replies: Vec<_> = self.ask_peers(tablets, true).collect().await;
        let reached = |reply: pb::ReachReply| reply.tablets.into_iter().map(TabletId).collect();
        replies.into_iter().flatten().map(|(endpoint, reply)| (endpoint, reached(reply))).collect()
    }

    /// Sends a `Reach` request to each other nameserver. Yields the address and the reply of those that respond.
    /// Unless `lists_all` is set, a nameserver replies as soon as it has reached one tablet.
    fn ask_peers(
        &self,
        tablets: &BTreeSet<TabletId>,
        lists_all: bool,
    ) -> FuturesUnordered<impl Future<Output = Option<(String, pb::ReachReply)>>> {
        let tablets = tablets.iter().map(|tablet| tablet.0).collect();
        let request = pb::ReachRequest { tablets, lists_all, ..Default::default() };
        let timeout = self.channels().scale_timeout(REACH_TIMEOUT);
        let send = |peer| self.send_reach(peer, Lane::Control, request.clone(), timeout);
        self.peers().into_iter().map(send).collect()
    }

    /// Returns those of the `members` that the member `prober` reaches, unless it is silent or older than level 6.
    pub(crate) async fn reached_by(&self, prober: u64, members: &[u64]) -> Option<Vec<u64>> {
        let Some(peer) = self.peers().into_iter().find(|(_, from)| from.to == prober) else {
            return Some(self.probe_members(members, prober).await);
        };
        let request = pb::ReachRequest { members: members.to_vec(), ..Default::default() };
        let timeout = self.channels().scale_timeout(REACH_TIMEOUT);
        let (_, reply) = self.send_reach(peer, Lane::Control, request, timeout).await?;
        Some(reply.members?.ids)
    }

    /// Returns those of the `members` that answer a large request. A leader does not wait for those that miss its
    /// heartbeats, except for the `caller`, which is evidently running.
    pub(super) async fn probe_members(&self, members: &[u64], caller: u64) -> Vec<u64> {
        let is_leader = self.leadership().borrow().here;
        let mut peers = self.peers();
        peers.retain(|(_, from)| members.contains(&from.to));
        peers.retain(|(_, from)| !is_leader || from.to == caller || self.is_responsive(from.to));

        // A link that is slower than this cannot keep a leader's lease alive (O2).
        let timeout = ms(2 * self.config().raft.deadline_ms());
        let probe = pb::ReachRequest { padding: padding(), ..Default::default() };
        let send = |peer| self.send_reach(peer, Lane::Probes, probe.clone(), timeout);
        let replies = join_all(peers.iter().cloned().map(send)).await;
        peers.iter().zip(replies).filter_map(|((_, from), reply)| reply.map(|_| from.to)).collect()
    }

    /// Sends a `Reach` request to a peer, and returns its address and its reply.
    async fn send_reach(
        &self,
        (endpoint, from): (String, pb::Identity),
        lane: Lane,
        request: pb::ReachRequest,
        timeout: Duration,
    ) -> Option<(String, pb::ReachReply)> {
        let mut client = self.channels().client(&endpoint, lane).ok()?;
        let call = client.reach(pb::ReachRequest { from: Some(from), ..request });
        let reply = tokio::time::timeout(timeout, call).await;
        Some((endpoint, reply.ok()?.ok()?.into_inner()))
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
            let responder =
                tokio::time::timeout(timeout, padded_responder(&endpoint)).await.ok()??;
            Some((id, responder.incarnation == registered.0))
        });
        stream::iter(probes).buffer_unordered(MAX_CONCURRENT_PROBES).filter_map(std::future::ready)
    }
}
