//! The primary's side: serves committed entries, snapshots and checksums to the tablets of its standbys (X5, X8).
//! A standby serves its histories and snapshots to a primary that is being repaired (X17).

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::stream;
use stela_common::clock::Millis;
use stela_common::log::{self, Log, Position};
use stela_engine::recovery::offset_index::{OffsetIndex, read_entries};
use stela_proto::standby as pb;
use stela_proto::standby::partition_data::Offer as OfferMessage;
use stela_proto::standby::source_server::{Source, SourceServer};
use stela_standby::leader::{FetchRequest, Offer};
use stela_standby::role::{Mode, Role};
use stela_standby::split::SplitFacts;
use stela_standby::watermark::Watermark;
use stela_standby::wire::{history, level};
use stela_types::code::{Code, Refusal};
use stela_types::ids::{Offset, PartitionId, PartitionKey, StreamId, TableId, TabletId};
use stela_types::route::murmur64;
use stela_types::schema::Table;
use stela_types::wire;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use super::compression::{MAX_MESSAGE_BYTES, compress};
use super::{Standby, verify};
use crate::node::{Node, Shard, ShardContext};
use crate::replica::LocalReplica;
use crate::replication::rebuild::{FileRequest, Outgoing};
use crate::write::standby_leader::Leader;

/// A reply has about this many bytes of entries per partition, and `MAX_REPLY_BYTES` in total.
const MAX_PARTITION_BYTES: usize = 1 << 20;
const MAX_REPLY_BYTES: usize = 4 << 20;
/// The length of the shared log that is searched for one partition's entries per request.
const MAX_SEARCHED_BYTES: u64 = 16 << 20;
const COPY_CHUNK_BYTES: usize = 256 << 10;
/// The size limit of a request, which has about 100 bytes per partition.
const MAX_REQUEST_BYTES: usize = 16 << 20;
/// The bit that distinguishes a standby's transfer ID from the ID of a tablet.
const STANDBY_ID_BIT: u32 = 1 << 31;

/// Returns the gRPC service for the tablets of standby clusters.
pub(crate) fn source_service(standby: Arc<Standby>) -> SourceServer<impl Source> {
    SourceServer::new(SourceService(standby))
        .max_decoding_message_size(MAX_REQUEST_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// Returns the ID under which a snapshot is retained for a standby, as for a follower. No tablet has that ID.
fn transfer_id(caller: Option<pb::Caller>) -> TabletId {
    TabletId(caller.unwrap_or_default().cluster as u32 | STANDBY_ID_BIT)
}

struct SourceService(Arc<Standby>);

impl SourceService {
    /// Checks that this cluster or the caller is the primary. Returns its role, and the local ID of each table.
    fn accept(
        &self,
        caller: Option<&pb::Caller>,
    ) -> Result<(Role, BTreeMap<u64, TableId>), Status> {
        let node = &self.0.node;
        if !caller.is_some_and(|caller| node.cluster.standby.is_member(caller)) {
            return Err(Status::failed_precondition(
                "this tablet's cluster does not have that standby",
            ));
        }
        self.check_level(caller)?;

        // A standby serves only its primary, which fetches from it during a repair (X17).
        let is_from_primary = |role: &Role| {
            caller.is_some_and(|caller| caller.cluster == role.generation().primary.0)
        };
        let role = node
            .cluster
            .standby
            .role()
            .filter(|role| role.mode() != Mode::Standby || is_from_primary(role));
        let role =
            role.ok_or_else(|| Status::unavailable("this tablet's cluster is not the primary"))?;

        let control = node.control();
        let tables = control
            .tables
            .values()
            .filter_map(|hosted| Some((hosted.table.stream?.0, hosted.table.tid)));
        Ok((role, tables.collect()))
    }

    /// Rejects a standby that may not understand this tablet's entries and snapshots (X14).
    fn check_level(&self, caller: Option<&pb::Caller>) -> Result<(), Status> {
        let own = self.0.node.level();
        let standby = level(caller.map_or(0, |caller| caller.level));
        if standby >= own {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "the primary is at format level {own}, but the standby is at level {standby}: upgrade the standby's servers and let its level rise (see stela cluster level)"
        )))
    }

    /// Like [`accept`](Self::accept), for one partition that this tablet must lead.
    fn accept_partition(
        &self,
        caller: Option<&pb::Caller>,
        stream: u64,
        pid: u32,
    ) -> Result<PartitionKey, Status> {
        let (role, tables) = self.accept(caller)?;
        let key = tables.get(&stream).map(|tid| PartitionKey { tid: *tid, pid: PartitionId(pid) });

        let node = &self.0.node;
        let is_led = |key: &PartitionKey| {
            let mut shard = node.shard(*key);
            let replica = shard.partitions.get_mut(key);
            replica.is_some_and(|replica| Leader::new(node, replica, *key, role).is_some())
        };
        key.filter(is_led)
            .ok_or_else(|| Status::unavailable("this tablet does not lead the partition"))
    }
}

