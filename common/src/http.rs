//! Routes the HTTP requests of nameservers and tablets, on the gRPC port and behind the [`Guard`].
//!
//! OpenMLDB's tools post JSON to the same port that its servers advertise for everything else. The first bytes of a
//! connection determine the protocol, and the path determines the service, so HTTP and gRPC share one router.
//!
//! **Invariant**: a call to an unknown gRPC method gets a gRPC error.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, Request};
use axum::handler::Handler;
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderName};
use axum::http::{HeaderValue, Method, StatusCode};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, on};
use tonic::codegen::Service;
use tonic::service::{Routes, RoutesBuilder};
use tower_http::cors::{AllowOrigin, CorsLayer};

use crate::code::{Code, Refusal};
use crate::guard::{self, Guard, Route};
pub use crate::json_body::{
    Rejected, ok_response, parse, read, refusal_from_status, rejected, status_fields,
};
use crate::logging;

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

/// Merges `api` with the gRPC routes, adds a fallback for all other paths, and puts every request behind `guard`.
pub fn attach(routes: &mut RoutesBuilder, api: ApiRouter, guard: Arc<Guard>) {
    let grpc = std::mem::take(routes).routes().into_axum_router();
    // A router has only one fallback, so `api` must have the default one.
    let router = grpc
        .merge(api.merge(log_routes()).into_axum())
        // axum's extractors would read a body without the budget, so they reject every body.
        .layer(DefaultBodyLimit::max(0))
        .fallback(not_found)
        .method_not_allowed_fallback(async |request: Request| method_not_allowed(&request))
        .layer(from_fn_with_state(guard.clone(), guard::check));

    // CORS is the outer layer, because a browser's preflight request carries no credentials.
    let router = match guard.browsers.allowed_origins() {
        [] => router,
        origins => router.layer(cors_layer(origins)),
    };
    *routes = RoutesBuilder::from(Routes::from(router));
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

/// Returns a random identifier of this process, by which a health check can tell that a server has restarted. The
/// process ID does not show that, because it is always 1 in a container.
#[must_use]
pub fn run_id() -> &'static str {
    static RUN_ID: LazyLock<String> = LazyLock::new(|| format!("{:016x}", rand::random::<u64>()));
    &RUN_ID
}

/// Builds the response to a readiness probe: `ok`, or status 503 with the reason.
pub fn readiness(ready: Result<(), &str>) -> Response {
    match ready {
        Ok(()) => (StatusCode::OK, "ok\n").into_response(),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response(),
    }
}

async fn not_found(request: Request) -> Response {
    let content_type = request.headers().get(CONTENT_TYPE);
    if content_type
        .is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/grpc"))
    {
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
