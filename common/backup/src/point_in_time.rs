//! Plans a point-in-time restore: determines which tables existed at the requested time, how they were defined, and
//! which chunks hold their rows.
//!
//! Invariant: anything that cannot be restored is reported. Later data is never substituted for it.

use std::collections::BTreeSet;

use stela_types::schema::{Hidden, Index, Table};

use crate::manifest::{Backup, PartitionBackup, TableBackup};
use crate::selection::RestoreOptions;
use crate::source::TABLE_HISTORY_LEVEL;
use crate::split::undo_later_splits;

/// The tables and chunks that make up the state at a point in time.
#[derive(Debug)]
pub(crate) struct RestorePlan {
    pub(crate) backup: Backup,
    /// The time at which log replay stops. If `None`, all entries in the chunks are restored.
    pub(crate) until: Option<u64>,
    /// The tables, each with only its required chunks.
    pub(crate) tables: Vec<TableBackup>,
    /// The databases, including empty ones.
    pub(crate) databases: BTreeSet<String>,
    /// Messages that describe what cannot be restored, with the remedy.
    pub(crate) omissions: Vec<String>,
}

/// The reason why the backups cannot provide the requested tables at the requested point in time. Times are in
/// milliseconds since the Unix epoch.
#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum RestoreError {
    #[error(
        "there is no complete backup {name} in {url}: stela backup list shows those that are there"
    )]
    UnknownBackup { name: String, url: String },
    #[error("{url} has backups of several clusters. Name one of them, such as the newest of each: {}", candidates.join(", "))]
    AmbiguousCluster { url: String, candidates: Vec<String> },
    #[error("backup {backup} does not have {target}")]
    NotInBackup { backup: String, target: String },
    #[error("no complete backup in {url} has {target}")]
    NotInAnyBackup { url: String, target: String },
    #[error("the table was dropped at {}: give --at with an earlier time", format_timestamp(*at))]
    TableDropped { at: u64 },
    #[error("backup {backup} has the state of {}, not a later one", format_timestamp(*end))]
    AfterBackup { backup: String, end: u64 },
    #[error("the newest backup of it in {url} has the state of {}: choose that or an earlier time", format_timestamp(*end))]
    AfterNewestBackup { url: String, end: u64 },
    #[error("{table} had no rows then: its first one is of {}", format_timestamp(*first))]
    BeforeFirstRow { table: String, first: u64 },
    #[error("the earliest point in time of {table} in backup {backup} is {}", format_timestamp(*earliest))]
    BeforeRetainedLog { table: String, backup: String, earliest: u64 },
    #[error("backup {backup} has {table} at {}, and at no earlier point in time: make backups with --log to keep those", format_timestamp(*end))]
    NoLog { table: String, backup: String, end: u64 },
    #[error(
        "in backup {backup}, {lag}: make a backup with --log once it has caught up, or omit --at to restore the rows that it had"
    )]
    StandbyLagged { backup: String, lag: String },
}

/// Formats a timestamp as RFC 3339 in UTC.
pub(crate) fn format_timestamp(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(chrono::DateTime::from_timestamp_millis);
    time.map_or_else(|| ms.to_string(), |time| time.format("%Y-%m-%dT%H:%M:%S%.3fZ").to_string())
}

/// Returns the definition of a table at `until`, or at the backup time. The stored definition may be newer, because
/// definitions are saved after the rows.
fn definition_at(table: &Table, until: Option<u64>, backup: &Backup) -> Option<Table> {
    match until {
        // The backup has the table's rows, so the table existed, whatever its creation time.
        None => Table { created: 0, ..table.clone() }.at(backup.time),
        Some(point_in_time) => table.at(point_in_time),
    }
}

/// Finds `table` in another backup by its ID and creation index.
fn find_same_table<'a>(backup: &'a Backup, table: &Table) -> Option<&'a TableBackup> {
    let key = |table: &Table| (table.tid, table.created_index);
    backup.tables.iter().find(|saved| key(&saved.table) == key(table))
}

impl RestoreOptions {
    /// Returns the table's definition if the table is selected and existed at the requested time.
    fn selected_definition(&self, saved: &TableBackup, backup: &Backup) -> Option<Table> {
        definition_at(&saved.table, self.until(backup), backup).filter(|table| self.selects(table))
    }

