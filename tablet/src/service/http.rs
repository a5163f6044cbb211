//! The HTTP calls that OpenMLDB's operations tool posts to a tablet, and a health check for supervisors.
//!
//! `POST /TabletServer/LoadTable` takes `{"table_meta": {"name": .., "tid": .., "pid": ..}}`. TTLs, segment counts and
//! similar values in the request are ignored in favour of the table's own. `GET /health` succeeds while the process is
//! serving, and `GET /metrics` returns metrics for monitoring systems.
//!
//! `LoadTable` behaves like the gRPC call: it opens an existing replica, but never creates one or assigns a role (R22).

use axum::extract::{Request, State};
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use serde::Deserialize;
use serde_json::{Map, json};
use stela_common::guard::Route;
use stela_common::http::{self, ApiRouter, ok_response, rejected, status_fields};
use stela_common::metrics::MetricsText;
use stela_proto::tablet as pb;
use stela_proto::tablet::tablet_server::Tablet as _;
use stela_types::wire;

use crate::node::lifecycle::NotReady;
use crate::service::Service;

/// The response to `GET /`. It needs no login, and therefore names no other server.
const ROOT_PAGE: &str = "This is a Stela tablet. The console is at /console on every nameserver (usually port 6527).\n\
                         This server has /health, /readyz and /metrics, and /openapi.json describes its HTTP API.\n";

/// Builds the tablet's HTTP router.
pub fn router(service: Service) -> ApiRouter {
    ApiRouter::default()
        .route(Route::Root, async || ROOT_PAGE)
        .route(Route::ToolLoadTable, load_table)
        .route(Route::Health, health)
        .route(Route::Liveness, async || http::readiness(Ok(())))
        .route(Route::Readiness, readiness_probe)
        .route(Route::Metrics, metrics)
        .with_state(service)
}

/// The JSON body of a `LoadTable` request.
#[derive(Deserialize)]
struct LoadTableBody {
    table_meta: Meta,
}

#[derive(Deserialize)]
struct Meta {
    name: String,
    tid: u32,
    pid: u32,
}

impl From<LoadTableBody> for pb::LoadTableRequest {
    fn from(LoadTableBody { table_meta: Meta { name, tid, pid } }: LoadTableBody) -> Self {
        Self { tid, pid, name, leader: false }
    }
}

async fn load_table(State(service): State<Service>, request: Request) -> Response {
    let body: LoadTableBody = match http::read(request).await {
        Ok(body) => body,
        Err(reason) => return rejected(reason),
    };

    let outcome = match service.load_table(tonic::Request::new(body.into())).await {
        Ok(reply) => wire::outcome(reply.into_inner().status.as_ref()),
        Err(status) => Err(http::refusal_from_status(&status)),
    };
    ok_response(status_fields(outcome))
}

async fn health(State(service): State<Service>) -> Response {
    let identity = service.identity(tonic::Request::new(pb::IdentityRequest::default())).await;
    let identity = identity.map(tonic::Response::into_inner).unwrap_or_default();

    ok_response(Map::from_iter([
        ("status".into(), json!("ok")),
        ("role".into(), json!("tablet")),
        ("endpoint".into(), json!(identity.endpoint)),
        ("cluster".into(), json!(identity.cluster)),
        ("registered".into(), json!(identity.tablet != 0)),
        ("pid".into(), json!(std::process::id())),
        ("run_id".into(), json!(http::run_id())),
        ("version".into(), json!(env!("CARGO_PKG_VERSION"))),
    ]))
}

async fn metrics(State(service): State<Service>, headers: HeaderMap) -> Response {
    let mut text = MetricsText::for_request(&headers);
    service.metrics(&mut text);
    text.into_http_response()
}

/// Answers the readiness probe of load balancers and supervisors. With `?exclude=in-sync`, the tablet need not wait for
/// its replicas.
async fn readiness_probe(State(service): State<Service>, uri: Uri) -> Response {
    if let Some(problem) = service.credential_problem() {
        return http::readiness(Err(&problem));
    }

    let identity = service.identity(tonic::Request::new(pb::IdentityRequest::default())).await;
    if !identity.is_ok_and(|identity| identity.into_inner().tablet != 0) {
        return http::readiness(Err("the nameservers do not know this tablet yet"));
    }

    let excludes_replicas =
        uri.query().unwrap_or_default().split('&').any(|pair| pair == "exclude=in-sync");
    match service.readiness() {
        Err(reason) if reason == NotReady::Stopping || !excludes_replicas => {
            http::readiness(Err(&reason.to_string()))
        }
        _ => http::readiness(Ok(())),
    }
}

#[cfg(test)]
mod tests {
    use stela_types::code::Code;

    use super::*;

    #[test]
    fn parses_load_table_body_and_rejects_malformed_ones() {
        let asked = |text: &str| {
            http::parse::<LoadTableBody>(text.as_bytes()).map(pb::LoadTableRequest::from)
        };
        let text = r#"{"table_meta": {"name": "t1", "tid": 6, "pid": 0, "ttl": 0, "seg_cnt": 8, "storage_mode": "kMemory"}}"#;
        let want = pb::LoadTableRequest { tid: 6, pid: 0, name: "t1".into(), leader: false };
        assert_eq!(asked(text), Ok(want));
        for bad in [
            "{}",
            r#"{"table_meta":[]}"#,
            r#"{"table_meta":{"name":"t","tid":-1,"pid":0}}"#,
            r#"{"table_meta":{"name":"t","tid":4294967296,"pid":0}}"#,
            r#"{"table_meta":{"name":"t","tid":1}}"#,
        ] {
            assert_eq!(asked(bad).unwrap_err().code, Code::Malformed, "{bad}");
        }
    }
}
