//! Selects the metadata updates to send to a tablet: every decision that concerns it, at most once per stream.
//!
//! **Invariants**
//! * Updates are level-triggered. Their content follows from the state and the index that the tablet has acknowledged,
//!   never from events that could have been missed.
//! * After a message with `index` and without `more`, the tablet has been sent every decision about it up to that
//!   index, on this stream or an earlier one (R17).
//! * From `MULTI_MESSAGE_LEVEL` on, an update is split into messages of about `TARGET_MESSAGE_BYTES`. Each table
//!   definition is sent once, before or with its first partition, and again when it changes. Changes that happen
//!   between two messages are included in the next one. A tablet at the first format level gets everything in one
//!   message, with the table definition repeated for each partition.
//!
//! This module is pure.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use stela_meta_state::object::Key;
use stela_meta_state::state::State;
use stela_proto::common;
use stela_proto::heartbeat as pb;
use stela_types::ids::{Epoch, PartitionKey, TableId, TabletId, Version};
use stela_types::level::Level;
use stela_types::schema::Table;

/// The first format level at which a tablet accepts an update split across several messages.
const MULTI_MESSAGE_LEVEL: Level = Level(2);
/// A message ends with the table or partition that brings it to this size.
const TARGET_MESSAGE_BYTES: usize = 1 << 20;
/// The overhead of the protobuf tag and length of each element.
const FRAMING_BYTES: usize = 4;
/// The maximum number of changes examined per message, which bounds how long the state is read-locked.
const MAX_CHANGES_PER_MESSAGE: usize = 20_000;

/// Tracks what has been sent to one tablet on one stream.
#[derive(Debug)]
pub struct UpdateTracker {
    tablet: TabletId,
    /// Every change up to this index has been sent or is in `unsent`.
    upto: u64,
    /// The changed keys that have not been sent yet.
    unsent: BTreeSet<Key>,
    /// The tables whose current definition was sent on this stream, or `None` if the tablet gets the definition with
    /// each partition.
    defined: Option<BTreeSet<TableId>>,
    /// The partitions that were sent on this stream, with their versions.
    views: BTreeMap<PartitionKey, Version>,
    /// The tablets that were sent on this stream, with their versions.
    tablets: BTreeMap<TabletId, Version>,
    /// The dropped tables that were sent on this stream.
    drops: BTreeSet<TableId>,
    /// The replica removals that were sent on this stream, with the version of the removal and the partition's epoch.
    /// The tablet contacts the leader before deleting a replica, so the removal is sent again when the leader changes.
    removals: BTreeMap<PartitionKey, (Version, Epoch)>,
}

/// One message of metadata updates for a tablet.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct TabletUpdate {
    /// The metadata index up to which the tablet is current after this update, unless `more` is set.
    pub index: u64,
    /// Whether further messages are needed to complete the update.
    pub more: bool,
    /// Table definitions for partitions that are sent without one.
    pub tables: Vec<common::Table>,
    /// The changed partitions.
    pub views: Vec<pb::PartitionView>,
    /// Dropped tables.
    pub drops: Vec<pb::Dropped>,
    /// The addresses of tablets.
    pub tablets: Vec<common::TabletAddress>,
    /// The approximate encoded size.
    bytes: usize,
}

impl TabletUpdate {
    /// Returns whether the update contains nothing but the index.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    fn add<M: Message>(&mut self, list: impl FnOnce(&mut Self) -> &mut Vec<M>, message: M) {
        self.bytes += message.encoded_len() + FRAMING_BYTES;
        list(self).push(message);
    }
}

impl UpdateTracker {
    /// Creates a tracker for a tablet that has acknowledged everything up to `acked_index` and supports format level
    /// `level`.
    #[must_use]
    pub fn new(tablet: TabletId, acked_index: u64, level: Level) -> Self {
        Self {
            tablet,
            upto: acked_index,
            unsent: BTreeSet::new(),
            defined: (level >= MULTI_MESSAGE_LEVEL).then(BTreeSet::new),
            views: BTreeMap::new(),
            tablets: BTreeMap::new(),
            drops: BTreeSet::new(),
            removals: BTreeMap::new(),
        }
    }

    /// Returns the index after which [`Self::next_update`] needs the changed keys.
    #[must_use]
    pub fn upto(&self) -> u64 {
        self.upto
    }

