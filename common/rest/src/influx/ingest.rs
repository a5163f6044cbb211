//! Stores the points of one request, and creates the tables and columns that they need.
//!
//! **Invariants**
//! * Every valid line is stored, whatever the others contain.
//! * Repeating a request stores no duplicates of points with a timestamp, because a row that exists with the same content
//!   is skipped.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use stela_client::{Code, ColumnType, Refusal, Row, TableHandle, WriteError};
use stela_common::guard::Caller;
use stela_types::access::Role;
use stela_types::schema::limits::ADDED_COLUMNS as MAX_ADDED_COLUMNS;

use super::super::TablePath;
use super::super::threads::Disconnected;
use super::super::upstream::Upstream;
use super::error::{DropReason, Excerpt, SyntaxError};
use super::line::{Lines, Point};
use super::mapping::{
    Mismatch, NeededColumns, RowBuffers, Target, check_for_new_table, stela_name,
};

/// The pending rows are sent once they take this much memory, in which each row has an overhead. The 5,000 short lines
/// that InfluxDB recommends per request then need only one round of syncs.
pub(super) const BATCH_BYTES: usize = 2 << 20;
pub(super) const ROW_OVERHEAD_BYTES: usize = 256;
const MAX_CONCURRENT_TABLES: usize = 8;
/// Limits for the measurements of a request, and for the columns that they need together.
const MAX_MEASUREMENTS: usize = 1000;
const MAX_NEEDED_COLUMNS: usize = 20_000;
/// A line may need its table to be opened, reopened, created and extended, also after a concurrent change.
const MAX_STEPS_PER_LINE: usize = 8;
/// The number of invalid lines whose reasons are reported.
const MAX_REPORTED_LINES: usize = 10;
/// Line protocol has no later time, in seconds since 1970. A greater value is in another precision.
const MAX_SECONDS: u64 = i64::MAX.cast_unsigned() / 1_000_000_000;

/// The destination and the settings of a request.
pub(super) struct Destination<'a> {
    pub(super) upstream: &'a Arc<Upstream>,
    pub(super) caller: Option<&'a Caller>,
    pub(super) disconnected: &'a Disconnected,
    pub(super) db: &'a str,
    /// The length of one unit of the timestamps, in ns.
    pub(super) precision_ns: u64,
}

/// The outcome of a request.
#[derive(Default)]
pub(super) struct Report {
    pub(super) stored: usize,
    pub(super) dropped: usize,
    /// The number and the reason of the first lines that were dropped.
    pub(super) reasons: Vec<(usize, DropReason)>,
    /// Whether a line was dropped because the caller may not create its table or column.
    pub(super) is_forbidden: bool,
}

impl Report {
    fn add_dropped(&mut self, line: usize, reason: DropReason) {
        self.dropped += 1;
        self.is_forbidden |= reason.is_forbidden();
        if self.reasons.len() < MAX_REPORTED_LINES {
            self.reasons.push((line, reason));
        }
    }
}

/// The reason why a line is not stored.
enum LineError {
    /// The line is dropped, and the request continues.
    Dropped(DropReason),
    /// The line's table cannot be created or changed at present. The request stores the other lines, and then fails.
    Postponed(Refusal),
    /// The cluster has failed, and so does the request.
    Cluster(Refusal),
}

impl From<DropReason> for LineError {
    fn from(reason: DropReason) -> Self {
        Self::Dropped(reason)
    }
}

impl From<Refusal> for LineError {
    fn from(error: Refusal) -> Self {
        Self::Cluster(error)
    }
}

/// The state of one measurement in a request.
#[derive(Default)]
struct Measurement {
    /// The table, if it exists.
    target: Option<Target>,
    /// Whether the table's definition was fetched for this request, instead of taken from the cache.
    is_fresh: bool,
    /// Why the table or a column could not be created. Later lines do not try again.
    creation_error: Option<Refusal>,
    pending: Vec<Row>,
}

/// A running request.
pub(super) struct Ingestion<'a> {
    to: Destination<'a>,
    body: &'a [u8],
    now: Duration,
    measurements: BTreeMap<String, Measurement>,
    /// The columns of all lines, which are collected only if a table or a column is missing.
    needed: Option<BTreeMap<String, NeededColumns>>,
    buffers: RowBuffers,
    pending_bytes: usize,
    pub(super) report: Report,
}

impl<'a> Ingestion<'a> {
    pub(super) fn new(to: Destination<'a>, body: &'a [u8]) -> Self {
        let now = Duration::from_millis(stela_common::clock::wall_ms());
        Self {
            to,
            body,
            now,
            measurements: BTreeMap::new(),
            needed: None,
            buffers: RowBuffers::default(),
            pending_bytes: 0,
            report: Report::default(),
        }
    }