    fn selects(&self, table: &Table) -> bool {
        self.db.as_ref().is_none_or(|db| table.db == *db)
            && self.table.as_ref().is_none_or(|name| table.name == *name)
    }

    fn is_covered_by(&self, backup: &Backup) -> bool {
        backup.covers(self.db.as_deref(), self.table.as_deref())
    }

    /// Returns the requested point in time if it is earlier than the backup time.
    fn until(&self, backup: &Backup) -> Option<u64> {
        self.at.filter(|at| *at < backup.time)
    }

    /// Returns whether `backup` contains everything that is selected.
    fn is_contained_in(&self, backup: &Backup) -> bool {
        let is_selected = |saved: &TableBackup| self.selected_definition(saved, backup).is_some();
        self.is_covered_by(backup) && (self.db.is_none() || backup.tables.iter().any(is_selected))
    }

    /// Counts the selected tables that a standby had not received up to `time` when it made `backup`.
    fn count_lagging(&self, backup: &Backup, time: u64) -> usize {
        let lagging = backup.tables.iter().filter(|saved| !saved.is_complete_at(time));
        lagging.filter(|saved| self.selected_definition(saved, backup).is_some()).count()
    }

    /// Explains why none of `backups` contains the requested tables.
    fn not_found_error(&self, url: &str, backups: &[Backup]) -> RestoreError {
        // Without a requested time, the error points out that the table was dropped.
        let newest_first = backups.iter().rev().flat_map(|backup| &backup.tables);
        let mut tables = newest_first.map(|saved| &saved.table);
        if self.at.is_none() && self.table.is_some() {
            for table in tables.clone() {
                if self.selects(table)
                    && let Some(Hidden::Dropped(at)) = table.hidden
                {
                    return RestoreError::TableDropped { at };
                }
            }
        }

        let selected = match (&self.db, &self.table) {
            (None, _) => "all tables: give --db or --table".to_owned(),
            (Some(db), None) => format!("the whole database {db}"),
            (Some(db), Some(name)) => {
                let table = Table { db: db.clone(), ..Table::new(name, 1, 1) };
                let hint = match tables.find(|other| other.name == *name && other.db != *db) {
                    Some(namesake) => {
                        format!("; it has {}: did you mean that?", namesake.full_name())
                    }
                    None => String::new(),
                };
                format!("table {}{hint}", table.full_name())
            }
        };

        let time_suffix =
            self.at.map_or_else(String::new, |at| format!(" at {}", format_timestamp(at)));
        let target = format!("{selected}{time_suffix}");
        match backups {
            [backup] => RestoreError::NotInBackup { backup: backup.name.clone(), target },
            _ => RestoreError::NotInAnyBackup { url: url.to_owned(), target },
        }
    }
}

/// Plans the restore of `selection` from the complete backups at `url`. `own_cluster_id` identifies the target cluster.
pub(crate) fn plan_restore(
    url: &str,
    mut backups: Vec<Backup>,
    selection: &RestoreOptions,
    own_cluster_id: &str,
) -> Result<RestorePlan, RestoreError> {
    backups.sort_by_key(|backup| backup.time);
    let mut backup = choose_backup(url, &backups, selection, own_cluster_id)?;
    if !selection.is_contained_in(&backup) {
        return Err(selection.not_found_error(url, std::slice::from_ref(&backup)));
    }
    if selection.at.is_some_and(|at| at > backup.time) {
        return Err(RestoreError::AfterBackup { backup: backup.name, end: backup.time });
    }

    if let Some(at) = selection.at {
        // A dropped table may only have been saved by a later backup, after its tablet came back, or by one that was
        // passed over because its standby lagged.
        let later = backups.iter().filter(|other| other.id == backup.id && other.time >= at);
        for saved in
            later.filter(|other| selection.is_covered_by(other)).flat_map(|other| &other.tables)
        {
            if saved.table.hidden.is_some() && find_same_table(&backup, &saved.table).is_none() {
                backup.tables.push(saved.clone());
            }
        }
    }

    let (backup, at) =
        backup_before_drop(&backups, &backup, selection).unwrap_or((backup, selection.at));
    let selection = &RestoreOptions { at, ..selection.clone() };
    let is_earlier =
        |other: &Backup| other.id == backup.id && at.is_some_and(|at| other.time <= at);
    backups.retain(|other| is_earlier(other) && other.name != backup.name);
    build_plan(backup, &backups, selection)
}

