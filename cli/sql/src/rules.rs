//! The traversals of a logical plan that all corrections share.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{DFSchema, Result};
use datafusion::config::ConfigOptions;
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{Expr, ExprSchemable as _, LogicalPlan, Operator};
use datafusion::optimizer::AnalyzerRule;

/// An analyzer rule that consists of a name and a function.
#[derive(Debug)]
pub struct Pass(pub &'static str, pub fn(LogicalPlan, &ConfigOptions) -> Result<LogicalPlan>);

impl AnalyzerRule for Pass {
    fn name(&self) -> &str {
        self.0
    }

    fn analyze(&self, plan: LogicalPlan, config: &ConfigOptions) -> Result<LogicalPlan> {
        self.1(plan, config)
    }
}

/// The surroundings of the expressions of one plan node.
pub struct Context<'a> {
    /// The columns of the node's inputs.
    pub schema: DFSchema,
    /// The session's time zone.
    pub zone: &'a str,
}

impl<'a> Context<'a> {
    pub fn new(node: &LogicalPlan, config: &'a ConfigOptions) -> Self {
        let zone = config.execution.time_zone.as_deref().unwrap_or("UTC");
        Self { schema: merge_schema(&node.inputs()), zone }
    }

    /// Returns the type of an expression, and leaves any error for DataFusion to report.
    pub fn type_of(&self, expr: &Expr) -> DataType {
        expr.get_type(&self.schema).unwrap_or(DataType::Null)
    }
}

/// A change to one part of an expression, which must keep that part's type.
pub type Correction = fn(&mut Expr, &Context) -> Result<()>;

/// Applies corrections, in their order, to each part of each expression of a plan whose types are coerced.
pub fn correct(
    plan: LogicalPlan,
    config: &ConfigOptions,
    corrections: &[Correction],
) -> Result<LogicalPlan> {
    let corrected = plan.transform_up_with_subqueries(|node| {
        let context = Context::new(&node, config);
        rewrite_expressions(node, &|mut expr| {
            corrections.iter().try_for_each(|correction| correction(&mut expr, &context))?;
            Ok(Transformed::yes(expr))
        })
    });
    corrected.data()
}

/// Rewrites the nodes of a plan from the leaves up. A rewrite may change types, which the nodes above it then see.
pub fn retype(
    plan: LogicalPlan,
    config: &ConfigOptions,
    rewrite: impl Fn(LogicalPlan, &Context) -> Result<Transformed<LogicalPlan>>,
) -> Result<LogicalPlan> {
    let mut has_new_types = false;
    let rewritten = plan.transform_up_with_subqueries(|node| {
        let context = Context::new(&node, config);
        let node = rewrite(node, &context)?;

        has_new_types |= node.transformed;
        if has_new_types { node.data.recompute_schema().map(Transformed::yes) } else { Ok(node) }
    });
    rewritten.data()
}

/// Rewrites the expressions of a plan node from the leaves up. They keep the names by which other nodes refer to them.
pub fn rewrite_expressions(
    plan: LogicalPlan,
    rewrite_part: &dyn Fn(Expr) -> Result<Transformed<Expr>>,
) -> Result<Transformed<LogicalPlan>> {
    let names = NamePreserver::new(&plan);
    let rewrite = |expr: Expr| -> Result<Transformed<Expr>> {
        let name = names.save(&expr);
        Ok(expr.transform_up(rewrite_part)?.update_data(|expr| name.restore(expr)))
    };
    plan.map_expressions(|expr| match expr {
        Expr::GroupingSet(_) => expr.map_children(rewrite),
        _ => rewrite(expr),
    })
}

/// Returns the operands that an expression compares with each other.
pub fn compared_operands(expr: &mut Expr) -> Vec<&mut Expr> {
    use Operator::{Eq, Gt, GtEq, IsDistinctFrom, IsNotDistinctFrom, Lt, LtEq, NotEq};
    match expr {
        Expr::BinaryExpr(binary)
            if matches!(
                binary.op,
                Eq | NotEq | Lt | LtEq | Gt | GtEq | IsDistinctFrom | IsNotDistinctFrom
            ) =>
        {
            vec![&mut binary.left, &mut binary.right]
        }
        Expr::Between(range) => vec![&mut range.expr, &mut range.low, &mut range.high],
        Expr::InList(list) => [list.expr.as_mut()].into_iter().chain(&mut list.list).collect(),
        Expr::Case(case) if case.expr.is_some() => {
            let values = case.when_then_expr.iter_mut().map(|(value, _)| value);
            values.chain(&mut case.expr).map(Box::as_mut).collect()
        }
        Expr::ScalarFunction(call) if matches!(call.name(), "greatest" | "least" | "nullif") => {
            call.args.iter_mut().collect()
        }
        _ => Vec::new(),
    }
}
