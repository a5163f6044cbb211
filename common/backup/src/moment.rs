//! What the backups of a place have of a moment: the tables that there were, as they were defined then, and the pieces with
//! their rows.
//!
//! Invariant: what cannot be had is named. Nothing that came later is taken for it.

use std::collections::BTreeSet;

use stela_types::schema::{Hidden, Index, Table};

use crate::manifest::{Backup, PartitionBackup, TableBackup};
use crate::selection::Wanted;
use crate::source::HISTORY;

/// The state of a moment.
#[derive(Debug)]
pub(crate) struct Moment {
    pub(crate) backup: Backup,
    /// Without it, all entries of the pieces are needed.
    pub(crate) until: Option<u64>,
    /// The tables, with the pieces that are needed.
    pub(crate) tables: Vec<TableBackup>,
    /// Databases, also without tables.
    pub(crate) databases: BTreeSet<String>,
    /// What cannot be had, and what can be done.
    pub(crate) lacks: Vec<String>,
}

/// The reason why the backups cannot provide the requested tables at the requested point in time. Times are in milliseconds
/// since the Unix epoch.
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
    #[error("the table was dropped at {}: give --at with an earlier moment", time(*at))]
    TableDropped { at: u64 },
    #[error("backup {backup} has the state of {}, not a later one", time(*end))]
    AfterBackup { backup: String, end: u64 },
    #[error("the newest backup of it in {url} has the state of {}: choose that or an earlier moment", time(*end))]
    AfterNewestBackup { url: String, end: u64 },
    #[error("{table} had no rows then: its first one is of {}", time(*first))]
    BeforeFirstRow { table: String, first: u64 },
    #[error("the earliest moment of {table} in backup {backup} is {}", time(*earliest))]
    BeforeRetainedLog { table: String, backup: String, earliest: u64 },
    #[error("backup {backup} has {table} at {}, and at no moment before: make backups with --log to keep those", time(*end))]
    NoLog { table: String, backup: String, end: u64 },
}

/// A time for people, UTC.
pub(crate) fn time(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(chrono::DateTime::from_timestamp_millis);
    time.map_or_else(|| ms.to_string(), |t| t.format("%Y-%m-%dT%H:%M:%S%.3fZ").to_string())
}

/// A table at that moment, or at the end of its backup. Definitions are saved a little later than rows.
fn as_of(table: &Table, until: Option<u64>, backup: &Backup) -> Option<Table> {
    match until {
        // It has its rows, so it was there.
        None => Table { created: 0, ..table.clone() }.at(backup.time),
        Some(moment) => table.at(moment),
    }
}

/// The same table in another backup.
fn same<'a>(backup: &'a Backup, table: &Table) -> Option<&'a TableBackup> {
    let key = |t: &Table| (t.tid, t.created_index);
    backup.tables.iter().find(|it| key(&it.table) == key(table))
}

impl Wanted {
    /// The table, if it is wanted and was there.
    fn finds(&self, it: &TableBackup, backup: &Backup) -> Option<Table> {
        as_of(&it.table, self.until(backup), backup).filter(|table| self.is_it(table))
    }

    fn is_it(&self, table: &Table) -> bool {
        self.db.as_ref().is_none_or(|db| table.db == *db)
            && self.table.as_ref().is_none_or(|name| table.name == *name)
    }

    fn covered(&self, backup: &Backup) -> bool {
        backup.covers(self.db.as_deref(), self.table.as_deref())
    }

    /// The moment, if the backup has the state of a later one.
    fn until(&self, backup: &Backup) -> Option<u64> {
        self.at.filter(|at| *at < backup.time)
    }

    /// Whether a backup has everything that is wanted.
    fn is_in(&self, backup: &Backup) -> bool {
        let is_there = |it: &TableBackup| self.finds(it, backup).is_some();
        self.covered(backup) && (self.db.is_none() || backup.tables.iter().any(is_there))
    }

