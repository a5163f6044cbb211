//! Backfills a newly added index with the existing rows of a partition.
//!
//! The leader reads its rows through another index. Each row that is missing from the new index is put into that index
//! only, by an ordinary write.
//!
//! **Invariants**
//! * The backfill starts once all entries accepted before this replica learned of the index have been applied. From
//!   then on, writers must know the index ([`Code::StaleTable`]) and add their rows to it. A later leader knows the
//!   index from the start, because its view contains the table. No row is therefore missed.
//! * Rows with the same key and timestamp keep their order in the new index, because older inserts are put first.
//! * Once the index is complete, backfill puts are rejected ([`Client::fill`]), even from a call that started earlier.
//!   They would resurrect rows that have been deleted since.
//! * Any leader may restart the backfill any number of times, because existing rows are not put again.

use std::sync::{Arc, Weak};
use std::time::Duration;

use stela_client::{Client, Options, Row, WriteError};
use stela_common::budget::Account;
use stela_common::clock::Millis;
use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, Offset, PartitionKey};
use stela_types::schema::{Table, limits};
use stela_types::{row, wire};
use tokio::sync::Mutex;

use super::read;
use super::read_scheduling::serve_read;
use super::read_state::Reads;
use crate::node::Node;

/// How long a write is retried before the whole call fails and has to be retried.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);
/// Approximate size of one put request.
const REQUEST_BYTES: usize = 4 << 20;
/// Approximate size of a row apart from its value.
const ROW_OVERHEAD_BYTES: usize = 64;
/// How often to check whether the accepted entries have been applied.
const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The client that a tablet's running backfills share. Every client has its own thread and connections, and hundreds
/// of clients overload the nameservers.
#[derive(Default)]
pub(super) struct SharedClient(Mutex<Weak<Client>>);

impl SharedClient {
    /// Returns the client of the running backfills, or connects if none is running.
    async fn connect(&self, node: &Node) -> Result<Arc<Client>, Refusal> {
        let mut shared = self.0.lock().await;
        if let Some(client) = shared.upgrade() {
            return Ok(client);
        }

        let options = Options {
            cluster: Some(node.config.cluster.clone()),
            timeout: WRITE_TIMEOUT,
            ..Options::new(node.nameservers())
        };
        let client = Client::connect(options)
            .await
            .map(Arc::new)
            .map_err(|error| Refusal::new(Code::AddIndexFailed, error.to_string()))?;
        *shared = Arc::downgrade(&client);
        Ok(client)
    }
}

/// The state of the leader when a backfill starts.
struct BackfillStart {
    table: Arc<Table>,
    epoch: Epoch,
    /// The last entry that has been accepted.
    last: Offset,
}

/// Backfills the index added in the given table version, for one partition that this tablet leads.
///
/// # Errors
/// Fails if this tablet is not the leader, the table version is unknown, or a row could not be stored. The call can be
/// retried.
pub(super) async fn fill(
    reads: &Arc<Reads>,
    shared_client: &SharedClient,
    request: pb::FillIndexRequest,
) -> Result<(), Refusal> {
    let node = &reads.node;
    let key = PartitionKey::new(request.tid, request.pid);
    let BackfillStart { table, epoch, last } = start_backfill(node, key, request.table_version)?;
    let filling = table.filling().map(|(index, _)| index);
    if filling.is_none() && table.stream.is_none() {
        return Ok(());
    }

    // The traversal must see every row whose writer did not know the index.
    while applied(node, key, epoch)? < last {
        tokio::time::sleep(APPLY_POLL_INTERVAL).await;
    }

    let client = shared_client.connect(node).await?;
    let handle = client.table(&table.db, &table.name).await?;

    // After a repair or a promotion, another backfill can start without a new table version.
    let current = handle.schema();
    if current.version() != table.version() || current.filling().map(|(index, _)| index) != filling
    {
        return Err(Code::StaleTable.into());
    }
    let Some(index) = filling else { return Ok(()) };

    let target = pb::Target {
        tid: request.tid,
        pid: request.pid,
        epoch: epoch.0,
        partition_num: table.partition_num,
        created: 0,
        signature: 0,
    };
    copy_rows(reads, target, &table, index, |rows| client.fill(&handle, rows)).await
}

