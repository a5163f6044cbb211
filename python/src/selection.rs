//! The rows that a request selects: a key, an index, time bounds and a filter.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use stela_client::{GivenKey, ReadFrom, Refusal, ScanRows, TableHandle, TimeUnit};

use super::time::{Instant, Rounding};
use super::value::{ReadRow, Value, key};

/// A selection as Python passes it.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct SelectionArgs<'py> {
    key: Bound<'py, PyAny>,
    index: Option<String>,
    /// The inclusive lower bound.
    start: Option<Bound<'py, PyAny>>,
    /// The exclusive upper bound.
    end: Option<Bound<'py, PyAny>>,
    /// The exclusive lower bound.
    after: Option<Bound<'py, PyAny>>,
    /// The inclusive upper bound.
    until: Option<Bound<'py, PyAny>>,
    /// The filter.
    condition: Option<String>,
}

/// A selection whose bounds have the type `T`: [`Time`] as the application gave them, or `u64` in the unit of the
/// index.
pub(crate) struct Selection<T> {
    pub(crate) key: GivenKey,
    pub(crate) index: Option<String>,
    pub(crate) start: Option<T>,
    pub(crate) end: Option<T>,
    pub(crate) after: Option<T>,
    pub(crate) until: Option<T>,
    /// The exact time of the one row that `get` asks for.
    pub(crate) at: Option<T>,
    pub(crate) condition: Option<String>,
}

/// A time bound.
#[derive(Clone, Copy)]
pub(crate) enum Time {
    /// An integer, which is already in the unit of the index.
    Stored(u64),
    Instant(Instant),
}

impl Time {
    pub(crate) fn from_python(time: Option<Bound<'_, PyAny>>) -> PyResult<Option<Self>> {
        match time.map(|time| Value::from_python(&time)).transpose()? {
            None | Some(Value::Null) => Ok(None),
            Some(Value::Int(time @ 0..)) => Ok(Some(Self::Stored(time.cast_unsigned()))),
            Some(Value::Instant(time)) if time.millis >= 0 => Ok(Some(Self::Instant(time))),
            Some(Value::Int(_) | Value::Instant(_)) => {
                Err(PyValueError::new_err("no row has a time before 1970"))
            }
            Some(_) => Err(PyValueError::new_err(
                "a time must be a datetime, or an integer in the unit of the index (by default ms since 1970)",
            )),
        }
    }
}

impl SelectionArgs<'_> {
    pub(crate) fn selection(self) -> PyResult<Selection<Time>> {
        let start = Time::from_python(self.start)?;
        let after = Time::from_python(self.after)?;
        let end = Time::from_python(self.end)?;
        let until = Time::from_python(self.until)?;
        let has_two_lower_bounds = start.is_some() && after.is_some();
        let has_two_upper_bounds = end.is_some() && until.is_some();
        if has_two_lower_bounds || has_two_upper_bounds {
            return Err(PyValueError::new_err("give start and end, or after and until"));
        }

        let key = key(&self.key)?;
        let Self { index, condition, .. } = self;
        Ok(Selection { key, index, start, end, after, until, at: None, condition })
    }
}

impl Selection<Time> {
    /// Converts the bounds to the unit of the index.
    pub(crate) async fn resolve(self, table: &TableHandle) -> Result<Selection<u64>, Refusal> {
        let unit = self.unit(table, std::slice::from_ref(&self.key)).await?;
        Ok(self.in_unit(unit))
    }

    /// Returns the unit that the bounds must have for these keys, or for the whole table if `keys` is empty.
    pub(crate) async fn unit(
        &self,
        table: &TableHandle,
        keys: &[GivenKey],
    ) -> Result<TimeUnit, Refusal> {
        let bounds = [self.start, self.end, self.after, self.until, self.at];
        if bounds.iter().any(|bound| matches!(bound, Some(Time::Instant(_)))) {
            return table.time_unit(self.index.as_deref(), keys).await;
        }

        // Integer bounds are not converted, so any unit will do.
        Ok(TimeUnit::default())
    }

    /// Converts the bounds to `unit`, rounding each so that it selects the same rows. In seconds, `time >= 1.5` becomes
    /// `time >= 2`, but `time > 1.5` becomes `time > 1`.
    pub(crate) fn in_unit(self, unit: TimeUnit) -> Selection<u64> {
        let convert = |bound: Option<Time>, rounding| {
            bound.map(|bound| match bound {
                Time::Stored(time) => time,
                Time::Instant(time) => u64::try_from(time.in_unit(unit, rounding)).unwrap_or(0),
            })
        };

        Selection {
            start: convert(self.start, Rounding::Up),
            end: convert(self.end, Rounding::Up),
            after: convert(self.after, Rounding::Down),
            until: convert(self.until, Rounding::Down),
            at: convert(self.at, Rounding::Down),
            key: self.key,
            index: self.index,
            condition: self.condition,
        }
    }
}

/// Applies the index and the bounds of a selection to a request.
macro_rules! restrict {
    ($request:expr, $selection:expr) => {{
        let mut request = $request;
        if let Some(index) = &$selection.index {
            request = request.index(index);
        }
        if let Some(start) = $selection.start {
            request = request.start(start);
        }
        if let Some(end) = $selection.end {
            request = request.end(end);
        }
        if let Some(after) = $selection.after {
            request = request.after(after);
        }
        if let Some(until) = $selection.until {
            request = request.until(until);
        }
        request
    }};
}
pub(crate) use restrict;

impl Selection<u64> {
    pub(crate) fn scan(
        self,
        table: &TableHandle,
        replicas: ReadFrom,
        limit: Option<usize>,
        oldest_first: bool,
    ) -> ScanRows<'_, ReadRow> {
        let scan = restrict!(table.scan(self.key), self).limit(limit.unwrap_or(usize::MAX));
        let scan = self.condition.into_iter().fold(scan, ScanRows::filter).read_from(replicas);
        if oldest_first { scan.oldest_first() } else { scan }
    }
}
