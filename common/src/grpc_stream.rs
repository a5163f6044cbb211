//! The framing of a long-lived gRPC stream, in which each message has a buffer of its own.
//!
//! tonic keeps one buffer per direction, which grows to the largest message and never shrinks. The budget cannot count
//! those buffers, so a client could otherwise retain tens of MiB with each idle stream.

use std::convert::Infallible;

use axum::body::{Body, Bytes};
use axum::handler::Handler;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue};
use axum::response::Response;
use axum::routing::post;
use futures::{Stream, StreamExt as _, stream};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use tonic::Status;
use tonic::service::{Routes, RoutesBuilder};

/// The length of the prefix of a message: a flag for compression, and the length of the message.
const PREFIX_BYTES: usize = 5;
/// A longer message is sent apart from its prefix, instead of being copied behind it.
const MAX_COPIED_BYTES: usize = 256 << 10;

/// Makes `handler` serve the method at `path`, instead of the service to which the method belongs.
pub fn add_route<T: 'static>(routes: &mut RoutesBuilder, path: &str, handler: impl Handler<T, ()>) {
    let router = std::mem::take(routes).routes().into_axum_router().route(path, post(handler));
    *routes = RoutesBuilder::from(Routes::from(router));
}

/// The messages of a request.
pub struct IncomingMessages {
    body: Body,
    max_bytes: usize,
    /// Received bytes that are not yet part of a message.
    unread: Bytes,
    /// The received bytes of the current prefix, or of the current message if `length` is set.
    partial: Vec<u8>,
    length: Option<usize>,
}

impl IncomingMessages {
    /// Reads messages of at most `max_bytes` from a body.
    #[must_use]
    pub fn new(body: Body, max_bytes: usize) -> Self {
        Self { body, max_bytes, unread: Bytes::new(), partial: Vec::new(), length: None }
    }

    /// Returns the bytes of the next message, or `None` at the end of the request. If the future is dropped, no bytes
    /// are lost.
    ///
    /// # Errors
    /// Fails if the connection fails, or if a message is compressed, too long or truncated.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(message) = self.take_message()? {
                return Ok(Some(message));
            }

            // An empty slice would keep the connection's buffer allocated.
            self.unread = Bytes::new();
            match self.body.frame().await {
                Some(Ok(frame)) => self.unread = frame.into_data().unwrap_or_default(),
                Some(Err(error)) => return Err(Status::from_error(error.into_inner())),
                None if self.length.is_none() && self.partial.is_empty() => return Ok(None),
                None => return Err(Status::internal("the request ends within a message")),
            }
        }
    }

    fn take_message(&mut self) -> Result<Option<Bytes>, Status> {
        if self.length.is_none() && self.fill_to(PREFIX_BYTES) {
            let length = self.parse_prefix()?;
            self.partial = Vec::with_capacity(length);
            self.length = Some(length);
        }

        let Some(length) = self.length else { return Ok(None) };
        if !self.fill_to(length) {
            return Ok(None);
        }
        self.length = None;
        Ok(Some(std::mem::take(&mut self.partial).into()))
    }

    /// Moves unread bytes to the partial prefix or message. Returns whether that has `length` bytes now.
    fn fill_to(&mut self, length: usize) -> bool {
        let available = (length - self.partial.len()).min(self.unread.len());
        self.partial.extend_from_slice(&self.unread.split_to(available));
        self.partial.len() == length
    }

    fn parse_prefix(&self) -> Result<usize, Status> {
        let [0, a, b, c, d] = self.partial[..] else {
            return Err(Status::unimplemented("compressed messages are not supported"));
        };

        let length = u32::from_be_bytes([a, b, c, d]) as usize;
        if length > self.max_bytes {
            return Err(Status::out_of_range(format!(
                "Error, decoded message length too large: found {length} bytes, the limit is: {} bytes",
                self.max_bytes
            )));
        }
        Ok(length)
    }
}

