//! Creates, updates and removes the replicas on this tablet as the meta group decided.
//!
//! A replica is created when the meta group lists this tablet among a partition's replicas. It is dropped only by an
//! order that names the creation index of its table (R20); `removal` handles orders for single replicas. A replica that
//! the catalog does not know is kept and reported (R37), even if the catalog later reuses its table ID.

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
use stela_types::ids::{Offset, PartitionKey, TableId};
use stela_types::schema::{Hidden, Table};
use stela_types::wire::{Member, View};

use super::directives::{DrainOrder, DropOrder, NameserverUpdate};
use super::pacing::{PARTITIONS_PER_LOCK, Pacing};
use super::removal;
use crate::directory::files::HostedTable;
use crate::nameserver::Applier;
use crate::node::{DROP_CONFIRM_HEARTBEATS, DeletionProof, Node, ShardContext, discard_replica};
use crate::standby;
use crate::write::expiry_rules;

/// Upper limit on how long a drain order can stop a leader from admitting writes.
const MAX_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Applies the nameserver's decisions in order: addresses, table definitions, new replicas, views and drops.
///
/// # Errors
/// Fails if a new replica cannot be persisted. None of the decisions takes effect then, and they must be requested
/// again.
pub fn apply(applier: &Arc<Applier>, update: NameserverUpdate) -> std::io::Result<()> {
    let node = &applier.node;
    // Hold the lock until the written files take effect. Otherwise a concurrent table removal could delete them.
    let files = applier.table_files.lock();
    let mut pacing = Pacing::of(applier, &update);
    let views = filter_applicable_views(node, update.views);
    let held = tables_to_persist(node, &update.tables, &views);
    // The replicas of a table that is being restored are untrusted and empty until they are loaded.
    let expected =
        views.iter().filter(|(table, _)| !matches!(table.hidden, Some(Hidden::Restoring(_))));
    let untrusted_keys = expected.map(|(_, view)| view).filter(|view| {
        view.in_sync.iter().any(|member| member.tablet == node.tablet() && member.untrusted)
    });
    let untrusted_keys: Vec<PartitionKey> = untrusted_keys.map(|view| view.key).collect();
    for held in held.values() {
        node.files.set_table(held).inspect_err(|e| node.resources.note_write_error(e))?;
        applier.record_progress();
    }
    node.control().tables.extend(held);
    let (mut activated, mut moved) = (false, !views.is_empty());
    {
        let mut addresses = node.cluster.addresses.write();
        for (id, address) in update.addresses {
            moved |= addresses.insert(id, address.clone()).is_none_or(|known| known != address);
        }
    }
    for table in update.tables {
        update_table_definition(node, &table);
    }
    let views = node.by_shard(views.into_iter().map(|(table, view)| (view.key, (table, view))));
    for (at, mut views) in views.into_iter().enumerate() {
        while !views.is_empty() {
            let count = views.len().min(PARTITIONS_PER_LOCK);
            node.with_shard_at(at, |context| {
                for (_, view) in views.drain(..count) {
                    activated |= apply_partition_view(applier, context, view);
                }
            });
            pacing.pause_after(applier, count);
        }
    }
    warn_of_missing_copies(node, &untrusted_keys);
    for DropOrder { tid, created_index: created } in update.drops {
        drop_table(applier, tid, created, &mut pacing);
    }
    update.removals.into_iter().for_each(|removal| removal::handle_removal_order(node, removal));
    for DrainOrder { key, epoch, timeout } in update.drains {
        let deadline = Millis::now().plus(timeout.min(MAX_DRAIN_TIMEOUT));
        node.with_shard(key, |context| step(context, key, Input::Drain { epoch, deadline }, &[]));
    }
    drop(files);
    if moved {
        node.signals.peers.notify_one();
    }
    if activated {
        node.signals.report.notify_one();
    }
    Ok(())
}

