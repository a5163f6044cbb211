//! Writes rows to the indexes that lack them.
//!
//! Invariant: an entry is written only if it is absent, so repeated and concurrent repairs store it once.

use anyhow::Result;
use stela_client::Row;
use stela_proto::tablet::DeletedRow;

use super::entries::{Entry, Indexes};
use super::gaps::{self, Gap};

/// The approximate size of one put.
const REQUEST_BYTES: usize = 512 << 10;

/// Fills the gaps whose rows still exist, and returns them.
pub(super) async fn fill(indexes: &Indexes, mut gaps: Vec<Gap>) -> Result<Vec<Gap>> {
    let mut written = Vec::new();
    while !gaps.is_empty() {
        // The rows were read newest first, so taking them from the end keeps their order of insertion.
        let mut request = Vec::new();
        let mut bytes = 0;
        while let Some(gap) = gaps.pop_if(|_| bytes < REQUEST_BYTES) {
            bytes += gap.memory();
            request.push(gap);
        }

        let (request, _) = gaps::split_by_source(indexes, request).await?;
        let rows = request.iter().filter_map(|gap| row_for(&gap.absent)).collect();
        indexes.client.put_if_absent(&indexes.table, rows).await?;
        written.extend(request);
    }

    undo_for_deleted_rows(indexes, written).await
}

fn row_for(entry: &Entry) -> Option<Row> {
    let dimensions = vec![(entry.index, entry.key.clone())];
    Some(Row { time: entry.time?, dimensions, value: entry.value.clone() })
}

/// Removes the written entries whose rows have been deleted meanwhile, because that deletion may have reached the
/// repaired index before the repair did. Returns the others.
async fn undo_for_deleted_rows(indexes: &Indexes, written: Vec<Gap>) -> Result<Vec<Gap>> {
    let (mut repaired, vanished) = gaps::split_by_source(indexes, written).await?;
    for gap in vanished {
        // Each index has its own TTL, so expiry in the source index is no reason to undo the repair.
        if indexes.may_have_expired(&gap.present).await? {
            repaired.push(gap);
            continue;
        }

        let Entry { index, key, time, value } = gap.absent;
        let entry = DeletedRow { index, key, ts: time, value };
        indexes.client.delete_entry(&indexes.table, entry).await?;
    }
    Ok(repaired)
}