/// Traverses a partition page by page, and passes its rows for the new `index` to `put`.
async fn copy_rows<T, F: Future<Output = Result<T, WriteError>>>(
    reads: &Arc<Reads>,
    target: pb::Target,
    table: &Table,
    index: usize,
    put: impl Fn(Vec<Row>) -> F,
) -> Result<(), Refusal> {
    let key = read::key_of(target);
    let mut page = pb::TraverseRequest {
        target: Some(target),
        index: u32::try_from(source_index(table, index)).unwrap_or_default(),
        ..Default::default()
    };
    let mut rows: Vec<pb::TraverseRow> = Vec::new();
    let mut filled = 0;
    let mut omitted = 0;

    loop {
        let encoded = serve_read(reads, &page, Millis::now(), &Account::default()).await;
        let reply = pb::TraverseReply::from(encoded);
        wire::outcome(reply.status.as_ref())?;
        rows.extend(reply.rows);

        // Older inserts of the last key and time may be on the next page, and come first.
        let complete_rows = if reply.finished { rows.len() } else { complete_prefix_len(&rows) };
        let mut index_rows = Vec::new();
        for row in rows.drain(..complete_rows).rev() {
            index_rows.extend(row_for_index(table, index, row)?);
        }
        filled += index_rows.len();
        omitted += complete_rows - index_rows.len();

        for rows in split_into_requests(index_rows) {
            put(rows).await.map_err(|error| match error {
                WriteError::Refused(refusal) => refusal,
                unknown => Refusal::new(Code::UnknownOutcome, unknown.to_string()),
            })?;
        }

        if reply.finished {
            tracing::info!(%key, index = table.indexes[index].name, rows = filled, "an index is filled");
            if omitted > 0 {
                tracing::warn!(%key, index = table.indexes[index].name, omitted, "rows without a valid key or time are not in the new index");
            }
            return Ok(());
        }
        page.cursor = reply.cursor;
    }
}

/// Checks leadership and table version.
fn start_backfill(node: &Node, key: PartitionKey, version: u32) -> Result<BackfillStart, Refusal> {
    let shard = node.shard(key);
    let replica = shard.partitions.get(&key).ok_or(Code::TableNotFound)?;
    if !replica.core.serving() || replica.health.is_suspended() {
        return Err(Code::TableIsFollower.into());
    }
    if replica.store.table().version() != version {
        return Err(Code::StaleTable.into());
    }

    Ok(BackfillStart {
        table: replica.store.table().clone(),
        epoch: replica.core.epoch(),
        last: replica.last(),
    })
}

/// Returns the last applied offset, or an error if this tablet no longer leads in `epoch`.
fn applied(node: &Node, key: PartitionKey, epoch: Epoch) -> Result<Offset, Refusal> {
    let shard = node.shard(key);
    let replica = shard.partitions.get(&key).ok_or(Code::TableNotFound)?;
    if replica.core.epoch() != epoch || !replica.core.leads() || replica.health.is_suspended() {
        return Err(Code::TableIsFollower.into());
    }
    Ok(replica.applied)
}

/// Chooses the index to read rows from. An index with a timestamp column is filled from the first index. One without is
/// filled from another such index, which has the request times. That always exists: if all indexes have a timestamp
/// column, a new index inherits the first one's.
fn source_index(table: &Table, index: usize) -> usize {
    let has_ts_column = table.indexes[index].ts.is_some();
    let mut others = table.live_indexes().filter(|(position, _)| *position != index);
    others
        .find(|(_, other)| has_ts_column || other.ts.is_none())
        .map_or(0, |(position, _)| position)
}

/// Returns the number of leading rows that cannot have rows of the same key and timestamp on the next page.
fn complete_prefix_len(rows: &[pb::TraverseRow]) -> usize {
    let Some(last) = rows.last() else { return 0 };
    let incomplete_rows =
        rows.iter().rev().take_while(|row| (row.ts, &row.key) == (last.ts, &last.key)).count();
    rows.len() - incomplete_rows
}

/// Splits the rows into requests of limited size.
fn split_into_requests(rows: Vec<Row>) -> Vec<Vec<Row>> {
    let mut requests: Vec<Vec<Row>> = Vec::new();
    let mut bytes = 0;
    for row in rows {
        bytes += row.value.len() + ROW_OVERHEAD_BYTES;
        match requests.last_mut() {
            Some(request) if bytes <= REQUEST_BYTES => request.push(row),
            _ => {
                bytes = row.value.len() + ROW_OVERHEAD_BYTES;
                requests.push(vec![row]);
            }
        }
    }
    requests
}

/// Builds a row that goes into the new index only. Returns `None` if it has no valid key or timestamp for that index.
fn row_for_index(
    table: &Table,
    index: usize,
    row: pb::TraverseRow,
) -> Result<Option<Row>, Refusal> {
    let unreadable = |error: row::RowError| Refusal::new(Code::AddIndexFailed, error.to_string());
    let values = row::decode(&table.columns, &row.value).map_err(unreadable)?;

    let definition = &table.indexes[index];
    let key = table.key(definition, &values);
    let lacks_time = definition.ts.is_some() && table.time(definition, &values).is_none();
    if key.is_empty() || key.len() > limits::KEY || lacks_time {
        return Ok(None);
    }

    let position = u32::try_from(index).unwrap_or_default();
    Ok(Some(Row { time: row.ts, dimensions: vec![(position, key)], value: row.value }))
}
