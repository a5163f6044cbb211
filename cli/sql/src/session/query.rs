//! Plans queries, and executes them with parameters.
//!
//! A prepared query keeps its unoptimized plan until a table or a setting changes. It is optimized for each set of
//! parameters, because they determine the pushdown. A [`KeyLookup`] needs no optimization, and [`templates`] spare it
//! the planning too.

pub mod casts;
pub mod guards;
mod templates;

use std::sync::{Arc, Weak};
use std::time::SystemTime;

use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion::common::{Result, ScalarValue};
use datafusion::execution::{SendableRecordBatchStream, SessionState, TaskContext};
use datafusion::logical_expr::LogicalPlan;
use datafusion::physical_plan::execute_stream;
use datafusion::sql::sqlparser::ast;
use futures::StreamExt;
use parking_lot::Mutex;

use self::templates::{Template, TemplateCache};
use super::engine::Engine;
use super::limits::budget::Budget;
use super::limits::{checkpoint, complexity};
use super::parameters;
use super::rows::Rows;
use super::settings::{PUSHDOWN, Settings};
use crate::catalog::{Catalog, Planned};
use crate::dialect::{ColumnNames, mark_doubles};
use crate::error::{SqlError, sqlstate};
use crate::scan::KeyLookup;

/// A `SELECT` or `EXPLAIN` statement, with its latest plan.
pub struct Query {
    statement: Box<ast::Statement>,
    cached: Mutex<Option<CachedPlan>>,
}

#[derive(Clone)]
struct CachedPlan {
    parameter_types: Vec<DataType>,
    schema: SchemaRef,
    plan: Weak<Plan>,
    /// Keeps a reusable plan alive. Any other may hold a listing of all tables, so a session keeps only its latest.
    _reusable: Option<Arc<Plan>>,
}

#[derive(Clone)]
pub struct Plan {
    pub parameter_types: Vec<DataType>,
    pub schema: SchemaRef,
    planned: Arc<Planned>,
    lookup: Option<Arc<KeyLookup>>,
    /// The constants of the statement, if the plan is that of its template.
    constants: Vec<ScalarValue>,
    options: PlanOptions,
    /// The number of the statement during which the plan was made.
    statement_number: u64,
}

impl Plan {
    /// Returns whether the tablets answer the entire query with these parameters.
    fn is_lookup_with(&self, parameters: &[ScalarValue]) -> bool {
        self.lookup.as_ref().is_some_and(|lookup| lookup.accepts(parameters))
    }
}

impl Query {
    pub fn new(statement: ast::Statement) -> Self {
        Self { statement: Box::new(statement), cached: Mutex::new(None) }
    }
}

pub fn changed_result_error() -> SqlError {
    let message = "cached plan must not change result type; prepare the statement again";
    SqlError::new(sqlstate::FEATURE_NOT_SUPPORTED, message)
}

/// The settings on which a plan depends.
#[derive(Clone, PartialEq)]
struct PlanOptions {
    time_zone: String,
    pushdown: bool,
}

impl PlanOptions {
    fn new(settings: &Settings) -> Self {
        Self {
            time_zone: settings.time_zone().to_owned(),
            pushdown: settings.get(PUSHDOWN) == "on",
        }
    }
}

/// A session's access to DataFusion and to the cluster.
pub struct Planner {
    pub catalog: Catalog,
    pub statement_number: u64,
    /// The start of the open transaction block, if there is one.
    pub transaction_start: Option<SystemTime>,
    latest_plan: Option<Arc<Plan>>,
    templates: TemplateCache,
    engine: Engine,
    budget: Arc<Budget>,
    options: PlanOptions,
    state: Box<SessionState>,
    /// Creating a context copies the function registry, so all queries share one.
    context: Arc<TaskContext>,
}

impl Planner {
    pub fn new(engine: Engine, catalog: Catalog, budget: Arc<Budget>, settings: &Settings) -> Self {
        let options = PlanOptions::new(settings);
        let state = Box::new(engine.new_state(&options.time_zone, options.pushdown));
        Self {
            catalog,
            statement_number: 0,
            transaction_start: None,
            latest_plan: None,
            templates: TemplateCache::default(),
            engine,
            budget,
            options,
            context: state.task_ctx(),
            state,
        }
    }

