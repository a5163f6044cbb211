//! The configuration of DataFusion.

use std::sync::Arc;
use std::time::Duration;

use datafusion::common::Result;
use datafusion::execution::disk_manager::{DiskManagerBuilder, DiskManagerMode};
use datafusion::execution::object_store::ObjectStoreUrl;
use datafusion::execution::runtime_env::RuntimeEnvBuilder;
use datafusion::execution::{SessionState, SessionStateBuilder};
use datafusion::prelude::SessionConfig;

use super::limits::budget::Budget;
use super::limits::checkpoint::BATCH_ROWS;
use super::limits::functions;
use super::limits::host::{Host, Interruption};
use super::query::casts;
use crate::error::SqlError;
use crate::{aggregate, as_of, dialect, scan};

/// These functions can create any Arrow type, including fixed-size types that take gigabytes for one null.
const REMOVED_FUNCTIONS: [&str; 2] = ["arrow_cast", "arrow_try_cast"];

/// The limits that the operator sets.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The memory for the queries of all sessions.
    pub memory_bytes: usize,
    /// The memory for the queries, cursors and prepared statements of one session.
    pub query_memory_bytes: usize,
    /// The default and maximum of `statement_timeout`. Zero means none.
    pub statement_timeout: Duration,
}

/// Cancels a session's statement from another thread.
pub struct Canceller(Arc<Budget>);

impl Canceller {
    /// Cancels the current statement, if there is one.
    pub fn cancel(&self) {
        self.0.interrupt(Interruption::Cancelled);
    }
}

/// The functions, rules and budget of a process's only session.
#[derive(Clone)]
pub struct Engine {
    pub(super) limits: Limits,
    builder: Arc<SessionStateBuilder>,
    budget: Arc<Budget>,
}

impl Engine {
    /// Creates an engine without file formats, object stores or temporary files.
    pub fn new(limits: Limits, host: Arc<dyn Host>) -> Result<Self, SqlError> {
        let budget = Arc::new(Budget::new(host, limits.query_memory_bytes));
        let no_disk = DiskManagerBuilder::default().with_mode(DiskManagerMode::Disabled);
        let runtime = RuntimeEnvBuilder::new()
            .with_disk_manager_builder(no_disk)
            .with_memory_pool(budget.pool.clone())
            .build_arc()?;
        runtime.deregister_object_store(ObjectStoreUrl::local_filesystem().as_ref())?;

        let mut builder = SessionStateBuilder::new_with_default_features();
        *builder.file_formats() = None;
        *builder.table_factories() = None;
        let functions = builder.scalar_functions().get_or_insert_default();
        functions.retain(|function| !REMOVED_FUNCTIONS.contains(&function.name()));
        functions.push(casts::label_function());

        let mut builder = aggregate::register(scan::register(dialect::configure(builder)));
        functions::register(&mut builder, &budget);
        let builder = builder.with_query_planner(Arc::new(as_of::QueryPlannerWithAsOf));
        Ok(Self { limits, builder: Arc::new(builder.with_runtime_env(runtime)), budget })
    }

    /// Returns the time and memory that the session may use.
    pub fn budget(&self) -> Arc<Budget> {
        self.budget.clone()
    }

    /// Returns a handle that cancels the session's statements.
    pub fn canceller(&self) -> Canceller {
        Canceller(self.budget())
    }

    pub(super) fn new_state(&self, time_zone: &str, pushdown: bool) -> SessionState {
        // A session has one thread, so more partitions would only add work.
        let mut config = SessionConfig::new().with_target_partitions(1).with_batch_size(BATCH_ROWS);
        scan::set_pushdown(&mut config, pushdown);

        let options = config.options_mut();
        options.catalog.create_default_catalog_and_schema = false;
        options.execution.time_zone = Some(time_zone.to_owned());
        options.explain.physical_plan_only = true;
        options.sql_parser.map_string_types_to_utf8view = false;
        // This optimization allocates as many groups as the LIMIT allows, outside the pool.
        options.optimizer.enable_topk_aggregation = false;
        // Only file scans can use these filters.
        options.optimizer.enable_dynamic_filter_pushdown = false;
        options.optimizer.enable_aggregate_dynamic_filter_pushdown = false;
        options.optimizer.enable_join_dynamic_filter_pushdown = false;
        options.optimizer.enable_topk_dynamic_filter_pushdown = false;
        // PostgreSQL's clients rely on the order of a subquery.
        options.sql_parser.enable_subquery_sort_elimination = false;

        self.builder.as_ref().clone().with_config(config).build()
    }
}
