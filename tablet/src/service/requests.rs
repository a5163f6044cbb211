//! Implements each kind of read: locating rows, reading values and building the reply. [`read`](super::read) decides
//! which replica may answer, and when.

use std::sync::Arc;
use std::time::Instant;

use prost::Message as _;
use stela_common::log::Log;
use stela_engine::format::ANCHOR_LEVEL;
use stela_engine::read::aggregate::{QueryRange, QueryView};
use stela_engine::read::anchor::{Anchor, Boundary};
use stela_engine::read::query::{CountFilter, Get, Match, Range, ScanRemainder};
use stela_engine::read::row_cache::RowCache;
use stela_engine::read::traverse::{PageRequest, PageView};
use stela_engine::read::view::KeyView;
use stela_engine::rows::error::{ReadFailure, ReadMemory};
use stela_proto::tablet::{self as pb, answer};
use stela_query::RowFilter;
use stela_types::code::Refusal;
use stela_types::ids::Offset;
use stela_types::schema::limits;
use stela_types::wire::Malformed;

use super::read::{Read, ReplyMetadata, SessionRead, check_key, split_outcome};
use super::read_latency::ReadKind;
use crate::node::Node;
use crate::node::workers::with_pause;
use crate::replica::LocalReplica;

/// The maximum size of a scan reply. The client fetches the rest with further requests.
const SCAN_BYTES: usize = 4 << 20;
/// A scan that skips more rows than this is a long read.
const MAX_SHORT_SKIP_ROWS: u32 = 16_384;
/// A reply is held twice: as rows, and encoded in the response.
pub(super) const REPLY_COPIES: usize = 2;
/// The most that a page of a traversal takes: its usual size, its keys, and a last row of the largest size.
const MAX_TRAVERSE_BYTES: usize = limits::VALUE + (3 << 20);

/// Returns the client's minimum position as unclean elections and an offset, or `None` if only the leader may answer.
pub(super) fn follower_bound(from: i32, at_least: u64, uncleans: u64) -> Option<(u64, Offset)> {
    (from == pb::ReadFrom::Any as i32).then_some((uncleans, Offset(at_least)))
}

/// The view and the parameters of a get.
pub(super) struct LocatedGet {
    view: KeyView,
    get: Get,
    cache: Arc<RowCache>,
}

impl Read for pb::GetRequest {
    const KIND: ReadKind = ReadKind::Get;
    const REPLY_BYTES: usize = 1 << 20;
    type Reply = pb::GetReply;
    type Found = LocatedGet;

    fn target(&self) -> pb::Target {
        self.target.unwrap_or_default()
    }

    fn follower_read_bound(&self) -> Option<(u64, Offset)> {
        follower_bound(self.from, self.at_least, self.at_least_uncleans)
    }

    fn key(&self) -> Option<&[u8]> {
        Some(&self.key)
    }

    fn find(&self, node: &Node, replica: &LocalReplica) -> Result<Self::Found, Refusal> {
        check_key(replica, self.target(), self.index, &self.key)?;

        let get = Get {
            ts: self.ts,
            kind: decode_time_match(self.r#type, Match::Eq)?,
            oldest: self.et,
            oldest_kind: decode_time_match(self.et_type, Match::Ge)?,
        };

        let view = replica.store.view_for_get(self.index, &self.key, &get, node.time.now())?;
        Ok(LocatedGet { view, get, cache: node.row_cache.clone() })
    }

    fn returned_bytes(reply: &pb::GetReply) -> usize {
        reply.value.len()
    }

    fn read(
        LocatedGet { view, get, cache }: Self::Found,
        log: &Log,
        memory: &impl ReadMemory,
    ) -> Result<(pb::GetReply, usize), ReadFailure> {
        let (ts, value) =
            view.get(log, &get, &cache, |bytes| memory.ensure(REPLY_COPIES * bytes))?;
        Ok((pb::GetReply { ts, value, ..Default::default() }, 0))
    }

    fn reply(outcome: Result<pb::GetReply, Refusal>, metadata: ReplyMetadata) -> pb::GetReply {
        let (reply, status) = split_outcome(outcome);
        pb::GetReply {
            status,
            leader: metadata.leader,
            epoch: metadata.epoch.0,
            commit: metadata.commit.0,
            ..reply
        }
    }
}

impl SessionRead for pb::GetRequest {
    fn answer(id: u64, reply: pb::GetReply, message: &mut pb::SessionAnswer) {
        message.push(&pb::Answer { id, kind: Some(answer::Kind::Get(reply)) });
    }