    /// Applies the current settings, and fixes the value of `now()`.
    fn refresh(&mut self, settings: &Settings) {
        let options = PlanOptions::new(settings);
        if options != self.options {
            *self.state = self.engine.new_state(&options.time_zone, options.pushdown);
            self.context = self.state.task_ctx();
            self.options = options;
        }

        self.state.mark_start_execution();
        if let Some(start) = self.transaction_start {
            self.state.execution_props_mut().query_execution_start_time = Some(start.into());
        }
    }

    pub async fn prepare(
        &mut self,
        query: &Query,
        declared: &[Option<DataType>],
        settings: &Settings,
    ) -> Result<Arc<Plan>> {
        self.refresh(settings);
        let plan = Box::pin(self.reuse_or_plan(&query.statement, declared, settings)).await?;
        self.cache(query, &plan);
        Ok(plan)
    }

    async fn reuse_or_plan(
        &mut self,
        statement: &ast::Statement,
        declared: &[Option<DataType>],
        settings: &Settings,
    ) -> Result<Arc<Plan>> {
        let (template, constants) = Template::new(statement, declared);

        // If the table has been dropped, planning reports that.
        if let Some(cached) = self.templates.get(&template)
            && cached.options == self.options
            && self.catalog.is_current(&cached.planned.dependencies).await.unwrap_or(false)
        {
            let reused = Plan { statement_number: self.statement_number, ..Plan::clone(&cached) };
            if constants.is_empty() {
                return Ok(Arc::new(reused));
            }
            if cached.is_lookup_with(&constants) {
                return Ok(Arc::new(Plan { parameter_types: Vec::new(), constants, ..reused }));
            }
            return Box::pin(self.plan(statement, declared, settings)).await;
        }

        let plan = Box::pin(self.plan(statement, declared, settings)).await?;
        if plan.lookup.is_none() || plan.planned.dependencies.is_single_use || !template.is_small()
        {
            return Ok(plan);
        }

        if constants.is_empty() {
            self.templates.insert(template, plan.clone());
        } else if plan.is_lookup_with(&[])
            && let Ok(general) =
                Box::pin(self.plan(&template.statement, &template.parameter_types, settings)).await
        {
            self.templates.insert(template, general);
        }
        Ok(plan)
    }

    fn cache(&mut self, query: &Query, plan: &Arc<Plan>) {
        self.latest_plan = Some(plan.clone());
        *query.cached.lock() = Some(CachedPlan {
            parameter_types: plan.parameter_types.clone(),
            schema: plan.schema.clone(),
            plan: Arc::downgrade(plan),
            _reusable: (!plan.planned.dependencies.is_single_use).then(|| plan.clone()),
        });
    }

    /// Translates a statement into a logical plan, with labels on its [`casts`] if it needs them.
    async fn translate(
        &self,
        statement: &ast::Statement,
        settings: &[(String, String)],
        types: &[Option<DataType>],
    ) -> Result<Planned> {
        let plan = |statement| Box::pin(self.catalog.plan(&self.state, statement, settings, types));
        let outcome = plan(statement.clone()).await;
        if !casts::needs_labels(&outcome) {
            return outcome;
        }

        // The columns are named first, so that none is named after a label.
        let mut labelled = statement.clone();
        let names = ColumnNames::assign(&mut labelled);
        casts::add_labels(&mut labelled);
        let planned = plan(labelled).await?;
        Ok(Planned { column_names: names.of(planned.plan.schema()), ..planned })
    }

