//! The format level, which is the set of features that every process in a cluster supports.
//!
//! Processes of different versions run side by side during an upgrade. A metadata command or field, a rule for applying
//! commands, a record or a message belongs to a new level if an older process would not understand it or would silently
//! drop it. The *active* level is part of the metadata. It increases when every process supports the next level, and
//! never decreases. Features above the active level are neither written nor requested.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A format level. A process that supports a level supports all lower ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Serialize, Deserialize)]
#[serde(from = "u32")]
pub struct Level(pub u32);

/// The level from which servers prove that they know a cluster secret instead of sending it.
pub const PROOFS: Level = Level(3);

impl Level {
    /// The level of the first release, whose messages contain no level.
    pub const FIRST: Self = Self(1);
    /// The highest level that this version supports.
    pub const KNOWN: Self = Self(6);

    /// Decodes the level in a message. A process that sends no level (0) runs the first release.
    #[must_use]
    pub fn of_message(reported: u32) -> Self {
        Self(reported.max(Self::FIRST.0))
    }

    /// Returns whether this is the first level. The first level is omitted from stored data, which thus stays identical
    /// to what the first release wrote.
    #[must_use]
    pub fn is_first(&self) -> bool {
        *self <= Self::FIRST
    }
}

/// Maps 0 to the first level. There is no level 0, but stored data may be corrupt.
impl From<u32> for Level {
    fn from(stored: u32) -> Self {
        Self::of_message(stored)
    }
}

impl Default for Level {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use serde::de::IntoDeserializer as _;
    use serde::de::value::{Error, U32Deserializer};

    use super::*;

    #[test]
    fn level_zero_is_read_as_the_first_level() {
        let read = |stored: u32| {
            let from: U32Deserializer<Error> = stored.into_deserializer();
            Level::deserialize(from).expect("a number is a level")
        };
        assert_eq!([0, 1, 2, 9].map(read), [Level(1), Level(1), Level(2), Level(9)]);
    }
}
