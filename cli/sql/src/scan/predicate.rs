//! The filters that mean the same to the tablets as to DataFusion: comparisons of a column with constants.

use bytes::Bytes;
use datafusion::arrow::datatypes::{DataType, Schema};
use datafusion::common::ScalarValue;
use datafusion::logical_expr::expr::InList;
use datafusion::logical_expr::utils::split_binary;
use datafusion::logical_expr::{Between, BinaryExpr, Expr, Like, Operator, lit};
use stela_client::Value;

use super::timestamps::{round_comparison, to_exact_unit, to_nanos};
use crate::values::times::cast_constant;

/// The client parses only the dates of the years 1 to 9999.
const PARSABLE_DAYS: std::ops::RangeInclusive<i32> = -719_162..=2_932_896;

/// A value that is not null, converted without loss to the type of its column.
#[derive(Debug)]
pub(super) enum Constant {
    /// An integer, or a time in the unit of its column.
    Integer(i64),
    /// Any other value, as it is written in a key.
    Text(Bytes),
}

impl Constant {
    fn text(value: impl ToString) -> Self {
        Self::Text(value.to_string().into())
    }

    /// Returns the value as it is written in a key.
    pub(super) fn to_bytes(&self) -> Bytes {
        match self {
            Self::Integer(number) => number.to_string().into(),
            Self::Text(text) => text.clone(),
        }
    }

    fn to_literal(&self) -> String {
        match self {
            Self::Integer(number) => number.to_string(),
            Self::Text(text) => format!("'{}'", String::from_utf8_lossy(text).replace('\'', "''")),
        }
    }
}

/// A filter whose columns are positions in the table's SQL schema.
#[derive(Debug)]
pub(super) enum Predicate {
    All(Vec<Self>),
    Any(Vec<Self>),
    Not(Box<Self>),
    Compare(usize, Operator, Constant),
    In(usize, Vec<Constant>),
    Like(usize, Constant),
    IsNull(usize),
}

impl Predicate {
    fn negated_if(self, is_negated: bool) -> Self {
        if is_negated { Self::Not(Box::new(self)) } else { self }
    }

    /// Writes the predicate in the syntax of Stela's filters, whose parser may still reject it.
    pub(super) fn to_filter(&self, schema: &Schema) -> String {
        let name =
            |column: &usize| format!("\"{}\"", schema.field(*column).name().replace('"', "\"\""));
        let join = |operands: &[Self], separator: &str| {
            let filters: Vec<_> =
                operands.iter().map(|operand| operand.to_filter(schema)).collect();
            format!("({})", filters.join(separator))
        };

        match self {
            Self::All(operands) => join(operands, " and "),
            Self::Any(operands) => join(operands, " or "),
            Self::Not(operand) => format!("not {}", operand.to_filter(schema)),
            Self::Compare(column, operator, value) => {
                format!("{} {operator} {}", name(column), value.to_literal())
            }
            Self::In(column, values) => {
                let literals: Vec<_> = values.iter().map(Constant::to_literal).collect();
                format!("{} in ({})", name(column), literals.join(", "))
            }
            Self::Like(column, pattern) => {
                format!("{} like {}", name(column), pattern.to_literal())
            }
            Self::IsNull(column) => format!("{} is null", name(column)),
        }
    }
}

/// Translates expressions, before or after type coercion. Its methods return `None` for anything unsupported.
pub(super) struct Translator<'a> {
    pub(super) schema: &'a Schema,
    /// The values of the placeholders, starting with `$1`.
    pub(super) parameters: &'a [ScalarValue],
}

