//! Implements each kind of read: locating rows, reading values and building the reply. [`read`](super::read) decides
//! which replica may answer, and when.

use std::time::Instant;

use bytes::Bytes;
use stela_common::log::Log;
use stela_proto::tablet::{self as pb, answer};
use stela_query::RowFilter;
use stela_types::code::Refusal;
use stela_types::ids::Offset;
use stela_types::wire::Malformed;

use super::read::{Read, ReplyMetadata, SessionRead, check_key, split_outcome};
use crate::node::Node;
use crate::read_latency::ReadKind;
use crate::replica::LocalReplica;
use crate::store::aggregate::{QueryRange, QueryView};
use crate::store::error::ReadFailure;
use crate::store::query::{CountFilter, Get, Match, Range, ScanRemainder};
use crate::store::traverse::{PageRequest, PageRow, PageView};
use crate::store::view::KeyView;
use crate::workers::with_pause;

/// The maximum size of a scan reply. The client fetches the rest with further requests.
const SCAN_BYTES: usize = 4 << 20;

fn follower_bound(from: i32, at_least: u64, uncleans: u64) -> Option<(u64, Offset)> {
    (from == pb::ReadFrom::Any as i32).then_some((uncleans, Offset(at_least)))
}

impl Read for pb::GetRequest {
    const KIND: ReadKind = ReadKind::Get;
    const REPLY_BYTES: usize = 1 << 20;
    type Reply = pb::GetReply;
    type Found = (KeyView, Get);

    fn target(&self) -> pb::Target {
        self.target.unwrap_or_default()
    }

    fn follower_read_bound(&self) -> Option<(u64, Offset)> {
        follower_bound(self.from, self.at_least, self.at_least_uncleans)
    }

