//! Aggregate functions. Each is defined once, in the `functions!` list; parsing, type checking, accumulation and the
//! wire encoding follow from its [`Definition`].

use std::fmt;

use stela_proto::tablet as pb;
use stela_types::code::Refusal;
use stela_types::schema::{Column, ColumnType};

use super::invalid_parameter;
use super::ranking::Order;
use super::series::Change;

/// The 100th percentile, in millionths.
pub(crate) const MILLION: u32 = 1_000_000;
const PERCENT: u32 = MILLION / 100;
/// The stand-in for a percentile that is negative or NaN. It is out of range, so that its query is rejected.
const INVALID_MILLIONTHS: u32 = u32::MAX;
/// The limit for the number in a name such as `top3` or `lag1`.
const MAX_N: u32 = 100;

/// The properties of an aggregate function.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Definition {
    /// The name in queries, and the prefix of the result column.
    name: &'static str,
    /// The value in `tablet.proto`.
    pub(crate) wire: pb::Function,
    argument: Argument,
    result: ResultType,
    pub(crate) accumulator: Accumulator,
}

impl Definition {
    /// Defines a function that computes a `double` from numbers.
    fn numeric(name: &'static str, wire: pb::Function, accumulator: Accumulator) -> Self {
        Self {
            name,
            wire,
            argument: Argument::Numeric,
            result: ResultType::Fixed(ColumnType::Double),
            accumulator,
        }
    }

    /// Defines a function that returns some of the values.
    fn picking(name: &'static str, wire: pb::Function, accumulator: Accumulator) -> Self {
        Self {
            name,
            wire,
            argument: Argument::AnyType,
            result: ResultType::SameAsArgument,
            accumulator,
        }
    }
}

/// The columns that a function accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Argument {
    /// A column of any type, or no column: then the function applies to the rows.
    Optional,
    AnyType,
    Numeric,
}

/// The type of a function's result.
#[derive(Clone, Copy, Debug)]
enum ResultType {
    Fixed(ColumnType),
    SameAsArgument,
    /// `bigint` for an integer argument, and `double` for a floating-point argument.
    WidenedArgument,
}

impl ResultType {
    fn of(self, argument: ColumnType) -> ColumnType {
        match self {
            Self::Fixed(kind) => kind,
            Self::SameAsArgument => argument,
            Self::WidenedArgument if matches!(argument, ColumnType::Float | ColumnType::Double) => {
                ColumnType::Double
            }
            Self::WidenedArgument => ColumnType::BigInt,
        }
    }
}

/// The algorithm that computes a function.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Accumulator {
    Count,
    Sum,
    Mean,
    Select(Selection),
    Distinct,
    Quantile {
        millionths: u32,
    },
    Variance {
        /// Whether the values are a sample rather than the entire population.
        is_sample: bool,
        /// Whether the result is the square root of the variance, the standard deviation.
        is_root: bool,
    },
    Series(Change),
    /// The first values in an order. Each is a result field, except that `lag` has only the last.
    Rank(Order, usize),
    /// The most frequent values, each of which is a result field.
    Frequent(usize),
}

/// The rule by which a function selects one of the values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Selection {
    Smallest,
    Greatest,
    Oldest,
    Newest,
}

