//! Supplies DataFusion's planner with the tables and functions of one statement. It knows no file formats or URLs.

use std::cell::Cell;
use std::collections::HashMap;
use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Field, SchemaRef};
use datafusion::catalog::{TableFunctionArgs, TableProvider};
use datafusion::common::{DFSchema, Result, TableReference, plan_err};
use datafusion::config::ConfigOptions;
use datafusion::datasource::cte_worktable::CteWorkTable;
use datafusion::datasource::{ViewTable, provider_as_source};
use datafusion::execution::SessionState;
use datafusion::logical_expr::planner::{
    ContextProvider, ExprPlanner, RelationPlanner, TypePlanner,
};
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::{
    AggregateUDF, Expr, ExprSchemable, HigherOrderUDF, LogicalPlan, LogicalPlanBuilder, ScalarUDF,
    TableSource, WindowUDF,
};
use datafusion::optimizer::simplify_expressions::ExprSimplifier;
use datafusion::sql::planner::{PlannerContext, SqlToRel};
use datafusion::sql::sqlparser::ast::Statement;

use super::snapshot::Snapshot;
use super::{builtins, functions};
use crate::as_of::AsOfPlanner;
use crate::dialect::{CommonColumnsFirst, Kind, PostgresTypes, WithoutDependencies, times};

/// Everything that one statement can refer to.
pub struct PlanningContext<'a> {
    state: &'a SessionState,
    tables: HashMap<TableReference, Arc<dyn TableProvider>>,
    snapshot: Arc<Snapshot>,
    relation_planners: [Arc<dyn RelationPlanner>; 3],
    is_single_use: Cell<bool>,
}

impl<'a> PlanningContext<'a> {
    pub fn new(
        state: &'a SessionState,
        tables: HashMap<TableReference, Arc<dyn TableProvider>>,
        snapshot: Snapshot,
        joins: AsOfPlanner,
    ) -> Self {
        Self {
            state,
            tables,
            snapshot: Arc::new(snapshot),
            relation_planners: [
                Arc::new(WithoutDependencies::default()),
                Arc::new(CommonColumnsFirst),
                Arc::new(joins),
            ],
            is_single_use: Cell::new(false),
        }
    }

    /// Plans a statement, with the types that the client has declared for its parameters.
    pub fn plan(
        &self,
        mut statement: Statement,
        parameter_types: &[Option<DataType>],
    ) -> Result<LogicalPlan> {
        times::rewrite_syntax(&mut statement)?;

        let to_field = |data_type| Arc::new(Field::new("", data_type, true));
        let parameters =
            parameter_types.iter().map(|declared| declared.clone().map(to_field)).collect();
        let mut scope = PlannerContext::new().with_prepare_param_data_types(parameters);
        SqlToRel::new(self).sql_statement_to_plan_with_context(statement, &mut scope)
    }

    /// Returns whether planning has used values that may differ in the next execution.
    pub fn is_single_use(&self) -> bool {
        self.is_single_use.get()
    }

    /// Evaluates an argument of a table function. These functions accept only literals, and only 64-bit integers.
    fn evaluate(&self, argument: Expr) -> Result<Expr> {
        let context = SimplifyContext::builder()
            .with_config_options(self.state.config_options().clone())
            .with_query_execution_start_time(
                self.state.execution_props().query_execution_start_time,
            )
            .build();
        let simplifier = ExprSimplifier::new(context);
        let schema = DFSchema::empty();

        let plan = LogicalPlanBuilder::empty(true).project([argument])?.build()?;
        let plan = self.state.analyzer().execute_and_check(plan, self.options(), |_, _| {})?;
        let mut argument = plan.expressions().swap_remove(0).unalias();
        if argument.get_type(&schema)?.is_integer() {
            argument = argument.cast_to(&DataType::Int64, &schema)?;
        }
        simplifier.simplify(argument)
    }
}

