//! Charges the bodies of requests. A body is reserved as a whole before it is read, so half-read bodies never wait for each
//! other.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::{BodyExt as _, StreamBody};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::{Account, Charge, SMALL_BYTES};
use crate::code::{Code, Refusal};
use crate::listen::Activity;

/// A body times out if no byte arrives for this long, or if it falls this far behind the minimum rate.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
const MIN_BYTES_PER_SECOND: u64 = 4096;
/// The length of the prefix of a gRPC message: a flag, and the length of the message.
const GRPC_PREFIX_BYTES: usize = 5;
/// The services reject a longer message by its prefix, so nothing is reserved for it.
const MAX_MESSAGE_BYTES: usize = 32 << 20;

/// An error while reading a request body.
#[derive(Debug)]
pub enum BodyError {
    /// The body exceeds the size limit.
    TooLong,
    /// The body timed out, its connection closed, or the budget had no capacity.
    Failed(Refusal),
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
    let failed = |text: String| BodyError::Failed(Refusal::new(Code::Malformed, text));
    let declared = usize::try_from(body.size_hint().lower()).ok().filter(|length| *length <= limit);
    let declared = declared.ok_or(BodyError::TooLong)?;
    let mut charge =
        account.reserve(declared * copies).await.map_err(BodyError::Failed)?.in_transfer(true);
    let mut deadline = Instant::now() + BODY_TIMEOUT;
    let mut all = Vec::with_capacity(declared);
    loop {
        let timed_out = |_| {
            failed(format!(
                "the body has not arrived: it made too little progress for {} s",
                BODY_TIMEOUT.as_secs()
            ))
        };
        let Some(frame) = timeout_at(deadline, body.frame()).await.map_err(timed_out)? else {
            break;
        };
        let data = frame
            .map_err(|e| failed(format!("the body was cut off: {e}")))?
            .into_data()
            .unwrap_or_default();
        let length = all.len() + data.len();
        if length > limit {
            return Err(BodyError::TooLong);
        }
        // The length was not declared. Double the reservation while there is capacity, and otherwise wait for a
        // reservation of the full limit.
        let doubled = (2 * length).min(limit) * copies;
        if length * copies > charge.bytes() && account.has_capacity(doubled) {
            charge.resize(doubled);
        } else if length * copies > charge.bytes() {
            let wanted = if length * copies <= SMALL_BYTES { SMALL_BYTES } else { limit * copies };
            charge.resize(0);
            charge = account.reserve(wanted).await.map_err(BodyError::Failed)?.in_transfer(true);
            deadline = Instant::now() + BODY_TIMEOUT;
        }
        let earned = Duration::from_millis(data.len() as u64 * 1000 / MIN_BYTES_PER_SECOND);
        deadline = (deadline + earned).min(Instant::now() + BODY_TIMEOUT);
        all.extend_from_slice(&data);
    }
    let (mut charge, total) = (charge.in_transfer(false), all.len() * copies + extra(&all));
    if total > charge.bytes() && !account.has_capacity(total - charge.bytes()) {
        // Nothing is held during the wait, so bodies never wait for each other.
        charge.resize(0);
        charge = account.reserve(total).await.map_err(BodyError::Failed)?;
    }
    charge.resize(total);
    Ok(charge.attach(all.into()))
}

/// Finds the starts of the messages in a gRPC stream.
#[derive(Default)]
struct Framing {
    prefix: Vec<u8>,
    /// The bytes of the current message that have yet to arrive.
    missing: usize,
}

impl Framing {
    /// Returns the total length of the messages that start in this part of the stream.
    fn advance(&mut self, mut data: &[u8]) -> usize {
        let mut started = 0;
        loop {
            let skipped = self.missing.min(data.len());
            (self.missing, data) = (self.missing - skipped, &data[skipped..]);
            let (prefix, rest) =
                data.split_at((GRPC_PREFIX_BYTES - self.prefix.len()).min(data.len()));
            self.prefix.extend_from_slice(prefix);
            let [_, a, b, c, d] = self.prefix[..] else { return started };
            self.prefix.clear();
            (self.missing, data) = (u32::from_be_bytes([a, b, c, d]) as usize, rest);
            started += if self.missing <= MAX_MESSAGE_BYTES { self.missing } else { 0 };
        }
    }
}

/// Delays each message of a gRPC request until the account has capacity for it. The charge of a complete message moves
/// to `holder` if there is one. Otherwise it is released when the service polls for the next message.
pub(crate) fn charge_messages(
    body: Body,
    account: Account,
    holder: Option<Arc<Mutex<Charge>>>,
) -> Body {
    let state = (body, Framing::default(), account.charge(0), holder);
    let frames =
        futures::stream::unfold(state, |(mut body, mut framing, mut charge, holder)| async move {
            if framing.missing == 0 {
                charge.resize(0);
            }
            let mut frame = body.frame().await?;
            let data = frame.as_ref().ok().and_then(Frame::data_ref);
            let started = data.map_or(0, |data| framing.advance(data));
            if started > 0 {
                // The previous message is complete, and must not count against the next one.
                charge.resize(0);
                match charge.account().reserve(started).await {
                    Ok(reserved) => charge = reserved,
                    Err(busy) => {
                        frame = Err(axum::Error::new(tonic::Status::unavailable(busy.text)))
                    }
                }
            }
            charge = charge.in_transfer(framing.missing > 0);
            if let Some(holder) = holder.as_ref().filter(|_| framing.missing == 0) {
                let mut held = holder.lock();
                let total = held.bytes() + charge.bytes();
                held.resize(total);
                charge.resize(0);
            }
            Some((frame, (body, framing, charge, holder)))
        });
    Body::new(StreamBody::new(frames))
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
        self.connection.take_if(|_| frame.is_none());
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
        self.connection.iter().for_each(|connection| connection.linger());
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
            let started: usize = stream.chunks(size).map(|chunk| framing.advance(chunk)).sum();
            assert_eq!((started, framing.missing), (310, 0), "chunks of {size}");
        }
    }
}
