//! An open table.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex as StdMutex, PoisonError};
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PyString};
use stela_client::{
    ColumnType, CountRows, QueryText, ReadFrom, Refusal, TableHandle, Ttl, Watch, WatchRows,
    WatchToken, WriteError,
};
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;

use super::run::run;
use super::selection::{Selection, SelectionArgs, Time, restrict};
use super::threads::process_runtime;
use super::time::{Rounding, parse_unit};
use super::value::{FieldKind, Fields, InputColumn, InputRow, ReadRow, Value, key};
use super::{
    ConnectionState, column_type, none, object, request_error, row_or_write_error, write_error,
};

/// The maximum number of rows that an iterator receives at a time.
const BATCH_ROWS: usize = 1000;
const MAX_CONCURRENT_SCANS: usize = 16;
const MAX_CONCURRENT_GETS: usize = 256;
const MAX_BUFFERED_BATCHES: usize = 2;
/// After this time without a row, a watch reports that its token has moved past rows that its filter skipped.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the values of a row in field order. Columns added after the row was read are `None`. The last field may be
/// the row's time, which is not a column.
fn values<'a>(fields: &Fields, row: &'a ReadRow) -> impl Iterator<Item = Option<&'a Value>> {
    let added_columns = fields.len().saturating_sub(row.0.len());
    let has_row_time = fields.last().is_some_and(|(_, kind)| *kind == FieldKind::RowTime);
    let (columns, time) =
        row.0.split_at(row.0.len() - usize::from(has_row_time && !row.0.is_empty()));
    let missing = std::iter::repeat_n(None, added_columns);
    columns.iter().map(Some).chain(missing).chain(time.iter().map(Some))
}

/// A cache of a table's fields, which is rebuilt when a column is added.
struct FieldCache {
    table: Arc<TableHandle>,
    cached: StdMutex<Fields>,
}

impl FieldCache {
    fn new(py: Python<'_>, table: Arc<TableHandle>) -> Arc<Self> {
        let cached = StdMutex::new(Self::read(py, &table));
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
    fn current(&self, py: Python<'_>) -> Fields {
        let mut fields = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if fields.len() != self.table.fields().len() {
            *fields = Self::read(py, &self.table);
        }
        fields.clone()
    }
}

/// Returns the fields of an aggregate result with these columns.
fn result_fields<'a>(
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

/// An open table.
#[pyclass(frozen)]
pub(crate) struct Table {
    table: Arc<TableHandle>,
    field_cache: Arc<FieldCache>,
    state: Arc<ConnectionState>,
    /// The replicas that may serve reads by key and aggregate queries.
    replicas: ReadFrom,
    /// Whether the stored times were checked before an instant was written to a column without a declared unit.
    is_unit_checked: Arc<AtomicBool>,
}

impl Table {
    pub(crate) fn new(
        py: Python<'_>,
        table: Arc<TableHandle>,
        state: Arc<ConnectionState>,
        replicas: ReadFrom,
    ) -> Self {
        let field_cache = FieldCache::new(py, Arc::clone(&table));
        Self { table, field_cache, state, replicas, is_unit_checked: Arc::default() }
    }

    fn checked_handle(&self) -> PyResult<Arc<TableHandle>> {
        self.state.check_usable()?;
        Ok(self.table.clone())
    }
}

fn dict<'py>(py: Python<'py>, fields: &Fields, row: &ReadRow) -> PyResult<Bound<'py, PyDict>> {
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

/// Returns a dict with one list per field, with times in ms and dates as strings, from which Arrow builds its columns.
fn columns(py: Python<'_>, fields: &Fields, rows: &[ReadRow]) -> PyResult<Py<PyAny>> {
    let columns: Vec<_> = fields.iter().map(|_| PyList::empty(py)).collect();
    for row in rows {
        for ((list, (_, kind)), value) in columns.iter().zip(fields.iter()).zip(values(fields, row))
        {
            let kind = if *kind == FieldKind::Bytes { FieldKind::Bytes } else { FieldKind::Plain };
            list.append(value.map(|value| value.to_python(py, kind)).transpose()?)?;
        }
    }

    let lists = PyDict::new(py);
    for ((name, _), list) in fields.iter().zip(columns) {
        lists.set_item(name, list)?;
    }
    Ok(lists.into_any().unbind())
}