/// Finds a later backup with the selected table's final rows, if the table was dropped after `chosen`. Returns that
/// backup and the time just before the drop.
fn backup_before_drop(
    backups: &[Backup],
    chosen: &Backup,
    selection: &RestoreOptions,
) -> Option<(Backup, Option<u64>)> {
    if selection.at.is_some() || !selection.backup.is_empty() || selection.table.is_none() {
        return None;
    }

    let table =
        chosen.tables.iter().find_map(|saved| selection.selected_definition(saved, chosen))?;
    let later = backups.iter().filter(|other| other.id == chosen.id && other.time > chosen.time);
    for other in later.rev() {
        let Some(saved) = find_same_table(other, &table) else { continue };
        let Some(Hidden::Dropped(dropped_at)) = saved.table.hidden else { continue };
        let until = Some(dropped_at.saturating_sub(1));
        let has_chunks =
            saved.partitions.iter().all(|partition| partition.required_chunks(until).is_some());
        if has_chunks && saved.complete_until.is_none() {
            return Some((other.clone(), until));
        }
    }
    None
}

/// Returns the named backup, or else the one that covers the selected time, or else the newest one.
fn choose_backup(
    url: &str,
    backups: &[Backup],
    selection: &RestoreOptions,
    own_cluster_id: &str,
) -> Result<Backup, RestoreError> {
    if !selection.backup.is_empty() {
        let named = backups.iter().find(|backup| backup.name == selection.backup);
        return named.cloned().ok_or_else(|| RestoreError::UnknownBackup {
            name: selection.backup.clone(),
            url: url.to_owned(),
        });
    }

    // If several clusters share the location, the target cluster's own backups take precedence.
    let candidates: Vec<&Backup> =
        backups.iter().filter(|backup| selection.is_contained_in(backup)).collect();
    let mut ids: BTreeSet<&str> = candidates.iter().map(|backup| backup.id.as_str()).collect();
    if ids.len() > 1 && ids.contains(own_cluster_id) {
        ids.retain(|id| *id == own_cluster_id);
    }

    let newest = |id: &str| candidates.iter().rfind(|backup| backup.id == id).copied();
    let cluster_id = ids.first().copied().unwrap_or_default();
    let chosen = match (ids.len(), selection.at) {
        (0, _) => None,
        (1, None) => newest(cluster_id),
        (1, Some(at)) => {
            // The earliest backup after that time covers it, unless a later one has what its standby still lacked.
            let after =
                candidates.iter().filter(|backup| backup.id == cluster_id && backup.time >= at);
            let Some(first) = after.min_by_key(|backup| selection.count_lagging(backup, at)) else {
                let end = newest(cluster_id)
                    .map_or(0, |backup| backup.complete_until().unwrap_or(backup.time));
                return Err(RestoreError::AfterNewestBackup { url: url.to_owned(), end });
            };
            Some(*first)
        }
        _ => {
            let names = ids.iter().filter_map(|id| newest(id));
            let names = names.map(|backup| {
                format!("{} (cluster {}, id {})", backup.name, backup.cluster, backup.id)
            });
            return Err(RestoreError::AmbiguousCluster {
                url: url.to_owned(),
                candidates: names.collect(),
            });
        }
    };
    chosen.cloned().ok_or_else(|| selection.not_found_error(url, backups))
}

