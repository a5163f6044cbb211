//! Chooses the type in which an operator computes.

use std::mem;

use datafusion::arrow::datatypes::DataType::{self, Float32, Float64, Int32};
use datafusion::logical_expr::{BinaryExpr, Expr, Operator, cast};

use super::casts::write_numerics;
use super::decimal;
use super::kinds::{Kind, Scope};
use crate::values::numeric;

/// Returns the replacement for an operator, if it needs one.
pub(super) fn rewrite_operator(binary: &mut BinaryExpr, scope: &Scope) -> Option<Expr> {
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
