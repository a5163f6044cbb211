//! Creates, updates and removes the replicas on this tablet as the meta group decided.
//!
//! A replica is created when the meta group lists this tablet among a partition's replicas. It is dropped only by an
//! order that names the creation index of its table (R20); [`removal`] handles orders for single replicas. A replica
//! that the catalog does not know is kept and reported (R37), even if the catalog later reuses its table ID.
//!
//! A *view* is the meta group's decision on a partition: its replicas, leader and in-sync set. The *creation index*
//! is the Raft index at which a table was created, which distinguishes tables with the same ID. An *orphan* is data
//! that was recovered without a record of its table.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use stela_common::clock::Millis;
use stela_replica::message::Input;
use stela_shard::batch::apply_if_leader_ack;
use stela_shard::outputs::commit;
use stela_shard::restart::{apply_view, suspend};
use stela_shard::step::step;
use stela_types::ids::{Offset, PartitionKey, TableId, TabletId};
use stela_types::schema::{Hidden, Table};
use stela_types::wire::View;

use super::directives::{DrainOrder, DropOrder, NameserverUpdate};
use super::pacing::{PARTITIONS_PER_LOCK, Pacing};
use super::{Applier, removal};
use crate::directory::files::HostedTable;
use crate::node::{
    Address, DROP_CONFIRM_HEARTBEATS, DeletionProof, Node, Shard, ShardContext, discard_replica,
};
use crate::write::expiry_rules;
use crate::{split, standby};

/// Upper limit on how long a drain order can stop a leader from accepting writes.
const MAX_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Applies the nameserver's decisions in order: addresses, table definitions, new replicas, views and drops.
///
/// # Errors
/// Fails if a new replica cannot be persisted. None of the decisions takes effect then, and they must be requested
/// again.
pub fn apply(applier: &Arc<Applier>, mut update: NameserverUpdate) -> std::io::Result<()> {
    let node = &applier.node;

    // Hold the lock until the written files take effect. Otherwise a concurrent table removal could delete them.
    let files = applier.table_files.lock();
    for table in update.tables.iter_mut().chain(update.views.iter_mut().map(|(table, _)| table)) {
        split::keep_partition_count(node, table);
    }
    let mut pacing = Pacing::of(applier, &update);
    let views = filter_applicable_views(node, update.views);
    let changed_tables = tables_to_persist(node, &update.tables, &views);
    let untrusted_keys = untrusted_replicas(node, &views);

    // Only this step can fail, so it comes before the decisions take effect.
    for hosted in changed_tables.values() {
        node.files.set_table(hosted).inspect_err(|e| node.resources.note_write_error(e))?;
        applier.record_progress();
    }
    node.control().tables.extend(changed_tables);

    let addresses_changed = update_addresses(node, update.addresses);
    let peers_changed = addresses_changed || !views.is_empty();
    for table in update.tables {
        update_table_definition(node, &table);
    }
    let became_leader = apply_views(applier, views, &mut pacing);
    warn_of_missing_copies(node, &untrusted_keys);

    for DropOrder { tid, created_index } in update.drops {
        drop_table(applier, tid, created_index, &mut pacing);
    }
    for order in update.removals {
        removal::handle_removal_order(node, order);
    }
    for DrainOrder { key, epoch, timeout } in update.drains {
        let deadline = Millis::now().plus(timeout.min(MAX_DRAIN_TIMEOUT));
        node.with_shard(key, |context| step(context, key, Input::Drain { epoch, deadline }, &[]));
    }

    for (key, child) in update.split_preparations {
        split::order_preparation(node, key, child);
    }
    if !update.is_partial {
        split::on_update_complete(node);
    }

    drop(files);
    if peers_changed {
        node.signals.peers.notify_one();
    }
    if became_leader {
        node.signals.report.notify_one();
    }
    Ok(())
}