/// Builds the plan from the chosen backup. `earlier` contains the preceding backups, oldest first.
fn build_plan(
    backup: Backup,
    earlier: &[Backup],
    selection: &RestoreOptions,
) -> Result<RestorePlan, RestoreError> {
    let until = selection.until(&backup);
    let before = earlier.iter().rfind(|other| until.is_some() && selection.is_covered_by(other));

    // A table that cannot be restored is an omission. The restore fails for it only if no other table remains.
    let mut tables: Vec<TableBackup> = Vec::new();
    let mut omissions = Vec::new();
    let mut first_error = None;
    for saved in &backup.tables {
        let Some(mut table) = selection.selected_definition(saved, &backup) else { continue };
        let mut partitions = match required_partitions(saved, &backup, selection) {
            Ok(partitions) => partitions,
            Err(error) => {
                omissions.push(error.to_string());
                first_error.get_or_insert(error);
                continue;
            }
        };
        undo_later_splits(&mut table, &mut partitions);

        // Without a history, the earlier backups are the only evidence of the table's definition.
        if until.is_some() && lacks_history(&saved.table, &backup, before) {
            let old = earlier.iter().rev().find_map(|other| find_same_table(other, &saved.table));
            if let Some(old) = old {
                approximate_definition(&mut table, &old.table);
            } else if partitions.iter().all(|partition| partition.chunks.is_empty()) {
                reject_before_first_row(saved, selection)?;
                if before.is_some_and(|before| has_namesake(&before.tables, &table)) {
                    // This table replaced a dropped one of the same name, which is reported below.
                    continue;
                }
            }
        }

        if has_namesake(&tables, &table) {
            let text = "two tables had this name around that time, and only one is restored";
            omissions.push(format!("{}: {text}", table.full_name()));
            continue;
        }
        tables.push(TableBackup { table, partitions, complete_until: saved.complete_until });
    }

    if tables.is_empty()
        && let Some(error) = first_error
    {
        return Err(error);
    }
    omissions.extend(dropped_table_omissions(&backup, before, selection));

    let databases = selected_databases(&backup, before, selection);
    Ok(RestorePlan { backup, until, tables, databases, omissions })
}

/// Returns the partitions of a table, each with only the chunks that the selected time requires.
fn required_partitions(
    saved: &TableBackup,
    backup: &Backup,
    selection: &RestoreOptions,
) -> Result<Vec<PartitionBackup>, RestoreError> {
    if selection.at.is_some_and(|time| !saved.is_complete_at(time)) {
        let lag = saved.lag_warning().unwrap_or_default();
        return Err(RestoreError::StandbyLagged { backup: backup.name.clone(), lag });
    }

    let until = selection.until(backup);
    let mut partitions = Vec::new();
    for partition in &saved.partitions {
        let chunks =
            partition.required_chunks(until).ok_or_else(|| too_early_error(backup, saved))?;
        partitions.push(PartitionBackup { chunks, ..partition.clone() });
    }
    Ok(partitions)
}

/// Returns whether changes to a table's definition between `before` and `backup` may be unrecorded. Tables record them
/// only from format level 3.
fn lacks_history(table: &Table, backup: &Backup, before: Option<&Backup>) -> bool {
    let was_below_level = before.is_some_and(|before| before.level < TABLE_HISTORY_LEVEL);
    backup.level < TABLE_HISTORY_LEVEL || (was_below_level && table.created == 0)
}

/// Fails if a table that was empty at the selected time is requested by name, and has later rows.
fn reject_before_first_row(
    saved: &TableBackup,
    selection: &RestoreOptions,
) -> Result<(), RestoreError> {
    if selection.table.is_some()
        && let Some(first) = first_entry_time(saved)
    {
        return Err(RestoreError::BeforeFirstRow { table: saved.table.full_name(), first });
    }
    Ok(())
}

/// Returns whether one of `tables` has the same database and name as `table`.
fn has_namesake(tables: &[TableBackup], table: &Table) -> bool {
    tables.iter().any(|other| other.table.db == table.db && other.table.name == table.name)
}

/// Returns the databases of both backups for a cluster-wide restore, and none otherwise.
fn selected_databases(
    backup: &Backup,
    before: Option<&Backup>,
    selection: &RestoreOptions,
) -> BTreeSet<String> {
    let mut databases = BTreeSet::new();
    if selection.db.is_none() {
        databases.extend(backup.databases.iter().cloned());
        databases.extend(before.iter().flat_map(|before| before.databases.iter().cloned()));
    }
    databases
}

/// Describes the dropped tables that `backup` may lack at the selected time. `before` is the preceding backup.
fn dropped_table_omissions(
    backup: &Backup,
    before: Option<&Backup>,
    selection: &RestoreOptions,
) -> Vec<String> {
    let mut omissions = Vec::new();
    if let Some(before) = before {
        let time = format_timestamp(before.time);
        let old = &before.name;
        for TableBackup { table, .. } in before.visible_tables() {
            if selection.selects(table) && find_same_table(backup, table).is_none() {
                let name = table.full_name();
                let text = format!(
                    "table {name} was dropped after {time}, and its later rows are in no backup: --table {name} {old} restores it as it was then"
                );
                omissions.push(text);
            }
        }
    } else if selection.table.is_none()
        && selection.until(backup).is_some_and(|time| time < backup.since)
    {
        let since = format_timestamp(backup.since);
        omissions.push(format!(
            "tables that were dropped before {since} may be missing: an older backup had them"
        ));
    }
    omissions
}

