//! The quotas of a database, and the errors for exceeding them.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use stela_proto::common as pb;

use crate::code::{Code, Refusal};

/// The text that precedes the delay in the message of [`Code::RateLimited`].
const RETRY_AFTER_PREFIX: &str = "; retry after ";
/// The delay that is assumed if an error does not state one.
const DEFAULT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The limits of a database. 0 means unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Quota {
    /// The maximum size of all rows, not counting replicas.
    pub max_bytes: u64,
    /// The maximum rate of writes across all tablets.
    pub write_bytes_per_second: u64,
}

impl Quota {
    /// Returns the error for a put to a database that has reached `max_bytes`.
    #[must_use]
    pub fn storage_error(&self, db: &str) -> Refusal {
        let text = format!(
            "{} has reached its storage quota of {} bytes: delete rows or raise the quota with stela quota set",
            describe_database(db),
            self.max_bytes
        );
        Refusal::new(Code::QuotaExceeded, text)
    }

    /// Returns the error for a put that exceeds the write rate. [`retry_after`] extracts the delay from it.
    #[must_use]
    pub fn rate_error(&self, db: &str, retry_after: Duration) -> Refusal {
        let text = format!(
            "{} exceeds its write rate quota of {} bytes per second{RETRY_AFTER_PREFIX}{} ms",
            describe_database(db),
            self.write_bytes_per_second,
            retry_after.as_millis().max(1)
        );
        Refusal::new(Code::RateLimited, text)
    }
}

/// Returns how long a caller should wait before it retries, or `None` unless the error is [`Code::RateLimited`].
#[must_use]
pub fn retry_after(error: &Refusal) -> Option<Duration> {
    if error.code != Code::RateLimited {
        return None;
    }

    Some(stated_delay(&error.text).unwrap_or(DEFAULT_RETRY_DELAY))
}

/// Parses the delay in the message of [`Quota::rate_error`].
fn stated_delay(message: &str) -> Option<Duration> {
    let (_, delay) = message.rsplit_once(RETRY_AFTER_PREFIX)?;
    let (millis, _) = delay.split_once(" ms")?;
    millis.parse().ok().map(Duration::from_millis)
}

/// Returns whether a write rate quota has caused an error. For a partly stored put, only the message shows that.
#[must_use]
pub fn is_rate_limited(error: &Refusal) -> bool {
    error.code == Code::RateLimited || error.text.contains(RETRY_AFTER_PREFIX)
}

fn describe_database(db: &str) -> String {
    if db.is_empty() { "the default database".into() } else { format!("database '{db}'") }
}

impl From<Quota> for pb::Quota {
    fn from(Quota { max_bytes, write_bytes_per_second }: Quota) -> Self {
        Self { max_bytes, write_bytes_per_second }
    }
}

impl From<pb::Quota> for Quota {
    fn from(pb::Quota { max_bytes, write_bytes_per_second }: pb::Quota) -> Self {
        Self { max_bytes, write_bytes_per_second }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rate_errors_state_a_delay() {
        let quota = Quota { max_bytes: 5, write_bytes_per_second: 7 };
        let delay = Duration::from_millis(2_500);
        assert_eq!(retry_after(&quota.rate_error("db", delay)), Some(delay));
        assert_eq!(retry_after(&Code::RateLimited.into()), Some(DEFAULT_RETRY_DELAY));
        assert_eq!(retry_after(&quota.storage_error("db")), None);
    }
}