/// Stores the addresses of tablets. Returns whether any of them is new or has changed.
fn update_addresses(node: &Node, updates: Vec<(TabletId, Address)>) -> bool {
    let mut addresses = node.cluster.addresses.write();
    let mut has_changed = false;
    for (id, address) in updates {
        let previous = addresses.insert(id, address.clone());
        has_changed |= previous != Some(address);
    }
    has_changed
}

/// Applies the views in short critical sections. Returns whether this tablet becomes the leader of any partition.
fn apply_views(
    applier: &Arc<Applier>,
    views: Vec<(Arc<Table>, View)>,
    pacing: &mut Pacing,
) -> bool {
    let node = &applier.node;
    let views = node.by_shard(views.into_iter().map(|(table, view)| (view.key, (table, view))));

    let mut became_leader = false;
    for (shard_index, mut views) in views.into_iter().enumerate() {
        while !views.is_empty() {
            let count = views.len().min(PARTITIONS_PER_LOCK);
            node.with_shard_at(shard_index, |context| {
                for (_, (table, view)) in views.drain(..count) {
                    became_leader |= apply_partition_view(applier, context, table, view);
                }
            });
            pacing.pause_after(applier, count);
        }
    }
    became_leader
}

/// Returns the replicas that should have entries here, but which the nameserver does not trust to have kept them.
fn untrusted_replicas(node: &Node, views: &[(Arc<Table>, View)]) -> Vec<PartitionKey> {
    // The replicas of a table that is being restored are untrusted and empty until they are loaded.
    views
        .iter()
        .filter(|(table, _)| !matches!(table.hidden, Some(Hidden::Restoring(_))))
        .filter(|(_, view)| is_untrusted_member(node, view))
        .map(|(_, view)| view.key)
        .collect()
}

fn is_untrusted_member(node: &Node, view: &View) -> bool {
    view.in_sync.iter().any(|member| member.tablet == node.tablet() && member.untrusted)
}

/// Warns if this directory lacks replicas that the cluster expects, which suggests that it is the wrong directory.
fn warn_of_missing_copies(node: &Node, untrusted_keys: &[PartitionKey]) {
    let is_empty = |key: &&PartitionKey| {
        node.shard(**key).partitions.get(key).is_some_and(|replica| replica.last() == Offset(0))
    };
    let partitions = untrusted_keys.iter().filter(is_empty).count();
    if partitions > 0 {
        tracing::warn!(
            partitions,
            directory = %node.files.dir().display(),
            "this directory has no entries of partitions that this tablet had before: it is another directory or another disk; if that is a mistake, start the tablet with the right --db_root_path"
        );
    }
}

/// Returns whether the local data of a partition, if there is any, is known to belong to this creation of its table.
fn matches_local_data(node: &Node, table: &Table, key: PartitionKey) -> bool {
    let hosted_index =
        node.control().tables.get(&table.tid).map(|hosted| hosted.table.created_index);
    match (hosted_index, node.shard(key).orphans.get(&key)) {
        (Some(created_index), _) => created_index == table.created_index,
        // Only a snapshot names an orphan's table. Without one, the orphan matches only if it has no entries.
        (None, Some(orphan)) => match &orphan.snapshot {
            Some(snapshot) => snapshot.header().created_index == table.created_index,
            None => orphan.last == Offset(0),
        },
        (None, None) => true,
    }
}

/// Returns the views that can be applied. A view is skipped if the local replica belongs to a different or unknown
/// creation of the table, which happens when the catalog was lost and the table ID was reused (H26). Such a replica is
/// kept but not served.
fn filter_applicable_views(node: &Node, views: Vec<(Arc<Table>, View)>) -> Vec<(Arc<Table>, View)> {
    let (applicable, foreign): (Vec<_>, Vec<_>) =
        views.into_iter().partition(|(table, view)| matches_local_data(node, table, view.key));

    for key in foreign.iter().map(|(_, view)| view.key) {
        // The leader of the new table has no data that could replace this replica.
        let reason =
            "it is of another table that had this number before; it is kept, and not served";
        node.with_shard(key, |context| {
            let replica = context.shard.partitions.get_mut(&key);
            if replica.is_some_and(|replica| replica.health.mark_permanently_diverged(reason)) {
                tracing::error!(%key, why = %reason, "replica has diverged");
                suspend(context, key, Duration::ZERO);
                node.signals.report.notify_one();
            } else {
                tracing::warn!(%key, "replica not created: data of an earlier table with the same ID exists");
            }
        });
    }
    applicable
}