impl ContextProvider for PlanningContext<'_> {
    fn get_table_source(&self, name: TableReference) -> Result<Arc<dyn TableSource>> {
        match self.tables.get(&name) {
            Some(table) => Ok(provider_as_source(table.clone())),
            None => plan_err!("table '{name}' not found"),
        }
    }

    fn get_table_function_source(
        &self,
        name: &str,
        mut arguments: Vec<Expr>,
    ) -> Result<Arc<dyn TableSource>> {
        if name == "pg_get_keywords" {
            return builtins::keywords().map(provider_as_source);
        }
        let Some(function) = self.state.table_functions().get(name) else {
            return plan_err!("table function '{name}' not found");
        };

        self.is_single_use.set(true);
        let has_bigint =
            arguments.iter().any(|argument| Kind::of_constant(argument) == Kind::BigInt);
        times::type_series_arguments(&mut arguments, self.options());
        let arguments = arguments
            .into_iter()
            .map(|argument| self.evaluate(argument))
            .collect::<Result<Vec<_>>>()?;
        let series = match times::calendar_series(name, &arguments)? {
            Some(series) => Arc::new(series),
            None => function
                .create_table_provider_with_args(TableFunctionArgs::new(&arguments, self.state))?,
        };

        // DataFusion compares scans by name, so the name includes the arguments. It also tells the values' `Kind`.
        let prefix = if has_bigint { "bigint " } else { "" };
        let scan_name = TableReference::bare(format!("{prefix}{name}({arguments:?})"));
        let scan = LogicalPlanBuilder::scan(scan_name, provider_as_source(series), None)?;
        Ok(provider_as_source(Arc::new(ViewTable::new(scan.build()?, None))))
    }

    fn create_cte_work_table(&self, name: &str, schema: SchemaRef) -> Result<Arc<dyn TableSource>> {
        Ok(provider_as_source(Arc::new(CteWorkTable::new(name, schema))))
    }

    fn get_function_meta(&self, name: &str) -> Option<Arc<ScalarUDF>> {
        // Stela allows an unquoted column named `user`, which must not silently become the name of the session's user.
        if name == "user" && self.tables.values().any(|table| table.schema().index_of(name).is_ok())
        {
            return None;
        }

        if let Some(function) = functions::find(name, &self.snapshot) {
            self.is_single_use.set(true);
            return Some(Arc::new(function));
        }

        // Functions such as `now` depend on the session's time zone.
        let function = self.state.scalar_functions().get(name)?;
        let configured = function.inner().with_updated_config(self.options());
        Some(configured.map_or_else(|| function.clone(), Arc::new))
    }

    fn get_higher_order_meta(&self, name: &str) -> Option<Arc<HigherOrderUDF>> {
        self.state.higher_order_functions().get(name).cloned()
    }

    fn get_aggregate_meta(&self, name: &str) -> Option<Arc<AggregateUDF>> {
        self.state.aggregate_functions().get(name).cloned()
    }

    fn get_window_meta(&self, name: &str) -> Option<Arc<WindowUDF>> {
        self.state.window_functions().get(name).cloned()
    }

    fn get_expr_planners(&self) -> &[Arc<dyn ExprPlanner>] {
        self.state.expr_planners()
    }

    fn get_relation_planners(&self) -> &[Arc<dyn RelationPlanner>] {
        &self.relation_planners
    }

    fn get_type_planner(&self) -> Option<Arc<dyn TypePlanner>> {
        Some(Arc::new(PostgresTypes))
    }

    fn get_variable_type(&self, _: &[String]) -> Option<DataType> {
        None
    }

    fn options(&self) -> &ConfigOptions {
        self.state.config_options()
    }

    fn udf_names(&self) -> Vec<String> {
        self.state.scalar_functions().keys().cloned().collect()
    }

    fn higher_order_function_names(&self) -> Vec<String> {
        self.state.higher_order_functions().keys().cloned().collect()
    }

    fn udaf_names(&self) -> Vec<String> {
        self.state.aggregate_functions().keys().cloned().collect()
    }

    fn udwf_names(&self) -> Vec<String> {
        self.state.window_functions().keys().cloned().collect()
    }
}
