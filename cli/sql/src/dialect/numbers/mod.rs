//! Computes with each number as PostgreSQL does with its type, which [`kinds`] derives.
//!
//! A `numeric` that a cast has produced is an Arrow decimal. Any other, such as a literal, a quotient or an average, is a
//! double, with which [`decimal`] computes. It keeps its fraction in a division, and rounds a tie away from zero. A float
//! rounds a tie to the even integer.

mod decimal;
mod kinds;

use std::mem;

use datafusion::arrow::datatypes::DataType::{self, Float32, Float64, Int32};
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{Result, ScalarValue, not_impl_err};
use datafusion::config::ConfigOptions;
use datafusion::functions::expr_fn::round;
use datafusion::logical_expr::expr::{InList, ScalarFunction, WindowFunctionParams};
use datafusion::logical_expr::{BinaryExpr, Cast, Expr, LogicalPlan, Operator, cast, lit};

pub use self::kinds::Kind;
use self::kinds::Scope;
use crate::kernel::{Kernel, map_elements};
use crate::rules::{Context, rewrite_expressions};
use crate::values::numeric;

/// The functions that PostgreSQL has only for doubles, whereas DataFusion would compute with a `real`.
const DOUBLE_FUNCTIONS: &str = "acos acosh asin asinh atan atan2 atanh cbrt cos cosh cot degrees exp ln log10 \
                                radians sin sinh sqrt tan tanh";

/// The analyzer rule, which must precede type coercion.
pub(super) fn apply_kinds(plan: LogicalPlan, _: &ConfigOptions) -> Result<LogicalPlan> {
    rewrite_plan(plan, None).data()
}

fn rewrite_plan(plan: LogicalPlan, outer: Option<&Scope>) -> Result<Transformed<LogicalPlan>> {
    // The second term of a recursive query reads rows that have the kinds of the first.
    let first_term = match &plan {
        LogicalPlan::RecursiveQuery(query) => Some((query.name.clone(), query.static_term.clone())),
        _ => None,
    };
    let recursion = first_term.as_ref().map(|(name, term)| Scope::of_work_table(name, term, outer));
    let plan = plan.map_children(|input| rewrite_plan(input, recursion.as_ref().or(outer)))?;

    let inputs: Vec<LogicalPlan> = plan.data.inputs().into_iter().cloned().collect();
    let scope = Scope::new(inputs.iter().collect(), outer);
    let plan = plan
        .transform_data(|node| {
            node.map_subqueries(|subquery| rewrite_plan(subquery, Some(&scope)))
        })?
        .transform_data(|node| rewrite_expressions(node, &|expr| rewrite(expr, &scope)))?;

    if plan.transformed { plan.map_data(LogicalPlan::recompute_schema) } else { Ok(plan) }
}

fn rewrite(mut expr: Expr, scope: &Scope) -> Result<Transformed<Expr>> {
    let replacement = match &mut expr {
        Expr::BinaryExpr(binary) => rewrite_operator(binary, scope),
        Expr::Cast(cast) => rewrite_cast(cast, scope),
        Expr::InList(list) => rewrite_list(list, scope),
        Expr::Case(case) => {
            let results = case.when_then_expr.iter_mut().map(|(_, result)| result);
            let results = results.chain(&mut case.else_expr).map(Box::as_mut);
            narrow_to_real(results.collect(), scope).then(|| expr.clone())
        }
        Expr::ScalarFunction(call) => rewrite_call(call, scope),
        Expr::AggregateFunction(call) => {
            widen_addends(call.func.name(), &mut call.params.args, scope).then(|| expr.clone())
        }
        Expr::WindowFunction(call) => {
            check_frame(&call.params, scope)?;
            widen_addends(call.fun.name(), &mut call.params.args, scope).then(|| expr.clone())
        }
        _ => None,
    };
    Ok(replacement.map_or(Transformed::no(expr), Transformed::yes))
}

/// Keeps `avg` from truncating after four more places than its decimals have. Returns whether it has changed anything.
fn widen_addends(function: &str, arguments: &mut [Expr], scope: &Scope) -> bool {
    let ("avg", [addend]) = (function, arguments) else { return false };
    let addend_type = scope.type_of(addend);
    let is_affected = addend_type.is_decimal() && !numeric::is_unconstrained(&addend_type);
    if is_affected {
        *addend = cast(mem::take(addend), numeric::UNCONSTRAINED);
    }
    is_affected
}

