//! The header `Idempotency-Key`: a retried write gets the response of its first attempt and changes nothing.

use axum::extract::Request;
use axum::http::HeaderMap;
use axum::middleware::Next;
use axum::response::Response;
use stela_common::guard::Caller;

/// Returns the idempotency key of a request, if it has one.
pub(crate) fn key(headers: &HeaderMap) -> Option<String> {
    headers.get("idempotency-key").map(|key| String::from_utf8_lossy(key.as_bytes()).into_owned())
}

/// Middleware that applies the key to a request's metadata changes. The nameservers share one set of request ids among
/// all users and tables, so the id includes the user and the URI. Row writes pass the key to their partitions
/// themselves.
pub(crate) async fn apply_to_metadata_changes(request: Request, next: Next) -> Response {
    let Some(key) = key(request.headers()) else { return next.run(request).await };
    let user = request.extensions().get::<Caller>().map_or("", Caller::name);
    let id = format!("{user} {} {} {key}", request.method(), request.uri());
    stela_client::with_idempotency_key(id, next.run(request)).await
}