    /// Explains why none of `backups` contains the requested tables.
    fn not_found_error(&self, url: &str, backups: &[Backup]) -> RestoreError {
        let dropped = backups.iter().rev().flat_map(|backup| &backup.tables);
        let dropped = dropped.filter(|it| self.table.is_some() && self.is_it(&it.table));
        let dropped = dropped.filter_map(|it| match it.table.hidden {
            Some(Hidden::Dropped(at)) => Some(at),
            _ => None,
        });
        if let (Some(at), None) = (dropped.into_iter().next(), self.at) {
            return RestoreError::TableDropped { at };
        }
        let of = match (&self.db, &self.table) {
            (None, _) => "all tables: give --db or --table".to_owned(),
            (Some(db), None) => format!("the whole database {db}"),
            (Some(db), Some(name)) => {
                let table = Table { db: db.clone(), ..Table::new(name, 1, 1) };
                let tables = backups.iter().rev().flat_map(|backup| &backup.tables);
                let mut like = tables.map(|it| &it.table).filter(|it| it.name == *name);
                let like = like.find(|it| it.db != *db).map_or_else(String::new, |like| {
                    format!("; it has {}: did you mean that?", like.full_name())
                });
                format!("table {}{like}", table.full_name())
            }
        };
        let then = self.at.map_or_else(String::new, |at| format!(" at {}", time(at)));
        let target = format!("{of}{then}");
        match backups {
            [one] => RestoreError::NotInBackup { backup: one.name.clone(), target },
            _ => RestoreError::NotInAnyBackup { url: url.to_owned(), target },
        }
    }
}

/// Finds what is wanted among all complete backups at `url`. `own` is the identity of the cluster that asks.
pub(crate) fn find(
    url: &str,
    mut all: Vec<Backup>,
    wanted: &Wanted,
    own: &str,
) -> Result<Moment, RestoreError> {
    all.sort_by_key(|backup| backup.time);
    let mut backup = choose(url, &all, wanted, own)?;
    if !wanted.is_in(&backup) {
        return Err(wanted.not_found_error(url, std::slice::from_ref(&backup)));
    }
    if wanted.at.is_some_and(|at| at > backup.time) {
        return Err(RestoreError::AfterBackup { backup: backup.name, end: backup.time });
    }
    if wanted.at.is_some() {
        // A dropped table may have been saved by a later backup, when its tablet was back.
        let later = all.iter().filter(|other| other.id == backup.id && other.time > backup.time);
        for it in later.filter(|other| wanted.covered(other)).flat_map(|other| &other.tables) {
            if it.table.hidden.is_some() && same(&backup, &it.table).is_none() {
                backup.tables.push(it.clone());
            }
        }
    }
    let (backup, at) = before_its_drop(&all, &backup, wanted).unwrap_or((backup, wanted.at));
    let wanted = &Wanted { at, ..wanted.clone() };
    let is_earlier =
        |other: &Backup| other.id == backup.id && at.is_some_and(|at| other.time <= at);
    all.retain(|other| is_earlier(other) && other.name != backup.name);
    state(backup, &all, wanted)
}

/// A table that was dropped since its last backup may have newer rows in the next one, up to the drop.
fn before_its_drop(
    all: &[Backup],
    chosen: &Backup,
    wanted: &Wanted,
) -> Option<(Backup, Option<u64>)> {
    if wanted.at.is_some() || !wanted.backup.is_empty() || wanted.table.is_none() {
        return None;
    }
    let table = chosen.tables.iter().find_map(|it| wanted.finds(it, chosen))?;
    let later = all.iter().filter(|other| other.id == chosen.id && other.time > chosen.time);
    later.rev().find_map(|other| {
        let it = same(other, &table)?;
        let Some(Hidden::Dropped(at)) = it.table.hidden else { return None };
        let last = Some(at.saturating_sub(1));
        let has_it = it.partitions.iter().all(|partition| partition.needed(last).is_some());
        has_it.then(|| (other.clone(), last))
    })
}

