//! Builds responses: `{"code": .., "msg": ..}` plus the requested data. Code 0 means success, and any other is a Stela
//! error code.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::{Map, Value, json};
use stela_client::{Code, Refusal, WriteError, retry_after};

/// An error, and whether the failed request stored anything.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Failure {
    pub(crate) refusal: Refusal,
    /// The outcome of the write, or `None` if the request was not a write.
    pub(crate) stored: Option<Stored>,
}

/// The outcome of a failed write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stored {
    Nothing,
    Unknown,
}

pub(crate) type Result<T = Response> = std::result::Result<T, Failure>;

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Self { refusal, stored: None }
    }
}

impl From<WriteError> for Failure {
    fn from(e: WriteError) -> Self {
        let stored = match &e {
            WriteError::Refused(_) => Stored::Nothing,
            WriteError::Unknown(_) => Stored::Unknown,
        };
        Self { refusal: e.refusal(), stored: Some(stored) }
    }
}

impl Failure {
    /// Creates the failure of a write that was rejected before anything was stored.
    pub(crate) fn nothing_stored(refusal: Refusal) -> Self {
        Self { refusal, stored: Some(Stored::Nothing) }
    }

    /// Marks this as the failure of a write. If it has no outcome yet, nothing was stored.
    pub(crate) fn for_write(self) -> Self {
        Self { stored: self.stored.or(Some(Stored::Nothing)), ..self }
    }

    /// Returns whether the request had no effect and may have failed because the cached schema is stale.
    pub(crate) fn may_be_stale_schema(&self) -> bool {
        let codes =
            [Code::TableNotFound, Code::IndexNotFound, Code::InvalidParameter, Code::PutFailed];
        codes.contains(&self.refusal.code) && self.stored != Some(Stored::Unknown)
    }

    pub(crate) fn invalid(text: impl Into<String>) -> Self {
        Refusal::new(Code::InvalidParameter, text).into()
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let Refusal { code, text } = &self.refusal;
        let mut body =
            Map::from_iter([("code".into(), json!(*code as i32)), ("msg".into(), json!(text))]);
        match self.stored {
            None => {}
            Some(Stored::Nothing) => _ = body.insert("stored".into(), json!(0)),
            Some(Stored::Unknown) => _ = body.insert("stored".into(), Value::Null),
        }
        with_retry_after(response(status(*code), &body), &self.refusal)
    }
}

/// Adds the header `Retry-After`, in whole seconds, if the error states a delay.
pub(crate) fn with_retry_after(mut response: Response, error: &Refusal) -> Response {
    if let Some(delay) = retry_after(error) {
        let seconds = delay.as_secs() + u64::from(delay.subsec_nanos() > 0);
        response.headers_mut().insert(header::RETRY_AFTER, seconds.into());
    }
    response
}

/// Returns the HTTP status for an error code.
pub(crate) fn status(code: Code) -> StatusCode {
    match code {
        Code::TableNotFound | Code::DatabaseNotFound | Code::IndexNotFound | Code::KeyNotFound => {
            StatusCode::NOT_FOUND
        }
        Code::TableExists | Code::DatabaseExists | Code::DatabaseNotEmpty => StatusCode::CONFLICT,
        Code::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        Code::IdempotencyKeyReused => StatusCode::UNPROCESSABLE_ENTITY,
        Code::HistoryGone => StatusCode::GONE,
        Code::UnknownOutcome | Code::SetFailed | Code::WriteDataFailed => {
            StatusCode::GATEWAY_TIMEOUT
        }
        Code::DiskFull | Code::MemoryFull | Code::QuotaExceeded => StatusCode::INSUFFICIENT_STORAGE,
        Code::Standby => StatusCode::MISDIRECTED_REQUEST,
        Code::RateLimited => StatusCode::TOO_MANY_REQUESTS,
        Code::RpcFailed
        | Code::Busy
        | Code::NotServing
        | Code::NotLeader
        | Code::TableIsFollower
        | Code::TableLoading
        | Code::StaleEpoch
        | Code::LeaseExpired
        | Code::NotEnoughInSync
        | Code::Quarantined
        | Code::Behind
        | Code::PartitionSplit
        | Code::IndexFilling
        | Code::LevelTooLow => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::BAD_REQUEST,
    }
}

/// Returns a success response that includes the fields of `rest`.
pub(crate) fn ok(rest: impl Serialize) -> Response {
    #[derive(Serialize)]
    struct SuccessBody<T> {
        code: i32,
        msg: &'static str,
        #[serde(flatten)]
        rest: T,
    }

    match serde_json::to_string(&SuccessBody { code: 0, msg: "ok", rest }) {
        Ok(mut body) => {
            body.push('\n');
            // The budget is charged by length, so release the spare capacity.
            body.shrink_to_fit();
            json_response(StatusCode::OK, body)
        }
        Err(e) => {
            Failure::invalid(format!("cannot serialize the response as JSON: {e}")).into_response()
        }
    }
}

pub(crate) fn response(status: StatusCode, body: &Map<String, Value>) -> Response {
    json_response(status, format!("{}\n", Value::Object(body.clone())))
}

pub(crate) fn json_response(status: StatusCode, body: impl IntoResponse) -> Response {
    let mut response = (status, body).into_response();
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
