//! The nameserver's HTTP routes: the API of OpenMLDB's operations tool, health checks, metrics and the console.
//!
//! `POST /NameServer/ShowTable` takes `{"db": .., "name": ..}` and returns the placement of a table's replicas. An
//! empty name selects all tables of the database, and `"show_all": true` those of all databases. `GET /health` succeeds
//! as long as the process is serving.
//!
//! **Invariants**
//! * Every nameserver returns the same result as the gRPC call, because followers forward the request to the leader.
//! * Every replica has an offset, as the tool expects. It is 0 if the replica has not reported one; the tool never
//!   selects a replica by it.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::Uri;
use axum::response::{Redirect, Response};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use stela_common::guard::Route;
use stela_common::http::{self, ApiRouter, ok_response, rejected, status_fields};
use stela_common::metrics::MetricsText;
use stela_doctor::diagnosis::PASSIVE_SCRAPE_QUERY;
use stela_doctor::readiness::ALL_LINKS_QUERY;
use stela_proto::nameserver as pb;
use stela_proto::nameserver::nameserver_server::Nameserver as _;
use stela_types::wire;

use crate::console::{self, HealthMonitor};
use crate::readiness::{self, RequiredLinks};
use crate::service::NameserverService;

/// Returns the nameserver's HTTP routes.
pub fn router(service: Arc<NameserverService>, endpoint: String) -> ApiRouter {
    let monitor = console::start_monitor(service.group().clone());
    let console = console::router(service.clone(), monitor.clone());

    ApiRouter::default()
        // The target is relative, because a proxy may serve this server under a path prefix.
        .route(Route::Root, async || Redirect::temporary("console"))
        .route(Route::ToolShowTable, show_table)
        .route(Route::Metrics, async move |service, request: Request| {
            metrics(service, &monitor, request).await
        })
        .route(Route::Liveness, async || http::readiness(Ok(())))
        .route(Route::Readiness, is_ready)
        .route(Route::Health, async move |service| health(service, &endpoint).await)
        .with_state(service)
        .forward(&[Route::Console, Route::ConsoleIndex, Route::ConsoleFile], console)
}

/// Serves the metrics. Every nameserver reports them from its local copy of the metadata.
async fn metrics(
    State(service): State<Arc<NameserverService>>,
    monitor: &HealthMonitor,
    request: Request,
) -> Response {
    if request.uri().query() != Some(PASSIVE_SCRAPE_QUERY) {
        monitor.note_scrape().await;
    }

    let mut text = MetricsText::for_request(request.headers());
    service.group().metrics(&mut text);
    service.placement_metrics(request.extensions().get(), &mut text);

    let verdict = monitor.verdict(console::quorum_doubt(service.group()));
    let help = "The state that stela doctor reports: 0 good, 1 warning or unknown, 2 bad.";
    text.gauge("stela_cluster_health", help, f64::from(verdict.level as u8));
    let help = "The warnings of stela doctor that are only advice, such as a missing backup.";
    text.gauge("stela_cluster_advice", help, verdict.advice as f64);
    text.into_http_response()
}

/// Serves the readiness check for load balancers and supervisors.
async fn is_ready(State(service): State<Arc<NameserverService>>, uri: Uri) -> Response {
    let mut parameters = uri.query().unwrap_or_default().split('&');
    let requires_all = parameters.any(|parameter| parameter == ALL_LINKS_QUERY);
    let links = if requires_all { RequiredLinks::All } else { RequiredLinks::Quorum };

    let outcome = readiness::check(service.group(), links).await;
    http::readiness(outcome.as_ref().copied().map_err(String::as_str))
}

/// The request body of `ShowTable`, which selects the tables.
#[derive(Deserialize, PartialEq, Eq, Debug, Default)]
#[serde(default)]
struct ShowTableBody {
    db: String,
    name: String,
    show_all: bool,
}

impl From<ShowTableBody> for pb::ShowTableRequest {
    fn from(body: ShowTableBody) -> Self {
        let after = Some(pb::TableName::default());
        Self {
            db: body.db,
            name: body.name,
            all_databases: body.show_all,
            after,
            ..Self::default()
        }
    }
}

async fn show_table(State(service): State<Arc<NameserverService>>, request: Request) -> Response {
    let body: ShowTableBody = match http::read(request).await {
        Ok(body) => body,
        Err(reason) => return rejected(reason),
    };

    // The tool expects one response, so all pages are merged.
    let mut request = pb::ShowTableRequest::from(body);
    let mut merged = pb::ShowTableReply::default();
    while request.after.is_some() {
        match service.show_table(tonic::Request::new(request.clone())).await {
            Ok(page) => request.after = wire::add_tables(&mut merged, page.into_inner()),
            Err(status) => {
                return ok_response(status_fields(Err(http::refusal_from_status(&status))));
            }
        }
    }

    ok_response(tables(&merged))
}

