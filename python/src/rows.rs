//! The iterator over a scan or a watch, which a task feeds with batches of rows through a bounded channel.

use std::sync::{Arc, Mutex as StdMutex, PoisonError};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use pyo3::prelude::*;
use pyo3::types::PyList;
use stela_client::{Refusal, Watch};
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;

use super::fields::{FieldCache, dict};
use super::run::run;
use super::value::ReadRow;
use super::{object, request_error};

/// The maximum number of rows that an iterator receives at a time.
const BATCH_ROWS: usize = 1000;
pub(crate) const MAX_BUFFERED_BATCHES: usize = 2;
/// After this time without a row, a watch reports that its token has moved past rows that its filter skipped.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Sends rows to an iterator until the application drops it.
pub(crate) async fn forward_rows(
    rows: BoxStream<'_, Result<ReadRow, Refusal>>,
    sender: mpsc::Sender<Batch>,
) {
    let mut batches = rows.ready_chunks(BATCH_ROWS);
    while let Some(batch) = batches.next().await {
        let batch = batch.into_iter().map(|row| Ok((Some(row?), None))).collect();
        if sender.send(batch).await.is_err() {
            return;
        }
    }
}

/// Sends the rows and the progress of a watch to an iterator, until either of them ends.
pub(crate) async fn forward_watch(watch: Watch<'_, ReadRow>, sender: &mpsc::Sender<Batch>) {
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
pub(crate) type Batch = Vec<Result<(Option<ReadRow>, Option<String>), Refusal>>;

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
}

impl Rows {
    pub(crate) fn new(batches: mpsc::Receiver<Batch>, field_cache: Arc<FieldCache>) -> Self {
        Self { receiver: BatchReceiver::new(batches), field_cache }
    }
}

#[pymethods]
impl Rows {
    /// Waits for the next rows. Returns `False` if there are no more.
    fn wait<'py>(&self, py: Python<'py>, blocking: bool) -> PyResult<Bound<'py, PyAny>> {
        let receiver = self.receiver.clone();
        run(py, blocking, async move { Ok(receiver.wait().await) }, object)
    }

    /// Returns the rows that `wait` received: a list of `(row, token)` pairs.
    fn take(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let batch = self.receiver.next().take().unwrap_or_default();
        let fields = self.field_cache.current(py);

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
