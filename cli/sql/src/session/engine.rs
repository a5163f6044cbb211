//! The configuration of DataFusion that all sessions share.

use std::sync::Arc;
use std::time::Duration;

use datafusion::common::Result;
use datafusion::execution::disk_manager::{DiskManagerBuilder, DiskManagerMode};
use datafusion::execution::memory_pool::GreedyMemoryPool;
use datafusion::execution::object_store::ObjectStoreUrl;
use datafusion::execution::runtime_env::{RuntimeEnv, RuntimeEnvBuilder};
use datafusion::execution::{SessionState, SessionStateBuilder};
use datafusion::prelude::SessionConfig;

use super::limits::budget::Budget;
use super::limits::checkpoint::BATCH_ROWS;
use super::limits::functions;
use crate::error::SqlError;
use crate::{aggregate, dialect, scan};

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

/// The functions, rules and memory pool of a process.
#[derive(Clone)]
pub struct Engine {
    pub(super) limits: Limits,
    builder: Arc<SessionStateBuilder>,
    runtime: Arc<RuntimeEnv>,
    pool: Arc<GreedyMemoryPool>,
}

impl Engine {
    /// Creates an engine without file formats, object stores or temporary files.
    pub fn new(limits: Limits) -> Result<Self, SqlError> {
        let no_disk = DiskManagerBuilder::default().with_mode(DiskManagerMode::Disabled);
        let runtime = RuntimeEnvBuilder::new().with_disk_manager_builder(no_disk).build_arc()?;
        runtime.deregister_object_store(ObjectStoreUrl::local_filesystem().as_ref())?;

        let mut builder = SessionStateBuilder::new_with_default_features();
        *builder.file_formats() = None;
        *builder.table_factories() = None;
        let functions = builder.scalar_functions().get_or_insert_default();
        functions.retain(|function| !REMOVED_FUNCTIONS.contains(&function.name()));

        let builder = Arc::new(aggregate::register(scan::register(dialect::configure(builder))));
        Ok(Self {
            limits,
            builder,
            runtime,
            pool: Arc::new(GreedyMemoryPool::new(limits.memory_bytes)),
        })
    }

    pub(super) fn new_budget(&self) -> Arc<Budget> {
        Arc::new(Budget::new(self.pool.clone(), self.limits.query_memory_bytes))
    }

    pub(super) fn new_state(
        &self,
        budget: &Arc<Budget>,
        time_zone: &str,
        pushdown: bool,
    ) -> SessionState {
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

        let runtime =
            RuntimeEnv { memory_pool: budget.pool.clone(), ..self.runtime.as_ref().clone() };
        let mut builder =
            self.builder.as_ref().clone().with_config(config).with_runtime_env(Arc::new(runtime));
        functions::register(&mut builder, budget);
        builder.build()
    }
}