    fn decoded_bytes(reply: &pb::GetReply) -> usize {
        reply.value.len()
    }
}

/// The reply to a scan. Its rows are encoded from where they are stored.
#[derive(Default)]
pub(super) struct EncodedScanReply {
    reply: pb::ScanReply,
    rows: pb::EncodedRows,
    row_count: usize,
}

impl From<EncodedScanReply> for pb::ScanReply {
    fn from(EncodedScanReply { mut reply, rows, .. }: EncodedScanReply) -> Self {
        let decoded = rows.decode_into(&mut reply);
        debug_assert!(decoded.is_ok(), "the rows were encoded here");
        reply
    }
}

/// The view and the parameters of a scan.
pub(super) struct LocatedScan {
    view: KeyView,
    range: Range,
    filter: Option<RowFilter>,
    /// The maximum number of rows that match the filter, or 0 for no limit.
    limit: u32,
    /// The cache, if the scan asks only for the newest row.
    cache: Option<Arc<RowCache>>,
    /// The end of the previous page.
    boundary: Option<Boundary>,
    /// Whether the reply may have a boundary.
    has_anchors: bool,
}

impl Read for pb::ScanRequest {
    const KIND: ReadKind = ReadKind::Scan;
    type Reply = EncodedScanReply;
    type Found = LocatedScan;

    fn target(&self) -> pb::Target {
        self.target.unwrap_or_default()
    }

    fn follower_read_bound(&self) -> Option<(u64, Offset)> {
        follower_bound(self.from, self.at_least, self.at_least_uncleans)
    }

    fn key(&self) -> Option<&[u8]> {
        Some(&self.key)
    }

    fn is_long(&self) -> bool {
        self.filter.is_some() || self.distinct || self.skip > MAX_SHORT_SKIP_ROWS
    }

    fn extent(&self, replica: &LocalReplica) -> Option<(KeyView, u64, Option<u64>)> {
        Some((replica.store.view_key(self.index, &self.key, 0).ok()?, 0, None))
    }

    fn find(&self, node: &Node, replica: &LocalReplica) -> Result<Self::Found, Refusal> {
        check_key(replica, self.target(), self.index, &self.key)?;

        let mut range = Range {
            newest: self.st,
            oldest: self.et,
            limit: self.limit,
            at_least: self.min_rows,
            skip: self.skip,
            left: self.left,
            oldest_first: self.oldest_first,
            distinct: self.distinct,
            bytes: SCAN_BYTES,
        };

        let filter = replica.store.filter(self.filter.as_deref())?;
        if filter.is_some() {
            // The limits apply to matching rows, which are not known yet.
            range.limit = 0;
            range.at_least = if self.et == 0 && self.min_rows > 0 { u32::MAX } else { 0 };
        }

        let view = replica.store.view_key(self.index, &self.key, node.time.now())?;
        let cache = range.is_newest_only().then(|| node.row_cache.clone());
        let boundary = match &self.boundary {
            Some(pb::Boundary { ts, left, anchor }) => {
                let anchor = Anchor::from_bytes(anchor).ok_or(Malformed("anchor"))?;
                Some(Boundary { ts: *ts, left: *left, anchor })
            }
            None => None,
        };
        let has_anchors = node.level() >= ANCHOR_LEVEL;
        Ok(LocatedScan { view, range, filter, limit: self.limit, cache, boundary, has_anchors })
    }

    fn returned_bytes(reply: &EncodedScanReply) -> usize {
        reply.rows.bytes()
    }