    /// Returns whether unsent changes remain after the last message.
    #[must_use]
    pub fn has_more(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Returns the next message for the tablet and marks its content as sent. `changed` lists the keys that changed
    /// after [`Self::upto`]. If it is `None`, that history is no longer available and everything is sent.
    pub fn next_update(&mut self, state: &State, changed: Option<Vec<Key>>) -> TabletUpdate {
        match changed {
            Some(changed) => self.queue_changes(changed.into_iter()),
            None => {
                self.views.clear();
                self.tablets.clear();
                self.queue_changes(state.keys());
            }
        }
        self.upto = state.applied.max(self.upto);

        // A tablet that does not accept a split update gets everything in one message.
        let mut update = TabletUpdate { index: self.upto, ..TabletUpdate::default() };
        let mut examined = 0;
        while let Some(key) = self.unsent.pop_first() {
            self.add_change(state, &key, &mut update);
            examined += 1;

            let accepts_split = self.defined.is_some();
            let is_full =
                update.bytes >= TARGET_MESSAGE_BYTES || examined >= MAX_CHANGES_PER_MESSAGE;
            if accepts_split && is_full {
                break;
            }
        }

        update.more = self.has_more();
        update
    }

    /// Queues the keys that may have changed.
    fn queue_changes(&mut self, changed: impl Iterator<Item = Key>) {
        for key in changed {
            match key {
                Key::Table(tid) => {
                    if let Some(defined) = &mut self.defined {
                        defined.remove(&tid);
                    }
                }
                Key::Partition(_) | Key::Tombstone(_) | Key::Removal(_) | Key::Tablet(_) => {}
                Key::Meta
                | Key::Database(_)
                | Key::Op(_)
                | Key::Job(_)
                | Key::Config(_)
                | Key::Session(_)
                | Key::Event(_) => continue,
            }
            self.unsent.insert(key);
        }
    }

    fn add_change(&mut self, state: &State, key: &Key, update: &mut TabletUpdate) {
        match *key {
            Key::Partition(key) => {
                self.add_partition(state, key, update);
                self.add_removal(state, key, update);
            }
            Key::Table(tid) => self.add_table(state, tid, update),
            Key::Tombstone(tid) => self.add_tombstone(state, tid, update),
            Key::Removal(key) => self.add_removal(state, key, update),
            Key::Tablet(id) => self.add_tablet(state, id, update),
            Key::Meta
            | Key::Database(_)
            | Key::Op(_)
            | Key::Job(_)
            | Key::Config(_)
            | Key::Session(_)
            | Key::Event(_) => {}
        }
    }

    /// Adds a tablet's address if this version of it was not sent yet.
    fn add_tablet(&mut self, state: &State, id: TabletId, update: &mut TabletUpdate) {
        let Some(tablet) = state.tablets.get(&id) else { return };

        // The tablet's synced log position changes constantly without changing its version, and is of no interest to
        // other tablets.
        if self.tablets.insert(id, tablet.version) == Some(tablet.version) {
            return;
        }

        let address = common::TabletAddress {
            id: id.0,
            endpoint: tablet.endpoint.clone(),
            incarnation: tablet.incarnation.0,
            healthy: tablet.healthy,
        };
        update.add(|update| &mut update.tablets, address);
    }

    /// Adds a partition if the tablet has a replica of it and was not sent this version.
    fn add_partition(&mut self, state: &State, key: PartitionKey, update: &mut TabletUpdate) {
        let Some(partition) = state.partitions.get(&key) else {
            self.views.remove(&key);
            return;
        };
        let Some(table) = state.tables.get(&key.tid) else { return };
        if partition.replica(self.tablet).is_none() {
            return;
        }

        let sent_version = self.views.insert(key, partition.version);
        if sent_version == Some(partition.version) {
            return;
        }

        let inline_table = self.defined.is_none().then(|| table.into());
        self.add_definition(table, update);
        let partition = state.view(key).as_ref().map(Into::into);
        update
            .add(|update| &mut update.views, pb::PartitionView { table: inline_table, partition });
    }

    /// Adds a changed table definition, which applies to all of the table's partitions. A tablet at the first format
    /// level is sent each partition again instead.
    fn add_table(&mut self, state: &State, tid: TableId, update: &mut TabletUpdate) {
        let Some(table) = state.tables.get(&tid) else { return };
        if self.defined.is_some() {
            if state
                .partitions_of(tid)
                .any(|(_, partition)| partition.replica(self.tablet).is_some())
            {
                self.add_definition(table, update);
            }
            return;
        }

        let keys: Vec<PartitionKey> =
            state.partitions_of(tid).map(|(pid, _)| PartitionKey { tid, pid }).collect();
        for key in keys {
            self.views.remove(&key);
            self.add_partition(state, key, update);
        }
    }

    /// Adds a table definition if the tablet accepts definitions separately and was not sent this one yet.
    fn add_definition(&mut self, table: &Table, update: &mut TabletUpdate) {
        let Some(defined) = &mut self.defined else { return };
        if defined.insert(table.tid) {
            update.add(|update| &mut update.tables, table.into());
        }
    }

    /// Adds a dropped table that the tablet must still delete, unless it was sent already.
    fn add_tombstone(&mut self, state: &State, tid: TableId, update: &mut TabletUpdate) {
        let Some(tombstone) = state.tombstones.get(&tid) else { return };
        if tombstone.waiting.contains(&self.tablet) && self.drops.insert(tid) {
            let created_index = tombstone.created_index;
            let dropped = pb::Dropped { tid: tid.0, created_index, ..Default::default() };
            update.add(|update| &mut update.drops, dropped);
        }
    }

    /// Adds the removal of the tablet's replica, unless it was sent already in the partition's current epoch.
    fn add_removal(&mut self, state: &State, key: PartitionKey, update: &mut TabletUpdate) {
        let removal = state.removals.get(&key).and_then(|removals| removals.get(&self.tablet));
        let Some(removal) = removal else { return };

        let leadership =
            state.partitions.get(&key).map(|partition| (partition.leader, partition.epoch));
        let (leader, epoch) = leadership.unwrap_or_default();
        let current = (removal.version, epoch);
        if self.removals.insert(key, current) != Some(current) {
            let dropped = pb::Dropped {
                tid: key.tid.0,
                created_index: removal.created_index,
                pid: Some(key.pid.0),
                removal: removal.version.0,
                leader: leader.0,
                epoch: epoch.0,
            };
            update.add(|update| &mut update.drops, dropped);
        }
    }
}

#[cfg(test)]
mod tests {
    use stela_meta_state::command::{Batch, Command, Elect, Proposal, Register};
    use stela_meta_state::object::Changed;
    use stela_meta_state::order::{Order, TableRef};
    use stela_meta_state::reply::Reply;
    use stela_types::ids::Incarnation;
    use stela_types::schema::{Ack, Column, ColumnType, OptionChanges};

