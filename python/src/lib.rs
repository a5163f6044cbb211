//! The native module of the Python package. Applications use the classes in `stela/__init__.py` and `stela/aio.py`,
//! which call into it. Each method has a `blocking` argument that selects between returning a result and an awaitable.

mod arrow;
mod features;
mod fields;
mod rows;
mod run;
mod scan;
mod selection;
mod stream;
mod table;
mod threads;
mod time;
mod value;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pyo3::IntoPyObjectExt as _;
use pyo3::exceptions::{PyException, PyRuntimeError};
use pyo3::prelude::*;
use pyo3::{PyErrArguments, PyTypeInfo, create_exception, pymodule};
use stela_client::secure::{Credentials, Security};
use stela_client::{
    Client, Code, ColumnType, ConnectError, NewTable, Options, ReadFrom, Refusal, Replace, Ttl,
    WriteError, retry_after,
};

use self::run::run;
use self::table::Table;

create_exception!(stela, Error, PyException, "A request failed. `code` is the numeric error code.");
create_exception!(
    stela,
    NotStoredError,
    Error,
    "A write failed, and none of its rows were stored."
);
create_exception!(
    stela,
    UnknownOutcomeError,
    Error,
    "A write failed, but some or all of its rows may have been stored."
);

create_exception!(
    stela,
    RowError,
    NotStoredError,
    "A row does not fit the table. `number` is its 1-based position in the call, and `row` has its values."
);
create_exception!(
    stela,
    QuotaExceededError,
    NotStoredError,
    "The database has reached its storage quota."
);
create_exception!(
    stela,
    RateLimitedError,
    NotStoredError,
    "The database exceeds its write rate quota. `retry_after` is the delay before a retry, in seconds."
);

/// Creates an exception of type `E` with a `code` attribute, and with `retry_after` if the error states a delay. Any
/// thread can call this, because the Python object is created only when it is raised.
fn exception_with_code<E: PyTypeInfo + 'static>(text: String, code: Code) -> PyErr {
    struct Arguments(fn(String) -> PyErr, Refusal);
    impl PyErrArguments for Arguments {
        fn arguments(self, py: Python<'_>) -> Py<PyAny> {
            let Self(create, error) = self;
            let delay = retry_after(&error);
            let exception = create(error.text).into_value(py);

            // Setting an attribute on an exception cannot fail.
            let _ = exception.setattr(py, "code", error.code as i32);
            if let Some(delay) = delay {
                let _ = exception.setattr(py, "retry_after", delay.as_secs_f64());
            }
            exception.into_any()
        }
    }

    PyErr::new::<E, _>(Arguments(PyErr::new::<E, String>, Refusal { code, text }))
}

fn request_error(refusal: Refusal) -> PyErr {
    exception_with_code::<Error>(refusal.text, refusal.code)
}

fn write_error(error: WriteError) -> PyErr {
    let is_unknown = matches!(error, WriteError::Unknown(_));
    let Refusal { code, text } = error.refusal();
    match code {
        _ if is_unknown => exception_with_code::<UnknownOutcomeError>(text, code),
        Code::QuotaExceeded => exception_with_code::<QuotaExceededError>(text, code),
        Code::RateLimited => exception_with_code::<RateLimitedError>(text, code),
        _ => exception_with_code::<NotStoredError>(text, code),
    }
}

/// Converts a write error, raising `RowError` if a row is invalid. `row` returns a row by its 0-based index.
fn row_or_write_error<'py>(
    py: Python<'py>,
    error: WriteError,
    row: impl FnOnce(usize) -> Option<Bound<'py, PyAny>>,
) -> PyErr {
    let codes = [Code::InvalidParameter, Code::PutFailed, Code::InvalidDimension, Code::TooLarge];
    let WriteError::Refused(Refusal { code, text }) = &error else { return write_error(error) };
    if !codes.contains(code) {
        return write_error(error);
    }

    let number = row_number(text).unwrap_or(1);
    let exception = exception_with_code::<RowError>(text.clone(), *code);
    let object = exception.value(py);
    // Setting an attribute on an exception cannot fail.
    let _ = object.setattr("number", number);
    let _ = object.setattr("row", row(number.saturating_sub(1)));
    exception
}

/// Parses the 1-based row number with which an error message starts if the write has several rows.
fn row_number(message: &str) -> Option<usize> {
    let rest = message.strip_prefix("row ")?;
    let (number, _) = rest.split_once(':')?;
    number.parse().ok()
}

fn column_type(name: &str, kind: &str) -> PyResult<ColumnType> {
    ColumnType::parse(kind).ok_or_else(|| {
        let supported = "bool, smallint, int, bigint, float, double, string, date, timestamp";
        pyo3::exceptions::PyValueError::new_err(format!(
            "column {name}: unknown type '{kind}'; supported types: {supported}"
        ))
    })
}