    fn read(
        LocatedScan { view, range, filter, limit, cache, boundary, has_anchors }: Self::Found,
        log: &Log,
        memory: &impl ReadMemory,
    ) -> Result<(EncodedScanReply, usize), ReadFailure> {
        let range = match boundary {
            Some(boundary) => view.resume_at(log, range, boundary)?,
            None => range,
        };
        let mut candidates = view.find_range(log, range)?;
        if let Some(cache) = cache {
            view.read_through_cache(&mut candidates, &cache, |bytes| {
                memory.ensure(REPLY_COPIES * bytes)
            })?;
        }
        let examined = candidates.len();
        let oldest_first = candidates.oldest_first();

        // The size of the reply can be estimated only without a filter.
        let mut rows = match filter {
            None => {
                let estimate = candidates.prefetch();
                memory.expect(REPLY_COPIES * estimate)?;
                pb::EncodedRows::with_capacity_for(candidates.len(), estimate)
            }
            Some(_) => pb::EncodedRows::default(),
        };

        let mut row_count = 0;
        let mut reserved = Ok(());
        // This closure returns the number of rows so far, or `None` if memory has run out, which ends the scan.
        let mut push = |ts: u64, value: &[u8]| {
            if let Err(failure) = memory.ensure(REPLY_COPIES * (rows.bytes() + value.len())) {
                reserved = Err(failure);
                return None;
            }
            rows.push(ts, value);
            row_count += 1;
            Some(row_count)
        };

        // The next page resumes after the last examined row, which a filter may have omitted from the reply.
        let mut last = None::<pb::Examined>;
        let mut examine = |ts: u64| {
            let before = last.filter(|last| last.ts == ts).map_or(0, |last| last.same);
            last = Some(pb::Examined { ts, same: before + 1 });
        };
        let ScanRemainder { finished, left } = match &filter {
            None => candidates.visit_while(|ts, value| {
                examine(ts);
                push(ts, value).is_some()
            })?,
            Some(filter) => candidates.visit_matching(Some(filter), |ts, value| {
                examine(ts);
                let wants_more = |passed: usize| limit == 0 || passed < limit as usize;
                value.is_none_or(|value| push(ts, value).is_some_and(wants_more))
            })?,
        };
        reserved?;

        let boundary = match last {
            Some(last) if has_anchors && !finished => {
                view.boundary_after(log, &range, (last.ts, last.same), left)?
            }
            _ => None,
        };
        let reply = pb::ScanReply {
            finished,
            left: u32::try_from(left).ok(),
            oldest_first,
            last_examined: last.filter(|_| filter.is_some()),
            boundary: boundary.map(|Boundary { ts, left, anchor }| pb::Boundary {
                ts,
                left,
                anchor: anchor.to_bytes().into(),
            }),
            ..Default::default()
        };
        Ok((EncodedScanReply { reply, rows, row_count }, examined))
    }

    fn reply(
        outcome: Result<EncodedScanReply, Refusal>,
        metadata: ReplyMetadata,
    ) -> EncodedScanReply {
        let (EncodedScanReply { reply, rows, row_count }, status) = split_outcome(outcome);
        let epoch = metadata.epoch.0;
        let commit = metadata.commit.0;
        let reply = pb::ScanReply { status, leader: metadata.leader, epoch, commit, ..reply };
        EncodedScanReply { reply, rows, row_count }
    }
}

impl SessionRead for pb::ScanRequest {
    fn answer(id: u64, reply: EncodedScanReply, message: &mut pb::SessionAnswer) {
        message.push_scan(id, &reply.reply, &reply.rows);
    }

    fn decoded_bytes(reply: &EncodedScanReply) -> usize {
        reply.rows.bytes() + reply.row_count * size_of::<pb::ScanRow>()
    }
}

impl Read for pb::CountRequest {
    const KIND: ReadKind = ReadKind::Count;
    const REPLY_BYTES: usize = 0;
    type Reply = pb::CountReply;
    type Found = (KeyView, Option<CountFilter>);

    fn target(&self) -> pb::Target {
        self.target.unwrap_or_default()
    }

    fn follower_read_bound(&self) -> Option<(u64, Offset)> {
        follower_bound(self.from, self.at_least, self.at_least_uncleans)
    }

    fn is_long(&self) -> bool {
        self.filter_expired && self.distinct
    }

    fn extent(&self, replica: &LocalReplica) -> Option<(KeyView, u64, Option<u64>)> {
        Some((replica.store.view_key(self.index, &self.key, 0).ok()?, 0, None))
    }