    use super::*;

    /// A state, and the keys that changed at each index.
    #[derive(Default)]
    struct Meta {
        state: State,
        changes: Vec<(u64, Changed)>,
    }

    impl Meta {
        fn apply(&mut self, command: Command) -> Reply {
            let mut changed = Changed::new();
            let batch = Batch { commands: vec![Proposal { request: None, now: 1, command }] };
            let index = self.state.applied + 1;
            let reply = self.state.apply_tracked(index, &batch, &mut changed).remove(0);
            assert_eq!(reply.refusal(), None);
            self.changes.push((index, changed));
            reply
        }

        fn since(&self, index: u64) -> Option<Vec<Key>> {
            let keys: BTreeSet<Key> = self
                .changes
                .iter()
                .filter(|(at, _)| *at > index)
                .flat_map(|(_, c)| c.clone())
                .collect();
            Some(keys.into_iter().collect())
        }

        fn news(&self, tracker: &mut UpdateTracker) -> TabletUpdate {
            tracker.next_update(&self.state, self.since(tracker.upto()))
        }

        fn register(&mut self, endpoint: &str, run: u64) -> TabletId {
            let register = Register {
                endpoint: endpoint.into(),
                starts: vec![Incarnation(run)],
                clean: true,
                ..Default::default()
            };
            match self.apply(Command::Register(register)) {
                Reply::Registered(id) => id,
                other => panic!("{other:?}"),
            }
        }

        fn create(&mut self, name: &str, rows: &[&[TabletId]]) -> u32 {
            self.create_wide(name, 0, rows)
        }

        /// Creates a table with `columns` columns, each of which adds 100 bytes to the definition.
        fn create_wide(&mut self, name: &str, columns: usize, rows: &[&[TabletId]]) -> u32 {
            let column = |n| Column {
                name: format!("{n:0>96}"),
                kind: ColumnType::Varchar,
                not_null: false,
            };
            let count = |n: usize| u32::try_from(n).unwrap();
            let mut table = Table::new(name, count(rows.len()), count(rows[0].len()));
            table.columns = (0..columns).map(column).collect();
            table.indexes[0].columns = (0..columns.min(1)).map(|n| column(n).name).collect();
            match self.apply(Command::CreateTable {
                table,
                placement: rows.iter().map(|row| row.to_vec()).collect(),
            }) {
                Reply::Created(tid) => tid.0,
                other => panic!("{other:?}"),
            }
        }
    }

