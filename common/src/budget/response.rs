//! Charges the frames of a response until they have been written to the socket.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use axum::body::{Body, Bytes};
use http_body::{Body as _, Frame, SizeHint};

use super::Account;

/// Enough polls for a complete response, which has at most a data frame and a trailers frame before its end.
const EAGER_POLLS: usize = 3;

type Next = Option<Result<Frame<Bytes>, axum::Error>>;

/// Wraps a response body so that its frames are charged. Ready frames are charged immediately, because HTTP/2 does not
/// poll a body while the client's flow-control window is closed.
pub(crate) fn charge_frames(body: Body, account: Account) -> Body {
    let mut charged = Charged { ready: VecDeque::new(), rest: Some(body), account };
    for _ in 0..EAGER_POLLS {
        match charged.poll_rest(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Some(frame)) => charged.ready.push_back(frame),
            _ => break,
        }
    }
    Body::new(charged)
}

struct Charged {
    ready: VecDeque<Result<Frame<Bytes>, axum::Error>>,
    /// `None` once the body has ended.
    rest: Option<Body>,
    account: Account,
}

impl Charged {
    fn poll_rest(&mut self, cx: &mut Context<'_>) -> Poll<Next> {
        let Some(rest) = &mut self.rest else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(&mut *rest).poll_frame(cx));
        let has_ended = !matches!(frame, Some(Ok(_))) || rest.is_end_stream();
        if has_ended {
            self.rest = None;
        }

        let charge = |data: Bytes| self.account.charge(data.len()).in_transfer(true).attach(data);
        Poll::Ready(frame.map(|frame| Ok(frame?.map_data(charge))))
    }
}

impl http_body::Body for Charged {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Next> {
        match self.ready.pop_front() {
            Some(frame) => Poll::Ready(Some(frame)),
            None => self.poll_rest(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.ready.is_empty() && self.rest.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        let ready = self.ready.iter().flatten().filter_map(Frame::data_ref);
        let ready: u64 = ready.map(|data| data.len() as u64).sum();
        let rest = self.rest.as_ref().map_or(Some(0), |rest| rest.size_hint().exact());

        // A length would make a gRPC response end without its trailers.
        let has_trailers = self.ready.iter().flatten().any(Frame::is_trailers);
        match rest {
            Some(rest) if !has_trailers => SizeHint::with_exact(ready + rest),
            _ => SizeHint::default(),
        }
    }
}