    async fn plan(
        &self,
        statement: &ast::Statement,
        declared: &[Option<DataType>],
        settings: &Settings,
    ) -> Result<Arc<Plan>> {
        let settings = settings.all();
        let mut planned = Box::pin(self.translate(statement, &settings, declared)).await?;
        complexity::check_plan(&planned.plan, |_| 0)?;

        // The types of the result can depend on those of the parameters.
        let parameter_types = parameters::infer(statement, &planned.plan, declared)?;
        let complete: Vec<_> = parameter_types.iter().cloned().map(Some).collect();
        if complete != declared {
            planned = Box::pin(self.translate(statement, &settings, &complete)).await?;
        }

        // Type coercion can change the types of the result, unless that consists of a table's own columns.
        let lookup = KeyLookup::plan(&planned.plan);
        let mut typed = planned.plan.clone();
        if lookup.is_none() && matches!(statement, ast::Statement::Query(_)) {
            typed = self.state.analyzer().execute_and_check(
                typed,
                self.state.config_options(),
                |_, _| {},
            )?;
        }
        let columns = typed.schema().fields().iter().zip(&planned.column_names);
        let fields: Vec<_> = columns
            .map(|(field, name)| Field::clone(field).with_name(name).with_nullable(true))
            .collect();

        let schema = Arc::new(Schema::new(fields));
        let options = self.options.clone();
        Ok(Arc::new(Plan {
            parameter_types,
            schema,
            planned: Arc::new(planned),
            lookup: lookup.map(Arc::new),
            constants: Vec::new(),
            options,
            statement_number: self.statement_number,
        }))
    }

    /// Returns the query's plan, after replacing it if it is outdated.
    async fn current_plan(&mut self, query: &Query, settings: &Settings) -> Result<Arc<Plan>> {
        let cached =
            query.cached.lock().clone().expect("a query is prepared before it is executed");
        if let Some(plan) = cached.plan.upgrade()
            && plan.options == self.options
            && (plan.statement_number == self.statement_number
                || self.catalog.is_current(&plan.planned.dependencies).await?)
        {
            return Ok(plan);
        }

        let declared: Vec<_> =
            cached.parameter_types.iter().map(|old| Some(self.in_session_zone(old))).collect();
        let plan = Box::pin(self.plan(&query.statement, &declared, settings)).await?;

        // The client still decodes rows by the description that it received first.
        let describe =
            |field: &Arc<Field>| (field.name().clone(), self.in_session_zone(field.data_type()));
        if !plan.schema.fields().iter().map(describe).eq(cached
            .schema
            .fields()
            .iter()
            .map(describe))
        {
            return Err(changed_result_error().into());
        }

        self.cache(query, &plan);
        Ok(plan)
    }

    /// Replaces the time zone, which is part of a type in Arrow but not in PostgreSQL.
    fn in_session_zone(&self, data_type: &DataType) -> DataType {
        match data_type {
            DataType::Timestamp(unit, Some(_)) => {
                DataType::Timestamp(*unit, Some(self.options.time_zone.as_str().into()))
            }
            other => other.clone(),
        }
    }

    pub async fn execute(
        &mut self,
        query: &Query,
        values: Vec<ScalarValue>,
        settings: &Settings,
    ) -> Result<Rows> {
        self.refresh(settings);
        let plan = self.current_plan(query, settings).await?;
        let mut values = parameters::cast(values, &plan.parameter_types)?;
        values.extend_from_slice(&plan.constants);

        let lookup = plan.lookup.as_ref().map(|lookup| lookup.execute(&values, &self.context));
        let batches = match lookup.transpose()?.flatten() {
            Some(batches) => batches,
            None => Box::pin(self.optimize_and_execute(plan.planned.plan.clone(), values)).await?,
        };

        let command =
            if matches!(*query.statement, ast::Statement::Query(_)) { "SELECT" } else { "EXPLAIN" };
        Ok(Rows::new(command, plan.schema.clone(), batches.boxed(), self.budget.clone()))
    }

    async fn optimize_and_execute(
        &self,
        mut plan: LogicalPlan,
        values: Vec<ScalarValue>,
    ) -> Result<SendableRecordBatchStream> {
        if !values.is_empty() {
            let value_of = |placeholder: &str| values.get(parameters::position(placeholder)?);
            complexity::check_plan(&plan, |placeholder| {
                value_of(placeholder).map_or(0, ScalarValue::size)
            })?;
            plan = mark_doubles(plan, &values)?.with_param_values(values)?;
        }

        self.budget.set_optimizing(true);
        let optimized = self.state.optimize(&plan);
        self.budget.set_optimizing(false);
        self.budget.check()?;

        let physical = self
            .state
            .query_planner()
            .create_physical_plan(&optimized?, self.state.as_ref())
            .await?;
        execute_stream(checkpoint::install(physical, &self.budget)?, self.context.clone())
    }
}
