//! Forwards requests that only the active controller can answer.
//!
//! Invariant: a request is forwarded at most once. The receiver of a forwarded request answers or rejects it.

use std::time::Duration;

use stela_client::secure::Channel;
use stela_proto::nameserver::nameserver_client::NameserverClient;
use stela_types::code::{Code, Refusal};
use tonic::Request;

use crate::group::Group;
use crate::raft::channels::{Channels, Lane};

/// The gRPC metadata key that marks a forwarded request.
const FORWARDED: &str = "stela-forwarded";
/// The leader's longest deadline (that of an unclean election) plus a margin.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(30);
/// The size limit of a reply, which may list many tables.
const MAX_REPLY_BYTES: usize = 64 << 20;

/// Forwards requests to other nameservers.
pub(super) struct Forwarder(Channels);

impl Forwarder {
    pub(super) fn new(group: &Group) -> Self {
        Self(group.channels().clone())
    }

    /// Returns whether the request was forwarded to this nameserver.
    pub(super) fn is_forwarded<T>(request: &Request<T>) -> bool {
        request.metadata().contains_key(FORWARDED)
    }

    /// Sends a request to the nameserver at `to`, marked as forwarded.
    pub(super) async fn send_to<T, R, A>(
        &self,
        to: &str,
        request: T,
        call: impl FnOnce(NameserverClient<Channel>, Request<T>) -> A,
    ) -> Result<R, Refusal>
    where
        A: Future<Output = Result<tonic::Response<R>, tonic::Status>>,
    {
        let channel = self.0.channel(to, Lane::Requests);
        let channel = channel.map_err(|e| Refusal::new(Code::NotLeader, e.message()))?;
        let client = NameserverClient::new(channel).max_decoding_message_size(MAX_REPLY_BYTES);

        let mut request = Request::new(request);
        request.metadata_mut().insert(FORWARDED, tonic::metadata::MetadataValue::from_static("1"));
        request.set_timeout(FORWARD_TIMEOUT);

        let to_refusal = |status: tonic::Status| match status.code() {
            tonic::Code::Unimplemented => Refusal::new(
                Code::LevelTooLow,
                format!("the leading nameserver {to} does not support this request: upgrade it"),
            ),
            _ => Refusal::new(
                Code::NotLeader,
                format!(
                    "{}, and the leader {to} does not answer: {}",
                    Code::NotLeader.text(),
                    status.message()
                ),
            ),
        };
        Ok(call(client, request).await.map_err(to_refusal)?.into_inner())
    }
}
