//! The console: a read-only page about the cluster, which every nameserver serves at `/console`.
//!
//! * `page/`: the page, as plain files that are compiled in. `test`: a test of it in a browser.
//! * `answer`: the JSON that the page draws, from `partitions`, `operations` and `verdict` (the headline).
//! * `live`: what only the leading nameserver knows. `remembered`: one answer serves many consoles.
//!
//! **Invariants**
//! * Nothing here changes the cluster.
//! * The page loads nothing from other servers, and runs no script but its own files (`POLICY`).
//! * `GET /console/data` answers without a leading nameserver too, with what this one knows.

mod answer;
mod live;
mod operations;
mod partitions;
mod remembered;
#[cfg(test)]
mod tests;
mod verdict;

pub(crate) use self::partitions::Condition;
use std::sync::Arc;

use axum::Router;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::response::IntoResponse;
use axum::routing::get;
use bytes::Bytes;
use stela_common::clock::{Millis, wall_ms};
use stela_proto::nameserver as pb;

use self::answer::{Here, answer};
use self::live::Live;
use self::remembered::Remembered;
use crate::group::Group;
use crate::service::NameserverService;

/// What the browser may load for the page.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; base-uri 'none'; \
                      form-action 'none'; frame-ancestors 'none'";

/// The types of the files.
const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The files of the page, by path.
const FILES: [(&str, &str, &str); 9] = [
    ("/console", HTML, include_str!("page/console.html")),
    ("/console/", HTML, include_str!("page/console.html")),
    ("/console/console.css", CSS, include_str!("page/console.css")),
    ("/console/console.js", SCRIPT, include_str!("page/console.js")),
    ("/console/elements.js", SCRIPT, include_str!("page/elements.js")),
    ("/console/lists.js", SCRIPT, include_str!("page/lists.js")),
    ("/console/map.js", SCRIPT, include_str!("page/map.js")),
    ("/console/partitions.js", SCRIPT, include_str!("page/partitions.js")),
    ("/console/rates.js", SCRIPT, include_str!("page/rates.js")),
];

/// The page and its data.
pub fn router(service: Arc<NameserverService>) -> Router {
    let remembered = Arc::new(Remembered::default());
    let data = async move || {
        let answer = remembered.get(Millis::now, Box::pin(make(&service))).await;
        ([(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-store")], answer)
    };
    let add = |router: Router, (path, kind, text)| {
        router.route(path, get(async move || file(kind, text)))
    };
    FILES.into_iter().fold(Router::new().route("/console/data", get(data)), add)
}

fn file(kind: &'static str, text: &'static str) -> impl IntoResponse {
    let headers = [
        (CONTENT_TYPE, kind),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
        // After an upgrade, the page and its scripts must be of one version.
        (CACHE_CONTROL, "no-cache"),
    ];
    (headers, text)
}

/// The answer, and the number of partitions.
async fn make(service: &NameserverService) -> (Bytes, u32) {
    let live = Live::ask(service).await;
    let here = here(service.group());
    let answer = service.group().store().read(|state| answer(state, &live, here));
    let number = answer.number();
    (serde_json::to_vec(&answer).unwrap_or_default().into(), number)
}

/// What is known here without asking another nameserver.
fn here(group: &Group) -> Here {
    let leader = group.leadership().borrow().leader.clone();
    let voters = group.voters();
    let member = |(id, endpoint): (stela_types::ids::NodeId, String)| pb::MemberRow {
        id: id.0,
        voter: voters.contains(&id.0),
        leader: Some(&endpoint) == leader.as_ref(),
        endpoint,
        ..Default::default()
    };
    let waiting = group.waiting().borrow().clone();
    Here {
        now: wall_ms(),
        endpoint: group.endpoint().to_owned(),
        cluster: group.cluster().to_owned(),
        versions: group.versions(),
        members: group.members().into_iter().map(member).collect(),
        waiting,
    }
}
