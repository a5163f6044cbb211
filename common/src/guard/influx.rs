//! The conventions of InfluxDB's write APIs that authorization needs: where a request names its database and its user,
//! and the form of an error.

use std::collections::HashMap;

use axum::extract::Query;
use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderValue, StatusCode, Uri, request};
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use super::Route;
use crate::json_body::json_response;

/// The message for a request without credentials.
pub(super) const LOGIN_HINT: &str = "log in: use basic authentication, the parameters u and p, or the header 'Authorization: Token TOKEN'";

/// A version of InfluxDB's HTTP API.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InfluxApi {
    /// `/write` and `/query`
    V1,
    /// `/api/v2/write`
    V2,
}

/// Returns a parameter of the query string. Of several with one name, the last counts.
#[must_use]
pub fn parameter(uri: &Uri, name: &str) -> Option<String> {
    Query::<HashMap<String, String>>::try_from_uri(uri).ok()?.0.remove(name)
}

impl InfluxApi {
    /// Returns the API to which a path belongs.
    #[must_use]
    pub fn of(path: &str) -> Option<Self> {
        let routes = [
            (Route::InfluxWrite, Self::V1),
            (Route::InfluxQuery, Self::V1),
            (Route::InfluxWriteV2, Self::V2),
        ];
        routes.into_iter().find(|(route, _)| route.path() == path).map(|(_, api)| api)
    }

    /// Returns the database of a write, or an empty string. A bucket may end with a retention policy, as in `db/rp`.
    #[must_use]
    pub fn database(self, uri: &Uri) -> String {
        let name =
            parameter(uri, if self == Self::V1 { "db" } else { "bucket" }).unwrap_or_default();
        name.split('/').next().unwrap_or_default().to_owned()
    }

    /// Returns the retention policy that a write names, or an empty string.
    #[must_use]
    pub fn retention_policy(self, uri: &Uri) -> String {
        let name =
            parameter(uri, if self == Self::V1 { "db" } else { "bucket" }).unwrap_or_default();
        let suffix = name.split_once('/').map(|(_, policy)| policy.to_owned());
        suffix.or_else(|| parameter(uri, "rp")).unwrap_or_default()
    }

    /// Converts InfluxDB's forms of credentials to a standard `Authorization` header: `Token TOKEN`,
    /// `Token USER:PASSWORD`, and the parameters `u` and `p`.
    pub(super) fn normalize_credentials(head: &mut request::Parts) {
        let basic = |pair: &str| format!("Basic {}", STANDARD.encode(pair));
        let from_token_scheme = |header: &HeaderValue| {
            let (scheme, token) = str::from_utf8(header.as_bytes()).ok()?.split_once(' ')?;
            if !scheme.eq_ignore_ascii_case("token") {
                return None;
            }
            Some(if token.contains(':') { basic(token) } else { format!("Bearer {token}") })
        };

        let standard = match head.headers.get(AUTHORIZATION) {
            Some(header) => from_token_scheme(header),
            None => parameter(&head.uri, "u")
                .zip(parameter(&head.uri, "p"))
                .map(|(user, password)| basic(&format!("{user}:{password}"))),
        };
        if let Some(header) = standard.and_then(|text| HeaderValue::try_from(text).ok()) {
            head.headers.insert(AUTHORIZATION, header);
        }
    }

    /// Returns an error as this API's clients expect it.
    #[must_use]
    pub fn error(self, status: StatusCode, message: &str) -> Response {
        let code = match status.as_u16() {
            401 => "unauthorized",
            403 => "forbidden",
            404 => "not found",
            413 => "request too large",
            429 => "too many requests",
            500.. => "unavailable",
            _ => "invalid",
        };

        let body = if self == Self::V1 {
            json!({"error": message})
        } else {
            json!({"code": code, "message": message})
        };
        json_response(status, &body)
    }
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    #[test]
    fn credentials_become_a_standard_header() {
        for (query, header, expected) in [
            ("", Some("Token abc"), Some("Bearer abc")),
            ("", Some("token a:b"), Some("Basic YTpi")),
            ("u=a&p=%62", None, Some("Basic YTpi")),
            ("u=c&p=d", Some("Basic YTpi"), Some("Basic YTpi")),
            ("u=a", None, None),
        ] {
            let request = header
                .into_iter()
                .fold(Request::post(format!("/write?{query}")), |builder, value| {
                    builder.header(AUTHORIZATION, value)
                });
            let (mut head, ()) = request.body(()).unwrap().into_parts();

            InfluxApi::normalize_credentials(&mut head);
            assert_eq!(
                head.headers.get(AUTHORIZATION).map(|header| header.to_str().unwrap()),
                expected
            );
        }
    }
}
