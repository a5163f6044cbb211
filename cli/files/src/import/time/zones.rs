//! Time zones: resolves local times, and the zone names found in values and headers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, OnceLock, PoisonError};

use chrono::{DateTime, Datelike as _, NaiveDate, NaiveDateTime, NaiveTime};
pub use stela_query::zones::ResolvedTime;
use stela_query::zones::{self, Zone};

/// The name and the rules of a time zone. They are looked up once, and kept for the rest of the process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Tz(&'static (String, Zone));

impl Tz {
    pub(crate) fn name(self) -> &'static str {
        &self.0.0
    }
}

/// The name is neither a known time zone nor a fixed offset.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "unknown time zone: give a name as in Europe/Vienna or America/New_York, an offset as in -04:00, or UTC"
)]
pub struct UnknownZone;

/// Parses the name of a time zone, or a fixed offset.
pub fn parse(name: &str) -> Result<Tz, UnknownZone> {
    static CACHE: Mutex<BTreeMap<String, Tz>> = Mutex::new(BTreeMap::new());
    let mut cache = CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    let key = name.to_ascii_lowercase();
    if let Some(zone) = cache.get(&key) {
        return Ok(*zone);
    }

    let zone = zones::find(name).ok_or(UnknownZone)?;
    let name = zone.iana_name().unwrap_or(name).to_owned();
    Ok(*cache.entry(key).or_insert(Tz(Box::leak(Box::new((name, zone))))))
}

/// Returns the offset or IANA zone mentioned in a column name, as in `Date Time, GMT-04:00` or `time (Europe/Oslo)`.
pub fn in_header(name: &str) -> Option<Tz> {
    let name = name.replace('\u{2212}', "-");
    let offset = name
        .match_indices(['+', '-'])
        .find_map(|(position, sign)| offset_in_header(&name, position, sign));

    let words = name.split([' ', ',', '(', ')', '[', ']']);
    words.filter(|word| word.contains('/')).find_map(|word| parse(word).ok()).or(offset)
}

/// Parses the offset whose sign is at `position` in a column name.
fn offset_in_header(name: &str, position: usize, sign: &str) -> Option<Tz> {
    let prefix = name[..position].trim_end().to_ascii_uppercase();
    let digits = name[position + 1..]
        .trim_start()
        .split(|c: char| !c.is_ascii_digit() && !":.".contains(c))
        .next()?;

    // An offset may be written in decimal hours, as in `UTC+5.5`.
    let digits = [(".5", ":30"), (".75", ":45"), (".0", ":00")]
        .iter()
        .fold(digits.to_owned(), |digits, (from, to)| digits.replace(from, to));

    // Not every signed number is an offset: it needs `UTC` or `GMT`, a colon, or an opening bracket.
    let follows_utc = prefix.ends_with("GMT") || prefix.ends_with("UTC");
    let (hours, minutes) = match digits.split_once(':') {
        Some(parts) if follows_utc || !prefix.ends_with(|c: char| c.is_ascii_digit()) => parts,
        None if (follows_utc && digits.len() > 2)
            || (digits.len() == 4 && prefix.ends_with(['(', '['])) =>
        {
            digits.split_at(digits.len() - 2)
        }
        None if follows_utc && !digits.is_empty() => (&digits[..], "00"),
        _ => return None,
    };
    parse(&format!("{sign}{hours:0>2}:{minutes}")).ok()
}

/// Returns the abbreviation of a non-UTC zone mentioned in a column name, as in `Time (EST)`.
pub fn abbreviation_in_header(name: &str) -> Option<&str> {
    let is_zone = |word: &&str| {
        (3..=4).contains(&word.len())
            && word.bytes().all(|b| b.is_ascii_uppercase())
            && word.ends_with('T')
            && offsets(word, 2020, None).iter().any(|offset| *offset != 0)
    };
    name.split(|c: char| !c.is_ascii_alphabetic()).find(is_zone)
}

fn civil(local: i64) -> Option<NaiveDateTime> {
    DateTime::from_timestamp_millis(local).map(|time| time.naive_utc())
}

/// Resolves a local time in `zone`. `local` is in milliseconds since 1970, as if it were UTC.
pub(super) fn resolve_in_zone(zone: Tz, local: i64) -> ResolvedTime {
    zone.0.1.resolve(local)
}

/// Like `resolve_in_zone`, but in the time zone of this machine.
pub fn resolve_in_system_zone(local: i64) -> ResolvedTime {
    zones::local().resolve(local)
}