    fn first_version(tablet: TabletId, known: u64) -> UpdateTracker {
        UpdateTracker::new(tablet, known, Level::FIRST)
    }

    /// Returns the messages of one update. `between` runs after each message except the last.
    fn parts(
        meta: &mut Meta,
        tracker: &mut UpdateTracker,
        mut between: impl FnMut(&mut Meta),
    ) -> Vec<TabletUpdate> {
        let mut parts = vec![meta.news(tracker)];
        while parts.last().is_some_and(|news| news.more) {
            between(meta);
            parts.push(meta.news(tracker));
        }
        parts
    }

    /// Returns the tablet's resulting view: its partitions by key, each with its table definition.
    fn taken(parts: &[TabletUpdate]) -> BTreeMap<(u32, u32), (common::Table, common::Partition)> {
        let mut tables = BTreeMap::new();
        let mut partitions = BTreeMap::new();
        for news in parts {
            tables.extend(news.tables.iter().map(|t| (t.tid, t.clone())));
            for view in &news.views {
                let partition = view.partition.clone().unwrap();
                let table = view.table.as_ref().or_else(|| tables.get(&partition.tid));
                let table = table.expect("a definition comes with its first partition").clone();
                partitions.insert((partition.tid, partition.pid), (table, partition));
            }
        }
        partitions.values_mut().for_each(|(table, _)| {
            if let Some(newest) = tables.get(&table.tid) {
                table.clone_from(newest);
            }
        });
        partitions
    }

    fn message(news: TabletUpdate) -> pb::HeartbeatDown {
        let TabletUpdate { index, more, tables, views, drops, tablets, bytes: _ } = news;
        pb::HeartbeatDown { index, more, tables, views, drops, tablets, ..Default::default() }
    }

    fn sent_partitions(news: &TabletUpdate) -> Vec<(u32, u32)> {
        news.views
            .iter()
            .filter_map(|v| v.partition.as_ref())
            .map(|partition| (partition.tid, partition.pid))
            .collect()
    }

    #[test]
    fn sends_own_partitions_once_and_all_addresses() {
        let mut meta = Meta::default();
        let [a, b, c] = [("a:1", 1), ("b:1", 2), ("c:1", 3)].map(|(e, run)| meta.register(e, run));
        let tid = meta.create("t", &[&[a, b], &[b, c], &[c, a]]);
        let mut tracker = first_version(a, 0);
        let news = meta.news(&mut tracker);
        assert_eq!(sent_partitions(&news), [(tid, 0), (tid, 2)]);
        assert_eq!(news.views[0].table.as_ref().map(|t| t.created_index), Some(meta.state.applied));
        assert_eq!(news.tablets.len(), 3);
        assert_eq!(news.index, meta.state.applied);
        assert!(meta.news(&mut tracker).is_empty());
    }

    #[test]
    fn sends_only_relevant_changes() {
        let mut meta = Meta::default();
        let [a, b] = [("a:1", 1), ("b:1", 2)].map(|(e, run)| meta.register(e, run));
        let tid = meta.create("t", &[&[a, b], &[b, a]]);
        let mut tracker = first_version(b, meta.state.applied);
        assert!(meta.news(&mut tracker).is_empty(), "it had confirmed all of it before");

        meta.create("u", &[&[a]]);
        let news = meta.news(&mut tracker);
        assert!(news.is_empty() && news.index == meta.state.applied);

        let key = PartitionKey::new(tid, 0);
        let expected = meta.state.partitions[&key].version;
        let elect = Elect::automatic(key, expected, (b, Incarnation(2)));
        meta.apply(Command::Elect(elect));
        let news = meta.news(&mut tracker);
        assert_eq!(sent_partitions(&news), [(tid, 0)]);
        assert_eq!(
            news.views[0].partition.as_ref().map(|partition| (partition.epoch, partition.leader)),
            Some((2, b.0))
        );

        // A change that only affects display is not sent to tablets.
        meta.apply(Command::Started { key, epoch: Epoch(2), start: 0.into() });
        assert!(meta.news(&mut tracker).is_empty());

        meta.apply(Command::Offline { tablet: a, incarnation: Incarnation(1), auto: true });
        assert_eq!(
            meta.news(&mut tracker).tablets.iter().map(|t| (t.id, t.healthy)).collect::<Vec<_>>(),
            [(a.0, false)]
        );
    }

