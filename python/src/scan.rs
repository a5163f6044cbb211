//! Columnar scans, whose batches reach Python through [`crate::stream`].

use std::sync::Arc;

use futures::TryStreamExt as _;
use pyo3::prelude::*;
use pyo3::types::PyCapsule;
use stela_client::arrow::SchemaRef;
use stela_client::{Code, GivenKey, ReadFrom, Refusal, ScanColumns, TableHandle};
use tokio::sync::{Mutex, mpsc};

use super::run::run;
use super::selection::{Selection, restrict};
use super::stream::{BlockingReader, Frame, NextBatch, ScanReceiver, to_capsule};
use super::threads::process_runtime;
use super::{ConnectionState, object, request_error};

/// The rows that a columnar scan reads.
pub(crate) struct ScanSource {
    pub(crate) table: Arc<TableHandle>,
    /// The keys, or `None` for the whole table. The key of `selection` is unused.
    pub(crate) keys: Option<Vec<GivenKey>>,
    pub(crate) selection: Selection<u64>,
    /// The replicas that may serve a scan of keys. Only leaders serve the whole table, as they do for `rows`.
    pub(crate) replicas: ReadFrom,
}

impl ScanSource {
    /// Builds a scan of these columns, or of all current fields.
    fn request(&self, columns: Option<Vec<String>>) -> ScanColumns<'_> {
        let mut request = restrict!(self.table.scan_columns(), self.selection);
        if let Some(columns) = columns {
            request = request.select(columns);
        }
        if let Some(keys) = &self.keys {
            request = request.keys(keys.clone()).read_from(self.replicas);
        }
        if let Some(filter) = &self.selection.condition {
            request = request.filter(filter);
        }
        request
    }

    /// Reads all fields of all rows, in the order of the partitions.
    pub(crate) async fn read_all(&self) -> Result<Frame, Refusal> {
        let mut scan = self.request(None).await?;
        let schema = scan.arrow_schema();

        let mut batches = Vec::new();
        while let Some(batch) = scan.try_next().await? {
            batches.push((batch.partition, batch.to_arrow(&schema)?));
        }

        batches.sort_by_key(|(partition, _)| *partition);
        let batches = batches.into_iter().map(|(_, batch)| batch).collect();
        Ok(Frame { schema, batches })
    }

    /// Sends the batches of a scan with exactly this schema, until the receiver is dropped.
    async fn send_batches(
        &self,
        schema: SchemaRef,
        sender: mpsc::Sender<NextBatch>,
    ) -> Result<(), Refusal> {
        let names = schema.fields().iter().map(|field| field.name().clone()).collect();
        let mut scan = self.request(Some(names)).await?;
        if scan.arrow_schema() != schema {
            let text = format!(
                "the fields of table {} have changed: call batches() again",
                self.table.name()
            );
            return Err(Refusal::new(Code::InvalidParameter, text));
        }

        while let Some(batch) = scan.try_next().await? {
            let batch = batch.to_arrow(&schema)?;
            if sender.send(Ok(Some(batch))).await.is_err() {
                break;
            }
        }
        Ok(())
    }
}

/// A validated scan, which can run any number of times. Its schema is fixed, because a library may plan a query with
/// one stream and execute it with another.
#[pyclass(frozen)]
pub(crate) struct Scan {
    source: Arc<ScanSource>,
    schema: SchemaRef,
    state: Arc<ConnectionState>,
}

impl Scan {
    pub(crate) async fn prepare(
        source: ScanSource,
        columns: Option<Vec<String>>,
        state: Arc<ConnectionState>,
    ) -> Result<Self, Refusal> {
        // The reply with the first row also reveals added columns.
        let schema = source.request(columns).limit(1).await?.arrow_schema();
        Ok(Self { source: Arc::new(source), schema, state })
    }

    fn receiver(&self) -> PyResult<ScanReceiver> {
        self.state.check_usable()?;
        let source = self.source.clone();
        let schema = self.schema.clone();
        Ok(ScanReceiver::new(|sender| async move { source.send_batches(schema, sender).await }))
    }
}

#[pymethods]
impl Scan {
    /// Returns a new Arrow stream of the rows.
    fn stream<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyCapsule>> {
        let reader =
            BlockingReader::new(self.receiver()?, self.schema.clone(), process_runtime(py)?);
        to_capsule(py, reader)
    }

    /// Returns a new cursor before the first batch.
    fn cursor(&self) -> PyResult<Cursor> {
        Ok(Cursor { receiver: Arc::new(Mutex::new(self.receiver()?)), state: self.state.clone() })
    }
}

/// An iterator over the batches of a scan. Unlike an Arrow stream, it can be awaited, and it raises `stela.Error`.
#[pyclass(frozen)]
pub(crate) struct Cursor {
    receiver: Arc<Mutex<ScanReceiver>>,
    state: Arc<ConnectionState>,
}

#[pymethods]
impl Cursor {
    /// Returns a frame with the next batch, or `None` at the end. A cancelled call may lose its batch.
    fn fetch<'py>(&self, py: Python<'py>, blocking: bool) -> PyResult<Bound<'py, PyAny>> {
        self.state.check_process()?;
        let receiver = self.receiver.clone();

        let fetch = async move {
            let batch = receiver.lock().await.receive().await.map_err(request_error)?;
            Ok(batch.map(|batch| Frame { schema: batch.schema(), batches: vec![batch] }))
        };
        run(py, blocking, fetch, object)
    }
}
