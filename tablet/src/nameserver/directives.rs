//! Validates and decodes nameserver messages before any part of them is applied.
//!
//! **Invariants**
//! * Every partition view comes with its table definition. Nameservers of the first version send it with each
//!   partition, and newer ones once per stream.
//! * The partitions of a table share one definition in memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use stela_proto::{common, heartbeat as pb};
use stela_types::ids::{Epoch, Incarnation, PartitionId, PartitionKey, TableId, TabletId};
use stela_types::schema::Table;
use stela_types::wire::{Malformed, View};

use crate::node::{Address, RemovalOrder};

/// An order to delete all replicas of a dropped table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DropOrder {
    /// The dropped table.
    pub tid: TableId,
    /// The Raft index at which the table was created.
    pub created_index: u64,
}

/// An order to a leader to drain its writes and give up the leadership.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DrainOrder {
    /// The partition.
    pub key: PartitionKey,
    /// The epoch that the order applies to.
    pub epoch: Epoch,
    /// The time that the leader has to drain.
    pub timeout: Duration,
}

/// The validated content of a message.
#[derive(Default)]
pub struct NameserverUpdate {
    /// Table definitions, which apply to all local replicas of each table.
    pub tables: Vec<Arc<Table>>,
    /// Partitions with their tables.
    pub views: Vec<(Arc<Table>, View)>,
    /// Dropped tables.
    pub drops: Vec<DropOrder>,
    /// Single replicas to remove from this tablet.
    pub removals: Vec<RemovalOrder>,
    /// The addresses of tablets.
    pub addresses: Vec<(TabletId, Address)>,
    /// Partitions whose leader must surrender (R12).
    pub drains: Vec<DrainOrder>,
    /// Partitions that must prepare for a split, each with its future child (S2).
    pub split_preparations: Vec<(PartitionKey, PartitionId)>,
    /// Whether further messages belong to the same update.
    pub is_partial: bool,
}

/// The table definitions received on one stream.
#[derive(Default)]
pub struct TableDefinitionCache(BTreeMap<TableId, Arc<Table>>);

impl TableDefinitionCache {
    /// Validates and decodes a message, caching its table definitions.
    ///
    /// # Errors
    /// Fails if a field is missing or out of range, or if a partition's table definition has not been received.
    pub fn decode_update(
        &mut self,
        down: &pb::HeartbeatDown,
    ) -> Result<NameserverUpdate, Malformed> {
        let mut update = NameserverUpdate { is_partial: down.more, ..NameserverUpdate::default() };
        for table in &down.tables {
            let table = Arc::new(Table::try_from(table)?);
            self.0.insert(table.tid, table.clone());
            update.tables.push(table);
        }

        // A view that carries no definition uses the one that the stream has sent before.
        let mut last_table = None;
        for view in &down.views {
            let partition: View =
                view.partition.as_ref().ok_or(Malformed("view.partition"))?.try_into()?;
            let table = match &view.table {
                Some(table) => decode_shared_table(&mut last_table, table)?,
                None => self.0.get(&partition.key.tid).cloned(),
            };
            let table = table.filter(|table| table.tid == partition.key.tid);
            update.views.push((table.ok_or(Malformed("view.table"))?, partition));
        }

        // A drop that names a partition removes only this tablet's replica of it.
        for order in &down.drops {
            match order.pid {
                None => {
                    let tid = TableId(order.tid);
                    self.0.remove(&tid);
                    update.drops.push(DropOrder { tid, created_index: order.created_index });
                }
                Some(pid) => update.removals.push(RemovalOrder {
                    key: PartitionKey::new(order.tid, pid),
                    created: order.created_index,
                    index: order.removal,
                    leader: (order.leader != 0).then_some(TabletId(order.leader)),
                    epoch: Epoch(order.epoch),
                }),
            }
        }

        update.addresses.extend(down.tablets.iter().map(|tablet| {
            let address = Address {
                endpoint: tablet.endpoint.clone(),
                incarnation: Incarnation(tablet.incarnation),
                is_offline: !tablet.healthy,
            };
            (TabletId(tablet.id), address)
        }));
        update.drains.extend(down.drains.iter().map(|order| DrainOrder {
            key: PartitionKey::new(order.tid, order.pid),
            epoch: Epoch(order.epoch),
            timeout: Duration::from_millis(u64::from(order.deadline_ms)),
        }));
        for order in &down.split_preparations {
            update
                .split_preparations
                .push((PartitionKey::new(order.tid, order.pid), PartitionId(order.child)));
        }
        Ok(update)
    }
}

