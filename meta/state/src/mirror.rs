//! Plans the changes by which a standby's databases and tables follow the primary's catalog (X12, X13).
//!
//! Like the planner, this is level-triggered: the plan is empty once the standby matches the catalog.

use std::collections::{BTreeMap, BTreeSet};

use stela_types::access::User;
use stela_types::ids::{StreamId, TableId, TabletId};
use stela_types::locality::Zone;
use stela_types::schema::{Hidden, Index, Options, Table};

use crate::replication::{CatalogVersion, Membership, MirrorChange, Replication};
use crate::state::State;

/// The replicated part of a primary's metadata.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Catalog {
    /// The version of the primary's metadata.
    pub version: CatalogVersion,
    /// The clusters of the group.
    pub membership: Membership,
    /// The replicated databases that exist.
    pub databases: BTreeSet<String>,
    /// The replicated tables, including dropped ones.
    pub tables: BTreeMap<StreamId, Table>,
    /// The users, if they are replicated.
    pub users: Option<BTreeMap<String, User>>,
}

impl Catalog {
    /// Extracts the catalog from a primary's state.
    #[must_use]
    pub fn of(state: &State, replication: &Replication) -> Self {
        let membership = replication.membership.clone();
        let definition =
            |(stream, table): (_, &Table)| (stream, Table { before: Vec::new(), ..table.clone() });
        Self {
            version: CatalogVersion {
                generation: replication.role.generation(),
                index: state.applied,
            },
            databases: state.databases.keys().filter(|db| membership.covers(db)).cloned().collect(),
            tables: state.replicated_tables().map(definition).collect(),
            users: membership.users.then(|| state.access().users),
            membership,
        }
    }
}

/// What all partitions of a standby's table have reported.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TableReadiness {
    /// The table version up to which they have received the backfills of added indexes.
    pub filled_version: u32,
    /// Whether they have saved their entries to `lost+found`.
    pub is_saved: bool,
}

/// The next steps of a standby.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MirrorPlan {
    /// The changes to propose, in order.
    pub changes: Vec<MirrorChange>,
    /// The tables whose entries may be fetched.
    pub followed: BTreeSet<StreamId>,
    /// The tables that must be saved to `lost+found` before they are dropped.
    pub abandoned: BTreeSet<StreamId>,
    /// The reason why each of these tables cannot be created.
    pub problems: BTreeMap<StreamId, String>,
    /// Whether the standby matches the catalog.
    pub is_current: bool,
}

/// Plans the next steps. `place` returns the tablets for each partition of a new table, or `None` if there are too few.
/// `now` is the wall-clock time in milliseconds.
pub fn plan(
    state: &State,
    catalog: &Catalog,
    readiness: impl Fn(TableId) -> TableReadiness,
    place: impl Fn(&Table) -> Option<Vec<Vec<TabletId>>>,
    now: u64,
) -> MirrorPlan {
    let mut plan = MirrorPlan::default();
    let Some(replication) = state.replication() else { return plan };
    if replication.membership != catalog.membership {
        plan.changes.push(MirrorChange::Membership(catalog.membership.clone()));
    }
    let new_users = catalog.users.as_ref().filter(|users| **users != state.access().users);
    plan.changes.extend(new_users.cloned().map(MirrorChange::Users));
    let missing = catalog.databases.iter().filter(|db| !state.databases.contains_key(*db));
    plan.changes.extend(missing.cloned().map(MirrorChange::CreateDatabase));

    let has_failed_over = replication.reconciled != catalog.version.generation.lineage;
    let (mut visible, mut has_extra_tables, mut is_filling) = (Vec::new(), false, false);
    for (stream, local) in state.replicated_tables() {
        let ready = readiness(local.tid);
        let Some(source) = catalog.tables.get(&stream).filter(|source| extends(source, local))
        else {
            has_extra_tables = true;
            if has_failed_over && !ready.is_saved {
                plan.abandoned.insert(stream);
            } else {
                plan.changes.push(MirrorChange::Unlink(stream));
            }
            continue;
        };
        plan.followed.insert(stream);
        let mirrored = mirrored(source, local, ready.filled_version);
        is_filling |= mirrored.indexes != source.indexes;
        if mirrored == *local {
            continue;
        }
        // Names are released before they are taken, because two tables may have swapped theirs.
        if mirrored.hidden.is_some() {
            plan.changes.push(MirrorChange::Redefine(mirrored));
            continue;
        }
        if mirrored.name != local.name && local.hidden.is_none() {
            let hidden = Some(Hidden::Dropped(now));
            plan.changes.push(MirrorChange::Redefine(Table { hidden, ..local.clone() }));
        }
        visible.push(MirrorChange::Redefine(mirrored));
    }
    plan.changes.append(&mut visible);
    if has_failed_over && !has_extra_tables {
        plan.changes.push(MirrorChange::Reconciled);
    }
    plan.add_missing_tables(state, catalog, place);

    let is_unused = |db: &String| state.tables.values().all(|t| t.db != *db || t.hidden.is_some());
    let surplus = state.databases.keys().filter(|db| {
        catalog.membership.covers(db) && !catalog.databases.contains(*db) && is_unused(db)
    });
    plan.changes.extend(surplus.cloned().map(MirrorChange::DropDatabase));
    plan.is_current =
        plan.changes.is_empty() && plan.problems.is_empty() && !has_extra_tables && !is_filling;
    plan
}

