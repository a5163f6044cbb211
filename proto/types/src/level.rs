//! The format level: the features that every process of a cluster understands.
//!
//! Processes of different versions work side by side during an upgrade. A command or field of the metadata, a rule for
//! applying commands, a record or a message belongs to a new level if an older process would not understand it, or
//! would silently drop it. The level *in force* is part of the metadata. It rises when every process supports the next
//! level, and never falls. Features of a higher level are neither written nor requested before.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A format level. A process that supports a level supports all lower ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Serialize, Deserialize)]
#[serde(from = "u32")]
pub struct Level(pub u32);

/// From this level on servers prove that they know a secret of the cluster, and never send it.
pub const PROOFS: Level = Level(3);

impl Level {
    /// The level of the first release, whose messages do not name a level.
    pub const FIRST: Self = Self(1);
    /// The highest level that this version supports.
    pub const KNOWN: Self = Self(4);

    /// The level in a message. A process that sends none is of the first release.
    #[must_use]
    pub fn of_message(said: u32) -> Self {
        Self(said.max(Self::FIRST.0))
    }

    /// Whether this is the first level. It is left out of stored data, so that level 1 is written as the first release
    /// wrote it.
    #[must_use]
    pub fn is_first(&self) -> bool {
        *self <= Self::FIRST
    }
}

/// What is stored may be damaged: there is no level 0.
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
    fn there_is_no_level_below_the_first() {
        let read = |stored: u32| {
            let from: U32Deserializer<Error> = stored.into_deserializer();
            Level::deserialize(from).expect("a number is a level")
        };
        assert_eq!([0, 1, 2, 9].map(read), [Level(1), Level(1), Level(2), Level(9)]);
    }
}
