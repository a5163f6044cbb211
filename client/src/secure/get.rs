//! A single request over HTTP, as for the figures of a server.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http_body_util::{BodyExt as _, Empty, Limited};
use tonic::codegen::http::header::{AUTHORIZATION, HOST};
use tonic::codegen::http::{Request, Uri};

use super::Security;
use super::stream::Connector;
use crate::link::describe;
use crate::requests::Sending;

/// How long the whole request may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest answer, in bytes.
const LONGEST: usize = 16 << 20;

impl Security {
    /// Asks a server (`host:port`) for a path. Returns the text.
    ///
    /// # Errors
    /// It does not answer, or with another status than 200.
    pub async fn get(&self, endpoint: &str, path: &str) -> Result<String, String> {
        let asked = tokio::time::timeout(REQUEST_TIMEOUT, self.ask(endpoint, path)).await;
        asked.unwrap_or_else(|_| Err("it does not answer".into()))
    }

    fn ask<'a>(&'a self, endpoint: &'a str, path: &'a str) -> Sending<'a, Result<String, String>> {
        Box::pin(self.fetch(endpoint, path))
    }

    async fn fetch(&self, endpoint: &str, path: &str) -> Result<String, String> {
        use tonic::codegen::Service as _;

        let to: Uri = format!("http://{endpoint}").parse().map_err(|e| format!("{e}"))?;
        let says_who = Arc::<AtomicBool>::default();
        let (security, has_to_say) = (self.clone(), says_who.clone());
        let wire = Connector {
            security,
            says_who,
            encrypted: Arc::default(),
            source: None,
            received: Arc::default(),
        }
        .call(to)
        .await;
        let wire = wire.map_err(|e| describe(&e))?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(wire).await.map_err(|e| describe(&e))?;
        tokio::spawn(connection);
        let mut request = Request::get(path).header(HOST, endpoint);
        if has_to_say.load(Ordering::Acquire)
            && let Some(proof) = self.proof()
        {
            request = request.header(AUTHORIZATION, proof);
        }
        let request = request.body(Empty::<bytes::Bytes>::new()).map_err(|e| e.to_string())?;
        let reply = sender.send_request(request).await.map_err(|e| describe(&e))?;
        let status = reply.status();
        let body = Limited::new(reply.into_body(), LONGEST).collect().await;
        let text = body.map_err(|e| e.to_string())?.to_bytes();
        let text = String::from_utf8_lossy(&text).into_owned();
        if status.is_success() { Ok(text) } else { Err(format!("{status}: {}", text.trim())) }
    }
}
