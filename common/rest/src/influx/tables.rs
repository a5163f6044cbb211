//! Finds the tables of a request's measurements, and creates the tables and columns that are missing.
//!
//! **Invariants**
//! * The time for which a request waits for unavailable nameservers does not depend on its number of measurements.
//! * A dropped line changes no table.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stela_client::{Code, ColumnType, NewTable, Refusal};
use stela_common::guard::Caller;
use stela_types::access::Role;
use stela_types::point::{MERGE_LEVEL, NANOS_COLUMN, SERIES_COLUMN};
use stela_types::schema::{ColumnSources, Table, check_name, limits};
use tokio::task::coop::consume_budget;

use super::columns::{ColumnMap, MappedColumn, TIME_COLUMN};
use super::error::{DropReason, Excerpt};
use super::line::{LineStart, Point};
use super::mapping::{Mismatch, RowBuffers, Target};
use super::timed_lines::TimedLines;
use crate::threads::Lane;
use crate::upstream::{TABLE_REFRESH_TIMEOUT, Upstream};
use crate::{Gateway, TablePath};

/// The time after which a lookup fails, so that a collector gets its answer within its default timeout of 5 s.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of steps in which that time is counted.
const LOOKUP_TIMEOUT_STEPS: u32 = 60;
/// The limit on the changes to one table. A concurrent request may take the name of a planned column.
const MAX_CHANGES: usize = 8;
/// The limit on the tables that a request creates. Its retry continues with the others.
const MAX_NEW_TABLES: usize = 1000;
/// The limit on the tags and fields of a new table, which also needs columns for the series and the time.
const MAX_NEW_COLUMNS: usize = limits::COLUMNS - 3;

/// The columns that some lines need.
#[derive(Default)]
struct Additions {
    cells: Vec<MappedColumn>,
    needs_nanos: bool,
}

impl Additions {
    fn columns(&self) -> Vec<(String, ColumnType)> {
        let nanos = self.needs_nanos.then(|| (NANOS_COLUMN.to_owned(), ColumnType::Int));
        self.cells.iter().map(|column| (column.name.clone(), column.kind)).chain(nanos).collect()
    }

    fn sources(&self) -> ColumnSources {
        self.cells
            .iter()
            .filter_map(|column| Some((column.name.clone(), column.source.clone()?)))
            .collect()
    }
}

/// The tables of a database, as one request sees them.
pub(super) struct Catalog<'a> {
    upstream: &'a Arc<Upstream>,
    other_lane: &'a Upstream,
    caller: Option<&'a Caller>,
    db: &'a str,
    /// The remaining time for which the request waits for the refresh of cached tables.
    refresh_budget: Mutex<Duration>,
    /// The tables whose cached handles have turned out to be stale.
    stale: Mutex<BTreeSet<String>>,
    /// The error of a lookup, which the later lookups share.
    lookup_error: OnceLock<Refusal>,
    new_tables: AtomicUsize,
}

impl<'a> Catalog<'a> {
    pub(super) fn new(
        gateway: &'a Gateway,
        lane: Lane,
        caller: Option<&'a Caller>,
        db: &'a str,
    ) -> Self {
        let other_lane = match lane {
            Lane::Regular => Lane::Bulk,
            Lane::Bulk => Lane::Regular,
        };
        Self {
            upstream: gateway.upstream(lane),
            other_lane: gateway.upstream(other_lane),
            caller,
            db,
            refresh_budget: Mutex::new(TABLE_REFRESH_TIMEOUT),
            stale: Mutex::default(),
            lookup_error: OnceLock::new(),
            new_tables: AtomicUsize::new(0),
        }
    }

    fn path(&self, table: &str) -> TablePath {
        TablePath { db: self.db.to_owned(), table: table.to_owned() }
    }

    /// Returns whether the nameservers have failed to answer the last refresh.
    pub(super) fn is_unresponsive(&self) -> bool {
        self.upstream.is_unresponsive()
    }

    pub(super) fn mark_stale(&self, name: &str) {
        self.stale.lock().insert(name.to_owned());
    }

    /// Returns a table that this server has opened before. Fails if the request has no memory for it.
    pub(super) async fn cached(&self, name: &str) -> Result<Option<Target>, Refusal> {
        if self.stale.lock().contains(name) {
            return Ok(None);
        }

        // The batches of a collector grow during an outage, and then arrive in the other lane.
        let path = self.path(name);
        self.upstream.inherit_table(&path, self.other_lane);

        let started = Instant::now();
        let budget =
            if self.is_unresponsive() { Duration::ZERO } else { *self.refresh_budget.lock() };
        let table = self.upstream.cached_table(&path, budget).await;
        *self.refresh_budget.lock() = budget.saturating_sub(started.elapsed());

        match table {
            Some(table) => Target::new(table).await.map(Some),
            None => Ok(None),
        }
    }

