//! A view of the state as separate keyed objects. Storage holds one record per object.
//!
//! Invariants: a state built from all objects of another state equals that state. Applying a batch reports the key of
//! every changed object, so writing only these objects keeps storage equal to the state. ([`State::get`] returns `None`
//! for a deleted object.)

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stela_types::ids::{JobId, OpId, PartitionKey, TableId, TabletId, Version};
use stela_types::level::Level;
use stela_types::schema::Table;

use crate::event::Event;
use crate::job::Job;
use crate::op::Op;
use crate::state::{
    Controller, Counters, Partition, Removal, Session, Setting, State, Tablet, Tombstone,
};

/// The key of an object.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Key {
    /// The name of the cluster, the counters, the controller, the applied index and the format level.
    Meta,
    /// A database.
    Database(String),
    /// A table.
    Table(TableId),
    /// A partition.
    Partition(PartitionKey),
    /// A tablet.
    Tablet(TabletId),
    /// A dropped table.
    Tombstone(TableId),
    /// The replicas that were removed from a partition.
    Removal(PartitionKey),
    /// An operation.
    Op(OpId),
    /// A job.
    Job(JobId),
    /// A setting.
    Config(String),
    /// A client session.
    Session(u64),
    /// An event of the timeline.
    Event(u64),
}

/// The keys of the objects that a batch changed, created or deleted.
pub type Changed = BTreeSet<Key>;

/// The singleton fields of the state.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Meta {
    /// See [`State::cluster`].
    pub cluster: String,
    /// See [`State::counters`].
    pub counters: Counters,
    /// See [`State::controller`].
    pub controller: Controller,
    /// See [`State::applied`].
    pub applied: u64,
    /// See [`State::level`].
    #[serde(skip_serializing_if = "Level::is_first")]
    pub level: Level,
}

/// One object of the state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Object {
    /// Under [`Key::Meta`].
    Meta(Meta),
    /// Under [`Key::Database`].
    Database(Version),
    /// Under [`Key::Table`].
    Table(Table),
    /// Under [`Key::Partition`].
    Partition(Partition),
    /// Under [`Key::Tablet`].
    Tablet(Tablet),
    /// Under [`Key::Tombstone`].
    Tombstone(Tombstone),
    /// Under [`Key::Removal`].
    Removal(BTreeMap<TabletId, Removal>),
    /// Under [`Key::Op`].
    Op(Op),
    /// Under [`Key::Job`].
    Job(Job),
    /// Under [`Key::Config`].
    Config(Setting),
    /// Under [`Key::Session`].
    Session(Session),
    /// Under [`Key::Event`].
    Event(Event),
}

/// An object does not match the kind of its key, which means that storage is corrupt.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("object of another kind under key {0:?}")]
pub struct Mismatch(pub Key);

impl State {
    /// Returns the object with the given key, if it exists.
    #[must_use]
    pub fn get(&self, key: &Key) -> Option<Object> {
        Some(match key {
            Key::Meta => Object::Meta(Meta {
                cluster: self.cluster.clone(),
                counters: self.counters,
                controller: self.controller,
                applied: self.applied,
                level: self.level,
            }),
            Key::Database(name) => Object::Database(*self.databases.get(name)?),
            Key::Table(tid) => Object::Table(self.tables.get(tid)?.clone()),
            Key::Partition(key) => Object::Partition(self.partitions.get(key)?.clone()),
            Key::Tablet(id) => Object::Tablet(self.tablets.get(id)?.clone()),
            Key::Tombstone(tid) => Object::Tombstone(self.tombstones.get(tid)?.clone()),
            Key::Removal(key) => Object::Removal(self.removals.get(key)?.clone()),
            Key::Op(id) => Object::Op(self.ops.get(id)?.clone()),
            Key::Job(id) => Object::Job(self.jobs.get(id)?.clone()),
            Key::Config(key) => Object::Config(self.config.get(key)?.clone()),
            Key::Session(client) => Object::Session(self.sessions.get(client)?.clone()),
            Key::Event(id) => Object::Event(self.timeline.get(id)?.clone()),
        })
    }

    /// Inserts or replaces an object. Used to load the state.
    ///
    /// # Errors
    /// Fails without a change if the object does not match the kind of the key.
    pub fn put(&mut self, key: Key, object: Object) -> Result<(), Mismatch> {
        match (key, object) {
            (Key::Meta, Object::Meta(meta)) => {
                self.cluster = meta.cluster;
                self.counters = meta.counters;
                self.controller = meta.controller;
                self.applied = meta.applied;
                self.level = meta.level;
            }
            (Key::Database(name), Object::Database(value)) => {
                self.databases.insert(name, value);
            }
            (Key::Table(tid), Object::Table(value)) => drop(self.tables.insert(tid, value)),
            (Key::Partition(key), Object::Partition(value)) => {
                drop(self.partitions.insert(key, value))
            }
            (Key::Tablet(id), Object::Tablet(value)) => drop(self.tablets.insert(id, value)),
            (Key::Tombstone(tid), Object::Tombstone(value)) => {
                drop(self.tombstones.insert(tid, value))
            }
            (Key::Removal(key), Object::Removal(value)) => drop(self.removals.insert(key, value)),
            (Key::Op(id), Object::Op(value)) => drop(self.ops.insert(id, value)),
            (Key::Job(id), Object::Job(value)) => drop(self.jobs.insert(id, value)),
            (Key::Config(key), Object::Config(value)) => drop(self.config.insert(key, value)),
            (Key::Session(id), Object::Session(value)) => drop(self.sessions.insert(id, value)),
            (Key::Event(id), Object::Event(value)) => drop(self.timeline.insert(id, value)),
            (key, _) => return Err(Mismatch(key)),
        }
        Ok(())
    }

    /// Deletes the object with the given key, if it exists. `Meta` is never deleted.
    pub fn remove(&mut self, key: &Key) {
        match key {
            Key::Meta => {}
            Key::Database(name) => drop(self.databases.remove(name)),
            Key::Table(tid) => drop(self.tables.remove(tid)),
            Key::Partition(key) => drop(self.partitions.remove(key)),
            Key::Tablet(id) => drop(self.tablets.remove(id)),
            Key::Tombstone(tid) => drop(self.tombstones.remove(tid)),
            Key::Removal(key) => drop(self.removals.remove(key)),
            Key::Op(id) => drop(self.ops.remove(id)),
            Key::Job(id) => drop(self.jobs.remove(id)),
            Key::Config(key) => drop(self.config.remove(key)),
            Key::Session(client) => drop(self.sessions.remove(client)),
            Key::Event(id) => drop(self.timeline.remove(id)),
        }
    }

    /// Returns the keys of all objects.
    pub fn keys(&self) -> impl Iterator<Item = Key> {
        std::iter::once(Key::Meta)
            .chain(self.databases.keys().cloned().map(Key::Database))
            .chain(self.tables.keys().copied().map(Key::Table))
            .chain(self.partitions.keys().copied().map(Key::Partition))
            .chain(self.tablets.keys().copied().map(Key::Tablet))
            .chain(self.tombstones.keys().copied().map(Key::Tombstone))
            .chain(self.removals.keys().copied().map(Key::Removal))
            .chain(self.ops.keys().copied().map(Key::Op))
            .chain(self.jobs.keys().copied().map(Key::Job))
            .chain(self.config.keys().cloned().map(Key::Config))
            .chain(self.sessions.keys().copied().map(Key::Session))
            .chain(self.timeline.keys().copied().map(Key::Event))
    }
}