#[tonic::async_trait]
impl Source for SourceService {
    async fn fetch(
        &self,
        request: Request<pb::FetchRequest>,
    ) -> Result<Response<pb::FetchReply>, Status> {
        let pb::FetchRequest { caller, partitions } = request.into_inner();
        let (role, tables) = self.accept(caller.as_ref())?;

        let node = self.0.node.clone();
        let collect = move || {
            compress(&read_partitions(&node, role, &tables, transfer_id(caller), &partitions))
        };
        let compressed = tokio::task::spawn_blocking(collect)
            .await
            .map_err(|_| Status::unavailable("the tablet stops"))??;

        // The level may have risen while the entries were read.
        self.check_level(caller.as_ref())?;
        self.0.limiter.take(compressed.len()).await;
        Ok(Response::new(pb::FetchReply { compressed }))
    }

    async fn copy(
        &self,
        request: Request<pb::CopyRequest>,
    ) -> Result<Response<BoxStream<pb::CopyChunk>>, Status> {
        let pb::CopyRequest { caller, stream, pid, reaching, snapshot_id, offset, run_id, history } =
            request.into_inner();
        let key = self.accept_partition(caller.as_ref(), stream, pid)?;
        let standby = self.0.clone();
        let permit = standby.outgoing_copies.clone().acquire_owned().await;
        let permit = permit.map_err(|_| Status::unavailable("the tablet stops"))?;

        let peer = transfer_id(caller);
        let file_request = FileRequest { snapshot_id, run_id, offset, history };
        let file =
            Outgoing::open(&standby.maintenance, key, peer, file_request, Offset(reaching), permit)
                .await?;
        self.check_level(caller.as_ref())?;

        let chunks = stream::try_unfold((file, standby), async |(mut file, standby)| {
            if file.is_finished() {
                return Ok(None);
            }
            let compressed = compress(&file.read_chunk(COPY_CHUNK_BYTES).await?)?;
            standby.limiter.take(compressed.len()).await;
            Ok(Some((pb::CopyChunk { compressed }, (file, standby))))
        });
        Ok(Response::new(Box::pin(chunks)))
    }

    async fn checksum(
        &self,
        request: Request<pb::ChecksumRequest>,
    ) -> Result<Response<pb::ChecksumReply>, Status> {
        let request = request.into_inner();
        let key = self.accept_partition(request.caller.as_ref(), request.stream, request.pid)?;
        let indexes = verify::checksums(&self.0, key, &history(request.history.as_ref())?).await;
        Ok(Response::new(match indexes {
            Ok(indexes) => pb::ChecksumReply { status: wire::ok(), indexes },
            Err(refusal) => {
                pb::ChecksumReply { status: wire::refused(&refusal), indexes: Vec::new() }
            }
        }))
    }
}

/// The location of committed entries, which are read without the shard lock.
enum EntryLocation {
    /// The positions of entries that are still tracked in memory.
    Recent(Vec<Position>),
    /// Older entries, which are searched for with the sparse index.
    Indexed { index: OffsetIndex, from: Offset, to: Offset },
}

impl EntryLocation {
    /// Locates the entries that start at `from`, up to `commit` at most.
    fn new(replica: &LocalReplica, from: Offset, commit: Offset) -> Self {
        let entries = &replica.entries;
        if entries.recent(from).is_some() {
            let recent = (from.0..=commit.0).map_while(|offset| entries.recent(Offset(offset)));
            return Self::Recent(recent.map(|entry| entry.at).collect());
        }

        let (index, limit) = entries.offset_index.slice(from, MAX_SEARCHED_BYTES);
        let to = limit.map_or(commit, |limit| limit.min(commit));
        Self::Indexed { index, from, to }
    }

