//! The task that completes the splits which the nameservers have decided.
//!
//! Events wake it for each step of a healthy split. It polls only for parents that are catching up, and to retry.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use stela_common::clock::Millis;
use stela_shard::batch::apply_if_leader_ack;
use stela_shard::outputs::commit;
use stela_types::ids::PartitionKey;
use tokio::task::JoinSet;

use super::seed::{self, SeedAttempts};
use crate::background::Maintenance;
use crate::node::{Node, ShardContext};
use crate::write::prepare_append;

/// How often to check the parents for which children are waiting.
const SEED_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// How often to check for leaders that have become able to append a split entry.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The limit on concurrent seeds, each of which holds a second copy of its parent's memtables.
const MAX_CONCURRENT_SEEDS: usize = 4;

/// Seeds children and splits their parents until the node stops.
pub(crate) async fn run(maintenance: Arc<Maintenance>) {
    let node = &maintenance.node;
    let mut children: BTreeMap<PartitionKey, SeedAttempts> = BTreeMap::new();
    let mut running: JoinSet<(PartitionKey, bool)> = JoinSet::new();

    loop {
        children.retain(|key, attempts| attempts.is_running || node.splits.awaits_seed(*key));
        for key in node.splits.unseeded_keys() {
            let attempts = children.entry(key).or_insert_with(|| SeedAttempts::new(Millis::now()));
            if running.len() < MAX_CONCURRENT_SEEDS
                && let Some(source) = seed::begin(node, key, attempts)
            {
                let maintenance = maintenance.clone();
                running
                    .spawn_blocking(move || (key, seed::create_child(&maintenance, key, source)));
            }
        }
        advance_parents(node);

        let interval = if children.is_empty() { IDLE_POLL_INTERVAL } else { SEED_POLL_INTERVAL };
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = node.signals.split.notified() => {}
            () = tokio::time::sleep(interval) => {}
            Some(Ok((key, has_succeeded))) = running.join_next() => {
                if has_succeeded {
                    children.remove(&key);
                } else if let Some(attempts) = children.get_mut(&key) {
                    attempts.record_failure(Millis::now());
                }
            }
        }
    }
}

/// Applies the split entries that no longer wait for a seed (S6), and appends those that leaders owe (S4).
fn advance_parents(node: &Node) {
    for tid in node.splits.split_tables() {
        node.with_each_shard(|context| {
            for key in context.shard.keys_of_table(tid) {
                resume_applying(context, key);
                append_owed_splits(context, key);
            }
        });
    }
}

fn resume_applying(context: &mut ShardContext<'_>, key: PartitionKey) {
    let Some(replica) = context.shard.partitions.get(&key) else { return };
    // The commit offset of a suspended core may be beyond the end of the log.
    if replica.health.is_suspended() || replica.applied >= replica.last() {
        return;
    }

    // Loading stops before a split entry, so the core may never announce this commit offset.
    let committed = replica.core.commit();
    commit(context, key, committed);
    apply_if_leader_ack(context, key);
    context.shard.mark_report_changed(key);
}

fn append_owed_splits(context: &mut ShardContext<'_>, key: PartitionKey) {
    let Some(replica) = context.shard.partitions.get_mut(&key) else { return };
    let is_serving = replica.core.serving() && !replica.health.is_suspended();

    // An inherited entry may be the split entry.
    if is_serving
        && replica.has_applied_inherited_entries()
        && replica.owed_split(replica.ownership(key.pid)).is_some()
    {
        // The next round retries.
        let _ = prepare_append(context.node, replica, key, &mut context.work);
    }
}