    fn find(&self, node: &Node, p: &LocalReplica) -> Result<Self::Found, Refusal> {
        check_key(p, self.target(), self.index, &self.key)?;
        let kind = |kind, default| decode_time_match(kind).map(|kind| kind.unwrap_or(default));
        let get = Get {
            ts: self.ts,
            kind: kind(self.r#type, Match::Eq)?,
            oldest: self.et,
            oldest_kind: kind(self.et_type, Match::Ge)?,
        };
        Ok((p.store.view_for_get(self.index, &self.key, &get, node.time.now())?, get))
    }

    fn returned_bytes(reply: &pb::GetReply) -> usize {
        reply.value.len()
    }

    fn read((view, get): Self::Found, log: &Log) -> Result<(pb::GetReply, usize), ReadFailure> {
        let mut reply = pb::GetReply::default();
        view.find(log, &get)?.visit(|ts, value| {
            (reply.ts, reply.value) = (ts, Bytes::copy_from_slice(value));
        })?;
        Ok((reply, 0))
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
    fn answer(id: u64, reply: pb::GetReply, to: &mut pb::SessionAnswer) {
        to.push(&pb::Answer { id, kind: Some(answer::Kind::Get(reply)) });
    }
}

/// The reply to a scan. Its rows are encoded from where they are stored.
#[derive(Default)]
pub(super) struct EncodedScanReply {
    reply: pb::ScanReply,
    rows: pb::EncodedRows,
}

impl From<EncodedScanReply> for pb::ScanReply {
    fn from(EncodedScanReply { mut reply, rows }: EncodedScanReply) -> Self {
        let decoded = rows.decode_into(&mut reply);
        debug_assert!(decoded.is_ok(), "the rows were encoded here");
        reply
    }
}

impl Read for pb::ScanRequest {
    const KIND: ReadKind = ReadKind::Scan;
    type Reply = EncodedScanReply;
    /// The key's rows, the range, and an optional filter with the maximum number of matches (0 for no limit).
    type Found = (KeyView, Range, Option<(RowFilter, u32)>);

    fn target(&self) -> pb::Target {
        self.target.unwrap_or_default()
    }

    fn follower_read_bound(&self) -> Option<(u64, Offset)> {
        follower_bound(self.from, self.at_least, self.at_least_uncleans)
    }

    fn is_long(&self) -> bool {
        self.filter.is_some()
    }

    fn extent(&self, p: &LocalReplica) -> Option<(KeyView, u64, Option<u64>)> {
        Some((p.store.view_key(self.index, &self.key, 0).ok()?, 0, None))
    }

    fn find(&self, node: &Node, p: &LocalReplica) -> Result<Self::Found, Refusal> {
        check_key(p, self.target(), self.index, &self.key)?;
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
        let filter = p.store.filter(self.filter.as_deref())?;
        if filter.is_some() {
            // The limits apply to matching rows, which are not known yet.
            range.limit = 0;
            range.at_least = if self.et == 0 && self.min_rows > 0 { u32::MAX } else { 0 };
        }
        let view = p.store.view_key(self.index, &self.key, node.time.now())?;
        Ok((view, range, filter.map(|filter| (filter, self.limit))))
    }

    fn returned_bytes(reply: &EncodedScanReply) -> usize {
        reply.rows.bytes()
    }

    fn read(
        (view, range, filter): Self::Found,
        log: &Log,
    ) -> Result<(EncodedScanReply, usize), ReadFailure> {
        let found = view.find_range(log, range)?;
        let examined = found.len();
        let (oldest_first, mut last_examined) = (found.oldest_first(), None::<pb::Examined>);
        let (mut rows, mut passed) = (pb::EncodedRows::default(), 0);
        let ScanRemainder { finished, left } = match filter {
            None => {
                rows = pb::EncodedRows::with_capacity_for(found.len(), found.prefetch());
                found.visit(|ts, value| rows.push(ts, value))?
            }
            Some((filter, limit)) => found.visit_while(|ts, value| {
                let before = last_examined.filter(|last| last.ts == ts).map_or(0, |last| last.same);
                last_examined = Some(pb::Examined { ts, same: before + 1 });
                if filter.passes(value) {
                    rows.push(ts, value);
                    passed += 1;
                }
                limit == 0 || passed < limit
            })?,
        };
        let left = u32::try_from(left).ok();
        let reply =
            pb::ScanReply { finished, left, oldest_first, last_examined, ..Default::default() };
        Ok((EncodedScanReply { reply, rows }, examined))
    }

    fn reply(
        outcome: Result<EncodedScanReply, Refusal>,
        metadata: ReplyMetadata,
    ) -> EncodedScanReply {
        let (EncodedScanReply { reply, rows }, status) = split_outcome(outcome);
        let (epoch, commit) = (metadata.epoch.0, metadata.commit.0);
        let reply = pb::ScanReply { status, leader: metadata.leader, epoch, commit, ..reply };
        EncodedScanReply { reply, rows }
    }
}

impl SessionRead for pb::ScanRequest {
    fn answer(id: u64, reply: EncodedScanReply, to: &mut pb::SessionAnswer) {
        to.push_scan(id, &reply.reply, &reply.rows);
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

    fn find(&self, node: &Node, p: &LocalReplica) -> Result<Self::Found, Refusal> {
        check_key(p, self.target(), self.index, &self.key)?;
        let kind = |kind, default| decode_time_match(kind).map(|kind| kind.unwrap_or(default));
        let filter = CountFilter {
            newest: self.st,
            newest_kind: match kind(self.st_type, Match::Le)? {
                Match::Eq => Match::Le,
                kind => kind,
            },
            oldest: self.et,
            oldest_kind: kind(self.et_type, Match::Gt)?,
            distinct: self.distinct,
        };
        let view = p.store.view_key(self.index, &self.key, node.time.now())?;
        Ok((view, self.filter_expired.then_some(filter)))
    }

    fn read((view, filter): Self::Found, _: &Log) -> Result<(pb::CountReply, usize), ReadFailure> {
        Ok((pb::CountReply { count: view.count(filter.as_ref())?, ..Default::default() }, 0))
    }

    fn reply(outcome: Result<pb::CountReply, Refusal>, metadata: ReplyMetadata) -> pb::CountReply {
        let (reply, status) = split_outcome(outcome);
        pb::CountReply { status, leader: metadata.leader, epoch: metadata.epoch.0, ..reply }
    }
}

impl SessionRead for pb::CountRequest {
    fn answer(id: u64, reply: pb::CountReply, to: &mut pb::SessionAnswer) {
        to.push(&pb::Answer { id, kind: Some(answer::Kind::Count(reply)) });
    }
}

impl Read for pb::TraverseRequest {
    const KIND: ReadKind = ReadKind::Traverse;
    type Reply = pb::TraverseReply;
    type Found = (PageView, Option<RowFilter>);

    fn target(&self) -> pb::Target {
        self.target.unwrap_or_default()
    }

    fn find(&self, node: &Node, p: &LocalReplica) -> Result<Self::Found, Refusal> {
        let pages = PageRequest {
            limit: self.limit as usize,
            cursor: &self.cursor,
            skip_key: self.skip_key,
            distinct: self.distinct,
            newest: self.newest,
        };
        let filter = p.store.filter(self.filter.as_deref())?;
        Ok((p.store.view_page(self.index, pages, node.time.now())?, filter))
    }

    fn returned_bytes(reply: &pb::TraverseReply) -> usize {
        reply.rows.iter().map(|row| row.key.len() + row.value.len()).sum()
    }

    fn read(
        (view, filter): Self::Found,
        log: &Log,
    ) -> Result<(pb::TraverseReply, usize), ReadFailure> {
        let mut page = view.find(log)?.read()?;
        if let Some(filter) = filter {
            page.rows.retain(|row| filter.passes(&row.value));
        }
        let row = |PageRow { key, ts, value }| pb::TraverseRow { key, ts, value };
        let reply = pb::TraverseReply {
            rows: page.rows.into_iter().map(row).collect(),
            finished: page.next.is_none(),
            cursor: page.next.unwrap_or_default(),
            ..Default::default()
        };
        Ok((reply, 0))
    }

    fn reply(
        outcome: Result<pb::TraverseReply, Refusal>,
        metadata: ReplyMetadata,
    ) -> pb::TraverseReply {
        let (reply, status) = split_outcome(outcome);
        pb::TraverseReply {
            status,
            leader: metadata.leader,
            epoch: metadata.epoch.0,
            commit: metadata.commit.0,
            ..reply
        }
    }
}

impl SessionRead for pb::TraverseRequest {
    fn answer(id: u64, reply: pb::TraverseReply, to: &mut pb::SessionAnswer) {
        to.push(&pb::Answer { id, kind: Some(answer::Kind::Traverse(reply)) });
    }
}

impl Read for pb::AggregateRequest {
    const KIND: ReadKind = ReadKind::Aggregate;
    type Reply = pb::AggregateReply;
    /// The rows found, and whether to pause afterwards, so that a full-table query does not keep every core busy.
    type Found = (QueryView, bool);

    fn target(&self) -> pb::Target {
        self.target.unwrap_or_default()
    }

    fn follower_read_bound(&self) -> Option<(u64, Offset)> {
        follower_bound(self.from, self.at_least, self.at_least_uncleans)
    }

    fn is_long(&self) -> bool {
        true
    }

    fn extent(&self, p: &LocalReplica) -> Option<(KeyView, u64, Option<u64>)> {
        Some((p.store.view_key(self.index, self.key.as_deref()?, 0).ok()?, self.start, self.end))
    }

    fn find(&self, node: &Node, p: &LocalReplica) -> Result<Self::Found, Refusal> {
        if let Some(key) = &self.key {
            check_key(p, self.target(), self.index, key)?;
        }
        p.store.check_column_count(self.columns)?;
        let query = self.question.as_ref().ok_or(Malformed("question"))?;
        let asked = QueryRange {
            key: self.key.as_deref(),
            start: self.start,
            end: self.end,
            concurrent_writes: node.recent_writes.are_expected(node.log.end(), Instant::now()),
            cursor: &self.cursor,
        };
        let found = p.store.view_query(self.index, query, asked, node.time.now())?;
        Ok((found, asked.concurrent_writes && asked.key.is_none()))
    }

    fn read(
        (view, pauses): Self::Found,
        log: &Log,
    ) -> Result<(pb::AggregateReply, usize), ReadFailure> {
        if pauses { with_pause(|| view.aggregate(log)) } else { view.aggregate(log) }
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
    fn answer(id: u64, reply: pb::AggregateReply, to: &mut pb::SessionAnswer) {
        to.push(&pb::Answer { id, kind: Some(answer::Kind::Aggregate(reply)) });
    }
}

/// Decodes a timestamp comparison. Returns `None` if the request leaves it at the default.
fn decode_time_match(kind: i32) -> Result<Option<Match>, Refusal> {
    Ok(match pb::TimeMatch::try_from(kind) {
        Ok(pb::TimeMatch::Default) => None,
        Ok(pb::TimeMatch::Eq) => Some(Match::Eq),
        Ok(pb::TimeMatch::Le) => Some(Match::Le),
        Ok(pb::TimeMatch::Lt) => Some(Match::Lt),
        Ok(pb::TimeMatch::Gt) => Some(Match::Gt),
        Ok(pb::TimeMatch::Ge) => Some(Match::Ge),
        Err(_) => return Err(Malformed("type").into()),
    })
}