/// Declares [`Function`], [`Function::ALL`] and `Function::definition` from one list. The functions whose names
/// contain a parameter are not in the list.
macro_rules! functions {
    ($($(#[$doc:meta])* $variant:ident => $definition:expr,)*) => {
        /// An aggregate function over the values of a column. Nulls are ignored.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[non_exhaustive]
        pub enum Function {
            $($(#[$doc])* $variant,)*
            /// A percentile in millionths, as a `double`: 990,000 is the 99th. The result is exact for up to 2,000
            /// values, and an estimate for more.
            Percentile(u32),
            /// The N greatest values, in the fields `top1` to `topN`.
            Top(u32),
            /// The N smallest values, in the fields `bottom1` to `bottomN`.
            Bottom(u32),
            /// The N most frequent values, in the fields `frequent1` to `frequentN`.
            Frequent(u32),
            /// The value of the row that is N rows older than the newest one. Rows with a null count too.
            Lag(u32),
        }

        impl Function {
            /// All functions that have a fixed name, which excludes percentiles and those with a number. `to_string`
            /// returns the name.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            pub(crate) fn definition(self) -> Definition {
                match self {
                    $(Self::$variant => $definition,)*
                    Self::Percentile(millionths) => Definition {
                        name: "p",
                        wire: pb::Function::Percentile,
                        argument: Argument::Numeric,
                        result: ResultType::Fixed(ColumnType::Double),
                        accumulator: Accumulator::Quantile { millionths },
                    },
                    Self::Top(n) => Definition::picking("top", pb::Function::Top, Accumulator::Rank(Order::Greatest, n as usize)),
                    Self::Bottom(n) => {
                        Definition::picking("bottom", pb::Function::Bottom, Accumulator::Rank(Order::Smallest, n as usize))
                    }
                    Self::Frequent(n) => Definition::picking("frequent", pb::Function::Frequent, Accumulator::Frequent(n as usize)),
                    Self::Lag(n) => Definition::picking("lag", pb::Function::Lag, Accumulator::Rank(Order::Newest, n as usize + 1)),
                }
            }
        }
    };
}

functions! {
    /// The number of values, or without a column the number of rows.
    Count => Definition {
        name: "count",
        wire: pb::Function::Count,
        argument: Argument::Optional,
        result: ResultType::Fixed(ColumnType::BigInt),
        accumulator: Accumulator::Count,
    },
    /// The sum: a `bigint` for integers, and a `double` for floating-point numbers.
    Sum => Definition {
        name: "sum",
        wire: pb::Function::Sum,
        argument: Argument::Numeric,
        result: ResultType::WidenedArgument,
        accumulator: Accumulator::Sum,
    },
    /// The arithmetic mean, as a `double`.
    Avg => Definition {
        name: "avg",
        wire: pb::Function::Avg,
        argument: Argument::Numeric,
        result: ResultType::Fixed(ColumnType::Double),
        accumulator: Accumulator::Mean,
    },
    /// The smallest value.
    Min => Definition {
        name: "min",
        wire: pb::Function::Min,
        argument: Argument::AnyType,
        result: ResultType::SameAsArgument,
        accumulator: Accumulator::Select(Selection::Smallest),
    },
    /// The greatest value. NaN is greater than any other number.
    Max => Definition {
        name: "max",
        wire: pb::Function::Max,
        argument: Argument::AnyType,
        result: ResultType::SameAsArgument,
        accumulator: Accumulator::Select(Selection::Greatest),
    },
    /// The value of the oldest row.
    First => Definition {
        name: "first",
        wire: pb::Function::First,
        argument: Argument::AnyType,
        result: ResultType::SameAsArgument,
        accumulator: Accumulator::Select(Selection::Oldest),
    },
    /// The value of the newest row.
    Last => Definition {
        name: "last",
        wire: pb::Function::Last,
        argument: Argument::AnyType,
        result: ResultType::SameAsArgument,
        accumulator: Accumulator::Select(Selection::Newest),
    },
    /// The number of distinct values: exact up to 2,000, and an estimate above.
    Distinct => Definition {
        name: "distinct",
        wire: pb::Function::Distinct,
        argument: Argument::AnyType,
        result: ResultType::Fixed(ColumnType::BigInt),
        accumulator: Accumulator::Distinct,
    },
    /// The 50th percentile.
    Median => Definition {
        name: "median",
        wire: pb::Function::Percentile,
        argument: Argument::Numeric,
        result: ResultType::Fixed(ColumnType::Double),
        accumulator: Accumulator::Quantile { millionths: MILLION / 2 },
    },
    /// The variance of a sample.
    Variance => Definition::numeric(
        "variance",
        pb::Function::Variance,
        Accumulator::Variance { is_sample: true, is_root: false },
    ),
    /// The standard deviation of a sample.
    Stddev => Definition::numeric(
        "stddev",
        pb::Function::Variance,
        Accumulator::Variance { is_sample: true, is_root: true },
    ),
    /// The variance of a population.
    VariancePop => Definition::numeric(
        "var_pop",
        pb::Function::Variance,
        Accumulator::Variance { is_sample: false, is_root: false },
    ),
    /// The standard deviation of a population.
    StddevPop => Definition::numeric(
        "stddev_pop",
        pb::Function::Variance,
        Accumulator::Variance { is_sample: false, is_root: true },
    ),
    /// The newest value minus the oldest.
    Delta => Definition::numeric(
        "delta",
        pb::Function::Series,
        Accumulator::Series(Change::Delta),
    ),
    /// The growth of a counter, which restarts from 0 wherever it falls.
    Increase => Definition::numeric(
        "increase",
        pb::Function::Series,
        Accumulator::Series(Change::Increase),
    ),
    /// The increase per second, between the oldest and the newest value.
    Rate => Definition::numeric(
        "rate",
        pb::Function::Series,
        Accumulator::Series(Change::Rate),
    ),
    /// The time-weighted average, with linear interpolation between the values.
    Twa => Definition::numeric(
        "twa",
        pb::Function::Series,
        Accumulator::Series(Change::TimeWeightedAverage),
    ),
    /// The most frequent value, or the smallest of several.
    Mode => Definition::picking("mode", pb::Function::Frequent, Accumulator::Frequent(1)),
}

impl Function {
    /// Returns the function with a name such as `avg`, `p95`, `p99.9`, `p99_9` or `top3`.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        if let Some(function) = Self::ALL.iter().find(|function| function.definition().name == name)
        {
            return Some(*function);
        }

        // Comparing with the formatted name rejects other spellings of the number, such as `top03`.
        let digits = name.trim_start_matches(|c: char| c.is_ascii_lowercase());
        if !digits.starts_with('+')
            && let Ok(n) = digits.parse()
            && let Some(function) =
                Self::numbered(n).into_iter().find(|function| function.to_string() == name)
        {
            return Some(function);
        }

        // Only a percentile remains. Result columns write its decimal point as an underscore.
        let percent = name.strip_prefix('p')?.replace('_', ".");
        let is_decimal = percent.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
        if !is_decimal {
            return None;
        }
        percent.parse().ok().map(Self::percentile)
    }

    /// Returns the functions whose names end with the number `n`.
    fn numbered(n: u32) -> [Self; 4] {
        [Self::Top(n), Self::Bottom(n), Self::Frequent(n), Self::Lag(n)]
    }

    pub(crate) fn needs_level_4(self) -> bool {
        self.definition().wire > pb::Function::Percentile
    }

    /// Returns the number in the function's name.
    pub(crate) fn n(self) -> Option<u32> {
        match self {
            Self::Top(n) | Self::Bottom(n) | Self::Frequent(n) | Self::Lag(n) => Some(n),
            _ => None,
        }
    }

    /// Returns the names of the function's result fields, without the column.
    pub(crate) fn field_names(self) -> Vec<String> {
        match self {
            Self::Top(n) | Self::Bottom(n) | Self::Frequent(n) => {
                (1..=n).map(|rank| format!("{}{rank}", self.definition().name)).collect()
            }
            _ => vec![self.to_string()],
        }
    }

    /// Creates a percentile from 0 to 100. A query with a percentile outside this range is rejected.
    #[must_use]
    pub fn percentile(percent: f64) -> Self {
        let millionths = (percent * f64::from(PERCENT)).round();
        Self::Percentile(if millionths >= 0.0 { millionths as u32 } else { INVALID_MILLIONTHS })
    }

    /// Decodes the function of a message. Returns `None` if this version does not know it.
    pub(crate) fn from_wire(message: &pb::Aggregate) -> Option<Self> {
        let wire = pb::Function::try_from(message.function).ok()?;
        // The median is sent as a percentile and `mode` as `frequent1`, so the functions with a parameter are tried
        // first. Functions that share a wire number also share their partial aggregate, which is all that a tablet
        // computes.
        let numbered = Self::numbered(message.n).into_iter();
        let mut candidates =
            numbered.chain([Self::Percentile(message.millionths)]).chain(Self::ALL.iter().copied());
        candidates.find(|function| function.definition().wire == wire)
    }

    /// The quantile that the function computes, in millionths, or 0 if it computes none.
    pub(crate) fn millionths(self) -> u32 {
        if let Accumulator::Quantile { millionths } = self.definition().accumulator {
            millionths
        } else {
            0
        }
    }
}

/// Formats the name that is used in result columns.
impl fmt::Display for Function {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.definition().name)?;
        if let Some(n) = self.n() {
            write!(f, "{n}")?;
        }
        if let Self::Percentile(millionths) = self {
            let fraction = format!("_{:04}", millionths % PERCENT);
            write!(f, "{}{}", millionths / PERCENT, fraction.trim_end_matches(['0', '_']))?;
        }
        Ok(())
    }
}

