//! Assigns a column to each tag and field.
//!
//! Tags and fields have separate names in line protocol, and names may have characters that a column's name must not. A
//! table therefore records the *source* of each column that line protocol creates: its original name, and whether it is
//! a tag. In `cpu,host=a host=1`, the tag gets the column `host` and the field gets `host_field`. A column without a
//! source belongs to the first tag or field of a request that has its name and fits it.
//!
//! **Invariant**: no two sources of a request share a column.

use std::borrow::Cow;
use std::collections::HashMap;

use stela_client::ColumnType;
use stela_types::point::{NANOS_COLUMN, SERIES_COLUMN};
use stela_types::row::Field;
use stela_types::schema::{ColumnSource, Table, check_name};

use super::error::{DropReason, Excerpt};
use super::line::{FieldValue, Point};

/// The time column of a table that is created automatically.
pub(super) const TIME_COLUMN: &str = "time";
/// The number of names that are tried for one column.
const MAX_CANDIDATES: usize = 16;

/// Returns the name of a table or a column, in which each character that Stela forbids is an underscore.
pub(super) fn stela_name(name: &str) -> Cow<'_, str> {
    let is_forbidden = |c: char| c.is_whitespace() || c.is_control() || c == '/';
    if name.contains(is_forbidden) { name.replace(is_forbidden, "_").into() } else { name.into() }
}

/// A tag or a field of a point.
#[derive(Clone, Copy)]
pub(super) struct Cell<'a> {
    pub(super) name: &'a str,
    is_tag: bool,
    pub(super) value: Field<'a>,
}

impl<'a> Cell<'a> {
    /// Returns the tags of a point, followed by its fields.
    pub(super) fn all_of(point: &'a Point<'_>) -> impl Iterator<Item = Self> {
        let tags = point.tags.iter().map(|(name, value)| Self {
            name,
            is_tag: true,
            value: Field::Text(value),
        });
        tags.chain(point.fields.iter().map(|(name, value)| {
            let value = match value {
                FieldValue::Float(number) => Field::Real(*number),
                FieldValue::Integer(number) => Field::Whole(*number),
                FieldValue::Bool(truth) => Field::Bool(*truth),
                FieldValue::String(text) => Field::Text(text),
            };
            Self { name, is_tag: false, value }
        }))
    }

    /// Returns the type of a new column for this cell.
    fn column_type(self) -> ColumnType {
        match self.value {
            Field::Real(_) => ColumnType::Double,
            Field::Whole(_) => ColumnType::BigInt,
            Field::Bool(_) => ColumnType::Bool,
            Field::Text(_) | Field::Null => ColumnType::Varchar,
        }
    }

    pub(super) fn type_conflict(self, expected: ColumnType) -> DropReason {
        DropReason::TypeConflict {
            name: Excerpt::of(self.name),
            given: self.column_type(),
            expected,
        }
    }

    fn source(self) -> ColumnSource {
        ColumnSource { name: self.name.to_owned(), is_tag: self.is_tag }
    }

    /// Returns the names that the cell's column may have, in the order of preference.
    fn candidates(self) -> impl Iterator<Item = String> {
        let base = stela_name(self.name);
        let role = if self.is_tag { "tag" } else { "field" };
        (0..MAX_CANDIDATES).map(move |number| match number {
            0 => base.to_string(),
            1 => format!("{base}_{role}"),
            _ => format!("{base}_{role}{number}"),
        })
    }
}

/// The column of a cell.
pub(super) enum Location {
    Existing(usize),
    /// The column does not exist yet, and will have this name.
    Missing(String),
}

/// A column that exists or is planned.
#[derive(Clone)]
pub(super) struct MappedColumn {
    pub(super) name: String,
    pub(super) kind: ColumnType,
    pub(super) source: Option<ColumnSource>,
    /// Whether an index or `NOT NULL` depends on the column, so that a tag of its name must not go elsewhere.
    is_essential: bool,
    /// Whether the column has no source, but is known to hold a field.
    is_for_field: bool,
}

impl MappedColumn {
    /// Returns whether the column has a suffix, because its plain name was taken.
    pub(super) fn has_suffix(&self) -> bool {
        self.source.as_ref().is_some_and(|source| stela_name(&source.name) != self.name)
    }
}

