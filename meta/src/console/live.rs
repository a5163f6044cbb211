//! Data that only the leading nameserver has: offsets, row counts, and the reachability of tablets and nameservers.
//!
//! The data comes from the RPCs behind `showtable`, `showtablet` and `stela cluster members`, which followers forward
//! to the leader.
//!
//! **Invariants**
//! * [`LiveStatus::fetch`] returns within its timeout with whatever has arrived, and with a reason if anything is
//!   missing.
//! * Only the statistics of each reply are kept, so that a cluster with many tables needs memory for only one reply at
//!   a time.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_proto::nameserver as pb;
use stela_proto::nameserver::nameserver_server::Nameserver;
use stela_types::code::Refusal;
use stela_types::ids::{PartitionId, PartitionKey, TableId, TabletId};
use stela_types::wire;
use tokio::time::{Instant, timeout_at};
use tonic::Request;

use super::placement::Placement;

/// The live status of the cluster, as reported by the leading nameserver.
#[derive(Default, Debug)]
pub(super) struct LiveStatus {
    pub partitions: BTreeMap<PartitionKey, PartitionStats>,
    /// Tablets that send heartbeats but accept no connections, with the reason.
    pub unreachable: BTreeMap<TabletId, String>,
    /// The versions of the tablets.
    pub versions: BTreeMap<TabletId, String>,
    /// The nameservers. Empty if no leader with a quorum responded.
    pub members: Vec<pb::MemberRow>,
    pub placement: Placement,
    /// The state of replication between clusters, which is empty if the leader did not report it.
    pub replication: pb::ShowReplicationReply,
    /// The reason why some data is missing, or `None` if the data is complete.
    pub missing: Option<String>,
}

/// The statistics that tablets have reported for a partition.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct PartitionStats {
    /// Whether the leader serves reads and writes.
    pub serving: bool,
    /// The reason why the partition has no leader. Empty if it has one or will have one soon.
    pub waits: String,
    /// The number of entries in the longest log, or `None` if no replica has reported.
    pub offset: Option<u64>,
    /// The row count of the replica with the longest log.
    pub rows: u64,
    /// The memory used by all replicas, in bytes.
    pub memory: u64,
    /// The disk space used by all replicas, in bytes.
    pub disk: u64,
}

impl LiveStatus {
    /// Fetches the live status from the leading nameserver.
    pub async fn fetch(service: &impl Nameserver, timeout: Duration) -> Self {
        let deadline = Instant::now() + timeout;
        let mut live = Self::default();

        // The requests run concurrently under one deadline, and each reply is used even if another fails.
        let members = Box::pin(service.members(Request::new(pb::MembersRequest {})));
        let tablets = Box::pin(service.show_tablet(Request::new(pb::ShowTabletRequest {})));
        let placement = Box::pin(service.show_placement(Request::new(pb::ShowPlacementRequest {})));
        let replication =
            Box::pin(service.show_replication(Request::new(pb::ShowReplicationRequest {})));
        let (members, tablets, placement, replication, tables) = tokio::join!(
            timeout_at(deadline, members),
            timeout_at(deadline, tablets),
            timeout_at(deadline, placement),
            timeout_at(deadline, replication),
            timeout_at(deadline, Box::pin(tables(service, &mut live.partitions))),
        );

        let mut first_error = None;
        match check_reply(members, |reply| &reply.status) {
            Ok(reply) => live.members = reply.members,
            Err(error) => first_error = Some(error),
        }
        match check_reply(tablets, |reply| &reply.status) {
            Ok(reply) => live.record_tablets(reply),
            Err(error) => first_error = first_error.or(Some(error)),
        }

        // A leader of an older release rejects these requests, which is not a problem of the cluster.
        live.placement =
            check_reply(placement, |reply| &reply.status).map(Placement::from).unwrap_or_default();
        live.replication = check_reply(replication, |reply| &reply.status).unwrap_or_default();

        let tables = tables.unwrap_or(Err(LeaderRequestError::Timeout));
        live.missing = first_error.or(tables.err()).map(|error| error.to_string());
        live
    }

