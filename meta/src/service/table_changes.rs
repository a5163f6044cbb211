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
use stela_types::code::{Code, Refusal};
use stela_types::ids::TabletId;
use stela_types::wire;
use tonic::Request;

use super::nameserver::{NameserverService, write_reply};

/// How long a reply waits for the tablets. The change is committed, so the reply reports success after this time too.
pub(super) const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(3);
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

    /// Returns the state of a table, or nothing if it does not exist.
    pub(super) async fn rows_of(
        &self,
        table: Option<pb::TableName>,
    ) -> Result<Vec<pb::TableRow>, Refusal> {
        // A table that is given only by its ID is picked from the listing of all databases.
        let pb::TableName { db, name, tid } = table.unwrap_or_default();
        let all_databases = name.is_empty();
        let request = pb::ShowTableRequest { db, name, all_databases, ..Default::default() };
        let mut rows = self.tables(Request::new(request)).await?.tables;
        if all_databases {
            rows.retain(|row| row.table.as_ref().is_some_and(|table| table.tid == tid));
        }
        Ok(rows)
    }

    /// Checks that an index can be added. Existing rows are indexed by their column values, which are unknown without a
    /// schema. A schemaless table must therefore be empty.
    pub(super) async fn check_add_index(
        &self,
        table: Option<pb::TableName>,
        index: &str,
    ) -> Result<(), Refusal> {
        let rows = self.rows_of(table).await?;
        let tables = || rows.iter().filter_map(|row| row.table.as_ref());
        let mut indexes = tables().flat_map(|table| &table.indexes);
        if indexes.any(|existing| existing.name == index && !existing.deleted) {
            // The state machine rejects this, unless it is the retry of the request that added the index.
            return Ok(());
        }
        if tables().any(|table| !table.columns.is_empty()) {
            return Ok(());
        }

        // A live leader that has not reported its offset may have rows.
        let may_have_rows = |replica: &&pb::ReplicaRow| {
            replica.offset > 0 || (replica.leader && replica.alive && !replica.known)
        };
        let partitions = rows.iter().flat_map(|row| &row.partitions);
        match partitions.flat_map(|partition| &partition.replicas).find(may_have_rows) {
            None => Ok(()),
            Some(_) => Err(Refusal::new(
                Code::AddIndexFailed,
                "add index failed. msg the table has rows, which it would not find: make a table with the index, and write them there",
            )),
        }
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
