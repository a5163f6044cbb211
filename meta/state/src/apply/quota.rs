//! The quotas of databases. Each is stored as JSON in a setting, which exists only while the database has a limit.

use stela_types::code::{Code, Refusal};
use stela_types::quota::Quota;

use super::{Outcome, Step};
use crate::object::Key;
use crate::reply::Reply;
use crate::state::{Setting, State};

/// The prefix of a quota's setting, which the database name follows.
pub(crate) const QUOTA_PREFIX: &str = "quota/";

impl State {
    /// Returns the databases that have a quota, in order.
    pub fn quotas(&self) -> impl Iterator<Item = (&str, Quota)> {
        self.config.range(QUOTA_PREFIX.to_owned()..).map_while(|(key, setting)| {
            let quota = serde_json::from_str(&setting.value).unwrap_or_default();
            Some((key.strip_prefix(QUOTA_PREFIX)?, quota))
        })
    }
}

impl Step<'_> {
    pub(super) fn set_quota(
        &mut self,
        db: &str,
        max_bytes: Option<u64>,
        write_bytes_per_second: Option<u64>,
    ) -> Outcome {
        if !db.is_empty() && !self.state.databases.contains_key(db) {
            return Err(Code::DatabaseNotFound.into());
        }

        let current = self.state.quotas().find(|(name, _)| *name == db);
        let current = current.map(|(_, quota)| quota).unwrap_or_default();
        let quota = Quota {
            max_bytes: max_bytes.unwrap_or(current.max_bytes),
            write_bytes_per_second: write_bytes_per_second
                .unwrap_or(current.write_bytes_per_second),
        };
        if quota == Quota::default() {
            self.remove_quota(db);
            return Ok(Reply::Done);
        }

        let value = serde_json::to_string(&quota)
            .map_err(|error| Refusal::new(Code::InvalidParameter, error.to_string()))?;
        let key = format!("{QUOTA_PREFIX}{db}");
        self.state.config.insert(key.clone(), Setting { value, by: String::new(), at: self.now });
        self.changed.insert(Key::Config(key));
        Ok(Reply::Done)
    }

    pub(super) fn remove_quota(&mut self, db: &str) {
        let key = format!("{QUOTA_PREFIX}{db}");
        if self.state.config.remove(&key).is_some() {
            self.changed.insert(Key::Config(key));
        }
    }
}
