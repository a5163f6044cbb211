//! Corrects the replicas' estimates in the background: their size after rows have been removed, and their number of
//! keys.

use std::sync::Arc;
use std::time::{Duration, Instant};

use stela_engine::store::size::RowSample;
use stela_types::ids::PartitionKey;

use crate::node::Node;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// The pause between two rounds is at least this multiple of a round's duration, which bounds its CPU and disk time.
const PAUSE_FACTOR: u32 = 50;

/// Samples the replicas that need it, until the node stops.
pub(crate) async fn run(node: Arc<Node>) {
    let mut pause = SAMPLE_INTERVAL;
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
        }

        let keys = replicas_to_sample(&node);
        let mut round_time = Duration::ZERO;
        if !keys.is_empty() {
            let node = node.clone();
            let round = tokio::task::spawn_blocking(move || {
                let started = Instant::now();
                for key in keys.into_iter().take_while(|_| !node.stop.is_cancelled()) {
                    sample_replica(&node, key);
                }
                started.elapsed()
            });
            round_time = round.await.unwrap_or_default();
        }
        pause = SAMPLE_INTERVAL.max(round_time * PAUSE_FACTOR);
    }
}

fn replicas_to_sample(node: &Node) -> Vec<PartitionKey> {
    let mut keys = Vec::new();
    for shard in node.shards() {
        let unchecked = shard.partitions.iter().filter(|(_, replica)| {
            replica.store.needs_size_sample() || replica.store.needs_key_sample()
        });
        keys.extend(unchecked.map(|(key, _)| *key));
    }
    keys
}

fn sample_replica(node: &Node, key: PartitionKey) {
    let mut shard = node.shard(key);
    let Some(replica) = shard.partitions.get_mut(&key) else { return };
    let rows = replica.store.sample_rows(&node.log);
    let keys = replica.store.sample_keys();
    drop(shard);

    // Measuring may wait for the disk, so the shard is not locked meanwhile.
    let sizes: Vec<_> = rows.into_iter().map(RowSample::measure).collect();
    let overlap = keys.map(|keys| keys.measure());

    let mut shard = node.shard(key);
    if let Some(replica) = shard.partitions.get_mut(&key) {
        for sample in &sizes {
            replica.store.correct_size(sample);
        }
        if let Some(overlap) = overlap {
            replica.store.set_key_overlap(overlap);
        }
        shard.mark_report_changed(key);
    }
}
