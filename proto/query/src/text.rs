//! The textual form of a query, whose parameters are shared by HTTP, Python and `ns_client`.

use stela_types::code::Refusal;
use stela_types::schema::Column;

use super::bind::bind_next;
use super::parse::column_number;
use super::window::WindowLength;
use super::{
    Aggregate, Condition, Function, GapFill, Lookback, Query, TimeBuckets, invalid_parameter,
};

/// The parameters that are not function names.
const OPTIONS: [&str; 11] = [
    "by",
    "every",
    "window",
    "zone",
    "where",
    "fill",
    "origin",
    "offset",
    "wall_clock",
    "param",
    "lookback",
];

/// An aggregate query as a user writes it, with column names and unparsed options.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct QueryText {
    /// The functions, each with its column. A column of `None` counts rows.
    pub aggregates: Vec<(Function, Option<String>)>,
    /// The columns to group by.
    pub by: Vec<String>,
    /// The length of a bucket.
    pub every: Option<String>,
    /// The length of a sliding window that ends with each bucket.
    pub window: Option<String>,
    /// The time zone of the calendar.
    pub zone: Option<String>,
    /// Predicates that a row must all satisfy.
    pub conditions: Vec<String>,
    /// Whether the result includes empty buckets.
    pub fill: bool,
    /// The replacement of null aggregates: `previous`, `linear` or a constant.
    pub fill_with: Option<String>,
    /// A time at which a bucket starts.
    pub origin: Option<String>,
    /// The length of time by which all buckets are moved.
    pub offset: Option<String>,
    /// Whether the buckets stay on the wall clock across a clock change. `origin` and `offset` imply this.
    pub wall_clock: bool,
    /// How far before the range previous values are searched: a length of time, or `true` for no limit. With it,
    /// `delta`, `increase` and `rate` also include the steps between buckets.
    pub lookback: Option<String>,
}

impl QueryText {
    /// Returns whether [`set`](Self::set) accepts this parameter name.
    #[must_use]
    pub fn accepts(name: &str) -> bool {
        OPTIONS.contains(&name) || Function::named(name).is_some()
    }

    /// Returns whether this parameter was added after version 0.3, so that a released application may use its name for
    /// something else.
    #[must_use]
    pub fn is_later_parameter(name: &str) -> bool {
        ["origin", "offset", "wall_clock", "param", "lookback"].contains(&name)
            || Function::named(name).is_some_and(Function::needs_level_4)
    }

    /// Lists the aggregate functions and the options of a query, for an error message.
    #[must_use]
    pub fn describe_parameters() -> String {
        format!("{}, and the options {}", Self::describe_functions(), OPTIONS.join(", "))
    }

    pub(crate) fn describe_functions() -> String {
        let functions: Vec<_> = Function::ALL.iter().map(ToString::to_string).collect();
        format!("{}, top3, bottom3, frequent3, lag1, percentiles such as p95", functions.join(", "))
    }

    /// Sets a parameter, such as `avg` to `celsius`, `every` to `1h`, or `count` to `true`.
    ///
    /// # Errors
    /// The parameter is unknown, has an invalid value, or may be given only once.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), Refusal> {
        let set_once = |option: &mut Option<String>| match option.replace(value.into()) {
            Some(_) => Err(invalid_parameter(format!("{name} is given twice"))),
            None => Ok(()),
        };

