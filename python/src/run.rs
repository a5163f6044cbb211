//! Runs requests for both blocking and async callers.
//!
//! **Invariant**: a runtime thread never attaches to Python, because the process would abort if the interpreter is
//! finalizing. Results are converted on the caller's thread, which an event loop wakes through a socket.

use std::future::Future;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use tokio::task::AbortHandle;

use crate::threads::process_runtime;

/// How often a blocked caller checks for signals such as Ctrl-C.
pub(crate) const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the result of `work` if `blocking` is set, and otherwise an awaitable. `convert` turns the result into a
/// Python object.
pub(crate) fn run<'py, T: Send + 'static>(
    py: Python<'py>,
    blocking: bool,
    work: impl Future<Output = PyResult<T>> + Send + 'static,
    convert: impl FnOnce(Python<'_>, T) -> PyResult<Py<PyAny>> + Send + 'static,
) -> PyResult<Bound<'py, PyAny>> {
    if !blocking {
        static WAIT: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
        let work = async move {
            let result = work.await;
            let conversion: Conversion = Box::new(move |py| convert(py, result?));
            conversion
        };
        let request = Request { work: Mutex::new(Some(Box::pin(work))), ..Request::default() };
        return WAIT.import(py, "stela._event_loop", "wait")?.call1((request,));
    }

    let (sender, mut receiver) = sync_channel(1);
    let task = process_runtime(py)?.spawn(async move {
        // The receiver is gone if the caller was interrupted.
        let _ = sender.send(work.await);
    });

    // Python handles signals only while this thread is attached, so the wait is interrupted regularly.
    loop {
        let waiting = &mut receiver;
        match py.detach(move || waiting.recv_timeout(SIGNAL_POLL_INTERVAL)) {
            Ok(result) => return Ok(convert(py, result?)?.into_bound(py)),
            Err(RecvTimeoutError::Timeout) => {
                if let Err(interrupt) = py.check_signals() {
                    task.abort();
                    return Err(interrupt);
                }
            }
            Err(RecvTimeoutError::Disconnected) => return Err(no_result()),
        }
    }
}

fn no_result() -> PyErr {
    PyRuntimeError::new_err("the request has ended without a result")
}

/// Converts the result of a finished request to a Python object.
type Conversion = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

/// A request that a coroutine awaits.
#[pyclass(frozen)]
#[derive(Default)]
pub(crate) struct Request {
    work: Mutex<Option<BoxFuture<'static, Conversion>>>,
    task: Mutex<Option<AbortHandle>>,
    result: Arc<Mutex<Option<Conversion>>>,
}

#[pymethods]
impl Request {
    /// Starts the request. When it finishes, `id` is added to `completions`.
    fn start(&self, py: Python<'_>, completions: &Completions, id: u64) -> PyResult<()> {
        let work = self.work.lock().take().ok_or_else(no_result)?;
        let result = self.result.clone();
        let completion = CompletionGuard { queue: completions.0.clone(), id };

        let task = process_runtime(py)?.spawn(async move {
            let conversion = work.await;
            *result.lock() = Some(conversion);
            drop(completion);
        });
        *self.task.lock() = Some(task.abort_handle());
        Ok(())
    }

    fn cancel(&self) {
        if let Some(task) = self.task.lock().take() {
            task.abort();
        }
    }

    fn result(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let conversion = self.result.lock().take().ok_or_else(no_result)?;
        conversion(py)
    }
}

/// The IDs of the finished requests of one event loop. Its socket is readable while there are any.
#[pyclass(frozen)]
pub(crate) struct Completions(Arc<Queue>);

struct Queue {
    ids: Mutex<Vec<u64>>,
    reader: UnixStream,
    writer: UnixStream,
}

#[pymethods]
impl Completions {
    #[new]
    fn new() -> io::Result<Self> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        Ok(Self(Arc::new(Queue { ids: Mutex::default(), reader, writer })))
    }

    fn fileno(&self) -> RawFd {
        self.0.reader.as_raw_fd()
    }

    fn take(&self) -> Vec<u64> {
        let mut ids = self.0.ids.lock();
        // The socket holds one byte if there are IDs, and none otherwise.
        let _ = (&self.0.reader).read(&mut [0]);
        std::mem::take(&mut ids)
    }
}

/// Reports a request as finished when it is dropped, so that a panic also wakes the caller.
struct CompletionGuard {
    queue: Arc<Queue>,
    id: u64,
}

impl Drop for CompletionGuard {
    fn drop(&mut self) {
        let mut ids = self.queue.ids.lock();
        if ids.is_empty() {
            // The write cannot fail: the socket is empty, and the queue owns both of its ends.
            let _ = (&self.queue.writer).write_all(&[0]);
        }
        ids.push(self.id);
    }
}
