//! The HTTP and JSON support shared by nameservers and tablets, served on the gRPC port.
//!
//! OpenMLDB's tools post JSON to the same port that its servers advertise for everything else. The first bytes of a
//! connection determine the protocol, and the path determines the service, so HTTP and gRPC share one router.
//!
//! **Invariants**
//! * Untrusted input can neither cause a panic nor use many resources: a body is limited in size and transfer time, and
//!   JSON is limited in depth.
//! * A well-formed request gets status 200 whatever its outcome, which is given by the code in the body. Any other
//!   status means that nothing was done, and a body of the same form gives the cause.
//! * A call to an unknown gRPC method gets a gRPC error.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, Request};
use axum::handler::Handler;
use axum::http::header::{AUTHORIZATION, CACHE_CONTROL, CONTENT_TYPE, HeaderName};
use axum::http::{HeaderValue, Method, StatusCode};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, on};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use tonic::codegen::Service;
use tonic::service::{Routes, RoutesBuilder};
use tower_http::cors::{AllowOrigin, CorsLayer};

use crate::budget::{self, Account, BodyError};
use crate::code::{Code, Refusal};
use crate::guard::{self, Guard, Route};
use crate::logging;

/// The maximum size of a request body.
pub(crate) const MAX_BODY_BYTES: usize = 1 << 20;
/// Parsed JSON takes up to this many times the length of its text.
const PARSED_COPIES: usize = 80;

/// An HTTP error: its status, and the error for its body.
pub type Rejected = (StatusCode, Refusal);

/// A router that accepts handlers only for a [`Route`], so that every handler has a declared permission.
#[must_use]
pub struct ApiRouter<S = ()>(Router<S>);

impl<S: Clone + Send + Sync + 'static> Default for ApiRouter<S> {
    fn default() -> Self {
        Self(Router::new())
    }
}

impl<S: Clone + Send + Sync + 'static> ApiRouter<S> {
    /// Registers the handler of a route.
    ///
    /// # Panics
    /// Panics if the route already has a handler or a non-standard method.
    pub fn route<T: 'static>(self, route: Route, handler: impl Handler<T, S>) -> Self {
        let method = MethodFilter::try_from(route.method()).expect("routes have standard methods");
        Self(
            route
                .paths()
                .fold(self.0, |router, path| router.route(path, on(method, handler.clone()))),
        )
    }

    /// Forwards the requests of these routes, and no others, to a plain router.
    pub fn forward(self, routes: &[Route], target: Router) -> Self {
        let target = target.fallback(not_found);
        let handler = move |request: Request| Service::call(&mut target.clone(), request);
        routes.iter().fold(self, |router, route| router.route(*route, handler.clone()))
    }

    /// Adds the routes of another router.
    pub fn merge(self, other: Self) -> Self {
        Self(self.0.merge(other.0))
    }

    /// Wraps the registered handlers in middleware. `add_layers` must not add routes.
    pub fn with_layers(self, add_layers: impl FnOnce(Router<S>) -> Router<S>) -> Self {
        Self(add_layers(self.0))
    }

    /// Provides the state that the handlers extract.
    pub fn with_state(self, state: S) -> ApiRouter {
        ApiRouter(self.0.with_state(state))
    }

    /// Returns the underlying router, which does not check permissions. Servers use [`attach`] instead.
    pub fn into_axum(self) -> Router<S> {
        self.0
    }
}

fn log_routes() -> ApiRouter {
    let set = async |body: Body| match logging::set_filter(body).await {
        Ok(()) => logging::filter().into_response(),
        Err(refusal) => rejected((StatusCode::BAD_REQUEST, refusal)),
    };
    ApiRouter::default()
        .route(Route::GetLogFilter, async || logging::filter())
        .route(Route::PutLogFilter, set)
        .route(Route::PostLogFilter, set)
}

/// Merges `own` with the gRPC routes, adds a fallback for all other paths, and puts every request behind `guard`.
pub fn attach(routes: &mut RoutesBuilder, own: ApiRouter, guard: Arc<Guard>) {
    let grpc = std::mem::take(routes).routes().into_axum_router();
    // A router has only one fallback, so `own` must have the default one.
    let all = grpc
        .merge(own.merge(log_routes()).into_axum())
        // axum's extractors would read a body without the budget, so they reject every body.
        .layer(DefaultBodyLimit::max(0))
        .fallback(not_found)
        .method_not_allowed_fallback(async |request: Request| method_not_allowed(&request))
        .layer(from_fn_with_state(guard.clone(), guard::check));
    let all = match guard.browsers.allowed_origins() {
        [] => all,
        pages => all.layer(cors_layer(pages)),
    };
    *routes = RoutesBuilder::from(Routes::from(all));
}

/// Returns the CORS layer that lets these origins send requests and read the responses.
fn cors_layer(origins: &[HeaderValue]) -> CorsLayer {
    let headers = ["last-event-id", "idempotency-key"].map(HeaderName::from_static);
    CorsLayer::new()
        .allow_origin(AllowOrigin::list(origins.iter().cloned()))
        .allow_methods([Method::GET, Method::POST, Method::PUT, Method::PATCH, Method::DELETE])
        .allow_headers([AUTHORIZATION, CONTENT_TYPE].into_iter().chain(headers).collect::<Vec<_>>())
        .max_age(Duration::from_secs(600))
}

