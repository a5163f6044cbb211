//! Infers the time format of a column from all of its values.

use std::collections::BTreeSet;

use super::error::AmbiguousFormat;
use super::interval::IntervalStats;
use super::number::{Number, Unit};
use super::{DateOrder, TimeParser, civil, excerpt};

/// Statistics about the time values of one column.
#[derive(Clone, Debug, Default)]
pub(in crate::import) struct TimeColumnStats {
    numbers: NumberStats,
    /// The count of dates that are valid only with the day first, such as `13/02/2024`.
    day_first: u64,
    /// The count of dates that are valid only with the month first, such as `02/13/2024`.
    month_first: u64,
    /// The first date that is valid both day-first and month-first.
    ambiguous_date: Option<String>,
    intervals: IntervalStats,
    hours: HourStats,
    /// Whether any time of day is written as `HHMM`, without a separator.
    minutes: bool,
}

const UNITS: [Unit; 4] = [Unit::Seconds, Unit::Millis, Unit::Micros, Unit::Nanos];

/// Statistics about the numeric values of a column.
#[derive(Clone, Debug, Default)]
struct NumberStats {
    count: u64,
    /// The count of numbers that are neither full dates nor large enough to be a time after 1973 in any unit.
    small: u64,
    /// The counts of numbers with the magnitude of seconds, milliseconds, microseconds and nanoseconds.
    units: [u64; 4],
    /// The count of valid digit-only dates.
    dates: u64,
    /// The count of digit-only dates that include a day, and so are unlikely to be anything else.
    days: u64,
    /// The count of plausible spreadsheet serial dates.
    serials: u64,
    /// The count of plausible years, with or without decimals.
    years: u64,
    /// The count of numbers with decimals.
    decimals: u64,
    /// The count of numbers whose decimals could denote a quarter.
    quarters: u64,
    /// The distinct months that the decimals could denote, or `None` if any of them is not a month.
    months: Option<BTreeSet<u32>>,
    /// The last number, as long as the numbers ascend from 0.
    ascending: Option<f64>,
    example: String,
}

impl NumberStats {
    fn add(&mut self, text: &str, number: &Number<'_>) {
        let has_decimals = !number.fraction.is_empty();
        let is_date = !has_decimals && number.date().is_some();
        let has_day = is_date && number.integer.len() >= 8;

        if self.count == 0 {
            self.months = Some(BTreeSet::new());
        }
        self.count += 1;
        self.dates += u64::from(is_date);
        self.days += u64::from(has_day);
        self.serials += u64::from(number.is_serial());
        self.years += u64::from(number.is_year());

        if has_decimals {
            self.decimals += 1;
            self.quarters += u64::from(matches!(&*number.fraction, "1" | "2" | "3" | "4"));
            match (number.month(), &mut self.months) {
                (Some(month), Some(months)) => _ = months.insert(month),
                _ => self.months = None,
            }
        }

        // Numbers that ascend from 0 suggest a counter whose epoch is not 1970.
        let value: f64 = text.parse().unwrap_or(-1.0);
        let ascends = match self.ascending {
            None => self.count == 1 && value == 0.0,
            Some(last) => value > last,
        };
        self.ascending = ascends.then_some(value);

        // The example for messages is the first number with decimals, or else the first number.
        let is_first_with_decimals = has_decimals && self.decimals == 1;
        if is_first_with_decimals || self.example.is_empty() {
            text.clone_into(&mut self.example);
        }

        let unit = number.integer.parse().map_or(Some(Unit::Nanos), Unit::from_magnitude);
        match UNITS.iter().position(|candidate| Some(*candidate) == unit) {
            Some(i) => self.units[i] += 1,
            None => self.small += u64::from(!has_day),
        }
    }

    /// Whether all numbers are too small to be timestamps, and are neither digit-only dates nor serial dates.
    fn are_small(&self) -> bool {
        self.small > 0
            && self.units == [0; 4]
            && self.dates != self.small
            && self.serials != self.small
    }

