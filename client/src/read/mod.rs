//! Reads. They are linearizable when served by the leader (R11), and can optionally be served by any replica (R35).
//!
//! Their parameters and results are defined in [`types`]. The [`scope`] of a read determines its partition, and a
//! [`cursor`] continues a read of many keys across splits.

mod cursor;
mod entries;
mod scope;
mod types;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use stela_proto::tablet as pb;
use stela_query::RowFilter;
use stela_types::code::{Code, Refusal};
use stela_types::wire;

use self::scope::restrict_to_leader;
use crate::metering::ReplyAllowance;
use crate::retry::attempts::{Attempts, RetryAction};
use crate::retry::follower_reads::ReplicaChooser;
use crate::sending::Sending;
use crate::transport::connection::TabletConnection;
use crate::{Client, TableHandle};

pub(crate) use self::cursor::KeySpaceCursor;
pub(crate) use self::scope::Scope;
pub use self::types::{Filter, Get, Range, ReadFrom, Scanned, TimeMatch, Traversed, WriteToken};
pub(crate) use self::types::{PageEnd, ScanOptions, Selection};

/// The fields of a read request that select the replicas which may serve it.
struct ReplicaFields {
    replicas: i32,
    /// The offset that the replica must have reached.
    at_least: u64,
    /// The number of unclean elections that the replica must have seen.
    at_least_uncleans: u64,
}

impl ReadFrom {
    fn to_request_fields(self) -> ReplicaFields {
        let any =
            ReplicaFields { replicas: pb::ReadFrom::Any.into(), at_least: 0, at_least_uncleans: 0 };
        match self {
            Self::Leader => ReplicaFields { replicas: pb::ReadFrom::Leader.into(), ..any },
            Self::Any => any,
            Self::After(token) => {
                ReplicaFields { at_least: token.offset, at_least_uncleans: token.uncleans, ..any }
            }
        }
    }
}

/// The rows and the index that a read covers, and the size of the request in bytes.
pub(super) struct ReadTarget<'a> {
    pub(super) table: &'a TableHandle,
    pub(super) scope: Scope<'a>,
    pub(super) index: u32,
    pub(super) size: usize,
}

/// The reply to one kind of read.
pub(super) trait Answer: Sized {
    /// Extracts the reply, or returns `None` if it belongs to another kind of request.
    fn take(kind: pb::answer::Kind) -> Option<Self>;
}

/// The fields shared by all read replies: the outcome, the leader and its epoch.
pub(super) struct ReplyHeader<'a> {
    pub(super) outcome: Result<(), Refusal>,
    leader: &'a str,
    epoch: u64,
}

/// Implements [`Answer`] for each reply type, and defines [`reply_header`] for all of them.
macro_rules! answer {
    ($($kind:ident($reply:ident)),*) => {
        $(impl Answer for pb::$reply {
            fn take(kind: pb::answer::Kind) -> Option<Self> {
                match kind { pb::answer::Kind::$kind(reply) => Some(reply), _ => None }
            }
        })*

        /// Returns the shared fields of a read reply, or `None` if `kind` is not a read reply.
        pub(super) fn reply_header(kind: &pb::answer::Kind) -> Option<ReplyHeader<'_>> {
            match kind {
                $(pb::answer::Kind::$kind(reply) => {
                    let outcome = wire::outcome(reply.status.as_ref());
                    Some(ReplyHeader { outcome, leader: &reply.leader, epoch: reply.epoch })
                })*
                _ => None,
            }
        }
    };
}

answer!(
    Get(GetReply),
    Scan(ScanReply),
    Count(CountReply),
    Traverse(TraverseReply),
    Changes(ChangesReply),
    Aggregate(AggregateReply),
    ScanColumns(ScanColumnsReply)
);

impl Client {
    /// Reads the row of a key at time `ts`, in ms since 1970, or the newest row if `ts` is 0. `index` is the id of the
    /// index that the key belongs to. Returns the row's time and stored bytes, or `None` if there is no such row.
    ///
    /// # Errors
    /// Returns the tablet's error, or the last error if no replica responds within the client's timeout.
    pub async fn get(
        &self,
        table: &TableHandle,
        index: u32,
        key: &[u8],
        ts: u64,
        from: ReadFrom,
    ) -> Result<Option<(u64, Bytes)>, Refusal> {
        self.find(table, index, key, Get { ts, ..Get::default() }, from).await
    }

