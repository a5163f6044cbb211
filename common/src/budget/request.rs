//! Charges the bodies of requests. A body is reserved as a whole before it is read, so half-read bodies never wait for
//! each other. Of a user's large bodies without a declared length, only one at a time may wait for more memory.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::{BodyExt as _, StreamBody};
use parking_lot::Mutex;
use stela_client::metering::Pacer;
use tokio::time::{Instant, timeout_at};

use super::decoded_size::{DecodedSize, layout_of_request};
use super::{Account, Charge, Reservation, SMALL_BYTES, Stage};
use crate::activity::Activity;
use crate::bulk_threads::{self, BulkWork};
use crate::code::{Code, Refusal};

/// A body times out if no byte arrives for this long, or if it falls this far behind the minimum rate.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
const MIN_BYTES_PER_SECOND: u64 = 4096;
/// The length of the prefix of a gRPC message: a flag, and the length of the message.
const GRPC_PREFIX_BYTES: usize = 5;
/// The services reject a longer message by its prefix, so nothing is reserved for it.
const MAX_MESSAGE_BYTES: usize = 32 << 20;
/// A shorter message is decoded in at most a few MiB, so its memory is not estimated.
const MIN_ESTIMATED_MESSAGE_BYTES: usize = 16 << 10;
/// The limit on the memory of a decoded message. The largest permitted put of empty rows needs 205 MiB.
const MAX_DECODED_BYTES: usize = 208 << 20;
/// A message is handled on the bulk threads if it is longer than this, or if it needs more memory than this when it is
/// decoded. Clients aim at frames of 1 MiB.
const MAX_SMALL_MESSAGE_BYTES: usize = 2 << 20;
const MAX_SMALL_DECODED_BYTES: usize = 16 << 20;
/// Messages are measured in slices of this size, each of which takes at most a millisecond.
const MEASURED_SLICE_BYTES: usize = 32 << 10;

/// An error while reading a request body.
#[derive(Debug)]
pub enum BodyError {
    /// The body exceeds the size limit.
    TooLong,
    /// The body timed out, its connection closed, or the budget had no capacity.
    Failed(Refusal),
}

const NOT_ARRIVED: &str = "the body has not arrived";
const CUT_OFF: &str = "the body was truncated";

/// Returns whether [`collect`] has failed because of the connection, so that a retry may succeed.
#[must_use]
pub fn is_incomplete_body(error: &Refusal) -> bool {
    error.text.starts_with(NOT_ARRIVED) || error.text.starts_with(CUT_OFF)
}

/// Reads a body of at most `limit` bytes. Until the result is dropped, the account is charged `copies` times its
/// length, to cover the body and the data derived from it, plus the bytes that `extra` computes for the complete body.
///
/// # Errors
/// See [`BodyError`]. A body whose declared length is over the limit is rejected without reading it.
pub async fn collect(
    mut body: Body,
    limit: usize,
    account: &Account,
    copies: usize,
    extra: impl FnOnce(&[u8]) -> usize,
) -> Result<Bytes, BodyError> {
    let declared = usize::try_from(body.size_hint().lower()).ok().filter(|length| *length <= limit);
    let declared = declared.ok_or(BodyError::TooLong)?;
    let mut charge =
        account.reserve(declared * copies).await.map_err(BodyError::Failed)?.in_transfer(true);
    let mut has_passed_large_queue = charge.bytes() > SMALL_BYTES;

    let mut deadline = Instant::now() + BODY_TIMEOUT;
    let mut buffer = Vec::with_capacity(declared);
    while let Some(data) = next_data(&mut body, deadline).await? {
        let length = buffer.len() + data.len();
        if length > limit {
            return Err(BodyError::TooLong);
        }

        // The length was not declared, so the reservation doubles. A small body gives up its charge while it waits. It
        // becomes large once there is room for the longest permitted body, and keeps its charge from then on.
        if length * copies > charge.bytes() {
            let doubled = (2 * length).min(limit) * copies;
            let wait_started = Instant::now();
            let grown = if has_passed_large_queue {
                account.grow_with_priority(charge.in_transfer(false), doubled).await
            } else {
                drop(charge);
                has_passed_large_queue = doubled > SMALL_BYTES;
                account.reserve(if has_passed_large_queue { limit * copies } else { doubled }).await
            };
            charge = grown.map_err(BodyError::Failed)?.in_transfer(true);
            charge.resize(doubled);

            // The wait for memory does not count against the sender.
            deadline += wait_started.elapsed();
        }

        // Each byte extends the deadline by the time that it would take at the minimum rate.
        let extension = Duration::from_millis(data.len() as u64 * 1000 / MIN_BYTES_PER_SECOND);
        deadline = (deadline + extension).min(Instant::now() + BODY_TIMEOUT);
        buffer.extend_from_slice(&data);
    }

    let mut charge = charge.in_transfer(false);
    let total = buffer.len() * copies + extra(&buffer);
    if total > charge.bytes() && !account.has_capacity(total - charge.bytes()) {
        // Nothing is charged during the wait, so bodies never wait for each other. A large body must not return to the
        // end of the queue, because all queued bodies would then be read, and wait in memory without a charge.
        let reserved = if has_passed_large_queue {
            account.reserve_with_priority(charge, total).await
        } else {
            drop(charge);
            account.reserve(total).await
        };
        charge = reserved.map_err(BodyError::Failed)?;
    }
    charge.resize(total);
    Ok(charge.attach(buffer.into()))
}