fn choose(url: &str, all: &[Backup], wanted: &Wanted, own: &str) -> Result<Backup, RestoreError> {
    if !wanted.backup.is_empty() {
        let named = all.iter().find(|backup| backup.name == wanted.backup);
        return named.cloned().ok_or_else(|| RestoreError::UnknownBackup {
            name: wanted.backup.clone(),
            url: url.to_owned(),
        });
    }
    let fit: Vec<&Backup> = all.iter().filter(|backup| wanted.is_in(backup)).collect();
    let mut ids: BTreeSet<&str> = fit.iter().map(|backup| backup.id.as_str()).collect();
    if ids.len() > 1 && ids.contains(own) {
        ids.retain(|id| *id == own);
    }
    let newest = |id: &str| fit.iter().rfind(|backup| backup.id == id).copied();
    let one = ids.first().copied().unwrap_or_default();
    let found = match (ids.len(), wanted.at) {
        (0, _) => None,
        (1, None) => newest(one),
        (1, Some(at)) => {
            let mut of_one = fit.iter().filter(|backup| backup.id == one);
            let Some(first) = of_one.find(|backup| backup.time >= at) else {
                let end = newest(one).map_or(0, |backup| backup.time);
                return Err(RestoreError::AfterNewestBackup { url: url.to_owned(), end });
            };
            Some(*first)
        }
        _ => {
            let names = ids.iter().filter_map(|id| newest(id));
            let names = names.map(|b| format!("{} (cluster {}, id {})", b.name, b.cluster, b.id));
            return Err(RestoreError::AmbiguousCluster {
                url: url.to_owned(),
                candidates: names.collect(),
            });
        }
    };
    found.cloned().ok_or_else(|| wanted.not_found_error(url, all))
}

/// What was there. `earlier` are backups of earlier states, the oldest first.
fn state(backup: Backup, earlier: &[Backup], wanted: &Wanted) -> Result<Moment, RestoreError> {
    let until = wanted.until(&backup);
    let before = earlier.iter().rfind(|other| until.is_some() && wanted.covered(other));
    // Tables say how they were defined from level 3 on.
    let is_vague = |table: &Table| {
        let changed = before.is_some_and(|before| before.level < HISTORY);
        until.is_some() && (backup.level < HISTORY || (changed && table.created == 0))
    };
    let (mut tables, mut lacks): (Vec<TableBackup>, _) = (Vec::new(), Vec::new());
    let mut first_error = None;
    for it in &backup.tables {
        let Some(mut table) = wanted.finds(it, &backup) else { continue };
        let pieces = it.partitions.iter().map(|partition| partition.needed(until));
        let Some(pieces) = pieces.collect::<Option<Vec<_>>>() else {
            let error = too_early(&backup, it);
            lacks.push(error.to_string());
            first_error.get_or_insert(error);
            continue;
        };
        if is_vague(&it.table) {
            let old = earlier.iter().rev().find_map(|other| same(other, &it.table));
            match old {
                Some(old) => guess(&mut table, &old.table),
                None if pieces.iter().all(Vec::is_empty) => {
                    if let Some(first) = first_row(it).filter(|_| wanted.table.is_some()) {
                        return Err(RestoreError::BeforeFirstRow {
                            table: it.table.full_name(),
                            first,
                        });
                    }
                    let named = |old: &TableBackup| {
                        (&old.table.db, &old.table.name) == (&table.db, &table.name)
                    };
                    if before.is_some_and(|before| before.tables.iter().any(named)) {
                        // It was created in the place of that one, which is named below.
                        continue;
                    }
                }
                None => {}
            }
        }
        let name = |table: &Table| (table.db.clone(), table.name.clone());
        if tables.iter().any(|other| name(&other.table) == name(&table)) {
            let text = "there were two tables of that name about then, and only one is restored";
            lacks.push(format!("{}: {text}", table.full_name()));
            continue;
        }
        let partition = |(partition, pieces): (&PartitionBackup, _)| PartitionBackup {
            pieces,
            ..partition.clone()
        };
        let partitions = it.partitions.iter().zip(pieces).map(partition).collect();
        tables.push(TableBackup { table, partitions });
    }
    if let (true, Some(error)) = (tables.is_empty(), first_error) {
        return Err(error);
    }
    let mut databases: BTreeSet<String> = backup.databases.iter().cloned().collect();
    if let Some(before) = before {
        databases.extend(before.databases.iter().cloned());
        let then = before.shown().map(|it| &it.table).filter(|table| wanted.is_it(table));
        let gone = then.filter(|table| same(&backup, table).is_none());
        lacks.extend(gone.map(|table| {
            let (name, time, old) = (table.full_name(), time(before.time), &before.name);
            format!("table {name} was dropped after {time}, and its later rows are in no backup: --table {name} {old} restores it as it was then")
        }));
    }
    if before.is_none() && wanted.table.is_none() && until.is_some_and(|at| at < backup.since) {
        let since = time(backup.since);
        lacks.push(format!(
            "tables that were dropped before {since} may be missing: an older backup had them"
        ));
    }
    if wanted.db.is_some() {
        databases.clear();
    }
    Ok(Moment { backup, until, tables, databases, lacks })
}