    #[test]
    fn drop_is_sent_to_tablets_that_must_confirm_it() {
        let mut meta = Meta::default();
        let [a, b, c] = [("a:1", 1), ("b:1", 2), ("c:1", 3)].map(|(e, run)| meta.register(e, run));
        let tid = meta.create("t", &[&[a, b]]);
        let created = meta.state.applied;
        let mut tracker = [a, b, c].map(|t| first_version(t, meta.state.applied));

        meta.apply(Command::DropTable { db: String::new(), name: "t".into() });
        let drops = tracker.each_mut().map(|t| meta.news(t).drops);
        let expected = vec![pb::Dropped { tid, created_index: created, ..Default::default() }];
        assert_eq!(drops, [expected.clone(), expected.clone(), vec![]]);

        meta.apply(Command::ConfirmDropped { tid: tid.into(), tablet: a });
        assert!(tracker.iter_mut().all(|t| meta.news(t).is_empty()), "b was told on this stream");

        // A new stream of a tablet that has confirmed nothing.
        assert_eq!(meta.news(&mut first_version(b, 0)).drops, expected);
        assert_eq!(meta.news(&mut first_version(a, 0)).drops, []);
    }

    /// A tablet contacts the leader before deleting a replica, so it must learn of each new leader until it confirms
    /// the removal.
    #[test]
    fn removal_is_resent_after_leader_change() {
        let mut meta = Meta::default();
        let [a, b, c] = [("a:1", 1), ("b:1", 2), ("c:1", 3)].map(|(e, run)| meta.register(e, run));
        let tid = meta.create("t", &[&[a, b, c]]);
        let key = PartitionKey::new(tid, 0);
        let table = TableRef::Id(tid.into());
        let mut tracker = UpdateTracker::new(c, meta.state.applied, MULTI_MESSAGE_LEVEL);

        let endpoint = "c:1".to_owned();
        meta.apply(Command::Order(Order::DelReplica { table, pids: vec![0], endpoint }));
        let leads = |news: TabletUpdate| -> Vec<_> {
            news.drops.iter().map(|d| (d.pid, d.removal > 0, d.leader, d.epoch)).collect()
        };
        assert_eq!(leads(meta.news(&mut tracker)), [(Some(0), true, a.0, 1)]);
        assert!(meta.news(&mut tracker).is_empty());

        let expected = meta.state.partitions[&key].version;
        let elect = Elect::automatic(key, expected, (b, Incarnation(2)));
        meta.apply(Command::Elect(elect));
        assert_eq!(leads(meta.news(&mut tracker)), [(Some(0), true, b.0, 2)]);

        meta.apply(Command::ConfirmRemoved { key, tablet: c });
        assert!(meta.news(&mut tracker).is_empty());
    }

    #[test]
    fn resends_everything_without_change_history() {
        let mut meta = Meta::default();
        let a = meta.register("a:1", 1);
        let tid = meta.create("t", &[&[a], &[a]]);
        let mut tracker = first_version(a, 0);
        meta.news(&mut tracker);
        let again = tracker.next_update(&meta.state, None);
        assert_eq!(sent_partitions(&again), [(tid, 0), (tid, 1)]);
        assert_eq!(again.tablets.len(), 1);
    }

    #[test]
    fn the_index_never_goes_back() {
        let meta = Meta::default();
        let mut tracker = first_version(TabletId(1), 77);
        assert_eq!(meta.news(&mut tracker).index, 77);
    }

    /// 60 tables of 60 KB, 4 partitions each, of which 3 are on the first tablet.
    fn large() -> (Meta, [TabletId; 2]) {
        let mut meta = Meta::default();
        let [a, b] = [("a:1", 1), ("b:1", 2)].map(|(e, run)| meta.register(e, run));
        for n in 0..60 {
            meta.create_wide(&format!("t{n}"), 600, &[&[a], &[a], &[b], &[a]]);
        }
        (meta, [a, b])
    }

