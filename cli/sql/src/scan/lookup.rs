//! Answers `SELECT columns FROM table WHERE key = $1 .. ORDER BY time DESC LIMIT n` without DataFusion's optimizer.
//!
//! DataFusion has to optimize a prepared statement for each set of parameters, which would dominate such a short read.
//! A lookup recognizes the statement once, and each execution only derives a selection from the parameters.

use std::collections::BTreeSet;
use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, SchemaRef};
use datafusion::common::{Result, ScalarValue};
use datafusion::datasource::source_as_provider;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::logical_expr::utils::split_conjunction_owned;
use datafusion::logical_expr::{Expr, LogicalPlan};

use super::read::Read;
use super::table::StelaTable;

/// A query that the tablets may be able to answer entirely.
#[derive(Debug)]
pub struct KeyLookup {
    table: StelaTable,
    schema: SchemaRef,
    /// The position in the table of each result column.
    outputs: Vec<usize>,
    filters: Vec<Expr>,
    /// The position in the table of the column by which the rows are sorted in descending order.
    descending_column: Option<usize>,
    limit: Option<Box<Expr>>,
}

impl KeyLookup {
    /// Recognizes a lookup in an unoptimized plan.
    pub fn plan(plan: &LogicalPlan) -> Option<Self> {
        let lookup = match plan {
            LogicalPlan::Limit(limit) if limit.skip.is_none() => {
                Self { limit: limit.fetch.clone(), ..Self::plan_unlimited(&limit.input)? }
            }
            _ => Self::plan_unlimited(plan)?,
        };

        // A scan returns each column only once.
        let distinct_outputs: BTreeSet<_> = lookup.outputs.iter().collect();
        if distinct_outputs.len() < lookup.outputs.len() {
            return None;
        }
        Some(Self { schema: plan.schema().inner().clone(), ..lookup })
    }

    fn plan_unlimited(plan: &LogicalPlan) -> Option<Self> {
        match plan {
            LogicalPlan::Filter(filter) => {
                let table = scanned_table(&filter.input)?;
                let schema = plan.schema().inner().clone();
                let outputs = (0..schema.fields().len()).collect();
                let filters = split_conjunction_owned(filter.predicate.clone());
                Some(Self { table, schema, outputs, filters, descending_column: None, limit: None })
            }
            LogicalPlan::Projection(projection) => {
                let lookup = Self::plan_unlimited(&projection.input)?;
                let outputs =
                    projection.expr.iter().map(|expr| lookup.position(expr, &projection.input));
                let outputs = outputs.collect::<Option<_>>()?;
                Some(Self { outputs, ..lookup })
            }
            LogicalPlan::Sort(sort) if sort.fetch.is_none() => {
                let [order] = &sort.expr[..] else { return None };
                let lookup = Self::plan_unlimited(&sort.input).filter(|_| !order.asc)?;
                let column = lookup.position(&order.expr, &sort.input)?;
                Some(Self { descending_column: Some(column), ..lookup })
            }
            _ => None,
        }
    }

    /// Returns the position in the table of a column of `input`, which is the plan that this lookup replaces.
    fn position(&self, expr: &Expr, input: &LogicalPlan) -> Option<usize> {
        match expr {
            Expr::Alias(alias) => self.position(&alias.expr, input),
            Expr::Column(column) => {
                self.outputs.get(input.schema().maybe_index_of_column(column)?).copied()
            }
            _ => None,
        }
    }

    /// Returns whether the lookup can be executed with these parameters.
    pub fn accepts(&self, parameters: &[ScalarValue]) -> bool {
        self.bind(parameters).is_some()
    }

    /// Starts the lookup, or returns `None` if DataFusion has to execute the query with these parameters.
    pub fn execute(
        &self,
        parameters: &[ScalarValue],
        context: &Arc<TaskContext>,
    ) -> Result<Option<SendableRecordBatchStream>> {
        Ok(self.bind(parameters).map(|read| read.execute(context.clone())))
    }

    fn bind(&self, parameters: &[ScalarValue]) -> Option<Read> {
        let (selection, remaining) = self.table.select(&self.filters, parameters);
        let is_ordered = self.descending_column.is_none()
            || self.descending_column == selection.descending_column();
        if selection.keys.is_none() || !remaining.is_empty() || !is_ordered {
            return None;
        }

        let mut read = self.table.read(selection, &self.outputs, self.schema.clone());
        if let Some(limit) = &self.limit {
            let rows = self
                .table
                .translator(parameters)
                .value(limit)
                .filter(|rows| rows.data_type().is_integer())?;
            let rows = i64::try_from(rows.cast_to(&DataType::Int64).ok()?).ok()?;
            read.limit = Some(usize::try_from(rows).ok()?);
        }
        Some(read)
    }
}

/// Returns the table of a plan that has all its rows and columns.
fn scanned_table(plan: &LogicalPlan) -> Option<StelaTable> {
    match plan {
        LogicalPlan::SubqueryAlias(alias) => scanned_table(&alias.input),
        LogicalPlan::TableScan(scan)
            if scan.projection.is_none() && scan.filters.is_empty() && scan.fetch.is_none() =>
        {
            source_as_provider(&scan.source).ok()?.downcast_ref::<StelaTable>().cloned()
        }
        _ => None,
    }
}
