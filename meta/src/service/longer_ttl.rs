//! Keeps a longer TTL from bringing back expired rows.
//!
//! A leader logs which rows have expired when it adopts the new definition. It may fail before that, and its successor
//! knows only the new TTL. The change is therefore proposed only after every leader has committed such an entry.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use stela_client::secure;
use stela_meta_state::state::State;
use stela_proto::nameserver as pb;
use stela_proto::tablet::LogExpiryRequest;
use stela_proto::tablet::tablet_client::TabletClient;
use stela_types::code::{Code, Refusal};
use stela_types::schema::{TTL_HISTORY_LEVEL, Table, Ttl};
use stela_types::wire;
use tonic::transport::Endpoint;

use super::nameserver::NameserverService;
use super::table_changes::PROPAGATION_TIMEOUT;

impl NameserverService {
    /// Prepares the leaders for a TTL, if it is longer than the current one.
    pub(super) async fn prepare_ttl(
        &self,
        table: Option<pb::TableName>,
        ttl: Ttl,
        index: &str,
    ) -> Result<(), Refusal> {
        let rows = self.rows_of(table).await?;
        let Some(row) = rows.first() else { return Ok(()) };
        let Some(Ok(table)) = row.table.as_ref().map(Table::try_from) else { return Ok(()) };
        let mut changed =
            table.live_indexes().filter(|(_, old)| index.is_empty() || old.name == index);
        if !changed.any(|(_, old)| ttl.is_longer_than(&old.ttl)) {
            return Ok(());
        }

        let mut by_leader: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
        for partition in &row.partitions {
            let leader =
                writing_leader(partition).ok_or_else(|| accepts_no_writes(partition.pid))?;
            by_leader.entry(leader).or_default().push(partition.pid);
        }

        // The state machine rejects the change on a standby, whose leaders log nothing themselves.
        let cluster_if_able = |state: &State| {
            let is_standby = state.replication().is_some_and(|group| group.is_standby());
            let is_copy = is_standby && table.stream.is_some();
            (state.level >= TTL_HISTORY_LEVEL && !is_copy).then(|| state.cluster_id().to_owned())
        };
        let Some(cluster_id) = self.read(cluster_if_able).await? else { return Ok(()) };

        let calls = by_leader.into_iter().map(|(leader, pids)| {
            log_expiry(leader, &cluster_id, LogExpiryRequest { tid: table.tid.0, pids })
        });
        try_join_all(calls).await.map(drop)
    }
}

/// Returns the endpoint of a partition's leader, if it can commit entries.
fn writing_leader(partition: &pb::PartitionRow) -> Option<&str> {
    let leader = partition.replicas.iter().find(|replica| replica.leader && replica.alive)?;
    partition.accepts_writes().then_some(&leader.endpoint[..])
}

async fn log_expiry(
    leader: &str,
    cluster_id: &str,
    request: LogExpiryRequest,
) -> Result<(), Refusal> {
    let first_pid = request.pids.first().copied().unwrap_or_default();
    let call = async {
        let address = Endpoint::from_shared(format!("http://{leader}")).ok()?;
        let channel = secure::connect(&address).await.ok()?;
        let reply =
            TabletClient::new(channel.for_cluster(cluster_id)).log_expiry(request).await.ok()?;
        wire::outcome(reply.get_ref().status.as_ref()).ok()
    };

    let outcome = secure::timeout(leader, PROPAGATION_TIMEOUT, call).await;
    outcome.ok().flatten().ok_or_else(|| accepts_no_writes(first_pid))
}

fn accepts_no_writes(pid: u32) -> Refusal {
    let text = format!(
        "partition {pid} accepts no writes, so a longer TTL would bring back its expired rows: retry when it has recovered"
    );
    Refusal::new(Code::Busy, text)
}
