//! Creates tables, and begins their restores.

use std::collections::BTreeSet;

use stela_meta_state::command::{Command, DEGRADED_CREATION_LEVEL};
use stela_meta_state::order::TableRef;
use stela_meta_state::placement::plan_degraded_table;
use stela_proto::nameserver as pb;
use stela_proto::nameserver::nameserver_server::Nameserver;
use stela_types::code::{Code, Refusal};
use stela_types::defaults::{REPLICAS, Unspecified};
use stela_types::ids::TabletId;
use stela_types::level::Level;
use stela_types::point::MERGE_LEVEL;
use stela_types::schema::{Hidden, Table};
use stela_types::wire;
use tonic::{Request, Response, Status};

use super::defaults::apply_defaults;
use super::forward::{Peer, Routed};
use super::manual;
use super::nameserver::{NameserverService, write_reply};

/// The number of partitions from which tablets need longer to create a table than a client needs for its first retry.
const LARGE_TABLE_PARTITIONS: u32 = 256;
/// How often a table is placed, if a tablet goes offline each time before the placement is applied.
const PLACEMENT_ATTEMPTS: u32 = 3;
/// The distance between the client IDs of two attempts. It is far from the small numbers that a caller may choose.
const ATTEMPT_CLIENT_OFFSET: u64 = 0x9e37_79b9_7f4a_7c15;

impl NameserverService {
    /// Raises the format level of a cluster without tables immediately, instead of after the controller's delay.
    pub(super) async fn raise_level_of_new_cluster(&self) -> Result<(), Refusal> {
        if self.read(|state| state.tables.is_empty() && state.level < Level::KNOWN).await? {
            // This fails if a process blocks the next level, in which case the active one remains.
            let _ = Nameserver::raise_level(self, Request::new(pb::RaiseLevelRequest {})).await;
            self.group().linearizable().await?;
        }
        Ok(())
    }

    /// Creates a table, or begins its restore if `hidden` is set. The active controller places the replicas, because it
    /// knows the capacity of the tablets.
    pub(super) async fn create(
        &self,
        request: Request<pb::CreateTableRequest>,
        hidden: Option<Hidden>,
    ) -> Result<Response<pb::WriteReply>, Status> {
        let table =
            Table::try_from(request.get_ref().table.as_ref().ok_or(wire::Malformed("table"))?)?;
        // Only a table that is restored with its rows has been split before.
        let split = table.split.filter(|_| hidden.is_some());
        let table = Table { hidden, split, ..table };
        let unspecified = Unspecified::from_names(&request.get_ref().unspecified);

        // An invalid definition is invalid for every retry too, so it can be rejected here.
        if let Err(reason) = check_definition(&table, &unspecified) {
            let refusal =
                Refusal::new(Code::InvalidParameter, format!("check TableMeta failed! {reason}"));
            return Ok(Response::new(write_reply(Err(refusal))));
        }

        let outcome = self.route_and_create(request, table, unspecified).await;
        Ok(Response::new(manual::reply_or_error(outcome)))
    }

    /// Forwards a valid definition to the active controller, or completes, places and proposes it here.
    async fn route_and_create(
        &self,
        request: Request<pb::CreateTableRequest>,
        mut table: Table,
        unspecified: Unspecified,
    ) -> Result<pb::WriteReply, Refusal> {
        let is_restore = table.hidden.is_some();
        let id = request.get_ref().request;
        let has_min_insync = request.get_ref().has_min_insync;
        let allows_missing_replicas = request.get_ref().allow_missing_replicas && !is_restore;

        // A table that is created at the first level keeps that level's key encoding for good.
        self.raise_level_of_new_cluster().await?;
        if self.group().store().read(|state| state.level) < MERGE_LEVEL {
            table.column_sources.clear();
        }

        // Below the table's level the controller may run an older version, which would ignore the options that it does
        // not know. The proposal from this nameserver is rejected instead.
        if table.level() <= self.group().store().read(|state| state.level) {
            let send_request = |mut peer: Peer, request| async move {
                if is_restore {
                    peer.begin_restore(request).await
                } else {
                    peer.create_table(request).await
                }
            };
            if let Routed::Forwarded(reply) =
                self.route_to_controller(request, send_request).await?
            {
                return Ok(reply);
            }
        }

        self.control().record_zones().await;
        let level = self.group().store().read(|state| state.level);
        let may_be_degraded = allows_missing_replicas && level >= DEGRADED_CREATION_LEVEL;

        if may_be_degraded && unspecified.contains(REPLICAS) {
            // The client has also counted drained tablets, which never receive a replica.
            let tablets = self.group().store().read(|state| state.cluster_size().tablets);
            table.replica_num = table.replica_num.min(tablets.max(table.options.min_insync));
        }
        if !is_restore {
            self.group()
                .store()
                .read(|state| apply_defaults(state, &mut table, &unspecified, has_min_insync));
        }

        if may_be_degraded {
            let command = self.control().read_state(|volatile, state| {
                plan_degraded_table(state, volatile.observed(), &table)
            });
            return Ok(self.write(command, id).await);
        }
        Ok(self.place_and_commit(&table, id).await)
    }

    /// Places a new table and proposes it. The table is placed again if one of its tablets has gone offline in between.
    async fn place_and_commit(
        &self,
        table: &Table,
        mut request: Option<pb::RequestId>,
    ) -> pb::WriteReply {
        let mut attempts_left = PLACEMENT_ATTEMPTS;
        loop {
            let placement = self.control().place_table(table).await.unwrap_or_default();
            let reply = self.commit_table(table.clone(), placement, request).await;
            attempts_left -= 1;

            let refusal = wire::outcome(reply.status.as_ref()).err();
            let is_outdated = refusal.is_some_and(|refusal| refusal.code == Code::TabletNotHealthy);
            if !is_outdated || attempts_left == 0 {
                return reply;
            }
            request = request.and_then(id_of_next_attempt);
        }
    }

    /// Proposes a new table. The reply for a large one waits until the tablets have created its replicas, because the
    /// caller would otherwise retry its first writes to all partitions, and keep fetching all of their routes.
    async fn commit_table(
        &self,
        table: Table,
        placement: Vec<Vec<TabletId>>,
        request: Option<pb::RequestId>,
    ) -> pb::WriteReply {
        let name = TableRef::Name { db: table.db.clone(), name: table.name.clone() };
        let is_large = table.partition_num >= LARGE_TABLE_PARTITIONS;
        let tablets: BTreeSet<TabletId> = placement.iter().flatten().copied().collect();

        let reply = self.write(Command::CreateTable { table, placement }, request).await;
        if is_large {
            self.wait_for_tablets(&name, &tablets, &reply).await;
        }
        reply
    }
}

/// Validates a definition before its defaults are known. The database may supply the replicas that its minimums need,
/// which the state machine checks later.
fn check_definition(table: &Table, unspecified: &Unspecified) -> Result<(), String> {
    if unspecified.contains(REPLICAS) && !table.db.is_empty() {
        Table { replica_num: u32::MAX, ..table.clone() }.check()
    } else {
        table.check()
    }
}

/// Returns the request ID for the next placement, since the state machine has cached the refusal under `request`. A
/// retry by the caller derives the same IDs, so it gets the cached reply of the attempt that created the table.
fn id_of_next_attempt(request: pb::RequestId) -> Option<pb::RequestId> {
    let client = request.client.wrapping_add(ATTEMPT_CLIENT_OFFSET);
    // The client ID 0 means that the caller has sent no request ID.
    (request.client != 0).then_some(pb::RequestId { client, ..request })
}
