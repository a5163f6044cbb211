//! Lists tablets, tables and operations. The active controller answers, because only it has the tablets' reports.

use std::collections::BTreeMap;

use stela_common::clock::{Millis, wall_ms};
use stela_proto::nameserver as pb;
use stela_types::code::Refusal;
use stela_types::ids::{TableId, TabletId};
use stela_types::wire;
use tonic::Request;

use super::forward::{Peer, Routed};
use super::nameserver::NameserverService;
use super::show;

impl NameserverService {
    /// Lists the tablets by address. Only the active controller has their reports.
    pub(super) async fn tablets(&self) -> Result<pb::ShowTabletReply, Refusal> {
        self.group().linearizable().await?;
        let now = wall_ms();
        Ok(self.control().read_state(|volatile, state| {
            let mut replicas: BTreeMap<TabletId, u32> = BTreeMap::new();
            for replica in state.partitions.values().flat_map(|partition| &partition.replicas) {
                *replicas.entry(replica.tablet).or_default() += 1;
            }

            let mut tablets: Vec<pb::TabletRow> = state
                .tablets
                .iter()
                .map(|(id, tablet)| pb::TabletRow {
                    endpoint: tablet.endpoint.clone(),
                    healthy: tablet.healthy,
                    age_ms: now.saturating_sub(tablet.since),
                    id: id.0,
                    known_index: volatile.applied_index_of(*id),
                    sdk_endpoint: tablet.sdk_endpoint.clone(),
                    leaving: tablet.leaving,
                    replicas: replicas.get(id).copied().unwrap_or(0),
                    unreachable: volatile
                        .reachability
                        .failure_reason(*id, tablet.incarnation)
                        .unwrap_or_default(),
                    version: volatile.version_of(*id, tablet.incarnation).to_owned(),
                    leased: volatile.is_suspected_with_lease(
                        *id,
                        tablet.incarnation,
                        Millis::now(),
                    ),
                })
                .collect();

            tablets.sort_by(|a, b| a.endpoint.cmp(&b.endpoint));
            pb::ShowTabletReply { status: wire::ok(), tablets }
        }))
    }

    /// Returns the active controller's rows for `showtable`.
    pub(super) async fn tables(
        &self,
        request: Request<pb::ShowTableRequest>,
    ) -> Result<pb::ShowTableReply, Refusal> {
        let send_request = |mut peer: Peer, request| async move { peer.show_table(request).await };
        let request = match self.route_to_controller(request, send_request).await? {
            Routed::Local(request) => request,
            Routed::Forwarded(reply) => return Ok(reply),
        };

        self.group().linearizable().await?;
        let complete_until = self.control().complete_until();
        Ok(self.control().read_state(|volatile, state| {
            let (mut tables, more) = show::tables(volatile, state, &request, Millis::now());
            for row in &mut tables {
                let tid = row.table.as_ref().map(|table| TableId(table.tid));
                row.complete_until = tid.and_then(|tid| complete_until.get(&tid)).copied();
            }

            let index = state.applied;
            let level = state.level.0;
            let cluster_id = state.cluster_id().to_owned();
            pb::ShowTableReply { status: wire::ok(), tables, index, more, level, cluster_id }
        }))
    }

    /// Returns the active controller's rows for `showopstatus`.
    pub(super) async fn ops(
        &self,
        request: Request<pb::ShowOpStatusRequest>,
    ) -> Result<pb::ShowOpStatusReply, Refusal> {
        let send_request =
            |mut peer: Peer, request| async move { peer.show_op_status(request).await };
        let request = match self.route_to_controller(request, send_request).await? {
            Routed::Local(request) => request,
            Routed::Forwarded(reply) => return Ok(reply),
        };

        self.group().linearizable().await?;
        let ops = self.control().read_state(|volatile, state| show::ops(volatile, state, &request));
        Ok(pb::ShowOpStatusReply { status: wire::ok(), ops })
    }
}
