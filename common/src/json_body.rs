//! Reads JSON requests and builds JSON responses, for the [`guard`](crate::guard) and for the handlers behind it.
//!
//! **Invariants**
//! * Untrusted input can neither cause a panic nor use many resources: a body is limited in size and transfer time, and
//!   JSON is limited in depth.
//! * A well-formed request gets status 200 whatever its outcome, which is given by the code in the body. Any other
//!   status means that nothing was done, and a body of the same form gives the cause.

use axum::extract::Request;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse as _, Response};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::budget::{self, Account, BodyError};
use crate::code::{Code, Refusal};

/// The maximum size of a request body.
pub(crate) const MAX_BODY_BYTES: usize = 1 << 20;
/// Parsed JSON takes up to this many times the length of its text.
const PARSED_COPIES: usize = 80;

/// An HTTP error: its status, and the error for its body.
pub type Rejected = (StatusCode, Refusal);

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

pub(crate) fn json_response(status: StatusCode, value: &Value) -> Response {
    let mut response = (status, format!("{value}\n")).into_response();
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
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
