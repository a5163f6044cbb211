//! Sends `Introduce` requests, by which a nameserver learns the identity and the membership of its peers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use stela_proto::raft as pb;
use tokio::time::{Instant, timeout};

use super::channels::{Channels, Lane};

/// The timeout of one `Introduce` request.
const INTRODUCE_TIMEOUT: Duration = Duration::from_millis(600);

/// The `Introduce` replies by endpoint, with `None` for a nameserver that did not respond.
pub(crate) type PeerReplies = BTreeMap<String, Option<pb::IntroduceReply>>;

/// Sends `Introduce` to all `endpoints` concurrently and collects the replies.
pub(crate) async fn introduce_to_peers(
    channels: &Channels,
    endpoints: BTreeSet<String>,
    introduction: &pb::IntroduceRequest,
) -> PeerReplies {
    let requests = endpoints.into_iter().map(|endpoint| async move {
        let sent_at = Instant::now();
        let answer = introduce_to_peer(channels, &endpoint, introduction).await;
        channels.links().record(&endpoint, answer.is_some().then(|| sent_at.elapsed()));
        (endpoint, answer)
    });
    join_all(requests).await.into_iter().collect()
}

/// Sends `Introduce` to one nameserver, and records what the outcome reveals about the credentials.
async fn introduce_to_peer(
    channels: &Channels,
    endpoint: &str,
    introduction: &pb::IntroduceRequest,
) -> Option<pb::IntroduceReply> {
    let mut client = channels.client(endpoint, Lane::Control).ok()?;
    let request_timeout = channels.scale_timeout(INTRODUCE_TIMEOUT);
    let mut request = tonic::Request::new(introduction.clone());
    request.set_timeout(request_timeout);

    match timeout(request_timeout, client.introduce(request)).await.ok()? {
        Ok(reply) => {
            channels.credential_problems().record_success(endpoint);
            Some(reply.into_inner())
        }
        Err(status) => {
            channels.credential_problems().record_failure(endpoint, &status);
            None
        }
    }
}