/// When the first entry of a table was written that its backup has.
fn first_row(it: &TableBackup) -> Option<u64> {
    let pieces = it.partitions.iter().flat_map(|p| &p.pieces);
    pieces.filter(|piece| !piece.rows).map(|piece| piece.since).min()
}

fn too_early(backup: &Backup, it: &TableBackup) -> RestoreError {
    let (table, end, backup) = (it.table.full_name(), backup.time, backup.name.clone());
    match it.partitions.iter().map(PartitionBackup::since).max().flatten() {
        Some(earliest) if earliest < end => {
            RestoreError::BeforeRetainedLog { table, backup, earliest }
        }
        _ => RestoreError::NoLog { table, backup, end },
    }
}

/// Before level 3 a table does not say how it was defined at a moment between two backups. It gets the times to live of the
/// earlier one, since rows that were expiring then must not vanish now, and indexes that were added since are filled
/// again.
fn guess(table: &mut Table, before: &Table) {
    for (index, old) in table.indexes.iter_mut().zip(&before.indexes) {
        index.ttl = old.ttl;
    }
    for index in table.indexes.iter_mut().skip(before.indexes.len()) {
        index.added.filling = true;
    }
}

/// Takes the indexes out of a definition that do not have all rows. They are added again later.
pub(crate) fn without_unfilled(table: &mut Table) -> Vec<Index> {
    let unfilled = table.indexes.iter_mut().filter(|i| i.added.filling && !i.deleted);
    let taken = unfilled.map(|index| {
        let taken = Index { added: Default::default(), ..index.clone() };
        index.deleted = true;
        taken
    });
    taken.collect()
}

#[cfg(test)]
mod tests {
    use stela_types::ids::TableId;
    use stela_types::level::Level;

    use super::*;
    use crate::manifest::tests::backup;
    use crate::piece::Piece;

    /// A table with a log since its creation.
    fn table(tid: u32, name: &str, created: u64, dropped: Option<u64>) -> TableBackup {
        let table = Table {
            tid: TableId(tid),
            created_index: u64::from(tid),
            created,
            hidden: dropped.map(Hidden::Dropped),
            ..Table::new(name, 1, 1)
        };
        let log = Piece { first: 1, last: 9, since: created, until: 1000, ..Piece::default() };
        let partition = PartitionBackup { last: 9, pieces: vec![log], ..Default::default() };
        TableBackup { table, partitions: vec![partition] }
    }

    fn of(name: &str, time: u64, tables: Vec<TableBackup>) -> Backup {
        Backup { time, tables, level: Level(3), ..backup(name, &[]) }
    }