/// Returns the write time of the table's earliest log entry in the backup.
fn first_entry_time(saved: &TableBackup) -> Option<u64> {
    let chunks = saved.partitions.iter().flat_map(|partition| &partition.chunks);
    chunks.filter(|chunk| !chunk.rows).map(|chunk| chunk.since).min()
}

fn too_early_error(backup: &Backup, saved: &TableBackup) -> RestoreError {
    let table = saved.table.full_name();
    let end = backup.time;
    let backup = backup.name.clone();
    match saved.partitions.iter().map(PartitionBackup::earliest_restorable).max().flatten() {
        Some(earliest) if earliest < end => {
            RestoreError::BeforeRetainedLog { table, backup, earliest }
        }
        _ => RestoreError::NoLog { table, backup, end },
    }
}

/// Approximates a table's definition between two backups, which is not recorded below format level 3. The TTLs come
/// from the earlier backup, so that rows that were live then do not expire on restore. Indexes that were added since
/// are backfilled again.
fn approximate_definition(table: &mut Table, before: &Table) {
    for (index, old) in table.indexes.iter_mut().zip(&before.indexes) {
        index.ttl = old.ttl;
    }
    for index in table.indexes.iter_mut().skip(before.indexes.len()) {
        index.added.filling = true;
    }
}

/// Marks the indexes that were still backfilling as deleted, and returns them so that they can be added again after the
/// restore.
pub(crate) fn take_unfilled_indexes(table: &mut Table) -> Vec<Index> {
    let mut unfilled = Vec::new();
    for index in &mut table.indexes {
        if index.added.filling && !index.deleted {
            unfilled.push(Index { added: Default::default(), ..index.clone() });
            index.deleted = true;
        }
    }
    unfilled
}

#[cfg(test)]
mod tests {
    use stela_types::ids::TableId;
    use stela_types::level::Level;

    use super::*;
    use crate::chunk::BackupChunk;
    use crate::manifest::tests::backup;

    /// A table with a log since its creation.
    fn table(tid: u32, name: &str, created: u64, dropped: Option<u64>) -> TableBackup {
        let table = Table {
            tid: TableId(tid),
            created_index: u64::from(tid),
            created,
            hidden: dropped.map(Hidden::Dropped),
            ..Table::new(name, 1, 1)
        };
        let log = BackupChunk {
            first: 1,
            last: 9,
            since: created,
            until: 1000,
            ..BackupChunk::default()
        };
        let partition = PartitionBackup { last: 9, chunks: vec![log], ..Default::default() };
        TableBackup { table, partitions: vec![partition], complete_until: None }
    }

    fn of(name: &str, time: u64, tables: Vec<TableBackup>) -> Backup {
        Backup { time, tables, level: Level(3), ..backup(name, &[]) }
    }

    fn names(point_in_time: &RestorePlan) -> Vec<(u32, &str)> {
        point_in_time.tables.iter().map(|it| (it.table.tid.0, it.table.name.as_str())).collect()
    }

    #[test]
    fn plan_contains_the_tables_that_existed_at_that_time() {
        let kept = table(1, "kept", 1, None);
        let gone = table(2, "gone", 1, None);
        let again = table(3, "again", 1, None);
        let first = of("a", 100, vec![kept.clone(), gone, again]);
        let second = of(
            "b",
            200,
            vec![
                kept,
                table(2, "gone", 1, Some(150)),
                table(3, "again", 1, Some(160)),
                table(4, "again", 170, None),
                table(5, "new", 180, None),
            ],
        );

        let backups = || vec![second.clone(), first.clone()];
        let at = |at| {
            let options = RestoreOptions { at, ..RestoreOptions::default() };
            plan_restore("/b", backups(), &options, "").unwrap()
        };
        assert_eq!(names(&at(Some(90))), [(1, "kept"), (2, "gone"), (3, "again")]);
        assert_eq!(names(&at(Some(149))), [(1, "kept"), (2, "gone"), (3, "again")]);
        assert_eq!(names(&at(Some(155))), [(1, "kept"), (3, "again")]);
        assert_eq!(names(&at(Some(175))), [(1, "kept"), (4, "again")]);
        assert_eq!(names(&at(None)), [(1, "kept"), (4, "again"), (5, "new")]);
        assert!(
            [Some(149), None]
                .into_iter()
                .all(|point_in_time| at(point_in_time).omissions.is_empty())
        );

        let plan_table = |name: &str, at| {
            let db = Some(String::new());
            let table = Some(name.to_owned());
            plan_restore(
                "/b",
                backups(),
                &RestoreOptions { db, table, at, ..RestoreOptions::default() },
                "",
            )
        };
        assert_eq!(names(&plan_table("gone", Some(149)).unwrap()), [(2, "gone")]);
        assert_eq!(names(&plan_table("again", Some(175)).unwrap()), [(4, "again")]);
        assert!(plan_table("new", Some(175)).is_err() && plan_table("gone", Some(155)).is_err());

        let last = plan_table("gone", None).unwrap();
        assert_eq!((last.backup.name.as_str(), last.until), ("b", Some(149)), "all of its rows");
    }