/// Rejects a frame whose bounds DataFusion would compute in binary, so that `0.4 - 0.1` would exclude `0.3`.
fn check_frame(window: &WindowFunctionParams, scope: &Scope) -> Result<()> {
    let frame = &window.window_frame;
    if let [key] = &window.order_by[..]
        && [&frame.start_bound, &frame.end_bound]
            .iter()
            .any(|bound| bound.to_string().contains('.'))
        && scope.type_of(&key.expr) == Float64
        && scope.kind(&key.expr) == Kind::Numeric
    {
        return not_impl_err!(
            "this RANGE frame does not support a fraction; cast its sort key to numeric or float8"
        );
    }
    Ok(())
}

fn rewrite_operator(binary: &mut BinaryExpr, scope: &Scope) -> Option<Expr> {
    let BinaryExpr { left, op, right } = binary;
    if op.is_logic_operator() {
        return None;
    }
    if *op == Operator::StringConcat {
        return write_numerics([left.as_mut(), right.as_mut()], scope)
            .then(|| Expr::BinaryExpr(binary.clone()));
    }

    let types = [scope.type_of(left), scope.type_of(right)];
    if !types.iter().all(DataType::is_numeric) {
        return None;
    }
    let kind = || scope.kind(left).max(scope.kind(right));
    let with_operands_as = |target: DataType| {
        let [left, right] =
            [&left, &right].map(|operand| Box::new(cast(Expr::clone(operand), target.clone())));
        Some(Expr::BinaryExpr(BinaryExpr::new(left, *op, right)))
    };

    let has_real = types.contains(&Float32);
    if matches!(op, Operator::BitwiseShiftLeft | Operator::BitwiseShiftRight) {
        return with_operands_as(Int32).filter(|_| scope.kind(left) == Kind::Integer);
    }
    if has_real && types.iter().any(DataType::is_decimal) {
        return with_operands_as(Float64);
    }

    let kernel = decimal::arithmetic(*op)?;
    let is_division = *op == Operator::Divide;
    if has_real && types.iter().any(DataType::is_integer) {
        with_operands_as(Float64)
    } else if (types.contains(&Float64) || is_division) && kind() == Kind::Numeric {
        Some(kernel.call(vec![mem::take(left), mem::take(right)]))
    } else if is_division && !types.iter().any(DataType::is_floating) && kind() == Kind::Float {
        // Functions such as `round` return a double for an integer in PostgreSQL.
        with_operands_as(Float64)
    } else if *op == Operator::Multiply && types.iter().all(numeric::is_unconstrained) {
        // The scales add up, so that a third factor would leave no room for the integer part.
        Some(cast(Expr::BinaryExpr(binary.clone()), numeric::UNCONSTRAINED))
    } else {
        None
    }
}

/// Rounds a number that is cast to an integer, which DataFusion would truncate.
fn rewrite_cast(Cast { expr, field }: &mut Cast, scope: &Scope) -> Option<Expr> {
    let target = field.data_type();
    if target.is_string() {
        write_numerics([expr.as_mut()], scope).then_some(())?;
    } else if element_type(target).is_integer() {
        let source = scope.type_of(expr);
        if source.is_decimal() {
            **expr = round(vec![mem::take(expr)]);
        } else if !element_type(&source).is_floating() {
            return None;
        } else if scope.kind(expr) == Kind::Numeric {
            Kernel::float("round_away", f64::round).wrap(expr);
        } else {
            Kernel::float("round_even", f64::round_ties_even).wrap(expr);
        }
    } else {
        return None;
    }
    Some(Expr::Cast(Cast::new_from_field(mem::take(expr), field.clone())))
}

fn element_type(data_type: &DataType) -> &DataType {
    match data_type {
        DataType::List(element) => element_type(element.data_type()),
        scalar => scalar,
    }
}

/// Narrows the constants that a `real` is compared with. PostgreSQL does so only if it has several.
fn rewrite_list(list: &mut InList, scope: &Scope) -> Option<Expr> {
    let constants: Vec<_> = list.list.iter_mut().filter(|item| !item.any_column_refs()).collect();
    if constants.len() < 2 {
        return None;
    }

    let operands = constants.into_iter().chain([list.expr.as_mut()]).collect();
    narrow_to_real(operands, scope).then(|| Expr::InList(list.clone()))
}

/// Casts the `numeric` values next to a `real`, unless there is also a double. Returns whether it has cast any.
fn narrow_to_real(mut operands: Vec<&mut Expr>, scope: &Scope) -> bool {
    if !operands.iter().any(|operand| scope.type_of(operand) == Float32) {
        return false;
    }
    operands.retain(|operand| scope.type_of(operand) != Float32);
    if operands.iter().map(|operand| scope.kind(operand)).max() != Some(Kind::Numeric) {
        return false;
    }

    for operand in operands {
        *operand = cast(mem::take(operand), Float32);
    }
    true
}

