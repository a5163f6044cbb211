//! `DELETE FROM table WHERE key = value [AND ...] [AND time > value ...]`
//!
//! **Invariant**: a statement deletes only if one index can apply every one of its conditions.

use std::ops::RangeInclusive;

use anyhow::{Result, bail};
use bytes::Bytes;
use serde_json::Value;
use stela_client::{GivenKey, TableHandle, WriteError};
use stela_types::code::{Code, Refusal};
use stela_types::schema::{ColumnType, Index, Table};

use super::literal;
use super::tokens::Cursor;
use crate::print::Answer;

/// The time of a row in an index that has no time column.
const REQUEST_TIME: &str = "time";

/// The conditions of a `DELETE`, all of which a row must satisfy.
#[derive(Debug, PartialEq)]
pub(super) struct Deletion(Vec<Condition>);

#[derive(Debug, PartialEq)]
struct Condition {
    column: String,
    operator: Operator,
    /// The constant, which is null only for `IS NULL`.
    value: Value,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Operator {
    Equal,
    Less,
    AtMost,
    Greater,
    AtLeast,
}

/// The rows of one key in one index.
struct Target<'a> {
    index: &'a Index,
    key: GivenKey,
    times: RangeInclusive<i128>,
}

impl Deletion {
    /// Parses what follows the name of the table.
    pub(super) fn parse(cursor: &mut Cursor<'_>) -> Result<Self> {
        if !cursor.keywords("where") {
            return Err(cursor.error("WHERE and the key of an index"));
        }

        let mut conditions = Vec::new();
        while conditions.is_empty() || cursor.keywords("and") {
            conditions.push(Condition::parse(cursor)?);
        }
        Ok(Self(conditions))
    }

    pub(super) async fn execute(&self, table: &TableHandle) -> Result<Answer, Refusal> {
        let definition = table.schema();
        let mut indexes = definition.live_indexes().map(|(_, index)| index);
        let target = indexes.find_map(|index| self.target(definition, index));
        let Target { index, key, times } = target.ok_or_else(|| no_index_error(definition))?;

        let bound = |time: &i128| u64::try_from(*time).ok().filter(|_| !times.is_empty());
        let (Some(oldest), Some(newest)) = (bound(times.start()), bound(times.end())) else {
            let text = "invalid ts condition: no time satisfies it";
            return Err(Refusal::new(Code::InvalidParameter, text));
        };

        let mut deletion = table.delete(key).index(&index.name);
        if oldest > 0 {
            deletion = deletion.start(oldest);
        }
        if newest < u64::MAX {
            deletion = deletion.until(newest);
        }
        deletion.await.map_err(WriteError::refusal)?;

        crate::ns::warn_of_remaining_rows(table, Some(&index.name));
        Ok(Answer::done("SUCCEED"))
    }

    /// Returns the rows of an index that satisfy the conditions, unless one of them is not about its key or time.
    fn target<'a>(&self, table: &Table, index: &'a Index) -> Option<Target<'a>> {
        let mut remaining: Vec<&Condition> = self.0.iter().collect();
        let mut key = Vec::new();
        for column in &index.columns {
            let position = remaining.iter().position(|condition| condition.column == *column)?;
            let kind = table.columns[table.column(column)?].kind;
            key.push(remaining.remove(position).key_part(kind)?);
        }

        let mut times = 0..=i128::from(u64::MAX);
        for condition in remaining {
            if Some(condition.column.as_str()) != time_column(table, index) {
                return None;
            }
            times = condition.restrict(&times)?;
        }
        (!key.is_empty()).then_some(Target { index, key: GivenKey::Columns(key), times })
    }
}

impl Condition {
    fn parse(cursor: &mut Cursor<'_>) -> Result<Self> {
        let column = cursor.text("a column")?;
        if cursor.keywords("is null") {
            return Ok(Self { column, operator: Operator::Equal, value: Value::Null });
        }

        let operator = if cursor.symbol('=') {
            Operator::Equal
        } else if cursor.symbol('<') {
            if cursor.symbol('=') { Operator::AtMost } else { Operator::Less }
        } else if cursor.symbol('>') {
            if cursor.symbol('=') { Operator::AtLeast } else { Operator::Greater }
        } else {
            return Err(cursor.error("=, <, <=, >, >= or IS NULL"));
        };

        let value = literal::parse(cursor)?;
        if value.is_null() {
            bail!("a comparison with NULL is never true: write IS NULL");
        }
        Ok(Self { column, operator, value })
    }

    /// Returns the value that the condition gives a key column, which is `Some(None)` for a null.
    #[allow(clippy::option_option)] // the inner type is that of `GivenKey::Columns`
    fn key_part(&self, kind: ColumnType) -> Option<Option<Bytes>> {
        let takes_string = matches!(kind, ColumnType::Varchar | ColumnType::Date);
        let part = match &self.value {
            Value::Null => None,
            Value::String(text) if takes_string => Some(text.clone()),
            Value::Bool(_) | Value::Number(_) if !takes_string => Some(self.value.to_string()),
            _ => return None,
        };
        (self.operator == Operator::Equal).then(|| part.map(Bytes::from))
    }

    /// Returns those of the times that satisfy the condition, if it compares with an integer.
    fn restrict(&self, times: &RangeInclusive<i128>) -> Option<RangeInclusive<i128>> {
        let time = i128::from(self.value.as_i64()?);
        let (oldest, newest) = match self.operator {
            Operator::Equal => (time, time),
            Operator::Less => (i128::MIN, time - 1),
            Operator::AtMost => (i128::MIN, time),
            Operator::Greater => (time + 1, i128::MAX),
            Operator::AtLeast => (time, i128::MAX),
        };
        Some(oldest.max(*times.start())..=newest.min(*times.end()))
    }
}

fn time_column<'a>(table: &Table, index: &'a Index) -> Option<&'a str> {
    index.ts.as_deref().or_else(|| table.column(REQUEST_TIME).is_none().then_some(REQUEST_TIME))
}

fn no_index_error(table: &Table) -> Refusal {
    let describe = |(_, index): (usize, &Index)| {
        let time = time_column(table, index).map(|time| format!(", TS={time}"));
        format!("KEY=({}){}", index.columns.join(", "), time.unwrap_or_default())
    };
    let indexes: Vec<String> = table.live_indexes().map(describe).collect();

    let text = if table.has_schema() {
        format!(
            "no index matches the conditions: set each key column with = to a value of its type, and compare only the time column, with integers; the indexes are {}",
            indexes.join(" and ")
        )
    } else {
        format!("table {} has no columns: use delete of --role=ns_client", table.name)
    };
    Refusal::new(Code::InvalidParameter, text)
}