    fn find(&self, node: &Node, replica: &LocalReplica) -> Result<Self::Found, Refusal> {
        check_key(replica, self.target(), self.index, &self.key)?;

        let filter = CountFilter {
            newest: self.st,
            newest_kind: match decode_time_match(self.st_type, Match::Le)? {
                Match::Eq => Match::Le,
                kind => kind,
            },
            oldest: self.et,
            oldest_kind: decode_time_match(self.et_type, Match::Gt)?,
            distinct: self.distinct,
        };

        let view = replica.store.view_key(self.index, &self.key, node.time.now())?;
        Ok((view, self.filter_expired.then_some(filter)))
    }

    fn read(
        (view, filter): Self::Found,
        _: &Log,
        _: &impl ReadMemory,
    ) -> Result<(pb::CountReply, usize), ReadFailure> {
        Ok((pb::CountReply { count: view.count(filter.as_ref())?, ..Default::default() }, 0))
    }

    fn reply(outcome: Result<pb::CountReply, Refusal>, metadata: ReplyMetadata) -> pb::CountReply {
        let (reply, status) = split_outcome(outcome);
        pb::CountReply { status, leader: metadata.leader, epoch: metadata.epoch.0, ..reply }
    }
}

impl SessionRead for pb::CountRequest {
    fn answer(id: u64, reply: pb::CountReply, message: &mut pb::SessionAnswer) {
        message.push(&pb::Answer { id, kind: Some(answer::Kind::Count(reply)) });
    }

    fn decoded_bytes(_: &pb::CountReply) -> usize {
        0
    }
}

/// A page of a traversal. Its rows are encoded from where they are stored.
#[derive(Default)]
pub(super) struct EncodedPage {
    reply: pb::TraverseReply,
    rows: pb::EncodedRows,
    row_count: usize,
}

impl From<EncodedPage> for pb::TraverseReply {
    fn from(EncodedPage { mut reply, rows, .. }: EncodedPage) -> Self {
        let decoded = rows.decode_with_keys_into(&mut reply);
        debug_assert!(decoded.is_ok(), "the rows were encoded here");
        reply
    }
}

impl Read for pb::TraverseRequest {
    const KIND: ReadKind = ReadKind::Traverse;
    type Reply = EncodedPage;
    type Found = (PageView, Option<RowFilter>);

    fn target(&self) -> pb::Target {
        self.target.unwrap_or_default()
    }

    fn is_large(&self) -> bool {
        true
    }

    fn is_long(&self) -> bool {
        self.distinct
    }

    fn find(&self, node: &Node, replica: &LocalReplica) -> Result<Self::Found, Refusal> {
        replica.check_key_space(self.target())?;

        let pages = PageRequest {
            limit: self.limit as usize,
            cursor: &self.cursor,
            skip_key: self.skip_key,
            distinct: self.distinct,
            newest: self.newest,
        };

        let filter = replica.store.filter(self.filter.as_deref())?;
        let view = replica.store.view_page(self.index, pages, node.time.now())?;
        Ok((view.anchored_if(node.level() >= ANCHOR_LEVEL), filter))
    }

    fn returned_bytes(page: &EncodedPage) -> usize {
        page.rows.bytes()
    }

    fn read(
        (view, filter): Self::Found,
        log: &Log,
        memory: &impl ReadMemory,
    ) -> Result<(EncodedPage, usize), ReadFailure> {
        memory.ensure(MAX_TRAVERSE_BYTES)?;

        let mut page = EncodedPage::default();
        let view = view.resume(log)?;
        let next = view.find(log)?.visit_matching(filter.as_ref(), |key, ts, value| {
            page.rows.push_with_key(key, ts, value);
            page.row_count += 1;
        })?;

        page.reply.finished = next.is_none();
        page.reply.cursor = view.add_anchor(log, next.unwrap_or_default())?;
        Ok((page, 0))
    }

    fn reply(outcome: Result<EncodedPage, Refusal>, metadata: ReplyMetadata) -> EncodedPage {
        let (page, status) = split_outcome(outcome);
        let reply = pb::TraverseReply {
            status,
            leader: metadata.leader,
            epoch: metadata.epoch.0,
            commit: metadata.commit.0,
            ..page.reply
        };
        EncodedPage { reply, ..page }
    }
}

impl SessionRead for pb::TraverseRequest {
    fn answer(id: u64, page: EncodedPage, message: &mut pb::SessionAnswer) {
        message.push_traverse(id, &page.reply, &page.rows);
    }

