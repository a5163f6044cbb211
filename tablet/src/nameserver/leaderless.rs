//! Extends the tablet's lease while the nameservers have no quorum (R17b).
//!
//! Without a lease, a leader that has no followers can neither write nor read, because another replica may have been
//! elected. While the nameservers have no quorum, no replica can be elected, so the leader may safely continue.
//!
//! **Invariants**
//! * Only an unexpired lease is extended. A tablet that was suspected before the nameservers lost their quorum has no
//!   lease.
//! * The extension counts from before the nameservers were probed, and lasts at most half a lease. If a quorum forms
//!   right afterwards, its leader waits a full lease before it declares any tablet offline.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use serde::Deserialize;
use stela_client::secure::{self, Security};
use stela_common::clock::Millis;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::decisions;
use crate::node::Node;

/// The relevant part of a nameserver's `/health` response.
#[derive(Deserialize)]
struct Health {
    /// Whether the nameserver is part of a quorum. Versions before 0.3 omit this field.
    majority: Option<bool>,
}

/// Periodically checks whether the lease needs to be and can be extended, until the node stops.
pub(crate) async fn run(node: Arc<Node>) {
    loop {
        let lease = node.lease.length();
        // Several attempts fit into the time that is left of a lease.
        let pause = (lease / 8).max(Duration::from_millis(50));
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = sleep(pause) => {}
        }

        // The nameservers are probed only while a lease is running out without being renewed.
        let now = Millis::now();
        let until = node.lease.until();
        let is_renewed = until.since(now) > lease * 5 / 8;
        let is_running_out = !lease.is_zero() && now < until && !is_renewed;
        if !is_running_out || !is_quorum_lost(&node.nameservers(), pause).await {
            continue;
        }

        // The lease may have expired during the probe.
        let extended_until = now.plus(lease / 2);
        if Millis::now() < until && node.lease.extend(extended_until) {
            decisions::renew(&node, extended_until, |_| true);
        }
    }
}

/// Returns whether the nameservers certainly have no quorum.
async fn is_quorum_lost(nameservers: &[String], probe_timeout: Duration) -> bool {
    let probes = nameservers.iter().map(async |endpoint| {
        timeout(probe_timeout, has_no_majority(endpoint)).await.unwrap_or(false)
    });
    let excluded = join_all(probes).await.into_iter().filter(|excluded| *excluded).count();
    is_majority_impossible(nameservers.len(), excluded)
}

/// Returns whether a majority is impossible when `excluded` of `total` nameservers are known not to be part of one.
fn is_majority_impossible(total: usize, excluded: usize) -> bool {
    (total - excluded) * 2 <= total && total > 0
}

/// Returns whether a nameserver is down or reports that it has no quorum. A nameserver that does not answer may still
/// be part of one.
async fn has_no_majority(endpoint: &str) -> bool {
    let Ok(addresses) = secure::resolve(endpoint).await else { return false };
    match TcpStream::connect(&addresses[..]).await {
        Err(e) => e.kind() == ErrorKind::ConnectionRefused,
        Ok(_) => {
            let health = Security::process_default().get(endpoint, "/health").await;
            let health = health.ok().and_then(|text| serde_json::from_str::<Health>(&text).ok());
            health.is_some_and(|health| health.majority == Some(false))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn majority_is_impossible_only_if_enough_nameservers_are_excluded() {
        for (total, excluded, expected) in [
            (1, 0, false),
            (1, 1, true),
            (3, 1, false),
            (3, 2, true),
            (5, 2, false),
            (5, 3, true),
            (0, 0, false),
        ] {
            assert_eq!(is_majority_impossible(total, excluded), expected, "{excluded} of {total}");
        }
    }

    #[tokio::test]
    async fn a_server_that_does_not_answer_may_be_part_of_a_majority() {
        let port = stela_test_support::ClosedPort::reserve_for_server();
        let listener = tokio::net::TcpListener::bind(&port.endpoint).await.unwrap();
        let silent = port.endpoint.clone();
        let probe_timeout = Duration::from_millis(100);
        assert!(!is_quorum_lost(std::slice::from_ref(&silent), probe_timeout).await);
        drop(listener);
        assert!(is_quorum_lost(&[silent], probe_timeout).await, "the port is closed");
    }
}
