//! Time to live (TTL), which expires rows by age, by the number of rows per key, or both.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::level::Level;

/// The way in which the two limits of a [`Ttl`] are combined.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum TtlKind {
    /// A row expires when it exceeds the age limit.
    #[default]
    Absolute,
    /// A row expires when its key has at least the maximum number of newer rows.
    Latest,
    /// A row expires when both limits are exceeded.
    AbsAndLat,
    /// A row expires when either limit is exceeded.
    AbsOrLat,
}

/// A time to live. A value of 0 disables a limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Ttl {
    /// The way in which the limits are combined.
    pub kind: TtlKind,
    /// The maximum age, in minutes.
    pub abs: u64,
    /// The maximum number of rows per key.
    pub lat: u64,
}

impl Ttl {
    /// Returns the format level that is required to set this TTL. Levels below 4 allow a limit of at most 1,000 rows
    /// per key.
    #[must_use]
    pub fn level(&self) -> Level {
        if self.lat > 1000 { Level(4) } else { Level::FIRST }
    }

    /// Creates a TTL that expires a row after `minutes` minutes, or once its key has `rows` newer rows. A value of 0
    /// disables a limit.
    #[must_use]
    pub fn either(minutes: u64, rows: u64) -> Self {
        let kind = match (minutes, rows) {
            (_, 0) => TtlKind::Absolute,
            (0, _) => TtlKind::Latest,
            _ => TtlKind::AbsOrLat,
        };
        Self { kind, abs: minutes, lat: rows }
    }

    /// Returns whether a row with timestamp `ts` has expired at wall-clock time `now`. Both are in ms since the Unix
    /// epoch. `position` is the row's position within its key, where 0 is the newest.
    #[must_use]
    pub fn expired(&self, ts: u64, position: u64, now: u64) -> bool {
        let exceeds_age =
            self.abs != 0 && ts <= now.saturating_sub(self.abs.saturating_mul(60_000));
        let exceeds_count = self.lat != 0 && position >= self.lat;

        match self.kind {
            TtlKind::Absolute => exceeds_age,
            TtlKind::Latest => exceeds_count,
            TtlKind::AbsAndLat => exceeds_age && exceeds_count,
            TtlKind::AbsOrLat => exceeds_age || exceeds_count,
        }
    }

    /// Returns whether this TTL retains any row that has expired by `other`.
    #[must_use]
    pub fn is_longer_than(&self, other: &Self) -> bool {
        // Every row that `other` expires is at least as old and as far back as one of these.
        let now = u64::MAX;
        let oldest = now - other.abs.saturating_mul(60_000);
        let rows = [(oldest, 0), (now, other.lat), (oldest, other.lat)];
        rows.into_iter().any(|(ts, position)| {
            other.expired(ts, position, now) && !self.expired(ts, position, now)
        })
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