fn rewrite_call(call: &mut ScalarFunction, scope: &Scope) -> Option<Expr> {
    let name = call.func.name();
    match (name, &mut call.args[..]) {
        ("round" | "trunc", [number, places @ ..]) if scope.type_of(number).is_floating() => {
            if scope.kind(number) == Kind::Numeric {
                let places = places.first_mut().map_or(lit(0), mem::take);
                return Some(decimal::rounding(name).call(vec![mem::take(number), places]));
            }

            let is_affected = name == "round" && places.is_empty();
            let kernel = Kernel::float("round_even", f64::round_ties_even);
            return is_affected.then(|| kernel.call(vec![mem::take(number)]));
        }
        // The scale of the result would change once the optimizer has evaluated the number of places.
        ("round" | "trunc", [number, _]) if scope.type_of(number).is_decimal() => {
            let rounded = Expr::ScalarFunction(call.clone());
            let result_type = scope.type_of(&rounded);
            return Some(cast(rounded, result_type));
        }
        ("log", [_, _]) | ("power", _) => {
            // PostgreSQL has a logarithm with a base only for `numeric`.
            let is_log = name == "log";
            let result = Expr::ScalarFunction(call.clone());
            let is_affected = scope.type_of(&result) == Float64
                && (is_log || scope.kind(&result) == Kind::Numeric);
            return is_affected.then(|| decimal::significant_digits().call(vec![result]));
        }
        ("coalesce" | "greatest" | "least", values) => {
            narrow_to_real(values.iter_mut().collect(), scope).then_some(())?
        }
        // Only the comparison is made with doubles.
        ("nullif", [value, _]) if scope.type_of(value) == Float32 => {
            return Some(cast(Expr::ScalarFunction(call.clone()), Float32));
        }
        ("concat" | "concat_ws", parts) => write_numerics(parts, scope).then_some(())?,
        ("to_hex", [number])
            if scope.type_of(number).is_integer() && scope.kind(number) == Kind::Integer =>
        {
            *number = mem::take(number) & lit(i64::from(u32::MAX));
        }
        (_, arguments) if DOUBLE_FUNCTIONS.split(' ').any(|function| function == name) => {
            arguments.iter().any(|argument| scope.type_of(argument) == Float32).then_some(())?;
            for argument in arguments {
                *argument = cast(mem::take(argument), Float64);
            }
        }
        _ => return None,
    }
    Some(Expr::ScalarFunction(call.clone()))
}

/// Converts the doubles that stand for a `numeric` to text. Returns whether there were any.
fn write_numerics<'a>(operands: impl IntoIterator<Item = &'a mut Expr>, scope: &Scope) -> bool {
    let mut is_changed = false;
    for operand in operands {
        if scope.type_of(operand) == Float64 && scope.kind(operand) == Kind::Numeric {
            decimal::text().wrap(operand);
            is_changed = true;
        }
    }
    is_changed
}

/// Converts the operand of a coerced cast from or to a decimal, for which Arrow would compute with powers of ten.
pub(super) fn correct_cast(expr: &mut Expr, context: &Context) -> Result<()> {
    let Expr::Cast(Cast { expr: operand, field }) = expr else { return Ok(()) };
    let target = field.data_type().clone();
    let element = element_type(&target).clone();
    let source = context.type_of(operand);
    if source.is_nested() == target.is_nested()
        && numeric::needs_conversion(element_type(&source), &element)
    {
        let kernel = Kernel::unary("convert_number", move |numbers| {
            map_elements(numbers, &|numbers| numeric::convert(numbers, &element))
        });
        kernel.returning(target).wrap(operand);
    } else if numeric::scale(&source)
        .zip(numeric::scale(&target))
        .is_some_and(|(from, to)| to < from)
    {
        // The simplifier would remove this cast from a comparison, although it rounds.
        Kernel::unary("reduce_scale", |numbers| Ok(numbers.clone()))
            .returning(target)
            .wrap(operand);
    }
    Ok(())
}

/// Casts each parameter that is a double, so that its value is not taken for a decimal literal.
pub fn mark_doubles(plan: LogicalPlan, values: &[ScalarValue]) -> Result<LogicalPlan> {
    if !values.iter().any(|value| value.data_type() == Float64) {
        return Ok(plan);
    }

    let mark = |expr: Expr| {
        let is_double = matches!(&expr, Expr::Placeholder(parameter)
            if parameter.field.as_ref().is_some_and(|field| *field.data_type() == Float64));
        Ok(if is_double { Transformed::yes(cast(expr, Float64)) } else { Transformed::no(expr) })
    };
    plan.transform_up_with_subqueries(|node| rewrite_expressions(node, &mark)).data()
}