async fn health(State(service): State<Arc<NameserverService>>, endpoint: &str) -> Response {
    let reply = service.cluster(tonic::Request::new(pb::ClusterRequest {})).await;
    let mut reply = reply.map(tonic::Response::into_inner).unwrap_or_default();
    if service.group().is_cut_off() {
        reply.leader.clear();
    }

    ok_response(Map::from_iter([
        ("status".into(), json!("ok")),
        ("role".into(), json!("nameserver")),
        ("endpoint".into(), json!(endpoint)),
        ("cluster".into(), json!(reply.cluster)),
        ("leader".into(), json!(reply.leader)),
        // Tablets use this field to extend their leases while the nameservers have no quorum (R17b).
        ("majority".into(), json!(service.group().has_majority())),
        ("pid".into(), json!(std::process::id())),
        ("run_id".into(), json!(http::run_id())),
        ("version".into(), json!(reply.version)),
    ]))
}

fn tables(reply: &pb::ShowTableReply) -> Map<String, Value> {
    let result = wire::outcome(reply.status.as_ref());
    let has_succeeded = result.is_ok();
    let mut answer = status_fields(result);
    if has_succeeded {
        answer.insert("table_info".to_owned(), reply.tables.iter().map(table).collect());
    }
    answer
}

fn table(row: &pb::TableRow) -> Value {
    let table = row.table.clone().unwrap_or_default();
    json!({
        "name": table.name,
        "tid": table.tid,
        "db": table.db,
        "storage_mode": "kMemory",
        "table_partition": row.partitions.iter().map(partition).collect::<Value>(),
    })
}

fn partition(row: &pb::PartitionRow) -> Value {
    let replica = |replica: &pb::ReplicaRow| {
        json!({
            "endpoint": replica.endpoint,
            "is_leader": replica.leader,
            "is_alive": replica.alive,
            "offset": replica.offset,
        })
    };
    json!({ "pid": row.pid, "partition_meta": row.replicas.iter().map(replica).collect::<Value>() })
}

#[cfg(test)]
mod tests {
    use stela_proto::common;
    use stela_types::code::{Code, Refusal};

    use super::*;

    #[test]
    fn parses_valid_and_rejects_malformed_requests() {
        let asked = |text: &str| http::parse::<ShowTableBody>(text.as_bytes());
        let want = ShowTableBody { db: "db1".into(), name: "t1".into(), show_all: false };
        assert_eq!(asked(r#"{"db": "db1", "name": "t1"}"#), Ok(want));
        let all = ShowTableBody { show_all: true, ..ShowTableBody::default() };
        assert_eq!(asked(r#"{"show_all":true,"need_replica_info":{"a":[1]}}"#), Ok(all));
        assert_eq!(asked("{}"), Ok(ShowTableBody::default()));
        for bad in [r#"{"db":1}"#, r#"{"name":null}"#, "7", r#"["a","b"]"#] {
            assert_eq!(asked(bad).unwrap_err().code, Code::Malformed, "{bad}");
        }
    }

    #[test]
    fn an_answer_has_the_shape_that_the_tool_reads() {
        let replica = |endpoint: &str, leader, alive, known, offset| pb::ReplicaRow {
            endpoint: endpoint.into(),
            leader,
            alive,
            known,
            offset,
            ..Default::default()
        };
        let replicas =
            vec![replica("a:1", true, false, true, 8), replica("b:1", false, true, false, 0)];
        let partitions = vec![pb::PartitionRow { pid: 3, replicas, ..Default::default() }];
        let table = common::Table {
            tid: 6,
            db: "db1".into(),
            name: "t1".into(),
            ..common::Table::default()
        };
        let reply = pb::ShowTableReply {
            status: wire::ok(),
            tables: vec![pb::TableRow {
                table: Some(table),
                partitions,
                complete_until: None,
                replica_change: None,
            }],
            index: 1,
            more: false,
            level: 3,
            cluster_id: Default::default(),
        };
        let want = json!({
            "code": 0,
            "msg": "ok",
            "table_info": [{
                "name": "t1",
                "tid": 6,
                "db": "db1",
                "storage_mode": "kMemory",
                "table_partition": [{
                    "pid": 3,
                    "partition_meta": [
                        {"endpoint": "a:1", "is_leader": true, "is_alive": false, "offset": 8},
                        {"endpoint": "b:1", "is_leader": false, "is_alive": true, "offset": 0},
                    ],
                }],
            }],
        });
        assert_eq!(Value::Object(tables(&reply)), want);
    }

    #[test]
    fn error_response_has_code_and_no_tables() {
        let refused = wire::refused(&Refusal::from(Code::NotLeader));
        let reply = pb::ShowTableReply { status: refused, ..Default::default() };
        let want = json!({"code": 300, "msg": "nameserver is not leader"});
        assert_eq!(Value::Object(tables(&reply)), want);
    }
}