/// The offsets in milliseconds for each zone abbreviation.
type AbbreviationOffsets = BTreeMap<String, BTreeSet<i64>>;
/// Caches the abbreviations by year and zone. `None` stands for all zones.
type AbbreviationCache = BTreeMap<(i32, Option<&'static str>), AbbreviationOffsets>;

/// Returns the offsets in milliseconds that an abbreviation such as `CEST` had in `year`, in `zone` or in all zones.
fn offsets(name: &str, year: i32, zone: Option<Tz>) -> BTreeSet<i64> {
    static CACHE: OnceLock<Mutex<AbbreviationCache>> = OnceLock::new();
    let cache = CACHE.get_or_init(Mutex::default);
    let mut cache = cache.lock().unwrap_or_else(PoisonError::into_inner);

    let names = cache
        .entry((year, zone.map(Tz::name)))
        .or_insert_with(|| collect_abbreviations(year, zone));
    names.get(&name.to_ascii_uppercase()).cloned().unwrap_or_default()
}

/// Collects the abbreviations that were in use in `year`, in `zone` or in all zones.
fn collect_abbreviations(year: i32, zone: Option<Tz>) -> AbbreviationOffsets {
    let candidates: Vec<Zone> = match zone {
        Some(Tz((_, rules))) => vec![rules.clone()],
        None => zones::all().collect(),
    };

    // Sampling each month finds the abbreviations of both standard and daylight saving time.
    let mut names = AbbreviationOffsets::new();
    for zone in &candidates {
        for month in 1..=12 {
            let Some(day) = NaiveDate::from_ymd_opt(year, month, 15) else { continue };
            let time = day.and_time(NaiveTime::MIN).and_utc().timestamp();
            if let Some((abbreviation, offset)) = zone.abbreviation_at(time) {
                names.entry(abbreviation).or_default().insert(i64::from(offset) * 1000);
            }
        }
    }
    names
}

/// The US zone abbreviations of RFC 5322, with their offsets in hours. Some have other meanings elsewhere.
const RFC_5322_ZONES: [(&str, i64); 6] =
    [("EST", -5), ("EDT", -4), ("MST", -7), ("MDT", -6), ("PST", -8), ("PDT", -7)];

/// Whether `text` has a slash between two letters, as an IANA zone name does.
pub(in crate::import) fn may_name_zone(text: &str) -> bool {
    text.as_bytes().windows(3).any(|bytes| {
        matches!(bytes, [before, b'/', after] if before.is_ascii_alphabetic() && after.is_ascii_alphabetic())
    })
}

/// Resolves a local time that is followed by an IANA zone name or an abbreviation. `zone` is the file's zone, if known.
/// Returns `None` if the name is unknown or ambiguous.
pub(super) fn resolve_named(name: &str, local: i64, zone: Option<Tz>) -> Option<ResolvedTime> {
    if name.contains('/') {
        return parse(name).ok().map(|zone| resolve_in_zone(zone, local));
    }

    let year = civil(local)?.year();
    let unique_offset = |offsets: BTreeSet<i64>| match offsets.len() {
        1 => offsets.first().copied(),
        _ => None,
    };

    // An abbreviation can have several meanings, so the most specific source is tried first.
    let in_file_zone = zone.and_then(|zone| unique_offset(offsets(name, year, Some(zone))));
    let in_rfc =
        || RFC_5322_ZONES.iter().find(|(abbreviation, _)| abbreviation.eq_ignore_ascii_case(name));
    let offset = in_file_zone
        .or_else(|| in_rfc().map(|(_, hours)| hours * 3_600_000))
        .or_else(|| unique_offset(offsets(name, year, None)))?;
    Some(ResolvedTime::Unique(local - offset))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    fn local(day: &str) -> i64 {
        day.parse::<NaiveDateTime>().unwrap().and_utc().timestamp_millis()
    }

    #[test]
    fn clocks_go_forward_and_back() {
        let vienna = parse("europe/vienna").unwrap();
        let read = |text: &str| resolve_in_zone(vienna, local(text));
        let winter = local("2024-02-29T13:00:00");
        assert_eq!(read("2024-02-29T13:00:00"), ResolvedTime::Unique(winter - HOUR));
        assert_eq!(read("2024-07-01T13:00:00"), ResolvedTime::Unique(local("2024-07-01T11:00:00")));
        assert_eq!(read("2024-03-31T02:30:00"), ResolvedTime::Skipped);
        let midnight = local("2024-10-27T00:30:00");
        assert_eq!(read("2024-10-27T02:30:00"), ResolvedTime::Repeated(midnight, midnight + HOUR));
        assert!(parse("Vienna").is_err());
    }

    #[test]
    fn zone_names_after_a_time_are_resolved() {
        let noon = local("2023-10-29T12:00:00");
        let read = |name, zone| resolve_named(name, noon, zone);
        for (name, hours) in [
            ("CEST", 2),
            ("CET", 1),
            ("EST", -5),
            ("pdt", -7),
            ("JST", 9),
            ("America/New_York", -4),
        ] {
            assert_eq!(read(name, None), Some(ResolvedTime::Unique(noon - hours * HOUR)), "{name}");
        }
        for name in ["CST", "IST", "XYZ", "", "Europe/Atlantis"] {
            assert_eq!(read(name, None), None, "{name}");
        }
        let shanghai = parse("Asia/Shanghai").ok();
        assert_eq!(read("CST", shanghai), Some(ResolvedTime::Unique(noon - 8 * HOUR)));
    }

    #[test]
    fn a_header_may_name_its_zone() {
        let names = [
            "Date Time, GMT-04:00",
            "t (UTC+5:30)",
            "t UTC + 0100",
            "at [+02:00]",
            "t (Asia/Tokyo)",
            "Date/Time",
            "day-1",
            "00:00-12:00",
        ];
        let expected = [
            Some("-04:00"),
            Some("+05:30"),
            Some("+01:00"),
            Some("+02:00"),
            Some("Asia/Tokyo"),
            None,
            None,
            None,
        ];
        assert_eq!(names.map(|name| in_header(name).map(Tz::name)), expected);
        let names = ["t (Etc/GMT+4)", "t (UTC+5.5)", "t [+0200]"];
        assert_eq!(
            names.map(|name| in_header(name).map(Tz::name)),
            ["Etc/GMT+4", "+05:30", "+02:00"].map(Some)
        );
        assert_eq!(
            ["Time (EST)", "START", "at GMT"].map(abbreviation_in_header),
            [Some("EST"), None, None]
        );
    }
}
