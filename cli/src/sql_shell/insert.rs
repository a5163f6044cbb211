//! `INSERT [[OR] IGNORE] INTO table [(column, ...)] VALUES (value, ...), ...`

use std::collections::HashSet;

use anyhow::{Result, bail, ensure};
use serde_json::Value;
use stela_client::{TableHandle, WriteError};
use stela_types::code::Refusal;
use stela_types::schema::limits;

use super::literal;
use super::tokens::Cursor;
use crate::print::Answer;

/// The rows of an `INSERT`.
#[derive(Debug, PartialEq)]
pub(super) struct Insertion {
    /// An object for each row if the statement names its columns, and otherwise an array.
    rows: Vec<Value>,
    skips_existing: bool,
}

impl Insertion {
    /// Parses what follows the name of the table.
    pub(super) fn parse(cursor: &mut Cursor<'_>, skips_existing: bool) -> Result<Self> {
        let columns = if cursor.symbol('(') { Some(column_list(cursor)?) } else { None };
        if !cursor.keywords("values") {
            return Err(cursor.error("VALUES"));
        }

        let mut rows = Vec::new();
        while rows.is_empty() || cursor.symbol(',') {
            cursor.expect('(')?;
            let values = cursor.list(')', literal::parse)?;
            rows.push(match &columns {
                None => Value::Array(values),
                Some(columns) if columns.len() == values.len() => {
                    Value::Object(columns.iter().cloned().zip(values).collect())
                }
                Some(columns) => bail!(
                    "row {} has {} values for {} columns",
                    rows.len() + 1,
                    values.len(),
                    columns.len()
                ),
            });
        }
        Ok(Self { rows, skips_existing })
    }

    /// Stores the rows. If one of them is invalid, none is stored.
    pub(super) async fn execute(&self, table: &TableHandle) -> Result<Answer, Refusal> {
        let put = table.put_all(&self.rows);
        let put = if self.skips_existing { put.if_absent() } else { put };
        let report = put.with_report().await.map_err(WriteError::refusal)?;

        let total = self.rows.len();
        let counts = report.counts.unwrap_or_default();
        let mut answer = Answer::done("SUCCEED");
        for (count, outcome) in [
            (counts.expired, "are too old for the TTL, and cannot be read"),
            (counts.replaced, "have replaced a row with the same key and time"),
        ] {
            if count > 0 {
                answer = answer.because(format!("{count} of {total} rows {outcome}"));
            }
        }
        Ok(answer)
    }
}

fn column_list(cursor: &mut Cursor<'_>) -> Result<Vec<String>> {
    let columns = cursor.list(')', |cursor| cursor.text("a column"))?;

    // Every row gets a copy of the names.
    let are_short = columns.iter().all(|column| column.len() <= limits::NAME);
    ensure!(are_short, "the name of a column has at most {} bytes", limits::NAME);

    let mut seen = HashSet::new();
    if let Some(repeated) = columns.iter().find(|column| !seen.insert(*column)) {
        bail!("duplicate column of {repeated}");
    }
    Ok(columns)
}
