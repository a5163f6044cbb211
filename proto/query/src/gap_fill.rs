//! Replaces the nulls in a result with the previous value, an interpolated one, or a constant.

use stela_types::code::Refusal;
use stela_types::row::{Field, Value};
use stela_types::schema::{Column, ColumnType};

use super::group::{GroupKey, values_bytes};
use super::memory::{MAX_QUERY_BYTES, check_memory};
use super::parse::parse_literal;
use super::{Function, Query, invalid_parameter};

/// The start time and the values of a result row.
type Row = (u64, Vec<Value>);

/// The rule by which the null aggregates of a result are replaced.
#[derive(Clone, PartialEq, Debug)]
pub struct GapFill {
    /// The number of leading values that form a row's group.
    group_columns: usize,
    fields: Vec<FieldRule>,
    /// The results before the range, ordered by group and then by time.
    earlier: Vec<Row>,
}

/// The rule for one field of an aggregate.
#[derive(Clone, PartialEq, Debug)]
struct FieldRule {
    kind: ColumnType,
    method: Method,
    /// The number of earlier fields of the same aggregate, such as 1 for `top2`. The fields are filled together, and
    /// only if the first is null, so that they stay in order.
    rank: usize,
}

#[derive(Clone, PartialEq, Debug)]
enum Method {
    Previous,
    Linear,
    Constant(Value),
}

impl Method {
    /// Parses the method for one result column of a function.
    fn parse(text: &str, function: Function, column: &Column) -> Result<Self, Refusal> {
        // A count is never null, so the constant need not be an integer.
        if matches!(function, Function::Count | Function::Distinct) && text.parse::<f64>().is_ok() {
            return Ok(Self::Previous);
        }

        match text {
            "previous" => Ok(Self::Previous),
            "linear" => Ok(Self::Linear),
            _ => parse_constant(text, column).map(Self::Constant).map_err(|error| {
                invalid_parameter(format!(
                    "fill must be true, false, previous, linear or a constant: {}",
                    error.text
                ))
            }),
        }
    }
}

impl FieldRule {
    /// Fills one field in the rows of one group, and counts the new values in `added_bytes`. `earlier` has the
    /// group's results before the range.
    fn fill(
        &self,
        field: usize,
        rows: &mut [Row],
        earlier: &[Row],
        added_bytes: &mut usize,
    ) -> Result<(), Refusal> {
        // The samples are chosen first, so that a filled gap never becomes the source for another.
        let is_sample = |(_, values): &Row| values[field - self.rank] != Value::Null;
        let sample_rows: Vec<usize> = (0..rows.len()).filter(|i| is_sample(&rows[*i])).collect();
        let before_range = earlier
            .iter()
            .rfind(|row| is_sample(row))
            .map(|(time, values)| (*time, &values[field]));

        for i in 0..rows.len() {
            let Err(next) = sample_rows.binary_search(&i) else { continue };
            let sample = |row: &usize| (rows[*row].0, &rows[*row].1[field]);
            let before = sample_rows[..next].last().map(sample).or(before_range);
            let after = sample_rows.get(next).map(sample);

            let value = match &self.method {
                Method::Previous => before.map(|(_, value)| value.clone()),
                Method::Linear => before
                    .zip(after)
                    .and_then(|ends| interpolate(ends.into(), rows[i].0, self.kind)),
                Method::Constant(value) => Some(value.clone()),
            };
            rows[i].1[field] = value.unwrap_or(Value::Null);

            *added_bytes += values_bytes(&rows[i].1[field..=field]) - size_of::<Value>();
            check_memory(*added_bytes)?;
        }
        Ok(())
    }
}

impl GapFill {
    /// Parses `previous`, `linear`, or a constant that every aggregate field of the query can hold.
    pub(crate) fn parse(text: &str, query: &Query) -> Result<Self, Refusal> {
        let group_columns = query.group_by.len();
        let functions = query.aggregates.iter().flat_map(|aggregate| {
            (0..aggregate.function.field_names().len()).map(|rank| (aggregate.function, rank))
        });

        let mut fields = Vec::new();
        for (column, (function, rank)) in
            query.result_columns[group_columns..].iter().zip(functions)
        {
            let method = Method::parse(text, function, column)?;
            fields.push(FieldRule { kind: column.kind, method, rank });
        }
        Ok(Self { group_columns, fields, earlier: Vec::new() })
    }

    /// Also fills the first gaps of each group, from these results before the range.
    #[must_use]
    pub fn after(self, earlier: Vec<Row>) -> Self {
        Self { earlier, ..self }
    }

    /// Returns the most bytes that [`apply`](Self::apply) adds to these rows.
    #[must_use]
    pub fn max_added_bytes(&self, rows: &[Row]) -> usize {
        let string_bytes =
            |value: &Value| values_bytes(std::slice::from_ref(value)) - size_of::<Value>();
        let longest = |(number, rule): (usize, &FieldRule)| match &rule.method {
            Method::Constant(value) => string_bytes(value),
            Method::Previous if rule.kind == ColumnType::Varchar => {
                let values = rows
                    .iter()
                    .chain(&self.earlier)
                    .map(|(_, values)| &values[self.group_columns + number]);
                values.map(string_bytes).max().unwrap_or(0)
            }
            Method::Previous | Method::Linear => 0,
        };

        let per_row: usize = self.fields.iter().enumerate().map(longest).sum();
        per_row.saturating_mul(rows.len()).min(MAX_QUERY_BYTES)
    }

    /// Fills rows that are ordered by group and then by time. Returns the size of the added values in bytes.
    ///
    /// # Errors
    /// The added values exceed the memory limit.
    pub fn apply(&self, rows: &mut [Row]) -> Result<usize, Refusal> {
        let group = |(_, values): &Row| GroupKey(values[..self.group_columns].to_vec());
        let mut added_bytes = 0;
        for rows in rows.chunk_by_mut(|a, b| group(a) == group(b)) {
            let own_group = group(&rows[0]);
            let earlier =
                &self.earlier[self.earlier.partition_point(|row| group(row) < own_group)..];
            let earlier = &earlier[..earlier.partition_point(|row| group(row) == own_group)];

            // The first field of an aggregate is filled last, because it marks the gaps.
            for (number, rule) in self.fields.iter().enumerate().rev() {
                rule.fill(self.group_columns + number, rows, earlier, &mut added_bytes)?;
            }
        }
        Ok(added_bytes)
    }
}

/// Parses a constant. An integer may be written like `0.0`, because one constant fills all fields.
fn parse_constant(text: &str, column: &Column) -> Result<Value, Refusal> {
    parse_literal(text.to_owned(), column).or_else(|error| match text.strip_suffix(".0") {
        Some(integer) => parse_literal(integer.to_owned(), column),
        None => Err(error),
    })
}

/// Returns the value at `time` on the line between two samples. Integers are rounded, and other types have no result.
fn interpolate(
    [(start, from), (end, to)]: [(u64, &Value); 2],
    time: u64,
    kind: ColumnType,
) -> Option<Value> {
    let share = (time - start) as f64 / (end - start) as f64;
    let field = match (from.into(), to.into()) {
        (Field::Real(from), Field::Real(to)) => Field::Real(from + (to - from) * share),
        (Field::Whole(from), Field::Whole(to)) => {
            let step = ((i128::from(to) - i128::from(from)) as f64 * share).round() as i128;
            Field::Whole(i64::try_from(i128::from(from) + step).ok()?)
        }
        _ => return None,
    };
    field.value(kind)
}
