//! Computes in decimal with the doubles that stand for a `numeric`.
//!
//! Such a double stands for the shortest decimal that converts to it. Each operation finds the digits of its operands,
//! computes with these integers, and returns the nearest double. `0.1 + 0.2` is therefore `0.3`. An operand with more
//! digits than a double holds is used as it is.

use std::sync::Arc;

use datafusion::arrow::array::{AsArray as _, Float64Array, StringArray};
use datafusion::arrow::compute::try_binary;
use datafusion::arrow::datatypes::{DataType, Float64Type};
use datafusion::arrow::error::ArrowError;
use datafusion::common::Result;
use datafusion::logical_expr::Operator;

use crate::kernel::Kernel;
use crate::values::numeric;

/// Doubles hold the powers of ten up to this one exactly.
const MAX_SCALE: i32 = 22;
/// Doubles hold the integers up to this one exactly.
const MAX_DIGITS: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;

/// Returns the function for an arithmetic operator.
pub(super) fn arithmetic(operator: Operator) -> Option<Kernel> {
    let (name, operation): (_, fn(f64, f64) -> f64) = match operator {
        Operator::Plus => {
            ("decimal_plus", |a, b| with_common_scale(a, b, |a, b, unit| (a + b) / unit))
        }
        Operator::Minus => {
            ("decimal_minus", |a, b| with_common_scale(a, b, |a, b, unit| (a - b) / unit))
        }
        Operator::Modulo => {
            ("decimal_modulo", |a, b| with_common_scale(a, b, |a, b, unit| a % b / unit))
        }
        Operator::Divide => ("decimal_divide", divide),
        Operator::Multiply => ("decimal_multiply", multiply),
        _ => return None,
    };

    let is_division = matches!(operator, Operator::Divide | Operator::Modulo);
    Some(kernel(name, move |left, right| {
        if is_division && right == 0.0 {
            Err(ArrowError::DivideByZero)
        } else {
            Ok(operation(left, right))
        }
    }))
}

/// Returns the function `round` or `trunc`, whose second argument is a number of decimal places.
pub(super) fn rounding(function: &str) -> Kernel {
    let (name, to_integer): (_, fn(f64) -> f64) = if function == "round" {
        ("decimal_round", f64::round)
    } else {
        ("decimal_trunc", f64::trunc)
    };

    kernel(name, move |number, places| {
        let unit = power_of_ten(places.abs().min(f64::MAX_10_EXP.into()) as i32);
        if places < 0.0 {
            return Ok(to_integer(divide(number, unit)) * unit);
        }

        let shifted = multiply(number, unit);
        Ok(if shifted.abs() < MAX_DIGITS { to_integer(shifted) / unit } else { number })
    })
}

/// Returns the function that removes the error in the last digits of a power or a logarithm.
pub(super) fn significant_digits() -> Kernel {
    Kernel::float("decimal_digits", |number| {
        let places = f64::DIGITS as usize - 1;
        if number.fract() == 0.0 {
            number
        } else {
            format!("{number:.places$e}").parse().unwrap_or(number)
        }
    })
}

/// Returns the function that writes a number without an exponent.
pub(super) fn text() -> Kernel {
    let kernel = Kernel::unary("numeric_text", |numbers| {
        let numbers = numbers.as_primitive::<Float64Type>().iter();
        let texts: StringArray = numbers.map(|number| Some(number?.to_string())).collect();
        Ok(Arc::new(texts))
    });
    kernel.returning(DataType::Utf8)
}

/// Returns a function of two numbers of any type. A `numeric` has no negative zero.
fn kernel(
    name: &'static str,
    operation: impl Fn(f64, f64) -> Result<f64, ArrowError> + Send + Sync + 'static,
) -> Kernel {
    let kernel = Kernel::binary(name, move |left, right| {
        let [left, right] = [numeric::to_doubles(left)?, numeric::to_doubles(right)?];
        let [left, right] = [&left, &right].map(|operand| operand.as_primitive::<Float64Type>());
        let results: Float64Array =
            try_binary(left, right, |left, right| Ok(operation(left, right)? + 0.0))?;
        Ok(Arc::new(results))
    });
    kernel.returning(DataType::Float64)
}

fn multiply(left: f64, right: f64) -> f64 {
    let (left_digits, left_scale) = digits(left);
    let (right_digits, right_scale) = digits(right);
    let product = left_digits * right_digits;
    if product.abs() < MAX_DIGITS {
        product / power_of_ten(left_scale + right_scale)
    } else {
        left * right
    }
}

fn divide(dividend: f64, divisor: f64) -> f64 {
    with_common_scale(dividend, divisor, |dividend, divisor, _| dividend / divisor)
}

/// Applies an operation to two numbers that are multiplied by the same power of ten, which is its third argument.
fn with_common_scale(left: f64, right: f64, operation: fn(f64, f64, f64) -> f64) -> f64 {
    let (left_digits, left_scale) = digits(left);
    let (right_digits, right_scale) = digits(right);
    let scale = left_scale.max(right_scale);

    let scaled_left = left_digits * power_of_ten(scale - left_scale);
    let scaled_right = right_digits * power_of_ten(scale - right_scale);
    if scaled_left.abs().max(scaled_right.abs()) < MAX_DIGITS {
        operation(scaled_left, scaled_right, power_of_ten(scale))
    } else {
        operation(left, right, 1.0)
    }
}

/// Returns the digits of a number as an integer, and how many of them follow the decimal point.
fn digits(number: f64) -> (f64, i32) {
    let mut unit = 1.0;
    for scale in 0..=MAX_SCALE {
        let digits = (number * unit).round();
        if digits / unit == number {
            return (digits, scale);
        }
        if digits.abs() >= MAX_DIGITS {
            break;
        }
        unit *= 10.0;
    }
    (number, 0)
}

/// Unlike `powi`, repeated multiplication is certain to be exact up to [`MAX_SCALE`].
fn power_of_ten(exponent: i32) -> f64 {
    (0..exponent).fold(1.0, |power, _| power * 10.0)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn results_are_the_doubles_nearest_to_the_exact_ones() {
        let double = |digits: i64, scale: i32| format!("{digits}e-{scale}").parse::<f64>().unwrap();
        let mut random = StdRng::seed_from_u64(0);

        for _ in 0..20_000 {
            let [a, b] = [(); 2].map(|()| random.random_range(1..10_000_000));
            let [a_scale, b_scale] = [(); 2].map(|()| random.random_range(0..8));
            let [left, right] = [double(a, a_scale), double(b, b_scale)];

            let product = double(a * b, a_scale + b_scale);
            assert_eq!(multiply(left, right), product, "{left} * {right}");
            assert_eq!(divide(product, right), left, "{product} / {right}");

            let difference = with_common_scale(left, right, |a, b, unit| (a - b) / unit);
            let exact = a * 10_i64.pow((7 - a_scale) as u32) - b * 10_i64.pow((7 - b_scale) as u32);
            assert_eq!(difference, double(exact, 7), "{left} - {right}");
        }
    }
}
