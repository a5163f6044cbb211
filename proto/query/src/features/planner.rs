//! Builds a [`FeaturePlan`]: checks a definition against its tables, and groups its windows by key.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use stela_types::code::Refusal;
use stela_types::schema::{Column, ColumnType, Table, TimeUnit};

use super::plan::{FeaturePlan, Lookup, Source, Step, Window};
use super::{FeatureDefinition, LookupDefinition, WindowDefinition};
use crate::function::Accumulator;
use crate::parse::column_number;
use crate::query::MAX_AGGREGATES;
use crate::time_buckets::{BucketLength, parse_length};
use crate::{Condition, Function, MAX_EXACT_VALUES, QueryText, RowFilter, invalid_parameter};

/// The limit for `rows` in a window.
const MAX_WINDOW_ROWS: u32 = 100_000;
/// The limit for the fields of a result.
const MAX_FIELDS: usize = 4096;
/// The number of values that all percentiles and distinct counts of one pass keep before they resort to estimates.
const MAX_EXACT_VALUES_PER_PASS: usize = 1_000_000;

impl FeaturePlan {
    /// Checks a definition. `table` returns each of [its tables](FeatureDefinition::tables).
    ///
    /// # Errors
    /// The definition does not match the tables, or exceeds a limit. The message names the window or the lookup, and
    /// its field.
    pub fn new(
        definition: &FeatureDefinition,
        table: impl Fn(&str) -> Result<Arc<Table>, Refusal>,
    ) -> Result<Self, Refusal> {
        let main = table(&definition.table)?;
        let mut plan = Self::without_steps(definition, &main)?;

        let named = |kind: &str, name: &str, error: Refusal| {
            Refusal::new(error.code, format!("{kind} '{name}': {}", error.text))
        };
        for window in &definition.windows {
            let table = table(window.table.as_ref().unwrap_or(&definition.table))?;
            plan.add_window(window, &table)
                .map_err(|error| named("window", &window.name, error))?;
        }
        for lookup in &definition.lookups {
            let table = table(&lookup.table)?;
            plan.add_lookup(lookup, &table)
                .map_err(|error| named("lookup", &lookup.name, error))?;
        }

        // The budget of a pass can be divided only once all of its windows are known.
        for (_, step) in &mut plan.steps {
            if let Step::Windows(windows) = step {
                share_exact_values(windows);
            }
        }

        plan.check_unique_outputs()?;
        Ok(plan)
    }

    /// Creates a plan that has only the main table's columns and the entity's time as its input.
    fn without_steps(definition: &FeatureDefinition, main: &Table) -> Result<Self, Refusal> {
        let without_indexes = Table { indexes: Vec::new(), ..Table::new(&definition.table, 1, 1) };
        let mut plan = Self {
            input: Table {
                columns: main.columns.iter().map(nullable).collect(),
                ..without_indexes.clone()
            },
            output: without_indexes,
            steps: Vec::new(),
            time: Default::default(),
            event_columns: definition.current_event.then_some(main.columns.len()),
            event_time: None,
            time_units: main
                .live_indexes()
                .filter_map(|(_, index)| main.column(index.ts.as_ref()?).zip(index.time_unit))
                .collect(),
        };

        plan.time = plan.add_time_field(main, definition.time.as_deref())?;

        // If the entity's time is a separate field, the event's time is in the time column of the first index.
        let (time_position, _) = plan.time;
        plan.event_time = if time_position < main.columns.len() {
            Some(plan.time)
        } else {
            first_index_time_column(main)
        };
        Ok(plan)
    }

    /// Rejects a result in which two fields have the same name.
    fn check_unique_outputs(&self) -> Result<(), Refusal> {
        let mut names = BTreeSet::new();
        if let Some(Column { name, .. }) =
            self.output.columns.iter().find(|column| !names.insert(&column.name))
        {
            return Err(invalid_parameter(format!(
                "the result would have the field {name} twice: rename a window or a lookup"
            )));
        }
        Ok(())
    }

    /// Adds the entity's time to the input, unless it is a column of the main table. Returns its position and unit.
    fn add_time_field(
        &mut self,
        main: &Table,
        name: Option<&str>,
    ) -> Result<(usize, TimeUnit), Refusal> {
        let first_index_time =
            main.live_indexes().next().and_then(|(_, index)| index.ts.as_deref());
        let name = name.or(first_index_time).unwrap_or("time");
        let position = self.add_input(name, ColumnType::Timestamp);
        if !matches!(self.input.columns[position].kind, ColumnType::Timestamp | ColumnType::BigInt)
        {
            return Err(invalid_parameter(format!(
                "column {name} cannot hold an entity's time: set 'time' to another name"
            )));
        }

        let mut indexes =
            main.live_indexes().filter(|(_, index)| index.ts.as_deref() == Some(name));
        let unit = indexes.find_map(|(_, index)| index.time_unit).unwrap_or_default();
        Ok((position, unit))
    }

