//! The answers that clients have asked for and not taken yet.
//!
//! An answer stays in memory until its client has taken it. Clients with many reads use sessions, which have limits of
//! their own. This is about single calls for rows, of gRPC and HTTP.
//!
//! **Invariants**
//! * A connection has at most [`OF_ONE`] such answers, and the server [`OF_ALL`]. Further calls wait.
//! * If there is no place left, the connection is closed that has taken nothing for longest, so that nobody can keep
//!   others waiting.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::response::Response;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::clock::Millis;

/// The most answers that a connection has not taken.
const OF_ONE: usize = 16;
/// The most that all of them have not taken.
const OF_ALL: usize = 128;
/// A connection that has taken nothing for this long may be closed, ms.
const IDLE: u64 = 1_000;
/// How long a call waits for a place.
const PLACE_TIMEOUT: Duration = Duration::from_secs(20);
const AGAIN: Duration = Duration::from_millis(100);

/// One connection, as far as its answers are concerned.
#[derive(Debug)]
pub struct Taker {
    places: Arc<Semaphore>,
    /// When it took a part of an answer last, or asked while it had none, ms.
    took: AtomicU64,
    closed: AtomicBool,
    /// Nobody has said who it is, or had to.
    strange: AtomicBool,
    waker: AtomicWaker,
}

impl Default for Taker {
    fn default() -> Self {
        Self {
            places: Arc::new(Semaphore::new(OF_ONE)),
            took: AtomicU64::new(0),
            closed: AtomicBool::new(false),
            strange: AtomicBool::new(true),
            waker: AtomicWaker::new(),
        }
    }
}

impl Taker {
    fn takes(&self) {
        self.took.store(Millis::now().0, Ordering::Relaxed);
    }

    /// Its sender may ask for more than whether the server is there.
    pub(crate) fn is_welcome(&self) {
        self.strange.store(false, Ordering::Relaxed);
    }

    pub(super) fn is_strange(&self) -> bool {
        self.strange.load(Ordering::Relaxed)
    }

    /// Ends the connection.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// Whether the connection has to end. Otherwise the task is woken when it has to.
    pub(super) fn is_closed(&self, cx: &Context<'_>) -> bool {
        self.waker.register(cx.waker());
        self.closed.load(Ordering::Acquire)
    }
}

/// What an answer is about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum About {
    /// Rows.
    Rows,
    /// Whether the server is there. Strangers may ask that.
    Health,
}

/// The answers of a server.
#[derive(Debug)]
pub struct Answers {
    rows: Arc<Semaphore>,
    health: Arc<Semaphore>,
    takers: Mutex<Vec<Weak<Taker>>>,
    patience: Duration,
}

impl Default for Answers {
    fn default() -> Self {
        let places = || Arc::new(Semaphore::new(OF_ALL));
        Self { rows: places(), health: places(), takers: Mutex::default(), patience: PLACE_TIMEOUT }
    }
}

/// The place of an answer.
#[derive(Debug)]
pub struct Place {
    taker: Arc<Taker>,
    _own: OwnedSemaphorePermit,
    _all: OwnedSemaphorePermit,
}

impl Answers {
    /// A new connection.
    pub(super) fn connected(&self) -> Arc<Taker> {
        let taker = Arc::new(Taker::default());
        let mut takers = self.takers.lock();
        if takers.len() == takers.capacity() {
            takers.retain(|taker| taker.strong_count() > 0);
        }
        takers.push(Arc::downgrade(&taker));
        taker
    }

    #[cfg(test)]
    pub(crate) fn are_all_free(&self) -> bool {
        self.rows.available_permits() == OF_ALL
    }

    /// Waits for a place for an answer. `None`: there was none for long.
    pub async fn place(&self, taker: &Arc<Taker>, about: About) -> Option<Place> {
        let places = match about {
            About::Rows => &self.rows,
            About::Health => &self.health,
        };
        if taker.places.available_permits() == OF_ONE {
            taker.takes();
        }
        let own = match taker.places.clone().try_acquire_owned() {
            Ok(own) => own,
            Err(_) => {
                timeout(self.patience, taker.places.clone().acquire_owned()).await.ok()?.ok()?
            }
        };
        let all = match places.clone().try_acquire_owned() {
            Ok(all) => all,
            Err(_) => timeout(self.patience, self.make_room(places)).await.ok()??,
        };
        Some(Place { taker: taker.clone(), _own: own, _all: all })
    }

    async fn make_room(&self, places: &Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
        loop {
            if let Ok(all) = timeout(AGAIN, places.clone().acquire_owned()).await {
                return all.ok();
            }
            let now = Millis::now().0;
            let idle = |taker: &Arc<Taker>| {
                taker.places.available_permits() < OF_ONE
                    && !taker.closed.load(Ordering::Relaxed)
                    && now.saturating_sub(taker.took.load(Ordering::Relaxed)) > IDLE
            };
            let takers = self.takers.lock();
            let worst = takers
                .iter()
                .filter_map(Weak::upgrade)
                .filter(idle)
                .min_by_key(|taker| taker.took.load(Ordering::Relaxed));
            if let Some(worst) = worst {
                tracing::warn!("a connection is closed that does not take its answers");
                worst.close();
            }
        }
    }
}

impl Place {
    /// Keeps the place until the client has taken the answer.
    pub fn keep(self, response: Response) -> Response {
        response.map(|body| Body::new(Kept { body, place: self }))
    }
}

struct Kept {
    body: Body,
    place: Place,
}

impl http_body::Body for Kept {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        // The library asks for more when the client has taken what there was.
        this.place.taker.takes();
        Pin::new(&mut this.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> http_body::SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_connection_that_takes_nothing_gives_way() {
        let patience = Duration::from_millis(500);
        let answers = Answers { patience, ..Answers::default() };
        let mut kept = Vec::new();
        let mut idle = Vec::new();
        for _ in 0..OF_ALL / OF_ONE {
            let taker = answers.connected();
            for _ in 0..OF_ONE {
                kept.push((taker.clone(), answers.place(&taker, About::Rows).await.unwrap()));
            }
            idle.push(taker);
        }
        // It asks for more than its share: nobody else is harmed.
        assert!(answers.place(&idle[0], About::Rows).await.is_none());
        idle[1].took.store(1, Ordering::Relaxed);
        let good = answers.connected();
        let place = answers.place(&good, About::Rows);
        let close = async {
            while !idle[1].closed.load(Ordering::Acquire) {
                tokio::time::sleep(AGAIN).await;
            }
            kept.retain(|(taker, _)| !taker.closed.load(Ordering::Acquire));
        };
        let (place, ()) = tokio::join!(place, close);
        let response = place.unwrap().keep(Response::new(Body::from("row")));
        assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "row");
    }
}
