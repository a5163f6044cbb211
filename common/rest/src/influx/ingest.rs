//! Stores the points of one request, in two passes. The first one writes the lines that fit a cached table. The second
//! one handles the measurements that need the nameservers.
//!
//! **Invariants**
//! * Every valid line is stored, whatever the other lines contain, and whatever the state of their tables.
//! * The lines of a measurement are applied in order, so repeating a request leaves the same points.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, stream};
use parking_lot::Mutex;
use stela_client::metering::Reserved;
use stela_client::{Code, DroppedPoints, Refusal, Row, Throttling};
use stela_types::quota::is_rate_limited;
use tokio::sync::Semaphore;
use tokio::task::coop::consume_budget;

use super::columns::stela_name;
use super::error::{DropReason, Excerpt};
use super::line::{LineStart, Point};
use super::mapping::{Mismatch, RowBuffers, Target};
use super::report::{Report, is_permanent};
use super::tables::{self, Catalog};
use super::timed_lines::TimedLines;
use crate::threads::Disconnected;

/// The pending rows are sent once they take this much memory, in which each row has an overhead. The 5,000 short lines
/// that InfluxDB recommends per request then need only one round of syncs.
pub(super) const BATCH_BYTES: usize = 2 << 20;
pub(super) const ROW_OVERHEAD_BYTES: usize = 256;
/// The limit on concurrent writes. It is high, so that unavailable tables do not delay the others.
const MAX_CONCURRENT_WRITES: usize = 1024;
/// The limit on the tables that are opened, created or extended concurrently.
const MAX_CONCURRENT_CHANGES: usize = 16;
/// The time for which a request waits for a write rate quota. Collectors give up after 5 s by default.
const QUOTA_TIMEOUT: Duration = Duration::from_secs(3);
/// The same for a request with lines that have no timestamp, because its retry would start over with new points.
const UNTIMED_QUOTA_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit on the measurements of a request, which is the default size of Telegraf's entire buffer.
const MAX_MEASUREMENTS: usize = 10_000;

/// The state of one measurement in a request.
#[derive(Default)]
struct Measurement {
    /// The table, if it is known to exist.
    target: Option<Target>,
    pending: Vec<Row>,
    /// The number of the line of the first pending row.
    first_pending_line: usize,
    /// The lines for the second pass: the first one that did not fit the cached table, and all later ones.
    deferred: Vec<LineStart>,
}

impl Measurement {
    /// Adds a pending row, and returns its memory.
    fn push(&mut self, line: LineStart, row: Row) -> usize {
        if self.pending.is_empty() {
            self.first_pending_line = line.number();
        }
        let key_bytes: usize = row.dimensions.iter().map(|(_, key)| key.len()).sum();
        let bytes = ROW_OVERHEAD_BYTES + row.value.len() + key_bytes;
        self.pending.push(row);
        bytes
    }
}

type Measurements = BTreeMap<String, Measurement>;

/// A running request.
pub(super) struct Ingestion<'a> {
    pub(super) catalog: Catalog<'a>,
    pub(super) lines: TimedLines<'a>,
    pub(super) started: Instant,
    pub(super) has_untimed_lines: AtomicBool,
    /// See [`Throttling`].
    pub(super) reads_first: bool,
    pub(super) reads: Semaphore,
    pub(super) disconnected: &'a Disconnected,
    pub(super) report: Mutex<Report>,
}

