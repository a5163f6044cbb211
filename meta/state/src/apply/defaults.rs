//! The defaults of databases for their new tables. They are stored as JSON in one setting per database, which exists
//! only while the database has a default.

use std::collections::BTreeMap;

use stela_types::code::{Code, Refusal};
use stela_types::defaults::{ClusterSize, TableDefaults};

use super::{Outcome, Step};
use crate::reply::Reply;
use crate::state::State;

/// The prefix of the setting, which the database name follows.
pub(crate) const DEFAULTS_PREFIX: &str = "table_defaults/";

fn setting_key(db: &str) -> String {
    format!("{DEFAULTS_PREFIX}{db}")
}

impl State {
    /// Returns the defaults of a database, which are empty if it does not exist.
    #[must_use]
    pub fn table_defaults(&self, db: &str) -> TableDefaults {
        let setting = self.config.get(&setting_key(db));
        setting.and_then(|setting| serde_json::from_str(&setting.value).ok()).unwrap_or_default()
    }

    /// Returns the databases that have defaults, in order.
    pub fn all_table_defaults(&self) -> impl Iterator<Item = (String, TableDefaults)> {
        self.config.range(DEFAULTS_PREFIX.to_owned()..).map_while(move |(key, _)| {
            let db = key.strip_prefix(DEFAULTS_PREFIX)?;
            Some((db.to_owned(), self.table_defaults(db)))
        })
    }

    /// Returns the size to which defaults are lowered. Offline tablets count, so that a failure weakens no new table.
    #[must_use]
    pub fn cluster_size(&self) -> ClusterSize {
        let staying = self.tablets.iter().filter(|(_, tablet)| !tablet.leaving).map(|(id, _)| *id);
        ClusterSize {
            tablets: u32::try_from(staying.clone().count()).unwrap_or(u32::MAX),
            zones: u32::try_from(self.zone_count(staying)).unwrap_or(u32::MAX),
        }
    }
}

impl Step<'_> {
    pub(super) fn set_table_defaults(
        &mut self,
        db: &str,
        changes: &BTreeMap<String, String>,
        creates_database: bool,
    ) -> Outcome {
        let defaults = self.state.table_defaults(db).changed(changes)?;
        if creates_database {
            self.create_database(db)?;
        }
        self.replace_table_defaults(db, &defaults)?;
        Ok(Reply::Done)
    }

    pub(super) fn replace_table_defaults(
        &mut self,
        db: &str,
        defaults: &TableDefaults,
    ) -> Result<(), Refusal> {
        if !self.state.databases.contains_key(db) {
            return Err(Code::DatabaseNotFound.into());
        }

        if defaults.is_empty() {
            self.remove_table_defaults(db);
        } else {
            self.store_setting(&setting_key(db), defaults);
        }
        Ok(())
    }

    pub(super) fn remove_table_defaults(&mut self, db: &str) {
        self.remove_setting(&setting_key(db));
    }
}
