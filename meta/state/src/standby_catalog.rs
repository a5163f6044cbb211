//! Plans the changes by which a standby's databases and tables follow the primary's catalog (X12, X13, X16).
//!
//! A stream ID identifies a table in all clusters. Below, `source` is the primary's definition and `local` the
//! standby's. A table's *filled version* is the table version up to which its added indexes have been backfilled.
//!
//! Like the planner, this is level-triggered: the plan is empty once the standby matches the catalog.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use stela_standby::REPAIR_LEVEL;
use stela_standby::revisions::Revisions;
use stela_standby::surplus::{Conflict, Disposal, Surplus, TableFacts};
use stela_types::access::User;
use stela_types::defaults::{DEFAULTS_LEVEL, TableDefaults};
use stela_types::ids::{PartitionId, StreamId, TableId, TabletId};
use stela_types::level::Level;
use stela_types::options::{REPLICA_COUNT_LEVEL, Scope};
use stela_types::schema::{Hidden, Index, Options, Table};
use stela_types::split::SPLIT_LEVEL;

use crate::divergence::{CatalogRecord, Divergence, Durability};
use crate::observed::SplitRequest;
use crate::standby::{CatalogChange, CatalogVersion, Membership, StandbyGroup};
use crate::state::State;

const NAME_IN_USE: &str = "the standby still has an earlier table with this name";
/// A filled version at which no index lacks its backfill.
const ALL_INDEXES_FILLED: u32 = u32::MAX;

/// The replicated part of a primary's metadata.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Catalog {
    /// The version of the primary's metadata.
    pub version: CatalogVersion,
    /// The clusters of the group.
    pub membership: Membership,
    /// The replicated databases that exist.
    pub databases: BTreeSet<String>,
    /// The defaults of the replicated databases that have any.
    pub table_defaults: BTreeMap<String, TableDefaults>,
    /// The replicated tables, including dropped ones.
    pub tables: BTreeMap<StreamId, Table>,
    /// The users, if they are replicated.
    pub users: Option<BTreeMap<String, User>>,
    /// The history of the tables.
    pub revisions: Revisions,
    /// The tables that the primary is copying from a standby.
    pub repairing: BTreeSet<StreamId>,
}

impl Catalog {
    /// Extracts the catalog from a primary's state.
    #[must_use]
    pub fn of(state: &State, replication: &StandbyGroup) -> Self {
        let membership = replication.membership.clone();
        let CatalogRecord { revisions, declared, .. } = state.catalog_record();
        let definition = |(stream, table): (StreamId, &Table)| {
            let mut table = Table { before: Vec::new(), ..table.clone() };
            if let Some(durability) = declared.get(&stream) {
                durability.apply_to(&mut table);
            }
            (stream, table)
        };

        Self {
            version: CatalogVersion {
                generation: replication.role.generation(),
                index: state.catalog_index(),
            },
            databases: state.databases.keys().filter(|db| membership.covers(db)).cloned().collect(),
            table_defaults: state
                .all_table_defaults()
                .filter(|(db, _)| membership.covers(db))
                .collect(),
            tables: state.replicated_tables().map(definition).collect(),
            users: membership.users.then(|| state.access().users),
            membership,
            revisions,
            repairing: state.divergence().repairs.into_keys().collect(),
        }
    }

    /// Returns the catalog as a standby at this format level can store it: a majority becomes its number.
    fn at_level(&self, level: Level) -> Cow<'_, Self> {
        if level >= REPLICA_COUNT_LEVEL {
            return Cow::Borrowed(self);
        }

