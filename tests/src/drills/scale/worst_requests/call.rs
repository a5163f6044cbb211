//! A request as bytes, which can be sent many times without being built again.

use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr};

use anyhow::Result;
use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use prost::Message;
use stela_common::guard::Route;
use stela_proto::common::Status;
use tonic::codegen::http::{HeaderMap, Method, Request};

/// The address of the user who sends the expensive requests. Without authentication, each address is a user.
/// The gateways connect from 127.0.0.1.
const CALLER_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 3);
/// The outcome of a request is within this many bytes at the start of its response.
const OUTCOME_BYTES: usize = 300;
/// By default, a stream has succeeded once it has delivered this many bytes.
const STREAM_BYTES: usize = 12 << 20;
const GRPC_PREFIX_BYTES: usize = 5;

pub(super) type Connections = Client<HttpConnector, UnsyncBoxBody<Bytes, Infallible>>;

/// The addresses of the servers.
#[derive(Clone)]
pub(super) struct Servers {
    pub(super) nameserver: String,
    pub(super) tablet: String,
}

/// The entry point of a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Entry {
    Http(Route),
    /// The path of a method.
    Grpc(String),
}

/// The outcome that shows that a request has reached the code which it is meant to strain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Expected {
    Success,
    /// It is rejected with a message that contains this text.
    Rejection(&'static str),
    /// It is answered in any way, because only its decoding is expensive.
    Answer,
}

/// How a request has ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Ending {
    Succeeded,
    Rejected(String),
    Failed(String),
}

impl Expected {
    pub(super) fn matches(self, ending: &Ending) -> bool {
        match (self, ending) {
            (Self::Rejection(text), Ending::Rejected(message)) => message.contains(text),
            (Self::Success | Self::Answer, Ending::Succeeded)
            | (Self::Answer, Ending::Rejected(_)) => true,
            _ => false,
        }
    }
}

/// A request. In its path, `{crowd}` stands for 0 if it is sent alone, and for 1 otherwise.
#[derive(Clone)]
pub(super) struct Call {
    pub(super) entry: Entry,
    pub(super) expected: Expected,
    path: String,
    body: Bytes,
    encoding: Option<&'static str>,
    /// Whether the body is sent without `Content-Length`.
    is_chunked: bool,
    stream_bytes: usize,
}

impl Call {
    pub(super) fn http(route: Route, path: impl Into<String>, body: impl Into<Bytes>) -> Self {
        let path = path.into();
        let body = body.into();
        Self {
            entry: Entry::Http(route),
            expected: Expected::Success,
            path,
            body,
            encoding: None,
            is_chunked: false,
            stream_bytes: STREAM_BYTES,
        }
    }

    /// Creates a call with an encoded message.
    pub(super) fn grpc(path: &str, message: &[u8]) -> Self {
        let body = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat().into();
        let entry = Entry::Grpc(path.to_owned());
        Self {
            entry,
            expected: Expected::Success,
            path: path.to_owned(),
            body,
            encoding: None,
            is_chunked: false,
            stream_bytes: STREAM_BYTES,
        }
    }

    pub(super) fn expecting(self, expected: Expected) -> Self {
        Self { expected, ..self }
    }

    pub(super) fn with_encoding(self, encoding: &'static str) -> Self {
        Self { encoding: Some(encoding), ..self }
    }

    pub(super) fn chunked(self) -> Self {
        Self { is_chunked: true, ..self }
    }

    /// Makes a stream succeed with its first event.
    pub(super) fn until_first_event(self) -> Self {
        Self { stream_bytes: 0, ..self }
    }

    pub(super) fn name(&self) -> String {
        match &self.entry {
            Entry::Http(route) => format!("{route:?}"),
            Entry::Grpc(path) => path.clone(),
        }
    }

    fn is_grpc(&self) -> bool {
        matches!(self.entry, Entry::Grpc(_))
    }

