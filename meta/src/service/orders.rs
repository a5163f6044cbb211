//! Converts operator requests from the wire format to an [`Order`]. Names are resolved when the order is applied.

use stela_meta_state::job::JobKind;
use stela_meta_state::op::OpStatus;
use stela_meta_state::order::{AdoptedReplicas, Alter, Candidate, Order, Row, TableRef, Which};
use stela_proto::nameserver as pb;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, JobId, OpId, TableId};
use stela_types::schema::{Column, Index, Table, Ttl};
use stela_types::wire::{Malformed, ttl_of};

/// A request that carries an operator command.
pub(super) trait IntoOrder {
    /// Converts the request to its order.
    fn order(self) -> Result<Order, Refusal>;
}

fn table(name: Option<pb::TableName>) -> Result<TableRef, Refusal> {
    let pb::TableName { db, name, tid } = name.ok_or(Malformed("table"))?;
    Ok(if name.is_empty() && tid != 0 {
        TableRef::Id(TableId(tid))
    } else {
        TableRef::Name { db, name }
    })
}

fn pids(pids: Vec<u32>) -> Result<Vec<u32>, Refusal> {
    if pids.is_empty() { Err(Malformed("pids").into()) } else { Ok(pids) }
}

pub(super) fn add_replica(request: pb::ReplicasRequest) -> Result<Order, Refusal> {
    Ok(Order::AddReplica {
        table: table(request.table)?,
        pids: pids(request.pids)?,
        endpoint: request.endpoint,
    })
}

pub(super) fn del_replica(request: pb::ReplicasRequest) -> Result<Order, Refusal> {
    Ok(Order::DelReplica {
        table: table(request.table)?,
        pids: pids(request.pids)?,
        endpoint: request.endpoint,
    })
}

impl IntoOrder for pb::MigrateRequest {
    fn order(self) -> Result<Order, Refusal> {
        let table = table(self.table)?;
        let pids = pids(self.pids)?;
        Ok(Order::Migrate { from: self.from, table, pids, to: self.to })
    }
}

impl IntoOrder for pb::ChangeLeaderRequest {
    fn order(self) -> Result<Order, Refusal> {
        let candidate = match self.endpoint {
            endpoint if !endpoint.is_empty() => Candidate::Endpoint(endpoint),
            _ if self.if_leaderless => Candidate::IfNobodyLeads,
            _ => Candidate::Auto,
        };

        let name = pb::TableName { db: self.db, name: self.name, tid: self.tid };
        let table = table(Some(name))?;
        Ok(Order::ChangeLeader { table, pid: self.pid, candidate, always: !self.by_hand })
    }
}

pub(super) fn offline(request: pb::EndpointRequest) -> Order {
    Order::OfflineEndpoint { endpoint: request.endpoint, concurrency: request.concurrency }
}

pub(super) fn recover(request: pb::EndpointRequest) -> Order {
    let pb::EndpointRequest { endpoint, need_restore, concurrency, .. } = request;
    Order::RecoverEndpoint { endpoint, need_restore, concurrency }
}

impl IntoOrder for pb::ReplicaRequest {
    fn order(self) -> Result<Order, Refusal> {
        Ok(Order::RecoverTable {
            table: table(self.table)?,
            pid: self.pid,
            endpoint: self.endpoint,
        })
    }
}

impl IntoOrder for pb::AliveRequest {
    fn order(self) -> Result<Order, Refusal> {
        let pb::AliveRequest { pid, endpoint, alive, .. } = self;
        Ok(Order::SetAlive { table: table(self.table)?, pid, endpoint, alive })
    }
}

impl IntoOrder for pb::SetTablePartitionRequest {
    fn order(self) -> Result<Order, Refusal> {
        let row = |replica: pb::ReplicaState| Row {
            endpoint: replica.endpoint,
            leader: replica.leader,
            alive: replica.alive,
        };
        let rows = self.rows.into_iter().map(row).collect();
        Ok(Order::SetPartition { table: table(self.table)?, pid: self.pid, rows })
    }
}

impl IntoOrder for pb::PartitionRequest {
    fn order(self) -> Result<Order, Refusal> {
        Ok(Order::MakeSnapshot { table: table(self.table)?, pid: self.pid })
    }
}

impl IntoOrder for pb::SetSdkEndpointRequest {
    fn order(self) -> Result<Order, Refusal> {
        Ok(Order::SetSdkEndpoint { server: self.server, endpoint: self.endpoint })
    }
}

impl IntoOrder for pb::OpRequest {
    fn order(self) -> Result<Order, Refusal> {
        Ok(Order::CancelOp(OpId(self.id)))
    }
}

impl IntoOrder for pb::DeleteOpRequest {
    fn order(self) -> Result<Order, Refusal> {
        let status = match self.status.to_ascii_lowercase().as_str() {
            "" => return Ok(Order::DeleteOps(Which::Id(OpId(self.id)))),
            "done" => OpStatus::Done,
            "failed" => OpStatus::Failed,
            "canceled" => OpStatus::Canceled,
            _ => return Err(Code::InvalidParameter.into()),
        };
        Ok(Order::DeleteOps(Which::Ended { status, db: self.db }))
    }
}

/// Decodes a column that existing rows lack.
fn nullable_column(column: &stela_proto::common::Column) -> Result<Column, Malformed> {
    if column.not_null { Err(Malformed("column.not_null")) } else { Column::try_from(column) }
}

/// Returns the table that a request alters, and the change.
pub(super) fn alteration(request: pb::AlterTableRequest) -> Result<(TableRef, Alter), Refusal> {
    use pb::alter_table_request::Change;

    let change = match request.change.ok_or(Malformed("change"))? {
        Change::Ttl(pb::SetTtl { ttl, index }) => {
            let ttl: Ttl = ttl_of(&ttl.ok_or(Malformed("ttl"))?)?;
            Alter::Ttl { ttl, index }
        }
        Change::AddColumn(column) => Alter::AddColumn(Column::try_from(&column)?),
        Change::AddColumns(added) => {
            let columns = added.columns.iter().map(nullable_column).collect::<Result<_, _>>()?;
            Alter::AddColumns(columns, stela_types::wire::decode_sources(&added.sources)?)
        }
        Change::AddIndex(index) => Alter::AddIndex(Index::try_from(&index)?),
        Change::DeleteIndex(name) => Alter::DeleteIndex(name),
    };

    Ok((table(request.table)?, change))
}

impl IntoOrder for pb::StartJobRequest {
    fn order(self) -> Result<Order, Refusal> {
        let kind = JobKind::parse(&self.kind).ok_or(Malformed("kind"))?;
        let Self { endpoints, allow_single_replica, .. } = self;
        Ok(Order::StartJob { kind, endpoints, allow_single_replica })
    }
}

impl IntoOrder for pb::AdoptTableRequest {
    fn order(self) -> Result<Order, Refusal> {
        let table = Table::try_from(&self.table.ok_or(Malformed("table"))?)?;
        let adopted = |partition: pb::AdoptedPartition| AdoptedReplicas {
            epoch: Epoch(partition.epoch),
            endpoints: partition.endpoints,
        };
        Ok(Order::Adopt { table, partitions: self.partitions.into_iter().map(adopted).collect() })
    }
}

impl IntoOrder for pb::UndropRequest {
    fn order(self) -> Result<Order, Refusal> {
        Ok(Order::Undrop { table: table(self.table)?, name: self.name })
    }
}

impl IntoOrder for pb::JobRequest {
    fn order(self) -> Result<Order, Refusal> {
        Ok(Order::CancelJob(JobId(self.id)))
    }
}