    /// Creates or extends a table for the `deferred` lines. Even on error, `target` is its latest known definition.
    pub(super) async fn prepare(
        &self,
        name: &str,
        target: &mut Option<Target>,
        lines: &TimedLines<'_>,
        deferred: &[LineStart],
    ) -> Result<(), Refusal> {
        for _ in 0..MAX_CHANGES {
            *target = self.open(name).await?;
            let mut additions = plan(target.as_mut(), lines, deferred).await;
            if additions.columns().is_empty() {
                return Ok(());
            }

            // A column with a suffix needs its recorded source. For a new table, the level is known only in the next
            // round.
            if additions.cells.iter().any(MappedColumn::has_suffix) {
                match target.as_mut().filter(|target| target.table.format_level() >= MERGE_LEVEL) {
                    Some(target) => {
                        target.infer_fields(self.upstream.client().await?).await?;
                        additions = plan(Some(target), lines, deferred).await;
                    }
                    None => additions.cells.retain(|column| !column.has_suffix()),
                }
            }
            if target.is_some() && additions.columns().is_empty() {
                let text =
                    "a tag or field whose name is taken needs format level 5: upgrade all servers";
                return Err(Refusal::new(Code::InvalidParameter, text));
            }

            self.apply(name, target.as_ref(), additions).await?;
        }
        Err(Refusal::new(Code::Busy, "the table is being changed concurrently"))
    }

    /// Creates the table, or adds the columns to `target`, as far as the caller's role permits.
    async fn apply(
        &self,
        name: &str,
        target: Option<&Target>,
        mut additions: Additions,
    ) -> Result<(), Refusal> {
        // The column for nanoseconds belongs to the time, so it needs no further role.
        let allowed =
            self.caller.map_or(Ok(()), |caller| caller.require_role(Role::Operator, Some(self.db)));
        match allowed {
            Err(_) if target.is_some() && additions.needs_nanos => additions.cells.clear(),
            allowed => allowed?,
        }

        let columns = additions.columns();
        tracing::info!(
            user = self.caller.map(Caller::name),
            db = self.db,
            table = name,
            change = if target.is_some() { "add columns" } else { "create" },
            columns = columns.len(),
            "changing a table for line protocol"
        );
        match target {
            Some(target) => {
                target.table.add_columns_with_sources(&columns, &additions.sources()).await
            }
            None => self.create(name, &additions).await,
        }
    }

    /// Fetches the current definition of a table. A missing table is `None`, but a missing database is an error.
    async fn open(&self, name: &str) -> Result<Option<Target>, Refusal> {
        check_name("table", name).map_err(|_| {
            Refusal::new(
                Code::InvalidParameter,
                format!("its name is longer than {} bytes", limits::NAME),
            )
        })?;
        if let Some(error) = self.lookup_error.get() {
            return Err(error.clone());
        }

        let lookup = async {
            match self.upstream.open(&self.path(name)).await {
                Err(error) if error.code == Code::TableNotFound => {
                    self.upstream.client().await?.admin().use_db(self.db).await.map(|_| None)
                }
                opened => opened.map(Some),
            }
        };
        match with_lookup_timeout(lookup).await {
            Ok(Some(table)) => Target::new(table).await.map(Some),
            Ok(None) => Ok(None),
            Err(error) => Err(self.lookup_error.get_or_init(|| error).clone()),
        }
    }

    /// Creates a table, unless another request is faster.
    async fn create(&self, name: &str, additions: &Additions) -> Result<(), Refusal> {
        if self.new_tables.fetch_add(1, Ordering::Relaxed) >= MAX_NEW_TABLES {
            return Err(Refusal::new(
                Code::Busy,
                format!("a request creates at most {MAX_NEW_TABLES} tables"),
            ));
        }

        let mut table = NewTable::new(name)
            .in_db(self.db)
            .allow_missing_replicas()
            .required(SERIES_COLUMN, ColumnType::Varchar)
            .required(TIME_COLUMN, ColumnType::Timestamp)
            .index("series", &[SERIES_COLUMN], Some(TIME_COLUMN))
            .column_sources(additions.sources());
        for (name, kind) in additions.columns() {
            table = table.column(&name, kind);
        }

        // The definition itself is valid, so any error is due to the cluster or to the defaults of the database.
        match self.upstream.client().await?.create_table(table).await {
            Err(error) if error.code == Code::InvalidParameter => {
                Err(Refusal::new(Code::Busy, error.text))
            }
            created => created.or_else(|error| ignore(Code::TableExists, error)),
        }
    }
}

