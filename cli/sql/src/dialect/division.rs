//! Keeps the fraction of a quotient wherever PostgreSQL does.
//!
//! `sum(bigint)` and `extract` are integers here, but `numeric` in PostgreSQL, so dividing them must not truncate. An
//! integer literal is a `bigint` here, but its sum is still an integer there. This rule therefore derives the type
//! that each operand would have in PostgreSQL, also through subqueries.

use std::mem;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, DFSchema, Result, ScalarValue};
use datafusion::config::ConfigOptions;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{
    BinaryExpr, Distinct, Expr, ExprSchemable as _, LogicalPlan, Operator, cast,
};

use crate::rules::{retype, rewrite_expressions};

/// The analyzer rule, which must precede type coercion.
pub(super) fn keep_fractions(plan: LogicalPlan, config: &ConfigOptions) -> Result<LogicalPlan> {
    retype(plan, config, |node, context| {
        let inputs: Vec<LogicalPlan> = node.inputs().into_iter().cloned().collect();
        let scope = std::cell::LazyCell::new(|| Scope::new(inputs.iter().collect()));
        rewrite_expressions(node, &|expr| {
            Ok(widen(expr, &context.schema, |operand| scope.width(operand)))
        })
    })
}

/// Makes an operator compute with doubles if DataFusion would keep fewer digits than PostgreSQL.
fn widen(mut expr: Expr, schema: &DFSchema, width: impl Fn(&Expr) -> Width) -> Transformed<Expr> {
    use Operator::{Divide, Minus, Multiply, Plus};

    let Expr::BinaryExpr(BinaryExpr { left, op: op @ (Plus | Minus | Multiply | Divide), right }) =
        &mut expr
    else {
        return Transformed::no(expr);
    };
    let (Ok(left_type), Ok(right_type)) = (left.get_type(schema), right.get_type(schema)) else {
        return Transformed::no(expr);
    };

    let is_exact = |data_type: &DataType| data_type.is_integer() || data_type.is_decimal();
    let needs_doubles = match (&left_type, &right_type) {
        (DataType::Float32, other) | (other, DataType::Float32) => is_exact(other),
        _ if *op == Divide && is_exact(&left_type) && is_exact(&right_type) => {
            width(left).max(width(right)) == Width::Fractional
        }
        _ => false,
    };

    if needs_doubles {
        for operand in [left, right] {
            **operand = cast(mem::take(operand.as_mut()), DataType::Float64);
        }
    }
    Transformed::new_transformed(expr, needs_doubles)
}

/// The types of PostgreSQL's numbers, in the order in which it promotes them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Width {
    /// `integer`, `smallint`, or no number at all.
    Integer,
    BigInt,
    /// `numeric` or a float.
    Fractional,
}

impl Width {
    fn of(data_type: &DataType) -> Self {
        match data_type {
            DataType::Int64 | DataType::UInt64 => Self::BigInt,
            _ if data_type.is_floating() || data_type.is_decimal() => Self::Fractional,
            _ => Self::Integer,
        }
    }
}

/// The inputs of a plan node, with the widths of their columns.
struct Scope<'a> {
    schema: DFSchema,
    inputs: Vec<(&'a LogicalPlan, Vec<Width>)>,
}

impl<'a> Scope<'a> {
    fn new(inputs: Vec<&'a LogicalPlan>) -> Self {
        let schema = merge_schema(&inputs);
        Self {
            schema,
            inputs: inputs.into_iter().map(|input| (input, output_widths(input))).collect(),
        }
    }

    fn column_width(&self, column: &Column) -> Option<Width> {
        self.inputs.iter().find_map(|(input, widths)| {
            widths.get(input.schema().maybe_index_of_column(column)?).copied()
        })
    }