    fn record_tablets(&mut self, reply: pb::ShowTabletReply) {
        for tablet in reply.tablets {
            let id = TabletId(tablet.id);
            if !tablet.unreachable.is_empty() {
                self.unreachable.insert(id, tablet.unreachable);
            }
            self.versions.insert(id, tablet.version);
        }
    }

    /// Returns the statistics of a table's partitions.
    pub fn partitions_of(&self, tid: TableId) -> impl Iterator<Item = &PartitionStats> {
        let key = |pid| PartitionKey { tid, pid: PartitionId(pid) };
        self.partitions.range(key(0)..=key(u32::MAX)).map(|(_, stats)| stats)
    }
}

/// The reason why a request to the leading nameserver returned no data.
#[derive(Debug, thiserror::Error)]
enum LeaderRequestError {
    #[error("the leading nameserver does not answer in time")]
    Timeout,
    #[error("{}", .0.message())]
    Rpc(Box<tonic::Status>),
    #[error("{}", .0.text)]
    Rejected(Refusal),
}

type TimedRpcResult<T> =
    Result<Result<tonic::Response<T>, tonic::Status>, tokio::time::error::Elapsed>;

/// Extracts a successful reply, or converts a timeout, RPC failure or rejection into an error.
fn check_reply<T>(
    result: TimedRpcResult<T>,
    status: impl FnOnce(&T) -> &Option<stela_proto::common::Status>,
) -> Result<T, LeaderRequestError> {
    let reply = result.map_err(|_| LeaderRequestError::Timeout)?;
    let reply = reply.map_err(|status| LeaderRequestError::Rpc(Box::new(status)))?.into_inner();
    wire::outcome(status(&reply).as_ref()).map_err(LeaderRequestError::Rejected)?;
    Ok(reply)
}

/// Fetches the statistics of all tables, page by page.
async fn tables(
    service: &impl Nameserver,
    partitions: &mut BTreeMap<PartitionKey, PartitionStats>,
) -> Result<(), LeaderRequestError> {
    let mut after = Some(pb::TableName::default());
    while after.is_some() {
        let request = pb::ShowTableRequest { all_databases: true, after, ..Default::default() };
        let reply = service.show_table(Request::new(request)).await;
        let reply = check_reply(Ok(reply), |reply| &reply.status)?;

        for row in &reply.tables {
            let tid = TableId(row.table.as_ref().map_or(0, |table| table.tid));
            let key = |pid| PartitionKey { tid, pid: PartitionId(pid) };
            partitions.extend(
                row.partitions
                    .iter()
                    .map(|partition| (key(partition.pid), partition_stats(partition))),
            );
        }

        // Only the cursor of the next page is needed, so the tables are added to a reply that is discarded.
        after = wire::add_tables(&mut pb::ShowTableReply::default(), reply);
    }
    Ok(())
}

fn partition_stats(partition: &pb::PartitionRow) -> PartitionStats {
    let reported = || partition.replicas.iter().filter(|replica| replica.known);
    let longest = reported().max_by_key(|replica| (replica.offset, replica.record_cnt));
    PartitionStats {
        serving: partition.serving,
        waits: partition.waits.clone(),
        offset: longest.map(|replica| replica.offset),
        rows: longest.map_or(0, |replica| replica.record_cnt),
        memory: reported().map(|replica| replica.memory).sum(),
        disk: reported().map(|replica| replica.disk).sum(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stats_come_from_longest_reported_log() {
        let replica = |known, offset, record_cnt| pb::ReplicaRow {
            known,
            offset,
            record_cnt,
            memory: 10,
            disk: 100,
            ..Default::default()
        };
        let replicas = vec![replica(true, 7, 5), replica(true, 9, 6), replica(false, 0, 0)];
        let row = pb::PartitionRow { serving: true, replicas, ..Default::default() };
        let want = PartitionStats {
            serving: true,
            offset: Some(9),
            rows: 6,
            memory: 20,
            disk: 200,
            ..Default::default()
        };
        assert_eq!(partition_stats(&row), want);
        let silent = pb::PartitionRow { replicas: vec![replica(false, 0, 0)], ..row };
        assert_eq!(partition_stats(&silent).offset, None);
    }
}
