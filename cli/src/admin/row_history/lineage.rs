//! Finds the logs that have the history of a partition's keys.
//!
//! A child's log continues its parent's after the split point, with the same offsets (S5).

use stela_client::{Client, TableHandle};
use stela_proto::tablet::{ChangesReply, ChangesRequest};
use stela_types::code::Refusal;
use stela_types::ids::PartitionId;

/// The entries of one partition's log that belong to the history of some keys.
pub(in crate::admin) struct LogSpan {
    pub pid: u32,
    /// The offset before the first entry.
    pub after: u64,
    /// The offset of the last entry.
    pub last: u64,
    /// Whether these are known to be the entries that the next span continues.
    pub is_intact: bool,
    /// The position of the partition's log when the span was determined.
    pub end: ChangesReply,
}

/// Returns the spans of a partition's ancestors, oldest first, and then its own.
pub(in crate::admin) async fn read(
    client: &Client,
    table: &TableHandle,
    pid: u32,
    index: u32,
) -> Result<Vec<LogSpan>, Refusal> {
    let mut spans: Vec<LogSpan> = Vec::new();
    let mut next = Some(PartitionId(pid));
    while let Some(PartitionId(pid)) = next {
        let request = ChangesRequest { index, with_deletes: true, ..ChangesRequest::default() };
        let end = client.logged_entries(table, pid, request).await?;
        let origin = end.split_points.iter().find(|point| point.child == pid);
        next = origin.and_then(|_| table.partitioning().parent_of(PartitionId(pid)));

        // An unclean election since the split may have replaced shared entries in either partition.
        let child = spans.last();
        let last = child.map_or(end.offset, |child| child.after);
        let is_intact =
            last <= end.offset && child.is_none_or(|child| child.end.uncleans == end.uncleans);
        let after = origin.map_or(0, |point| point.offset);
        spans.push(LogSpan { pid, after, last: last.min(end.offset), is_intact, end });
    }

    spans.reverse();
    Ok(spans)
}