/// An aggregate function applied to a column.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Aggregate {
    /// The function.
    pub function: Function,
    /// The index of the column, or `None` to count rows.
    pub column: Option<usize>,
}

impl Aggregate {
    /// Returns the result column, which has a name such as `avg_celsius` or `count`.
    ///
    /// # Errors
    /// The column does not exist, or the function does not support its type.
    pub fn result_column(self, columns: &[Column]) -> Result<Column, Refusal> {
        let function = self.function;
        let (name, kind) = match self.column {
            None if function.definition().argument == Argument::Optional => {
                (function.to_string(), function.definition().result.of(ColumnType::BigInt))
            }
            None => return Err(invalid_parameter(format!("{function} needs a column"))),
            Some(index) => {
                let column = columns
                    .get(index)
                    .ok_or_else(|| invalid_parameter(format!("there is no column {index}")))?;
                (format!("{function}_{}", column.name), self.result_type(column)?)
            }
        };
        Ok(Column { name, kind, not_null: false })
    }

    /// Returns all result columns, of which a function such as `top3` has several.
    pub(crate) fn result_columns(self, columns: &[Column]) -> Result<Vec<Column>, Refusal> {
        let column = self.result_column(columns)?;
        let suffix = &column.name[self.function.to_string().len()..];
        let names = self.function.field_names().into_iter();
        Ok(names.map(|name| Column { name: name + suffix, ..column.clone() }).collect())
    }

