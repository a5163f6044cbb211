//! New rows as server-sent events. The id of an event is the token to go on from; browsers send the last one by
//! themselves after a cut connection (`Last-Event-ID`).

use std::convert::Infallible;
use std::sync::Arc;

use axum::extract::{Path, Query, State};
use axum::http::HeaderMap;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use serde_json::json;
use stela_client::{Refusal, TableHandle, WatchToken};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;

use super::json::ReadRow;
use super::reply::{Result, status};
use super::rows::Asked;
use super::{Gateway, Name};

/// How many events wait for a slow client, and how large they are together, in KiB. A larger one waits alone.
const WAITING: usize = 64;
const WAITING_KIB: usize = 1024;

/// An event, with its room.
type Waiting = (Event, Option<OwnedSemaphorePermit>);

/// Where events are sent to.
struct Events {
    sender: mpsc::Sender<Waiting>,
    room: Arc<Semaphore>,
}

impl Events {
    /// Sends an event with so many bytes. Returns whether anybody waits for it.
    async fn send(&self, event: Event, bytes: usize) -> bool {
        let kib = u32::try_from((bytes >> 10).min(WAITING_KIB)).unwrap_or(u32::MAX);
        let room = self.room.clone().acquire_many_owned(kib).await;
        self.sender.send((event, room.ok())).await.is_ok()
    }
}

/// `GET .../watch`: with `?key=..` or the columns of an index, only rows of these keys. `after` is the token of an
/// earlier event.
pub(super) async fn watch(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<Name>,
    Query(words): Query<Vec<(String, String)>>,
    headers: HeaderMap,
) -> Result {
    let (words, headers) = (&words, &headers);
    gateway.on(&name, |table| async move { begin(table, words, headers).await }).await
}

async fn begin(table: Arc<TableHandle>, words: &[(String, String)], headers: &HeaderMap) -> Result {
    let mut asked = Asked::parse(&table, words, &["key", "index", "after", "numbers", "where"])?;
    if let Some(last) = headers.get("last-event-id") {
        asked.after = Some(String::from_utf8_lossy(last.as_bytes()).into_owned());
    }
    let after = asked.after.as_deref().map(str::parse::<WatchToken>).transpose()?;
    let (sender, waiting) = mpsc::channel(WAITING);
    let events = Events { sender, room: Arc::new(Semaphore::new(WAITING_KIB)) };
    let (began, begins) = tokio::sync::oneshot::channel();
    tokio::spawn(async move {
        tokio::select! {
            () = events.sender.closed() => {}
            () = send(&table, asked, after, began, &events) => {}
        }
    });
    // What is wrong with the request is said before the stream begins.
    if let Ok(Err(refusal)) = begins.await {
        return Err(refusal.into());
    }
    Ok(stream(ReceiverStream::new(waiting)))
}

fn stream(events: ReceiverStream<Waiting>) -> Response {
    let taken = events.map(|(event, _)| Ok::<_, Infallible>(event));
    Sse::new(taken).keep_alive(KeepAlive::default()).into_response()
}

async fn send(
    table: &TableHandle,
    asked: Asked,
    after: Option<WatchToken>,
    began: tokio::sync::oneshot::Sender<std::result::Result<(), Refusal>>,
    events: &Events,
) {
    let mut watch = table.watch::<ReadRow>();
    for key in &asked.keys {
        watch = watch.key(key);
    }
    for condition in &asked.question.conditions {
        watch = watch.filter(condition);
    }
    if let Some(index) = &asked.index {
        watch = watch.index(index);
    }
    if let Some(after) = after {
        watch = watch.after(after);
    }
    let mut watch = match watch.await {
        Ok(watch) => watch,
        // If nobody waits for it, the client is gone.
        Err(refusal) => return drop(began.send(Err(refusal))),
    };
    // An id without data: a client that is cut off before the first row goes on from here.
    let first = Event::default().id(watch.token().to_string());
    if began.send(Ok(())).is_err() || !events.send(first, 0).await {
        return;
    }
    while let Some(next) = watch.next().await {
        let (event, bytes) = match next {
            Ok(new) => {
                let row = asked.shown(table, new.row);
                let data = serde_json::to_string(&row).unwrap_or_default();
                let bytes = data.len();
                (Event::default().id(new.token.to_string()).data(data), bytes)
            }
            Err(Refusal { code, text }) => {
                let status = status(code).as_u16();
                let error = json!({ "code": code as i32, "msg": text, "status": status });
                (Event::default().event("error").data(error.to_string()), 0)
            }
        };
        if !events.send(event, bytes).await {
            return;
        }
    }
}