    /// Stores all valid lines. An error means that the cluster has failed, after storing any number of them.
    pub(super) async fn run(&mut self) -> Result<(), Refusal> {
        let (mut lines, mut point, mut postponed) = (Lines::new(self.body), Point::default(), None);
        while let Some((number, parsed)) = lines.next_into(&mut point) {
            let added = match parsed.and_then(|()| time_of(&point, self.to.precision_ns)) {
                Ok(time) => self.add(&point, time.unwrap_or(self.now)).await,
                Err(error) => Err(DropReason::Syntax(error).into()),
            };
            match added {
                Ok(()) => {}
                Err(LineError::Dropped(reason)) => {
                    self.report.add_dropped(number, reason);
                    tokio::task::coop::consume_budget().await;
                }
                Err(LineError::Postponed(error)) => {
                    postponed.get_or_insert(error);
                    tokio::task::coop::consume_budget().await;
                }
                Err(LineError::Cluster(error)) => return Err(error),
            }
            if self.pending_bytes >= BATCH_BYTES {
                self.flush().await?;
            }
        }
        self.flush().await?;
        postponed.map_or(Ok(()), Err)
    }

    /// Adds a point to the pending rows.
    async fn add(&mut self, point: &Point<'_>, time: Duration) -> Result<(), LineError> {
        let name = stela_name(&point.measurement);
        for _ in 0..MAX_STEPS_PER_LINE {
            let Some(measurement) = self.measurements.get_mut(&*name) else {
                if self.measurements.len() >= MAX_MEASUREMENTS {
                    return Err(DropReason::TooManyMeasurements(MAX_MEASUREMENTS).into());
                }
                let target =
                    self.to.target(self.to.upstream.table(&self.to.path(&name)).await).await?;
                self.measurements
                    .insert(name.to_string(), Measurement { target, ..Measurement::default() });
                continue;
            };
            let row = |target: &mut Target| target.row(point, time, &mut self.buffers);
            let missing = match measurement.target.as_mut().map(row) {
                Some(Ok(row)) => {
                    self.pending_bytes += ROW_OVERHEAD_BYTES
                        + row.value.len()
                        + row.dimensions.iter().map(|(_, key)| key.len()).sum::<usize>();
                    measurement.pending.push(row);
                    return Ok(());
                }
                // The table may have been altered or recreated since it was cached.
                Some(Err(_)) if !measurement.is_fresh => {
                    Box::pin(self.reopen(&name)).await?;
                    continue;
                }
                Some(Err(Mismatch::Invalid(reason))) => return Err(reason.into()),
                Some(Err(Mismatch::MissingColumns(columns))) => columns,
                None => check_for_new_table(point).map(|()| Vec::new())?,
            };
            Box::pin(self.create(&name, &missing)).await?;
        }
        let text = format!("table {} is being changed concurrently", Excerpt::of(&name));
        Err(Refusal::new(Code::Busy, text).into())
    }

    /// Replaces the table of a measurement with its current definition.
    async fn reopen(&mut self, name: &str) -> Result<(), Refusal> {
        // The pending rows belong to the old one.
        self.flush().await?;
        let target = self.to.target(self.to.upstream.open(&self.to.path(name)).await).await?;
        let measurement = self.measurements.entry(name.to_owned()).or_default();
        (measurement.target, measurement.is_fresh) = (target, true);
        Ok(())
    }

    /// Adds these columns to the table of a measurement. Without a table, creates one with the columns of all lines,
    /// because it can gain only a few later.
    async fn create(
        &mut self,
        name: &str,
        columns: &[(String, ColumnType)],
    ) -> Result<(), LineError> {
        let not_created = |cause: Refusal| {
            let (table, code) = (Excerpt::of(name), cause.code);
            let reason = match columns.first().map(|(column, _)| Excerpt::of(column)) {
                Some(column) => DropReason::ColumnNotCreated { table, column, cause },
                None => DropReason::TableNotCreated { table, cause },
            };
            if super::is_temporary(code) {
                LineError::Postponed(Refusal::new(code, reason.to_string()))
            } else {
                LineError::Dropped(reason)
            }
        };
        let measurement = self.measurements.entry(name.to_owned()).or_default();
        let created = match (&measurement.creation_error, &measurement.target) {
            (Some(error), _) => return Err(not_created(error.clone())),
            (None, Some(Target { table, .. }))
                if table.schema().added_columns as usize + columns.len() > MAX_ADDED_COLUMNS =>
            {
                let text = format!(
                    "a table can gain only {MAX_ADDED_COLUMNS} columns; create one with all columns by hand"
                );
                return Err(not_created(Refusal::new(Code::TooManyColumns, text)));
            }
            (None, Some(target)) => self.to.add_columns(&target.table, columns).await,
            (None, None) => {
                let needed = self
                    .needed
                    .get_or_insert_with(|| needed_columns(self.body, self.to.precision_ns));
                self.to.create_table(name, &needed.remove(name).unwrap_or_default()).await
            }
        };
        match created {
            Ok(()) => Ok(self.reopen(name).await?),
            // Other tables remain writable while tablets are missing or this one has a running operation.
            Err(error)
                if super::is_temporary(error.code)
                    && !matches!(error.code, Code::TooFewTablets | Code::OpExists) =>
            {
                Err(error.into())
            }
            Err(error) => Err(not_created(measurement.creation_error.insert(error).clone())),
        }
    }

