//! A single HTTP GET request, for example to fetch a server's metrics.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http_body_util::{BodyExt as _, Empty, Limited};
use tonic::codegen::http::header::{AUTHORIZATION, HOST};
use tonic::codegen::http::{Request, Uri};

use super::stream::Connector;
use super::{NetworkPath, Security};
use crate::sending::Sending;
use crate::status::root_cause;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RESPONSE_BYTES: usize = 16 << 20;

impl Security {
    /// Sends a GET request for `path` to a server (`host:port`) and returns the response body.
    ///
    /// # Errors
    /// Fails if the server does not respond, or responds with an unsuccessful status.
    pub async fn get(&self, endpoint: &str, path: &str) -> Result<String, String> {
        self.get_within(endpoint, path, REQUEST_TIMEOUT).await
    }

    /// Like [`get`](Self::get), with the caller's timeout.
    ///
    /// # Errors
    /// Fails like [`get`](Self::get).
    #[doc(hidden)]
    pub async fn get_within(
        &self,
        endpoint: &str,
        path: &str,
        timeout: Duration,
    ) -> Result<String, String> {
        let server = NetworkPath { security: self, source: None, endpoint };
        let response = server.timeout(|| timeout, self.fetch_boxed(endpoint, path)).await;
        response.unwrap_or_else(|timeout| Err(format!("it does not answer: {timeout}")))
    }

    fn fetch_boxed<'a>(
        &'a self,
        endpoint: &'a str,
        path: &'a str,
    ) -> Sending<'a, Result<String, String>> {
        Box::pin(self.fetch(endpoint, path))
    }

    async fn fetch(&self, endpoint: &str, path: &str) -> Result<String, String> {
        use tonic::codegen::Service as _;

        let to: Uri = format!("http://{endpoint}").parse().map_err(|e| format!("{e}"))?;
        let sends_auth_header = Arc::<AtomicBool>::default();
        let mut connector = Connector {
            security: self.clone(),
            sends_auth_header: sends_auth_header.clone(),
            encrypted: Arc::default(),
            source: None,
            received: Arc::default(),
            timeout: None,
        };
        let wire = connector.call(to).await.map_err(|e| root_cause(&e))?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(wire).await.map_err(|e| root_cause(&e))?;
        tokio::spawn(connection);

        // The connector has decided whether this server may receive the credentials.
        let mut request = Request::get(path).header(HOST, endpoint);
        if sends_auth_header.load(Ordering::Acquire)
            && let Some(credentials) = self.authorization_header()
        {
            request = request.header(AUTHORIZATION, credentials);
        }
        let request = request.body(Empty::<bytes::Bytes>::new()).map_err(|e| e.to_string())?;
        let reply = sender.send_request(request).await.map_err(|e| root_cause(&e))?;

        let status = reply.status();
        let body = Limited::new(reply.into_body(), MAX_RESPONSE_BYTES).collect().await;
        let text = body.map_err(|e| e.to_string())?.to_bytes();
        let text = String::from_utf8_lossy(&text).into_owned();
        if status.is_success() { Ok(text) } else { Err(format!("{status}: {}", text.trim())) }
    }
}