        let mut catalog = self.clone();
        for table in catalog.tables.values_mut() {
            table.options.min_insync_majority = false;
        }
        for defaults in catalog.table_defaults.values_mut() {
            *defaults = std::mem::take(defaults).at_level(level);
        }
        Cow::Owned(catalog)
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
pub struct CatalogPlan {
    /// The changes to propose, in order.
    pub changes: Vec<CatalogChange>,
    /// The tables whose entries may be fetched.
    pub followed: BTreeSet<StreamId>,
    /// The tables that must be saved to `lost+found` before they are dropped.
    pub abandoned: BTreeSet<StreamId>,
    /// The tables that stay as they are, because following the catalog would remove their rows.
    pub held: BTreeMap<StreamId, Conflict>,
    /// The reason why each of these tables cannot be created or renamed.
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
) -> CatalogPlan {
    let mut plan = CatalogPlan::default();
    let Some(replication) = state.replication() else { return plan };
    let catalog = &*catalog.at_level(state.level);

    // Databases are created before their tables, and dropped after them.
    if replication.membership != catalog.membership {
        plan.changes.push(CatalogChange::Membership(catalog.membership.clone()));
    }
    let new_users = catalog.users.as_ref().filter(|users| **users != state.access().users);
    plan.changes.extend(new_users.cloned().map(CatalogChange::Users));
    let missing = catalog.databases.iter().filter(|db| !state.databases.contains_key(*db));
    plan.changes.extend(missing.cloned().map(CatalogChange::CreateDatabase));
    if state.level >= DEFAULTS_LEVEL {
        plan.copy_table_defaults(state, catalog);
    }

    let records = StandbyRecords {
        record: state.catalog_record(),
        divergence: state.divergence(),
        has_failed_over: replication.reconciled != catalog.version.generation.lineage,
        can_repair: state.level >= REPAIR_LEVEL,
    };
    for (stream, local) in state.replicated_tables() {
        plan.choose_fate(&records, catalog, stream, local, readiness(local.tid));
    }

    let is_incomplete = plan.redefine_followed_tables(state, catalog, readiness, now);
    let follows_all = plan.followed.len() == state.replicated_tables().count();
    if records.has_failed_over && follows_all {
        plan.changes.push(CatalogChange::Reconciled);
    }
    plan.add_missing_tables(state, catalog, place);

    let is_unused =
        |db: &String| state.tables.values().all(|table| table.db != *db || table.hidden.is_some());
    let surplus = state.databases.keys().filter(|db| {
        catalog.membership.covers(db) && !catalog.databases.contains(*db) && is_unused(db)
    });
    plan.changes.extend(surplus.cloned().map(CatalogChange::DropDatabase));

    // The record comes first, so that the standby never has a table that is newer than its history.
    let is_applied = plan.changes.is_empty() && plan.problems.is_empty() && follows_all;
    let record = CatalogRecord {
        revisions: catalog.revisions.clone(),
        is_applied,
        held: plan.held.clone(),
        declared: declared_durability(state, catalog),
    };
    if records.can_repair && record != records.record {
        plan.changes.insert(0, CatalogChange::Record(record));
    }

    plan.is_current = is_applied
        && plan.changes.is_empty()
        && !is_incomplete
        && records.divergence == Divergence::default();
    plan
}

/// Returns the split with which a standby's table follows the primary's, if it is due (S13). `is_awaited` is set if the
/// parent's leader can fetch nothing more without it.
#[must_use]
pub fn next_split(
    state: &State,
    catalog: &Catalog,
    local: &Table,
    is_awaited: bool,
) -> Option<SplitRequest> {
    let stream = local.stream?;
    let source = catalog.tables.get(&stream)?;
    let target = source.split?.target;
    if local.partition_num >= source.partition_num
        || lacks_split(source, local)
        || state.level < SPLIT_LEVEL
    {
        return None;
    }

    // A repair pairs the partitions of both clusters, and those of a diverged table never reach their split points. A
    // held table that is repaired from the primary is created anew instead.
    let is_due = is_awaited
        || catalog.repairing.contains(&stream)
        || (state.divergence().repairs.contains_key(&stream)
            && !state.catalog_record().held.contains_key(&stream));
    is_due.then_some(SplitRequest { child: PartitionId(local.partition_num), target })
}

/// Returns the catalog's durability for the tables that have another one here, or that do not exist yet.
fn declared_durability(state: &State, catalog: &Catalog) -> BTreeMap<StreamId, Durability> {
    let own: BTreeMap<_, _> =
        state.replicated_tables().map(|(stream, table)| (stream, Durability::of(table))).collect();
    let declared = catalog.tables.iter().map(|(stream, table)| (*stream, Durability::of(table)));
    declared.filter(|(stream, durability)| own.get(stream) != Some(durability)).collect()
}

/// The stored metadata from which a standby decides whether each table may follow the catalog.
struct StandbyRecords {
    record: CatalogRecord,
    divergence: Divergence,
    /// Whether there was a failover since all of the standby's tables last followed the catalog.
    has_failed_over: bool,
    /// Whether the format level has repairs. Without them, nothing could release a held table.
    can_repair: bool,
}

impl StandbyRecords {
    /// Returns the conflict between a table and the catalog.
    fn conflict(&self, catalog: &Catalog, stream: StreamId, local: &Table) -> Option<Conflict> {
        match self.record.held.get(&stream) {
            // The primary has restored the definition, but not yet the rows.
            Some(_) if catalog.repairing.contains(&stream) => return Some(Conflict::Definition),
            // Setting the TTL back does not undo what the primary has expired.
            Some(Conflict::Ttl) => return Some(Conflict::Ttl),
            _ => {}
        }

        match catalog.tables.get(&stream) {
            None => Some(Conflict::Missing),
            Some(source) if !extends(source, local) || lacks_split(source, local) => {
                Some(Conflict::Definition)
            }
            Some(source) if has_other_ttl(source, local) => Some(Conflict::Ttl),
            Some(source) => source.hidden.map(|_| Conflict::Dropped),
        }
    }
}

impl CatalogPlan {
    /// Adds a change for each database whose defaults differ from the catalog's.
    fn copy_table_defaults(&mut self, state: &State, catalog: &Catalog) {
        for db in &catalog.databases {
            let defaults = catalog.table_defaults.get(db).cloned().unwrap_or_default();
            if defaults != state.table_defaults(db) {
                self.changes.push(CatalogChange::TableDefaults(db.clone(), defaults));
            }
        }
    }