#[pymethods]
impl Table {
    #[getter]
    fn name(&self) -> &str {
        self.table.name()
    }

    #[getter]
    fn db(&self) -> &str {
        self.table.db()
    }

    /// The name and the type of each field of a row, in order.
    #[getter]
    fn fields(&self, py: Python<'_>) -> Vec<(Py<PyString>, String)> {
        let schema = self.table.schema();
        let kind = |name: &str| match schema.column(name).map(|i| schema.columns[i].kind) {
            Some(kind) => type_name(kind),
            None if name == "time" => "timestamp".to_owned(),
            None => "bytes".to_owned(),
        };

        let fields = self.field_cache.current(py);
        let names = self.table.fields();
        fields.iter().zip(names).map(|((name, _), text)| (name.clone_ref(py), kind(text))).collect()
    }

    /// Stores rows and returns their number.
    fn put<'py>(
        &self,
        py: Python<'py>,
        rows: &Bound<'py, PyAny>,
        if_absent: bool,
        once: Option<String>,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let rows = InputRow::all_from_python(rows)?;
        self.put_rows(py, rows, if_absent, once, blocking)
    }

    /// Stores rows that are given as columns. A column with a unit holds points in time.
    fn put_columns<'py>(
        &self,
        py: Python<'py>,
        names: Vec<String>,
        columns: Vec<InputColumn<'py>>,
        if_absent: bool,
        once: Option<String>,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.put_rows(py, InputRow::from_columns(py, &names, &columns)?, if_absent, once, blocking)
    }

    fn put_if_newest<'py>(
        &self,
        py: Python<'py>,
        expected: Option<Bound<'py, PyAny>>,
        row: &Bound<'py, PyAny>,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let mut expected = expected.map(|row| InputRow::from_python(&row)).transpose()?;
        let mut row = InputRow::from_python(row)?;
        let table = self.checked_handle()?;
        let is_checked = self.is_unit_checked.clone();

        let put = async move {
            convert_instants(&table, expected.as_mut_slice(), &is_checked).await?;
            convert_instants(&table, std::slice::from_mut(&mut row), &is_checked).await?;
            table.put_if_newest(expected.as_ref(), &row).await.map_err(write_error)
        };
        run(py, blocking, put, object)
    }

    /// Returns the newest row of a key, or the row at a given time.
    fn get<'py>(
        &self,
        py: Python<'py>,
        which: SelectionArgs<'py>,
        at: Option<Bound<'py, PyAny>>,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let selection = which.selection()?;
        let table = self.checked_handle()?;
        let field_cache = self.field_cache.clone();
        let selection = Selection { at: Time::from_python(at)?, ..selection };
        let replicas = self.replicas;

        let get = async move {
            let selection = selection.resolve(&table).await.map_err(request_error)?;
            let mut get = table.get::<ReadRow>(selection.key).read_from(replicas);
            if let Some(index) = &selection.index {
                get = get.index(index);
            }
            if let Some(end) = selection.end {
                get = get.end(end);
            }
            if let Some(until) = selection.until {
                get = get.until(until);
            }
            if let Some(time) = selection.at {
                get = get.at(time);
            }
            get.await.map_err(request_error)
        };

        run(py, blocking, get, move |py, row| match row {
            Some(row) => Ok(dict(py, &field_cache.current(py), &row)?.into_any().unbind()),
            None => Ok(py.None()),
        })
    }

    fn get_all<'py>(
        &self,
        py: Python<'py>,
        keys: &Bound<'py, PyAny>,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let keys = keys.try_iter()?.map(|item| key(&item?)).collect::<PyResult<Vec<_>>>()?;
        let table = self.checked_handle()?;
        let field_cache = self.field_cache.clone();
        let replicas = self.replicas;

        let get = async move {
            let get = |key| table.get::<ReadRow>(key).read_from(replicas).into_future();
            let rows = stream::iter(keys.into_iter().map(get)).buffered(MAX_CONCURRENT_GETS);
            rows.try_collect::<Vec<_>>().await.map_err(request_error)
        };

        run(py, blocking, get, move |py, rows| {
            let list = PyList::empty(py);
            let fields = field_cache.current(py);
            for row in rows {
                match row {
                    Some(row) => list.append(dict(py, &fields, &row)?)?,
                    None => list.append(py.None())?,
                }
            }
            Ok(list.into_any().unbind())
        })
    }

    /// Returns the rows of a key as a list of dicts, or with `as_columns` as a dict of lists.
    fn scan<'py>(
        &self,
        py: Python<'py>,
        which: SelectionArgs<'py>,
        limit: Option<usize>,
        oldest_first: bool,
        as_columns: bool,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let selection = which.selection()?;
        let table = self.checked_handle()?;
        let field_cache = self.field_cache.clone();
        let replicas = self.replicas;

        let scan = async move {
            let selection = selection.resolve(&table).await.map_err(request_error)?;
            selection.scan(&table, replicas, limit, oldest_first).await.map_err(request_error)
        };

        run(py, blocking, scan, move |py, rows| {
            let fields = field_cache.current(py);
            if as_columns { columns(py, &fields, &rows) } else { dicts(py, &fields, &rows) }
        })
    }

    /// Aggregates the rows of the given keys, or of the whole table. Returns the result rows and the types of their
    /// fields.
    fn aggregate<'py>(
        &self,
        py: Python<'py>,
        which: SelectionArgs<'py>,
        keys: Option<Vec<Bound<'py, PyAny>>>,
        words: Vec<(String, String)>,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let selection = which.selection()?;
        let table = self.checked_handle()?;
        let keys =
            keys.map(|keys| keys.iter().map(key).collect::<PyResult<Vec<_>>>()).transpose()?;
        let mut text = QueryText::default();
        for (word, value) in &words {
            text.set(word, value).map_err(request_error)?;
        }
        let replicas = self.replicas;

        let execute = async move {
            let unit = selection
                .unit(&table, keys.as_deref().unwrap_or_default())
                .await
                .map_err(request_error)?;
            let selection = selection.in_unit(unit);
            let query = match keys {
                Some(keys) => table.aggregate_keys::<ReadRow>(keys),
                None => table.aggregate_all(),
            };
            let query = restrict!(query, selection).read_from(replicas);
            query.with_query(text).with_columns().await.map_err(request_error)
        };

        run(py, blocking, execute, |py, (table, rows)| {
            let columns = table.columns.iter().map(|column| (&*column.name, column.kind));
            let fields = columns.clone().chain([("time", ColumnType::Timestamp)]);
            let types: Vec<_> = fields.map(|(name, kind)| (name, type_name(kind))).collect();
            let rows = dicts(py, &result_fields(py, columns), &rows)?;
            Ok((rows, types).into_pyobject(py)?.into_any().unbind())
        })
    }

    fn count<'py>(
        &self,
        py: Python<'py>,
        which: SelectionArgs<'py>,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let selection = which.selection()?;
        let table = self.checked_handle()?;
        let replicas = self.replicas;

        let count = async move {
            let selection = selection.resolve(&table).await.map_err(request_error)?;
            let count = restrict!(table.count(selection.key), selection).read_from(replicas);
            let count = selection.condition.into_iter().fold(count, CountRows::filter);
            count.await.map_err(request_error)
        };
        run(py, blocking, count, object)
    }

    fn delete<'py>(
        &self,
        py: Python<'py>,
        which: SelectionArgs<'py>,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let selection = which.selection()?;
        let table = self.checked_handle()?;

        let delete = async move {
            let selection = selection.resolve(&table).await.map_err(not_sent)?;
            restrict!(table.delete(selection.key), selection).await.map(drop).map_err(write_error)
        };
        run(py, blocking, delete, none)
    }

    /// Returns a list of rows for each of several keys.
    fn scan_all<'py>(
        &self,
        py: Python<'py>,
        whiches: Vec<SelectionArgs<'py>>,
        limit: Option<usize>,
        oldest_first: bool,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let selections =
            whiches.into_iter().map(SelectionArgs::selection).collect::<PyResult<Vec<_>>>()?;
        let table = self.checked_handle()?;
        let field_cache = self.field_cache.clone();
        let replicas = self.replicas;

        let scan = async move {
            let scans = selections
                .into_iter()
                .map(|selection| {
                    async {
                        let selection = selection.resolve(&table).await?;
                        selection.scan(&table, replicas, limit, oldest_first).await
                    }
                    .boxed()
                })
                .collect::<Vec<_>>();
            stream::iter(scans)
                .buffered(MAX_CONCURRENT_SCANS)
                .try_collect::<Vec<_>>()
                .await
                .map_err(request_error)
        };

        run(py, blocking, scan, move |py, rows_by_key| {
            let list = PyList::empty(py);
            let fields = field_cache.current(py);
            for rows in &rows_by_key {
                list.append(dicts(py, &fields, rows)?)?;
            }
            Ok(list.into_any().unbind())
        })
    }

    /// Returns an iterator over the rows of a key.
    fn stream(
        &self,
        py: Python<'_>,
        which: SelectionArgs<'_>,
        limit: Option<usize>,
        oldest_first: bool,
    ) -> PyResult<Rows> {
        let selection = which.selection()?;
        let table = self.checked_handle()?;
        let (sender, receiver) = mpsc::channel(MAX_BUFFERED_BATCHES);
        let replicas = self.replicas;

        process_runtime(py)?.spawn(async move {
            match selection.resolve(&table).await {
                Ok(selection) => {
                    let scan = selection.scan(&table, replicas, limit, oldest_first);
                    forward_rows(scan.stream(), sender).await
                }
                Err(refusal) => forward_rows(stream::iter([Err(refusal)]).boxed(), sender).await,
            }
        });
        Ok(Rows::new(receiver, self.field_cache.clone(), false))
    }

    fn add_column<'py>(
        &self,
        py: Python<'py>,
        name: String,
        kind: String,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let table = self.checked_handle()?;
        let kind = column_type(&name, &kind)?;
        let add = async move { table.add_column(&name, kind).await.map_err(request_error) };
        run(py, blocking, add, none)
    }

    fn add_index<'py>(
        &self,
        py: Python<'py>,
        name: String,
        columns: Vec<String>,
        time: Option<String>,
        time_unit: Option<&str>,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let table = self.checked_handle()?;
        let time_unit = parse_unit(time_unit)?;

        let add = async move {
            let columns: Vec<&str> = columns.iter().map(String::as_str).collect();
            table
                .add_index_in_unit(&name, &columns, time.as_deref(), time_unit)
                .await
                .map_err(request_error)
        };
        run(py, blocking, add, object)
    }

    fn drop_index<'py>(
        &self,
        py: Python<'py>,
        name: String,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let table = self.checked_handle()?;
        run(py, blocking, async move { table.drop_index(&name).await.map_err(request_error) }, none)
    }

    fn staleness<'py>(&self, py: Python<'py>, blocking: bool) -> PyResult<Bound<'py, PyAny>> {
        let table = self.checked_handle()?;
        let seconds = async move {
            Ok(table.staleness().await.map_err(request_error)?.map(|age| age.as_secs_f64()))
        };
        run(py, blocking, seconds, object)
    }

    fn set_ttl<'py>(
        &self,
        py: Python<'py>,
        limits: (u64, u64),
        index: Option<String>,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let table = self.checked_handle()?;
        let ttl = Ttl::either(limits.0, limits.1);
        let set = async move { table.set_ttl(ttl, index.as_deref()).await.map_err(request_error) };
        run(py, blocking, set, none)
    }

    /// Returns an iterator over all rows, or over the newest row of each key.
    fn rows(
        &self,
        py: Python<'_>,
        newest: bool,
        condition: Option<String>,
        as_columns: bool,
    ) -> PyResult<Rows> {
        let table = self.checked_handle()?;
        let (sender, receiver) = mpsc::channel(MAX_BUFFERED_BATCHES);

        process_runtime(py)?.spawn(async move {
            let rows = match (newest, condition) {
                (true, None) => table.newest::<ReadRow>(),
                (true, Some(condition)) => table.newest_where(condition),
                (false, None) => table.rows(),
                (false, Some(condition)) => table.rows_where(condition),
            };
            forward_rows(rows, sender).await;
        });
        Ok(Rows::new(receiver, self.field_cache.clone(), as_columns))
    }

    /// Returns an iterator over new rows.
    fn watch<'py>(
        &self,
        py: Python<'py>,
        keys: Vec<Bound<'py, PyAny>>,
        index: Option<String>,
        after: Option<String>,
        condition: Option<String>,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let keys = keys.iter().map(key).collect::<PyResult<Vec<_>>>()?;
        let after =
            after.map(|token| token.parse::<WatchToken>()).transpose().map_err(request_error)?;
        let table = self.checked_handle()?;
        let field_cache = self.field_cache.clone();

        let (sender, receiver) = mpsc::channel(MAX_BUFFERED_BATCHES);
        let (started_tx, started) = tokio::sync::oneshot::channel();
        process_runtime(py)?.spawn(async move {
            let watch = async {
                let mut watch =
                    condition.into_iter().fold(table.watch::<ReadRow>(), WatchRows::filter);
                for key in keys {
                    watch = watch.key(key);
                }
                if let Some(index) = &index {
                    watch = watch.index(index);
                }
                if let Some(after) = after {
                    watch = watch.after(after);
                }

                let watch = match watch.await {
                    Ok(watch) => watch,
                    Err(e) => return drop(started_tx.send(Err(e))),
                };
                let _ = started_tx.send(Ok(watch.token().to_string()));
                forward_watch(watch, &sender).await;
            };

            // Even a watch without new rows must end when the application drops its iterator.
            tokio::select! {
                () = sender.closed() => {}
                () = watch => {}
            }
        });

        // The call returns only once the watch has started, so that it sees the caller's next write.
        let started = async move {
            let closed = |_| Err(Refusal::from(stela_client::Code::RpcFailed));
            started.await.unwrap_or_else(closed).map_err(request_error)
        };
        run(py, blocking, started, move |py, token| {
            let rows = Rows::new(receiver, field_cache, false);
            Ok((rows, token).into_pyobject(py)?.into_any().unbind())
        })
    }
}

