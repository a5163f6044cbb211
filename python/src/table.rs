//! An open table.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyList, PyString, PyType};
use stela_client::{
    ColumnType, CountRows, QueryText, ReadFrom, Refusal, TableHandle, Ttl, WatchRows, WatchToken,
    WriteError,
};
use tokio::sync::mpsc;

use super::fields::{FieldCache, dict, dicts, result_fields, type_name};
use super::rows::{MAX_BUFFERED_BATCHES, Rows, forward_rows, forward_watch};
use super::run::run;
use super::scan::{Scan, ScanSource};
use super::selection::{Selection, SelectionArgs, Time, restrict};
use super::threads::process_runtime;
use super::time::{Rounding, parse_unit};
use super::value::{InputColumn, InputRow, ReadRow, Value, key};
use super::{
    ConnectionState, column_type, none, object, request_error, row_or_write_error, write_error,
};

const MAX_CONCURRENT_SCANS: usize = 16;
const MAX_CONCURRENT_GETS: usize = 256;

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

    /// Returns the table, or fails if the connection is closed or belongs to another process.
    fn checked_handle(&self) -> PyResult<Arc<TableHandle>> {
        self.state.check_usable()?;
        Ok(self.table.clone())
    }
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
        if selection.at.is_some() && (selection.end.is_some() || selection.until.is_some()) {
            return Err(PyValueError::new_err("give either at, or end or until"));
        }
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

    /// Returns the rows of a key as a list of dicts.
    fn scan<'py>(
        &self,
        py: Python<'py>,
        which: SelectionArgs<'py>,
        limit: Option<usize>,
        oldest_first: bool,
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

        run(py, blocking, scan, move |py, rows| dicts(py, &field_cache.current(py), &rows))
    }

    /// Returns a columnar scan of the given keys, or of the whole table.
    fn scan_columns<'py>(
        &self,
        py: Python<'py>,
        which: SelectionArgs<'py>,
        keys: Option<Vec<Bound<'py, PyAny>>>,
        columns: Option<Vec<String>>,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let source = self.scan_source(which, keys)?;
        let state = self.state.clone();
        let prepare = async move {
            Scan::prepare(source.await?, columns, state).await.map_err(request_error)
        };
        run(py, blocking, prepare, object)
    }

    /// Returns a frame with the rows of the given keys, or of the whole table.
    fn read_frame<'py>(
        &self,
        py: Python<'py>,
        which: SelectionArgs<'py>,
        keys: Option<Vec<Bound<'py, PyAny>>>,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let source = self.scan_source(which, keys)?;
        let read = async move { source.await?.read_all().await.map_err(request_error) };
        run(py, blocking, read, object)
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

    /// Returns the names of the indexes in which expired rows may remain.
    fn delete<'py>(
        &self,
        py: Python<'py>,
        which: SelectionArgs<'py>,
        expired: bool,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let selection = which.selection()?;
        let table = self.checked_handle()?;

        let delete = async move {
            let selection = selection.resolve(&table).await.map_err(not_sent)?;
            let index = selection.index.clone();
            let delete = restrict!(table.delete(selection.key), selection);
            let delete = if expired { delete.including_expired() } else { delete };
            delete.await.map_err(write_error)?;
            Ok(if expired { Vec::new() } else { table.indexes_with_more_history(index.as_deref()) })
        };
        run(py, blocking, delete, object)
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
        Ok(Rows::new(receiver, self.field_cache.clone()))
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

    fn set_options<'py>(
        &self,
        py: Python<'py>,
        options: Vec<(String, String)>,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let table = self.checked_handle()?;
        let set = async move {
            let options: Vec<(&str, &str)> =
                options.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
            table.set_options(&options).await.map_err(request_error)
        };
        run(py, blocking, set, none)
    }

    fn set_ttl<'py>(
        &self,
        py: Python<'py>,
        limits: (u64, u64),
        index: Option<String>,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let table = self.checked_handle()?;
        let (minutes, rows) = limits;
        let ttl = Ttl::either(minutes, rows);
        let set = async move { table.set_ttl(ttl, index.as_deref()).await.map_err(request_error) };
        run(py, blocking, set, none)
    }

    /// Returns an iterator over all rows, or over the newest row of each key.
    fn rows(&self, py: Python<'_>, newest: bool, condition: Option<String>) -> PyResult<Rows> {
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
        Ok(Rows::new(receiver, self.field_cache.clone()))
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
            let forward = async {
                let mut request =
                    condition.into_iter().fold(table.watch::<ReadRow>(), WatchRows::filter);
                for key in keys {
                    request = request.key(key);
                }
                if let Some(index) = &index {
                    request = request.index(index);
                }
                if let Some(after) = after {
                    request = request.after(after);
                }

                let watch = match request.await {
                    Ok(watch) => watch,
                    Err(error) => {
                        let _ = started_tx.send(Err(error));
                        return;
                    }
                };
                let _ = started_tx.send(Ok(watch.token().to_string()));
                forward_watch(watch, &sender).await;
            };

            // Even a watch without new rows must end when the application drops its iterator.
            tokio::select! {
                () = sender.closed() => {}
                () = forward => {}
            }
        });

        // The call returns only once the watch has started, so that it sees the caller's next write.
        let started = async move {
            let closed = |_| Err(Refusal::from(stela_client::Code::RpcFailed));
            started.await.unwrap_or_else(closed).map_err(request_error)
        };
        run(py, blocking, started, move |py, token| {
            let rows = Rows::new(receiver, field_cache);
            Ok((rows, token).into_pyobject(py)?.into_any().unbind())
        })
    }
}

