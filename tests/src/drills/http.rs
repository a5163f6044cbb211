//! An HTTP client for one server, which keeps its connections open.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use stela_client::TableHandle;
use tonic::codegen::http::{Request, Response};

/// A client of one server's HTTP API. Each concurrent request has its own connection.
pub struct HttpClient {
    endpoint: String,
    connections: Client<HttpConnector, Full<Bytes>>,
}

impl HttpClient {
    /// Creates a client of the server at `endpoint`.
    pub fn new(endpoint: &str) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let connections = Client::builder(TokioExecutor::new()).build(connector);
        Self { endpoint: endpoint.to_owned(), connections }
    }

    /// Writes rows, which are given as JSON, and returns the response whatever its status is.
    ///
    /// # Errors
    /// Fails if there is no response.
    pub async fn post_rows(
        &self,
        table: &TableHandle,
        rows: impl Into<Bytes>,
    ) -> Result<Response<String>> {
        let path = format!("/dbs/{}/tables/{}/rows", table.db(), table.name());
        self.send("POST", &path, rows.into()).await
    }

    /// Returns the value of the metric `name` that has all of `labels`, each of which is written as `label="value"`.
    ///
    /// # Errors
    /// Fails if the server does not export such a metric.
    pub async fn metric(&self, name: &str, labels: &[&str]) -> Result<f64> {
        let response = self.send("GET", "/metrics", Bytes::new()).await?;
        ensure!(response.status().is_success(), "GET /metrics failed: {response:?}");

        let value = response.body().lines().find_map(|line| {
            let (series, value) = line.rsplit_once(' ')?;
            let (series_name, series_labels) = series.split_once('{').unwrap_or((series, ""));
            let matches =
                series_name == name && labels.iter().all(|label| series_labels.contains(label));
            value.parse().ok().filter(|_| matches)
        });
        value.with_context(|| format!("{} does not export {name} with {labels:?}", self.endpoint))
    }

    async fn send(&self, method: &str, path: &str, body: Bytes) -> Result<Response<String>> {
        let request =
            Request::builder().method(method).uri(format!("http://{}{path}", self.endpoint));
        let (head, body) =
            self.connections.request(request.body(Full::new(body))?).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        Ok(Response::from_parts(head, String::from_utf8_lossy(&body).into_owned()))
    }
}