/// The columns of a table, and their sources.
#[derive(Clone, Default)]
pub(super) struct ColumnMap {
    pub(super) columns: Vec<MappedColumn>,
    /// The columns that a tag or a field may fill, and `None` for each reserved name.
    by_name: HashMap<String, Option<usize>>,
    /// The positions of the columns by the name of their source, indexed by `is_tag`: fields first, then tags.
    by_source: [HashMap<String, usize>; 2],
    /// The columns of the previous point's cells. The next point usually has the same ones.
    recent: Vec<usize>,
}

impl ColumnMap {
    /// Maps the columns of a table, of which those at the `reserved` positions hold the series and the time.
    pub(super) fn new(table: &Table, reserved: &[Option<usize>]) -> Self {
        let mut map = Self::default();
        map.by_name
            .extend([SERIES_COLUMN, TIME_COLUMN, NANOS_COLUMN].map(|name| (name.to_owned(), None)));
        for column in &table.columns {
            let source = table.column_sources.get(&column.name).cloned();
            map.push(MappedColumn {
                name: column.name.clone(),
                kind: column.kind,
                source,
                is_essential: column.not_null,
                is_for_field: false,
            });
        }

        for name in table.live_indexes().flat_map(|(_, index)| &index.columns) {
            if let Some(Some(position)) = map.by_name.get(name) {
                map.columns[*position].is_essential = true;
            }
        }
        for position in reserved.iter().flatten() {
            map.by_name.insert(table.columns[*position].name.clone(), None);
        }
        map
    }

    fn push(&mut self, column: MappedColumn) {
        let position = self.columns.len();
        self.by_name.insert(column.name.clone(), Some(position));
        if let Some(source) = &column.source {
            self.by_source[usize::from(source.is_tag)].insert(source.name.clone(), position);
        }
        self.columns.push(column);
    }

    /// Returns the columns that either a tag or a field could claim.
    pub(super) fn strings_without_source(&self) -> Vec<usize> {
        let is_unknown =
            |column: &MappedColumn| column.kind == ColumnType::Varchar && column.source.is_none();
        self.by_name
            .values()
            .flatten()
            .copied()
            .filter(|position| is_unknown(&self.columns[*position]))
            .collect()
    }

    pub(super) fn reserve_for_field(&mut self, position: usize) {
        self.columns[position].is_for_field = true;
    }

    /// Rejects a point whose only field is `time`, as InfluxDB does.
    pub(super) fn check_fields(&self, point: &Point<'_>) -> Result<(), DropReason> {
        match &point.fields[..] {
            [(name, _)] if self.is_time(name) => Err(DropReason::ReservedName(Excerpt::of(name))),
            _ => Ok(()),
        }
    }

    fn is_time(&self, name: &str) -> bool {
        name == TIME_COLUMN && self.by_name.get(name) == Some(&None)
    }

    /// Finds the column of the cell at position `number` in its point.
    #[inline]
    pub(super) fn locate(&mut self, number: usize, cell: Cell<'_>) -> Result<Location, DropReason> {
        let is_source =
            |source: &ColumnSource| source.is_tag == cell.is_tag && source.name == cell.name;
        if let Some(&position) = self.recent.get(number)
            && self.columns[position].source.as_ref().is_some_and(is_source)
        {
            return Ok(Location::Existing(position));
        }

        let location = self.search(cell)?;
        if let Location::Existing(position) = location {
            self.recent.truncate(number);
            self.recent.push(position);
        }
        Ok(location)
    }