impl Table {
    fn put_rows<'py>(
        &self,
        py: Python<'py>,
        mut rows: Vec<InputRow>,
        if_absent: bool,
        once: Option<String>,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let table = self.checked_handle()?;
        let field_cache = self.field_cache.clone();
        let is_checked = self.is_unit_checked.clone();

        let put = async move {
            convert_instants(&table, &mut rows, &is_checked).await?;
            let put = async || {
                let mut put = table.put_all(&rows);
                if if_absent {
                    put = put.if_absent();
                }
                if let Some(once) = &once {
                    put = put.once(once);
                }
                put.await
            };

            let column_count = table.schema().columns.len();
            let mut outcome = put().await;
            // A column may have been added since the table was opened.
            let is_refused = matches!(outcome, Err(WriteError::Refused(_)));
            if is_refused && table.schema().columns.len() > column_count {
                outcome = put().await;
            }
            Ok((outcome, rows))
        };

        run(py, blocking, put, move |py, (outcome, rows)| match outcome {
            Ok(_) => object(py, rows.len()),
            Err(e) => Err(row_or_write_error(py, e, |i| {
                rows.get(i)?.to_python(py, &field_cache.current(py)).ok()
            })),
        })
    }
}

/// Converts the error of a write that failed before it was sent.
fn not_sent(refusal: Refusal) -> PyErr {
    write_error(WriteError::Refused(refusal))
}