/// Decodes the definition sent with a partition, reusing the previous one if it is equal.
fn decode_shared_table<'a>(
    last: &mut Option<(&'a common::Table, Arc<Table>)>,
    table: &'a common::Table,
) -> Result<Option<Arc<Table>>, Malformed> {
    if last.as_ref().is_none_or(|(wire, _)| *wire != table) {
        *last = Some((table, Arc::new(table.try_into()?)));
    }
    Ok(last.as_ref().map(|(_, table)| table.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(tid: u32, name: &str) -> common::Table {
        let index = common::Index { name: "key".into(), ..Default::default() };
        common::Table {
            tid,
            name: name.into(),
            indexes: vec![index],
            partition_num: 2,
            replica_num: 1,
            ..Default::default()
        }
    }

    fn view(tid: u32, pid: u32, table: Option<common::Table>) -> pb::PartitionView {
        let member = common::Member { tablet: 1, incarnation: 1, untrusted: false };
        let partition = common::Partition {
            tid,
            pid,
            epoch: 1,
            version: 1,
            leader: 1,
            leader_incarnation: 1,
            in_sync: vec![member],
            replicas: vec![1],
            ..Default::default()
        };
        pb::PartitionView { table, partition: Some(partition) }
    }

    #[test]
    fn definition_applies_to_later_partitions_on_the_stream() {
        let mut stream = TableDefinitionCache::default();
        let first = pb::HeartbeatDown {
            tables: vec![table(7, "t")],
            views: vec![view(7, 0, None)],
            ..Default::default()
        };
        let second = pb::HeartbeatDown { views: vec![view(7, 1, None)], ..Default::default() };

        let first = stream.decode_update(&first).unwrap();
        let update = stream.decode_update(&second).unwrap();
        assert!(update.tables.is_empty());
        assert!(Arc::ptr_eq(&update.views[0].0, &first.tables[0]), "it is there once");

        // Definitions from another stream, or of a dropped table, are not used.
        let invalid_field = |read: Result<NameserverUpdate, Malformed>| read.err().map(|e| e.0);
        assert_eq!(
            invalid_field(TableDefinitionCache::default().decode_update(&second)),
            Some("view.table")
        );
        let dropped = pb::Dropped { tid: 7, created_index: 1, ..Default::default() };
        stream
            .decode_update(&pb::HeartbeatDown { drops: vec![dropped], ..Default::default() })
            .unwrap();
        assert_eq!(invalid_field(stream.decode_update(&second)), Some("view.table"));
    }

    #[test]
    fn repeated_definitions_share_one_allocation() {
        let with = |tid, pid, name| view(tid, pid, Some(table(tid, name)));
        let views = vec![with(7, 0, "t"), with(7, 1, "t"), with(8, 0, "u")];
        let down = pb::HeartbeatDown { views, ..Default::default() };
        let update = TableDefinitionCache::default().decode_update(&down).unwrap();
        let names: Vec<_> = update.views.iter().map(|(t, v)| (t.name.as_str(), v.key)).collect();
        let key = PartitionKey::new;
        assert_eq!(names, [("t", key(7, 0)), ("t", key(7, 1)), ("u", key(8, 0))]);
        assert!(Arc::ptr_eq(&update.views[0].0, &update.views[1].0));

        // The definition is not that of the partition's table.
        let invalid = vec![view(7, 0, Some(table(8, "u")))];
        let down = pb::HeartbeatDown { views: invalid, ..Default::default() };
        assert!(TableDefinitionCache::default().decode_update(&down).is_err());
    }
}
