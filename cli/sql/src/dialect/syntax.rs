//! Inspects and builds syntax trees.

use std::mem;
use std::ops::ControlFlow;

use datafusion::common::{DataFusionError, Result};
use datafusion::sql::sqlparser::ast::{
    Expr, Ident, ObjectName, ObjectNamePart, Select, SetExpr, Value, ValueWithSpan, Visit,
    visit_expressions, visit_expressions_mut,
};
use datafusion::sql::sqlparser::dialect::PostgreSqlDialect;
use datafusion::sql::sqlparser::parser::Parser;

/// Returns the name that an identifier stands for, which is in lowercase unless it is quoted.
pub fn normalize(identifier: &Ident) -> String {
    match identifier.quote_style {
        Some(_) => identifier.value.clone(),
        None => identifier.value.to_ascii_lowercase(),
    }
}

/// Returns the name of a function, type or collation without the optional schema `pg_catalog`.
pub fn builtin_name(name: &ObjectName) -> String {
    let parts: Vec<String> =
        name.0.iter().filter_map(ObjectNamePart::as_ident).map(normalize).collect();
    parts.join(".").trim_start_matches("pg_catalog.").to_owned()
}

/// Returns the name of the column if the expression is a column reference.
pub fn column_name(expr: &Expr) -> Option<String> {
    match expr {
        Expr::Identifier(name) => Some(normalize(name)),
        Expr::CompoundIdentifier(parts) => parts.last().map(normalize),
        Expr::Nested(inner) => column_name(inner),
        _ => None,
    }
}

/// Returns the expression within any casts and parentheses.
pub fn without_casts(expr: &Expr) -> &Expr {
    match expr {
        Expr::Cast { expr: inner, .. } | Expr::Nested(inner) => without_casts(inner),
        _ => expr,
    }
}

/// Returns the `SELECT` that names the columns of a query.
pub fn first_select(body: &SetExpr) -> Option<&Select> {
    match body {
        SetExpr::Select(select) => Some(select),
        SetExpr::Query(query) => first_select(&query.body),
        SetExpr::SetOperation { left, .. } => first_select(left),
        _ => None,
    }
}

/// Returns whether any expression in a tree satisfies the predicate.
pub fn contains(tree: &impl Visit, predicate: impl Fn(&Expr) -> bool) -> bool {
    let check = |expr: &Expr| {
        if predicate(expr) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    visit_expressions(tree, check).is_break()
}

/// Returns whether the expression is a call with `OVER`.
pub fn is_window_call(expr: &Expr) -> bool {
    matches!(expr, Expr::Function(call) if call.over.is_some())
}

/// Returns whether the expression is a number with a decimal point.
pub fn is_decimal_literal(expr: &Expr) -> bool {
    matches!(expr, Expr::Value(ValueWithSpan { value: Value::Number(digits, _), .. }) if digits.contains('.'))
}

/// Returns whether the expression is a parameter, such as `$1`.
pub fn is_parameter(expr: &Expr) -> bool {
    matches!(expr, Expr::Value(ValueWithSpan { value: Value::Placeholder(_), .. }))
}

/// Returns whether the expression is a call whose result differs each time.
pub fn is_random(expr: &Expr) -> bool {
    matches!(expr, Expr::Function(call) if matches!(builtin_name(&call.name).as_str(), "random" | "rand" | "uuid"))
}

/// Moves an expression out of its tree, leaving `NULL`.
pub fn take(expr: &mut Expr) -> Expr {
    mem::replace(expr, Expr::value(Value::Null))
}

/// Returns a parser for a fragment of SQL.
pub fn parser(sql: &str) -> Result<Parser<'static>> {
    Ok(Parser::new(&PostgreSqlDialect {}).try_with_sql(sql)?)
}

/// Parses a template, and moves the arguments to its placeholders. Each placeholder may occur only once, so that
/// nested expansions cannot grow exponentially.
pub fn expand(template: &str, arguments: &mut [&mut Expr]) -> Result<Expr> {
    let mut expansion = parser(template)?.parse_expr()?;
    let _: ControlFlow<()> = visit_expressions_mut(&mut expansion, |expr| {
        if let Expr::Value(ValueWithSpan { value: Value::Placeholder(name), .. }) = expr
            && let Ok(number) = name[1..].parse::<usize>()
        {
            *expr = take(arguments[number - 1]);
        }
        ControlFlow::Continue(())
    });
    Ok(expansion)
}

/// Stops a visitor at an error.
pub fn stop_on_error<T>(result: Result<T>) -> ControlFlow<DataFusionError, T> {
    result.map_or_else(ControlFlow::Break, ControlFlow::Continue)
}