/// Converts the instants in the time columns of rows to the units of these columns.
async fn convert_instants(
    table: &TableHandle,
    rows: &mut [InputRow],
    is_checked: &AtomicBool,
) -> PyResult<()> {
    let schema = table.schema();
    let mut has_checked = false;
    for (_, index) in schema.live_indexes() {
        let index = schema.with_declared_unit(index.clone());
        let Some(name) = &index.ts else { continue };
        let Some(position) = schema.column(name) else { continue };

        let mut has_instant = false;
        for value in rows.iter_mut().filter_map(|row| row.value_mut(name, position)) {
            let Value::Instant(instant) = *value else { continue };
            has_instant = true;
            if let Some(unit) = index.time_unit {
                *value = Value::Int(instant.in_unit(unit, Rounding::Down));
            }
        }

        // Without a declared unit, an instant is written in ms, which the stored times must not contradict.
        if has_instant && schema.has_unknown_unit(&index) && !is_checked.load(Ordering::Relaxed) {
            table.time_unit(Some(&index.name), &[]).await.map_err(not_sent)?;
            has_checked = true;
        }
    }

    is_checked.fetch_or(has_checked, Ordering::Relaxed);
    Ok(())
}

/// Sends rows to an iterator until the application drops it.
async fn forward_rows(rows: BoxStream<'_, Result<ReadRow, Refusal>>, sender: mpsc::Sender<Batch>) {
    let mut batches = rows.ready_chunks(BATCH_ROWS);
    while let Some(batch) = batches.next().await {
        let batch = batch.into_iter().map(|row| Ok((Some(row?), None))).collect();
        if sender.send(batch).await.is_err() {
            return;
        }
    }
}

