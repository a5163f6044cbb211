//! Compares rows such as `(a, b)` field by field. DataFusion compares them as structs, in which a null is a value.

use datafusion::common::{Result, not_impl_err, plan_err};
use datafusion::sql::sqlparser::ast::BinaryOperator::{
    self, And, Eq, Gt, GtEq, Lt, LtEq, NotEq, Or,
};
use datafusion::sql::sqlparser::ast::{Expr, GroupByExpr, Value};

use super::copies::CopyBudget;
use super::positional_arguments;
use crate::dialect::syntax::{builtin_name, expand, take};

/// Each field makes the expansion of `<` two levels deeper.
const MAX_FIELDS: usize = 32;

/// Returns the replacement for a predicate on rows.
pub fn rewrite(expr: &mut Expr, copies: &mut CopyBudget) -> Result<Option<Expr>> {
    let replacement = match expr {
        Expr::BinaryOp { left, op: op @ (Eq | NotEq | Lt | LtEq | Gt | GtEq), right }
            if is_row(left) && is_row(right) =>
        {
            compare(left, op, right, copies)?
        }
        Expr::InList { expr: row, list, negated } if is_row(row) && list.iter().any(is_row) => {
            let (op, connective) = if *negated { (NotEq, And) } else { (Eq, Or) };
            let terms =
                list.iter_mut().map(|item| compare(&mut copies.copy(&**row)?, &op, item, copies));
            connect(&mut terms.collect::<Result<Vec<_>>>()?, &connective)
        }
        Expr::Between { expr: row, negated, low, high } if is_row(row) => {
            let mut lower = compare(&mut copies.copy(&**row)?, &GtEq, low, copies)?;
            let mut upper = compare(row, &LtEq, high, copies)?;
            expand(
                if *negated { "NOT ($1 AND $2)" } else { "$1 AND $2" },
                &mut [&mut lower, &mut upper],
            )?
        }
        Expr::IsNull(row) if is_row(row) => test_all(row, Expr::IsNull)?,
        Expr::IsNotNull(row) if is_row(row) => test_all(row, Expr::IsNotNull)?,
        _ => return Ok(None),
    };
    Ok(Some(replacement))
}

/// Replaces `GROUP BY (a, b)` with `GROUP BY a, b`.
pub fn flatten_groups(group_by: &mut GroupByExpr) {
    if let GroupByExpr::Expressions(keys, _) = group_by {
        *keys = keys.drain(..).flat_map(flatten).collect();
    }
}

fn flatten(key: Expr) -> Vec<Expr> {
    match key {
        Expr::Tuple(fields) if !fields.is_empty() => fields.into_iter().flat_map(flatten).collect(),
        other => vec![other],
    }
}

fn is_row(expr: &Expr) -> bool {
    match expr {
        Expr::Nested(inner) => is_row(inner),
        Expr::Function(call) => builtin_name(&call.name) == "row",
        _ => matches!(expr, Expr::Tuple(_)),
    }
}

fn take_fields(row: &mut Expr) -> Result<Vec<Expr>> {
    let fields = match row {
        Expr::Nested(inner) => return take_fields(inner),
        Expr::Tuple(fields) => fields.iter_mut().collect(),
        Expr::Function(call) if builtin_name(&call.name) == "row" => {
            positional_arguments(&mut call.args).unwrap_or_default()
        }
        _ => Vec::new(),
    };
    if !(1..=MAX_FIELDS).contains(&fields.len()) || fields.iter().any(|field| is_row(field)) {
        return not_impl_err!(
            "a compared row must list 1 to {MAX_FIELDS} scalar fields; compare them separately"
        );
    }
    Ok(fields.into_iter().map(take).collect())
}

fn test_all(row: &mut Expr, test: fn(Box<Expr>) -> Expr) -> Result<Expr> {
    let mut terms: Vec<_> = take_fields(row)?.into_iter().map(Box::new).map(test).collect();
    Ok(connect(&mut terms, &And))
}

fn compare(
    left: &mut Expr,
    op: &BinaryOperator,
    right: &mut Expr,
    copies: &mut CopyBudget,
) -> Result<Expr> {
    let left = take_fields(left)?;
    let right = take_fields(right)?;
    if left.len() != right.len() {
        return plan_err!(
            "compared rows must have equal lengths, but have {} and {} fields",
            left.len(),
            right.len()
        );
    }

    let mut pairs = left.into_iter().zip(right);
    let (strict, inclusive) = match op {
        Lt | LtEq => (Lt, LtEq),
        Gt | GtEq => (Gt, GtEq),
        _ => {
            let mut terms: Vec<_> = pairs.map(|(left, right)| binary(left, op, right)).collect();
            return Ok(connect(&mut terms, if *op == Eq { &And } else { &Or }));
        }
    };

    // `(a, b) < (x, y)` becomes `a <= x AND (a < x OR b < y)`, whose first term can be pushed down.
    let (left, right) = pairs.next_back().expect("a row has at least one field");
    pairs.try_rfold(binary(left, op, right), |rest, (left, right)| {
        let bound = binary(copies.copy(&left)?, &inclusive, copies.copy(&right)?);
        Ok(binary(bound, &And, binary(binary(left, &strict, right), &Or, rest)))
    })
}

/// Joins terms with `AND` or `OR`. The tree is balanced, so that a long list needs little stack.
fn connect(terms: &mut [Expr], connective: &BinaryOperator) -> Expr {
    match terms {
        [] => Expr::value(Value::Boolean(*connective == And)),
        [term] => take(term),
        _ => {
            let (left, right) = terms.split_at_mut(terms.len() / 2);
            binary(connect(left, connective), connective, connect(right, connective))
        }
    }
}

fn binary(left: Expr, op: &BinaryOperator, right: Expr) -> Expr {
    Expr::BinaryOp { left: Box::new(left), op: op.clone(), right: Box::new(right) }
}
