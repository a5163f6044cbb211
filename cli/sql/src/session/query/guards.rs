//! Lets one operand of `AND` or `OR` protect another from an error, as in `i <> 0 AND 10 / i > 1`.
//!
//! DataFusion evaluates all operands for a whole batch, and reorders them. If that fails, each operand is evaluated
//! again for only those rows that the others leave undecided.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use datafusion::arrow::array::{BooleanArray, RecordBatch};
use datafusion::arrow::compute::{and_kleene, or_kleene};
use datafusion::arrow::datatypes::{FieldRef, Schema};
use datafusion::common::Result;
use datafusion::common::cast::as_boolean_array;
use datafusion::common::tree_node::{
    Transformed, TransformedResult as _, TreeNode as _, TreeNodeRecursion,
};
use datafusion::logical_expr::{ColumnarValue, Operator};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::BinaryExpr;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::filter::{FilterExec, FilterExecBuilder};
use datafusion::physical_plan::projection::ProjectionExec;

type Expression = Arc<dyn PhysicalExpr>;

/// Applies [`guard`] to the expressions of a filter or a projection.
pub fn with_guards(plan: Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    if let Some(filter) = plan.downcast_ref::<FilterExec>() {
        let predicate = guard(filter.predicate(), true)?;
        return Ok(Arc::new(FilterExecBuilder::from(filter).with_predicate(predicate).build()?));
    }

    let Some(projection) = plan.downcast_ref::<ProjectionExec>() else { return Ok(plan) };
    let mut columns = projection.expr().to_vec();
    for column in &mut columns {
        column.expr = guard(&column.expr, false)?;
    }
    if columns == projection.expr() {
        return Ok(plan);
    }
    let input = projection.input().clone();
    Ok(Arc::new(ProjectionExec::try_new_with_schema_metadata(columns, input, &plan.schema())?))
}

/// Wraps the outermost `AND` and `OR` operators of an expression. A filter need not tell null from false.
pub fn guard(root: &Expression, is_filter: bool) -> Result<Expression> {
    let guarded = root.clone().transform_down(|chain| {
        let operator = chain.downcast_ref::<BinaryExpr>().map(|binary| *binary.op());
        let Some(operator) = operator.filter(Operator::is_logic_operator) else {
            return Ok(Transformed::no(chain));
        };
        let is_filter = is_filter && Arc::ptr_eq(&chain, root);
        let guarded: Expression = Arc::new(Guarded { chain: [chain], operator, is_filter });
        Ok(Transformed::new(guarded, true, TreeNodeRecursion::Jump))
    });
    guarded.data()
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Guarded {
    /// The traits cannot be derived for a bare `Arc` of a trait object.
    chain: [Expression; 1],
    operator: Operator,
    is_filter: bool,
}

impl Guarded {
    fn operands<'a>(&self, chain: &'a Expression) -> Vec<&'a Expression> {
        match chain.downcast_ref::<BinaryExpr>().filter(|binary| *binary.op() == self.operator) {
            Some(binary) => [self.operands(binary.left()), self.operands(binary.right())].concat(),
            None => vec![chain],
        }
    }

    fn evaluate_lazily(&self, batch: &RecordBatch) -> Result<ColumnarValue> {
        let is_and = self.operator == Operator::And;
        let combine = if is_and { and_kleene } else { or_kleene };
        let is_undecided = |value: Option<bool>| {
            Some(value.map_or(!(is_and && self.is_filter), |value| value == is_and))
        };
        let mut result = BooleanArray::from(vec![is_and; batch.num_rows()]);

        // An operand that fails is queued again with its error, which stands unless fewer rows are undecided by then.
        let operands = self.operands(&self.chain[0]);
        let mut queue: VecDeque<_> = operands.into_iter().map(|operand| (operand, None)).collect();
        while let Some((operand, failure)) = queue.pop_front() {
            let undecided: BooleanArray = result.iter().map(is_undecided).collect();
            if let Some((error, rows)) = failure
                && rows == undecided.true_count()
            {
                return Err(error);
            }

            match guard(operand, self.is_filter)?.evaluate_selection(batch, &undecided) {
                Ok(values) => {
                    result =
                        combine(&result, as_boolean_array(&values.into_array(batch.num_rows())?)?)?
                }
                Err(error) => queue.push_back((operand, Some((error, undecided.true_count())))),
            }
        }
        Ok(ColumnarValue::Array(Arc::new(result)))
    }
}

impl fmt::Display for Guarded {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        fmt::Display::fmt(&self.chain[0], formatter)
    }
}

impl PhysicalExpr for Guarded {
    fn evaluate(&self, batch: &RecordBatch) -> Result<ColumnarValue> {
        self.chain[0].evaluate(batch).or_else(|_| self.evaluate_lazily(batch))
    }

    fn return_field(&self, input: &Schema) -> Result<FieldRef> {
        self.chain[0].return_field(input)
    }

    fn children(&self) -> Vec<&Expression> {
        self.chain.iter().collect()
    }

    fn with_new_children(self: Arc<Self>, children: Vec<Expression>) -> Result<Expression> {
        guard(&children[0], self.is_filter)
    }

    fn fmt_sql(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        self.chain[0].fmt_sql(formatter)
    }
}