    /// Returns the position of an input field, which is added with this type if it is new.
    fn add_input(&mut self, name: &str, kind: ColumnType) -> usize {
        self.input.column(name).unwrap_or_else(|| {
            self.input.columns.push(Column { name: name.to_owned(), kind, not_null: false });
            self.input.columns.len() - 1
        })
    }

    /// Adds result fields with a prefix. Returns the position of the first.
    fn add_outputs<'a>(
        &mut self,
        prefix: &str,
        columns: impl Iterator<Item = &'a Column>,
    ) -> Result<usize, Refusal> {
        stela_types::schema::check_name("feature", prefix)
            .map_err(|error| invalid_parameter(format!("'name': {error}")))?;

        let first = self.output.columns.len();
        self.output.columns.extend(columns.take(MAX_FIELDS + 1).map(|column| Column {
            name: format!("{prefix}_{}", column.name),
            ..nullable(column)
        }));
        if self.output.columns.len() > MAX_FIELDS {
            return Err(invalid_parameter(format!(
                "a result must have at most {MAX_FIELDS} fields"
            )));
        }
        Ok(first)
    }

    /// Resolves the index that a window or a lookup reads, and adds the fields of its key to the input.
    fn source(
        &mut self,
        table: &Arc<Table>,
        index_name: Option<&str>,
        key: Option<&[String]>,
    ) -> Result<Source, Refusal> {
        if !table.has_schema() {
            return Err(invalid_parameter(format!("'table': table {} has no columns", table.name)));
        }

        let indexes = || table.live_indexes().map(|(_, index)| index);
        let index = indexes()
            .find(|index| index_name.is_none_or(|name| name == index.name))
            .ok_or_else(|| {
                let names: Vec<&str> = indexes().map(|index| index.name.as_str()).collect();
                invalid_parameter(format!(
                    "'index': table {} has no index '{}': it has {}",
                    table.name,
                    index_name.unwrap_or_default(),
                    names.join(", ")
                ))
            })?;

        // By default, the entity's key fields are named like the columns of the index.
        let fields = key.unwrap_or(&index.columns);
        if fields.len() != index.columns.len() {
            return Err(invalid_parameter(format!(
                "'key' must name one field for each of {}",
                index.columns.join(", ")
            )));
        }

        let mut key_positions = Vec::with_capacity(fields.len());
        for (field, column_name) in fields.iter().zip(&index.columns) {
            let column = column_number(column_name, &table.columns)?;
            key_positions.push(self.add_input(field, table.columns[column].kind));
        }

        Ok(Source {
            table: table.clone(),
            index: index.name.clone(),
            unit: index.time_unit.unwrap_or_default(),
            key: key_positions,
        })
    }

    fn add_window(&mut self, window: &WindowDefinition, table: &Arc<Table>) -> Result<(), Refusal> {
        if window.range.is_none() && window.rows.is_none() {
            return Err(invalid_parameter(
                "give a 'range' such as \"1h\", a number of 'rows', or both",
            ));
        }
        if let Some(rows) = window.rows.filter(|rows| !(1..=MAX_WINDOW_ROWS).contains(rows)) {
            return Err(invalid_parameter(format!(
                "'rows' must be from 1 to {MAX_WINDOW_ROWS}, not {rows}"
            )));
        }

        let source = self.source(table, window.index.as_deref(), window.key.as_deref())?;

        // One aggregate too many is enough for the query to be rejected.
        let aggregates = window.aggregates.iter().take(MAX_AGGREGATES + 1);
        let aggregates = aggregates
            .map(|text| parse_aggregate(text))
            .collect::<Result<_, _>>()
            .map_err(in_field("aggregates"))?;

        // The aggregates are first checked without the filter, so that an error names the right field.
        let mut text = QueryText { aggregates, ..QueryText::default() };
        let mut query = text.to_query(&table.columns, None).map_err(in_field("aggregates"))?;
        if let Some(filter) = &window.filter {
            text.conditions.push(filter.clone());
            query = text.to_query(&table.columns, None).map_err(in_field("where"))?;
        }
        let query = query.in_unit(source.unit);

        let includes_event = self.event_columns.is_some() && table.name == self.input.name;
        if includes_event {
            self.check_event_time(&source)?;
        }

        let first_field = self.add_outputs(&window.name, query.result_columns.iter())?;
        let range =
            window.range.as_deref().map(parse_range).transpose().map_err(in_field("range"))?;
        let window = Window {
            name: window.name.clone(),
            first_field,
            range,
            rows: window.rows,
            includes_event,
            includes_current_time: window.include_current_time.unwrap_or(!includes_event),
            query,
        };

        // Windows over the same key share one pass.
        let shared = self.steps.iter_mut().find(|(other, _)| *other == source);
        match shared {
            Some((_, Step::Windows(windows))) => windows.push(window),
            _ => self.steps.push((source, Step::Windows(vec![window]))),
        }
        Ok(())
    }

    /// Rejects an index in which the event would have another time. Once it is stored, it would count twice.
    fn check_event_time(&self, source: &Source) -> Result<(), Refusal> {
        let event_time = self.event_time.map(|(position, _)| &self.input.columns[position].name);
        match source.definition_in(&source.table).and_then(|index| index.ts.as_ref()) {
            Some(index_time) if Some(index_time) != event_time => Err(invalid_parameter(format!(
                "index {} is ordered by {index_time}, which is not the time of the current event: use a separate definition with \"time\": \"{index_time}\"",
                source.index
            ))),
            _ => Ok(()),
        }
    }

    fn add_lookup(&mut self, lookup: &LookupDefinition, table: &Arc<Table>) -> Result<(), Refusal> {
        let source = self.source(table, lookup.index.as_deref(), lookup.key.as_deref())?;
        let reads_events = self.event_columns.is_some() && table.name == self.input.name;
        if lookup.latest && lookup.range.is_some() {
            return Err(invalid_parameter(
                "'latest' ignores the entity's time, from which 'range' counts: remove one of them",
            ));
        }
        if lookup.latest && reads_events {
            return Err(invalid_parameter(
                "'latest' on the table of the current event would put later events into a training set: remove it",
            ));
        }

        let parse =
            |text: &String| RowFilter::new(Condition::parse(text, &table.columns)?, table.clone());
        let parsed_filter =
            lookup.filter.as_ref().map(parse).transpose().map_err(in_field("where"))?;
        let columns = lookup
            .columns
            .iter()
            .map(|name| column_number(name, &table.columns))
            .collect::<Result<Vec<_>, _>>()
            .map_err(in_field("columns"))?;
        if columns.is_empty() {
            return Err(invalid_parameter("'columns' must name at least one column"));
        }

        let first = self
            .add_outputs(&lookup.name, columns.iter().map(|position| &table.columns[*position]))?;
        let range =
            lookup.range.as_deref().map(parse_range).transpose().map_err(in_field("range"))?;
        let lookup = Lookup {
            name: lookup.name.clone(),
            range,
            is_latest: lookup.latest,
            filter: lookup.filter.clone(),
            parsed_filter,
            reads_events,
            fields: (first..).zip(columns).collect(),
        };
        self.steps.push((source, Step::Lookup(lookup)));
        Ok(())
    }
}