    fn result_type(self, column: &Column) -> Result<ColumnType, Refusal> {
        use ColumnType::{BigInt, Double, Float, Int, SmallInt};

        let function = self.function;
        if function.millionths() > MILLION {
            return Err(invalid_parameter(
                "a percentile must be from 0 to 100, such as p95 or p99.9",
            ));
        }
        if function.n().is_some_and(|n| !(1..=MAX_N).contains(&n)) {
            return Err(invalid_parameter(format!(
                "the number in {function} must be from 1 to {MAX_N}"
            )));
        }

        let kind = column.kind;
        let definition = function.definition();
        let is_accepted = match definition.argument {
            Argument::Optional | Argument::AnyType => true,
            Argument::Numeric => matches!(kind, SmallInt | Int | BigInt | Float | Double),
        };
        if !is_accepted {
            let name = &column.name;
            return Err(invalid_parameter(format!(
                "{function} needs a column of numbers, and {name} is a {kind}"
            )));
        }

        Ok(definition.result.of(kind))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_function_is_found_by_its_name() {
        for function in Function::ALL
            .iter()
            .copied()
            .chain([Function::percentile(99.9)])
            .chain(Function::numbered(3))
        {
            assert_eq!(Function::named(&function.to_string()), Some(function));
        }
    }

    #[test]
    fn a_tablet_computes_the_function_that_the_client_sent() {
        for function in Function::ALL
            .iter()
            .copied()
            .chain([Function::percentile(99.9)])
            .chain(Function::numbered(3))
        {
            let message = pb::Aggregate::from(&Aggregate { function, column: None });
            let received = Function::from_wire(&message).unwrap();
            let [received, sent] =
                [received, function].map(crate::partial::PartialAggregate::empty);
            assert_eq!(format!("{received:?}"), format!("{sent:?}"));
        }
    }

    #[test]
    fn exactly_the_wire_numbers_of_the_protobuf_file_are_decoded() {
        for function in -1..100 {
            let decoded = Function::from_wire(&pb::Aggregate { function, ..Default::default() });
            assert_eq!(decoded.is_some(), pb::Function::try_from(function).is_ok(), "{function}");
        }
    }
}