    fn decoded_bytes(page: &EncodedPage) -> usize {
        let row_overhead = REPLY_COPIES * size_of::<pb::TraverseRow>();
        page.rows.bytes() + page.reply.cursor.len() + page.row_count * row_overhead
    }
}

impl Read for pb::AggregateRequest {
    const KIND: ReadKind = ReadKind::Aggregate;
    type Reply = pb::AggregateReply;
    /// The rows found, and whether to pause afterwards, so that a full-table query does not keep every core busy.
    type Found = (Box<QueryView>, bool);

    fn target(&self) -> pb::Target {
        self.target.unwrap_or_default()
    }

    fn follower_read_bound(&self) -> Option<(u64, Offset)> {
        follower_bound(self.from, self.at_least, self.at_least_uncleans)
    }

    fn is_long(&self) -> bool {
        true
    }

    fn extent(&self, replica: &LocalReplica) -> Option<(KeyView, u64, Option<u64>)> {
        let key = self.key.as_deref()?;
        let view = replica.store.view_key(self.index, key, 0).ok()?;
        Some((view, self.start, self.end))
    }

    fn find(&self, node: &Node, replica: &LocalReplica) -> Result<Self::Found, Refusal> {
        match &self.key {
            Some(key) => check_key(replica, self.target(), self.index, key)?,
            None => replica.check_key_space(self.target())?,
        }
        replica.store.check_column_count(self.columns)?;
        let query = self.question.as_ref().ok_or(Malformed("question"))?;

        let concurrent_writes =
            node.resources.recent_writes.are_expected(node.log.end(), Instant::now());
        let range = QueryRange {
            key: self.key.as_deref(),
            start: self.start,
            end: self.end,
            concurrent_writes,
            cursor: &self.cursor,
        };

        let view = replica.store.view_query(self.index, query, range, node.time.now())?;
        let view = view.anchored_if(node.level() >= ANCHOR_LEVEL);
        let view = Box::new(view.packed_if(self.accepts_packed));
        Ok((view, range.concurrent_writes && range.key.is_none()))
    }

    fn read(
        (view, pauses): Self::Found,
        log: &Log,
        memory: &impl ReadMemory,
    ) -> Result<(pb::AggregateReply, usize), ReadFailure> {
        let aggregate = || view.aggregate(log, memory);
        if pauses { with_pause(aggregate) } else { aggregate() }
    }

    fn reply(
        outcome: Result<pb::AggregateReply, Refusal>,
        metadata: ReplyMetadata,
    ) -> pb::AggregateReply {
        let (reply, status) = split_outcome(outcome);
        pb::AggregateReply {
            status,
            leader: metadata.leader,
            epoch: metadata.epoch.0,
            commit: metadata.commit.0,
            ..reply
        }
    }
}

impl SessionRead for pb::AggregateRequest {
    fn answer(id: u64, reply: pb::AggregateReply, message: &mut pb::SessionAnswer) {
        message.push(&pb::Answer { id, kind: Some(answer::Kind::Aggregate(reply)) });
    }

    fn decoded_bytes(reply: &pb::AggregateReply) -> usize {
        let part_bytes =
            |part: &pb::Part| size_of::<pb::Part>() + 2 * size_of_val(&part.values[..]);
        let bucket_bytes = |bucket: &pb::Bucket| {
            size_of::<pb::Bucket>() + bucket.parts.iter().map(part_bytes).sum::<usize>()
        };

        // The caller decodes the message, and then the partial aggregates in it.
        2 * (reply.encoded_len() + reply.buckets.iter().map(bucket_bytes).sum::<usize>())
    }
}

/// Decodes a timestamp comparison. Returns `default` if the request does not choose one.
fn decode_time_match(kind: i32, default: Match) -> Result<Match, Refusal> {
    match pb::TimeMatch::try_from(kind) {
        Ok(pb::TimeMatch::Default) => Ok(default),
        Ok(pb::TimeMatch::Eq) => Ok(Match::Eq),
        Ok(pb::TimeMatch::Le) => Ok(Match::Le),
        Ok(pb::TimeMatch::Lt) => Ok(Match::Lt),
        Ok(pb::TimeMatch::Gt) => Ok(Match::Gt),
        Ok(pb::TimeMatch::Ge) => Ok(Match::Ge),
        Err(_) => Err(Malformed("type").into()),
    }
}