/// A client and its open or closed state.
#[pyclass(frozen)]
struct Connection {
    client: Client,
    state: Arc<ConnectionState>,
}

impl Connection {
    fn client(&self) -> PyResult<Client> {
        self.state.check_usable()?;
        Ok(self.client.clone())
    }
}

const FORKED_MESSAGE: &str = "this connection belongs to another process: connect after the fork";

/// The process that created a client, and whether the client has been closed. The client's tables share this state.
struct ConnectionState {
    owner_pid: u32,
    is_closed: AtomicBool,
}

impl ConnectionState {
    /// Fails if the client is closed or is used after a fork.
    fn check_usable(&self) -> PyResult<()> {
        if self.is_closed.load(Ordering::Relaxed) {
            return Err(PyRuntimeError::new_err("this connection is closed: connect again"));
        }
        self.check_process()
    }

    /// Fails if the client is used after a fork, which its threads do not survive.
    fn check_process(&self) -> PyResult<()> {
        if std::process::id() != self.owner_pid {
            return Err(PyRuntimeError::new_err(FORKED_MESSAGE));
        }
        Ok(())
    }
}

/// The user name, password and token, and the paths of the CA certificate, client certificate and private key.
type Login = [Option<String>; 6];

/// Returns the security settings for a login, or those of the process if the login is empty.
fn security_for(login: Login) -> PyResult<Security> {
    if login.iter().all(Option::is_none) {
        return Ok(Security::process_default());
    }

    let [user, password, token, tls_ca, tls_cert, tls_key] = login;
    let credentials = Credentials {
        tls_ca: tls_ca.map(Into::into),
        tls_cert: tls_cert.zip(tls_key).map(|(cert, key)| (cert.into(), key.into())),
        user: user.map(|user| (user, password.unwrap_or_default())),
        token,
        ..Credentials::default()
    };
    Security::new(&credentials).map_err(pyo3::exceptions::PyValueError::new_err)
}

/// Connects to a cluster.
#[pyfunction]
fn connect(
    py: Python<'_>,
    nameservers: Vec<String>,
    cluster: Option<String>,
    timeout: f64,
    credentials: Login,
    zone: Option<String>,
    blocking: bool,
) -> PyResult<Bound<'_, PyAny>> {
    let timeout = Duration::try_from_secs_f64(timeout)
        .map_err(|e| pyo3::exceptions::PyValueError::new_err(format!("timeout: {e}")))?;
    let options = Options { cluster, timeout, ..Options::new(nameservers) };
    let security = security_for(credentials)?;

    let connect = async move {
        let client = Client::connect_with(options, security).await.map_err(|e: ConnectError| {
            exception_with_code::<Error>(e.to_string(), Code::RpcFailed)
        })?;
        client.set_zone(&zone.unwrap_or_default()).map_err(request_error)?;
        Ok(client)
    };

    run(py, blocking, connect, |py, client| {
        let state =
            ConnectionState { owner_pid: std::process::id(), is_closed: AtomicBool::new(false) };
        Ok(Py::new(py, Connection { client, state: Arc::new(state) })?.into_any())
    })
}

/// The parts of a table definition. A column has a name, a type and a not-null flag. An index has a name, key columns,
/// a time column and a time unit.
type Columns = Vec<(String, String, bool)>;
type Indexes = Vec<(String, Vec<String>, Option<String>, Option<String>)>;

#[pymethods]
impl Connection {
    #[getter]
    fn cluster(&self) -> String {
        self.client.cluster()
    }

    /// Closes the connection. All further requests fail, including those on open tables.
    fn close(&self) {
        self.state.is_closed.store(true, Ordering::Relaxed);
    }

    #[allow(clippy::too_many_arguments)] // called by `Client.create_table` alone
    fn create_table<'py>(
        &self,
        py: Python<'py>,
        db: &str,
        name: &str,
        columns: Columns,
        indexes: Indexes,
        ttl: Option<(u64, u64)>,
        partitions: Option<u32>,
        replicas: Option<u32>,
        replace: Option<&str>,
        exist_ok: bool,
        options: BTreeMap<String, String>,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let mut table = NewTable::new(name).in_db(db);
        for (name, kind, not_null) in columns {
            let kind = column_type(&name, &kind)?;
            table = if not_null { table.required(&name, kind) } else { table.column(&name, kind) };
        }
        for (name, columns, time, unit) in &indexes {
            let columns: Vec<&str> = columns.iter().map(String::as_str).collect();
            table = table.index(name, &columns, time.as_deref());
            if let Some(unit) = time::parse_unit(unit.as_deref())? {
                table = table.time_unit(unit);
            }
        }

