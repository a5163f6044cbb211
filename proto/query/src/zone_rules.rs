//! The UTC offsets of one time zone, as a table that is sent with a query.
//!
//! The client looks the zone up and sends the table to the tablets. A query therefore has one result even if the
//! machines have different versions of the time zone database.

use chrono::{DateTime, Datelike as _, NaiveDate};
use stela_proto::tablet as pb;
use stela_types::wire::Malformed;

use super::zones;

const DAY_SECONDS: i64 = 86_400;
/// The table ends with the year 2099. A later year uses the last year in the table that has the same calendar.
const END_YEAR: i32 = 2100;
/// The start of `END_YEAR`, in seconds since 1970.
const END_SECONDS: i64 = 4_102_444_800;
/// Between 1901 and 2099, the weekdays and leap years repeat with this period, so it contains every possible calendar.
const CALENDAR_CYCLE_YEARS: i32 = 28;
/// The most transitions that a received table may have.
const MAX_TRANSITIONS: usize = 2000;

/// The offsets of a zone from 1970 on. All times are in seconds.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ZoneRules {
    pub(crate) name: String,
    /// The times at which the offset changes, ascending.
    transitions: Vec<i64>,
    /// The offset before the first transition, and after each one.
    offsets: Vec<i32>,
}

impl ZoneRules {
    /// Looks up a zone in this machine's time zone database.
    pub(crate) fn find(name: &str) -> Option<Self> {
        let zone = zones::find(name)?;
        let mut transitions = Vec::new();
        let mut offsets = vec![zone.offset_at(0)?];
        for (time, offset) in zone.transitions().take_while(|(time, _)| *time < END_SECONDS) {
            transitions.push(time);
            offsets.push(offset);
        }
        Some(Self { name: zone.iana_name().unwrap_or(name).to_owned(), transitions, offsets })
    }

    /// Returns the UTC offset at `time`.
    pub(crate) fn offset(&self, time: i64) -> i64 {
        let time = if time < END_SECONDS { time } else { in_equivalent_year(time).unwrap_or(time) };
        self.offsets[self.transitions.partition_point(|change| *change <= time)].into()
    }

    /// Returns the earliest time at which local clocks show `local`, or `None` if they skip it.
    pub(crate) fn earliest(&self, local: i64) -> Option<i64> {
        // The offset depends on the time that is sought, so try the nearby offsets and keep those that give `local`.
        let candidates =
            [-DAY_SECONDS, 0, DAY_SECONDS].map(|shift| local - self.offset(local + shift));
        candidates.into_iter().filter(|time| time + self.offset(*time) == local).min()
    }

    pub(crate) fn to_wire(&self) -> pb::ZoneRules {
        pb::ZoneRules { transitions: self.transitions.clone(), offsets: self.offsets.clone() }
    }

    pub(crate) fn from_wire(name: &str, message: &pb::ZoneRules) -> Result<Self, Malformed> {
        let pb::ZoneRules { transitions, offsets } = message;
        let is_valid = transitions.len() <= MAX_TRANSITIONS
            && transitions.is_sorted()
            && offsets.len() == transitions.len() + 1
            && offsets.iter().all(|offset| i64::from(*offset).abs() < DAY_SECONDS);
        if !is_valid {
            return Err(Malformed("zone_rules"));
        }

        Ok(Self {
            name: name.to_owned(),
            transitions: transitions.clone(),
            offsets: offsets.clone(),
        })
    }
}

/// Maps a time to the same date and time in a year of the table that has the same calendar.
fn in_equivalent_year(time: i64) -> Option<i64> {
    let new_year = DateTime::from_timestamp(time, 0)?.date_naive().with_ordinal(1)?;
    let mut years = (END_YEAR - CALENDAR_CYCLE_YEARS..END_YEAR)
        .filter_map(|year| NaiveDate::from_yo_opt(year, 1));
    let equivalent_new_year = years.rfind(|day| {
        day.weekday() == new_year.weekday() && day.leap_year() == new_year.leap_year()
    })?;
    Some(time - (new_year - equivalent_new_year).num_seconds())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Query, QueryText};

    #[test]
    fn the_table_agrees_with_the_database_also_after_its_end() {
        for name in ["Europe/Berlin", "America/Santiago", "Australia/Lord_Howe"] {
            let rules = ZoneRules::find(name).unwrap();
            let zone = zones::find(name).unwrap();
            for time in (0..2 * END_SECONDS).step_by(499_999) {
                let expected = zone.offset_at(time).unwrap();
                assert_eq!(rules.offset(time), i64::from(expected), "{name} at {time}");
            }
        }
    }

    #[test]
    fn a_tablet_uses_the_rules_of_the_client() {
        let mut text = QueryText::default();
        for (word, value) in [("count", "true"), ("every", "1d"), ("zone", "Europe/Berlin")] {
            text.set(word, value).unwrap();
        }
        let mut message = pb::Question::from(&text.to_query(&[], None).unwrap());
        message.zone_rules = Some(pb::ZoneRules { transitions: vec![], offsets: vec![-3600] });
        let day = Query::from_wire(&message, &[]).unwrap().every.bucket_containing(100_000_000);
        assert_eq!(*day.start(), 90_000_000);
        message.zone_rules = Some(pb::ZoneRules { transitions: vec![1], offsets: vec![0] });
        assert!(Query::from_wire(&message, &[]).is_err());
    }
}