/// Sends the rows and the progress of a watch to an iterator, until either of them ends.
async fn forward_watch(watch: Watch<'_, ReadRow>, sender: &mpsc::Sender<Batch>) {
    let mut batches = watch.ready_chunks(BATCH_ROWS);
    let mut last_error = None;
    let mut reported_token = batches.get_ref().token().clone();

    loop {
        let Ok(batch) = timeout(PROGRESS_INTERVAL, batches.next()).await else {
            // Skip progress reports while the application is not reading, so that the watch keeps up with the log.
            let token = batches.get_ref().token();
            if *token != reported_token && sender.capacity() == MAX_BUFFERED_BATCHES {
                let _ = sender.try_send(vec![Ok((None, Some(token.to_string())))]);
                reported_token = token.clone();
            }
            continue;
        };
        let Some(batch) = batch else { break };

        let mut rows = Vec::with_capacity(batch.len());
        for result in batch {
            match result {
                Ok(event) => rows.push(Ok((Some(event.row), Some(event.token.to_string())))),
                // The error either ends the stream or is retryable, as when a partition has no leader.
                // Report it only if the stream ends.
                Err(error) => last_error = Some(error),
            }
        }
        if sender.send(rows).await.is_err() {
            return;
        }
    }

    // Sending fails if the application has dropped the iterator, in which case it does not need the error.
    let _ = sender.send(last_error.into_iter().map(Err).collect()).await;
}

