//! The console: a read-only page about the cluster, which every nameserver serves at `/console`.
//!
//! * `page/`: static files that are compiled into the binary. `tests/console/` tests them in a browser.
//! * [`cluster_view`]: the JSON that the page renders, built from [`partitions`], [`operations`] and [`standbys`].
//! * [`live`] and [`placement`]: data that only the leading nameserver has. [`timeline`]: past events.
//! * [`monitor`]: runs the [doctor](stela_doctor), for the headline, the findings and the metric.
//!   [`examination`]: the request that the doctor receives.
//! * [`cache`]: a response cache shared by all open consoles.
//!
//! **Invariants**
//! * The console never modifies the cluster.
//! * The page reads schemas and rows through the HTTP API, which checks the viewer's role.
//! * The page loads nothing from other servers and runs only its own script files (`POLICY`).
//! * `GET /console/data` also works without a leading nameserver, and then returns this nameserver's local view.

mod cache;
mod cluster_view;
mod examination;
mod live;
mod monitor;
mod operations;
mod partitions;
mod placement;
mod standbys;
#[cfg(test)]
mod tests;
mod timeline;

pub(crate) use self::monitor::HealthMonitor;
pub(crate) use self::partitions::{DegradedWrites, PartitionHealth};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::response::IntoResponse;
use axum::routing::get;
use bytes::Bytes;
use stela_common::clock::{Millis, wall_ms};
use stela_doctor::embedded::EmbeddedDoctor;
use stela_proto::nameserver as pb;

use self::cache::ResponseCache;
use self::cluster_view::{LocalView, answer};
use self::live::LiveStatus;
use crate::group::Group;
use crate::service::NameserverService;

/// The Content Security Policy of the page.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; base-uri 'none'; \
                      form-action 'none'; frame-ancestors 'none'";

/// How long a response of `/console/data` is reused.
const DATA_TTL: Duration = Duration::from_secs(1);
/// How long `/console/data` waits for the leading nameserver and for an examination, in a local network.
const DATA_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long `/console/diagnosis` waits for an examination.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(20);

/// The content types of the static files.
const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The page at `/console`. Its URLs are relative, because a proxy may serve it under a path prefix.
const PAGE: &str = include_str!("page/console.html");

/// The files of the page, by path.
const FILES: [(&str, &str, &str); 14] = [
    ("/console", HTML, PAGE),
    ("/console/console.css", CSS, include_str!("page/console.css")),
    ("/console/chart.js", SCRIPT, include_str!("page/chart.js")),
    ("/console/console.js", SCRIPT, include_str!("page/console.js")),
    ("/console/elements.js", SCRIPT, include_str!("page/elements.js")),
    ("/console/findings.js", SCRIPT, include_str!("page/findings.js")),
    ("/console/lists.js", SCRIPT, include_str!("page/lists.js")),
    ("/console/map.js", SCRIPT, include_str!("page/map.js")),
    ("/console/partitions.js", SCRIPT, include_str!("page/partitions.js")),
    ("/console/rates.js", SCRIPT, include_str!("page/rates.js")),
    ("/console/search.js", SCRIPT, include_str!("page/search.js")),
    ("/console/table_page.js", SCRIPT, include_str!("page/table_page.js")),
    ("/console/table_rows.js", SCRIPT, include_str!("page/table_rows.js")),
    ("/console/timeline.js", SCRIPT, include_str!("page/timeline.js")),
];

/// Starts the monitor of this nameserver's cluster.
pub(crate) fn start_monitor(group: Group) -> HealthMonitor {
    HealthMonitor::start(EmbeddedDoctor::default(), move || examination::describe(&group))
}

/// Returns the reason to distrust an earlier diagnosis if this nameserver has lost contact with the quorum.
pub(crate) fn quorum_doubt(group: &Group) -> Option<&'static str> {
    (!group.has_majority()).then_some("this nameserver has no contact with a quorum")
}

/// Returns the routes for the page and its data.
pub(crate) fn router(service: Arc<NameserverService>, monitor: HealthMonitor) -> Router {
    let timeline = timeline::route(service.clone());
    let diagnosis_monitor = monitor.clone();
    let diagnosis = async move || json(build_diagnosis(&diagnosis_monitor).await);
    let cache = Arc::new(ResponseCache::new(DATA_TTL));
    let data = async move || {
        json(cache.get(Millis::now, Box::pin(build_response(&service, &monitor))).await)
    };

    // Under `/console/`, the page's relative URLs must not repeat the folder.
    let index = async || file(HTML, PAGE.replace("=\"console/", "=\""));
    let mut router = Router::new()
        .route("/console/data", get(data))
        .route("/console/diagnosis", get(diagnosis))
        .route("/console/timeline", timeline)
        .route("/console/", get(index));

    for (path, content_type, text) in FILES {
        router = router.route(path, get(async move || file(content_type, text)));
    }
    router
}

fn json(body: Bytes) -> impl IntoResponse {
    ([(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-store")], body)
}

fn file(content_type: &'static str, text: impl IntoResponse) -> impl IntoResponse {
    let headers = [
        (CONTENT_TYPE, content_type),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
        // The page and its scripts must come from the same version after an upgrade.
        (CACHE_CONTROL, "no-cache"),
    ];
    (headers, text)
}

/// Builds the response of `/console/diagnosis`.
async fn build_diagnosis(monitor: &HealthMonitor) -> Bytes {
    monitor.refresh(DIAGNOSIS_TIMEOUT).await;
    match monitor.diagnosis() {
        Some(diagnosis) => serde_json::to_vec(&*diagnosis).unwrap_or_default().into(),
        None => Bytes::from_static(br#"{"error":"no examination has finished in time"}"#),
    }
}

/// Builds the response of `/console/data`, and returns it with the number of partitions.
async fn build_response(service: &NameserverService, monitor: &HealthMonitor) -> (Bytes, u32) {
    let leader_timeout = service.group().channels().scale_timeout(DATA_TIMEOUT);
    let (live, ()) =
        tokio::join!(LiveStatus::fetch(service, leader_timeout), monitor.refresh(DATA_TIMEOUT));
    let verdict = monitor.verdict(quorum_doubt(service.group()).or(live.missing.as_deref()));

    let local = local_view(service.group());
    let answer = service.group().store().read(|state| answer(state, &live, local, verdict));
    let partition_count = answer.partition_count();
    (serde_json::to_vec(&answer).unwrap_or_default().into(), partition_count)
}

/// Collects the information that is available without contacting another nameserver.
fn local_view(group: &Group) -> LocalView {
    let leader = group.leadership().borrow().leader.clone();
    let voters = group.voters();
    let member = |(id, endpoint): (stela_types::ids::NodeId, String)| pb::MemberRow {
        id: id.0,
        voter: voters.contains(&id.0),
        leader: Some(&endpoint) == leader.as_ref(),
        endpoint,
        ..Default::default()
    };

    LocalView {
        now: wall_ms(),
        endpoint: group.endpoint().to_owned(),
        cluster: group.cluster().to_owned(),
        versions: group.versions(),
        members: group.members().into_iter().map(member).collect(),
    }
}