impl Translator<'_> {
    pub(super) fn predicate(&self, expr: &Expr) -> Option<Predicate> {
        Some(match expr {
            Expr::BinaryExpr(BinaryExpr { op: Operator::And, .. }) => {
                Predicate::All(self.operands(expr, Operator::And)?)
            }
            Expr::BinaryExpr(BinaryExpr { op: Operator::Or, .. }) => {
                Predicate::Any(self.operands(expr, Operator::Or)?)
            }
            Expr::BinaryExpr(BinaryExpr { left, op, right }) => {
                self.comparison(left, *op, right)
                    .or_else(|| self.comparison(right, op.swap()?, left))?
            }
            Expr::Between(Between { expr, negated, low, high }) => {
                let low = self.comparison(expr, Operator::GtEq, low)?;
                let high = self.comparison(expr, Operator::LtEq, high)?;
                Predicate::All(vec![low, high]).negated_if(*negated)
            }
            Expr::InList(InList { expr, list, negated }) => {
                self.list(expr, list)?.negated_if(*negated)
            }
            Expr::Like(Like {
                negated,
                expr,
                pattern,
                escape_char: None | Some('\\'),
                case_insensitive: false,
            }) => {
                let (column, data_type) = self.column(expr)?;
                Predicate::Like(column, convert(&self.value(pattern)?, data_type)?)
                    .negated_if(*negated)
            }
            // The optimizer reduces `flag = false` to `NOT flag`, and `flag = true` to `flag`.
            Expr::Not(operand) => match self.comparison(operand, Operator::Eq, &lit(false)) {
                Some(is_false) => is_false,
                None => self.predicate(operand)?.negated_if(true),
            },
            Expr::IsNull(operand) => Predicate::IsNull(self.column(operand)?.0),
            Expr::IsNotNull(operand) => Predicate::IsNull(self.column(operand)?.0).negated_if(true),
            _ => self.comparison(expr, Operator::Eq, &lit(true))?,
        })
    }

    /// Evaluates a literal or a placeholder, with the casts by which drivers state its type.
    pub(super) fn value(&self, expr: &Expr) -> Option<ScalarValue> {
        match expr {
            Expr::Literal(value, _) => Some(value.clone()),
            Expr::Placeholder(placeholder) => {
                let number: usize = placeholder.id.strip_prefix('$')?.parse().ok()?;
                self.parameters.get(number.checked_sub(1)?).cloned()
            }
            Expr::Cast(cast) => {
                let value = self.value(&cast.expr)?;
                let source = value.data_type();
                let target = cast.field.data_type();
                let is_plain = source.is_string()
                    || source == *target
                    || (source.is_integer() && target.is_integer());
                is_plain.then(|| cast_constant(&value, target))?.ok()
            }
            _ => None,
        }
    }

    fn operands(&self, expr: &Expr, operator: Operator) -> Option<Vec<Predicate>> {
        split_binary(expr, operator).into_iter().map(|operand| self.predicate(operand)).collect()
    }

    fn comparison(&self, left: &Expr, operator: Operator, right: &Expr) -> Option<Predicate> {
        use Operator::{Eq, Gt, GtEq, Lt, LtEq, NotEq};
        if !matches!(operator, Eq | NotEq | Lt | LtEq | Gt | GtEq) {
            return None;
        }

        let (column, data_type) = self.column(left)?;
        let value = self.value(right)?;
        if let DataType::Timestamp(unit, zone) = data_type {
            let (operator, time) = round_comparison(operator, to_nanos(&value, zone)?, *unit)?;
            return Some(Predicate::Compare(column, operator, Constant::Integer(time)));
        }
        Some(Predicate::Compare(column, operator, convert(&value, data_type)?))
    }

    fn list(&self, operand: &Expr, list: &[Expr]) -> Option<Predicate> {
        let (column, data_type) = self.column(operand)?;
        let values = list.iter().map(|element| convert(&self.value(element)?, data_type));
        Some(Predicate::In(column, values.collect::<Option<_>>()?))
    }

    /// Returns the position and the type of a column, ignoring a cast that changes no value.
    fn column(&self, expr: &Expr) -> Option<(usize, &DataType)> {
        match expr {
            Expr::Column(column) => {
                let (position, field) = self.schema.column_with_name(&column.name)?;
                Some((position, field.data_type()))
            }
            Expr::Cast(cast) => self.column(&cast.expr).filter(|(_, source)| {
                matches!(
                    (*source, cast.field.data_type()),
                    (DataType::Float32, DataType::Float64) | (DataType::Utf8, DataType::Utf8View)
                )
            }),
            _ => None,
        }
    }
}

/// Converts a value to the type of a column, if that type can hold it exactly.
fn convert(value: &ScalarValue, column_type: &DataType) -> Option<Constant> {
    let value_type = value.data_type();
    match (column_type, value) {
        (DataType::Boolean, ScalarValue::Boolean(truth)) => truth.map(Constant::text),
        (DataType::Binary, ScalarValue::Binary(Some(bytes))) => {
            Some(Constant::Text(bytes.clone().into()))
        }
        // The analyzer must decode such a literal first.
        (DataType::Binary, _) if value.try_as_str()??.contains('\\') => None,
        (DataType::Utf8 | DataType::Binary, _) => value.try_as_str()?.map(Constant::text),
        (DataType::Date32, ScalarValue::Date32(Some(days))) if PARSABLE_DAYS.contains(days) => {
            Some(Constant::text(Value::Date(*days).text()))
        }
        (DataType::Timestamp(unit, zone), _) => {
            to_exact_unit(to_nanos(value, zone)?, *unit).map(Constant::Integer)
        }
        (DataType::Int16 | DataType::Int32 | DataType::Int64, _) if value_type.is_integer() => {
            let in_range = value.cast_to(column_type).ok()?;
            i64::try_from(in_range.cast_to(&DataType::Int64).ok()?).ok().map(Constant::Integer)
        }
        (DataType::Float32 | DataType::Float64, _)
            if value_type.is_integer() || value_type.is_floating() =>
        {
            // DataFusion orders NaNs by their bits, so it evaluates comparisons with them itself.
            let number = f64::try_from(value.cast_to(&DataType::Float64).ok()?)
                .ok()
                .filter(|number| !number.is_nan())?;
            let is_exact = *column_type == DataType::Float64 || f64::from(number as f32) == number;
            is_exact.then(|| Constant::text(format!("{number:?}")))
        }
        _ => None,
    }
}
