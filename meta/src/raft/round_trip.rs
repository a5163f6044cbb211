//! Measures the round-trip time to the other nameservers, and logs a warning if it is too long.
//!
//! If the members are too far apart, the leader's lease lapses between two heartbeats (O2). Changes then wait or cause
//! elections, and nothing else would reveal the cause.

use std::sync::Weak;
use std::time::Duration;

use futures::future::join_all;
use stela_proto::raft as pb;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Request};

use super::channels::{Channels, Lane};
use super::node::RaftNode;
use crate::config::RaftConfig;

/// The interval between two rounds.
const MEASURE_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout of a ping, and therefore the longest measurable round trip.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of pings per round. The fastest one counts, because a busy machine delays some.
const PINGS_PER_ROUND: usize = 3;
/// The warning is logged again when the round-trip time grows into a higher multiple of this value.
const WARNING_STEP_MS: u64 = 10;

/// Measures the round-trip time periodically until the node stops.
pub(super) async fn run(node: Weak<RaftNode>) {
    let mut previous = None;
    let mut warned_ms = 0;
    loop {
        sleep(MEASURE_INTERVAL).await;

        // Do not keep the node alive while waiting for replies.
        let Some(running) = node.upgrade().filter(|node| !node.is_stopping()) else { return };
        let channels = running.channels().clone();
        let others = running.peers();
        let raft = running.config().raft;
        drop(running);

        let pings = others
            .into_iter()
            .map(|(endpoint, from)| measure_round_trip(&channels, endpoint, from));
        let farthest = join_all(pings).await.into_iter().flatten().max();

        let Some(node) = node.upgrade() else { return };
        let current = farthest.as_ref().map(|(time, _)| *time);
        // Use the minimum of two rounds, because one may have hit a load spike.
        let steady = previous
            .zip(current)
            .map(|(previous, current): (Duration, Duration)| previous.min(current));
        previous = current;
        node.set_longest_round_trip(steady);

        let Some(time) = steady else { continue };
        let Some((_, endpoint)) = farthest else { continue };
        let ms = time.as_millis() as u64;
        match advice(ms, &raft) {
            Some(advice) if ms / WARNING_STEP_MS > warned_ms / WARNING_STEP_MS => {
                tracing::warn!(endpoint, "{advice}");
                warned_ms = ms;
            }
            None if warned_ms > 0 => {
                tracing::info!(endpoint, "the nameservers answer in time again");
                warned_ms = 0;
            }
            _ => {}
        }
    }
}

/// Returns the round-trip time to a nameserver together with its endpoint, or `None` if it does not respond.
async fn measure_round_trip(
    channels: &Channels,
    endpoint: String,
    from: pb::Identity,
) -> Option<(Duration, String)> {
    let mut client = channels.client(&endpoint, Lane::Control).ok()?;
    let mut fastest = None;
    for _ in 0..PINGS_PER_ROUND {
        // A `Reach` request without tablets does no work, so it serves as a ping.
        let ping = pb::ReachRequest { from: Some(from.clone()), ..Default::default() };
        let started_at = Instant::now();
        let answered = match timeout(PING_TIMEOUT, client.reach(Request::new(ping))).await {
            Ok(Ok(_)) => true,
            // A rejection also completes a round trip.
            Ok(Err(status)) => {
                matches!(status.code(), Code::PermissionDenied | Code::Unimplemented)
            }
            Err(_) => false,
        };
        if !answered {
            break;
        }

        let time = started_at.elapsed();
        fastest = Some(fastest.map_or(time, |fastest: Duration| fastest.min(time)));
    }
    Some((fastest?, endpoint))
}

/// Returns advice for the operator if the message deadline is too short for a round trip of `ms`.
fn advice(ms: u64, raft: &RaftConfig) -> Option<String> {
    let limit = raft.deadline_ms();
    if RaftConfig::required_deadline_ms(ms) <= limit {
        return None;
    }
    let remedy = RaftConfig::round_trip_remedy(ms);
    Some(format!(
        "a round trip to this nameserver takes {ms} ms, and messages have {limit} ms: a leader may be unable to decide anything; {remedy}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn following_the_advice_resolves_the_warning() {
        let usual = RaftConfig::default();
        assert_eq!(advice(130, &usual), None);
        let reported = advice(140, &usual).unwrap();
        let set = reported.split("--nameserver_round_trip_ms=").nth(1).unwrap().parse().unwrap();
        assert_eq!(advice(140, &usual.with_round_trip(set)), None);
        assert!(advice(400, &usual).unwrap().contains("at most 300 ms"));
    }
}
