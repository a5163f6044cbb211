//! The logical plan of an as-of join. It has one input, because its table is never scanned.

use std::cmp::Ordering;
use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

use datafusion::arrow::datatypes::{Field, Schema};
use datafusion::common::{Column, DFSchema, DFSchemaRef, Result};
use datafusion::logical_expr::{Expr, LogicalPlan, UserDefinedLogicalNodeCore};

use crate::scan::NewestRows;

/// Appends to each row all columns of the row that it finds in a table, or nulls.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct AsOfJoin {
    input: LogicalPlan,
    /// The values of the key columns, followed by the bound of the time if there is one.
    pub(super) operands: Vec<Expr>,
    pub(super) rows: NewestRows,
    schema: DFSchemaRef,
}

/// Returns the output for a column of the table. Its name differs from those of the input, because the optimizer tells
/// by unqualified names which filters may precede the join.
pub(super) fn found_column(position: usize) -> Column {
    Column::new_unqualified(format!("as_of/{position}"))
}

/// Returns the fields that a join appends.
pub(super) fn found_fields(rows: &NewestRows) -> Vec<Field> {
    let schema = rows.schema();
    let fields = schema.fields().iter().enumerate().map(|(position, field)| {
        Field::new(found_column(position).name, field.data_type().clone(), true)
    });
    fields.collect()
}

impl AsOfJoin {
    pub(super) fn new(input: LogicalPlan, operands: Vec<Expr>, rows: NewestRows) -> Result<Self> {
        let found = DFSchema::try_from(Schema::new(found_fields(&rows)))?;
        let schema = Arc::new(input.schema().join(&found)?);
        Ok(Self { input, operands, rows, schema })
    }
}

impl PartialOrd for AsOfJoin {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        (self == other).then_some(Ordering::Equal)
    }
}

impl UserDefinedLogicalNodeCore for AsOfJoin {
    fn name(&self) -> &str {
        "StelaAsOfJoin"
    }

    fn inputs(&self) -> Vec<&LogicalPlan> {
        vec![&self.input]
    }

    fn schema(&self) -> &DFSchemaRef {
        &self.schema
    }

    fn expressions(&self) -> Vec<Expr> {
        self.operands.clone()
    }

    fn with_exprs_and_inputs(
        &self,
        operands: Vec<Expr>,
        mut inputs: Vec<LogicalPlan>,
    ) -> Result<Self> {
        Self::new(inputs.swap_remove(0), operands, self.rows.clone())
    }

    fn prevent_predicate_push_down_columns(&self) -> HashSet<String> {
        found_fields(&self.rows).iter().map(|field| field.name().clone()).collect()
    }

    fn necessary_children_exprs(&self, outputs: &[usize]) -> Option<Vec<Vec<usize>>> {
        let inputs = self.input.schema().fields().len();
        Some(vec![outputs.iter().copied().filter(|position| *position < inputs).collect()])
    }

    fn supports_limit_pushdown(&self) -> bool {
        true
    }

    fn fmt_for_explain(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        write!(formatter, "{}: {:?}", self.name(), self.rows)
    }
}