    /// Decides whether a table follows the catalog, is held, or is dropped (X15).
    fn choose_fate(
        &mut self,
        records: &StandbyRecords,
        catalog: &Catalog,
        stream: StreamId,
        local: &Table,
        readiness: TableReadiness,
    ) {
        let Some(conflict) = records.conflict(catalog, stream, local) else {
            self.followed.insert(stream);
            return;
        };

        let has_diverged = records.record.held.contains_key(&stream)
            || records.divergence.partitions.contains_key(&stream);
        // The catalog of a primary at format level 4 has no history that could show a rollback.
        let is_unverified = catalog.revisions.ids().is_empty() && local.hidden.is_none();
        let facts = TableFacts {
            is_dropped: local.hidden.is_some(),
            was_known: !has_diverged && catalog.revisions.continues(&records.record.revisions),
            may_have_lost_writes: records.has_failed_over || is_unverified,
        };
        let surplus = Surplus::of_table(conflict, facts);
        if surplus == Surplus::Unexplained {
            self.held.insert(stream, conflict);
        }

        let has_consent = !records.can_repair || records.divergence.repairs.contains_key(&stream);
        match surplus.disposal(has_consent) {
            Disposal::Keep => {}
            // A new TTL or a drop is only a change of the definition, so the table can keep following.
            Disposal::Discard if matches!(conflict, Conflict::Ttl | Conflict::Dropped) => {
                _ = self.followed.insert(stream)
            }
            Disposal::Save if !readiness.is_saved => _ = self.abandoned.insert(stream),
            Disposal::Save | Disposal::Discard => self.changes.push(CatalogChange::Unlink(stream)),
        }
    }