/// Limits the time of a read from the nameservers.
pub(super) async fn with_lookup_timeout<T>(
    lookup: impl Future<Output = Result<T, Refusal>>,
) -> Result<T, Refusal> {
    let text = "the nameservers do not respond: a majority of them must be up";
    tokio::select! {
        biased;
        outcome = lookup => outcome,
        () = lookup_timeout() => Err(Refusal::new(Code::RpcFailed, text)),
    }
}

/// Waits for [`LOOKUP_TIMEOUT`], in which a stall of this thread counts as one step.
///
/// Bulk requests share a thread of low priority, and a lookup makes no progress while that thread is busy or starved.
/// That delay must not be blamed on the nameservers, because some collectors never retry.
async fn lookup_timeout() {
    for _ in 0..LOOKUP_TIMEOUT_STEPS {
        tokio::time::sleep(LOOKUP_TIMEOUT / LOOKUP_TIMEOUT_STEPS).await;
    }
}

/// Turns an error with the expected code into success.
pub(super) fn ignore(expected: Code, error: Refusal) -> Result<(), Refusal> {
    if error.code == expected { Ok(()) } else { Err(error) }
}

/// Returns the columns that the valid ones of the `deferred` lines need in a table, or in a new one.
async fn plan(
    mut target: Option<&mut Target>,
    lines: &TimedLines<'_>,
    deferred: &[LineStart],
) -> Additions {
    let mut map = target.as_ref().map_or_else(map_of_new_table, |target| target.map.clone());
    let existing = map.columns.len();
    let mut needs_nanos = false;
    let mut point = Point::default();
    let mut buffers = RowBuffers::default();

    for line in deferred {
        consume_budget().await;
        let Some(time) = lines.parse_again(*line, &mut point) else { continue };
        let Some(target) = &mut target else {
            let fits = extend_new_table(&mut map, &point).is_ok();
            let is_finer_than_millis = time.subsec_nanos() % 1_000_000 != 0;
            needs_nanos |= fits && is_finer_than_millis;
            continue;
        };

        // Lines that fit already are mapped too, because they may claim columns without a source.
        if !matches!(target.row(&point, time, &mut buffers), Err(Mismatch::Invalid(_))) {
            let max_columns = target.table.schema().max_columns(target.table.format_level());
            // One column stays free if the table may still need it for nanoseconds.
            let fits =
                map.extend_for(&point, max_columns - usize::from(target.may_gain_nanos)).is_ok();
            needs_nanos |= fits && target.lacks_nanos_for(time);
        }
    }
    Additions { cells: map.columns.split_off(existing), needs_nanos }
}

fn map_of_new_table() -> ColumnMap {
    ColumnMap::new(&Table::new("", 1, 1), &[])
}

fn extend_new_table(map: &mut ColumnMap, point: &Point<'_>) -> Result<(), DropReason> {
    let mut series = String::new();
    point.write_series(&mut series);
    if series.len() > limits::KEY {
        return Err(DropReason::SeriesTooLong(series.len()));
    }
    map.extend_for(point, MAX_NEW_COLUMNS)
}

/// Explains why [`Catalog::prepare`], which has returned `error`, has created no table for a point.
pub(super) fn reason_for_missing_table(
    name: &str,
    point: &Point<'_>,
    error: Option<&Refusal>,
) -> DropReason {
    let not_created = |cause| DropReason::TableNotCreated { table: Excerpt::of(name), cause };
    match error {
        Some(error) => not_created(error.clone()),
        None => match extend_new_table(&mut map_of_new_table(), point) {
            Ok(()) => not_created(Code::Busy.into()),
            Err(reason) => reason,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_unanswered_lookup_times_out() {
        let started = tokio::time::Instant::now();

        let outcome = with_lookup_timeout::<()>(std::future::pending()).await;

        assert_eq!(outcome.unwrap_err().code, Code::RpcFailed);
        assert_eq!(started.elapsed().as_secs(), LOOKUP_TIMEOUT.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn a_lookup_survives_stalls_of_its_own_thread() {
        let stalled_lookup = async {
            for _ in 0..5 {
                tokio::time::advance(LOOKUP_TIMEOUT).await;
            }
            Ok(())
        };

        assert!(with_lookup_timeout(stalled_lookup).await.is_ok());
    }
}
