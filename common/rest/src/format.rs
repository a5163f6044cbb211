//! The format of a response with rows: JSON, or CSV if the request asks for it.

use std::convert::Infallible;

use axum::extract::FromRequestParts;
use axum::http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use serde::Serialize;

use super::{csv, reply};

/// The header of a CSV response that has the token of the next page.
const NEXT_PAGE_HEADER: &str = "stela-next-page";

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
        let first = head
            .headers
            .get(ACCEPT)
            .and_then(|types| types.to_str().ok()?.split([',', ';']).next());
        Ok(if first.is_some_and(|kind| kind.trim().eq_ignore_ascii_case("text/csv")) {
            Self::Csv
        } else {
            Self::Json
        })
    }
}

impl Format {
    /// Returns a response with rows that have these fields, and the token of the next page.
    pub(crate) fn respond<'a, R: Serialize>(
        self,
        fields: impl Iterator<Item = &'a str>,
        rows: impl IntoIterator<Item = R>,
        next: Option<String>,
    ) -> Response {
        #[derive(Serialize)]
        struct Rows<R> {
            rows: Vec<R>,
            #[serde(skip_serializing_if = "Option::is_none")]
            next: Option<String>,
        }
        if self == Self::Json {
            return reply::ok(Rows { rows: rows.into_iter().collect(), next });
        }
        let headers = [(CONTENT_TYPE, "text/csv; charset=utf-8"), (CACHE_CONTROL, "no-store")];
        (
            headers,
            next.map(|token| [(NEXT_PAGE_HEADER, token)]),
            csv::write(fields, rows.into_iter()),
        )
            .into_response()
    }
}