/// Returns the table records that must be persisted, with their current definitions and local partitions. The caller
/// writes one file per table, outside the shard and control locks, before any change takes effect.
fn tables_to_persist(
    node: &Node,
    tables: &[Arc<Table>],
    views: &[(Arc<Table>, View)],
) -> BTreeMap<TableId, HostedTable> {
    let control = node.control();
    let mut changed: BTreeMap<TableId, HostedTable> = BTreeMap::new();

    // A new definition is stored only if the table already has replicas here.
    for table in tables {
        if let Some(hosted) = control.tables.get(&table.tid)
            && hosted.table.created_index == table.created_index
            && hosted.table != **table
        {
            let updated = HostedTable { table: (**table).clone(), pids: hosted.pids.clone() };
            changed.insert(table.tid, updated);
        }
    }

    // A view adds its partition to the record, and may bring a newer definition too.
    for (table, view) in views.iter().filter(|(_, view)| view.replicas.contains(&node.tablet())) {
        let tid = table.tid;
        let pid = view.key.pid;
        let current = changed.get(&tid).or_else(|| control.tables.get(&tid));
        if current.is_some_and(|hosted| hosted.pids.contains(&pid) && hosted.table == **table) {
            continue;
        }

        let pids = current.map(|hosted| hosted.pids.clone()).unwrap_or_default();
        let hosted =
            changed.entry(tid).or_insert_with(|| HostedTable { table: (**table).clone(), pids });
        if hosted.table != **table {
            hosted.table = (**table).clone();
        }
        hosted.pids.insert(pid);
    }

    changed
}

/// Updates the table definition of all local replicas.
fn update_table_definition(node: &Node, table: &Arc<Table>) {
    // The unseeded children come first, because one of them may become a replica meanwhile.
    node.splits.set_table(table);

    for shard_index in 0..node.shard_count() {
        let keys = node.shard_at(shard_index).keys_of_table(table.tid);
        for batch in keys.chunks(PARTITIONS_PER_LOCK) {
            node.with_shard_at(shard_index, |context| {
                for key in batch {
                    update_replica_definition(context, *key, table);
                }
            });
        }
    }
}

/// Updates the definition of a table for one replica.
fn update_replica_definition(
    context: &mut ShardContext<'_>,
    key: PartitionKey,
    table: &Arc<Table>,
) {
    let Some(replica) = context.shard.partitions.get_mut(&key) else { return };
    let current: &Table = replica.store.table();
    if current.created_index != table.created_index || current == &**table {
        return;
    }

    expiry_rules::before_definition_change(context.node, replica, key, &mut context.work, table);
    replica.store.set_table(table.clone());

    // The commit offset of an invalid core may be beyond the end of the log.
    let committed = (!replica.health.is_suspended()).then(|| replica.core.commit());
    step(context, key, Input::Options(table.options), &[]);

    // An entry may have waited for the definition of its index.
    if let Some(offset) = committed {
        commit(context, key, offset);
    }
    apply_if_leader_ack(context, key);

    context.shard.mark_report_changed(key);
}

