//! Streaming responses, such as an HTTP watch, that end when the caller loses permission.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes};
use axum::response::Response;
use futures::future::BoxFuture;

/// Ends the response body when `revoked` completes.
pub(super) fn end_on_revocation(
    response: Response,
    revoked: impl Future<Output = ()> + Send + 'static,
) -> Response {
    response.map(|body| Body::new(RevocableBody { body, revoked: Some(Box::pin(revoked)) }))
}

struct RevocableBody {
    body: Body,
    /// `None` once the permission has been revoked.
    revoked: Option<BoxFuture<'static, ()>>,
}

impl http_body::Body for RevocableBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        if this.revoked.as_mut().is_none_or(|revocation| revocation.as_mut().poll(cx).is_ready()) {
            this.revoked = None;
            this.body = Body::empty();
            return Poll::Ready(None);
        }
        Pin::new(&mut this.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.revoked.is_none() || self.body.is_end_stream()
    }

    fn size_hint(&self) -> http_body::SizeHint {
        self.body.size_hint()
    }
}
