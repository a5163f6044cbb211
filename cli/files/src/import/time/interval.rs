//! Detects intervals such as `13:00 - 14:00`, whose start is used as the row's timestamp.

use super::civil::{self, CivilError, DateOrder, TimeStyle};

/// The separators between the start and the end of an interval.
const INTERVAL_SEPARATORS: [&str; 8] =
    [" - ", " \u{2013} ", " \u{2014} ", "\u{2013}", " to ", " bis ", "..", "/"];

/// The form of one endpoint of an interval.
#[derive(PartialEq, Eq)]
enum Endpoint {
    Day,
    /// A date with a time of day.
    DateTime,
    /// Only a time of day or an hour.
    Clock,
    /// An ISO 8601 duration such as `PT1H`.
    Length,
    Other,
}

fn classify_endpoint(text: &str, style: TimeStyle) -> Endpoint {
    let read = |order| civil::parse_single(text, TimeStyle { order: Some(order), ..style });
    match read(DateOrder::DayFirst).or_else(|_| read(DateOrder::MonthFirst)) {
        Ok(civil) if civil.has_time_of_day => Endpoint::DateTime,
        Ok(_) => Endpoint::Day,
        Err(CivilError::NoDate) => Endpoint::Clock,
        Err(_) if matches!(text.len(), 1 | 2) && text.bytes().all(|c| c.is_ascii_digit()) => {
            Endpoint::Clock
        }
        Err(_) if text.starts_with('P') && text.ends_with(|c: char| c.is_ascii_uppercase()) => {
            Endpoint::Length
        }
        Err(_) => Endpoint::Other,
    }
}

/// Returns the start of an interval, or `None` if `text` is not an interval.
pub(super) fn interval_start(text: &str, style: TimeStyle) -> Option<&str> {
    INTERVAL_SEPARATORS.iter().find_map(|separator| {
        let (first, last) = text.split_once(separator)?;
        if last.contains(separator) {
            // A separator that occurs twice is part of a date.
            return None;
        }

        let first = first.trim();
        let last = last.trim();
        let is_interval = match classify_endpoint(first, style) {
            Endpoint::DateTime => matches!(
                classify_endpoint(last, style),
                Endpoint::DateTime | Endpoint::Clock | Endpoint::Length
            ),
            Endpoint::Day => {
                matches!(classify_endpoint(last, style), Endpoint::Day | Endpoint::Length)
            }
            _ => false,
        };
        is_interval.then_some(first)
    })
}

/// Minutes since midnight.
type Minutes = u32;

fn parse_clock(text: &str) -> Option<Minutes> {
    let (hour, minute) = text.split_once(':')?;
    let number = |text: &str| match text.len() {
        1 | 2 if text.bytes().all(|c| c.is_ascii_digit()) => text.parse::<u32>().ok(),
        _ => None,
    };
    let hour = number(hour).filter(|hour| *hour <= 24)?;
    Some(hour * 60 + number(minute).filter(|value| minute.len() == 2 && *value < 60)?)
}

/// A value that may be an interval between two times of day.
#[derive(Clone, Debug)]
struct Candidate {
    begin: Minutes,
    end: Minutes,
    text: String,
}

/// Evidence about values such as `2024-02-29 01:00-02:00`, which may be intervals or times with an offset.
#[derive(Clone, Debug, Default)]
pub(super) struct IntervalStats {
    first: Option<Candidate>,
    /// Whether some value suggests an interval.
    interval: bool,
    /// Whether some value suggests an offset. This takes precedence over `interval`.
    offset: bool,
}

