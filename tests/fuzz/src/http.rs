//! Sends fuzzed HTTP requests to a gateway that is backed by a fake cluster.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::Request;
use stela_client::Options;
use stela_proto::tablet as pb;
use stela_rest::Gateway;
use stela_test_support::{CallAction, Metadata, Nameserver, Tablet, put_reply, table_row};
use stela_types::schema::{Column, ColumnType, Index, Table};
use stela_types::wire;
use tokio::runtime::Runtime;
use tower::ServiceExt as _;

/// An HTTP gateway with its fake nameserver and tablet.
pub struct Http {
    runtime: Runtime,
    router: Router,
    _servers: (Nameserver, Tablet),
}

const METHODS: [&str; 4] = ["GET", "POST", "PUT", "DELETE"];

fn canned_reply(call: &pb::Call) -> CallAction {
    use pb::answer::Kind as AnswerKind;
    use pb::call::Kind as CallKind;
    let status = wire::ok();
    let row = |ts| pb::ScanRow { ts, value: "value".into() };
    CallAction::Reply(match &call.kind {
        Some(CallKind::Put(_) | CallKind::Delete(_) | CallKind::PutIfNewest(_)) => {
            AnswerKind::Put(put_reply(status, 1, "", 1))
        }
        Some(CallKind::Get(_)) => AnswerKind::Get(pb::GetReply {
            status,
            ts: 7,
            value: "value".into(),
            ..Default::default()
        }),
        Some(CallKind::Scan(_)) => AnswerKind::Scan(pb::ScanReply {
            status,
            rows: vec![row(9), row(7)],
            finished: true,
            ..Default::default()
        }),
        Some(CallKind::Count(_)) => {
            AnswerKind::Count(pb::CountReply { status, count: 2, ..Default::default() })
        }
        Some(CallKind::Traverse(_)) => {
            let row = pb::TraverseRow { key: "k".into(), ts: 7, value: "value".into() };
            let rows = vec![row];
            AnswerKind::Traverse(pb::TraverseReply {
                status,
                rows,
                finished: true,
                ..Default::default()
            })
        }
        _ => return CallAction::Ignore,
    })
}

impl Default for Http {
    /// Starts the servers.
    fn default() -> Self {
        let column = |name: &str, kind| Column { name: name.into(), kind, not_null: false };
        let mut typed = Table { tid: 2.into(), ..Table::new("typed", 1, 1) };
        typed.columns = vec![
            column("a", ColumnType::Varchar),
            column("b", ColumnType::Timestamp),
            column("c", ColumnType::Double),
        ];
        typed.indexes = vec![Index { ts: Some("b".into()), ..Index::new("a", &["a"]) }];
        let plain = Table { tid: 1.into(), ..Table::new("plain", 1, 1) };

        let tablet = Tablet::start(canned_reply);
        let row = |table: &Table| table_row(table.into(), &[&tablet.endpoint], &[&tablet.endpoint]);
        let tables = vec![row(&plain), row(&typed)];
        let nameserver = Nameserver::start(Metadata { tables, ..Metadata::default() });

        let endpoint = nameserver.endpoint.clone();
        let gateway: Arc<Gateway> = Gateway::new(move || Options {
            timeout: Duration::from_millis(50),
            ..Options::new(vec![endpoint.clone()])
        });

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        Self {
            runtime: runtime.expect("a runtime"),
            router: stela_rest::router(gateway).into_axum(),
            _servers: (nameserver, tablet),
        }
    }
}

impl Http {
    /// Sends a request. The first input byte selects the method, the rest of the first line is the path, and the
    /// remainder is the body.
    pub fn send_request(&self, input: &[u8]) {
        let Some((method, rest)) = input.split_first() else { return };
        let end = rest.iter().position(|c| *c == b'\n').unwrap_or(rest.len());
        let (path, body) = (&rest[..end], rest.get(end + 1..).unwrap_or_default());
        // Skip watch requests, which would block until rows arrive.
        if path.windows(5).any(|word| word == b"watch") {
            return;
        }
        let request = Request::builder().method(METHODS[usize::from(method % 4)]).uri(path);
        let Ok(request) = request.body(Body::from(body.to_vec())) else { return };
        self.runtime.block_on(async {
            let response =
                self.router.clone().oneshot(request).await.expect("the router is infallible");
            let status = response.status();
            assert_ne!(status.as_u16(), 500, "a request must not cause an internal server error");
            to_bytes(response.into_body(), 1 << 24)
                .await
                .expect("the response body must be complete");
        });
    }
}