/// Returns the position and the unit of the time column of a table's first index, if it has one.
fn first_index_time_column(table: &Table) -> Option<(usize, TimeUnit)> {
    let (_, index) = table.live_indexes().next()?;
    let name = index.ts.as_ref()?;
    let position = table.column(name)?;
    Some((position, index.time_unit.unwrap_or_default()))
}

/// Divides the exact values of a pass among its percentiles and distinct counts. Sketches cannot slide, so only exact
/// results are the same in a training set.
fn share_exact_values(windows: &mut [Window]) {
    let sketches = windows
        .iter()
        .flat_map(|window| &window.query.aggregates)
        .map(|aggregate| aggregate.function.definition().accumulator)
        .filter(|kind| matches!(kind, Accumulator::Distinct | Accumulator::Quantile { .. }))
        .count();

    for window in windows {
        window.query.max_exact_values =
            (MAX_EXACT_VALUES_PER_PASS / sketches.max(1)).max(MAX_EXACT_VALUES);
    }
}

/// Returns a function that prefixes an error with the field of the definition that caused it.
fn in_field(field: &'static str) -> impl Fn(Refusal) -> Refusal {
    move |error| Refusal::new(error.code, format!("'{field}': {}", error.text))
}

fn nullable(column: &Column) -> Column {
    Column { not_null: false, ..column.clone() }
}

/// Parses a call such as `sum(amount)` or `count(*)`.
fn parse_aggregate(text: &str) -> Result<(Function, Option<String>), Refusal> {
    let (name, column) =
        text.trim().strip_suffix(')').and_then(|call| call.split_once('(')).ok_or_else(|| {
            invalid_parameter(format!(
                "'{text}' is not an aggregate such as sum(amount) or count(*)"
            ))
        })?;

    let function = Function::named(&name.trim().to_ascii_lowercase()).ok_or_else(|| {
        invalid_parameter(format!(
            "unknown aggregate function '{name}'; supported: {}",
            QueryText::describe_functions()
        ))
    })?;
    match column.trim() {
        "*" => Ok((function, None)),
        column => Ok((function, Some(column.to_owned()))),
    }
}

/// Parses a fixed length of time, in which a day has 24 hours.
fn parse_range(text: &str) -> Result<Duration, Refusal> {
    let length = parse_length(text).filter(|length| !matches!(length, BucketLength::Months(_)));
    length.map(|length| Duration::from_millis(length.nominal_ms())).ok_or_else(|| {
        invalid_parameter(format!(
            "'{text}' is not a fixed length of time such as 500ms, 30s, 15m, 1h, 30d or 1w"
        ))
    })
}