impl Table {
    /// Converts the arguments of a columnar scan. The returned future looks up the unit of the bounds.
    fn scan_source(
        &self,
        which: SelectionArgs<'_>,
        keys: Option<Vec<Bound<'_, PyAny>>>,
    ) -> PyResult<BoxFuture<'static, PyResult<ScanSource>>> {
        let selection = which.selection()?;
        let table = self.checked_handle()?;
        let keys =
            keys.map(|keys| keys.iter().map(key).collect::<PyResult<Vec<_>>>()).transpose()?;
        let replicas = self.replicas;

        Ok(Box::pin(async move {
            let unit = selection.unit(&table, keys.as_deref().unwrap_or_default()).await;
            let selection = selection.in_unit(unit.map_err(request_error)?);
            Ok(ScanSource { table, keys, selection, replicas })
        }))
    }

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
            let rounded = count_rounded_rows(&table, &rows);
            convert_instants(&table, &mut rows, &is_checked).await?;
            let attempt = async || {
                let mut request = table.put_all(&rows);
                if if_absent {
                    request = request.if_absent();
                }
                if let Some(once) = &once {
                    request = request.once(once);
                }
                Box::pin(request.with_report()).await
            };

            let column_count = table.schema().columns.len();
            let mut outcome = attempt().await;
            // A column may have been added since the table was opened.
            let is_refused = matches!(outcome, Err(WriteError::Refused(_)));
            if is_refused && table.schema().columns.len() > column_count {
                outcome = attempt().await;
            }
            Ok((outcome, rows, rounded))
        };

        run(py, blocking, put, move |py, (outcome, rows, rounded)| match outcome {
            Ok(report) => {
                let counts = report
                    .counts
                    .map(|counts| (counts.added, counts.replaced, counts.skipped, counts.expired));
                let class = PUT_RESULT.import(py, "stela._results", "PutResult")?;
                Ok(class.call1((rows.len(), counts, rounded))?.unbind())
            }
            Err(e) => Err(row_or_write_error(py, e, |i| {
                rows.get(i)?.to_python(py, &field_cache.current(py)).ok()
            })),
        })
    }
}

/// The class `PutResult`.
static PUT_RESULT: PyOnceLock<Py<PyType>> = PyOnceLock::new();

/// Returns the number of rows with a time that has digits that its column lacks.
fn count_rounded_rows(table: &TableHandle, rows: &[InputRow]) -> usize {
    let schema = table.schema();
    let mut units = Vec::new();
    for (_, index) in schema.live_indexes() {
        if let Some(name) = &index.ts
            && let Some(position) = schema.column(name)
            && let Some(unit) = schema.with_declared_unit(index.clone()).time_unit
        {
            units.push((name.as_str(), position, unit));
        }
    }
    rows.iter().filter(|row| row.has_rounded_time(&units)).count()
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
