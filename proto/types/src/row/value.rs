//! The owned and the borrowed value of a column, and their text form.

use super::RowError;
use crate::date;
use crate::schema::{Column, ColumnType};

/// A value of a column.
#[derive(Clone, PartialEq, Debug)]
pub enum Value {
    /// Null.
    Null,
    /// `bool`
    Bool(bool),
    /// `smallint`
    SmallInt(i16),
    /// `int`
    Int(i32),
    /// `bigint`
    BigInt(i64),
    /// `float`
    Float(f32),
    /// `double`
    Double(f64),
    /// `string`
    Varchar(String),
    /// Days since 1970-01-01.
    Date(i32),
    /// Milliseconds since the Unix epoch.
    Timestamp(i64),
}

/// A column value that borrows from an encoded row.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub enum Field<'a> {
    /// Null.
    #[default]
    Null,
    /// `bool`
    Bool(bool),
    /// `smallint`, `int`, `bigint`, `date` and `timestamp`
    Whole(i64),
    /// `float` and `double`
    Real(f64),
    /// `string`
    Text(&'a str),
}

impl<'a> From<&'a Value> for Field<'a> {
    #[inline]
    fn from(value: &'a Value) -> Self {
        match value {
            Value::Null => Self::Null,
            Value::Bool(value) => Self::Bool(*value),
            Value::SmallInt(value) => Self::Whole((*value).into()),
            Value::Int(value) | Value::Date(value) => Self::Whole((*value).into()),
            Value::BigInt(value) | Value::Timestamp(value) => Self::Whole(*value),
            Value::Float(value) => Self::Real((*value).into()),
            Value::Double(value) => Self::Real(*value),
            Value::Varchar(value) => Self::Text(value),
        }
    }
}

impl Field<'_> {
    /// Converts the field to an owned value of type `kind`. Returns `None` if it does not fit that type.
    #[inline]
    #[must_use]
    pub fn value(self, kind: ColumnType) -> Option<Value> {
        Some(match (self, kind) {
            (Self::Null, _) => Value::Null,
            (Self::Bool(value), ColumnType::Bool) => Value::Bool(value),
            (Self::Whole(value), ColumnType::SmallInt) => Value::SmallInt(value.try_into().ok()?),
            (Self::Whole(value), ColumnType::Int) => Value::Int(value.try_into().ok()?),
            (Self::Whole(value), ColumnType::Date) => Value::Date(value.try_into().ok()?),
            (Self::Whole(value), ColumnType::BigInt) => Value::BigInt(value),
            (Self::Whole(value), ColumnType::Timestamp) => Value::Timestamp(value),
            #[allow(clippy::cast_possible_truncation)] // the value was widened from an f32
            (Self::Real(value), ColumnType::Float) => Value::Float(value as f32),
            (Self::Real(value), ColumnType::Double) => Value::Double(value),
            (Self::Text(value), ColumnType::Varchar) => Value::Varchar(value.into()),
            _ => return None,
        })
    }
}

impl Value {
    /// Parses a value in the syntax of `ns_client`. The string `null` is parsed as null.
    ///
    /// # Errors
    /// [`RowError::Text`], [`RowError::Null`].
    pub fn parse(text: &str, column: &Column) -> Result<Self, RowError> {
        let invalid =
            || RowError::Text { text: text.into(), kind: column.kind, column: column.name.clone() };
        if text == "null" {
            return if column.not_null {
                Err(RowError::Null(column.name.clone()))
            } else {
                Ok(Self::Null)
            };
        }

        Ok(match column.kind {
            ColumnType::Bool => Self::Bool(match text {
                "true" | "True" | "TRUE" | "1" => true,
                "false" | "False" | "FALSE" | "0" => false,
                _ => return Err(invalid()),
            }),
            ColumnType::SmallInt => Self::SmallInt(text.parse().map_err(|_| invalid())?),
            ColumnType::Int => Self::Int(text.parse().map_err(|_| invalid())?),
            ColumnType::BigInt => Self::BigInt(text.parse().map_err(|_| invalid())?),
            ColumnType::Float => {
                let number: f32 = text.parse().map_err(|_| invalid())?;
                if !number.is_finite() && !is_non_finite_literal(text) {
                    return Err(invalid());
                }
                Self::Float(number)
            }
            ColumnType::Double => {
                let number: f64 = text.parse().map_err(|_| invalid())?;
                if !number.is_finite() && !is_non_finite_literal(text) {
                    return Err(invalid());
                }
                Self::Double(number)
            }
            ColumnType::Varchar => Self::Varchar(text.into()),
            ColumnType::Date => Self::Date(date::parse(text).ok_or_else(invalid)?),
            ColumnType::Timestamp => Self::Timestamp(text.parse().map_err(|_| invalid())?),
        })
    }

    /// Returns whether `text` is an integer whose digits a floating-point column [would change](Self::double_keeps).
    #[must_use]
    pub fn would_round(text: &str, column: &Column) -> bool {
        matches!(column.kind, ColumnType::Float | ColumnType::Double)
            && text.len() > f64::DIGITS as usize
            && text.parse().is_ok_and(|integer| !Self::double_keeps(integer))
    }

    /// Returns whether a double has an integer's value, or is printed with its digits, as JavaScript does.
    #[must_use]
    pub fn double_keeps(integer: i128) -> bool {
        let double = integer as f64;
        double as i128 == integer || double.to_string() == integer.to_string()
    }

    /// Formats the value for keys and printed tables. Null is formatted as `-`.
    #[must_use]
    pub fn text(&self) -> String {
        match self {
            Self::Null => "-".into(),
            Self::Bool(value) => value.to_string(),
            Self::SmallInt(value) => value.to_string(),
            Self::Int(value) => value.to_string(),
            Self::BigInt(value) | Self::Timestamp(value) => value.to_string(),
            Self::Float(value) => value.to_string(),
            Self::Double(value) => value.to_string(),
            Self::Varchar(value) => value.clone(),
            Self::Date(value) => date::format(*value),
        }
    }

    /// Returns the size of the value in an encoded row.
    #[inline]
    pub(super) fn encoded_len(&self) -> usize {
        match self {
            Self::Null => 0,
            Self::Bool(_) => 1,
            Self::SmallInt(_) => 2,
            Self::Int(_) | Self::Float(_) | Self::Date(_) => 4,
            Self::BigInt(_) | Self::Double(_) | Self::Timestamp(_) => 8,
            Self::Varchar(text) => 4 + text.len(),
        }
    }

    #[inline]
    pub(super) fn kind(&self) -> Option<ColumnType> {
        Some(match self {
            Self::Null => return None,
            Self::Bool(_) => ColumnType::Bool,
            Self::SmallInt(_) => ColumnType::SmallInt,
            Self::Int(_) => ColumnType::Int,
            Self::BigInt(_) => ColumnType::BigInt,
            Self::Float(_) => ColumnType::Float,
            Self::Double(_) => ColumnType::Double,
            Self::Varchar(_) => ColumnType::Varchar,
            Self::Date(_) => ColumnType::Date,
            Self::Timestamp(_) => ColumnType::Timestamp,
        })
    }
}

/// Returns whether `text` spells out infinity or `NaN`, as opposed to a number that overflows to infinity.
fn is_non_finite_literal(text: &str) -> bool {
    !text.contains(|c: char| c.is_ascii_digit())
}