    /// Infers the unit, and whether all numbers must have its magnitude.
    fn infer_unit(&self) -> Result<(Unit, bool), AmbiguousFormat> {
        let covers_all = |count: u64| self.count > 0 && count == self.count;

        // The decimals of a year may be a fraction, a quarter or a month.
        if covers_all(self.years) && self.decimals > 0 {
            if covers_all(self.quarters) && self.count > 2 {
                return Err(AmbiguousFormat::FractionOrQuarter { example: excerpt(&self.example) });
            }

            // If all decimals could be months, three different ones count as proof, and fewer are ambiguous.
            let months = self.months.as_ref().filter(|_| covers_all(self.decimals));
            return match months.map(BTreeSet::len) {
                None | Some(0) => Ok((Unit::Years, false)),
                Some(3..) => Ok((Unit::Date, false)),
                Some(_) => {
                    Err(AmbiguousFormat::FractionOrMonth { example: excerpt(&self.example) })
                }
            };
        }

        // A single invalid date must not change how the others are interpreted.
        if covers_all(self.dates) || self.days * 2 > self.count {
            return Ok((Unit::Date, false));
        }
        if covers_all(self.serials) {
            return Ok((Unit::Days, false));
        }
        let from_zero = self.ascending.is_some() && self.count > 2;
        if self.are_small() && (self.decimals > 0 || from_zero) {
            return Err(AmbiguousFormat::UnknownEpoch { example: excerpt(&self.example) });
        }

        // The most common magnitude decides. `max_by_key` returns the last maximum, so the coarser unit wins a tie.
        let dominant = (0..UNITS.len()).rev().max_by_key(|i| self.units[*i]);
        let Some(dominant) = dominant.filter(|i| self.units[*i] > 0) else {
            return Ok((Unit::Millis, false));
        };

        // A column that starts in 1970 legitimately has numbers of all magnitudes.
        let check_magnitude = self.small == 0;
        Ok((UNITS[dominant], check_magnitude))
    }
}

/// Statistics about hours with a point after a date, where `13.25` may mean 13:15 or 13:25.
#[derive(Clone, Debug, Default)]
struct HourStats {
    /// The distinct minutes that the digits after the point could denote.
    seen: BTreeSet<u8>,
    /// Whether some digits cannot be minutes, as in `13.75`, which shows that the column has fractions.
    decimals: bool,
    example: String,
}

impl HourStats {
    fn add(&mut self, text: &str) {
        let Some((.., decimals)) = civil::split_decimal_hour(text) else { return };
        // Spreadsheets drop a trailing zero.
        let minutes = match decimals.len() {
            1 => decimals.parse().ok().map(|tens: u8| tens * 10),
            2 => decimals.parse().ok(),
            _ => None,
        };

        match minutes.filter(|minute| *minute < 60) {
            _ if decimals.is_empty() => {}
            None => self.decimals = true,
            Some(minute) => {
                if minute > 0 && self.example.is_empty() {
                    text.clone_into(&mut self.example);
                }
                self.seen.insert(minute);
            }
        }
    }

    /// Returns whether the digits after the point are a fraction. Fails if they could be quarter hours or minutes.
    fn has_decimal_hours(&self) -> Result<bool, AmbiguousFormat> {
        let quarters = self.seen.iter().all(|minute| [0, 25, 50].contains(minute));
        if self.decimals || !quarters || self.example.is_empty() {
            return Ok(self.decimals);
        }
        Err(AmbiguousFormat::FractionOrMinutes { example: excerpt(&self.example) })
    }
}

impl TimeColumnStats {
    /// Records one value of the column.
    pub(in crate::import) fn observe(&mut self, text: &str) {
        let text = text.trim();
        if let Some(number) = Number::parse(text) {
            return self.numbers.add(text, &number);
        }

        if !text.contains(':') {
            self.hours.add(text);
            self.minutes |=
                civil::split_clock_digits(text).is_some_and(|(_, clock)| clock.len() > 2);
        } else if text.contains('-') {
            self.intervals.add(text);
        }

        // Fast path: most dates start with the year, and so have no ambiguous order.
        if text.as_bytes().get(..4).is_some_and(|prefix| prefix.iter().all(u8::is_ascii_digit)) {
            return;
        }
        match civil::implied_order(text) {
            Some(DateOrder::DayFirst) => self.day_first += 1,
            Some(DateOrder::MonthFirst) => self.month_first += 1,
            None if self.ambiguous_date.is_some() => {}
            None => {
                let result = civil::parse(text, civil::TimeStyle::default());
                if matches!(result, Err(civil::CivilError::AmbiguousOrder(..))) {
                    self.ambiguous_date = Some(text.to_owned());
                }
            }
        }
    }