/// Returns a response that sends these encoded messages. It ends with the first error, or else with the status OK.
pub fn respond(
    messages: impl Stream<Item = Result<Bytes, Status>> + Send + Unpin + 'static,
) -> Response {
    // The state becomes `None` after the trailers, which ends the stream.
    let frames = stream::unfold(Some(messages), async |messages| {
        let mut messages = messages?;
        Some(match messages.next().await {
            Some(Ok(message)) => (data_frames(message), Some(messages)),
            Some(Err(status)) => ([Some(trailers(&status)), None], None),
            None => ([Some(trailers(&Status::ok(""))), None], None),
        })
    });
    let frames = frames.flat_map(|frames| stream::iter(frames.into_iter().flatten()));
    let frames = frames.map(Ok::<_, Infallible>);

    let mut response = Response::new(Body::new(StreamBody::new(frames)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

fn data_frames(message: Bytes) -> [Option<Frame<Bytes>>; 2] {
    let [a, b, c, d] = u32::try_from(message.len()).unwrap_or(u32::MAX).to_be_bytes();
    let prefix = [0, a, b, c, d];
    if message.len() <= MAX_COPIED_BYTES {
        return [Some(Frame::data([&prefix[..], &message].concat().into())), None];
    }
    [Bytes::copy_from_slice(&prefix), message].map(|data| Some(Frame::data(data)))
}

fn trailers(status: &Status) -> Frame<Bytes> {
    let mut headers = HeaderMap::new();
    // The message is percent-encoded, so it is always a valid header.
    let _ = status.add_header(&mut headers);
    Frame::trailers(headers)
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    async fn read_all(bytes: &[u8], chunk_bytes: usize) -> Result<Vec<Bytes>, Code> {
        let chunks: Vec<_> =
            bytes.chunks(chunk_bytes).map(|chunk| Ok::<_, Infallible>(chunk.to_vec())).collect();
        let mut incoming = IncomingMessages::new(Body::from_stream(stream::iter(chunks)), 100);
        let mut messages = Vec::new();
        while let Some(message) = incoming.next().await.map_err(|status| status.code())? {
            messages.push(message);
        }
        Ok(messages)
    }

    #[tokio::test]
    async fn sent_messages_are_received_however_the_stream_is_split() {
        let sent = ["", "one", "", "a longer message"].map(Bytes::from);
        let body = respond(stream::iter(sent.clone().map(Ok))).into_body().collect().await.unwrap();
        assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
        let bytes = body.to_bytes();

        for chunk_bytes in 1..=bytes.len() {
            let received = read_all(&bytes, chunk_bytes).await.unwrap();
            assert_eq!(received, sent, "chunks of {chunk_bytes}");
        }
    }

    #[tokio::test]
    async fn a_long_message_is_sent_without_a_copy() {
        let message = Bytes::from(vec![7; MAX_COPIED_BYTES + 1]);
        let mut body = respond(stream::iter([Ok(message.clone())])).into_body();
        let mut next = async || body.frame().await.unwrap().unwrap().into_data().unwrap();

        assert_eq!(next().await, [0, 0, 4, 0, 1][..]);
        assert_eq!(next().await.as_ptr(), message.as_ptr());
    }

    #[tokio::test]
    async fn a_long_compressed_or_truncated_message_is_an_error() {
        assert_eq!(read_all(&[0, 0, 0, 0, 101], 9).await, Err(Code::OutOfRange));
        assert_eq!(read_all(&[1, 0, 0, 0, 0], 9).await, Err(Code::Unimplemented));
        assert_eq!(read_all(&[0, 0, 0, 0, 2, 7], 9).await, Err(Code::Internal));
        assert_eq!(read_all(&[0, 0], 9).await, Err(Code::Internal));
    }

    #[tokio::test]
    async fn an_error_ends_the_response_with_its_status() {
        let messages = [Err(Status::unavailable("is busy")), Ok(Bytes::from("never sent"))];
        let body = respond(stream::iter(messages)).into_body().collect().await.unwrap();

        let status = Status::from_header_map(body.trailers().unwrap()).unwrap();
        assert_eq!((status.code(), status.message()), (Code::Unavailable, "is busy"));
        assert!(body.to_bytes().is_empty());
    }
}
