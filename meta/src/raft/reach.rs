//! R19: asks another nameserver whether it reaches tablets that are silent here.
//!
//! Invariant: only registered tablets are probed, at the addresses in the own state.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::{self, FuturesUnordered};
use stela_proto::raft as pb;
use stela_types::ids::{Incarnation, TabletId};
use tonic::Request;

use super::channels::Lane;
use super::node::RaftNode;
use crate::probe::{Handshake, probe};

/// A nameserver that is alive answers within this time, as a handshake takes 400 ms at most.
const ANSWER: Duration = Duration::from_millis(1000);
/// Handshakes at a time.
const AT_ONCE: usize = 256;

impl RaftNode {
    /// R19: whether the first other nameserver that answers can reach any of these tablets; `None`: none answers.
    pub async fn reached_by_another(&self, tablets: &BTreeSet<TabletId>) -> Option<bool> {
        let tablets: Vec<u32> = tablets.iter().map(|t| t.0).collect();
        let ask = |(endpoint, from): (String, pb::Identity)| {
            let tablets = tablets.clone();
            async move {
                let mut client = self.channels().client(&endpoint, Lane::Talk).ok()?;
                let mut request = Request::new(pb::ReachRequest { from: Some(from), tablets });
                request.set_timeout(ANSWER);
                let answer = tokio::time::timeout(ANSWER, client.reach(request)).await;
                answer.ok()?.ok().map(|reply| reply.into_inner().reached)
            }
        };
        let mut answers: FuturesUnordered<_> = self.others().into_iter().map(ask).collect();
        while let Some(answer) = answers.next().await {
            if answer.is_some() {
                return answer;
            }
        }
        None
    }

    /// Returns whether any of these tablets answers this nameserver.
    pub(super) async fn reaches(&self, tablets: &[u32]) -> bool {
        let asked: BTreeSet<TabletId> = tablets.iter().map(|t| TabletId(*t)).collect();
        let known: Vec<(String, Incarnation)> = self.store().read(|state| {
            let known = asked.iter().filter_map(|t| state.tablets.get(t));
            known.map(|t| (t.endpoint.clone(), t.incarnation)).collect()
        });
        let looks = known
            .into_iter()
            .map(|(endpoint, run)| async move { probe(&endpoint, run).await == Handshake::There });
        let mut found = stream::iter(looks).buffer_unordered(AT_ONCE);
        while let Some(there) = found.next().await {
            if there {
                return true;
            }
        }
        false
    }
}