/// Rows, each with the token of a watch after it. A token without a row reports the progress of a quiet watch.
type Batch = Vec<Result<(Option<ReadRow>, Option<String>), Refusal>>;

/// Receives batches of rows. Waiting and taking are separate steps, so that no batch is lost if the application cancels
/// the wait.
struct BatchReceiver {
    batches: Mutex<mpsc::Receiver<Batch>>,
    next: StdMutex<Option<Batch>>,
}

impl BatchReceiver {
    fn new(batches: mpsc::Receiver<Batch>) -> Arc<Self> {
        Arc::new(Self { batches: Mutex::new(batches), next: StdMutex::default() })
    }

    fn next(&self) -> std::sync::MutexGuard<'_, Option<Batch>> {
        self.next.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until a batch is available. Returns `false` at the end of the stream.
    async fn wait(&self) -> bool {
        let mut batches = self.batches.lock().await;
        if self.next().is_none() {
            let Some(batch) = batches.recv().await else { return false };
            *self.next() = Some(batch);
        }
        true
    }
}

/// An iterator over batches of rows.
#[pyclass(frozen)]
pub(crate) struct Rows {
    receiver: Arc<BatchReceiver>,
    field_cache: Arc<FieldCache>,
    as_columns: bool,
}

impl Rows {
    fn new(batches: mpsc::Receiver<Batch>, field_cache: Arc<FieldCache>, as_columns: bool) -> Self {
        Self { receiver: BatchReceiver::new(batches), field_cache, as_columns }
    }
}

#[pymethods]
impl Rows {
    /// Waits for the next rows. Returns `False` if there are no more.
    fn wait<'py>(&self, py: Python<'py>, blocking: bool) -> PyResult<Bound<'py, PyAny>> {
        let receiver = self.receiver.clone();
        run(py, blocking, async move { Ok(receiver.wait().await) }, object)
    }

    /// Returns the rows that `wait` received: a list of `(row, token)` pairs, or a dict of columns.
    fn take(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let batch = self.receiver.next().take().unwrap_or_default();
        let fields = self.field_cache.current(py);
        if self.as_columns {
            let rows = batch
                .into_iter()
                .filter_map(|row| row.map(|(row, _)| row).transpose())
                .collect::<Result<Vec<_>, _>>();
            return columns(py, &fields, &rows.map_err(request_error)?);
        }

        let list = PyList::empty(py);
        for row in batch {
            match row {
                Ok((row, token)) => {
                    list.append((row.map(|row| dict(py, &fields, &row)).transpose()?, token))?
                }
                // Return the error in place of a row, so that the rows before it are not lost.
                Err(e) => list.append((py.None(), request_error(e).into_value(py)))?,
            }
        }
        Ok(list.into_any().unbind())
    }
}