impl MirrorPlan {
    /// Adds the creation of the next missing table. The placement of the others depends on it.
    fn add_missing_tables(
        &mut self,
        state: &State,
        catalog: &Catalog,
        place: impl Fn(&Table) -> Option<Vec<Vec<TabletId>>>,
    ) {
        let existing: BTreeSet<StreamId> = state.replicated_tables().map(|(id, _)| id).collect();
        let tablets = state.tablets.values().filter(|tablet| !tablet.leaving).count();
        let tablets = u32::try_from(tablets).unwrap_or(u32::MAX).max(1);
        // A table that the primary has dropped is copied only if it is undropped.
        let missing =
            catalog.tables.iter().filter(|(id, t)| !existing.contains(id) && t.hidden.is_none());
        for (stream, source) in missing {
            let options =
                Options { min_insync_zones: 1, leader_zone: Zone::NONE, ..source.options };
            let replica_num = source.replica_num.min(tablets);
            let empty = Table { replica_num, options, indexes: Vec::new(), ..source.clone() };
            let table = mirrored(source, &empty, 0);
            let problem = match place(&table) {
                _ if state.table(&table.db, &table.name).is_some() => {
                    "the standby still has an earlier table with this name".to_owned()
                }
                Some(placement) => {
                    return self.changes.push(MirrorChange::CreateTable(table, placement));
                }
                None => format!(
                    "the standby needs {replica_num} healthy tablets to create the table: start its tablets"
                ),
            };
            self.problems.insert(*stream, problem);
        }
    }
}

/// Returns whether `source` can result from changes to `local`. After a failover, the old primary may have columns or
/// indexes that the new one lacks, or may have deleted an index that the new one still uses.
fn extends(source: &Table, local: &Table) -> bool {
    let is_same_index = |(source, local): (&Index, &Index)| {
        (&source.name, &source.columns, &source.ts) == (&local.name, &local.columns, &local.ts)
            && (source.deleted || !local.deleted)
    };
    source.columns.starts_with(&local.columns)
        && source.indexes.len() >= local.indexes.len()
        && source.indexes.iter().zip(&local.indexes).all(is_same_index)
}

/// Returns the primary's definition with the standby's own IDs, replica count and zones. An added index stays unreadable
/// until the standby has received its backfill.
fn mirrored(source: &Table, local: &Table, filled_version: u32) -> Table {
    let mut indexes = source.indexes.clone();
    for (at, index) in indexes.iter_mut().enumerate() {
        let was_filled = local.indexes.get(at).is_some_and(|known| !known.added.filling);
        let needs_backfill = source.has_schema() && !index.deleted;
        index.added.filling |=
            needs_backfill && !was_filled && index.added.version > filled_version;
    }
    let Options { min_insync_zones, leader_zone, .. } = local.options;
    let mut options = Options { min_insync_zones, leader_zone, ..source.options };
    options.min_insync = options.min_insync.min(local.replica_num);
    if min_insync_zones > 1 {
        options.ack = local.options.ack;
    }
    Table {
        name: source.name.clone(),
        columns: source.columns.clone(),
        added_columns: source.added_columns,
        hidden: source.hidden,
        indexes,
        options,
        ..local.clone()
    }
}
