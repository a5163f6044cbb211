//! Streams new rows as server-sent events. The id of an event is the token to resume from. Browsers automatically send
//! the last id when they reconnect (`Last-Event-ID`).
//!
//! A watch keeps a request open on each partition, whose reply arrives whether or not the client reads. To bound
//! memory, the watch is closed when the client or the budget stalls it, or when it has more memory than it still needs.
//! It is then reopened from its token.
//!
//! The *overdraft* is memory beyond the budget. Only one HTTP request has it at a time, so a watch must not keep it.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::http::HeaderMap;
use axum::response::IntoResponse as _;
use axum::response::sse::{Event, KeepAlive, Sse};
use futures::StreamExt as _;
use serde_json::json;
use stela_client::metering::Pacer;
use stela_client::{Refusal, TableHandle, Watch, WatchToken};
use stela_common::budget::{Account, Charge};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use super::json::OutputRow;
use super::memory::{CallerAccount, RequestMemory};
use super::reply::{Result, status};
use super::rows::RowParams;
use super::threads::Lane;
use super::unused::NoBody;
use super::{Gateway, TablePath};

/// The maximum number of events queued for a slow client.
const QUEUED_EVENTS: usize = 64;
/// After this time without a row, the token is sent if it has moved past rows that the filter skipped. Otherwise a
/// quiet watch would fall out of the log, and could not resume.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// A watch gives up the overdraft after this many intervals without a row. Fetching the largest entry takes fewer.
const MAX_IDLE_OVERDRAWN_INTERVALS: u32 = 10;
/// A watch continues only while its user could buffer this many more bytes.
const MIN_CAPACITY_BYTES: usize = 512 << 10;
/// The watch counts as stalled if the event queue stays full for this long.
const SEND_TIMEOUT: Duration = Duration::from_millis(100);

/// `GET .../watch`: streams new rows. `?key=..` or the columns of an index restrict the stream to these keys. `after`
/// is the token of an earlier event.
pub(super) async fn watch(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<TablePath>,
    Query(pairs): Query<Vec<(String, String)>>,
    headers: HeaderMap,
    CallerAccount(account): CallerAccount,
    _: NoBody,
) -> Result {
    let start = |table| start_stream(gateway.clone(), table, &pairs, &headers, account.clone());
    gateway.regular.with_table(&name, start).await
}

async fn start_stream(
    gateway: Arc<Gateway>,
    table: Arc<TableHandle>,
    pairs: &[(String, String)],
    headers: &HeaderMap,
    account: Account,
) -> Result {
    let mut params =
        RowParams::parse(&table, pairs, &["key", "index", "after", "numbers", "where"])?;
    if let Some(last) = headers.get("last-event-id") {
        params.after = Some(String::from_utf8_lossy(last.as_bytes()).into_owned());
    }
    let after = params.after.as_deref().map(str::parse::<WatchToken>).transpose()?;

    // The feed runs until the client drops the response.
    let (events, queued) = mpsc::channel(QUEUED_EVENTS);
    let (opened_tx, opened_rx) = oneshot::channel();
    tokio::spawn(async move {
        let feed = Arc::new(Feed { table, params, account, events });
        tokio::select! {
            () = feed.events.closed() => {}
            _ = feed.run(&gateway, after, opened_tx) => {}
        }
    });

    // Report an invalid request as an HTTP error, before the stream starts.
    if let Ok(Err(refusal)) = opened_rx.await {
        return Err(refusal.into());
    }

    let events = ReceiverStream::new(queued).map(|(event, _)| Ok::<_, Infallible>(event));
    // By default, nginx holds events back until they fill its buffer.
    let unbuffered = [("x-accel-buffering", "no")];
    Ok((unbuffered, Sse::new(events).keep_alive(KeepAlive::default())).into_response())
}

/// Produces the events of one response. Its functions return `None` when the response has ended.
struct Feed {
    table: Arc<TableHandle>,
    params: RowParams,
    account: Account,
    events: mpsc::Sender<(Event, Charge)>,
}

impl Feed {
    /// Reports on `opened_tx` whether the watch can be opened, and then sends its events, reopening it as needed.
    async fn run(
        self: &Arc<Self>,
        gateway: &Gateway,
        after: Option<WatchToken>,
        opened_tx: oneshot::Sender<std::result::Result<(), Refusal>>,
    ) -> Option<()> {
        let feed = self.clone();
        let first_token = async move { Ok(feed.open(after).await?.token().clone()) };
        let memory = RequestMemory::new(self.account.clone());
        let opened = gateway.run_metered(Lane::Regular, memory, first_token).await;
        let mut token = match opened {
            Ok(Ok(token)) => token,
            Ok(Err(refusal)) | Err(refusal) => return opened_tx.send(Err(refusal)).ok(),
        };
        opened_tx.send(Ok(())).ok()?;

        // Send an id without data, so that a client that disconnects before the first row resumes from here.
        self.events.send(self.position(&token)).await.ok()?;

        loop {
            let memory = RequestMemory::new(self.account.clone());
            let part = self.clone().run_part(token, memory.clone());
            let outcome = gateway.run_metered(Lane::Regular, memory, part).await;
            let Ok(Some(resume_token)) = outcome else { return None };
            token = resume_token;

            // The watch is reopened when the client has read everything, and the budget has capacity.
            drop(self.events.reserve_many(QUEUED_EVENTS).await.ok()?);
            while self.account.reserve(MIN_CAPACITY_BYTES).await.is_err() {}
        }
    }

