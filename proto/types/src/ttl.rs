//! Time to live: the limits by age and by number of rows after which rows expire.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::level::Level;

/// How the two limits of a [`Ttl`] are combined.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum TtlKind {
    /// A record expires by its age.
    #[default]
    Absolute,
    /// A record expires by the number of newer records of its key.
    Latest,
    /// A record expires when both limits are exceeded.
    AbsAndLat,
    /// A record expires when either limit is exceeded.
    AbsOrLat,
}

/// Time to live. A limit of 0 means none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Ttl {
    /// How the limits are combined.
    pub kind: TtlKind,
    /// The highest age, in minutes.
    pub abs: u64,
    /// The highest number of records per key.
    pub lat: u64,
}

impl Ttl {
    /// The format level that is needed to set this ttl. Earlier levels keep at most 1,000 rows per key.
    #[must_use]
    pub fn level(&self) -> Level {
        if self.lat > 1000 { Level(4) } else { Level::FIRST }
    }

    /// Rows expire after so many minutes, or as so many of their key are newer. 0 is no limit.
    #[must_use]
    pub fn either(minutes: u64, rows: u64) -> Self {
        let kind = match (minutes, rows) {
            (_, 0) => TtlKind::Absolute,
            (0, _) => TtlKind::Latest,
            _ => TtlKind::AbsOrLat,
        };
        Self { kind, abs: minutes, lat: rows }
    }

    /// Whether a record is expired at wall time `now`. `position` is its place in its key, 0 for the newest; `ts` is
    /// its time. Both times are in ms since 1970.
    #[must_use]
    pub fn expired(&self, ts: u64, position: u64, now: u64) -> bool {
        let old = self.abs != 0 && ts <= now.saturating_sub(self.abs.saturating_mul(60_000));
        let deep = self.lat != 0 && position >= self.lat;
        match self.kind {
            TtlKind::Absolute => old,
            TtlKind::Latest => deep,
            TtlKind::AbsAndLat => old && deep,
            TtlKind::AbsOrLat => old || deep,
        }
    }
}

impl fmt::Display for Ttl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            TtlKind::Absolute => write!(f, "{}min", self.abs),
            TtlKind::Latest => write!(f, "{}", self.lat),
            TtlKind::AbsAndLat => write!(f, "{}min&&{}", self.abs, self.lat),
            TtlKind::AbsOrLat => write!(f, "{}min||{}", self.abs, self.lat),
        }
    }
}