        // A setting that the application omits keeps its default.
        if let Some((minutes, rows)) = ttl {
            table = table.ttl(Ttl::either(minutes, rows));
        }
        if let Some(replace) = replace {
            let replace = Replace::parse(replace).ok_or_else(|| {
                let text = format!("replace is 'nothing' or 'time', not '{replace}'");
                pyo3::exceptions::PyValueError::new_err(text)
            })?;
            table = table.replace(replace);
        }
        for (name, value) in &options {
            table = table.option(name, value);
        }
        if exist_ok {
            table = table.exist_ok();
        }
        if let Some(partitions) = partitions {
            table = table.partitions(partitions);
        }
        if let Some(replicas) = replicas {
            table = table.replicas(replicas);
        }

        let client = self.client()?;
        let create = async move { client.create_table(table).await.map_err(request_error) };
        run(py, blocking, create, none)
    }

    fn drop_table<'py>(
        &self,
        py: Python<'py>,
        db: String,
        name: String,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let client = self.client()?;
        let request = async move { client.drop_table(&db, &name).await.map_err(request_error) };
        run(py, blocking, request, none)
    }

    fn create_db<'py>(
        &self,
        py: Python<'py>,
        name: String,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let client = self.client()?;
        run(py, blocking, async move { client.create_db(&name).await.map_err(request_error) }, none)
    }

    fn drop_db<'py>(
        &self,
        py: Python<'py>,
        name: String,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let client = self.client()?;
        run(py, blocking, async move { client.drop_db(&name).await.map_err(request_error) }, none)
    }

    fn databases<'py>(&self, py: Python<'py>, blocking: bool) -> PyResult<Bound<'py, PyAny>> {
        let client = self.client()?;
        run(py, blocking, async move { client.databases().await.map_err(request_error) }, object)
    }

    /// Returns the names of the tables in a database.
    fn tables<'py>(
        &self,
        py: Python<'py>,
        db: String,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let client = self.client()?;
        let names = async move {
            let tables = client.tables(&db).await.map_err(request_error)?;
            Ok(tables.into_iter().map(|table| table.definition.name).collect::<Vec<_>>())
        };
        run(py, blocking, names, object)
    }

    fn features<'py>(
        &self,
        py: Python<'py>,
        db: String,
        definition: &str,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let client = self.client()?;
        let state = self.state.clone();
        let definition = definition.parse().map_err(request_error)?;

        let open = async move { client.features(&db, &definition).await.map_err(request_error) };
        run(py, blocking, open, move |py, opened| {
            Ok(Py::new(py, features::Features::new(py, opened, state))?.into_any())
        })
    }

    fn table<'py>(
        &self,
        py: Python<'py>,
        db: String,
        name: String,
        follower_reads: bool,
        blocking: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let client = self.client()?;
        let state = self.state.clone();
        let replicas = if follower_reads { ReadFrom::Any } else { ReadFrom::Leader };

        let open = async move { client.table(&db, &name).await.map_err(request_error) };
        run(py, blocking, open, move |py, table| {
            Ok(Py::new(py, Table::new(py, Arc::clone(&table), state, replicas))?.into_any())
        })
    }
}

fn none(py: Python<'_>, (): ()) -> PyResult<Py<PyAny>> {
    Ok(py.None())
}

/// Converts a result that has a Python type.
fn object<T: for<'py> IntoPyObject<'py>>(py: Python<'_>, value: T) -> PyResult<Py<PyAny>> {
    value.into_py_any(py)
}

#[pymodule]
fn _stela(module: &Bound<'_, PyModule>) -> PyResult<()> {
    let py = module.py();
    module.add("Error", py.get_type::<Error>())?;
    module.add("NotStoredError", py.get_type::<NotStoredError>())?;
    module.add("QuotaExceededError", py.get_type::<QuotaExceededError>())?;
    module.add("RateLimitedError", py.get_type::<RateLimitedError>())?;
    module.add("RowError", py.get_type::<RowError>())?;
    module.add("UnknownOutcomeError", py.get_type::<UnknownOutcomeError>())?;
    module.add("__version__", env!("CARGO_PKG_VERSION"))?;

    module.add_class::<Connection>()?;
    module.add_class::<Table>()?;
    module.add_class::<features::Features>()?;
    module.add_class::<rows::Rows>()?;
    module.add_class::<run::Completions>()?;
    module.add_function(wrap_pyfunction!(value::bind, module)?)?;
    module.add_function(wrap_pyfunction!(connect, module)?)
}