/// Applies the view of one partition. Returns whether this tablet becomes its leader.
fn apply_partition_view(
    applier: &Arc<Applier>,
    context: &mut ShardContext<'_>,
    table: Arc<Table>,
    view: View,
) -> bool {
    let node = &applier.node;
    let key = view.key;
    let shard = &mut *context.shard;

    if view.replicas.contains(&node.tablet()) && shard.leaving.remove(&key).is_some() {
        tracing::warn!(%key, "removal cancelled: the replica was added back");
        // A replica that is still loading resumes when it has loaded.
        let loaded = shard.partitions.get_mut(&key).filter(|replica| replica.loading().is_none());
        if let Some(replica) = loaded {
            replica.health.end_suspension();
        }
    }

    if let Some(replica) = shard.partitions.get_mut(&key) {
        if is_untrusted_member(node, &view) {
            // The nameserver needs this replica's log end again: if it is only now adopting the table, it has discarded
            // earlier reports.
            replica.reported.last = None;
            shard.mark_report_changed(key);
        }
        if table.split.is_some() {
            // The report of a child depends on the split point in its view (S8).
            shard.mark_report_changed(key);
        }
        update_replica_definition(context, key, &table);
    } else if needs_seed(node, shard, &view) {
        node.splits.hold_view(table, view);
        node.signals.split.notify_one();
        return false;
    } else if view.replicas.contains(&node.tablet()) {
        // The new replica adopts any entries that were recovered without a table.
        let loaded = shard.orphans.remove(&key).unwrap_or_default();
        tracing::info!(%key, offset = %loaded.last, "replica is created");
        if let Some(pending) = node.add_replica(shard, key, table, loaded) {
            let maintenance = applier.maintenance.clone();
            std::thread::spawn(move || maintenance.load(vec![pending]));
        }
        shard.mark_report_changed(key);
    } else {
        return false;
    }

    if let Some(replica) = context.shard.partitions.get_mut(&key)
        && replica.epoch_since.0 != view.epoch
    {
        replica.epoch_since = (view.epoch, node.time.now());
    }
    standby::on_view(context, &view);
    apply_view(context, view)
}

/// Returns whether a partition without a local replica is a child that must first be seeded from its parent (S5).
fn needs_seed(node: &Node, shard: &Shard, view: &View) -> bool {
    let key = view.key;
    let is_assigned_child =
        view.split_point(key.pid).is_some() && view.replicas.contains(&node.tablet());
    (is_assigned_child && !shard.orphans.contains_key(&key)) || node.splits.awaits_seed(key)
}

/// Drops the replicas of a table if its creation index matches the order, because a later table may reuse the ID (R20).
/// [`drops`](super::drops) confirms the drop once no replica can reappear after a crash.
fn drop_table(applier: &Applier, tid: TableId, created: u64, pacing: &mut Pacing) {
    let node = &applier.node;
    let hosted_index = node.control().tables.get(&tid).map(|hosted| hosted.table.created_index);
    match hosted_index.map(|index| index.cmp(&created)) {
        Some(Ordering::Greater) => {
            tracing::warn!(%tid, created, "ignored a drop order for an earlier table with the same ID");
            return;
        }
        // The dropped table was never on this tablet; the local data belongs to another table (H26).
        Some(Ordering::Less) => {
            node.control().dropped.insert(tid, DROP_CONFIRM_HEARTBEATS);
            return;
        }
        _ => {}
    }
    if node.control().dropping.contains(&tid) {
        return;
    }

    // The unseeded children come first, because one of them may become a replica meanwhile.
    for key in node.splits.unseeded_keys().into_iter().filter(|key| key.tid == tid) {
        node.with_shard(key, |context| discard_replica(context, key, DeletionProof::Dropped));
    }

    for shard_index in 0..node.shard_count() {
        let keys = node.shard_at(shard_index).keys_of_table(tid);
        for batch in keys.chunks(PARTITIONS_PER_LOCK) {
            node.with_shard_at(shard_index, |context| {
                for key in batch {
                    discard_replica(context, *key, DeletionProof::Dropped);
                }
            });
            pacing.pause_after(applier, batch.len());
        }
    }

    // This must come last, because the drop is confirmed as soon as the shards have no replica of the table left.
    node.control().dropping.insert(tid);
}
