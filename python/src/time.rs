//! Points in time that an application passes as a `datetime`, and their conversion to the unit of a time column.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyDateTime;
use stela_client::TimeUnit;

/// A point in time, counted from 1970.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Instant {
    nanos: i128,
    /// The value for a column in ms. A `datetime` is rounded to the nearest ms, and other sources are rounded down.
    pub(crate) millis: i64,
}

/// How to round an instant that lies between two times of a column.
#[derive(Clone, Copy)]
pub(crate) enum Rounding {
    Down,
    Up,
}

impl Instant {
    #[allow(clippy::cast_possible_truncation)] // a datetime ends with the year 9999
    pub(crate) fn from_datetime(time: &Bound<'_, PyDateTime>) -> PyResult<Self> {
        if time.getattr("tzinfo")?.is_none() {
            return Err(PyValueError::new_err(
                "a datetime without a time zone is ambiguous: use datetime.now(timezone.utc), or .astimezone()",
            ));
        }

        let seconds: f64 = time.call_method0("timestamp")?.extract()?;

        // The pandas subclass has its nanoseconds in `value`.
        let exact_nanos = if time.is_exact_instance_of::<PyDateTime>() {
            None
        } else {
            time.getattr("value").ok().and_then(|value| value.extract::<i64>().ok())
        };
        let nanos = exact_nanos.map_or_else(|| (seconds * 1e6).round() as i128 * 1000, i128::from);
        Ok(Self { nanos, millis: (seconds * 1000.0).round() as i64 })
    }

    /// Converts a `numpy.datetime64`.
    pub(crate) fn from_numpy(time: &Bound<'_, PyAny>) -> PyResult<Self> {
        let count =
            |time: Bound<'_, PyAny>| time.call_method1("astype", ("int64",))?.extract::<i64>();
        let in_millis = time.call_method1("astype", ("datetime64[ms]",))?;
        let rest = time.sub(&in_millis)?.call_method1("astype", ("timedelta64[ns]",))?;
        let millis = count(in_millis)?;
        Ok(Self { nanos: i128::from(millis) * 1_000_000 + i128::from(count(rest)?), millis })
    }

    pub(crate) fn from_count(count: i64, unit: TimeUnit) -> Self {
        let nanos = i128::from(count) * nanos_of(unit);
        Self { nanos, millis: saturate(nanos.div_euclid(1_000_000)) }
    }

    /// Returns whether the instant has digits that `unit` lacks.
    pub(crate) fn is_finer_than(self, unit: TimeUnit) -> bool {
        self.nanos % nanos_of(unit) != 0
    }

    /// Converts the instant to a count of `unit`. The value in ms is already rounded, so `rounding` does not affect it.
    pub(crate) fn in_unit(self, unit: TimeUnit, rounding: Rounding) -> i64 {
        match (unit, rounding) {
            (TimeUnit::Milliseconds, _) => self.millis,
            (_, Rounding::Down) => saturate(self.nanos.div_euclid(nanos_of(unit))),
            // Rounding the negated value down rounds the value itself up.
            (_, Rounding::Up) => saturate(-(-self.nanos).div_euclid(nanos_of(unit))),
        }
    }
}

fn nanos_of(unit: TimeUnit) -> i128 {
    match unit {
        TimeUnit::Seconds => 1_000_000_000,
        TimeUnit::Milliseconds => 1_000_000,
        TimeUnit::Microseconds => 1_000,
        TimeUnit::Nanoseconds => 1,
    }
}

fn saturate(count: i128) -> i64 {
    i64::try_from(count).unwrap_or(if count < 0 { i64::MIN } else { i64::MAX })
}

pub(crate) fn parse_unit(name: Option<&str>) -> PyResult<Option<TimeUnit>> {
    name.map(str::parse::<TimeUnit>).transpose().map_err(|e| PyValueError::new_err(e.to_string()))
}