/// Warns if this directory lacks replicas that the cluster expects, which suggests that it is the wrong directory.
fn warn_of_missing_copies(node: &Node, untrusted_keys: &[PartitionKey]) {
    let is_empty = |key: &&PartitionKey| {
        node.shard(**key).partitions.get(*key).is_some_and(|replica| replica.last() == Offset(0))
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

/// Returns the views that can be applied. A view is skipped if the local replica belongs to a different or unknown
/// creation of the table, which happens when the catalog was lost and the table ID was reused (H26). Such a replica is
/// kept but not served.
fn filter_applicable_views(node: &Node, views: Vec<(Arc<Table>, View)>) -> Vec<(Arc<Table>, View)> {
    let (ours, others) = views.into_iter().partition::<Vec<_>, _>(|(table, view)| {
        let created = |created| created == table.created_index;
        let held = node.control().tables.get(&table.tid).map(|held| held.table.created_index);
        match (held, node.shard(view.key).orphans.get(&view.key)) {
            (Some(held), _) => created(held),
            (None, Some(orphan)) => match &orphan.snapshot {
                Some(snapshot) => created(snapshot.header().created_index),
                None => orphan.last == Offset(0),
            },
            (None, None) => true,
        }
    });
    for key in others.iter().map(|(_, view)| view.key) {
        // The leader of the new table has no data that could replace this replica.
        let reason =
            "it is of another table that had this number before; it is kept, and not served";
        node.with_shard(key, |context| {
            let known = context.shard.partitions.get_mut(&key);
            if known.is_some_and(|p| p.health.mark_permanently_diverged(reason)) {
                tracing::error!(%key, why = %reason, "replica has diverged");
                suspend(context, key, Duration::ZERO);
                node.signals.report.notify_one();
            } else {
                tracing::warn!(%key, "replica not created: data of an earlier table with the same ID exists");
            }
        });
    }
    ours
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
    for table in tables {
        let known = control.tables.get(&table.tid);
        let known = known.filter(|h| h.table.created_index == table.created_index);
        if let Some(held) = known.filter(|h| h.table != **table) {
            let held = HostedTable { table: (**table).clone(), pids: held.pids.clone() };
            changed.insert(table.tid, held);
        }
    }
    for (table, view) in views.iter().filter(|(_, v)| v.replicas.contains(&node.tablet())) {
        let (tid, pid) = (table.tid, view.key.pid);
        let known = changed.get(&tid).or_else(|| control.tables.get(&tid));
        if known.is_some_and(|h| h.pids.contains(&pid) && h.table == **table) {
            continue;
        }
        let pids = known.map(|h| h.pids.clone()).unwrap_or_default();
        let held =
            changed.entry(tid).or_insert_with(|| HostedTable { table: (**table).clone(), pids });
        if held.table != **table {
            held.table = (**table).clone();
        }
        held.pids.insert(pid);
    }
    changed
}

/// Updates the table definition of all local replicas.
fn update_table_definition(node: &Node, table: &Arc<Table>) {
    for at in 0..node.shard_count() {
        let here = node.shard_at(at).keys_of_table(table.tid);
        for batch in here.chunks(PARTITIONS_PER_LOCK) {
            node.with_shard_at(at, |context| {
                batch.iter().for_each(|key| update_replica_definition(context, *key, table));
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
    let same = |known: &Table| known.created_index == table.created_index && known != &**table;
    let known = context.shard.partitions.get_mut(&key);
    let Some(p) = known.filter(|p| same(p.store.table())) else { return };
    expiry_rules::before_definition_change(context.node, p, key, &mut context.work, table);
    p.store.set_table(table.clone());
    // The commit offset of an invalid core may be beyond the end of the log.
    let committed = (!p.health.is_suspended()).then(|| p.core.commit());
    step(context, key, Input::Options(table.options), &[]);
    // An entry may have waited for the definition of its index.
    committed.into_iter().for_each(|to| commit(context, key, to));
    apply_if_leader_ack(context, key);
    context.shard.mark_report_changed(key);
}

/// Applies the view of one partition. Returns whether this tablet becomes its leader.
fn apply_partition_view(
    applier: &Arc<Applier>,
    context: &mut ShardContext<'_>,
    (table, view): (Arc<Table>, View),
) -> bool {
    let node = &applier.node;
    let key = view.key;
    let shard = &mut *context.shard;
    let is_untrusted_self = |m: &Member| m.tablet == node.tablet() && m.untrusted;
    if view.replicas.contains(&node.tablet()) && shard.leaving.remove(&key).is_some() {
        tracing::warn!(%key, "removal cancelled: the replica was added back");
        // A replica that is still loading resumes when it has loaded.
        let loaded = shard.partitions.get_mut(&key).filter(|p| p.loading().is_none());
        if let Some(p) = loaded {
            p.health.end_suspension();
        }
    }
    if let Some(p) = shard.partitions.get_mut(&key) {
        if view.in_sync.iter().any(is_untrusted_self) {
            // The nameserver needs this replica's log end again: if it is only now adopting the table, it has discarded
            // earlier reports.
            p.reported.last = None;
            shard.mark_report_changed(key);
        }
        update_replica_definition(context, key, &table);
    } else if view.replicas.contains(&node.tablet()) {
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
    standby::on_view(context, &view);
    apply_view(context, view)
}

/// Drops the replicas of a table if its creation index matches the order, because a later table may reuse the ID (R20).
/// [`maintenance`](crate::background::tick) confirms the drop once no replica can reappear after a crash.
fn drop_table(applier: &Applier, tid: TableId, created: u64, pacing: &mut Pacing) {
    let node = &applier.node;
    let held = node.control().tables.get(&tid).map(|held| held.table.created_index);
    match held.map(|held| held.cmp(&created)) {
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
    for at in 0..node.shard_count() {
        let here = node.shard_at(at).keys_of_table(tid);
        for batch in here.chunks(PARTITIONS_PER_LOCK) {
            node.with_shard_at(at, |context| {
                batch.iter().for_each(|key| discard_replica(context, *key, DeletionProof::Dropped));
            });
            pacing.pause_after(applier, batch.len());
        }
    }
    // This must come last, because the drop is confirmed as soon as the shards have no replica of the table left.
    node.control().dropping.insert(tid);
}