impl IntervalStats {
    pub(super) fn add(&mut self, text: &str) {
        let Some((rest, last)) = text.rsplit_once('-') else { return };
        let Some(end) = parse_clock(last) else { return };
        let Some((date, first)) = rest.rsplit_once([' ', 'T']) else { return };
        let Some(begin) = parse_clock(first) else { return };

        // A `T` indicates ISO 8601 and hence an offset. No zone is more than 12 hours behind UTC, and all offsets are
        // multiples of 15 minutes.
        self.offset |= rest.as_bytes().get(date.len()) == Some(&b'T');
        self.interval |= end > 12 * 60 || !end.is_multiple_of(15);

        // An offset stays the same from row to row, whereas the end of an interval moves with its start.
        match &self.first {
            None => self.first = Some(Candidate { begin, end, text: text.to_owned() }),
            Some(first) => {
                self.offset |= first.begin != begin && first.end == end;
                self.interval |=
                    first.end != end && end.abs_diff(first.end) == begin.abs_diff(first.begin);
            }
        }
    }

    /// Whether the values are intervals.
    ///
    /// # Errors
    /// Returns an example value if both interpretations are possible.
    pub(super) fn are_intervals(&self) -> Result<bool, &str> {
        match &self.first {
            Some(Candidate { begin, end, text }) if !self.interval && !self.offset => {
                // Without other evidence, only a span of up to an hour could be an interval.
                // A span may cross midnight. Adding two days prevents an underflow, since `begin` can be up to 24:59.
                let length = (end + 48 * 60 - begin) % (24 * 60);
                if (1..=60).contains(&length) { Err(text) } else { Ok(false) }
            }
            _ => Ok(self.interval && !self.offset),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_start_is_extracted() {
        for (text, first) in [
            ("29.02.2024 23:00 - 01.03.2024 00:00", "29.02.2024 23:00"),
            ("2024-03-01T12:00:00.0/2024-03-01T12:01:00.0", "2024-03-01T12:00:00.0"),
            ("2024-03-01T12:00/13:00", "2024-03-01T12:00"),
            ("2024-03-01T12:00Z/PT1H", "2024-03-01T12:00Z"),
            ("2024-02-28 13 - 14", "2024-02-28 13"),
            ("2024-02-28 13:00 \u{2013} 14:00", "2024-02-28 13:00"),
            ("2024-02-26 - 2024-03-03", "2024-02-26"),
            ("01/02/2024 00:00 - 01/02/2024 01:00", "01/02/2024 00:00"),
        ] {
            assert_eq!(interval_start(text, TimeStyle::default()), Some(first), "{text}");
        }
        for text in [
            "2024-02-29 - 13:00",
            "29 - 02 - 2024",
            "01/02/2024",
            "2024/02/29 13:00",
            "29/Feb/2024:13:14:15 +0000",
            "2024-02-29 13:00 Europe/Berlin",
            "Thu, 29 Feb 2024 13:14:15 GMT",
            "a - b",
        ] {
            assert_eq!(interval_start(text, TimeStyle::default()), None, "{text}");
        }
    }

    #[test]
    fn a_column_shows_whether_it_has_intervals_or_offsets() {
        let settle = |texts: &[&str]| {
            let mut ends = IntervalStats::default();
            texts.iter().for_each(|text| ends.add(text));
            ends.are_intervals().map_err(str::to_owned)
        };
        let day = |clock: &str| format!("2024-02-29 {clock}");

        assert_eq!(settle(&[&day("13:00-14:00")]), Ok(true), "no zone has that offset");
        assert_eq!(settle(&[&day("00:00-01:00"), &day("01:00-02:00")]), Ok(true));
        assert_eq!(settle(&[&day("05:00-03:00"), &day("06:00-03:00")]), Ok(false));
        assert_eq!(settle(&[&day("01:00-02:00")]), Err(day("01:00-02:00")));
        assert_eq!(settle(&["2024-02-29T01:00-02:00"]), Ok(false));
        assert_eq!(settle(&[&day("05:14:15-08:00"), "2024-02-29"]), Ok(false));
        assert_eq!(settle(&[&day("10:07-10:08")]), Ok(true));

        for odd in ["25:00-00:00", "99:99-00:00", "24:59-00:00"] {
            assert_eq!(settle(&[&day(odd)]), Ok(false), "{odd}");
        }
    }
}
