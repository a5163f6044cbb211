//! Receives the logs of partitions from their leaders, as a replica does.
//!
//! **Invariants**
//! * Entries are acknowledged after [`Sink::store`] has stored them, never before.
//! * Each entry is stored once, in log order, without gaps. Entries that are already stored are skipped, and those that
//!   would leave a gap are rejected.
//! * Calls for one partition are serialized. Calls for different partitions run concurrently.
//! * A leader with a lower term than one seen before is rejected, unless it has just added the receiver, because a
//!   restarted leader has a lower term.
//! * Whenever a leader resends the last stored entry, the sink sees it and can reject a log that differs there.
//!
//! A leader retries rejected entries every second, indefinitely.

use std::collections::HashMap;
use std::fmt;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tokio::net::TcpListener;

use super::call_queue::{CallQueues, QueueTicket};
use super::fetch::SnapshotFetcher;
use super::messages::{
    APPEND_ENTRIES, AppendEntries, AppendEntriesResponse, CHECK_FILE, CheckFile, SEND_DATA,
    SendData, code,
};
use super::server::{self, Failure, Service};
use crate::PartitionId;
use crate::entry::Entry;

/// The limit on the entries plus keys in one request. A typical request has 32 entries, each with one key per index.
const MAX_NESTED_MESSAGES: usize = 1 << 16;
/// The protobuf field numbers of the entries in a request, and of the keys in an entry.
const NESTED_FIELDS: [u32; 2] = [4, 6];

/// The reason why the receiver rejects the entries of a request. `E` is the error of the [`Sink`].
#[derive(Debug, thiserror::Error)]
pub enum AppendError<E> {
    /// Too many earlier requests for the partition are queued.
    #[error("earlier entries are still being stored")]
    QueueFull,
    /// The sink does not know the partition.
    #[error("the partition is not followed")]
    NotFollowed,
    /// A leader with a higher term has sent entries before.
    #[error("the leader of term {term} was replaced in term {later}")]
    StaleTerm {
        /// The term of the request.
        term: u64,
        /// The highest known term.
        later: u64,
    },
    /// Storing the entries would leave a gap in the log.
    #[error("entry {found} does not follow entry {previous}")]
    Gap {
        /// The log index of the first entry after the gap.
        found: u64,
        /// The log index of the last entry before the gap.
        previous: u64,
    },
    /// The sink could not verify or store the entries.
    #[error("{0:#}")]
    Sink(E),
}

impl<E> AppendError<E> {
    /// Returns the OpenMLDB status code that the leader receives.
    fn code(&self) -> i32 {
        match self {
            Self::NotFollowed => code::NO_TABLE,
            Self::QueueFull | Self::StaleTerm { .. } | Self::Gap { .. } | Self::Sink(_) => {
                code::NOT_APPENDED
            }
        }
    }
}

/// Stores the entries that the receiver accepts.
pub trait Sink: Send + Sync + 'static {
    /// The error with which the sink rejects entries. The leader receives its alternate form (`{:#}`).
    type Error: fmt::Display + Send;

    /// Returns the last stored log index of a partition, or `None` if the partition is not followed.
    fn last_stored(&self, tid: u32, pid: u32) -> impl Future<Output = Option<u64>> + Send;

    /// Stores entries. They are in order and without gaps, and the first one follows the [last](Self::last_stored).
    ///
    /// # Errors
    /// On an error, nothing is acknowledged and the leader resends all entries. Some may have been stored anyway.
    fn store(
        &self,
        tid: u32,
        pid: u32,
        term: u64,
        entries: Vec<Entry>,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Whether this address may connect.
    fn accepts(&self, _from: IpAddr) -> bool {
        true
    }

    /// Called when a leader adds the receiver. Returns the log index after which the leader must send, which is at most
    /// `last`.
    fn attach(&self, _tid: u32, _pid: u32, last: u64) -> u64 {
        last
    }

    /// Called when a leader resends the entry at the last stored log index.
    ///
    /// # Errors
    /// Fails if the entry differs from the stored one.
    fn verify(&self, _tid: u32, _pid: u32, _entry: &Entry) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Returns the receiver of snapshots, or `None` if none are expected.
    fn snapshot_fetcher(&self) -> Option<Arc<SnapshotFetcher>> {
        None
    }

    /// Called when a leader's entries were rejected. The leader retries every second, but after a gap it recovers only
    /// if the receiver is removed and added again.
    fn on_rejected(&self, _tid: u32, _pid: u32, _error: &AppendError<Self::Error>) {}
}

