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

use super::salvage::{StaleParent, secure_rows};
use super::seed::{self, SeedAttempts};
use crate::background::Maintenance;
use crate::node::{Node, ShardContext};
use crate::write::prepare_append;
use crate::write::standby_leader::prepare_write;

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
    let mut salvage = JoinSet::new();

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

        let stale_parents = advance_parents(node);
        if !stale_parents.is_empty() && salvage.is_empty() {
            salvage.spawn(secure_rows(maintenance.clone(), stale_parents));
        }

        let interval = if children.is_empty() { IDLE_POLL_INTERVAL } else { SEED_POLL_INTERVAL };
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = node.signals.split.notified() => {}
            () = tokio::time::sleep(interval) => {}
            Some(_) = salvage.join_next() => {}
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
/// Returns the leaders whose rows must be secured first.
fn advance_parents(node: &Node) -> Vec<StaleParent> {
    let mut stale_parents = Vec::new();
    for tid in node.splits.split_tables() {
        node.with_each_shard(|context| {
            for key in context.shard.keys_of_table(tid) {
                resume_applying(context, key);
                stale_parents.extend(append_owed_splits(context, key));
            }
        });
    }
    stale_parents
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

/// Appends the split entries that a leader owes, or returns the leader if its rows must be secured first.
fn append_owed_splits(context: &mut ShardContext<'_>, key: PartitionKey) -> Option<StaleParent> {
    let replica = context.shard.partitions.get_mut(&key)?;
    let is_serving = replica.core.serving() && !replica.health.is_suspended();

    // An inherited entry may be the split entry.
    if !is_serving || !replica.has_applied_inherited_entries() {
        return None;
    }
    let key_space = replica.owed_split(replica.ownership(key.pid))?;
    if replica.must_save_child_rows(key_space) {
        // A leader that copies its entries from another cluster appends no split entry.
        prepare_write(context.node, replica, key, &mut context.work).ok()?;
        return Some(StaleParent { key, epoch: replica.core.epoch(), key_space });
    }

    // The next round retries.
    let _ = prepare_append(context.node, replica, key, &mut context.work);
    None
}
