//! The endpoints through which Telegraf and InfluxDB's clients write. `docs/develop/line-protocol.md` describes the
//! mapping.
//!
//! [`mod@line`] parses line protocol, [`mapping`] converts its points to rows, and [`ingest`] stores them. [`tables`]
//! creates tables and columns, which [`columns`] names, and [`report`] chooses the status.

mod columns;
mod error;
mod ingest;
mod line;
mod mapping;
mod query;
mod report;
mod tables;
mod throttled;
mod timed_lines;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use axum::extract::{Extension, Query, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use parking_lot::Mutex;
use stela_common::guard::Caller;
use stela_common::guard::influx::{InfluxApi, parameter};
use tokio::sync::Semaphore;

use self::error::Excerpt;
use self::ingest::{BATCH_BYTES, Ingestion, ROW_OVERHEAD_BYTES};
use self::line::Lines;
pub use self::line::fuzz_line_protocol;
pub(super) use self::query::query;
use self::report::error_response;
use self::tables::Catalog;
pub(super) use self::throttled::ThrottledDatabases;
use self::timed_lines::TimedLines;
use super::Gateway;
use super::body::{self, RequestBody};
use super::idempotency;
use super::reply::Failure;
use super::threads::{Disconnected, Lane};
use super::unused::NoPrecondition;

/// The version of InfluxDB whose write APIs are implemented. Its clients look for this header.
const VERSION_HEADER: [(&str, &str); 1] = [("x-influxdb-version", "1.8.10")];
/// The limit on the stored points that a request reads at a time.
const MAX_CONCURRENT_READS: usize = 128;

/// `GET /ping`
pub(super) async fn ping() -> Response {
    (StatusCode::NO_CONTENT, VERSION_HEADER).into_response()
}

/// `POST /write` and `POST /api/v2/write`
pub(super) async fn write(
    State(gateway): State<Arc<Gateway>>,
    (uri, headers): (Uri, HeaderMap),
    caller: Option<Extension<Caller>>,
    Extension(disconnected): Extension<Disconnected>,
    Extension(lane): Extension<Lane>,
    precondition: Result<NoPrecondition, Failure>,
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
        precondition?;
        check_parameters(&uri)?;
        check_retention_policy(&api.retention_policy(&uri))?;
        let precision_ns = precision_ns(&parameter(&uri, "precision").unwrap_or_default())?;
        if idempotency::key(&headers).is_some() {
            return Err(Failure::invalid(
                "line protocol has no Idempotency-Key: omit the header, and give every line a timestamp",
            ));
        }

        let ingestion = Ingestion {
            catalog: Catalog::new(&gateway, lane, caller.as_deref(), &db),
            lines: TimedLines {
                lines: Lines::new(&body),
                precision_ns,
                now: stela_common::clock::wall_time(),
            },
            started: Instant::now(),
            has_untimed_lines: AtomicBool::new(false),
            reads_first: gateway.throttled.contains(&db),
            reads: Semaphore::new(MAX_CONCURRENT_READS),
            disconnected: &disconnected,
            report: Mutex::default(),
        };

        // Repeating a request leaves the same points, so one that met a stale table simply runs again.
        let mut report = ingestion.run().await;
        if report.has_stale_table {
            report = ingestion.run().await;
        }
        if report.is_throttled {
            gateway.throttled.record(&db);
        }
        Ok(report)
    });

    let report = match written.await {
        Ok(report) => report,
        Err(failure) => return error_response(api, &failure.refusal),
    };
    let response = match report.error_response(api, &db) {
        None => ping().await,
        Some(response) => response,
    };
    (report.warning(), response).into_response()
}

/// Returns the most memory that the pending rows of a body need.
fn pending_rows_bytes(body: &[u8]) -> usize {
    ((memchr::memchr_iter(b'\n', body).count() + 1) * ROW_OVERHEAD_BYTES).min(BATCH_BYTES)
}

/// Rejects the parameters that would be ignored although they affect the stored points. Collectors send others.
fn check_parameters(uri: &Uri) -> Result<(), Failure> {
    let Ok(Query(pairs)) = Query::<Vec<(String, String)>>::try_from_uri(uri) else { return Ok(()) };
    if pairs.iter().any(|(name, _)| name == "if_absent") {
        return Err(Failure::invalid(
            "no parameter 'if_absent': a line always merges into its point",
        ));
    }

    for name in ["db", "bucket", "rp", "precision"] {
        let mut values = pairs.iter().filter(|pair| pair.0 == name).map(|(_, value)| value);
        if values.next().is_some_and(|first| values.any(|other| other != first)) {
            return Err(Failure::invalid(format!("give {name} only once")));
        }
    }
    Ok(())
}

/// Rejects all but the default retention policy. The points of two policies would overwrite each other, and share a TTL.
fn check_retention_policy(name: &str) -> Result<(), Failure> {
    if ["", "autogen", "default"].contains(&name) {
        return Ok(());
    }
    Err(Failure::invalid(format!(
        "retention policy not found: {}; a database has only one, so omit the name, or use another database",
        Excerpt::of(name)
    )))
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
