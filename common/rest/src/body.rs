//! Reads and parses request bodies within size limits.

use std::convert::Infallible;
use std::io::Read as _;

use axum::body::Body;
use axum::extract::{FromRequest, Request};
use axum::http::header::CONTENT_ENCODING;
use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use serde_json::Value;
use stela_client::{Code, Refusal, metering};
use stela_common::budget::{self, Account, BodyError};
use stela_common::infinite::NonFiniteQuoter;

use super::reply::{Failure, Result};
use super::threads::Disconnected;

const MAX_BODY_BYTES: usize = 16 << 20;
/// Limits on the number of objects and arrays in a body, and on its total number of values and keys.
const MAX_CONTAINERS: usize = 100_000;
const MAX_VALUES: usize = 2_000_000;
/// A body is held in memory three times: as text, as parsed values, and as encoded rows.
const IN_MEMORY_COPIES: usize = 3;
/// The memory overhead of a parsed value, in addition to its text.
const VALUE_BYTES: usize = 48;
/// The further overhead of an object or an array, which usually becomes a row.
const CONTAINER_BYTES: usize = 128;

/// A request body and the memory account of its sender.
pub(crate) struct RequestBody {
    body: Body,
    account: Account,
    /// The header `Content-Encoding`, in lower case, or an empty string.
    encoding: String,
    disconnected: Disconnected,
}

impl From<Body> for RequestBody {
    fn from(body: Body) -> Self {
        let disconnected = Disconnected::default();
        Self { body, account: Account::default(), encoding: String::new(), disconnected }
    }
}

impl<S: Sync> FromRequest<S> for RequestBody {
    type Rejection = Infallible;

    async fn from_request(request: Request, _: &S) -> std::result::Result<Self, Infallible> {
        let account = request.extensions().get::<Account>().cloned().unwrap_or_default();
        // The path names the table, so the bodies for different tables take turns.
        let account = account.in_lane(request.uri().path());

        let encoding = request
            .headers()
            .get(CONTENT_ENCODING)
            .map(|name| String::from_utf8_lossy(name.as_bytes()));
        let encoding = encoding.unwrap_or_default().trim().to_ascii_lowercase();
        let disconnected = request.extensions().get().cloned().unwrap_or_default();
        Ok(Self { body: request.into_body(), account, encoding, disconnected })
    }
}

/// Reads a body and calls `handle` with it. The body and its parsed values stay charged to the sender until `handle`
/// returns.
pub(crate) async fn read<T>(
    request: impl Into<RequestBody>,
    handle: impl AsyncFnOnce(Bytes) -> Result<T>,
) -> Result<T> {
    read_charged(request.into(), json_overhead, handle).await
}

/// Returns the memory that the parsed values of a JSON body take in addition to their text.
fn json_overhead(json: &[u8]) -> usize {
    let (containers, values) = count_elements(json);
    containers.min(MAX_CONTAINERS) * CONTAINER_BYTES + values.min(MAX_VALUES) * VALUE_BYTES
}

/// Like [`read`], for any format. `overhead` returns the memory that handling a body needs in addition to its copies.
pub(crate) async fn read_charged<T>(
    RequestBody { body, account, encoding, disconnected }: RequestBody,
    overhead: fn(&[u8]) -> usize,
    handle: impl AsyncFnOnce(Bytes) -> Result<T>,
) -> Result<T> {
    let is_gzip = ["gzip", "x-gzip"].contains(&encoding.as_str());
    // Released versions ignored this header, so other values are rejected only if they name a compression.
    if ["br", "compress", "deflate", "snappy", "zstd"].contains(&encoding.as_str()) {
        let text = format!("the content encoding {encoding} is not supported: use gzip, or none");
        return Err(Failure::nothing_stored(Refusal::new(Code::Malformed, text)));
    }

    let prepay = |bytes: &[u8]| prepay_handling(bytes, is_gzip, overhead);
    let collecting = budget::collect(body, MAX_BODY_BYTES, &account, IN_MEMORY_COPIES, prepay);

    // A request whose caller has disconnected is not handled, even if its body has arrived.
    let collected = match disconnected.0.run_until_cancelled(collecting).await {
        Some(collected) if !disconnected.0.is_cancelled() => collected,
        _ => {
            let refusal = Refusal::new(Code::RpcFailed, "the caller has disconnected");
            return Err(Failure::nothing_stored(refusal));
        }
    };

    let charged = collected.map_err(rejection)?;
    let bytes = if is_gzip { expand(&charged).map_err(rejection)?.into() } else { charged.clone() };
    handle(bytes).await
}