    fn names(moment: &Moment) -> Vec<(u32, &str)> {
        moment.tables.iter().map(|it| (it.table.tid.0, it.table.name.as_str())).collect()
    }

    #[test]
    fn a_moment_has_the_tables_that_there_were() {
        let (kept, gone, again) =
            (table(1, "kept", 1, None), table(2, "gone", 1, None), table(3, "again", 1, None));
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
        let all = || vec![second.clone(), first.clone()];
        let at = |at| {
            let wanted = Wanted { at, ..Wanted::default() };
            find("/b", all(), &wanted, "").unwrap()
        };
        assert_eq!(names(&at(Some(90))), [(1, "kept"), (2, "gone"), (3, "again")]);
        assert_eq!(names(&at(Some(149))), [(1, "kept"), (2, "gone"), (3, "again")]);
        assert_eq!(names(&at(Some(155))), [(1, "kept"), (3, "again")]);
        assert_eq!(names(&at(Some(175))), [(1, "kept"), (4, "again")]);
        assert_eq!(names(&at(None)), [(1, "kept"), (4, "again"), (5, "new")]);
        assert!([Some(149), None].into_iter().all(|moment| at(moment).lacks.is_empty()));

        let one = |name: &str, at| {
            let (db, table) = (Some(String::new()), Some(name.to_owned()));
            find("/b", all(), &Wanted { db, table, at, ..Wanted::default() }, "")
        };
        assert_eq!(names(&one("gone", Some(149)).unwrap()), [(2, "gone")]);
        assert_eq!(names(&one("again", Some(175)).unwrap()), [(4, "again")]);
        assert!(one("new", Some(175)).is_err() && one("gone", Some(155)).is_err());
        let last = one("gone", None).unwrap();
        assert_eq!((last.backup.name.as_str(), last.until), ("b", Some(149)), "all of its rows");
    }

    #[test]
    fn what_no_backup_has_is_named() {
        let first = of("a", 100, vec![table(1, "kept", 1, None), table(2, "gone", 1, None)]);
        let first = Backup { databases: vec!["old".into()], ..first };
        let mut short = table(3, "short", 1, None);
        short.partitions[0].pieces[0].first = 5;
        let second = of("b", 200, vec![table(1, "kept", 1, None), short]);
        for level in [2, 3] {
            let second = Backup { level: Level(level), ..second.clone() };
            let wanted = Wanted { at: Some(150), ..Wanted::default() };
            let found = find("/b", vec![first.clone(), second], &wanted, "").unwrap();
            assert_eq!(names(&found), [(1, "kept")]);
            let [short, gone] = &found.lacks[..] else { panic!("{:?}", found.lacks) };
            assert!(short.contains("short") && gone.contains("table gone was dropped"));
            assert!(found.databases.contains("old") && found.databases.contains("db"));
        }
    }

    #[test]
    fn backups_of_several_clusters_are_told_apart() {
        let of = |name, id: &str| Backup { id: id.into(), ..of(name, 100, vec![]) };
        let all = || vec![of("a", "1f"), of("b", "2e")];
        let found = |own| find("/b", all(), &Wanted::default(), own).map(|found| found.backup.name);
        assert_eq!((found("1f"), found("2e")), (Ok("a".into()), Ok("b".into())));
        let both = found("none").unwrap_err().to_string();
        assert!(both.contains("a (cluster c, id 1f), b (cluster c, id 2e)"), "{both}");
    }

    #[test]
    fn an_index_without_all_rows_is_added_again() {
        let mut now = Table::new("t", 1, 1);
        now.indexes.push(Index::new("late", &[]));
        now.indexes[0].ttl.abs = 9;
        guess(&mut now, &Table::new("t", 1, 1));
        let again = without_unfilled(&mut now);
        assert_eq!(again, [Index::new("late", &[])]);
        assert!(now.indexes[1].deleted && now.indexes[0].ttl.abs == 0);
    }
}
