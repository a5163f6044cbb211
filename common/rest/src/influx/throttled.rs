//! Remembers the databases whose writes a write rate quota has interrupted.
//!
//! A collector repeats its entire batch. If the stored part used up the quota each time, a large batch would never
//! finish, so the writes to these databases first read which points they can omit.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The time within which a collector is expected to retry.
const RETRY_PERIOD: Duration = Duration::from_secs(10 * 60);

/// The time of the last interrupted write to each database.
#[derive(Default)]
pub(crate) struct ThrottledDatabases(Mutex<HashMap<String, Instant>>);

impl ThrottledDatabases {
    pub(super) fn record(&self, db: &str) {
        let mut databases = self.0.lock();
        databases.retain(|_, last| last.elapsed() < RETRY_PERIOD);
        databases.insert(db.to_owned(), Instant::now());
    }

    pub(super) fn contains(&self, db: &str) -> bool {
        self.0.lock().get(db).is_some_and(|last| last.elapsed() < RETRY_PERIOD)
    }
}