    #[test]
    fn unrestorable_tables_are_reported() {
        let first = of("a", 100, vec![table(1, "kept", 1, None), table(2, "gone", 1, None)]);
        let first = Backup { databases: vec!["old".into()], ..first };
        let mut short = table(3, "short", 1, None);
        short.partitions[0].chunks[0].first = 5;
        let second = of("b", 200, vec![table(1, "kept", 1, None), short]);

        for level in [2, 3] {
            let second = Backup { level: Level(level), ..second.clone() };
            let options = RestoreOptions { at: Some(150), ..RestoreOptions::default() };
            let plan = plan_restore("/b", vec![first.clone(), second], &options, "").unwrap();
            assert_eq!(names(&plan), [(1, "kept")]);
            let [short, gone] = &plan.omissions[..] else { panic!("{:?}", plan.omissions) };
            assert!(short.contains("short") && gone.contains("table gone was dropped"));
            assert!(plan.databases.contains("old") && plan.databases.contains("db"));
        }
    }

    #[test]
    fn lagging_table_is_taken_from_a_later_backup_or_reported() {
        let tables = |complete_until| {
            vec![
                TableBackup { complete_until, ..table(1, "copied", 1, None) },
                table(2, "local", 1, None),
            ]
        };
        let plan = |all: &[Backup], at| {
            let wanted = RestoreOptions { at: Some(at), ..RestoreOptions::default() };
            plan_restore("/b", all.to_vec(), &wanted, "").unwrap()
        };
        let all = [
            of("a", 100, tables(Some(0))),
            of("b", 200, tables(Some(150))),
            of("c", 300, tables(None)),
        ];

        assert_eq!([50, 150, 151].map(|at| plan(&all, at).backup.name), ["b", "b", "c"]);
        for (count, at, text) in [(1, 50, "no complete copy"), (2, 200, "complete only until")] {
            let partial = plan(&all[..count], at);
            assert_eq!(names(&partial), [(2, "local")]);
            assert!(partial.omissions[0].contains(text), "{:?}", partial.omissions);
        }
    }

    #[test]
    fn backups_of_different_clusters_are_distinguished() {
        let of = |name, id: &str| Backup { id: id.into(), ..of(name, 100, vec![]) };
        let backups = || vec![of("a", "1f"), of("b", "2e")];
        let chosen_backup = |own| {
            plan_restore("/b", backups(), &RestoreOptions::default(), own)
                .map(|plan| plan.backup.name)
        };

        assert_eq!((chosen_backup("1f"), chosen_backup("2e")), (Ok("a".into()), Ok("b".into())));
        let error = chosen_backup("none").unwrap_err().to_string();
        assert!(error.contains("a (cluster c, id 1f), b (cluster c, id 2e)"), "{error}");
    }

    #[test]
    fn backfilling_index_is_added_again() {
        let mut now = Table::new("t", 1, 1);
        now.indexes.push(Index::new("late", &[]));
        now.indexes[0].ttl.abs = 9;
        approximate_definition(&mut now, &Table::new("t", 1, 1));
        let again = take_unfilled_indexes(&mut now);
        assert_eq!(again, [Index::new("late", &[])]);
        assert!(now.indexes[1].deleted && now.indexes[0].ttl.abs == 0);
    }
}
