//! Functions over the values of a column.

use std::fmt;

use stela_types::code::Refusal;
use stela_types::schema::{Column, ColumnType};

use super::wrong;

/// The 100th percentile, in millionths.
pub(crate) const MILLION: u32 = 1_000_000;
const PERCENT: u32 = MILLION / 100;

/// What is computed from the values of a column. Nulls are left out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Function {
    /// Their number; without a column, that of the rows.
    Count,
    /// Their sum: a `bigint`, or a `double` if they are such or `float`.
    Sum,
    /// The smallest one.
    Min,
    /// The greatest one. NaN is greater than any other number.
    Max,
    /// Their average, a `double`.
    Avg,
    /// That of the oldest row.
    First,
    /// That of the newest row.
    Last,
    /// How many different ones there are: exact up to 2,000, and an estimate above.
    Distinct,
    /// The 50th percentile.
    Median,
    /// A percentile in millionths, a `double`: 990,000 is the 99th. Exact for up to 2,000 values, and an estimate for more.
    Percentile(u32),
}

const NAMES: [(Function, &str); 9] = [
    (Function::Count, "count"),
    (Function::Sum, "sum"),
    (Function::Min, "min"),
    (Function::Max, "max"),
    (Function::Avg, "avg"),
    (Function::First, "first"),
    (Function::Last, "last"),
    (Function::Distinct, "distinct"),
    (Function::Median, "median"),
];

impl Function {
    /// The function with a name such as `avg`, `p95`, `p99.9` or `p99_9`.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        if let Some((function, _)) = NAMES.iter().find(|(_, known)| *known == name) {
            return Some(*function);
        }
        let percent = name.strip_prefix('p')?.replace('_', ".");
        let is_decimal = percent.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
        percent.parse().ok().filter(|_| is_decimal).map(Self::percentile)
    }

    /// A percentile from 0 to 100. A question with any other is refused.
    #[must_use]
    pub fn percentile(percent: f64) -> Self {
        let millionths = (percent * f64::from(PERCENT)).round();
        Self::Percentile(if millionths >= 0.0 { millionths as u32 } else { u32::MAX })
    }
}

/// Its name in answers.
impl fmt::Display for Function {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Self::Percentile(millionths) = self {
            let fraction = format!("_{:04}", millionths % PERCENT);
            return write!(f, "p{}{}", millionths / PERCENT, fraction.trim_end_matches(['0', '_']));
        }
        let named = NAMES.iter().find(|(function, _)| function == self);
        f.write_str(named.map_or("", |(_, name)| name))
    }
}

/// A function of a column, by its number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Aggregate {
    /// The function.
    pub function: Function,
    /// The column; `None`: rows are counted.
    pub column: Option<usize>,
}

impl Aggregate {
    /// The column of the answer. It is called `avg_celsius`, or `count`.
    ///
    /// # Errors
    /// There is no such column, or the function does not fit its type.
    pub fn answer(self, columns: &[Column]) -> Result<Column, Refusal> {
        let function = self.function;
        let (name, kind) = match self.column {
            None if self.function == Function::Count => (function.to_string(), ColumnType::BigInt),
            None => return Err(wrong(format!("{function} needs a column"))),
            Some(at) => {
                let column =
                    columns.get(at).ok_or_else(|| wrong(format!("there is no column {at}")))?;
                (format!("{function}_{}", column.name), self.kind(column)?)
            }
        };
        Ok(Column { name, kind, not_null: false })
    }

    fn kind(self, column: &Column) -> Result<ColumnType, Refusal> {
        use ColumnType::{BigInt, Double, Float, Int, SmallInt};
        match (self.function, column.kind) {
            (Function::Count | Function::Distinct, _) => Ok(BigInt),
            (Function::Min | Function::Max | Function::First | Function::Last, kind) => Ok(kind),
            (Function::Percentile(millionths), _) if millionths > MILLION => {
                Err(wrong("a percentile must be from 0 to 100, such as p95 or p99.9"))
            }
            (Function::Sum, SmallInt | Int | BigInt) => Ok(BigInt),
            (_, SmallInt | Int | BigInt | Float | Double) => Ok(Double),
            (function, kind) => Err(wrong(format!(
                "{function} needs a column of numbers, and {} is a {kind}",
                column.name
            ))),
        }
    }
}
