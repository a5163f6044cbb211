//! Derives the type that a number would have in PostgreSQL, also through subqueries.
//!
//! DataFusion's types tell too little. An integer literal is a `bigint` here, `sum(bigint)` and `extract` are integers
//! instead of `numeric`, and a decimal literal is a double.

use std::cell::OnceCell;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::{Column, DFSchema, ScalarValue};
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{Distinct, Expr, ExprSchemable as _, LogicalPlan};

/// The start of the name of the scan of a series whose bounds are of the type `integer`.
const INTEGER_SERIES: &str = "generate_series(";

/// The types of PostgreSQL's numbers, in the order in which it promotes them. An array has the kind of its elements.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    /// `integer`, `smallint`, or no number at all.
    Integer,
    /// `bigint`.
    BigInt,
    /// `numeric`.
    Numeric,
    /// `real` or `double precision`.
    Float,
}

impl Kind {
    /// Returns the kind of an expression without columns.
    pub fn of_constant(constant: &Expr) -> Self {
        Scope::new(Vec::new(), None).kind(constant)
    }

    fn of(data_type: &DataType) -> Self {
        match data_type {
            DataType::Int64 | DataType::UInt64 => Self::BigInt,
            DataType::List(element) => Self::of(element.data_type()),
            _ if data_type.is_decimal() => Self::Numeric,
            _ if data_type.is_floating() => Self::Float,
            _ => Self::Integer,
        }
    }
}

/// The inputs of a plan node.
pub(super) struct Scope<'a> {
    schema: DFSchema,
    inputs: Vec<&'a LogicalPlan>,
    /// The kinds of each input's columns, which most nodes never need.
    kinds: OnceCell<Vec<Vec<Kind>>>,
    /// The scope of the enclosing query.
    outer: Option<&'a Scope<'a>>,
    /// The name under which a recursive query reads the rows of the only input.
    work_table: Option<&'a str>,
}

impl<'a> Scope<'a> {
    pub(super) fn new(inputs: Vec<&'a LogicalPlan>, outer: Option<&'a Self>) -> Self {
        Self {
            schema: merge_schema(&inputs),
            inputs,
            kinds: OnceCell::new(),
            outer,
            work_table: None,
        }
    }

    pub(super) fn of_work_table(
        name: &'a str,
        rows: &'a LogicalPlan,
        outer: Option<&'a Self>,
    ) -> Self {
        Self { work_table: Some(name), ..Self::new(vec![rows], outer) }
    }

    /// Returns the type of an expression, and leaves any error for DataFusion to report.
    pub(super) fn type_of(&self, expr: &Expr) -> DataType {
        expr.get_type(&self.schema).unwrap_or(DataType::Null)
    }

    pub(super) fn kind(&self, expr: &Expr) -> Kind {
        let derived = match expr {
            Expr::Column(column) => self.column_kind(column),
            Expr::OuterReferenceColumn(_, column) => self.outer_kind(column),
            Expr::Literal(ScalarValue::Int64(Some(number)), _) => {
                i32::try_from(*number).is_ok().then_some(Kind::Integer)
            }
            Expr::Literal(ScalarValue::Float64(_), _) => Some(Kind::Numeric),
            Expr::Alias(alias) => Some(self.kind(&alias.expr)),
            Expr::Negative(operand) => Some(self.kind(operand)),
            Expr::BinaryExpr(binary) if binary.op.is_logic_operator() => Some(Kind::Integer),
            Expr::BinaryExpr(binary) => Some(self.kind(&binary.left).max(self.kind(&binary.right))),
            Expr::Case(case) => {
                let results = case.when_then_expr.iter().map(|(_, result)| result);
                results.chain(&case.else_expr).map(|result| self.kind(result)).max()
            }
            Expr::ScalarSubquery(query) => {
                output_kinds(&query.subquery, Some(self)).first().copied()
            }
            Expr::ScalarFunction(call) => self.call_kind(call.name(), &call.args),
            Expr::AggregateFunction(call) => self.call_kind(call.func.name(), &call.params.args),
            Expr::WindowFunction(call) => self.call_kind(call.fun.name(), &call.params.args),
            _ => None,
        };
        derived.unwrap_or_else(|| Kind::of(&self.type_of(expr)))
    }

    fn input_kinds(&self) -> &[Vec<Kind>] {
        self.kinds.get_or_init(|| {
            self.inputs.iter().map(|input| output_kinds(input, self.outer)).collect()
        })
    }

    fn column_kind(&self, column: &Column) -> Option<Kind> {
        let mut inputs = self.inputs.iter().zip(self.input_kinds());
        inputs.find_map(|(input, kinds)| Some(kinds[input.schema().maybe_index_of_column(column)?]))
    }

    fn outer_kind(&self, column: &Column) -> Option<Kind> {
        let outer = self.outer?;
        outer.column_kind(column).or_else(|| outer.outer_kind(column))
    }

