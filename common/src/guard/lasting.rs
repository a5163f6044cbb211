//! Streaming responses, such as an HTTP watch, that end when the caller loses permission.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes};
use axum::response::Response;
use futures::future::BoxFuture;

/// Ends the response body when `revoked` completes.
pub(super) fn until(
    response: Response,
    revoked: impl Future<Output = ()> + Send + 'static,
) -> Response {
    response.map(|body| Body::new(Lasting { body, over: Some(Box::pin(revoked)) }))
}

struct Lasting {
    body: Body,
    /// `None` once the permission has been revoked.
    over: Option<BoxFuture<'static, ()>>,
}

impl http_body::Body for Lasting {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        if this.over.as_mut().is_none_or(|over| over.as_mut().poll(cx).is_ready()) {
            this.over = None;
            this.body = Body::empty();
            return Poll::Ready(None);
        }
        Pin::new(&mut this.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.over.is_none() || self.body.is_end_stream()
    }

    fn size_hint(&self) -> http_body::SizeHint {
        self.body.size_hint()
    }
}
