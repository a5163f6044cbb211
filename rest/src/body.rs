//! The bodies of requests.

use std::convert::Infallible;
use std::io::Read as _;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::extract::{FromRequest, Request};
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use serde_json::Value;
use stela_client::{Code, Refusal};
use stela_common::guard::{Caller, Origin};
use stela_common::infinite::Infinite;
use tokio::time::{Instant, timeout_at};

use super::Gateway;
use super::reply::{Failure, Result};

/// The longest body, in bytes.
const LONGEST: usize = 16 << 20;
/// The most objects and lists in a body, and the most values and names.
const NESTED: usize = 100_000;
const VALUES: usize = 2_000_000;
/// The size of all bodies together.
pub(crate) const ALL: usize = 64 << 20;
/// The time limit for a body to arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// A body, and who sends it.
pub(crate) struct Sent {
    body: Body,
    by: String,
}

impl From<Body> for Sent {
    fn from(body: Body) -> Self {
        Self { body, by: String::new() }
    }
}

impl<S: Sync> FromRequest<S> for Sent {
    type Rejection = Infallible;

    async fn from_request(request: Request, _: &S) -> std::result::Result<Self, Infallible> {
        let caller = request.extensions().get::<Caller>().map_or("", Caller::name);
        let origin = request.extensions().get::<Origin>().and_then(|o| o.tcp.remote_addr());
        let by =
            format!("{caller} {}", origin.map(|from| from.ip().to_string()).unwrap_or_default());
        Ok(Self { body: request.into_body(), by })
    }
}

/// Reads a body, and calls `with` with it while it counts as being in memory.
pub(crate) async fn read<T>(
    gateway: &Gateway,
    sent: impl Into<Sent>,
    with: impl AsyncFnOnce(Bytes) -> Result<T>,
) -> Result<T> {
    let Sent { mut body, by } = sent.into();
    let refuse = |code, text: String| Err(Failure::before(Refusal::new(code, text)));
    let long = || {
        let most = LONGEST >> 20;
        refuse(Code::TooLarge, format!("the body is longer than {most} MiB: send it in parts"))
    };
    // A body that is announced as too long is refused without reading it.
    if body.size_hint().lower() > LONGEST as u64 {
        return long();
    }
    let (mut room, mut all) = (gateway.room.part_of(by), BytesMut::new());
    let until = Instant::now() + BODY_TIMEOUT;
    // The room for a known length is taken with the first bytes.
    let size = body.size_hint().exact().map(|bytes| usize::try_from(bytes).unwrap_or(LONGEST));
    let mut known = size;
    loop {
        let Ok(frame) = timeout_at(until, body.frame()).await else {
            let text = format!("the body has not arrived within {} s", BODY_TIMEOUT.as_secs());
            return refuse(Code::Malformed, text);
        };
        let data = match frame {
            None => break,
            Some(Ok(frame)) => frame.into_data().unwrap_or_default(),
            // The connection has ended, and nobody reads the answer.
            Some(Err(e)) => return refuse(Code::Malformed, format!("the body was cut off: {e}")),
        };
        if all.len() + data.len() > LONGEST {
            return long();
        }
        let more = if size.is_some() { known.take().unwrap_or(0) } else { data.len() };
        if !matches!(timeout_at(until, room.grow(more)).await, Ok(true)) {
            return refuse(Code::Busy, Code::Busy.text().into());
        }
        all.extend_from_slice(&data);
    }
    with(all.freeze()).await
}

/// Counts the objects and lists, and all values and names, in a text that should be JSON.
fn count(json: &[u8]) -> (usize, usize) {
    let (mut nested, mut all, mut quoted, mut escaped) = (0, 0, false, false);
    for byte in json {
        match byte {
            _ if escaped => escaped = false,
            b'\\' if quoted => escaped = true,
            b'"' => quoted = !quoted,
            b'{' | b'[' if !quoted => (nested, all) = (nested + 1, all + 1),
            b',' | b':' if !quoted => all += 1,
            _ => {}
        }
    }
    (nested, all)
}

/// Parses a body as JSON: one value, or several after each other, as in lines of JSON.
pub(crate) fn values(bytes: &[u8]) -> Result<Vec<Value>> {
    // Small values take many times their length in memory.
    let (nested, all) = count(bytes);
    if nested > NESTED || all > VALUES {
        let text =
            format!("the body has more than {NESTED} rows, or {VALUES} values: send it in parts");
        return Err(Failure::before(Refusal::new(Code::TooLarge, text)));
    }
    // Editors on Windows begin a file with a byte order mark.
    let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes);
    let parse = |bytes: &[u8]| {
        let values = serde_json::Deserializer::from_slice(bytes).into_iter();
        values.collect::<std::result::Result<Vec<Value>, _>>()
    };
    let parsed = parse(bytes).or_else(|e| {
        let mut quoted = Vec::new();
        let read = Infinite::new(bytes).read_to_end(&mut quoted);
        if read.is_ok() && quoted != bytes { parse(&quoted) } else { Err(e) }
    });
    parsed.map_err(|e| {
        let text = format!("the body is not JSON: {e}");
        Failure::before(Refusal::new(Code::Malformed, text))
    })
}

/// Parses a body as one value.
pub(crate) fn value<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let [value] = <[Value; 1]>::try_from(values(bytes)?).map_err(|values| {
        Failure::before(Refusal::new(
            Code::Malformed,
            format!("the body must have one JSON value, and has {}", values.len()),
        ))
    })?;
    serde_json::from_value(value).map_err(|e| {
        Failure::before(Refusal::new(Code::Malformed, format!("the body is not as expected: {e}")))
    })
}
