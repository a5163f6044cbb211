//! Checks a nameserver's access policy against the tablets' while no quorum confirms it.
//!
//! A nameserver that is cut off or was removed misses changes of the policy, so it stops forwarding users' requests.
//! It may continue as long as the tablets apply the same policy, because they would authorize the same requests.

use std::time::Duration;

use futures::future::join_all;
use stela_client::secure::Security;
use stela_doctor::diagnosis::PASSIVE_SCRAPE_QUERY;
use tokio::time::{sleep, timeout};

use crate::group::Group;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// A quorum confirms the policy every 2 s.
const OVERDUE_AGE: Duration = Duration::from_secs(4);

/// Asks the tablets whenever the confirmation of the policy is overdue, and never returns.
pub(super) async fn run(group: &Group) {
    let freshness = &group.config().guard.policy_freshness;
    loop {
        sleep(POLL_INTERVAL).await;
        if !freshness.is_confirmed() || freshness.age() <= OVERDUE_AGE {
            continue;
        }

        let endpoints: Vec<String> = group.store().read(|state| {
            let online = state.tablets.values().filter(|tablet| tablet.healthy);
            online.map(|tablet| tablet.endpoint.clone()).collect()
        });
        let own_checksum = fetch_checksum(group.config().endpoint.clone()).await;
        let tablet_checksums = join_all(endpoints.into_iter().map(fetch_checksum)).await;

        if own_checksum.is_some_and(|own| do_tablets_agree(own, &tablet_checksums)) {
            freshness.confirm_outage();
        }
    }
}

/// Reads the checksum of a server's access policy from its metrics. Returns `None` on any failure.
async fn fetch_checksum(endpoint: String) -> Option<u32> {
    let security = Security::process_default();
    let path = format!("/metrics?{PASSIVE_SCRAPE_QUERY}");
    let response = timeout(REQUEST_TIMEOUT, security.get(&endpoint, &path)).await;
    let Ok(Ok(metrics)) = response else { return None };

    let value =
        metrics.lines().find_map(|line| line.strip_prefix("stela_access_policy_checksum "))?;
    value.parse().ok()
}

/// Returns whether most tablets have answered, and all of these with this nameserver's checksum.
fn do_tablets_agree(own_checksum: u32, tablet_checksums: &[Option<u32>]) -> bool {
    let answers = || tablet_checksums.iter().flatten();
    answers().count() * 2 > tablet_checksums.len()
        && answers().all(|answer| *answer == own_checksum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_tablets_must_answer_and_none_may_have_another_policy() {
        assert!(do_tablets_agree(7, &[Some(7), None, Some(7)]));
        assert!(!do_tablets_agree(7, &[Some(7), Some(8), Some(7)]));
        assert!(!do_tablets_agree(7, &[Some(7), None]));
        assert!(!do_tablets_agree(7, &[]));
    }
}
