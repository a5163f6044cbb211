//! The earlier definitions of a table, which let a point-in-time restore recreate the table as it was.
//!
//! Invariant: columns and indexes are only appended, and a deleted index keeps its position. Each definition is
//! therefore a prefix of all later ones, apart from the TTLs and flags of its indexes.

pub use crate::schema::{Before, IndexBefore};
use crate::schema::{Hidden, Index, Table};

/// The tolerated clock skew between servers. A column that was added this soon after the requested time is kept,
/// because a row with more columns than its table cannot be read.
const MAX_CLOCK_SKEW_MS: u64 = 1000;
/// The maximum total number of indexes in the earlier definitions of a table. The oldest definitions are dropped first.
const MAX_HISTORY_INDEXES: usize = 1000;

impl Before {
    fn from_table(table: &Table, until: u64) -> Self {
        let index = |index: &Index| IndexBefore {
            ttl: index.ttl,
            deleted: index.deleted,
            filling: index.added.filling,
        };
        Self {
            until,
            name: table.name.clone(),
            dropped: match table.hidden {
                Some(Hidden::Dropped(dropped_at)) => dropped_at,
                Some(Hidden::Restoring(_)) | None => 0,
            },
            columns: u32::try_from(table.columns.len()).unwrap_or(u32::MAX),
            indexes: table.indexes.iter().map(index).collect(),
        }
    }
}

impl Table {
    /// Records that this definition replaced `old` at `now`, in ms since the Unix epoch.
    pub fn replaces(&mut self, old: &Self, now: u64) {
        let before = Before::from_table(old, now);
        if before == Before::from_table(self, now) {
            return;
        }

        self.before.push(before);
        let mut indexes: usize = self.before.iter().map(|before| before.indexes.len()).sum();
        while indexes > MAX_HISTORY_INDEXES {
            indexes -= self.before.remove(0).indexes.len();
        }
    }

    /// Returns the table as users saw it at `time`, in ms since the Unix epoch, or `None` if it was not visible then.
    #[must_use]
    pub fn at(&self, time: u64) -> Option<Self> {
        // The definition at `time` is the first one that was replaced after it, or else the current one.
        let definition = self.before.iter().find(|before| before.until > time);
        let dropped = match (definition, self.hidden) {
            (Some(definition), _) => definition.dropped,
            (None, Some(Hidden::Dropped(dropped_at))) => dropped_at,
            (None, Some(Hidden::Restoring(_))) => return None,
            (None, None) => 0,
        };
        let was_dropped = dropped != 0 && dropped <= time;
        if self.created > time || was_dropped {
            return None;
        }

        let mut table = Self { hidden: None, ..self.clone() };
        table.before.retain(|before| before.until <= time);
        let Some(definition) = definition else { return Some(table) };
        table.name.clone_from(&definition.name);
        table.remove_columns_after(self.column_count_at(time.saturating_add(MAX_CLOCK_SKEW_MS)));

        table.indexes.truncate(definition.indexes.len());
        for (index, earlier) in table.indexes.iter_mut().zip(&definition.indexes) {
            index.ttl = earlier.ttl;
            index.deleted = earlier.deleted;
            index.added.filling = earlier.filling;
        }
        Some(table)
    }

    /// Returns how many of its current columns the table had at `time`.
    fn column_count_at(&self, time: u64) -> usize {
        let definition = self.before.iter().find(|before| before.until > time);
        let count = definition.map_or(self.columns.len(), |before| before.columns as usize);
        count.min(self.columns.len())
    }

    /// Undoes the addition of all but the first `count` columns.
    fn remove_columns_after(&mut self, count: usize) {
        let removed_count = u32::try_from(self.columns.len() - count).unwrap_or(u32::MAX);
        for column in self.columns.drain(count..) {
            self.column_sources.remove(&column.name);
        }
        self.added_columns = self.added_columns.saturating_sub(removed_count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::{Added, Column, ColumnType, Ttl};

    fn changed(table: &Table, now: u64, change: impl Fn(&mut Table)) -> Table {
        let mut new = table.clone();
        change(&mut new);
        new.replaces(table, now);
        new
    }

    #[test]
    fn definition_is_reconstructed_at_any_point_in_time() {
        let column =
            |name: &str| Column { name: name.into(), kind: ColumnType::Varchar, not_null: false };
        let mut first = Table::new("t", 1, 1);
        first.columns = vec![column("a")];
        first.indexes = vec![Index::new("i", &["a"])];
        first.created = 10_000;

        let wider = changed(&first, 20_000, |t| {
            t.columns.push(column("b"));
            t.added_columns = 1;
        });
        let same = changed(&wider, 25_000, |_| {});
        assert_eq!(same, wider);

        let filling = Added { version: 1, filling: true };
        let fills = changed(&same, 30_000, |t| {
            t.indexes.push(Index { added: filling, ..Index::new("j", &["b"]) })
        });
        let filled = changed(&fills, 40_000, |t| t.indexes[1].added.filling = false);
        let deleted = changed(&filled, 50_000, |t| t.indexes[1].deleted = true);
        let ttl = Ttl { abs: 5, ..Ttl::default() };
        let mut last = changed(&deleted, 60_000, |t| t.indexes[0].ttl = ttl);
        last.hidden = Some(Hidden::Dropped(70_000));

        assert_eq!((last.at(9_999), last.at(70_000)), (None, None));
        for (time, was) in [
            (10_000, &first),
            (18_999, &first),
            (20_000, &wider),
            (30_000, &fills),
            (40_000, &filled),
            (59_999, &deleted),
        ] {
            assert_eq!(last.at(time).as_ref(), Some(was), "{time}");
        }

        let just_before = last.at(19_999).unwrap();
        assert_eq!((just_before.columns.len(), just_before.indexes.len()), (2, 1));
        assert_eq!(last.at(69_999), Some(Table { hidden: None, ..last.clone() }));
    }

    #[test]
    fn undropped_table_remembers_its_drop_and_old_name() {
        let first = Table { created: 1, ..Table::new("t", 1, 1) };
        let dropped = Table { hidden: Some(Hidden::Dropped(10)), ..first.clone() };
        let mut back = Table { hidden: None, name: "t_old".into(), ..dropped.clone() };
        back.replaces(&dropped, 20);
        let name = |time| back.at(time).map(|table| table.name);
        assert_eq!((name(9), name(10), name(19)), (Some("t".into()), None, None));
        assert_eq!(name(20), Some("t_old".into()));
    }

    #[test]
    fn oldest_definitions_are_dropped() {
        let mut table = Table::new("t", 1, 1);
        for now in 0..2000 {
            table = changed(&table, now, |t| t.indexes[0].ttl.abs = now + 1);
        }
        assert_eq!((table.before.len(), table.before[0].until), (MAX_HISTORY_INDEXES, 1000));
    }
}