    fn work_table_kind(&self, name: &str, position: usize) -> Option<Kind> {
        if self.work_table == Some(name) {
            return self.input_kinds()[0].get(position).copied();
        }
        self.outer?.work_table_kind(name, position)
    }

    fn call_kind(&self, function: &str, arguments: &[Expr]) -> Option<Kind> {
        let mut kinds = arguments.iter().map(|argument| self.kind(argument));
        let numeric_or_float = |kind| if kind == Kind::Numeric { kind } else { Kind::Float };

        match function {
            "sum" => Some(match kinds.next()? {
                Kind::Integer => Kind::BigInt,
                kind => kind.max(Kind::Numeric),
            }),
            "avg" | "stddev" | "stddev_pop" | "var" | "var_pop" => {
                Some(kinds.next()?.max(Kind::Numeric))
            }
            // The field of `extract` is in capitals or in quotes, and that of `date_part` never is.
            "date_part" => {
                let field = arguments.first()?.as_literal()?.try_as_str()??;
                Some(if field.starts_with(char::is_lowercase) {
                    Kind::Float
                } else {
                    Kind::Numeric
                })
            }
            _ if function.starts_with("decimal_") => Some(Kind::Numeric),
            "ceil" | "exp" | "floor" | "ln" | "log" | "log10" | "power" | "round" | "sqrt"
            | "trunc" => kinds.max().map(numeric_or_float),
            "array_position" | "cardinality" => Some(Kind::Integer),
            "coalesce" | "generate_series" | "greatest" | "least" | "make_array" => kinds.max(),
            "abs" | "array_agg" | "array_element" | "first_value" | "labelled" | "lag"
            | "last_value" | "lead" | "max" | "min" | "nth_value" | "nullif" | "operand" => {
                kinds.next()
            }
            _ => None,
        }
    }
}

/// Returns the kind of each column of a plan.
fn output_kinds(plan: &LogicalPlan, outer: Option<&Scope>) -> Vec<Kind> {
    let scope = Scope::new(plan.inputs(), outer);
    let count = plan.schema().fields().len();
    let greatest_input = |position: usize| {
        scope.input_kinds().iter().filter_map(|kinds| kinds.get(position).copied()).max()
    };

    let derive = |position: usize| {
        let (table, field) = plan.schema().qualified_field(position);
        let computed = match plan {
            // A recursive query has the types of its first term.
            LogicalPlan::RecursiveQuery(_) => return Some(scope.input_kinds()[0][position]),
            LogicalPlan::SubqueryAlias(_) | LogicalPlan::Union(_) => {
                return greatest_input(position);
            }
            LogicalPlan::Unnest(unnest) => {
                return greatest_input(unnest.dependency_indices[position]);
            }
            LogicalPlan::Values(list) => {
                return list.values.iter().map(|row| values_kind(&row[position], &scope)).max();
            }
            LogicalPlan::TableScan(scan) if scan.table_name.table().starts_with(INTEGER_SERIES) => {
                return Some(Kind::Integer);
            }
            LogicalPlan::TableScan(scan) => {
                return scope.work_table_kind(scan.table_name.table(), position);
            }
            LogicalPlan::Projection(projection) => projection.expr.get(position),
            LogicalPlan::Distinct(Distinct::On(distinct)) => distinct.select_expr.get(position),
            LogicalPlan::Aggregate(aggregate) => {
                match (position + aggregate.aggr_expr.len()).checked_sub(count) {
                    Some(index) => aggregate.aggr_expr.get(index),
                    None => aggregate
                        .group_expr
                        .get(position)
                        .filter(|key| !matches!(key, Expr::GroupingSet(_))),
                }
            }
            LogicalPlan::Window(window) => {
                let index = (position + window.window_expr.len()).checked_sub(count);
                index.map(|index| &window.window_expr[index])
            }
            _ => None,
        };

        // All other columns come from an input, under the same name.
        match computed {
            Some(expr) => Some(scope.kind(expr)),
            None => scope.column_kind(&Column::from((table, field))),
        }
    };

    let fields = plan.schema().fields().iter().enumerate();
    fields
        .map(|(position, field)| derive(position).unwrap_or(Kind::of(field.data_type())))
        .collect()
}

/// Ignores the cast with which DataFusion gives an integer or a null the type of the decimal literals in other rows.
/// A statement's own cast of an integer has a quoted operand by now.
fn values_kind(value: &Expr, scope: &Scope) -> Kind {
    match value {
        Expr::Cast(cast)
            if *cast.field.data_type() == DataType::Float64
                && matches!(
                    cast.expr.as_literal(),
                    Some(ScalarValue::Null | ScalarValue::Int64(_))
                ) =>
        {
            Kind::Numeric
        }
        _ => scope.kind(value),
    }
}