    /// Opens the watch after `token`, and forwards its rows until it must be closed. Returns the token to resume from.
    async fn run_part(
        self: Arc<Self>,
        token: WatchToken,
        memory: Arc<RequestMemory>,
    ) -> Option<WatchToken> {
        match self.open(Some(token)).await {
            Ok(watch) => self.forward(watch, &memory).await,
            Err(refusal) => {
                self.events.send(self.error(&refusal)).await.ok()?;
                None
            }
        }
    }

    async fn open(
        &self,
        after: Option<WatchToken>,
    ) -> std::result::Result<Watch<'_, OutputRow>, Refusal> {
        let mut watch = self.table.watch::<OutputRow>();
        for key in &self.params.keys {
            watch = watch.key(key);
        }
        for condition in &self.params.query.conditions {
            watch = watch.filter(condition);
        }
        if let Some(index) = &self.params.index {
            watch = watch.index(index);
        }
        if let Some(after) = after {
            watch = watch.after(after);
        }
        watch.await
    }

    /// Forwards the rows of a watch until it must be closed, and returns the token after the last event sent.
    async fn forward(
        &self,
        mut watch: Watch<'_, OutputRow>,
        memory: &RequestMemory,
    ) -> Option<WatchToken> {
        let mut sent_token = Arc::new(watch.token().clone());
        let mut has_sent = false;
        let mut overdrawn_intervals = 0;
        let mut pacer = Pacer::default();
        loop {
            // Every reopening sends at least one event, so that the watch makes progress.
            let is_drained = watch.buffered_bytes() == 0;
            let blocks_others = !self.account.has_capacity(MIN_CAPACITY_BYTES)
                || (is_drained && memory.is_overdrawn());
            if has_sent && blocks_others {
                return Some(Arc::unwrap_or_clone(sent_token));
            }

            pacer.tick().await;
            let next = timeout(PROGRESS_INTERVAL, watch.next()).await;
            let (event, token) = match next {
                Ok(Some(Ok(new))) => {
                    let data = serde_json::to_string(&self.params.format_row(&self.table, new.row))
                        .unwrap_or_default();
                    let id = new.token.to_string();
                    let charge = self.charge(id.len() + data.len());
                    ((Event::default().id(id).data(data), charge), new.token)
                }
                Ok(Some(Err(refusal))) => (self.error(&refusal), Arc::new(watch.token().clone())),
                Ok(None) => return None,
                // A watch that has become idle gives back the memory of its largest replies, and the overdraft.
                Err(_) if *watch.token() == *sent_token => {
                    overdrawn_intervals += u32::from(memory.is_overdrawn());
                    if (has_sent && memory.is_large())
                        || overdrawn_intervals > MAX_IDLE_OVERDRAWN_INTERVALS
                    {
                        return Some(Arc::unwrap_or_clone(sent_token));
                    }
                    continue;
                }
                // No row has arrived in time, but the token has moved, so the client gets the new position.
                Err(_) => (self.position(watch.token()), Arc::new(watch.token().clone())),
            };

            // If the client stalls, the event is dropped, and the watch resumes after the last one that was sent.
            match timeout(SEND_TIMEOUT, self.events.send(event)).await {
                Ok(queued) => queued.ok()?,
                Err(_) => return Some(Arc::unwrap_or_clone(sent_token)),
            }
            sent_token = token;
            has_sent = true;
        }
    }

    fn charge(&self, bytes: usize) -> Charge {
        self.account.charge(bytes).in_transfer(true)
    }

    /// Returns an event without data, which only tells the client where to resume.
    fn position(&self, token: &WatchToken) -> (Event, Charge) {
        let id = token.to_string();
        let charge = self.charge(id.len());
        (Event::default().id(id), charge)
    }

    fn error(&self, Refusal { code, text }: &Refusal) -> (Event, Charge) {
        let error = json!({ "code": *code as i32, "msg": text, "status": status(*code).as_u16() });
        (Event::default().event("error").data(error.to_string()), self.charge(text.len()))
    }
}
