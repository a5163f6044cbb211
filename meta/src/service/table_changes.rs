//! Changes a table's definition, and waits until the change is in effect on the tablets.
//!
//! Tablets learn of a change after the Raft group has committed it. Without the wait, a read that follows `setttl`
//! could still use the previous TTL, and a put that follows a change of `min_insync_zones` the previous option.

use std::collections::BTreeSet;
use std::time::Duration;

use stela_meta_state::command::Command;
use stela_meta_state::order::TableRef;
use stela_meta_state::state::State;
use stela_proto::nameserver as pb;
use stela_proto::nameserver::nameserver_server::Nameserver as _;
use stela_types::backoff::Backoff;
use stela_types::ids::TabletId;
use stela_types::wire;
use tonic::Request;

use super::nameserver::{NameserverService, write_reply};

/// How long a reply waits for the tablets. The change is committed, so the reply reports success after this time too.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(50));

impl NameserverService {
    /// Proposes a change to `table`, and replies when all healthy tablets with a replica of it have applied the change.
    pub(super) async fn change_table(
        &self,
        table: &TableRef,
        command: Command,
        request: Option<pb::RequestId>,
    ) -> pb::WriteReply {
        // The tablets are looked up first, because a dropped table has none.
        let tablets = match self.read(|state| tablets_of(state, table)).await {
            Ok(tablets) => tablets,
            Err(error) => return write_reply(Err(error)),
        };

        let reply = self.write(command, request).await;
        self.wait_for_tablets(table, &tablets, &reply).await;
        reply
    }

    /// Waits for a limited time until `tablets` have applied the change to `table` that `reply` confirms.
    pub(super) async fn wait_for_tablets(
        &self,
        table: &TableRef,
        tablets: &BTreeSet<TabletId>,
        reply: &pb::WriteReply,
    ) {
        if wire::outcome(reply.status.as_ref()).is_err() {
            return;
        }

        let applied = self.wait_until_applied(tablets, reply.index);
        if tokio::time::timeout(PROPAGATION_TIMEOUT, applied).await.is_err() {
            tracing::warn!(?table, "not all tablets have confirmed a table change yet");
        }
    }

    /// Waits until each of `tablets` has applied the metadata up to `index`, or is offline without a lease. This polls
    /// the list of tablets, because the controller that receives their reports may be another nameserver.
    async fn wait_until_applied(&self, tablets: &BTreeSet<TabletId>, index: u64) {
        let is_pending = |row: &pb::TabletRow| {
            (row.healthy || row.leased)
                && row.known_index < index
                && tablets.contains(&TabletId(row.id))
        };

        let mut backoff = POLL_BACKOFF;
        loop {
            tokio::time::sleep(backoff.next_delay()).await;
            if let Ok(reply) =
                self.show_tablet(Request::new(pb::ShowTabletRequest::default())).await
                && wire::outcome(reply.get_ref().status.as_ref()).is_ok()
                && !reply.get_ref().tablets.iter().any(is_pending)
            {
                return;
            }
        }
    }
}

/// Returns the tablets that have a replica of the table.
fn tablets_of(state: &State, table: &TableRef) -> BTreeSet<TabletId> {
    let tid = match table {
        TableRef::Name { db, name } => state.table(db, name).map(|table| table.tid),
        TableRef::Id(tid) => Some(*tid),
    };
    let partitions = tid.into_iter().flat_map(|tid| state.partitions_of(tid));
    partitions
        .flat_map(|(_, partition)| &partition.replicas)
        .map(|replica| replica.tablet)
        .collect()
}