/// Serves leaders until `stop` completes. Entries that are being stored at that point are still stored and
/// acknowledged.
///
/// # Errors
/// Fails if the listener cannot accept connections.
pub async fn serve<S: Sink>(
    listener: TcpListener,
    sink: Arc<S>,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let receiver = Receiver { sink, queues: Arc::default(), terms: Mutex::default() };
    server::serve(listener, Arc::new(receiver), stop).await
}

struct Receiver<S> {
    sink: Arc<S>,
    queues: Arc<CallQueues>,
    /// The highest term seen for each partition that is or was followed.
    terms: Mutex<HashMap<PartitionId, u64>>,
}

/// The partition fields of a request. Its entries are decoded only when it reaches the front of the queue.
#[derive(Clone, PartialEq, prost::Message)]
struct PartitionFields {
    #[prost(uint32, tag = "6")]
    tid: u32,
    #[prost(uint32, tag = "7")]
    pid: u32,
}

/// A call that has been accepted and may be waiting in a queue.
enum AcceptedCall {
    /// An `AppendEntries` call. It has no ticket if the partition's queue was full.
    Entries(PartitionId, Option<QueueTicket>),
    /// A call that transfers or checks a snapshot file.
    File(Arc<SnapshotFetcher>),
}

impl<S: Sink> Service for Receiver<S> {
    fn accepts(&self, from: IpAddr) -> bool {
        self.sink.accepts(from)
    }

    fn call(
        self: Arc<Self>,
        method: String,
        request: Bytes,
        attachment: Bytes,
    ) -> impl Future<Output = Result<Vec<u8>, Failure>> + Send + 'static {
        // The call joins its queue before the future is polled, which preserves the order of arrival.
        let accepted = match (self.sink.snapshot_fetcher(), method.as_str()) {
            (_, APPEND_ENTRIES) => {
                let fields = PartitionFields::decode(request.clone());
                fields.map_err(|e| Failure::bad_request(&e)).map(|PartitionFields { tid, pid }| {
                    let partition = PartitionId { tid, pid };
                    AcceptedCall::Entries(partition, self.queues.enqueue(partition))
                })
            }
            (Some(fetch), SEND_DATA | CHECK_FILE) => Ok(AcceptedCall::File(fetch)),
            _ => Err(Failure::no_method(&method)),
        };

        async move {
            let (id, ticket) = match accepted? {
                AcceptedCall::Entries(id, ticket) => (id, ticket),
                AcceptedCall::File(fetch) => {
                    return handle_file_call(fetch, &method, request, attachment).await;
                }
            };

            let response = match self.append(id, ticket, request).await? {
                Ok(last) => AppendEntriesResponse {
                    log_offset: Some(last),
                    code: code::OK,
                    msg: "ok".into(),
                },
                Err(error) => {
                    self.sink.on_rejected(id.tid, id.pid, &error);
                    AppendEntriesResponse {
                        log_offset: None,
                        code: error.code(),
                        msg: error.to_string(),
                    }
                }
            };
            Ok(response.encode_to_vec())
        }
    }
}