        match (name, value) {
            ("every", _) => set_once(&mut self.every)?,
            ("window", _) => set_once(&mut self.window)?,
            ("zone", _) => set_once(&mut self.zone)?,
            ("by", _) => self.by.push(value.into()),
            ("where", _) => self.conditions.push(value.into()),
            ("fill", "true" | "false") => self.fill = value == "true",
            ("fill", "null") => self.fill = true,
            ("fill", _) => {
                set_once(&mut self.fill_with)?;
                self.fill = true;
            }
            ("lookback", _) => set_once(&mut self.lookback)?,
            ("origin", _) => set_once(&mut self.origin)?,
            ("offset", _) => set_once(&mut self.offset)?,
            ("wall_clock", "true" | "false") => self.wall_clock = value == "true",
            ("wall_clock", _) => {
                return Err(invalid_parameter(format!(
                    "wall_clock={value} is neither true nor false"
                )));
            }
            // The guard does the work: it binds the value to the next `?` in the filters, if there is one.
            ("param", _) if bind_next(&mut self.conditions, value) => {}
            ("param", _) => {
                return Err(invalid_parameter(format!(
                    "param={value} has no ? in a filter before it"
                )));
            }
            ("count", "true") => self.aggregates.push((Function::Count, None)),
            _ => {
                let function =
                    Function::named(name).ok_or_else(|| unknown_parameter_error(name))?;
                self.aggregates.push((function, Some(value.into())));
            }
        }
        Ok(())
    }

    /// Builds the query for rows with these columns. Rows must also satisfy `extra_condition`.
    ///
    /// # Errors
    /// The query does not match the columns, or one of its options cannot be parsed.
    pub fn to_query(
        &self,
        columns: &[Column],
        extra_condition: Option<Condition>,
    ) -> Result<Query, Refusal> {
        let number = |name: &String| column_number(name, columns);
        let aggregates = self.aggregates.iter().map(|(function, column)| {
            Ok(Aggregate { function: *function, column: column.as_ref().map(number).transpose()? })
        });
        let aggregates = aggregates.collect::<Result<_, Refusal>>()?;
        let by = self.by.iter().map(number).collect::<Result<_, _>>()?;

        let every = self.time_buckets()?;
        self.window(&every)?;

        let condition =
            Condition::both(extra_condition, Condition::parse_all(&self.conditions, columns)?);
        let query = Query::new(columns, aggregates, by, every, condition)?;

        // Result fields need unique names, and `time` is taken by the start of the bucket.
        let mut fields = std::collections::BTreeSet::from(["time"]);
        for Column { name, .. } in &query.result_columns {
            if !fields.insert(name) {
                return Err(invalid_parameter(format!(
                    "the answer would have the field {name} twice"
                )));
            }
        }

        // These options apply only to the result, but an invalid one must fail before any row is read.
        self.lookback(&query)?;
        self.gap_fill(&query)?;
        Ok(query)
    }

    /// Parses the options that divide time into buckets.
    fn time_buckets(&self) -> Result<TimeBuckets, Refusal> {
        let mut every =
            self.every.as_deref().map(TimeBuckets::parse).transpose()?.unwrap_or_default();
        if let Some(zone) = &self.zone {
            every = every.zone(zone)?;
        }
        if self.wall_clock || self.origin.is_some() || self.offset.is_some() {
            every = every.on_wall_clock(self.origin.as_deref(), self.offset.as_deref())?;
        }
        Ok(every)
    }

    /// Returns the search for the values before the range of `query`, if it is requested.
    ///
    /// # Errors
    /// The length is invalid.
    pub fn lookback<'q>(&self, query: &'q Query) -> Result<Option<Lookback<'q>>, Refusal> {
        let text = self.lookback.as_deref().filter(|text| *text != "false");
        text.map(|text| Lookback::parse(text, self.fill_with.as_deref(), query)).transpose()
    }

    /// Returns the rule for the nulls in the result of `query`, if they are replaced.
    ///
    /// # Errors
    /// The rule is a constant that does not fit the type of an aggregate.
    pub fn gap_fill(&self, query: &Query) -> Result<Option<GapFill>, Refusal> {
        self.fill_with.as_deref().map(|text| GapFill::parse(text, query)).transpose()
    }

    pub(crate) fn window(&self, every: &TimeBuckets) -> Result<Option<WindowLength>, Refusal> {
        self.window.as_deref().map(|text| WindowLength::parse(text, every)).transpose()
    }
}

fn unknown_parameter_error(word: &str) -> Refusal {
    invalid_parameter(format!(
        "unknown aggregate function '{word}'; supported: {}",
        QueryText::describe_parameters()
    ))
}