    /// Adds the changes to the followed tables. Returns whether a visible one lacks the backfill of an index, or has
    /// another number of partitions.
    fn redefine_followed_tables(
        &mut self,
        state: &State,
        catalog: &Catalog,
        readiness: impl Fn(TableId) -> TableReadiness,
        now: u64,
    ) -> bool {
        let mut visible = Vec::new();
        let mut is_incomplete = false;
        for (stream, local) in
            state.replicated_tables().filter(|(id, _)| self.followed.contains(id))
        {
            let Some(source) = catalog.tables.get(&stream) else { continue };
            let mirrored = mirrored(source, local, readiness(local.tid).filled_version);
            let differs =
                mirrored.indexes != source.indexes || local.partition_num != source.partition_num;
            is_incomplete |= source.hidden.is_none() && differs;
            if mirrored == *local {
                continue;
            }

            // Names are released before they are taken, because two tables may have swapped theirs.
            if mirrored.hidden.is_some() {
                self.changes.push(CatalogChange::Redefine(mirrored));
                continue;
            }

            let namesake = state.table(&mirrored.db, &mirrored.name).and_then(|table| table.stream);
            if namesake.is_some_and(|other| self.held.contains_key(&other)) {
                self.problems.insert(stream, NAME_IN_USE.to_owned());
                continue;
            }
            // A renamed table releases its old name by being hidden first.
            if mirrored.name != local.name && local.hidden.is_none() {
                let hidden = Some(Hidden::Dropped(now));
                self.changes.push(CatalogChange::Redefine(Table { hidden, ..local.clone() }));
            }
            visible.push(CatalogChange::Redefine(mirrored));
        }

        self.changes.append(&mut visible);
        is_incomplete
    }