    /// Reads the row of a key that `get` selects. Returns its time (ms since 1970) and stored bytes, or `None` if there
    /// is no such row.
    ///
    /// # Errors
    /// See [`get`](Self::get).
    pub async fn find(
        &self,
        table: &TableHandle,
        index: u32,
        key: &[u8],
        get: Get,
        from: ReadFrom,
    ) -> Result<Option<(u64, Bytes)>, Refusal> {
        let partition = read_target(table, index, key);
        let request = get_request(&partition, index, key, get, from);
        let call =
            |epoch| pb::call::Kind::Get(with_epoch(&request, epoch, |copy| &mut copy.target));
        into_get_result(self.send_read(&partition, from, call).await)
    }

    /// Reads the rows of a key in a time range, newest first. A key without rows has an empty result.
    ///
    /// # Errors
    /// See [`get`](Self::get).
    pub async fn scan(
        &self,
        table: &TableHandle,
        index: u32,
        key: &[u8],
        range: Range,
        from: ReadFrom,
    ) -> Result<Scanned, Refusal> {
        let (page, _) =
            self.scan_page(table, index, key, range, ScanOptions::default(), from).await?;
        Ok(page)
    }

    /// Reads a page of a scan.
    pub(super) async fn scan_page(
        &self,
        table: &TableHandle,
        index: u32,
        key: &[u8],
        range: Range,
        options: ScanOptions<'_>,
        from: ReadFrom,
    ) -> Result<(Scanned, PageEnd), Refusal> {
        let partition = read_target(table, index, key);
        let request = scan_request(&partition, index, key, range, options, from);
        let reply: Result<pb::ScanReply, _> = self
            .send_read(&partition, from, |epoch| {
                pb::call::Kind::Scan(with_epoch(&request, epoch, |copy| &mut copy.target))
            })
            .await;

        let end = match &reply {
            Ok(reply) if options.oldest_first && !reply.oldest_first => {
                let text = "a tablet of an older version cannot read the oldest rows first";
                return Err(Refusal::new(Code::LevelTooLow, text));
            }
            Ok(reply) => PageEnd {
                left: reply.left,
                boundary: reply.boundary.clone(),
                last_examined: reply.last_examined,
            },
            Err(_) => PageEnd::default(),
        };
        Ok((into_scan_result(reply)?, end))
    }

    /// Counts the rows of a key. Without a filter, all stored rows count; with one, the rows that match it and have not
    /// expired.
    ///
    /// # Errors
    /// See [`get`](Self::get).
    pub async fn count(
        &self,
        table: &TableHandle,
        index: u32,
        key: &[u8],
        filter: Option<Filter>,
        from: ReadFrom,
    ) -> Result<u64, Refusal> {
        let partition = read_target(table, index, key);
        let key = Bytes::copy_from_slice(key);
        let ReplicaFields { replicas, at_least, at_least_uncleans } = from.to_request_fields();
        let Filter { st, st_kind, et, et_kind, distinct } = filter.unwrap_or_default();
        let request = pb::CountRequest {
            target: Some(partition.target()),
            key,
            index,
            filter_expired: filter.is_some(),
            from: replicas,
            at_least,
            at_least_uncleans,
            st,
            st_type: st_kind.into(),
            et,
            et_type: et_kind.into(),
            distinct,
        };

        let reply: Result<pb::CountReply, _> = self
            .send_read(&partition, from, |epoch| {
                pb::call::Kind::Count(with_epoch(&request, epoch, |copy| &mut copy.target))
            })
            .await;
        match reply {
            Ok(reply) => Ok(reply.count),
            Err(e) if e.code == Code::KeyNotFound => Ok(0),
            Err(e) => Err(e),
        }
    }

    /// Sends a read with retries. `request` builds the call of an attempt from the epoch of its route.
    pub(super) async fn send_read<R: Answer>(
        &self,
        partition: &ReadTarget<'_>,
        from: ReadFrom,
        request: impl Fn(u64) -> pb::call::Kind + Send + Sync,
    ) -> Result<R, Refusal> {
        self.send_read_with_wait(partition, from, Duration::ZERO, request).await
    }

