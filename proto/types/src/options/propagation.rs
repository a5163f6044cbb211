//! Derives from the declarations which format level options require, and which of them a standby follows.

use super::{OptionChanges, Options, REPLICA_COUNT_LEVEL, TableOption};
use crate::level::Level;

/// The clusters to which the value of an option applies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// Standbys follow the value of the primary.
    Replicated,
    /// Each cluster has its own value. A standby starts with the default.
    Cluster,
}

fn highest_level(is_used: impl Fn(&TableOption) -> bool) -> Level {
    let used = TableOption::ALL.iter().filter(|option| is_used(option));
    used.map(|option| option.level).fold(Level::FIRST, Level::max)
}

impl Options {
    /// Returns the lowest format level that supports all options with non-default values.
    #[must_use]
    pub fn level(&self) -> Level {
        if self.min_insync_majority {
            return REPLICA_COUNT_LEVEL;
        }
        highest_level(|option| !(option.is_default)(self))
    }

    /// Returns these options with the values of `source` for those that are selected.
    #[doc(hidden)]
    #[must_use]
    pub fn with_values_of(
        mut self,
        source: &Self,
        is_selected: impl Fn(&TableOption) -> bool,
    ) -> Self {
        for option in TableOption::ALL.iter().filter(|option| is_selected(option)) {
            (option.copy)(source, &mut self);
        }
        self
    }
}

impl OptionChanges {
    /// Returns the lowest format level at which every nameserver understands these changes.
    #[must_use]
    pub fn level(&self) -> Level {
        if self.min_insync_majority || self.replicas.is_some() {
            return REPLICA_COUNT_LEVEL;
        }
        highest_level(|option| self.assigns(option))
    }

    /// Returns whether these changes assign an option that standbys follow.
    #[doc(hidden)]
    #[must_use]
    pub fn is_replicated(&self) -> bool {
        TableOption::ALL
            .iter()
            .any(|option| option.scope == Scope::Replicated && self.assigns(option))
    }
}