    fn width(&self, expr: &Expr) -> Width {
        let derived = match expr {
            Expr::Column(column) => self.column_width(column),
            Expr::Literal(ScalarValue::Int64(Some(number)), _) => {
                i32::try_from(*number).is_ok().then_some(Width::Integer)
            }
            Expr::Alias(alias) => Some(self.width(&alias.expr)),
            Expr::Negative(operand) => Some(self.width(operand)),
            Expr::BinaryExpr(binary) => {
                Some(self.width(&binary.left).max(self.width(&binary.right)))
            }
            Expr::Case(case) => {
                let results = case.when_then_expr.iter().map(|(_, result)| result);
                results.chain(&case.else_expr).map(|result| self.width(result)).max()
            }
            Expr::ScalarSubquery(query) => output_widths(&query.subquery).first().copied(),
            Expr::ScalarFunction(call) => self.call_width(call.name(), &call.args),
            Expr::AggregateFunction(call) => self.call_width(call.func.name(), &call.params.args),
            Expr::WindowFunction(call) => self.call_width(call.fun.name(), &call.params.args),
            _ => None,
        };
        derived.unwrap_or_else(|| Width::of(&expr.get_type(&self.schema).unwrap_or(DataType::Null)))
    }

    fn call_width(&self, function: &str, arguments: &[Expr]) -> Option<Width> {
        let mut widths = arguments.iter().map(|argument| self.width(argument));
        match function {
            "sum" if widths.next()? == Width::Integer => Some(Width::BigInt),
            "sum" | "date_part" | "ceil" | "floor" | "power" | "round" | "trunc" => {
                Some(Width::Fractional)
            }
            "array_position" | "cardinality" => Some(Width::Integer),
            "coalesce" | "greatest" | "least" => widths.max(),
            "abs" | "first_value" | "labelled" | "lag" | "last_value" | "lead" | "max" | "min"
            | "nth_value" | "nullif" => widths.next(),
            _ => None,
        }
    }
}

/// Returns the width of each column of a plan.
fn output_widths(plan: &LogicalPlan) -> Vec<Width> {
    let scope = Scope::new(plan.inputs());
    let count = plan.schema().fields().len();
    let by_position = |width: &dyn Fn(usize) -> Option<Width>| {
        (0..count).map(|position| width(position).unwrap_or(Width::Integer)).collect()
    };

    // The other plans pass their input columns on by name, and compute some leading or trailing ones.
    let (leading, trailing): (&[Expr], &[Expr]) = match plan {
        // A recursive query has the types of its first term.
        LogicalPlan::RecursiveQuery(_) => return scope.inputs[0].1.clone(),
        LogicalPlan::SubqueryAlias(_) | LogicalPlan::Union(_) => {
            return by_position(&|position| {
                scope.inputs.iter().filter_map(|(_, widths)| widths.get(position).copied()).max()
            });
        }
        LogicalPlan::Values(list) => {
            return by_position(&|position| {
                list.values.iter().map(|row| scope.width(&row[position])).max()
            });
        }
        // The bounds of a series are usually literals.
        LogicalPlan::TableScan(scan) if scan.table_name.table() == "generate_series()" => {
            return vec![Width::Integer; count];
        }
        LogicalPlan::Projection(projection) => (&projection.expr, &[]),
        LogicalPlan::Distinct(Distinct::On(distinct)) => (&distinct.select_expr, &[]),
        LogicalPlan::Aggregate(aggregate) => (&aggregate.group_expr, &aggregate.aggr_expr),
        LogicalPlan::Window(window) => (&[], &window.window_expr),
        _ => (&[], &[]),
    };

    by_position(&|position| {
        let from_end = (position + trailing.len()).checked_sub(count);
        let expr = from_end.map(|index| &trailing[index]).or(leading.get(position));
        if let Some(expr) = expr.filter(|expr| !matches!(expr, Expr::GroupingSet(_))) {
            return Some(scope.width(expr));
        }

        let (table, field) = plan.schema().qualified_field(position);
        let passed_on = scope.column_width(&Column::from((table, field)));
        passed_on.or(Some(Width::of(field.data_type())))
    })
}