    /// Like [`send_read`](Self::send_read), for a request that the tablet may hold for up to `wait`.
    pub(super) async fn send_read_with_wait<R: Answer>(
        &self,
        partition: &ReadTarget<'_>,
        from: ReadFrom,
        wait: Duration,
        request: impl Fn(u64) -> pb::call::Kind + Send + Sync,
    ) -> Result<R, Refusal> {
        let (connection, kind) = self.read_with_retries(partition, from, wait, &request).await?;
        R::take(kind).ok_or_else(|| unexpected_reply(connection.endpoint()))
    }

    /// Retries a read until it has a definite outcome. Returns the reply and the connection that it came from.
    fn read_with_retries<'a>(
        &'a self,
        partition: &'a ReadTarget<'_>,
        from: ReadFrom,
        wait: Duration,
        request: &'a (dyn Fn(u64) -> pb::call::Kind + Send + Sync),
    ) -> Sending<'a, Result<(Arc<TabletConnection>, pb::answer::Kind), Refusal>> {
        Box::pin(async move {
            let mut allowance = ReplyAllowance::reserve(!wait.is_zero()).await?;
            let deadline = Instant::now() + self.0.timeout;
            // Long polls are exempt from the in-flight budget, because they would starve other requests.
            let _permit = match wait {
                Duration::ZERO => {
                    let permit = self
                        .0
                        .driver
                        .reserve_in_flight(&partition.table.in_flight, partition.size, deadline)
                        .await;
                    Some(permit.ok_or_else(|| Refusal::from(Code::Busy))?)
                }
                _ => None,
            };

            let routes = &partition.table.routes;
            let (pid, key) = partition.scope.affinity();
            let mut attempts = Attempts::new(&self.0, partition.table, pid, deadline + wait);
            attempts.extend_timeout(wait);
            attempts.allow_reply(allowance.max_reply_bytes(), Duration::ZERO);
            let mut chooser = match from {
                ReadFrom::Leader => None,
                _ => ReplicaChooser::new(&self.0, routes, pid, key).map(Box::new),
            };

            let mut tries = 0;
            let mut should_retry = true;
            while should_retry {
                let Some(destination) = partition.scope.destination(routes.partitioning())? else {
                    should_retry = Box::pin(attempts.on_unknown_split()).await;
                    continue;
                };
                attempts.address(destination);

                let needs_leader = from.has_foreign_token(destination);
                let target = match from {
                    ReadFrom::Leader => attempts.target(),
                    _ if needs_leader => attempts.target(),
                    _ => attempts.next_replica(tries, chooser.as_deref_mut()),
                };
                tries += 1;
                let Some((connection, epoch)) = target else {
                    should_retry = attempts.on_no_target().await;
                    continue;
                };

                let build_call = || {
                    let mut call = request(epoch);
                    if needs_leader {
                        restrict_to_leader(&mut call);
                    }
                    call
                };
                should_retry =
                    match attempts.attempt(&connection, build_call(), partition.size).await {
                        Err(failure) => attempts.on_no_response(&failure).await,
                        Ok(pb::answer::Kind::NeededBytes(needed)) => {
                            raise_allowance(&mut allowance, &mut attempts, needed).await?
                        }
                        Ok(kind) => {
                            let header = reply_header(&kind)
                                .ok_or_else(|| unexpected_reply(connection.endpoint()))?;
                            let Err(refusal) = header.outcome else {
                                allowance.cover(&kind).await?;
                                return Ok((connection, kind));
                            };

                            if refusal.code == Code::PartitionSplit {
                                should_retry = Box::pin(attempts.on_split(destination)).await;
                                continue;
                            }

                            let action =
                                attempts.retry_action_for(refusal.code, Some(partition.index));
                            if action.await == RetryAction::Fail {
                                return Err(refusal);
                            }
                            attempts.on_rejection(refusal, header.leader, header.epoch).await
                        }
                    };
            }
            Err(attempts.into_error())
        })
    }
}

/// Reserves the memory that a tablet has asked for. Returns whether a retry can succeed.
async fn raise_allowance(
    allowance: &mut ReplyAllowance,
    attempts: &mut Attempts<'_>,
    needed: u64,
) -> Result<bool, Refusal> {
    let limit = allowance.max_reply_bytes();
    if limit == 0 || needed <= limit {
        return Ok(false);
    }

    let started_at = Instant::now();
    allowance.raise_to(needed).await?;
    attempts.allow_reply(allowance.max_reply_bytes(), started_at.elapsed());
    Ok(true)
}

