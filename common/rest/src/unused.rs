//! Extractors that reject the parts of a request that its route has no use for. A caller who sends them expects an
//! effect, such as a narrower deletion, which the request would silently lack.

use axum::body::HttpBody as _;
use axum::extract::{FromRequest, FromRequestParts, Query, Request};
use axum::http::HeaderMap;
use axum::http::header::{IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE};
use axum::http::request::Parts;
use stela_common::budget::{self, Account, BodyError};

use super::reply::{Failure, Result};

/// The bodies that some clients send for "nothing".
const EMPTY_BODIES: [&[u8]; 4] = [b"", b"{}", b"null", b"\"\""];
/// A longer body is not one of those, even with white space.
const MAX_EMPTY_BODY_BYTES: usize = 64;

/// Proves that a request has no body.
pub(crate) struct NoBody;

impl<S: Sync> FromRequest<S> for NoBody {
    type Rejection = Failure;

    async fn from_request(request: Request, _: &S) -> Result<Self> {
        let method = request.method().clone();
        let account = request.extensions().get::<Account>().cloned().unwrap_or_default();
        let body = request.into_body();
        if body.is_end_stream() {
            return Ok(Self);
        }

        match budget::collect(body, MAX_EMPTY_BODY_BYTES, &account, 1, |_| 0).await {
            Ok(bytes) if EMPTY_BODIES.contains(&bytes.trim_ascii()) => Ok(Self),
            Err(BodyError::Failed(refusal)) => Err(refusal.into()),
            Ok(_) | Err(BodyError::TooLong) => Err(Failure::invalid(format!(
                "this {method} request must have no body: put its parameters into the URL, as curl -G does"
            ))),
        }
    }
}

/// Proves that a write has no HTTP precondition.
pub(crate) struct NoPrecondition;

impl NoPrecondition {
    fn check(headers: &HeaderMap) -> Result<Self> {
        let preconditions = [IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE];
        match preconditions.iter().find(|name| headers.contains_key(*name)) {
            None => Ok(Self),
            Some(name) => Err(Failure::invalid(format!(
                "the header {name} is not supported: use if_absent, or PUT with the expected row"
            ))),
        }
    }
}

impl<S: Sync> FromRequestParts<S> for NoPrecondition {
    type Rejection = Failure;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self> {
        Self::check(&head.headers)
    }
}

/// Proves that a write has neither parameters in its URL nor a precondition.
pub(crate) struct NoParameters;

impl<S: Sync> FromRequestParts<S> for NoParameters {
    type Rejection = Failure;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self> {
        NoPrecondition::check(&head.headers)?;
        let Query(pairs) = Query::<Vec<(String, String)>>::try_from_uri(&head.uri)
            .map_err(|error| Failure::invalid(error.body_text()))?;

        // Scripts add `pretty` out of habit, and it cannot affect any data.
        match pairs.iter().find(|(name, _)| name != "pretty") {
            None => Ok(Self),
            Some((name, _)) => Err(Failure::invalid(format!(
                "no parameter '{name}': {} {} takes none, as /openapi.json describes",
                head.method,
                head.uri.path()
            ))),
        }
    }
}