    /// Reads at least one entry, and about `budget` bytes.
    fn read(self, log: &Log, key: PartitionKey, budget: usize) -> Result<Vec<u8>, String> {
        let mut raw = Vec::new();
        match self {
            Self::Recent(positions) => {
                for position in positions {
                    raw.extend_from_slice(
                        log.read(position).map_err(|error| error.to_string())?.raw(),
                    );
                    if raw.len() >= budget {
                        break;
                    }
                }
            }
            Self::Indexed { index, from, to } => {
                let records = read_entries(log, &index, key, from, to, budget)
                    .map_err(|error| error.to_string())?;
                for record in &records {
                    raw.extend_from_slice(record.raw());
                }
            }
        }
        Ok(raw)
    }
}

/// Answers the requests of one fetch. The partitions share one budget, and an error in one does not fail the others.
fn read_partitions(
    node: &Node,
    role: Role,
    tables: &BTreeMap<u64, TableId>,
    standby: TabletId,
    requests: &[pb::PartitionFetch],
) -> pb::Fetched {
    let mut budget = MAX_REPLY_BYTES;
    let mut partitions = Vec::with_capacity(requests.len());
    for request in requests {
        let outcome = match tables.get(&request.stream) {
            Some(tid) => {
                let key = PartitionKey { tid: *tid, pid: PartitionId(request.pid) };
                read_partition(node, role, key, standby, request, budget)
            }
            None => Err(Code::TableNotFound.into()),
        };
        let data = outcome.unwrap_or_else(|refusal| pb::PartitionData {
            offer: wire::refused(&refusal).map(OfferMessage::Error),
            ..Default::default()
        });

        budget = budget.saturating_sub(data.records.len());
        partitions.push(data);
    }
    pb::Fetched { partitions }
}

/// Answers the request for one partition, with up to `budget` bytes of entries. This may wait for the disk.
fn read_partition(
    node: &Node,
    role: Role,
    key: PartitionKey,
    standby: TabletId,
    request: &pb::PartitionFetch,
    budget: usize,
) -> Result<pb::PartitionData, Refusal> {
    let (mut data, location) =
        node.with_shard(key, |context| offer(context, role, key, request))?;

    // A standby that needs no old entries has caught up after its copy, if it had one.
    let offers_entries = matches!(data.offer, Some(OfferMessage::EntriesAfter(_)));
    let needs_old_entries = matches!(location, Some(EntryLocation::Indexed { .. }));
    if offers_entries && !needs_old_entries {
        node.transfers.on_follower_joined(key, standby);
    }

    if let Some(location) = location
        && budget > 0
        && !request.history_only
    {
        let is_first_copy = data.offer == Some(OfferMessage::EntriesAfter(0));
        let budget =
            if is_first_copy { MAX_PARTITION_BYTES } else { budget.min(MAX_PARTITION_BYTES) };
        let raw = location.read(&node.log, key, budget);
        data.records = raw.map_err(|error| Refusal::new(Code::NotServing, error))?.into();
        if is_first_copy {
            replace_partial_copy(&mut data);
        }
    }
    Ok(data)
}

/// Offers a snapshot instead of a first copy that needs several replies. If the standby were promoted in between, its
/// part of the log would pass for a complete copy that merely lags (X5, X15).
fn replace_partial_copy(data: &mut pb::PartitionData) {
    let last = data.history.as_ref().map_or(0, |history| history.last);
    if (log::parse(&data.records).count() as u64) < last {
        data.offer = Some(OfferMessage::SnapshotReaching(last));
        data.records.clear();
    }
}

/// Returns a cluster time before which the partition's leader has every acknowledged write (X8).
fn complete_until(node: &Node, shard: &Shard, key: PartitionKey) -> Option<u64> {
    // The time is taken first: if the leader still has its permits afterwards, it has every earlier write.
    let time_ms = node.time.now();
    let now = Millis::now();
    let core = &shard.partitions.get(&key)?.core;
    let has_permits_within = |age_ms: u64| {
        core.may_read(Millis(now.0.saturating_sub(age_ms)), now, &shard.env()).is_ok()
    };
    if has_permits_within(node.config.timing.read_lease.as_millis() as u64) {
        return Some(time_ms);
    }

    // The permits of a distant follower have expired, but still cover the time before they were requested.
    let max_age_ms = node.config.timing.replica_lag.as_millis() as u64;
    has_permits_within(max_age_ms).then(|| time_ms.saturating_sub(max_age_ms))
}

