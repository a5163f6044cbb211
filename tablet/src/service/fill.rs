//! Fills an index that was added with the existing rows of a partition.
//!
//! The leader reads its rows by another index. Each row that is not in the new index yet is put there, and only there,
//! by an ordinary write. **Invariants**
//! * It begins when all entries are readable that were admitted before this replica knew of the index. From then on
//!   clients must know the index when they write ([`Code::StaleTable`]), and add their rows to it. A leader that is
//!   elected later knows the index from the start, since the decision contains the table. So no row is left out.
//! * Rows with one key and time in both indexes keep their order: older inserts are put first.
//! * Once the index is filled no row is put any more ([`Client::fill`]), not even by a call that began before: it would
//!   bring back rows that were deleted since.
//! * Any leader may begin it any number of times: existing rows are not put again.

use std::sync::Arc;
use std::time::Duration;

use stela_client::{Client, Options, Row, WriteError};
use stela_common::budget::Account;
use stela_common::clock::Millis;
use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Epoch, Offset, PartitionKey};
use stela_types::row;
use stela_types::schema::{Table, limits};
use stela_types::wire;

use super::read;
use crate::node::Node;

/// How long a write is tried before the whole call fails and is repeated.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);
/// About how many bytes go into one request.
const REQUEST: usize = 4 << 20;
/// About how many bytes a row takes beside its value.
const ROW: usize = 64;
/// How often it checks that the admitted entries are readable.
const LOOK: Duration = Duration::from_millis(5);

/// Fills the index that was added with a version of a table, in one partition that is led here.
///
/// # Errors
/// The partition is not led here, this version of the table is not known, or a row could not be stored: repeat the
/// call.
pub(super) async fn fill(node: &Arc<Node>, request: pb::FillIndexRequest) -> Result<(), Refusal> {
    let key = PartitionKey::new(request.tid, request.pid);
    let (table, epoch, last) = begin(node, key, request.table_version)?;
    let Some((index, _)) = table.filling() else { return Ok(()) };
    while applied(node, key, epoch)? < last {
        tokio::time::sleep(LOOK).await;
    }
    let client = Client::connect(Options {
        cluster: Some(node.config.cluster.clone()),
        timeout: WRITE_TIMEOUT,
        ..Options::new(node.nameservers())
    });
    let client = client.await.map_err(|e| Refusal::new(Code::AddIndexFailed, e.to_string()))?;
    let handle = client.table(&table.db, &table.name).await?;
    if handle.table().version() != table.version() {
        return Err(Code::StaleTable.into());
    }
    let from = source(&table, index);
    let mut page = pb::TraverseRequest {
        target: Some(pb::Target { tid: request.tid, pid: request.pid, epoch: epoch.0 }),
        index: u32::try_from(from).unwrap_or_default(),
        ..Default::default()
    };
    let mut rows: Vec<pb::TraverseRow> = Vec::new();
    let (mut filled, mut omitted) = (0, 0);
    loop {
        let reply = read::served(node, &page, Millis::now(), &Account::default()).await;
        wire::outcome(reply.status.as_ref())?;
        rows.extend(reply.rows);
        // Older inserts of the last key and time may be on the next page, and come first.
        let together = if reply.finished { rows.len() } else { complete(&rows) };
        let stored = rows.drain(..together).rev();
        let stored = stored.map(|r| placed(&table, index, r)).collect::<Result<Vec<_>, _>>()?;
        let stored: Vec<Row> = stored.into_iter().flatten().collect();
        filled += stored.len();
        omitted += together - stored.len();
        for rows in some_at_a_time(stored) {
            client.fill(&handle, rows).await.map_err(|e| match e {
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

/// The table as the leader of a partition knows it, its epoch, and the last entry that was admitted.
fn begin(
    node: &Node,
    key: PartitionKey,
    version: u32,
) -> Result<(Arc<Table>, Epoch, Offset), Refusal> {
    let shard = node.shard(key);
    let p = shard.partitions.get(&key).ok_or(Code::TableNotFound)?;
    if !p.core.serving() || p.health.is_suspended() {
        return Err(Code::TableIsFollower.into());
    }
    if p.store.table().version() != version {
        return Err(Code::StaleTable.into());
    }
    Ok((p.store.table().clone(), p.core.epoch(), p.last()))
}

/// The last readable entry, as long as the partition is led here in that epoch.
fn applied(node: &Node, key: PartitionKey, epoch: Epoch) -> Result<Offset, Refusal> {
    let shard = node.shard(key);
    let p = shard.partitions.get(&key).ok_or(Code::TableNotFound)?;
    if p.core.epoch() != epoch || !p.core.leads() || p.health.is_suspended() {
        return Err(Code::TableIsFollower.into());
    }
    Ok(p.applied)
}

/// The index by which the rows are read. An index with a ts column is filled from the first one; one without is filled
/// from another without, which has the times of the requests. There always is one: if all have a column, an added index
/// gets that of the first.
fn source(table: &Table, index: usize) -> usize {
    let timed = table.indexes[index].ts.is_some();
    let mut others = table.live_indexes().filter(|(at, _)| *at != index);
    others.find(|(_, i)| timed || i.ts.is_none()).map_or(0, |(at, _)| at)
}

/// How many rows, from the first on, are complete with all other rows of their key and time.
fn complete(rows: &[pb::TraverseRow]) -> usize {
    let Some(last) = rows.last() else { return 0 };
    let open = rows.iter().rev().take_while(|r| (r.ts, &r.key) == (last.ts, &last.key)).count();
    rows.len() - open
}

/// Splits the rows into requests of limited size.
fn some_at_a_time(rows: Vec<Row>) -> Vec<Vec<Row>> {
    let mut requests: Vec<Vec<Row>> = Vec::new();
    let mut bytes = 0;
    for row in rows {
        bytes += row.value.len() + ROW;
        match requests.last_mut() {
            Some(request) if bytes <= REQUEST => request.push(row),
            _ => {
                bytes = row.value.len() + ROW;
                requests.push(vec![row]);
            }
        }
    }
    requests
}

/// A row with its key in the new index only; `None`: it has no key or no time for that index.
fn placed(table: &Table, index: usize, row: pb::TraverseRow) -> Result<Option<Row>, Refusal> {
    let unreadable = |e: row::RowError| Refusal::new(Code::AddIndexFailed, e.to_string());
    let values = row::decode(&table.columns, &row.value).map_err(unreadable)?;
    let definition = &table.indexes[index];
    let key = table.key(definition, &values);
    let timeless = definition.ts.is_some() && table.time(definition, &values).is_none();
    if key.is_empty() || key.len() > limits::KEY || timeless {
        return Ok(None);
    }
    let at = u32::try_from(index).unwrap_or_default();
    Ok(Some(Row { time: row.ts, dimensions: vec![(at, key)], value: row.value }))
}