    #[test]
    fn large_update_is_split_and_sends_each_definition_once() {
        let (mut meta, [a, _]) = large();
        let mut tracker = UpdateTracker::new(a, 0, MULTI_MESSAGE_LEVEL);
        let parts = parts(&mut meta, &mut tracker, |_| {});
        assert!(parts.len() >= 4, "{} parts", parts.len());
        assert!(parts.iter().rev().skip(1).all(|news| news.more && !news.is_empty()));
        assert_eq!(parts.iter().map(|news| news.tables.len()).sum::<usize>(), 60);

        // A tablet of the first version gets the same in one message.
        let whole = meta.news(&mut first_version(a, 0));
        assert!(!whole.more && whole.tables.is_empty() && whole.views.len() == 180);
        assert!(whole.views.iter().all(|v| v.table.is_some()));
        assert_eq!(taken(&parts), taken(std::slice::from_ref(&whole)));
        assert!(message(whole).encoded_len() > 10 * TARGET_MESSAGE_BYTES);

        for news in parts {
            let counted = news.bytes;
            let size = message(news).encoded_len();
            assert!(size <= counted + 20, "{size} bytes, counted as {counted}");
            assert!(size < 2 * TARGET_MESSAGE_BYTES, "{size} bytes");
        }
        assert!(meta.news(&mut tracker).is_empty());
    }

    #[test]
    fn split_update_includes_concurrent_changes() {
        let (mut meta, [a, b]) = large();
        let mut tracker = UpdateTracker::new(a, 0, MULTI_MESSAGE_LEVEL);

        let mut round = 0;
        let parts = parts(&mut meta, &mut tracker, |meta| {
            round += 1;
            let db = String::new();
            let key = PartitionKey::new(round, 0);
            let changes = OptionChanges { ack: Some(Ack::Leader), ..Default::default() };
            let name = format!("t{round}");
            meta.apply(Command::SetTable { db: db.clone(), name, changes });
            meta.apply(Command::DropTable { db, name: format!("t{}", 59 - round) });
            meta.apply(Command::Started { key, epoch: Epoch(1), start: 0.into() });
            meta.create("new", &[&[a, b]]);
            meta.apply(Command::DropTable { db: String::new(), name: "new".into() });
        });

        assert!(round >= 3);
        let last = parts.last().unwrap();
        assert_eq!((last.more, last.index), (false, meta.state.applied));
        assert!(parts.is_sorted_by_key(|news| news.index), "the fences of a tablet only grow");

        let dropped: BTreeSet<u32> = parts.iter().flat_map(|n| &n.drops).map(|d| d.tid).collect();
        let mut taken = taken(&parts);
        taken.retain(|(tid, _), _| !dropped.contains(tid));
        let whole = meta.news(&mut first_version(a, 0));
        assert_eq!(taken, self::taken(&[whole]));
    }

    #[test]
    fn interrupted_split_update_is_resent_in_full() {
        let (mut meta, [a, _]) = large();
        let mut broken = UpdateTracker::new(a, 0, MULTI_MESSAGE_LEVEL);
        assert!(meta.news(&mut broken).more && meta.news(&mut broken).more);
        // The tablet has confirmed nothing of this.
        let again = parts(&mut meta, &mut UpdateTracker::new(a, 0, MULTI_MESSAGE_LEVEL), |_| {});
        assert_eq!(taken(&again).len(), 180);
    }

    #[test]
    fn changed_definition_is_sent_without_partitions() {
        let mut meta = Meta::default();
        let [a, b] = [("a:1", 1), ("b:1", 2)].map(|(e, run)| meta.register(e, run));
        let tid = meta.create("t", &[&[a], &[a]]);
        let mut streams =
            [a, b].map(|t| UpdateTracker::new(t, meta.state.applied, MULTI_MESSAGE_LEVEL));
        let mut old = first_version(a, meta.state.applied);
        let change = |ack| Command::SetTable {
            db: String::new(),
            name: "t".into(),
            changes: OptionChanges { ack: Some(ack), ..Default::default() },
        };

        for (ack, leader) in [(Ack::Leader, true), (Ack::All, false)] {
            meta.apply(change(ack));
            let [news, elsewhere] = streams.each_mut().map(|tracker| meta.news(tracker));
            let sent_tables: Vec<_> = news.tables.iter().map(|t| (t.tid, t.ack_leader)).collect();
            assert_eq!(sent_tables, [(tid, leader)]);
            assert!(news.views.is_empty() && elsewhere.is_empty());
            assert_eq!(meta.news(&mut old).views.len(), 2);
        }
    }
}