/// Reads the body of a request as JSON.
///
/// # Errors
/// Fails if the body is too long, times out, or is not the expected JSON.
pub async fn read<T: DeserializeOwned + Send + 'static>(request: Request) -> Result<T, Rejected> {
    let account = request.extensions().get::<Account>().cloned().unwrap_or_default();
    match budget::collect(request.into_body(), MAX_BODY_BYTES, &account, PARSED_COPIES, |_| 0).await
    {
        Ok(bytes) => {
            // A nameserver's thread also runs Raft, and parsing cannot be interrupted.
            let parsed = tokio::task::spawn_blocking(move || parse(&bytes)).await;
            let parsed = parsed.unwrap_or_else(|_| Err(Code::NotServing.into()));
            parsed.map_err(|refusal| (StatusCode::BAD_REQUEST, refusal))
        }
        Err(BodyError::TooLong) => {
            let text = format!("the body is longer than {MAX_BODY_BYTES} bytes");
            Err((StatusCode::PAYLOAD_TOO_LARGE, Refusal::new(Code::TooLarge, text)))
        }
        Err(BodyError::Failed(refusal)) => Err(body_read_error(refusal)),
    }
}

/// Returns the error for a body that timed out, or for which the budget had no capacity.
pub(crate) fn body_read_error(refusal: Refusal) -> Rejected {
    let is_busy = refusal.code == Code::Busy;
    (if is_busy { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::REQUEST_TIMEOUT }, refusal)
}

/// Parses a JSON object as a value. Unknown keys are ignored.
///
/// # Errors
/// The error gives the cause and its position in the input.
pub fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Refusal> {
    // Require an object. From an array, serde would fill the fields by position, and none from an empty one.
    let object: serde_json::Result<Map<String, Value>> = serde_json::from_slice(bytes);
    object
        .and_then(|object| serde_json::from_value(Value::Object(object)))
        .map_err(|e| Refusal::new(Code::Malformed, format!("the body is not as expected: {e}")))
}

/// Returns the status fields of a response: `{"code":0,"msg":"ok"}`, or an error's code and message.
#[must_use]
pub fn status_fields(outcome: Result<(), Refusal>) -> Map<String, Value> {
    let Refusal { code, text } = outcome.err().unwrap_or_else(|| Code::Ok.into());
    Map::from_iter([("code".into(), json!(code as i32)), ("msg".into(), json!(text))])
}

/// Converts a gRPC status to a [`Refusal`].
#[must_use]
pub fn refusal_from_status(status: &tonic::Status) -> Refusal {
    Refusal::new(Code::RpcFailed, status.message())
}

/// Builds the JSON response to a well-formed request.
pub fn ok_response(value: Map<String, Value>) -> Response {
    json_response(StatusCode::OK, &Value::Object(value))
}

/// Builds the JSON response to a malformed or rejected request.
pub fn rejected((status, refusal): Rejected) -> Response {
    json_response(status, &Value::Object(status_fields(Err(refusal))))
}

/// Builds the response to a readiness probe: `ok`, or status 503 with the reason.
pub fn readiness(ready: Result<(), &str>) -> Response {
    match ready {
        Ok(()) => (StatusCode::OK, "ok\n").into_response(),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response(),
    }
}

pub(crate) fn json_response(status: StatusCode, value: &Value) -> Response {
    let mut response = (status, format!("{value}\n")).into_response();
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

async fn not_found(request: Request) -> Response {
    let kind = request.headers().get(CONTENT_TYPE);
    if kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
        let status = tonic::Status::unimplemented("").into_http::<Body>();
        return status.map(|_| Body::empty());
    }
    let text = format!("there is no {}", request.uri().path());
    rejected((StatusCode::NOT_FOUND, Refusal::new(Code::InvalidParameter, text)))
}

fn method_not_allowed(request: &Request) -> Response {
    let text = format!("method {} is not allowed for {}", request.method(), request.uri().path());
    rejected((StatusCode::METHOD_NOT_ALLOWED, Refusal::new(Code::InvalidParameter, text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_starts_with_its_code() {
        let text = |o: Map<String, Value>| Value::Object(o).to_string();
        assert_eq!(text(status_fields(Ok(()))), r#"{"code":0,"msg":"ok"}"#);
        let refused = text(status_fields(Err(Code::NotLeader.into())));
        assert_eq!(refused, r#"{"code":300,"msg":"nameserver is not leader"}"#);
    }

    #[test]
    fn json_error_gives_line_and_column() {
        let deep = "[".repeat(100_000);
        for bad in ["", "{", "[1,", "\u{feff}{}", "{\"a\":}", "nul", deep.as_str()] {
            let refusal = parse::<Value>(bad.as_bytes()).unwrap_err();
            assert_eq!(refusal.code, Code::Malformed);
            assert!(refusal.text.contains("line 1 column"), "{}", refusal.text);
        }
        assert!(parse::<Value>(&[0xff, 0xfe, b'"']).is_err());
    }
}