/// Decides what a standby gets, and locates the entries.
fn offer(
    context: &mut ShardContext<'_>,
    role: Role,
    key: PartitionKey,
    request: &pb::PartitionFetch,
) -> Result<(pb::PartitionData, Option<EntryLocation>), Refusal> {
    let ShardContext { node, shard, work } = context;
    let complete_until = complete_until(node, shard, key);
    let replica = shard.partitions.get_mut(&key).ok_or(Code::TableNotFound)?;
    let leader = Leader::new(node, replica, key, role)
        .filter(|leader| leader.stream == StreamId(request.stream));
    let mut leader = leader.ok_or(Code::NotServing)?;

    // A primary that is being repaired first asks its standby for the history alone (X17).
    if role.mode() == Mode::Standby && request.history_only {
        let history = Some((&leader.committed()).into());
        return Ok((pb::PartitionData { history, ..Default::default() }, None));
    }
    leader.append_own_marker(node, work)?;

    let committed = leader.committed();
    let entries = &leader.replica.entries;
    let standby = FetchRequest {
        history: history(request.history.as_ref())?,
        rewind_limit: Offset(request.rewind_limit),
    };
    let offer =
        leader.view.offer(&committed, entries.last_trimmed(), &standby).ok_or(Code::NotServing)?;

    let missing_split = missing_split(&leader, request.partition_num, committed.last());
    let limit = missing_split.map_or(committed.last(), |split| Offset(split.limit));

    // An abbreviated history may hide the entries that both logs share, so the standby is asked for all markers.
    let common = committed.common_offset(&standby.history);
    let (offer, next) = match offer {
        _ if common == Offset(0) && !request.has_all_markers => {
            (OfferMessage::NeedsAllMarkers(true), None)
        }
        // An empty standby must get all committed entries in one copy; see `replace_partial_copy`.
        Offer::SnapshotReaching(_) if standby.history.last() == Offset(0) => {
            (OfferMessage::SnapshotReaching(committed.last().0), None)
        }
        Offer::SnapshotReaching(offset) => (OfferMessage::SnapshotReaching(offset.0), None),
        // Entries are sent only if they continue the standby's log. One that must rewind would discard them.
        Offer::EntriesAfter(offset) => {
            let is_wanted = offset == standby.history.last() && offset < limit;
            (OfferMessage::EntriesAfter(offset.0), is_wanted.then(|| offset.next()))
        }
    };
    let location = next.map(|next| EntryLocation::new(leader.replica, next, limit));

    // The parent's log says nothing about the writes to a child that the standby lacks.
    let complete_until = complete_until.filter(|_| missing_split.is_none());
    let watermark = complete_until.and_then(|time_ms| Watermark::new(&committed, time_ms));
    let data = pb::PartitionData {
        offer: Some(offer),
        history: Some((&committed.since(common)).into()),
        watermark_time: watermark.map_or(0, |watermark| watermark.time_ms),
        missing_split,
        ..describe_table(leader.replica.store.table())
    };
    Ok((data, location))
}

/// Returns the partition's first split whose child a standby with `count` partitions lacks (S13).
fn missing_split(leader: &Leader<'_>, count: u32, commit: Offset) -> Option<pb::MissingSplit> {
    let store = &leader.replica.store;
    let partitioning = store.table().partitioning();
    let child = partitioning.with_count(count).key_space(leader.key.pid).child_half().pid;

    // The entry has the original split point. A former standby may have had another one, or none.
    let entry = store.splits().iter().find(|entry| entry.child() == child);
    let own_point = leader.replica.core.view().and_then(|view| view.split_point(child));
    let facts = SplitFacts {
        is_defined: child.0 < partitioning.count(),
        point: entry.and_then(|entry| entry.split_point).or(own_point.map(|point| point.offset)),
        entry: entry.map(|entry| entry.offset),
    };
    facts.fetch_limit(commit).map(|limit| pb::MissingSplit { child: child.0, limit: limit.0 })
}

/// Returns the fields of a reply with which a standby checks that its table definition is current (X12).
fn describe_table(table: &Table) -> pb::PartitionData {
    pb::PartitionData {
        filled_version: table.filled_version(),
        ttl_hash: Some(ttl_hash(table)),
        columns: u32::try_from(table.columns.len()).unwrap_or(u32::MAX),
        indexes: u32::try_from(table.indexes.len()).unwrap_or(u32::MAX),
        ..Default::default()
    }
}

/// Returns a hash of the TTLs. Entries expire rows, so a standby must have accepted a TTL before it stores them (X12).
pub(super) fn ttl_hash(table: &Table) -> u64 {
    let fields = table
        .indexes
        .iter()
        .flat_map(|index| [index.ttl.kind as u64, index.ttl.abs, index.ttl.lat]);
    fields.fold(table.ttl_changed, |hash, field| murmur64(&field.to_le_bytes(), hash))
}
