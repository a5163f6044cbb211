//! Errors in parsing times and in inferring their format.
//!
//! These errors are routine while a format is being inferred, so they are formatted only when they are reported. Each
//! `text` and `example` is an excerpt of the input that is safe to print.

use super::number::Unit;

/// The reason why a text is not a valid time.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TimeError {
    #[error("the time is empty")]
    Empty,
    #[error(
        "'{text}' is not a valid time: give milliseconds since 1970, or like 2024-02-29 13:14:15"
    )]
    Invalid { text: String },
    #[error("'{text}' is not of the form {pattern}")]
    PatternMismatch { text: String, pattern: String },
    #[error(
        "'{text}' is day {day} of month {month}, or the other way round: --time-format day-first or --time-format month-first decides"
    )]
    AmbiguousOrder { text: String, day: u32, month: u32 },
    #[error(
        "'{text}' is a time of day without a date: name the columns of both, as in --time Date,Time"
    )]
    MissingDate { text: String },
    #[error(
        "the year of '{text}' has two digits: give the order of the parts, as in --time-format %d/%m/%y"
    )]
    TwoDigitYear { text: String },
    #[error(
        "'{text}': the offset of '{zone}' is not known: give it as +01:00, or name the zone as in --time-zone Europe/Vienna"
    )]
    UnknownZone { text: String, zone: String },
    #[error("'{text}' does not exist in {zone}: clocks go forward there")]
    SkippedLocalTime { text: String, zone: &'static str },
    #[error(
        "'{text}' exists twice in {zone}, as clocks go back: give times with their offset, or in UTC"
    )]
    RepeatedLocalTime { text: String, zone: &'static str },
    #[error(
        "the time {text} has lost digits in a spreadsheet: export the column as text or as an integer"
    )]
    Rounded { text: String },
    #[error("the time {text} does not seem to be {}, as the others are: --time-unit sets the unit for all of them", expected.name())]
    UnitMismatch { text: String, expected: Unit },
    #[error("'{text}' is not a digit-only date like the other times")]
    InvalidCompactDate { text: String },
    #[error("'{text}' is not a year, as the other times are")]
    InvalidYear { text: String },
    #[error("the time {text} is too large")]
    TooLarge { text: String },
}

/// The values of a column fit more than one time format, so a flag has to choose.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AmbiguousFormat {
    #[error(
        "'{example}' is a year with decimals, or with a quarter: give --time-unit years, or write quarters as 2024-Q1"
    )]
    FractionOrQuarter { example: String },
    #[error(
        "'{example}' is a year with decimals, or with a month: give --time-unit years or --time-unit date"
    )]
    FractionOrMonth { example: String },
    #[error(
        "numbers such as {example} count from an unknown start time: give it as in --time-start '2024-02-29 13:00' --time-unit s, or --time-unit ms if it is 1970"
    )]
    UnknownEpoch { example: String },
    #[error(
        "the hour of '{example}' has decimals or minutes: give --time-unit hours, or a pattern as in --time-format '%Y-%m-%d %H.%M'"
    )]
    FractionOrMinutes { example: String },
    #[error(
        "'{example}' may begin with the day or with the month, and no other time of the column decides: give --time-format day-first or --time-format month-first"
    )]
    UnknownDateOrder { example: String },
    #[error(
        "'{example}' may begin with the day or with the month, and other times of the column are in either order: give --time-format day-first or --time-format month-first"
    )]
    MixedDateOrder { example: String },
    #[error(
        "'{example}' is an interval, or a time with an offset: give --time-format interval or --time-format offset"
    )]
    IntervalOrOffset { example: String },
}

/// The value of `--time-format` is neither a keyword nor a `strftime` pattern.
#[derive(Debug, thiserror::Error)]
#[error(
    "--time-format {pattern}: give day-first, month-first, interval, offset, or a pattern such as '%d.%m.%Y %H:%M'"
)]
pub(crate) struct InvalidPattern {
    pub(super) pattern: String,
}
