//! The bodies of requests.

use std::convert::Infallible;
use std::io::Read as _;

use axum::body::Body;
use axum::extract::{FromRequest, Request};
use bytes::Bytes;
use serde_json::Value;
use stela_client::{Code, Refusal};
use stela_common::budget::{self, Account, BodyError};
use stela_common::infinite::Infinite;

use super::reply::{Failure, Result};

/// The longest body, in bytes.
const LONGEST: usize = 16 << 20;
/// The most objects and lists in a body, and the most values and names.
const NESTED: usize = 100_000;
const VALUES: usize = 2_000_000;
/// A body is in memory as text, as values, and as encoded rows.
const COPIES: usize = 3;
/// The memory that a parsed value takes besides its text.
const VALUE_BYTES: usize = 48;

/// A body, and the account of its sender.
pub(crate) struct Sent {
    body: Body,
    account: Account,
}

impl From<Body> for Sent {
    fn from(body: Body) -> Self {
        Self { body, account: Account::default() }
    }
}

impl<S: Sync> FromRequest<S> for Sent {
    type Rejection = Infallible;

    async fn from_request(request: Request, _: &S) -> std::result::Result<Self, Infallible> {
        let account = request.extensions().get().cloned().unwrap_or_default();
        Ok(Self { body: request.into_body(), account })
    }
}

/// Reads a body, and calls `with` while the body and its values are charged.
pub(crate) async fn read<T>(
    sent: impl Into<Sent>,
    with: impl AsyncFnOnce(Bytes) -> Result<T>,
) -> Result<T> {
    let Sent { body, account } = sent.into();
    let values = |bytes: &[u8]| count(bytes).1.min(VALUES) * VALUE_BYTES;
    let bytes =
        budget::collect(body, LONGEST, &account, COPIES, values).await.map_err(|error| {
            Failure::before(match error {
                BodyError::TooLong => Refusal::new(
                    Code::TooLarge,
                    format!("the body is longer than {} MiB: send it in parts", LONGEST >> 20),
                ),
                BodyError::Failed(refusal) => refusal,
            })
        })?;

    with(bytes.clone()).await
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