    /// Sends the pending rows. A failure does not abort the other tables' puts, which could leave a row in only some indexes.
    async fn flush(&mut self) -> Result<(), Refusal> {
        if self.to.disconnected.0.is_cancelled() {
            return Err(Refusal::new(Code::RpcFailed, "the caller has disconnected"));
        }
        let client = self.to.upstream.client().await?;
        let mut puts = Vec::new();
        for measurement in
            self.measurements.values_mut().filter(|measurement| !measurement.pending.is_empty())
        {
            let Some(table) = measurement.target.as_ref().map(|target| target.table.clone()) else {
                continue;
            };
            let rows = std::mem::take(&mut measurement.pending);
            puts.push(async move {
                let count = rows.len();
                client.put_if_absent(&table, rows).await.map(|_| count).map_err(WriteError::refusal)
            });
        }
        self.pending_bytes = 0;
        let outcomes: Vec<_> =
            stream::iter(puts).buffer_unordered(MAX_CONCURRENT_TABLES).collect().await;
        self.report.stored += outcomes.iter().flatten().sum::<usize>();
        match outcomes.into_iter().find_map(Result::err) {
            // The table was dropped or recreated since it was cached, so a retry will succeed.
            Some(error) if error.code == Code::TableNotFound => {
                self.to.upstream.clear_table_cache();
                Err(Refusal::new(Code::Busy, error.text))
            }
            error => error.map_or(Ok(()), Err),
        }
    }
}

impl Destination<'_> {
    fn path(&self, table: &str) -> TablePath {
        TablePath { db: self.db.to_owned(), table: table.to_owned() }
    }

    /// Converts the outcome of opening a table. A missing table is `None`, but a missing database is an error.
    async fn target(
        &self,
        opened: Result<Arc<TableHandle>, Refusal>,
    ) -> Result<Option<Target>, Refusal> {
        match opened {
            Ok(table) => Ok(Some(Target::new(table))),
            Err(error) if error.code == Code::TableNotFound => {
                self.upstream.client().await?.admin().use_db(self.db).await.map(|_| None)
            }
            Err(error) => Err(error),
        }
    }

    /// Checks that the caller could change a table by hand, and logs the change.
    fn authorize(&self, table: &str, change: &str) -> Result<(), Refusal> {
        self.caller.map_or(Ok(()), |caller| caller.require_role(Role::Operator, Some(self.db)))?;
        tracing::info!(
            user = self.caller.map(Caller::name),
            db = self.db,
            table,
            change,
            "changing a table for line protocol"
        );
        Ok(())
    }

    /// Creates a table, unless another request is faster.
    async fn create_table(&self, name: &str, needed: &NeededColumns) -> Result<(), Refusal> {
        self.authorize(name, "create")?;
        let created =
            self.upstream.client().await?.create_table(needed.new_table(self.db, name)).await;
        created.or_else(|error| ignore(Code::TableExists, error))
    }

    /// Adds columns, unless another request is faster.
    async fn add_columns(
        &self,
        table: &TableHandle,
        columns: &[(String, ColumnType)],
    ) -> Result<(), Refusal> {
        for (column, kind) in columns {
            self.authorize(table.name(), &format!("add column {column}"))?;
            table
                .add_column(column, *kind)
                .await
                .or_else(|error| ignore(Code::ColumnExists, error))?;
        }
        Ok(())
    }
}

/// Turns an error with the expected code into success.
pub(super) fn ignore(expected: Code, error: Refusal) -> Result<(), Refusal> {
    if error.code == expected { Ok(()) } else { Err(error) }
}

/// Returns the time of a point since 1970, if it has one.
fn time_of(point: &Point<'_>, precision_ns: u64) -> Result<Option<Duration>, SyntaxError> {
    let Some(time) = point.time else { return Ok(None) };
    let nanos =
        u64::try_from(time).map_err(|_| SyntaxError::TimeTooEarly(time))?.checked_mul(precision_ns);
    let since_1970 = nanos.map(Duration::from_nanos).filter(|time| time.as_secs() <= MAX_SECONDS);
    since_1970.map(Some).ok_or(SyntaxError::TimeTooLate(time))
}

/// Returns the columns that the valid lines of a body need, by table.
fn needed_columns(body: &[u8], precision_ns: u64) -> BTreeMap<String, NeededColumns> {
    let (mut lines, mut point, mut tables, mut columns) =
        (Lines::new(body), Point::default(), BTreeMap::new(), 0);
    while let Some((_, parsed)) =
        lines.next_into(&mut point).filter(|_| columns < MAX_NEEDED_COLUMNS)
    {
        if parsed.and_then(|()| time_of(&point, precision_ns)).is_err() {
            continue;
        }
        let name = stela_name(&point.measurement);
        if tables.len() < MAX_MEASUREMENTS && !tables.contains_key(&*name) {
            tables.insert(name.to_string(), NeededColumns::default());
        }
        if let Some(needed) = tables.get_mut(&*name) {
            columns -= needed.columns.len();
            needed.add(&point);
            columns += needed.columns.len();
        }
    }
    tables
}