/// Returns the data of the next frame, which is empty for trailers, or `None` at the end of the body.
async fn next_data(body: &mut Body, deadline: Instant) -> Result<Option<Bytes>, BodyError> {
    let text = match timeout_at(deadline, body.frame()).await {
        Ok(None) => return Ok(None),
        Ok(Some(Ok(frame))) => return Ok(Some(frame.into_data().unwrap_or_default())),
        Ok(Some(Err(error))) => format!("{CUT_OFF}: {error}"),
        Err(_) => {
            format!("{NOT_ARRIVED}: it made too little progress for {} s", BODY_TIMEOUT.as_secs())
        }
    };
    Err(BodyError::Failed(Refusal::new(Code::Malformed, text)))
}

/// Finds the messages in a gRPC stream, and estimates the memory in which the large ones are decoded.
#[derive(Default)]
struct Framing {
    /// The layout of the messages, if it is known.
    layout: Option<usize>,
    prefix: Vec<u8>,
    /// The bytes of the current message that have yet to arrive.
    missing: usize,
    /// The estimate for the current message, if it is large.
    decoded: Option<DecodedSize>,
}

/// The memory that a part of a gRPC stream needs.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct Needed {
    /// The total length of the messages that start in it.
    started: usize,
    /// The further memory in which the messages that end in it are decoded.
    decoded: usize,
}

impl Framing {
    /// Consumes the next bytes of the stream, and returns the memory that they need.
    fn advance(&mut self, mut data: &[u8]) -> Needed {
        let mut needed = Needed::default();
        loop {
            let (contents, rest) = data.split_at(self.missing.min(data.len()));
            self.missing -= contents.len();
            if let Some(decoded) = &mut self.decoded {
                decoded.feed(contents);
            }
            if self.missing == 0
                && let Some(decoded) = self.decoded.take()
            {
                needed.decoded = needed.decoded.saturating_add(decoded.bytes());
            }

            // The prefix of the next message may be split across frames.
            let (prefix, rest) =
                rest.split_at((GRPC_PREFIX_BYTES - self.prefix.len()).min(rest.len()));
            self.prefix.extend_from_slice(prefix);
            let [_, a, b, c, d] = self.prefix[..] else { return needed };
            self.prefix.clear();
            self.missing = u32::from_be_bytes([a, b, c, d]) as usize;
            data = rest;

            if self.missing <= MAX_MESSAGE_BYTES {
                needed.started += self.missing;
                let is_large = self.missing >= MIN_ESTIMATED_MESSAGE_BYTES;
                self.decoded = if is_large { self.layout.map(DecodedSize::new) } else { None };
            }
        }
    }
}

/// The state of a gRPC request whose messages are charged.
struct ChargedMessages {
    body: Body,
    framing: Framing,
    /// The charge for the encoded bytes of the current message.
    encoded: Charge,
    /// The memory in which the last complete message is decoded.
    decoded: Option<Reservation>,
    /// Present while the current message is large.
    bulk_work: Option<BulkWork>,
    /// Takes over the memory of a unary call's complete message. It is `None` for a stream.
    holder: Option<Arc<Mutex<RequestMemory>>>,
}

/// The memory that a unary call holds until it returns.
#[derive(Debug)]
pub(crate) struct RequestMemory {
    charge: Charge,
    decoded: Option<Reservation>,
}

impl From<Charge> for RequestMemory {
    fn from(charge: Charge) -> Self {
        Self { charge, decoded: None }
    }
}

