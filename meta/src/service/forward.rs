//! Forwards requests that only the active controller can answer.
//!
//! Invariant: a request is forwarded once. The receiver of a forwarded request answers or refuses it.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use stela_client::secure::{self, Channel};
use stela_proto::nameserver::nameserver_client::NameserverClient;
use stela_types::code::{Code, Refusal};
use tonic::Request;
use tonic::transport::Endpoint;

use crate::group::Group;

/// Marks a forwarded request.
const FORWARDED: &str = "stela-forwarded";
/// The leader's own longest deadline, for an unclean election, and a margin.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a connection to a near nameserver may take to open.
const CONNECT: Duration = Duration::from_millis(500);
/// The longest reply: the rows of many tables.
const REPLY: usize = 64 << 20;

/// Open connections to other nameservers.
pub(super) struct Forward {
    clients: Mutex<BTreeMap<String, NameserverClient<Channel>>>,
    /// How long a connection may take to open.
    connect: Duration,
}

impl Forward {
    pub(super) fn new(group: &Group) -> Self {
        Self { clients: Mutex::default(), connect: group.channels().stretched(CONNECT) }
    }

    /// Returns whether the request was forwarded to this nameserver.
    pub(super) fn is_forwarded<T>(request: &Request<T>) -> bool {
        request.metadata().contains_key(FORWARDED)
    }

    /// Sends a request to that nameserver.
    pub(super) async fn ask<T, R, A>(
        &self,
        to: &str,
        request: T,
        call: impl FnOnce(NameserverClient<Channel>, Request<T>) -> A,
    ) -> Result<R, Refusal>
    where
        A: Future<Output = Result<tonic::Response<R>, tonic::Status>>,
    {
        let client = self.client(to)?;
        let mut request = Request::new(request);
        request.metadata_mut().insert(FORWARDED, tonic::metadata::MetadataValue::from_static("1"));
        request.set_timeout(FORWARD_TIMEOUT);
        let unreachable = |e: tonic::Status| {
            Refusal::new(
                Code::NotLeader,
                format!(
                    "{}, and the leader {to} does not answer: {}",
                    Code::NotLeader.text(),
                    e.message()
                ),
            )
        };
        Ok(call(client, request).await.map_err(unreachable)?.into_inner())
    }

    fn client(&self, to: &str) -> Result<NameserverClient<Channel>, Refusal> {
        let mut clients = self.clients.lock();
        if let Some(client) = clients.get(to) {
            return Ok(client.clone());
        }
        let address = Endpoint::from_shared(format!("http://{to}"))
            .map_err(|e| Refusal::new(Code::NotLeader, e.to_string()))?;
        let address = address
            .connect_timeout(self.connect)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(Duration::from_secs(2))
            .keep_alive_timeout(Duration::from_secs(1));
        let client =
            NameserverClient::new(secure::connect_lazy(&address)).max_decoding_message_size(REPLY);
        clients.insert(to.to_owned(), client.clone());
        Ok(client)
    }
}
