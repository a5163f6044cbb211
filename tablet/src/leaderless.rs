//! Extends the lease while nobody can lead the nameservers (R17b).
//!
//! Without a lease, a leader without followers neither writes nor reads, since another replica may have been elected. While
//! fewer than a majority of the nameservers can be there, nobody is elected, so it may go on.
//!
//! **Invariants**
//! * Only a lease that has not ended is extended. Whoever was suspected before the nameservers went away has none.
//! * The new end counts from before the nameservers were asked, and is at most half a lease away. If a majority forms right
//!   after that, its leader declares nobody offline for a whole lease.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use serde::Deserialize;
use stela_client::secure::Security;
use stela_common::clock::Millis;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::decisions;
use crate::node::Node;

/// What a nameserver says of itself.
#[derive(Deserialize)]
struct Health {
    /// Versions before 0.3 do not say it.
    majority: Option<bool>,
}

/// Looks regularly, until the node stops.
pub(crate) async fn run(node: Arc<Node>) {
    loop {
        let lease = node.lease_length();
        // Several attempts fit into the time that is left of a lease.
        let pause = (lease / 8).max(Duration::from_millis(50));
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = sleep(pause) => {}
        }
        let (now, until) = (Millis::now(), node.lease_until());
        let is_renewed = until.since(now) > lease * 5 / 8;
        if lease.is_zero()
            || now >= until
            || is_renewed
            || !nobody_leads(&node.nameservers(), pause).await
        {
            continue;
        }
        if Millis::now() < until && node.extend_lease(now.plus(lease / 2)) {
            decisions::renew(&node, now.plus(lease / 2), |_| true);
        }
    }
}

/// Whether those that may be there are fewer than a majority.
async fn nobody_leads(nameservers: &[String], patience: Duration) -> bool {
    let asked = nameservers
        .iter()
        .map(async |endpoint| timeout(patience, has_no_majority(endpoint)).await.unwrap_or(false));
    let without = join_all(asked).await.into_iter().filter(|without| *without).count();
    is_no_majority(nameservers.len(), without)
}

/// Whether `without` of `all` nameservers are so many that the others are no majority.
fn is_no_majority(all: usize, without: usize) -> bool {
    (all - without) * 2 <= all && all > 0
}

/// Whether a nameserver is down, or knows that it has no majority. One that does not answer may be part of one.
async fn has_no_majority(endpoint: &str) -> bool {
    match TcpStream::connect(endpoint).await {
        Err(e) => e.kind() == ErrorKind::ConnectionRefused,
        Ok(_) => {
            let health = Security::of_process().get(endpoint, "/health").await;
            let health = health.ok().and_then(|text| serde_json::from_str::<Health>(&text).ok());
            health.is_some_and(|health| health.majority == Some(false))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_may_be_there_unless_enough_are_known_to_have_none() {
        for (all, without, expected) in [
            (1, 0, false),
            (1, 1, true),
            (3, 1, false),
            (3, 2, true),
            (5, 2, false),
            (5, 3, true),
            (0, 0, false),
        ] {
            assert_eq!(is_no_majority(all, without), expected, "{without} of {all}");
        }
    }

    #[tokio::test]
    async fn a_server_that_does_not_answer_may_be_part_of_a_majority() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let silent = listener.local_addr().unwrap().to_string();
        let patience = Duration::from_millis(100);
        assert!(!nobody_leads(std::slice::from_ref(&silent), patience).await);
        drop(listener);
        assert!(nobody_leads(&[silent], patience).await, "the port is closed");
    }
}
