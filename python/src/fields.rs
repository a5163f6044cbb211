//! The fields of a table's rows, and the conversion of rows to dicts.

use std::sync::{Arc, Mutex, PoisonError};

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PyString};
use stela_client::{ColumnType, TableHandle};

use super::value::{FieldKind, Fields, ReadRow, Value};

/// Returns the values of a row in field order. Columns added after the row was read are `None`. The last field may be
/// the row's time, which is not a column.
fn values<'a>(fields: &Fields, row: &'a ReadRow) -> impl Iterator<Item = Option<&'a Value>> {
    let added_columns = fields.len().saturating_sub(row.0.len());
    let has_row_time = fields.last().is_some_and(|(_, kind)| *kind == FieldKind::RowTime);
    let column_count = if has_row_time { row.0.len().saturating_sub(1) } else { row.0.len() };
    let (columns, time) = row.0.split_at(column_count);
    let missing = std::iter::repeat_n(None, added_columns);
    columns.iter().map(Some).chain(missing).chain(time.iter().map(Some))
}

/// A cache of a table's fields, which is rebuilt when a column is added.
pub(crate) struct FieldCache {
    table: Arc<TableHandle>,
    cached: Mutex<Fields>,
}

impl FieldCache {
    pub(crate) fn new(py: Python<'_>, table: Arc<TableHandle>) -> Arc<Self> {
        let cached = Mutex::new(Self::read(py, &table));
        Arc::new(Self { table, cached })
    }

    fn read(py: Python<'_>, table: &TableHandle) -> Fields {
        let schema = table.schema();
        let kind = |name: &str| match schema.column(name).map(|i| schema.columns[i].kind) {
            Some(ColumnType::Timestamp) => FieldKind::Time,
            Some(ColumnType::Date) => FieldKind::Day,
            Some(_) => FieldKind::Plain,
            None if name == "time" => FieldKind::RowTime,
            None => FieldKind::Bytes,
        };
        let field = |name: &str| (PyString::new(py, name).unbind(), kind(name));
        Arc::new(table.fields().into_iter().map(field).collect())
    }

    /// Returns the current fields.
    pub(crate) fn current(&self, py: Python<'_>) -> Fields {
        let mut fields = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if fields.len() != self.table.fields().len() {
            *fields = Self::read(py, &self.table);
        }
        fields.clone()
    }
}

/// Returns the fields of an aggregate result with these columns.
pub(crate) fn result_fields<'a>(
    py: Python<'_>,
    columns: impl Iterator<Item = (&'a str, ColumnType)>,
) -> Fields {
    let time = (PyString::new(py, "time").unbind(), FieldKind::RowTime);
    Arc::new(column_fields(py, columns).chain([time]).collect())
}

/// Returns the field of each column.
pub(crate) fn column_fields<'a>(
    py: Python<'_>,
    columns: impl Iterator<Item = (&'a str, ColumnType)>,
) -> impl Iterator<Item = (Py<PyString>, FieldKind)> {
    let kind = |kind| match kind {
        ColumnType::Timestamp => FieldKind::Time,
        ColumnType::Date => FieldKind::Day,
        _ => FieldKind::Plain,
    };
    columns.map(move |(name, column_type)| (PyString::new(py, name).unbind(), kind(column_type)))
}

pub(crate) fn type_name(kind: ColumnType) -> String {
    if kind == ColumnType::Varchar { "string".to_owned() } else { kind.to_string().to_lowercase() }
}

pub(crate) fn dict<'py>(
    py: Python<'py>,
    fields: &Fields,
    row: &ReadRow,
) -> PyResult<Bound<'py, PyDict>> {
    let dict = PyDict::new(py);
    for ((name, kind), value) in fields.iter().zip(values(fields, row)) {
        dict.set_item(name, value.map(|value| value.to_python(py, *kind)).transpose()?)?;
    }
    Ok(dict)
}

pub(crate) fn dicts(py: Python<'_>, fields: &Fields, rows: &[ReadRow]) -> PyResult<Py<PyAny>> {
    let list = PyList::empty(py);
    for row in rows {
        list.append(dict(py, fields, row)?)?;
    }
    Ok(list.into_any().unbind())
}
