//! Corrects the replicas' estimates in the background: their size after rows have been removed, and their number of keys.

use std::sync::Arc;
use std::time::{Duration, Instant};

use stela_engine::store::size::RowSample;
use stela_types::ids::PartitionKey;

use crate::node::Node;
use crate::replica::LocalReplica;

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
        let mut took = Duration::ZERO;
        if !keys.is_empty() {
            let node = node.clone();
            let round = tokio::task::spawn_blocking(move || {
                let started = Instant::now();
                let keys = keys.into_iter().take_while(|_| !node.stop.is_cancelled());
                keys.for_each(|key| sample_replica(&node, key));
                started.elapsed()
            });
            took = round.await.unwrap_or_default();
        }
        pause = SAMPLE_INTERVAL.max(took * PAUSE_FACTOR);
    }
}

fn replicas_to_sample(node: &Node) -> Vec<PartitionKey> {
    let mut keys = Vec::new();
    for shard in node.shards() {
        let unchecked = shard
            .partitions
            .iter()
            .filter(|(_, p)| p.store.needs_size_sample() || p.store.needs_key_sample());
        keys.extend(unchecked.map(|(key, _)| *key));
    }
    keys
}

fn sample_replica(node: &Node, key: PartitionKey) {
    let sample = |p: &mut LocalReplica| (p.store.sample_rows(&node.log), p.store.sample_keys());
    let Some((rows, keys)) = node.shard(key).partitions.get_mut(&key).map(sample) else { return };
    let sizes: Vec<_> = rows.into_iter().map(RowSample::measure).collect();
    let overlap = keys.map(|keys| keys.measure());
    let mut shard = node.shard(key);
    if let Some(p) = shard.partitions.get_mut(&key) {
        sizes.iter().for_each(|sizes| p.store.correct_size(sizes));
        overlap.into_iter().for_each(|overlap| p.store.set_key_overlap(overlap));
        shard.mark_report_changed(key);
    }
}