pub(super) fn unexpected_reply(endpoint: &str) -> Refusal {
    Refusal::new(Code::Malformed, format!("{endpoint} sent an unexpected reply"))
}

impl ReadTarget<'_> {
    /// Returns a target in which each attempt sets the partition.
    pub(super) fn target(&self) -> pb::Target {
        pb::Target {
            tid: self.table.tid(),
            pid: 0,
            epoch: 0,
            partition_num: 0,
            created: 0,
            signature: 0,
        }
    }
}

pub(super) fn read_target<'a>(table: &'a TableHandle, index: u32, key: &'a [u8]) -> ReadTarget<'a> {
    ReadTarget { table, scope: Scope::Key(key), index, size: key.len() }
}

pub(super) fn get_request(
    partition: &ReadTarget,
    index: u32,
    key: &[u8],
    get: Get,
    from: ReadFrom,
) -> pb::GetRequest {
    let ReplicaFields { replicas: from, at_least, at_least_uncleans } = from.to_request_fields();
    let key = Bytes::copy_from_slice(key);
    pb::GetRequest {
        target: Some(partition.target()),
        key,
        index,
        ts: get.ts,
        from,
        at_least,
        at_least_uncleans,
        r#type: get.kind.into(),
        et: get.et,
        et_type: get.et_kind.into(),
    }
}

pub(super) fn scan_request(
    partition: &ReadTarget,
    index: u32,
    key: &[u8],
    range: Range,
    options: ScanOptions<'_>,
    from: ReadFrom,
) -> pb::ScanRequest {
    let Range { st, et, limit, at_least: min_rows, skip, distinct } = range;
    let key = Bytes::copy_from_slice(key);
    let ReplicaFields { replicas: from, at_least, at_least_uncleans } = from.to_request_fields();
    pb::ScanRequest {
        target: Some(partition.target()),
        key,
        index,
        st,
        et,
        limit,
        from,
        at_least,
        at_least_uncleans,
        min_rows,
        skip,
        distinct,
        left: options.left,
        boundary: options.boundary.cloned(),
        oldest_first: options.oldest_first,
        filter: options.filter.map(RowFilter::to_wire),
    }
}

/// Returns an aggregate request in which only the replica selection is set.
pub(super) fn aggregate_request(from: ReadFrom) -> pb::AggregateRequest {
    let ReplicaFields { replicas: from, at_least, at_least_uncleans } = from.to_request_fields();
    pb::AggregateRequest { from, at_least, at_least_uncleans, ..Default::default() }
}

/// Returns a request of a columnar scan in which only the replica selection is set.
pub(super) fn scan_columns_request(from: ReadFrom) -> pb::ScanColumnsRequest {
    let ReplicaFields { replicas: from, at_least, at_least_uncleans } = from.to_request_fields();
    pb::ScanColumnsRequest { from, at_least, at_least_uncleans, ..Default::default() }
}

/// Returns a copy of the request with the route's epoch, for one attempt.
pub(super) fn with_epoch<R: Clone>(
    request: &R,
    epoch: u64,
    target: impl Fn(&mut R) -> &mut Option<pb::Target>,
) -> R {
    let mut request = request.clone();
    if let Some(target) = target(&mut request) {
        target.epoch = epoch;
    }
    request
}

pub(super) fn into_get_result(
    reply: Result<pb::GetReply, Refusal>,
) -> Result<Option<(u64, Bytes)>, Refusal> {
    match reply {
        Ok(reply) => Ok(Some((reply.ts, reply.value))),
        Err(e) if e.code == Code::KeyNotFound => Ok(None),
        Err(e) => Err(e),
    }
}

pub(super) fn into_scan_result(reply: Result<pb::ScanReply, Refusal>) -> Result<Scanned, Refusal> {
    match reply {
        Ok(reply) => {
            let rows = reply.rows.into_iter().map(|row| (row.ts, row.value)).collect();
            Ok(Scanned { rows, finished: reply.finished, commit: reply.commit })
        }
        Err(e) if e.code == Code::KeyNotFound => {
            Ok(Scanned { finished: true, ..Scanned::default() })
        }
        Err(e) => Err(e),
    }
}
