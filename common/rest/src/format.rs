//! The format of a response with rows: JSON, or CSV if the request asks for it.

use std::convert::Infallible;

use axum::extract::FromRequestParts;
use axum::http::header::ACCEPT;
use axum::http::request::Parts;

/// The format that a request has asked for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Format {
    #[default]
    Json,
    Csv,
}

/// Selects CSV if it is the first type in the header `Accept`.
impl<S: Sync> FromRequestParts<S> for Format {
    type Rejection = Infallible;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let header = head.headers.get(ACCEPT).and_then(|types| types.to_str().ok());
        let first_type = header.and_then(|types| types.split([',', ';']).next());
        let is_csv = first_type.is_some_and(|kind| kind.trim().eq_ignore_ascii_case("text/csv"));
        Ok(if is_csv { Self::Csv } else { Self::Json })
    }
}
