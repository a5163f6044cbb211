//! Fetches partial aggregates from the tablets.

use std::fmt;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, RecordBatch};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, SchemaRef};
use datafusion::common::{Result, ScalarValue};
use datafusion::execution::memory_pool::MemoryReservation;
use futures::future::{self, BoxFuture};
use stela_client::metering::{MemoryBudget, metered};
use stela_client::{Code, Refusal, TableHandle};
use stela_query::QueryText;
use stela_types::row::Value;

use super::buckets::Buckets;
use crate::error::SqlError;
use crate::scan::Selection;

/// The errors that a scan avoids: too many groups or too little memory, a partial sum that overflows, times that are
/// not in ms although their index declares no unit, and tablets that cannot aggregate yet.
const FALLBACK_CODES: [Code; 3] = [Code::TooLarge, Code::InvalidParameter, Code::LevelTooLow];

/// An aggregate query for the tablets.
pub(super) struct PartialQuery {
    pub(super) table: Arc<TableHandle>,
    pub(super) selection: Selection,
    pub(super) text: QueryText,
    pub(super) buckets: Option<Buckets>,
    /// The group columns, the partial aggregates and, if there are buckets, the time column.
    pub(super) schema: SchemaRef,
}

impl PartialQuery {
    /// Returns all partial aggregates, or `None` if the rows must be scanned instead. `memory` grows to cover them.
    pub(super) async fn fetch(&self, memory: &MemoryReservation) -> Result<Option<RecordBatch>> {
        let budget = Arc::new(PoolBudget(memory.new_empty()));
        let rows = match metered(budget.clone(), Box::pin(self.fetch_rows())).await {
            Ok(rows) if rows.is_empty() => {
                return Ok(Some(RecordBatch::new_empty(Arc::clone(&self.schema))));
            }
            Ok(rows) => rows,
            Err(refusal) if FALLBACK_CODES.contains(&refusal.code) => return Ok(None),
            Err(refusal) => return Err(SqlError::from(refusal).into()),
        };

        let mut columns = Vec::new();
        for position in 0..self.text.by.len() + self.text.aggregates.len() {
            let values = rows.iter().map(|(_, values)| &values[position]);
            columns.push(to_array(values, self.schema.field(position).data_type())?);
        }
        if let Some(buckets) = &self.buckets {
            let starts_ms: Vec<u64> = rows.iter().map(|(start, _)| *start).collect();
            let Some(times) = buckets.verified_starts(&starts_ms) else { return Ok(None) };
            columns.push(times);
        }

        // The budget holds the client's peak usage, which has covered the conversion.
        drop((rows, budget));
        let batch = RecordBatch::try_new(Arc::clone(&self.schema), columns)?;
        Ok(memory.try_grow(batch.get_array_memory_size()).is_ok().then_some(batch))
    }

    async fn fetch_rows(&self) -> Result<Vec<(u64, Vec<Value>)>, Refusal> {
        let mut request = match &self.selection.keys {
            Some(keys) => self.table.aggregate_keys::<()>(keys),
            None => self.table.aggregate_all(),
        };
        request = request.index(self.selection.index.as_str()).with_query(self.text.clone());

        if let Some(start) = self.selection.start {
            request = request.start(start);
        }
        if let Some(end) = self.selection.end {
            request = request.end(end);
        }
        Ok(request.values().await?.take())
    }
}

/// Formats the query for `EXPLAIN`.
impl fmt::Debug for PartialQuery {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "table={}, {}, by=[{}]",
            self.table.name(),
            self.selection,
            self.text.by.join(", ")
        )?;
        if let Some(length) = &self.text.every {
            write!(formatter, ", every={length}")?;
        }

        let fields =
            self.schema.fields().iter().skip(self.text.by.len()).take(self.text.aggregates.len());
        let names: Vec<&str> = fields.map(|field| field.name().as_str()).collect();
        write!(formatter, ", aggregates=[{}]", names.join(", "))
    }
}

/// Charges the client's replies and merged groups to the statement's memory pool.
struct PoolBudget(MemoryReservation);

impl MemoryBudget for PoolBudget {
    fn grow_to(&self, total: usize) -> BoxFuture<'_, Result<(), Refusal>> {
        let outcome = self.0.try_grow(total.saturating_sub(self.0.size()));
        Box::pin(future::ready(outcome.map_err(|_| Refusal::from(Code::TooLarge))))
    }
}

/// Converts at least one value to an array.
fn to_array<'a>(values: impl Iterator<Item = &'a Value>, data_type: &DataType) -> Result<ArrayRef> {
    let null = match data_type {
        DataType::Timestamp(..) => ScalarValue::Int64(None),
        _ => ScalarValue::try_from(data_type)?,
    };
    let scalars = values.map(|value| match value {
        Value::Null => null.clone(),
        Value::Bool(flag) => ScalarValue::from(*flag),
        Value::SmallInt(number) => ScalarValue::from(*number),
        Value::Int(number) => ScalarValue::from(*number),
        Value::BigInt(number) | Value::Timestamp(number) => ScalarValue::from(*number),
        Value::Float(number) => ScalarValue::from(*number),
        Value::Double(number) => ScalarValue::from(*number),
        Value::Varchar(text) => ScalarValue::Utf8(Some(text.clone())),
        Value::Date(days) => ScalarValue::Date32(Some(*days)),
    });
    Ok(cast(&ScalarValue::iter_to_array(scalars)?, data_type)?)
}