/// Credits the request's meter with the memory that handling a body needs, so that the rows of an ordinary write need
/// not wait for memory a second time. Returns the bytes to charge in addition to the copies of the body.
fn prepay_handling(body: &[u8], is_gzip: bool, overhead: fn(&[u8]) -> usize) -> usize {
    let extra_bytes = if is_gzip {
        // The expanded body is dropped while the request waits for its reservation. Errors are reported afterwards.
        expand(body).map_or(0, |expanded| expanded.len() * IN_MEMORY_COPIES + overhead(&expanded))
    } else {
        overhead(body)
    };

    metering::add_prepaid_bytes(extra_bytes + body.len() * (IN_MEMORY_COPIES - 1));
    extra_bytes
}

fn rejection(error: BodyError) -> Failure {
    Failure::nothing_stored(match error {
        BodyError::TooLong => Refusal::new(
            Code::TooLarge,
            format!("the body is longer than {} MiB: send it in parts", MAX_BODY_BYTES >> 20),
        ),
        BodyError::Failed(refusal) => refusal,
    })
}

/// Decompresses a body, and stops as soon as it exceeds the size limit.
fn expand(gzip: &[u8]) -> std::result::Result<Vec<u8>, BodyError> {
    let mut expanded = Vec::new();
    // InfluxDB's client declares gzip even for a request without a body.
    if gzip.is_empty() {
        return Ok(expanded);
    }
    match MultiGzDecoder::new(gzip).take(MAX_BODY_BYTES as u64 + 1).read_to_end(&mut expanded) {
        Ok(..=MAX_BODY_BYTES) => Ok(expanded),
        Ok(_) => Err(BodyError::TooLong),
        Err(error) => Err(BodyError::Failed(Refusal::new(
            Code::Malformed,
            format!("the body is not valid gzip: {error}"),
        ))),
    }
}

/// Returns the number of objects and arrays, and the total number of values and keys, without parsing the JSON.
fn count_elements(json: &[u8]) -> (usize, usize) {
    let mut containers = 0;
    let mut values = 0;
    let mut quoted = false;
    let mut escaped = false;

    for byte in json {
        match byte {
            _ if escaped => escaped = false,
            b'\\' if quoted => escaped = true,
            b'"' => quoted = !quoted,
            b'{' | b'[' if !quoted => {
                containers += 1;
                values += 1;
            }
            b',' | b':' if !quoted => values += 1,
            _ => {}
        }
    }
    (containers, values)
}

/// Parses a body as a sequence of JSON values, such as JSON Lines or a single value.
pub(crate) fn parse_values(bytes: &[u8]) -> Result<Vec<Value>> {
    // Small values take many times their length in memory.
    let (containers, values) = count_elements(bytes);
    if containers > MAX_CONTAINERS || values > MAX_VALUES {
        let text = format!(
            "the body has more than {MAX_CONTAINERS} rows, or {MAX_VALUES} values: send it in parts"
        );
        return Err(Failure::nothing_stored(Refusal::new(Code::TooLarge, text)));
    }

    // Editors on Windows begin a file with a byte order mark.
    let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes);
    let parse = |bytes: &[u8]| {
        let values = serde_json::Deserializer::from_slice(bytes).into_iter();
        values.collect::<std::result::Result<Vec<Value>, _>>()
    };

    // Bare non-finite numbers are not JSON, so a second attempt puts them in quotes.
    let parsed = parse(bytes).or_else(|e| {
        let mut quoted = Vec::new();
        let read = NonFiniteQuoter::new(bytes).read_to_end(&mut quoted);
        if read.is_ok() && quoted != bytes { parse(&quoted) } else { Err(e) }
    });
    parsed.map_err(|e| {
        let text = format!("the body is not JSON: {e}");
        Failure::nothing_stored(Refusal::new(Code::Malformed, text))
    })
}

/// Parses a body as exactly one JSON value.
pub(crate) fn parse_value<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let [value] = <[Value; 1]>::try_from(parse_values(bytes)?).map_err(|values| {
        Failure::nothing_stored(Refusal::new(
            Code::Malformed,
            format!("the body must contain exactly one JSON value, found {}", values.len()),
        ))
    })?;

    serde_json::from_value(value).map_err(|e| {
        Failure::nothing_stored(Refusal::new(
            Code::Malformed,
            format!("the body is not as expected: {e}"),
        ))
    })
}