    /// Returns a pool of connections from `source` for the protocol of this request.
    pub(super) fn connections(&self, source: Ipv4Addr) -> Connections {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        connector.set_local_address(Some(IpAddr::V4(source)));
        Client::builder(TokioExecutor::new()).http2_only(self.is_grpc()).build(connector)
    }

    /// Sends the request on a connection of its own. HTTP requests alternate between the servers by their `number`.
    pub(super) async fn send(&self, servers: &Servers, number: usize) -> Ending {
        let is_for_tablet = match &self.entry {
            Entry::Grpc(path) => path.starts_with("/stela.tablet."),
            Entry::Http(Route::ToolLoadTable) => true,
            Entry::Http(Route::ToolShowTable) => false,
            Entry::Http(_) => number % 2 == 1,
        };
        let server = if is_for_tablet { &servers.tablet } else { &servers.nameserver };
        self.send_to(&self.connections(CALLER_ADDRESS), server, number).await
    }

    /// Sends the request, and reads its whole response.
    pub(super) async fn send_to(
        &self,
        connections: &Connections,
        server: &str,
        number: usize,
    ) -> Ending {
        let outcome = self.try_send(connections, server, number).await;
        outcome.unwrap_or_else(|error| Ending::Failed(format!("{error:#}")))
    }

    async fn try_send(
        &self,
        connections: &Connections,
        server: &str,
        number: usize,
    ) -> Result<Ending> {
        let path = self.path.replace("{crowd}", &number.min(1).to_string());
        let mut request = Request::builder().uri(format!("http://{server}{path}"));
        request = match &self.entry {
            Entry::Http(route) => request.method(route.method()),
            Entry::Grpc(_) => {
                request.method(Method::POST).header("content-type", "application/grpc")
            }
        };
        if let Some(encoding) = self.encoding {
            request = request.header("content-encoding", encoding);
        }

        // A mapped body does not know its length.
        let body = Full::new(self.body.clone());
        let body = if self.is_chunked {
            body.map_frame(|frame| frame).boxed_unsync()
        } else {
            body.boxed_unsync()
        };
        let response = connections.request(request.body(body)?).await?;
        let (head, mut body) = response.into_parts();

        let mut headers = head.headers;
        let mut start = Vec::new();
        let mut received = 0;
        while let Some(frame) = body.frame().await {
            match frame?.into_data() {
                Ok(data) => {
                    start.extend(data.iter().take(OUTCOME_BYTES - start.len()));
                    received += data.len();
                }
                Err(frame) => headers.extend(frame.into_trailers().unwrap_or_default()),
            }

            // A watch has no end, so one that runs alone is left once it has delivered enough.
            if self.entry == Entry::Http(Route::WatchRows)
                && number == 0
                && received > self.stream_bytes
            {
                break;
            }
        }

        if self.is_grpc() {
            return Ok(self.grpc_ending(&headers, &start));
        }
        let text = String::from_utf8_lossy(&start);
        let has_failed = !head.status.is_success() || text.starts_with(r#"{"code":-1"#);
        Ok(if has_failed {
            Ending::Rejected(format!("{} {text}", head.status))
        } else {
            Ending::Succeeded
        })
    }

    fn grpc_ending(&self, headers: &HeaderMap, start: &[u8]) -> Ending {
        match tonic::Status::from_header_map(headers) {
            None => return Ending::Failed("the response has no status".into()),
            Some(status) if status.code() != tonic::Code::Ok => {
                return Ending::Rejected(status.message().into());
            }
            Some(_) if self.path.ends_with("/Session") => return Ending::Succeeded,
            Some(_) => {}
        }

        // The first field of a reply is its status.
        let status = start
            .get(GRPC_PREFIX_BYTES + 1..)
            .and_then(|field| Status::decode_length_delimited(field).ok());
        match status {
            Some(Status { code: 0, .. }) => Ending::Succeeded,
            _ => Ending::Rejected(String::from_utf8_lossy(start).into_owned()),
        }
    }
}