impl ChargedMessages {
    async fn next_frame(&mut self) -> Option<Result<Frame<Bytes>, axum::Error>> {
        // The service asks for more, so it has finished with the last complete message.
        self.decoded = None;
        if self.framing.missing == 0 {
            self.encoded.resize(0);
            self.bulk_work = None;
        }

        let frame = self.body.frame().await?;
        let data = frame.as_ref().ok().and_then(Frame::data_ref);
        let needed = self.measure(data.map_or(&[], |data| &data[..])).await;
        if let Err(status) = self.reserve(needed).await {
            return Some(Err(axum::Error::new(status)));
        }

        // A unary call keeps the memory of its complete message until it returns.
        if let Some(holder) = &self.holder
            && self.framing.missing == 0
        {
            if let Some(bulk_work) = self.bulk_work.take() {
                bulk_work.keep();
            }
            let mut memory = holder.lock();
            let total = memory.charge.bytes() + self.encoded.bytes();
            memory.charge.resize(total);
            memory.decoded = self.decoded.take().or(memory.decoded.take());
            self.encoded.resize(0);
        }
        Some(frame)
    }

    /// Returns the memory that the next bytes of the stream need. Moves to the bulk threads as soon as that proves
    /// large.
    async fn measure(&mut self, data: &[u8]) -> Needed {
        let mut total = Needed::default();
        let mut pacer = Pacer::default();
        for (number, slice) in data.chunks(MEASURED_SLICE_BYTES).enumerate() {
            if number > 0 {
                pacer.tick().await;
            }
            let needed = self.framing.advance(slice);
            total.started += needed.started;
            total.decoded = total.decoded.saturating_add(needed.decoded);

            let unfinished = self.framing.decoded.as_ref().map_or(0, DecodedSize::bytes);
            let is_large = needed.started > MAX_SMALL_MESSAGE_BYTES
                || needed.decoded.max(unfinished) > MAX_SMALL_DECODED_BYTES;
            if is_large && self.bulk_work.is_none() {
                self.bulk_work = Some(bulk_threads::enter().await);
            }
        }
        total
    }

    async fn reserve(&mut self, needed: Needed) -> Result<(), tonic::Status> {
        let account = self.encoded.account().clone();
        let unavailable = |busy: Refusal| tonic::Status::unavailable(busy.text);

        if needed.started > 0 {
            // The previous message is complete, and must not count against the next one.
            self.encoded.resize(0);
            self.encoded = account.reserve(needed.started).await.map_err(unavailable)?;
        }
        let is_arriving = self.framing.missing > 0;
        self.encoded =
            std::mem::replace(&mut self.encoded, account.charge(0)).in_transfer(is_arriving);

        if needed.decoded > MAX_DECODED_BYTES {
            return Err(tonic::Status::out_of_range(format!(
                "the message has so many elements that it needs more than {} MiB of memory: send it in parts",
                MAX_DECODED_BYTES >> 20
            )));
        }
        if needed.decoded > 0 {
            let reservation = self.decoded.insert(account.reservation(Stage::Decoding));
            reservation.grow_to(needed.decoded).await.map_err(unavailable)?;
        }
        Ok(())
    }
}

/// Delays each message of a gRPC request to `path` until the account has capacity for its bytes, and its last bytes
/// until there is memory to decode it. The memory of a complete message moves to `holder` if there is one. Otherwise it
/// is released when the service polls for the next message.
pub(crate) fn charge_messages(
    body: Body,
    path: &str,
    account: &Account,
    holder: Option<Arc<Mutex<RequestMemory>>>,
) -> Body {
    let framing = Framing { layout: layout_of_request(path), ..Framing::default() };
    let encoded = account.charge(0);
    let state = ChargedMessages { body, framing, encoded, decoded: None, bulk_work: None, holder };
    let next = |mut state: ChargedMessages| async move { Some((state.next_frame().await?, state)) };
    Body::new(StreamBody::new(futures::stream::unfold(state, next)))
}

/// Makes the connection linger if the body is dropped before its end, so that the client can read the early response.
pub(crate) fn watch_for_abandonment(body: Body, connection: Arc<Activity>) -> Body {
    if body.is_end_stream() {
        body
    } else {
        Body::new(Watched { body, connection: Some(connection) })
    }
}

struct Watched {
    body: Body,
    /// `None` once the body has ended.
    connection: Option<Arc<Activity>>,
}

impl http_body::Body for Watched {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if frame.is_none() {
            self.connection = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        if let Some(connection) = &self.connection {
            connection.linger();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_found_however_the_stream_is_split() {
        let lengths = [0, 3, 300, 0, 7];
        let message = |length: &u32| {
            [&[0][..], &length.to_be_bytes(), &vec![0xff; *length as usize]].concat()
        };
        let stream: Vec<u8> = lengths.iter().flat_map(message).collect();
        for size in 1..=stream.len() {
            let mut framing = Framing::default();
            let started: usize =
                stream.chunks(size).map(|chunk| framing.advance(chunk).started).sum();
            assert_eq!((started, framing.missing), (310, 0), "chunks of {size}");
        }
    }
}
