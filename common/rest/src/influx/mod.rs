//! The endpoints through which Telegraf and InfluxDB's clients write. `docs/develop/line-protocol.md` describes the
//! mapping.
//!
//! `line` parses line protocol, `mapping` converts its points to rows, and `ingest` stores them.

mod error;
mod ingest;
mod line;
mod mapping;
mod query;

use std::fmt::Write as _;
use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use stela_client::{Code, Refusal};
use stela_common::guard::Caller;
use stela_common::guard::influx::{InfluxApi, parameter};

use self::error::Excerpt;
use self::ingest::{BATCH_BYTES, Destination, Ingestion, ROW_OVERHEAD_BYTES, Report};
pub use self::line::fuzz_line_protocol;
pub(super) use self::query::query;
use super::Gateway;
use super::body::{self, RequestBody};
use super::reply::{self, Failure};
use super::threads::{Disconnected, Lane};

/// The version of InfluxDB whose write APIs are implemented. Its clients look for this header.
const VERSION_HEADER: [(&str, &str); 1] = [("x-influxdb-version", "1.8.10")];

/// `GET /ping`
pub(super) async fn ping() -> Response {
    (StatusCode::NO_CONTENT, VERSION_HEADER).into_response()
}

/// `POST /write` and `POST /api/v2/write`
pub(super) async fn write(
    State(gateway): State<Arc<Gateway>>,
    uri: Uri,
    caller: Option<Extension<Caller>>,
    Extension(disconnected): Extension<Disconnected>,
    Extension(lane): Extension<Lane>,
    request: RequestBody,
) -> Response {
    let api = InfluxApi::of(uri.path()).unwrap_or(InfluxApi::V1);
    let db = api.database(&uri);
    let written = body::read_charged(request, pending_rows_bytes, async |body| {
        if db.is_empty() {
            return Err(Failure::invalid(
                "database is required: give the parameter db, or bucket for /api/v2/write",
            ));
        }
        let precision_ns = precision_ns(&parameter(&uri, "precision").unwrap_or_default())?;
        let (upstream, caller) = (gateway.upstream(lane), caller.as_deref());
        let mut ingestion = Ingestion::new(
            Destination { upstream, caller, disconnected: &disconnected, db: &db, precision_ns },
            &body,
        );
        let outcome = ingestion.run().await;
        Ok((outcome, ingestion.report))
    });
    match written.await {
        Ok((Ok(()), report)) if report.dropped == 0 => ping().await,
        Ok((Ok(()), report)) => partial_write(api, &report),
        Ok((Err(error), _)) if error.code == Code::DatabaseNotFound => api.error(
            StatusCode::NOT_FOUND,
            &format!(
                "database not found: {}; create it with CREATE DATABASE at /query",
                Excerpt::of(&db)
            ),
        ),
        Ok((Err(error), Report { stored, .. })) => {
            let text = format!(
                "{error}; at least {stored} points are stored, and repeating the request stores no duplicates of points with a timestamp"
            );
            error_response(api, &Refusal::new(error.code, text))
        }
        Err(failure) => error_response(api, &failure.refusal),
    }
}

/// Returns the most memory that the pending rows of a body need.
fn pending_rows_bytes(body: &[u8]) -> usize {
    ((memchr::memchr_iter(b'\n', body).count() + 1) * ROW_OVERHEAD_BYTES).min(BATCH_BYTES)
}

fn precision_ns(name: &str) -> Result<u64, Failure> {
    Ok(match name {
        "" | "n" | "ns" => 1,
        "u" | "us" | "µ" => 1000,
        "ms" => 1_000_000,
        "s" => 1_000_000_000,
        "m" => 60_000_000_000,
        "h" => 3_600_000_000_000,
        _ => {
            return Err(Failure::invalid(format!(
                "invalid precision {}: use ns, us, ms, s, m or h",
                Excerpt::of(name)
            )));
        }
    })
}

/// Reports the lines that were dropped. Telegraf recognizes the words "partial write", and does not retry.
fn partial_write(api: InfluxApi, report: &Report) -> Response {
    let mut text = "partial write:".to_owned();
    for (number, reason) in &report.reasons {
        let _ = write!(text, " line {number}: {reason};");
    }
    let _ = write!(text, " stored={} dropped={}", report.stored, report.dropped);
    api.error(
        if report.is_forbidden { StatusCode::FORBIDDEN } else { StatusCode::BAD_REQUEST },
        &text,
    )
}

/// Returns whether a collector should keep its points and retry. It discards them after most statuses below 500.
fn is_temporary(code: Code) -> bool {
    reply::status(code).is_server_error()
        || matches!(code, Code::Standby | Code::TooFewTablets | Code::OpExists | Code::StaleTable)
}

fn error_response(api: InfluxApi, error: &Refusal) -> Response {
    let status = match error.code {
        Code::NotAllowed => StatusCode::FORBIDDEN,
        code if is_temporary(code) => StatusCode::SERVICE_UNAVAILABLE,
        code => reply::status(code),
    };
    reply::with_retry_after(api.error(status, &error.text), error)
}
