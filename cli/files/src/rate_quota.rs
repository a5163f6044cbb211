//! Lets bulk writers slow down under a database's write rate quota instead of failing.
//!
//! A put that is rejected as a whole can be retried indefinitely. A put that spans several partitions cannot, once its
//! timeout has expired with only some parts applied. Writers therefore keep little data in flight while there is a
//! quota.

use std::time::Duration;

use stela_client::{Client, WriteError};
use stela_types::quota::retry_after;

/// The time for which a writer waits for the nameservers, which it does not need in order to write.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the write rate quota of a database in bytes per second, or 0 if it has none. Returns `None` if the
/// nameservers do not report it.
pub async fn write_rate(client: &Client, db: &str) -> Option<u64> {
    let admin = client.admin();
    let reply =
        tokio::time::timeout(LOOKUP_TIMEOUT, Box::pin(admin.show_quotas())).await.ok()?.ok()?;
    let quota = reply.quotas.iter().find(|row| row.db == db).and_then(|row| row.quota);
    Some(quota.map_or(0, |quota| quota.write_bytes_per_second))
}

/// Retries a put for as long as the write rate quota rejects it.
///
/// # Errors
/// Returns any other error of the put.
pub async fn retry_rate_limited<T, F>(mut put: impl FnMut() -> F) -> Result<T, WriteError>
where
    F: Future<Output = Result<T, WriteError>>,
{
    loop {
        let outcome = put().await;
        let Err(WriteError::Refused(refusal)) = &outcome else { return outcome };
        let Some(delay) = retry_after(refusal) else { return outcome };
        tokio::time::sleep(delay).await;
    }
}

#[cfg(test)]
mod tests {
    use stela_types::quota::Quota;

    use super::*;

    #[tokio::test]
    async fn only_rejections_by_the_rate_quota_are_retried() {
        let limited = || WriteError::Refused(Quota::default().rate_error("db", Duration::ZERO));
        for last in [
            Ok(()),
            Err(WriteError::Refused(Quota::default().storage_error("db"))),
            Err(WriteError::Unknown(limited().to_string())),
        ] {
            let mut outcomes = [Err(limited()), Err(limited()), last.clone()].into_iter();
            let outcome = retry_rate_limited(|| std::future::ready(outcomes.next().unwrap())).await;
            assert_eq!(outcome, last);
        }
    }
}
