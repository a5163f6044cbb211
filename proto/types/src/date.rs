//! Converts between the values of date columns, which are days since 1970-01-01, and strings such as `2026-12-31`.

use chrono::{Datelike as _, NaiveDate};

/// The period after which the Gregorian calendar repeats.
const CYCLE_YEARS: i32 = 400;
const CYCLE_DAYS: i32 = 146_097;

/// Parses a date in the years 1 to 9999. Its numbers may have any number of leading zeros.
pub(crate) fn parse(text: &str) -> Option<i32> {
    if has_short_year(text) {
        return None;
    }

    let (year, rest) = text.split_once('-')?;
    let (month, day) = rest.split_once('-')?;
    let year = year.parse().ok().filter(|year| (1..=9999).contains(year))?;
    let date = NaiveDate::from_ymd_opt(year, month.parse().ok()?, day.parse().ok()?)?;
    Some(date.to_epoch_days())
}

/// Recognizes a date such as `26-02-03`, whose first number could be a year of any century, a day or a month.
pub(crate) fn has_short_year(text: &str) -> bool {
    let Some((year, _)) = text.split_once('-') else { return false };
    year.len() <= 2 && year.parse::<u8>().is_ok()
}

/// Formats a date. A column can hold dates beyond chrono's range, so whole cycles are counted separately.
pub(crate) fn format(days: i32) -> String {
    let date = NaiveDate::from_epoch_days(days % CYCLE_DAYS)
        .expect("chrono supports the dates within 400 years of 1970");
    let year = date.year() + days / CYCLE_DAYS * CYCLE_YEARS;
    format!("{year:04}-{:02}-{:02}", date.month(), date.day())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_stored_value_can_be_formatted() {
        assert_eq!(format(-1), "1969-12-31");
        assert_eq!(format(i32::MIN), "-5877641-06-23");
        assert_eq!(format(i32::MAX), "5881580-07-11");
    }

    #[test]
    fn only_existing_dates_of_the_years_1_to_9999_are_parsed() {
        assert_eq!(parse("0001-1-001"), Some(-719_162));
        assert_eq!(parse("9999-12-31"), Some(2_932_896));
        for text in ["0000-01-01", "10000-01-01", "1900-02-29", "2000-01-01-", "2000-01"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn a_year_of_two_digits_is_rejected() {
        assert_eq!(parse("26-02-03"), None);
        assert_eq!(parse("3-2-26"), None);
        assert_eq!(parse("0026-02-03").map(format).as_deref(), Some("0026-02-03"));
    }
}