/// Writes a block of a snapshot file, or checks a completed file.
async fn handle_file_call(
    fetch: Arc<SnapshotFetcher>,
    method: &str,
    request: Bytes,
    attachment: Bytes,
) -> Result<Vec<u8>, Failure> {
    let is_data = method == SEND_DATA;
    let task = tokio::task::spawn_blocking(move || {
        if is_data {
            SendData::decode(request).map(|request| fetch.files.handle_data(&request, &attachment))
        } else {
            CheckFile::decode(request).map(|request| fetch.files.handle_check(&request))
        }
    });

    match task.await {
        Ok(Ok(response)) => Ok(response.encode_to_vec()),
        Ok(Err(error)) => Err(Failure::bad_request(&error)),
        Err(error) => Err(Failure::bad_request(&error)),
    }
}

impl<S: Sink> Receiver<S> {
    /// Stores the new entries, and returns the last stored log index. The outer error fails the call itself, whereas
    /// the inner one becomes the status of its response.
    async fn append(
        &self,
        partition @ PartitionId { tid, pid }: PartitionId,
        ticket: Option<QueueTicket>,
        request: Bytes,
    ) -> Result<Result<u64, AppendError<S::Error>>, Failure> {
        let refused = |error| Ok(Err(error));
        let Some(mut ticket) = ticket else {
            return refused(AppendError::QueueFull);
        };
        ticket.wait_until_first().await;
        let Some(last) = self.sink.last_stored(tid, pid).await else {
            return refused(AppendError::NotFollowed);
        };

        let message_count = count_nested_messages(&request, &NESTED_FIELDS);
        if message_count.is_none_or(|count| count > MAX_NESTED_MESSAGES) {
            return Err(Failure::bad_request(&"it has too many entries, or is malformed"));
        }
        let request = AppendEntries::decode(request).map_err(|e| Failure::bad_request(&e))?;
        let term = request.term;

        // A leader that has just added the receiver probes its position. Its term is accepted even if it is lower.
        if request.entries.is_empty() && request.pre_log_index == 0 {
            self.terms.lock().insert(partition, term);
            return Ok(Ok(self.sink.attach(tid, pid, last)));
        }
        if let Err(later) = self.observe_term(partition, term) {
            return refused(AppendError::StaleTerm { term, later });
        }

        // A resent entry shows whether the leader has the stored history.
        let mut entries = request.entries;
        if let Some(resent) = entries.iter().find(|entry| entry.log_index == last)
            && let Err(error) = self.sink.verify(tid, pid, resent)
        {
            return refused(AppendError::Sink(error));
        }

        // The new entries must continue the stored log without a gap.
        let mut end = last;
        entries.retain(|entry| entry.log_index > last);
        for entry in &entries {
            if entry.log_index - 1 != end {
                return refused(AppendError::Gap { found: entry.log_index, previous: end });
            }
            end = entry.log_index;
        }

        if !entries.is_empty()
            && let Err(error) = self.sink.store(tid, pid, term, entries).await
        {
            return refused(AppendError::Sink(error));
        }
        Ok(Ok(end))
    }

    /// Records the term. Returns the known term as an error if that is higher.
    fn observe_term(&self, partition: PartitionId, term: u64) -> Result<(), u64> {
        let mut terms = self.terms.lock();
        let highest_term = terms.entry(partition).or_default();
        if term < *highest_term {
            return Err(*highest_term);
        }
        *highest_term = term;
        Ok(())
    }
}

/// Counts the messages in field `fields[0]`, and recursively in the remaining fields within them. Returns `None` for
/// malformed input. Empty messages take far more memory than wire bytes, so they are counted before decoding.
fn count_nested_messages(mut message: &[u8], fields: &[u32]) -> Option<usize> {
    let Some((field, inner_fields)) = fields.split_first() else { return Some(0) };
    let mut count = 0;
    while !message.is_empty() {
        let (tag, wire_type) = decode_key(&mut message).ok()?;
        if tag == *field && wire_type == WireType::LengthDelimited {
            let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
            let (part, rest) = message.split_at_checked(length)?;
            count += 1 + count_nested_messages(part, inner_fields)?;
            message = rest;
        } else {
            skip_field(wire_type, tag, &mut message, DecodeContext::default()).ok()?;
        }
    }
    Some(count)
}
