//! Forwards requests that only the active controller can answer.
//!
//! Invariant: a request is forwarded at most once. The receiver of a forwarded request answers or rejects it.

use std::time::Duration;

use stela_client::acting_user;
use stela_client::secure::Channel;
use stela_proto::nameserver::nameserver_client::NameserverClient;
use stela_types::code::{Code, Refusal};
use tonic::{Request, Response, Status};

use super::nameserver::NameserverService;
use crate::group::Group;
use crate::raft::network::channels::{Channels, Lane};

/// The gRPC metadata key that marks a forwarded request.
const FORWARDED: &str = "stela-forwarded";
/// The leader's longest deadline (that of an unclean election) plus a margin.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(30);
/// The size limit of a reply, which may list many tables.
const MAX_REPLY_BYTES: usize = 64 << 20;

/// A client of another nameserver.
pub(super) type Peer = NameserverClient<Channel>;

/// The result of routing a request to the active controller.
pub(super) enum Routed<T, R> {
    /// This nameserver is the controller and must handle the request.
    Local(T),
    /// The request was forwarded, and this is the controller's reply.
    Forwarded(R),
}

impl NameserverService {
    /// Forwards the request if another nameserver is the active controller, because only the controller has the
    /// tablets' reports.
    pub(super) async fn route_to_controller<T, R, A>(
        &self,
        request: Request<T>,
        send_request: impl FnOnce(Peer, Request<T>) -> A,
    ) -> Result<Routed<T, R>, Refusal>
    where
        A: Future<Output = Result<Response<R>, Status>>,
    {
        let forwarded = Forwarder::is_forwarded(&request);
        let request = request.into_inner();
        match self.remote_controller().await? {
            None => Ok(Routed::Local(request)),
            Some(_) if forwarded => Err(Code::NotLeader.into()),
            Some(leader) => {
                Ok(Routed::Forwarded(self.forward.send_to(&leader, request, send_request).await?))
            }
        }
    }

    /// Returns the address of the active controller, or `None` if this nameserver is the controller. Waits until there
    /// is a controller.
    async fn remote_controller(&self) -> Result<Option<String>, Refusal> {
        let mut leadership = self.group().leadership();
        let elected = leadership.wait_for(|current| current.here || current.leader.is_some());
        match tokio::time::timeout(crate::group::REQUEST_TIMEOUT, elected).await {
            Ok(Ok(current)) if current.here => Ok(None),
            Ok(Ok(current)) => Ok(current.leader.clone()),
            _ => Err(Code::NotLeader.into()),
        }
    }
}

/// Forwards requests to other nameservers.
pub(super) struct Forwarder(Channels);

impl Forwarder {
    pub(super) fn new(group: &Group) -> Self {
        Self(group.channels().clone())
    }

    /// Returns whether the request was forwarded to this nameserver.
    fn is_forwarded<T>(request: &Request<T>) -> bool {
        request.metadata().contains_key(FORWARDED)
    }

    /// Sends a request to the nameserver at `to`, marked as forwarded.
    async fn send_to<T, R, A>(
        &self,
        to: &str,
        request: T,
        call: impl FnOnce(Peer, Request<T>) -> A,
    ) -> Result<R, Refusal>
    where
        A: Future<Output = Result<Response<R>, Status>>,
    {
        let channel = self.0.channel(to, Lane::Requests);
        let channel = channel.map_err(|e| Refusal::new(Code::NotLeader, e.message()))?;
        let client = NameserverClient::new(channel).max_decoding_message_size(MAX_REPLY_BYTES);

        let mut request = Request::new(request);
        request.metadata_mut().insert(FORWARDED, tonic::metadata::MetadataValue::from_static("1"));
        acting_user::pass_on(request.metadata_mut());
        request.set_timeout(FORWARD_TIMEOUT);

        let to_refusal = |status: Status| match status.code() {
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