    /// Finds a cell's column by its source, or else claims the first candidate that has no source and fits the value.
    fn search(&mut self, cell: Cell<'_>) -> Result<Location, DropReason> {
        if let Some(position) = self.by_source[usize::from(cell.is_tag)].get(cell.name) {
            return Ok(Location::Existing(*position));
        }
        if cell.is_tag && self.is_time(cell.name) {
            return Err(DropReason::ReservedName(Excerpt::of(cell.name)));
        }

        for name in cell.candidates() {
            let position = match self.by_name.get(&name) {
                Some(Some(position)) if cell.is_tag && self.columns[*position].is_for_field => {
                    continue;
                }
                Some(Some(position)) if self.columns[*position].source.is_none() => *position,
                Some(_) => continue,
                None if check_name("column", &name).is_ok() => return Ok(Location::Missing(name)),
                None => return Err(DropReason::NameTooLong(Excerpt::of(&name))),
            };

            // A column of another type than `string` cannot have been created for a tag.
            let column = &mut self.columns[position];
            if cell.value.value(column.kind).is_some() {
                column.source = Some(cell.source());
                self.by_source[usize::from(cell.is_tag)].insert(cell.name.to_owned(), position);
                return Ok(Location::Existing(position));
            } else if !cell.is_tag || column.is_essential {
                return Err(cell.type_conflict(column.kind));
            }
        }
        Err(DropReason::AmbiguousName(Excerpt::of(cell.name)))
    }

    /// Appends the columns that a point lacks, or none of them if the point must be dropped.
    pub(super) fn extend_for(
        &mut self,
        point: &Point<'_>,
        max_columns: usize,
    ) -> Result<(), DropReason> {
        self.check_fields(point)?;
        let before = self.columns.len();
        let outcome = Cell::all_of(point).try_for_each(|cell| self.add(cell, max_columns));

        if outcome.is_err() {
            for column in self.columns.drain(before..) {
                self.by_name.remove(&column.name);
                if let Some(source) = column.source {
                    self.by_source[usize::from(source.is_tag)].remove(&source.name);
                }
            }
        }
        outcome
    }

    /// Plans a column for a cell that has none. Fails if the cell does not fit the one that it has.
    fn add(&mut self, cell: Cell<'_>, max_columns: usize) -> Result<(), DropReason> {
        match self.search(cell)? {
            Location::Existing(position) => {
                let kind = self.columns[position].kind;
                let fits = kind == cell.column_type() || cell.value.value(kind).is_some();
                if fits { Ok(()) } else { Err(cell.type_conflict(kind)) }
            }
            Location::Missing(name) if self.columns.len() >= max_columns => {
                Err(DropReason::TooManyColumns(Excerpt::of(&name)))
            }
            Location::Missing(name) => {
                self.push(MappedColumn {
                    name,
                    kind: cell.column_type(),
                    source: Some(cell.source()),
                    is_essential: false,
                    is_for_field: false,
                });
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use stela_types::schema::Column;

    use super::super::line::Lines;
    use super::*;

    /// Returns the names of all columns after some lines, if the table has the given columns without sources.
    fn columns_after(existing: &[(&str, ColumnType)], body: &str) -> String {
        let column = |(name, kind): &(&str, ColumnType)| Column {
            name: (*name).into(),
            kind: *kind,
            not_null: false,
        };
        let table =
            Table { columns: existing.iter().map(column).collect(), ..Table::new("m", 1, 1) };
        let mut map = ColumnMap::new(&table, &[]);

        let mut lines = Lines::new(body.as_bytes());
        let mut point = Point::default();
        while lines.next_into(&mut point).is_some() {
            let _ = map.extend_for(&point, 4);
        }
        map.columns.into_iter().map(|column| column.name).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn each_source_gets_its_own_column() {
        for (body, expected) in [
            ("m,a=x a=1", "a a_field"),
            ("m a=\"x\"\nm,a=x v=1", "a a_tag v"),
            ("m,a=x a=1,a_field=2", "a a_field a_field_field"),
            (r"m a_b=1,a\ b=1,a/b=1", "a_b a_b_field a_b_field2"),
            ("m v=1,v=2,time=1,_series=1,_nanos=1", "v time_field _series_field _nanos_field"),
        ] {
            assert_eq!(columns_after(&[], body), expected);
        }
    }

    #[test]
    fn column_without_a_source_keeps_its_values() {
        assert_eq!(columns_after(&[("a", ColumnType::Varchar)], "m a=1\nm,a=x a=1"), "a a_field");
        assert_eq!(columns_after(&[("a", ColumnType::Double)], "m,a=x a=1"), "a a_tag");
    }

    #[test]
    fn dropped_line_adds_no_column() {
        let body = "m v=1\nm w=1,v=1i\nm,time=x w=1\nm time=1\nm a=1,b=1,c=1,d=1\nm w=1i";
        assert_eq!(columns_after(&[], body), "v w");
    }
}
