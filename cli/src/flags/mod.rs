//! Flags in the format of gflags: one table of definitions, and one parser.
//!
//! A value comes from the command line (including the files of `--flagfile`), otherwise from the environment (`STELA_`
//! and the name of the flag in capitals), otherwise from the table. On the command line the last value wins.

mod foreign;
#[cfg(any(test, feature = "fuzz"))]
pub(crate) mod fuzz;
mod parse;
mod table;
#[cfg(test)]
mod tests;

pub(crate) use parse::{FlagError, Parsed, parse};
pub(crate) use table::{FLAGS, Flag, Kind, Role, parse_bool};

use std::collections::BTreeMap;

/// The values of all flags.
#[derive(Clone, Debug, Default)]
pub(crate) struct Flags {
    /// The given values by name, checked against the kind of the flag.
    given: BTreeMap<&'static str, String>,
}

impl Flags {
    /// Returns whether a role has a flag of this name.
    pub(crate) fn is_defined(name: &str) -> bool {
        FLAGS.iter().any(|flag| flag.name == name)
    }

    /// Returns whether the flag was set explicitly.
    pub(crate) fn is_given(&self, name: &str) -> bool {
        self.given.contains_key(name)
    }

    /// Selects the defaults that OpenMLDB's scripts rely on. They read a shell's output, and expect the status 0.
    pub(crate) fn use_openmldb_defaults(&mut self) {
        self.given.entry("strict_exit").or_insert_with(|| "false".to_owned());
    }

    /// Returns the value of a flag as a string.
    pub(crate) fn text(&self, name: &str) -> &str {
        match self.given.get(name) {
            Some(text) => text,
            None => FLAGS.iter().find(|flag| flag.name == name).map_or("", |flag| flag.default),
        }
    }

    /// Returns the value of a flag as a number.
    pub(crate) fn number(&self, name: &str) -> u64 {
        self.text(name).parse().unwrap_or(0)
    }

    /// Returns the value of a flag as a boolean.
    pub(crate) fn boolean(&self, name: &str) -> bool {
        table::parse_bool(self.text(name)).unwrap_or(false)
    }

    /// Returns the value of a flag as a list. Items are separated by commas and trimmed.
    pub(crate) fn list(&self, name: &str) -> Vec<String> {
        self.text(name)
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
            .map(Into::into)
            .collect()
    }

    /// Returns the names of the given flags that only OpenMLDB uses.
    pub(crate) fn openmldb_only(&self) -> Vec<&'static str> {
        self.given.keys().filter(|name| foreign::find(name).is_some()).copied().collect()
    }

    /// Returns the cluster name from `--cluster=x` or OpenMLDB's `--zk_root_path=/x`.
    ///
    /// # Errors
    /// Fails if both flags are given and differ.
    pub(crate) fn cluster(&self) -> Result<Option<&str>, FlagError> {
        let name = self.text("cluster");
        let path = self.text("zk_root_path").trim_start_matches('/');
        if !name.is_empty() && !path.is_empty() && name != path {
            return Err(FlagError::new(format!(
                "--cluster={name} and --zk_root_path=/{path} name two clusters; give one of them"
            )));
        }
        Ok([name, path].into_iter().find(|candidate| !candidate.is_empty()))
    }

    /// Looks up a Stela or OpenMLDB flag by name.
    fn find(name: &str) -> Option<(&'static str, Kind)> {
        let name = table::current_name(name);
        FLAGS
            .iter()
            .find(|flag| flag.name == name)
            .map(|flag| (flag.name, flag.kind))
            .or_else(|| foreign::find(name))
    }

    fn set(&mut self, name: &'static str, kind: Kind, value: &str) -> Result<(), FlagError> {
        kind.check(name, value)?;
        self.given.insert(name, value.to_owned());
        Ok(())
    }
}
