//! Finds the windows and lookups whose rows the TTL of their index can remove, and a TTL that keeps them.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_types::schema::{Table, Ttl, TtlKind};

use super::{FeaturePlan, Source, Step};

/// An index accepts no longer TTL.
const MAX_TTL_MINUTES: u64 = 30 * 365 * 24 * 60;

/// How far back a window or a lookup reads, by age and by number of rows. Both limits apply, and `None` is no limit.
struct Reach {
    label: String,
    minutes: Option<u64>,
    rows: Option<u64>,
}

impl Reach {
    fn of_step(step: &Step) -> Vec<Self> {
        let minutes =
            |range: Duration| u64::try_from(range.as_millis().div_ceil(60_000)).unwrap_or(u64::MAX);

        match step {
            Step::Windows(windows) => windows
                .iter()
                .map(|window| Self {
                    label: format!("window '{}'", window.name),
                    minutes: window.range.map(minutes),
                    rows: window.stored_rows().map(|rows| rows as u64),
                })
                .collect(),
            // A lookup without a range asks for whichever row the table still has.
            Step::Lookup(lookup) => Vec::from_iter(lookup.range.map(|range| Self {
                label: format!("lookup '{}'", lookup.name),
                minutes: Some(minutes(range)),
                rows: lookup.filter.is_none().then_some(1),
            })),
        }
    }

    fn is_truncated_by(&self, ttl: Ttl) -> bool {
        // `abs` is the TTL's age limit in minutes, and `lat` its row limit. Zero disables a limit.
        let by_age = ttl.abs != 0 && self.minutes.is_none_or(|minutes| minutes > ttl.abs);
        let by_count = ttl.lat != 0 && self.rows.is_none_or(|rows| rows > ttl.lat);

        match ttl.kind {
            _ if self.rows == Some(0) => false,
            TtlKind::Absolute => by_age,
            TtlKind::Latest => by_count,
            TtlKind::AbsAndLat => by_age && by_count,
            TtlKind::AbsOrLat => by_age || by_count,
        }
    }
}

impl Source {
    /// Returns the TTL of the index in a definition of its table.
    #[must_use]
    pub fn ttl_in(&self, table: &Table) -> Ttl {
        self.definition_in(table).map(|index| index.ttl).unwrap_or_default()
    }
}

impl FeaturePlan {
    /// Returns a message for each index whose TTL can remove rows that the definition reads.
    #[must_use]
    pub fn ttl_warnings(&self) -> Vec<String> {
        let mut by_index = BTreeMap::new();
        for (source, step) in &self.steps {
            let ttl = source.ttl_in(&source.table);
            if ttl.abs == 0 && ttl.lat == 0 {
                continue;
            }

            for reach in Reach::of_step(step).into_iter().filter(|reach| reach.is_truncated_by(ttl))
            {
                let index = (&source.table.db, &source.table.name, &source.index);
                by_index.entry(index).or_insert((ttl, Vec::new())).1.push(reach);
            }
        }

        let mut warnings = Vec::new();
        for ((db, table, index), (ttl, truncated)) in by_index {
            let labels: Vec<&str> = truncated.iter().map(|reach| reach.label.as_str()).collect();
            let use_db =
                if db.is_empty() { String::new() } else { format!("'use {db}' and then ") };
            warnings.push(format!(
                "the TTL of index {index} of table {table} ({}) can remove rows of {}: run {use_db}'setttl {table} {} {index}', or keep 'range' and 'rows' within the TTL",
                setttl_arguments(ttl),
                labels.join(", "),
                setttl_arguments(sufficient_ttl(ttl, &truncated)),
            ));
        }
        warnings
    }
}

/// Returns a TTL that keeps the rows of `truncated`, and all that `current` keeps. It has the same kind if possible.
fn sufficient_ttl(current: Ttl, truncated: &[Reach]) -> Ttl {
    let minutes = truncated.iter().filter_map(|reach| reach.minutes).fold(current.abs, u64::max);
    let rows = truncated.iter().filter_map(|reach| reach.rows).fold(current.lat, u64::max);
    if minutes > MAX_TTL_MINUTES {
        return Ttl::default();
    }

    let raised = Ttl {
        kind: current.kind,
        abs: if current.abs == 0 { 0 } else { minutes },
        lat: if current.lat == 0 { 0 } else { rows },
    };

    // If raising the existing limits is not enough, a row may expire only once it exceeds both.
    if truncated.iter().any(|reach| reach.is_truncated_by(raised)) {
        return Ttl { kind: TtlKind::AbsAndLat, abs: minutes, lat: rows };
    }
    raised
}

fn setttl_arguments(Ttl { kind, abs, lat }: Ttl) -> String {
    match kind {
        TtlKind::Absolute => format!("absolute {abs}"),
        TtlKind::Latest => format!("latest {lat}"),
        TtlKind::AbsAndLat => format!("absandlat {abs} {lat}"),
        TtlKind::AbsOrLat => format!("absorlat {abs} {lat}"),
    }
}
