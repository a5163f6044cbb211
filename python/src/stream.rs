//! Hands record batches to other libraries through the Arrow C stream interface, without copying them.
//!
//! **Invariants**: an incomplete stream ends with an error. A library may read a stream on any thread, with or
//! without the GIL, but only the thread that requested the stream attaches to Python. Any other thread could deadlock
//! with one that holds the GIL and waits for it.

use std::io;
use std::thread::{self, ThreadId};

use arrow_array::ffi_stream::FFI_ArrowArrayStream;
use arrow_array::{RecordBatch, RecordBatchIterator, RecordBatchReader};
use arrow_schema::{ArrowError, SchemaRef};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use pyo3::exceptions::PyKeyboardInterrupt;
use pyo3::prelude::*;
use pyo3::types::PyCapsule;
use stela_client::{Code, Refusal};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::FORKED_MESSAGE;
use super::run::SIGNAL_POLL_INTERVAL;

const READ_AHEAD_BATCHES: usize = 2;

/// The next batch of a scan, or `None` after the last one.
pub(crate) type NextBatch = Result<Option<RecordBatch>, Refusal>;

/// Wraps a reader in the capsule that `__arrow_c_stream__` returns.
pub(crate) fn to_capsule(
    py: Python<'_>,
    reader: impl RecordBatchReader + Send + 'static,
) -> PyResult<Bound<'_, PyCapsule>> {
    let stream = FFI_ArrowArrayStream::new(Box::new(reader));
    PyCapsule::new_with_value(py, stream, c"arrow_array_stream")
}

/// Record batches in memory.
#[pyclass(frozen)]
pub(crate) struct Frame {
    pub(crate) schema: SchemaRef,
    pub(crate) batches: Vec<RecordBatch>,
}

#[pymethods]
impl Frame {
    #[pyo3(signature = (requested_schema = None))]
    fn __arrow_c_stream__<'py>(
        &self,
        py: Python<'py>,
        requested_schema: Option<Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyCapsule>> {
        // The protocol lets a producer leave the conversion to the consumer.
        drop(requested_schema);
        let batches = self.batches.clone().into_iter().map(Ok);
        to_capsule(py, RecordBatchIterator::new(batches, self.schema.clone()))
    }
}

/// Receives the batches of a task, which ends when the receiver is dropped.
pub(crate) struct ScanReceiver {
    /// The task starts with the first read, because libraries also open a stream only for its schema.
    unstarted_task: Option<BoxFuture<'static, ()>>,
    batches: mpsc::Receiver<NextBatch>,
}

impl ScanReceiver {
    pub(crate) fn new<F>(send_batches: impl FnOnce(mpsc::Sender<NextBatch>) -> F) -> Self
    where
        F: Future<Output = Result<(), Refusal>> + Send + 'static,
    {
        let (sender, batches) = mpsc::channel(READ_AHEAD_BATCHES);
        let sending = send_batches(sender.clone()).boxed();

        let task = async move {
            let outcome = tokio::select! {
                () = sender.closed() => return,
                outcome = sending => outcome.map(|()| None),
            };
            // Every further read gets the same outcome, so that an error is never followed by a regular end.
            while sender.send(outcome.clone()).await.is_ok() {}
        };
        Self { unstarted_task: Some(task.boxed()), batches }
    }

    /// Waits for the next batch. Cancelling the wait loses nothing.
    pub(crate) async fn receive(&mut self) -> NextBatch {
        if let Some(task) = self.unstarted_task.take() {
            tokio::spawn(task);
        }

        let panicked = || Err(Refusal::new(Code::RpcFailed, "the scan has ended without a result"));
        self.batches.recv().await.unwrap_or_else(panicked)
    }
}

/// The reader behind the stream of a scan.
pub(crate) struct BlockingReader {
    receiver: ScanReceiver,
    schema: SchemaRef,
    runtime: &'static Runtime,
    owner_pid: u32,
    python_thread: ThreadId,
}

impl BlockingReader {
    pub(crate) fn new(
        receiver: ScanReceiver,
        schema: SchemaRef,
        runtime: &'static Runtime,
    ) -> Self {
        Self {
            receiver,
            schema,
            runtime,
            owner_pid: std::process::id(),
            python_thread: thread::current().id(),
        }
    }

    fn read(&mut self) -> Result<Option<RecordBatch>, ArrowError> {
        if std::process::id() != self.owner_pid {
            return Err(stream_error(FORKED_MESSAGE));
        }

        let next = if thread::current().id() == self.python_thread {
            let outcome = Python::try_attach(|py| self.wait_interruptibly(py));
            outcome.unwrap_or_else(|| Err(stream_error("the interpreter is shutting down")))?
        } else {
            self.runtime.block_on(self.receiver.receive())
        };
        next.map_err(|error| stream_error(&error.text))
    }

    /// Waits without the GIL, and runs Python's signal handlers regularly.
    fn wait_interruptibly(&mut self, py: Python<'_>) -> Result<NextBatch, ArrowError> {
        let runtime = self.runtime;
        loop {
            py.check_signals().map_err(|exception| interruption(py, &exception))?;

            let receiver = &mut self.receiver;
            let wait = async move { timeout(SIGNAL_POLL_INTERVAL, receiver.receive()).await };
            if let Ok(next) = py.detach(move || runtime.block_on(wait)) {
                return Ok(next);
            }
        }
    }
}

impl Iterator for BlockingReader {
    type Item = Result<RecordBatch, ArrowError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read().transpose()
    }
}

impl RecordBatchReader for BlockingReader {
    fn schema(&self) -> SchemaRef {
        self.schema.clone()
    }
}

/// Converts the exception of a signal handler. A stream passes on only the message, in an exception that the
/// application might catch and ignore, so Ctrl-C is also delivered again.
fn interruption(py: Python<'_>, exception: &PyErr) -> ArrowError {
    let error = stream_error(&format!("the scan was interrupted by {exception}"));
    if exception.is_instance_of::<PyKeyboardInterrupt>(py) {
        // If this fails, the error still ends the read.
        let _ = py.import("_thread").and_then(|module| module.call_method0("interrupt_main"));
    }
    error
}

fn stream_error(message: &str) -> ArrowError {
    // The message becomes a C string, and a null character would abort the process.
    io::Error::other(message.replace('\0', "\\0")).into()
}