impl Ingestion<'_> {
    /// Stores all lines that can be stored at present.
    pub(super) async fn run(&self) -> Report {
        if let Err(error) = Box::pin(self.run_passes()).await {
            self.report.lock().fail(error);
        }
        std::mem::take(&mut self.report.lock())
    }

    async fn run_passes(&self) -> Result<(), Refusal> {
        let mut writes = Vec::new();
        for (name, measurement) in self.write_to_cached_tables().await? {
            if !measurement.deferred.is_empty() {
                writes.push(self.write_deferred(name, measurement).boxed());
            }
        }
        run_concurrently(writes, MAX_CONCURRENT_CHANGES).await
    }

    /// Runs the first pass.
    async fn write_to_cached_tables(&self) -> Result<Measurements, Refusal> {
        let mut measurements = Measurements::new();
        let mut lines = self.lines.clone();
        let mut point = Point::default();
        let mut buffers = RowBuffers::default();
        let mut pending_bytes = 0;

        while let Some((line, parsed)) = lines.next_into(&mut point) {
            let time = match parsed {
                Ok(time) => time,
                Err(error) => {
                    self.drop_line(line, error.into()).await;
                    continue;
                }
            };

            if point.time.is_none() {
                self.has_untimed_lines.store(true, Ordering::Relaxed);
            }

            let name = stela_name(&point.measurement);
            let is_full = measurements.len() >= MAX_MEASUREMENTS;
            let measurement = match measurements.get_mut(&*name) {
                Some(measurement) => measurement,
                None if is_full => {
                    self.drop_line(line, DropReason::TooManyMeasurements(MAX_MEASUREMENTS)).await;
                    continue;
                }
                None => {
                    let target = self.catalog.cached(&name).await?;
                    measurements
                        .entry(name.into_owned())
                        .or_insert(Measurement { target, ..Measurement::default() })
                }
            };

            // An invalid line is deferred too, because its table may have been recreated since it was cached.
            let target = measurement.target.as_mut().filter(|_| measurement.deferred.is_empty());
            match target.map(|target| self.row(target, &point, time, &mut buffers)) {
                Some(Ok(row)) => pending_bytes += measurement.push(line, row),
                Some(Err(Mismatch::Invalid(reason))) if self.catalog.is_unresponsive() => {
                    self.drop_line(line, reason).await
                }
                Some(Err(_)) | None => {
                    measurement.deferred.push(line);
                    consume_budget().await;
                }
            }

            if pending_bytes >= BATCH_BYTES {
                self.flush_all(&mut measurements).await?;
                pending_bytes = 0;
            }
        }

        self.flush_all(&mut measurements).await?;
        Ok(measurements)
    }

    /// Runs the second pass for one measurement.
    async fn write_deferred(
        &self,
        name: String,
        mut measurement: Measurement,
    ) -> Result<(), Refusal> {
        self.check_connection()?;
        let deferred = std::mem::take(&mut measurement.deferred);

        // Even if the table cannot be created or extended, the lines that fit it are stored.
        let obstacle = self
            .catalog
            .prepare(&name, &mut measurement.target, &self.lines, &deferred)
            .await
            .err();

        let mut point = Point::default();
        let mut buffers = RowBuffers::default();
        let mut memory = Reserved::default();
        let mut pending_bytes = 0;
        for line in deferred {
            let Some(time) = self.lines.parse_again(line, &mut point) else { continue };
            let target = measurement.target.as_mut();
            match target.map(|target| self.row(target, &point, time, &mut buffers)) {
                Some(Ok(row)) => pending_bytes += measurement.push(line, row),
                Some(Err(Mismatch::Invalid(reason))) => self.drop_line(line, reason).await,
                Some(Err(Mismatch::MissingColumn(column))) => {
                    let column = Excerpt::of(&column);
                    let reason = match obstacle.clone() {
                        Some(cause) => DropReason::ColumnNotCreated {
                            table: Excerpt::of(&name),
                            column,
                            cause,
                        },
                        None => DropReason::TooManyColumns(column),
                    };
                    self.drop_line(line, reason).await;
                }
                None => {
                    self.drop_line(
                        line,
                        tables::reason_for_missing_table(&name, &point, obstacle.as_ref()),
                    )
                    .await
                }
            }

            memory.resize(pending_bytes).await?;
            if pending_bytes >= BATCH_BYTES {
                self.flush(&mut measurement).await?;
                pending_bytes = 0;
            }
        }
        self.flush(&mut measurement).await
    }

    /// Converts a point, and records whether its time is rounded.
    fn row(
        &self,
        target: &mut Target,
        point: &Point<'_>,
        time: Duration,
        buffers: &mut RowBuffers,
    ) -> Result<Row, Mismatch> {
        let row = target.row(point, time, buffers)?;
        if target.rounds(point, time) {
            self.report.lock().rounded += 1;
        }
        Ok(row)
    }

    /// Records that a line is not stored. If the reason is temporary, the request must be repeated.
    async fn drop_line(&self, line: LineStart, reason: DropReason) {
        match reason.cause().filter(|cause| !is_permanent(cause)) {
            Some(cause) => self.report.lock().fail(Refusal::new(cause.code, reason.to_string())),
            None => self.report.lock().drop_lines(line.number(), 1, reason),
        }
        consume_budget().await;
    }

    async fn flush_all(&self, measurements: &mut Measurements) -> Result<(), Refusal> {
        let mut writes = Vec::new();
        for measurement in measurements.values_mut() {
            if !measurement.pending.is_empty() {
                writes.push(self.flush(measurement).boxed());
            }
        }
        run_concurrently(writes, MAX_CONCURRENT_WRITES).await
    }

    /// Sends the pending rows of a measurement, and records the outcome. Fails only if the caller has disconnected.
    async fn flush(&self, measurement: &mut Measurement) -> Result<(), Refusal> {
        self.check_connection()?;
        let rows = std::mem::take(&mut measurement.pending);
        let count = rows.len();
        let Some(Target { table, .. }) = &measurement.target else { return Ok(()) };
        if count == 0 {
            return Ok(());
        }

        let outcome = table.merge_points(rows, self.throttling()).await;

        // Without merging, the put ignores `wait_until`, so the caller may have timed out while it waited for the
        // quota.
        let mut report = self.report.lock();
        report.is_throttled |= !table.merges_points() && self.disconnected.0.is_cancelled();
        match outcome {
            Ok(DroppedPoints { oversized, expired }) => {
                let first_line = measurement.first_pending_line;
                report.stored += count.saturating_sub(oversized + expired);
                if expired > 0 {
                    report.drop_lines(first_line, expired, DropReason::Expired);
                }
                if oversized > 0 {
                    report.drop_lines(first_line, oversized, DropReason::PointTooLarge);
                }
            }
            Err(error) if is_permanent(&error) => report.drop_lines(
                measurement.first_pending_line,
                count,
                DropReason::InvalidRow(error),
            ),
            Err(error) => {
                if matches!(
                    error.code,
                    Code::TableNotFound | Code::IndexNotFound | Code::StaleTable
                ) {
                    self.catalog.mark_stale(table.name());
                    report.has_stale_table = true;
                }
                report.is_throttled |= is_rate_limited(&error);
                report.fail(error);
            }
        }
        Ok(())
    }

    fn throttling(&self) -> Throttling<'_> {
        let is_untimed = self.has_untimed_lines.load(Ordering::Relaxed);
        let timeout = if is_untimed { UNTIMED_QUOTA_TIMEOUT } else { QUOTA_TIMEOUT };
        Throttling {
            reads: &self.reads,
            wait_until: self.started + timeout,
            reads_first: self.reads_first,
        }
    }

    fn check_connection(&self) -> Result<(), Refusal> {
        if self.disconnected.0.is_cancelled() {
            return Err(Refusal::new(Code::RpcFailed, "the caller has disconnected"));
        }
        Ok(())
    }
}

/// Runs the writes to several tables. An error aborts none of them, because that could leave a row in only some
/// indexes.
async fn run_concurrently(
    writes: Vec<BoxFuture<'_, Result<(), Refusal>>>,
    limit: usize,
) -> Result<(), Refusal> {
    let outcomes: Vec<_> = stream::iter(writes).buffer_unordered(limit).collect().await;
    outcomes.into_iter().collect()
}
