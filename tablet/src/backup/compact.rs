//! Rewrites the runs of a split partition before a restore installs them.
//!
//! The partitions of a split share their runs, but each restores a copy. With the rows of the other partitions, the
//! restored table would need a multiple of its disk space.

use std::io;
use std::sync::Arc;

use stela_engine::merge::merge_runs;
use stela_engine::snapshot::{Header, IndexRuns, Layer};
use stela_types::schema::Table;

use super::download::{ScratchDir, SnapshotDownload};
use crate::node::Node;

/// Runs are rewritten if at least one in this many rows is dead. A split leaves about one in two.
const MAX_ROWS_PER_DEAD_ROW: u64 = 3;

/// Returns the snapshot, or an equivalent one without dead rows if it has many.
pub(super) fn compact_if_sparse(
    node: &Arc<Node>,
    table: &Table,
    download: SnapshotDownload,
) -> io::Result<SnapshotDownload> {
    let snapshot = download.open()?;
    let layers = || snapshot.runs().iter().flat_map(IndexRuns::layers);
    let all_rows: u64 = layers().map(|layer| layer.run().rows()).sum();
    let dead_rows: u64 = layers().map(|layer| layer.dead.len()).sum();
    if dead_rows <= all_rows / MAX_ROWS_PER_DEAD_ROW {
        return Ok(download);
    }

    let header = snapshot.header().clone();
    let scratch = ScratchDir::create(node, header.key)?;
    compact(node, &scratch, table, header, snapshot.runs())
}

/// Writes a snapshot with the live rows of `indexes`, ready to be installed.
pub(super) fn compact(
    node: &Node,
    scratch: &ScratchDir,
    table: &Table,
    header: Header,
    indexes: &[IndexRuns],
) -> io::Result<SnapshotDownload> {
    let mut compacted = Vec::new();
    for runs in indexes {
        let mut layers = Vec::new();
        if runs.layers().iter().any(|layer| layer.live_rows() > 0) {
            let run = scratch
                .write_run(&mut |sink| merge_runs(sink, table, node.level(), runs.layers()))?;
            layers.push(Layer::new(run));
        }

        let keys = layers.first().map_or(0, |layer| layer.run().keys());
        compacted.push(IndexRuns::new(layers, keys));
    }
    SnapshotDownload::from_runs(node, header, &compacted)
}