    /// Adds the creation of the next missing table. The placement of the others depends on it.
    fn add_missing_tables(
        &mut self,
        state: &State,
        catalog: &Catalog,
        place: impl Fn(&Table) -> Option<Vec<Vec<TabletId>>>,
    ) {
        let existing: BTreeSet<StreamId> = state.replicated_tables().map(|(id, _)| id).collect();
        // A table that the primary has dropped is copied only if it is undropped.
        let missing = catalog
            .tables
            .iter()
            .filter(|(id, table)| !existing.contains(id) && table.hidden.is_none());

        for (stream, source) in missing {
            let table = new_copy(state, source, 0);
            let replica_num = table.replica_num;
            let problem = match place(&table) {
                _ if state.table(&table.db, &table.name).is_some() => NAME_IN_USE.to_owned(),
                _ if table.split.is_some() && state.level < SPLIT_LEVEL => format!(
                    "the standby needs format level {SPLIT_LEVEL} for a table that has split: upgrade its servers"
                ),
                Some(placement) => {
                    return self.changes.push(CatalogChange::CreateTable(table, placement));
                }
                None => format!(
                    "the standby needs {replica_num} healthy tablets to create the table: start its tablets"
                ),
            };
            self.problems.insert(*stream, problem);
        }
    }
}

/// Returns the definition with which this cluster creates a copy of another cluster's table. The indexes that were
/// added after `filled_version` are unreadable at first.
#[must_use]
pub fn new_copy(state: &State, source: &Table, filled_version: u32) -> Table {
    let tablets = state.tablets.values().filter(|tablet| !tablet.leaving).count();
    let tablets = u32::try_from(tablets).unwrap_or(u32::MAX).max(1);
    let replica_num = source.replica_num.min(tablets);

    let options = Options::default();
    let declared_replicas = if state.level >= REPLICA_COUNT_LEVEL { source.replica_num } else { 0 };
    let empty =
        Table { replica_num, declared_replicas, options, indexes: Vec::new(), ..source.clone() };
    mirrored(source, &empty, filled_version)
}

/// Returns the primary's table `own` with the name, the TTLs and all columns and indexes that a standby has held, or
/// `None` if the two definitions are incompatible.
#[must_use]
pub fn restored(held: &Table, own: &Table) -> Option<Table> {
    let mut table = if extends(held, own) {
        Table { options: own.options, split: own.split, ..mirrored(held, own, ALL_INDEXES_FILLED) }
    } else if extends(own, held) {
        Table { name: held.name.clone(), hidden: None, ..own.clone() }
    } else {
        return None;
    };

    for (index, held) in table.indexes.iter_mut().zip(&held.indexes) {
        index.ttl = held.ttl;
    }
    Some(Table { ttl_changed: held.ttl_changed, ..table })
}

/// Returns whether `source` may expire rows that `local` keeps, or may have done so.
#[must_use]
pub fn has_other_ttl(source: &Table, local: &Table) -> bool {
    let mut indexes = source.indexes.iter().zip(&local.indexes);
    source.ttl_changed != local.ttl_changed
        || indexes.any(|(source, local)| source.ttl != local.ttl)
}

/// Returns whether `source` can result from changes to `local`. After a failover, the old primary may have columns or
/// indexes that the new one lacks, or may have deleted an index that the new one still uses.
fn extends(source: &Table, local: &Table) -> bool {
    let is_same_index = |(source, local): (&Index, &Index)| {
        (&source.name, &source.columns, &source.ts) == (&local.name, &local.columns, &local.ts)
            && (source.deleted || !local.deleted)
    };
    source.columns.starts_with(&local.columns)
        && local
            .column_sources
            .iter()
            .all(|(name, own)| source.column_sources.get(name).is_none_or(|other| other == own))
        && source.indexes.len() >= local.indexes.len()
        && source.indexes.iter().zip(&local.indexes).all(is_same_index)
}

/// Returns whether `local` has a partition that `source` will lack even at the end of its running split.
fn lacks_split(source: &Table, local: &Table) -> bool {
    // A dropped table does not finish its split.
    let split = source.split.filter(|_| source.hidden.is_none());
    let final_count = split.map_or(source.partition_num, |split| split.target);
    final_count < local.partition_num
        || source.partitioning().initial() != local.partitioning().initial()
}

/// Returns the primary's definition with the standby's own IDs, partitions, replica count and zones. An added index
/// stays unreadable until the standby has received its backfill.
fn mirrored(source: &Table, local: &Table, filled_version: u32) -> Table {
    let mut indexes = source.indexes.clone();
    for (position, index) in indexes.iter_mut().enumerate() {
        let was_filled =
            local.indexes.get(position).is_some_and(|local_index| !local_index.added.filling);
        let needs_backfill = source.has_schema() && !index.deleted;
        index.added.filling |=
            needs_backfill && !was_filled && index.added.version > filled_version;
    }

    let mut options =
        local.options.with_values_of(&source.options, |option| option.scope == Scope::Replicated);
    options = options.for_replicas(local.replica_num);
    if options.min_insync_zones > 1 {
        options.ack = local.options.ack;
        options.sync = local.options.sync;
    }

    Table {
        name: source.name.clone(),
        columns: source.columns.clone(),
        added_columns: source.added_columns,
        hidden: source.hidden,
        ttl_changed: source.ttl_changed,
        column_sources: source.column_sources.clone(),
        // The cluster that is promoted next continues the split up to this target.
        split: if source.partition_num == local.partition_num { source.split } else { local.split },
        indexes,
        options,
        ..local.clone()
    }
}

#[cfg(test)]
mod tests {
    use stela_types::options::{OptionChanges, TableOption};

    use super::*;

    #[test]
    fn every_option_is_mirrored_or_kept_according_to_its_scope() {
        let plain = Table::new("t", 1, 3);
        for option in TableOption::ALL {
            let assignments = [format!("{}={}", option.name, option.example)];
            let custom = Table { options: Options::parse(&assignments).unwrap(), ..plain.clone() };
            let is_replicated = option.scope == Scope::Replicated;

            for (primary, standby) in [(&custom, &plain), (&plain, &custom)] {
                let expected = if is_replicated { primary } else { standby };
                assert_eq!(mirrored(primary, standby, 0).options, expected.options);
            }
            if option.is_mutable() {
                assert_eq!(
                    OptionChanges::parse(&assignments).unwrap().is_replicated(),
                    is_replicated
                );
            }
        }
    }
}