    /// Returns a warning if the numbers are too small to be times after 1973 in any unit.
    pub(in crate::import) fn small_number_warning(&self) -> Option<String> {
        let text = "small numbers, read as milliseconds since 1970 (--time-unit)";
        self.numbers.are_small().then(|| text.into())
    }

    /// Infers the parser for the column.
    ///
    /// # Errors
    /// Fails if more than one format fits. The message names the flag that selects one.
    pub(in crate::import) fn infer_parser(&self) -> Result<TimeParser, AmbiguousFormat> {
        let order = match (&self.ambiguous_date, self.day_first, self.month_first) {
            (None, ..) => None,
            (Some(_), 1.., 0) => Some(DateOrder::DayFirst),
            (Some(_), 0, 1..) => Some(DateOrder::MonthFirst),
            (Some(text), 0, 0) => {
                return Err(AmbiguousFormat::UnknownDateOrder { example: excerpt(text) });
            }
            (Some(text), ..) => {
                return Err(AmbiguousFormat::MixedDateOrder { example: excerpt(text) });
            }
        };

        let intervals = self
            .intervals
            .are_intervals()
            .map_err(|text| AmbiguousFormat::IntervalOrOffset { example: excerpt(text) })?;
        let decimal_hours = self.hours.has_decimal_hours()?;
        let style =
            civil::TimeStyle { order, intervals, decimal_hours, compact_minutes: self.minutes };

        let (unit, check_magnitude) = self.numbers.infer_unit()?;
        Ok(TimeParser { unit, check_magnitude, style, ..TimeParser::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn column(texts: &[&str]) -> Result<TimeParser, AmbiguousFormat> {
        let mut column = TimeColumnStats::default();
        texts.iter().for_each(|text| column.observe(text));
        column.infer_parser()
    }

    fn unit(texts: &[&str]) -> Unit {
        column(texts).unwrap().unit
    }

    #[test]
    fn the_unit_is_that_of_most_numbers() {
        assert_eq!(unit(&["1709212455", "1709212456.25"]), Unit::Seconds);
        assert_eq!(unit(&["1709212455000"]), Unit::Millis);
        assert_eq!(unit(&["1709212455000000"]), Unit::Micros);
        assert_eq!(unit(&["1709212455000000000"]), Unit::Nanos);
        assert_eq!(unit(&["946684800", "946684801"]), Unit::Seconds, "of the year 2000");
        assert_eq!(unit(&["1709212455000", "1709212455001", "17092124550020"]), Unit::Millis);

        assert_eq!(unit(&["45351", "45351.5"]), Unit::Days);
        assert_eq!(unit(&["45351", "5"]), Unit::Millis);

        assert_eq!(unit(&["1", "2", "3"]), Unit::Millis, "what no unit explains stays as it was");
        assert!(
            column(&["2001.3", "2001.4", "2002.1"]).unwrap_err().to_string().contains("quarter")
        );
        assert_eq!(unit(&[]), Unit::Millis);
        assert_eq!(unit(&["2024-02-29"]), Unit::Millis);
    }

    #[test]
    fn digit_only_dates_are_inferred() {
        for date in ["2026", "202607", "20260728", "2026072812", "202607281200", "20260728120000"] {
            assert_eq!(unit(&[date]), Unit::Date, "{date}");
        }
        assert_eq!(unit(&["20240228", "20240229", "20240230"]), Unit::Date, "one is wrong");
        assert_eq!(unit(&["2034072812", "2034072824", "2034072899"]), Unit::Seconds);
        let mixed = column(&["1709212455", "1709212456", "20240101"]).unwrap();
        assert!(mixed.parse("20240101").is_err(), "it is no number of seconds");
        assert_eq!(unit(&["2000", "2001", "3"]), Unit::Millis);
    }

    #[test]
    fn a_column_from_1970_on_has_all_magnitudes() {
        let day = 86_400_000u64;
        let texts: Vec<String> = (0..1000).map(|n| (n * day).to_string()).collect();
        let texts: Vec<&str> = texts.iter().map(String::as_str).collect();
        let reading = column(&texts).unwrap();
        for (n, text) in (0..).zip(&texts) {
            assert_eq!(reading.parse(text), Ok(n * 86_400_000));
        }
    }

    #[test]
    fn one_unambiguous_date_determines_the_order() {
        let first =
            |texts: &[&str]| column(texts).unwrap().parse("01/02/1970").unwrap() / 86_400_000;
        assert_eq!(first(&["01/02/2024", "13/02/2024"]), 31);
        assert_eq!(first(&["02/13/2024 10:00", "01/02/2024 10:00"]), 1);
        let message = column(&["01/02/2024", "02/02/2024"]).unwrap_err().to_string();
        assert!(
            message.contains("'01/02/2024'") && message.contains("--time-format day-first"),
            "{message}"
        );
        assert!(column(&["01/02/2024", "13/02/2024", "02/13/2024"]).is_err());
        assert_eq!(column(&["01.02.2024"]).unwrap(), TimeParser::default());
    }

    #[test]
    fn years_with_decimals_or_months() {
        assert_eq!(unit(&["1990.25", "1990.5"]), Unit::Years);
        assert_eq!(unit(&["1958.2027", "1958.2877"]), Unit::Years);
        assert_eq!(unit(&["2023.0", "2024.0"]), Unit::Years);
        assert_eq!(unit(&["1871.01", "1871.02", "1871.1"]), Unit::Date);
        assert!(column(&["1990.05"]).unwrap_err().to_string().contains("--time-unit years"));
    }

    #[test]
    fn unknown_epoch_requires_time_start() {
        for texts in [&["0.5", "1.0"][..], &["0", "10", "20"], &["12.25"]] {
            let message = column(texts).unwrap_err().to_string();
            assert!(message.contains("--time-start"), "{message}");
        }
        assert_eq!(unit(&["0"]), Unit::Millis);
        assert_eq!(unit(&["20", "10", "0"]), Unit::Millis);
    }

    #[test]
    fn hours_with_a_point() {
        let read = |hours: &[&str], text: &str| {
            let texts: Vec<String> = hours.iter().map(|h| format!("2024-02-29 {h}")).collect();
            let reading = column(&texts.iter().map(String::as_str).collect::<Vec<_>>())?;
            Ok::<_, AmbiguousFormat>(
                reading.parse(&format!("2024-02-29 {text}")).unwrap() % 86_400_000 / 60_000,
            )
        };
        assert_eq!(read(&["13.25", "13.75"], "13.25"), Ok(13 * 60 + 15));
        assert_eq!(read(&["13.5", "13.7"], "13.5"), Ok(13 * 60 + 30));
        assert_eq!(read(&["13.15", "13.30"], "13.30"), Ok(13 * 60 + 30));
        assert_eq!(read(&["9", "9.3", "10.15"], "9.3"), Ok(9 * 60 + 30));
        for unclear in [&["13.25", "13.50"][..], &["13", "13.5"]] {
            assert!(read(unclear, "13").unwrap_err().to_string().contains("--time-unit hours"));
        }
    }

    #[test]
    fn compact_hour_and_minute_is_inferred() {
        for date in ["20240229", "2024-02-29", "29.02.2024", "29 Feb 2024"] {
            let read = |clocks: &[&str], clock: &str| {
                let texts: Vec<String> = clocks.iter().map(|c| format!("{date} {c}")).collect();
                let reading = column(&texts.iter().map(String::as_str).collect::<Vec<_>>());
                let ms = reading.unwrap().parse(&format!("{date} {clock}"));
                ms.map(|ms| ms % 86_400_000 / 60_000)
            };
            for (clock, minutes) in [("0", 0), ("15", 15), ("930", 570), ("1200", 720)] {
                assert_eq!(read(&["15", "930", "1200"], clock), Ok(minutes), "{date} {clock}");
            }
            assert_eq!(read(&["14", "15"], "15"), Ok(15 * 60), "{date}");
        }
    }
}
