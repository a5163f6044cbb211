//! Decides whether a client's write may enter the log.
//!
//! The order of the checks determines which error a client gets, and so whether and where it retries.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use stela_engine::format::SINGLE_REQUEST_LEVEL;
use stela_proto::tablet as pb;
use stela_shard::batch::PendingWork;
use stela_shard::dedup::RequestStatus;
use stela_shard::replica::RequestId;
use stela_types::code::{Code, Refusal};
use stela_types::idempotency::{FINGERPRINT_LEVEL, fingerprint_in};
use stela_types::ids::{Epoch, PartitionKey};
use stela_types::level::Level;
use stela_types::put_rows::{Row, Rows};
use stela_types::schema::{Ack, Signature, Table};

use super::encode::{encode, level_too_low};
use super::own_entries::prepare_append;
use super::routing::check_routing;
use super::{MAX_WAITING_WRITES, expiry_rules, standby_leader};
use crate::admission::Admission;
use crate::admission::large_write::EncodedWrite;
use crate::admission::request::Request;
use crate::node::Node;
use crate::replica::LocalReplica;

/// The first format level at which a deletion can carry a standalone request ID.
const DELETE_ONCE_LEVEL: Level = Level(4);
/// The table version of a write that is valid for every definition of its table.
const ANY_TABLE_VERSION: u32 = u32::MAX;
const TOO_MANY_KEYS: &str = "the partition cannot remember more idempotency keys: retry later, and send more rows per request or split the table";

/// A client's write, while its shard is locked.
pub(super) struct ClientWrite<'a> {
    pub(super) request: &'a Request,
    /// The entry of a large write, whose request then has no rows.
    pub(super) encoded: Option<&'a EncodedWrite>,
    pub(super) target: pb::Target,
    pub(super) id: RequestId,
    /// The size that the request had with its rows.
    pub(super) bytes: usize,
    pub(super) accepted_at: Instant,
    /// The cluster time in ms, which is read once per batch, after the shard is locked.
    pub(super) cluster_time: u64,
}

impl ClientWrite<'_> {
    pub(super) fn key(&self) -> PartitionKey {
        PartitionKey::new(self.target.tid, self.target.pid)
    }

    /// Returns whether the client has named this epoch, or none.
    pub(super) fn allows_epoch(&self, epoch: Epoch) -> bool {
        self.target.epoch == 0 || self.target.epoch == epoch.0
    }
}

/// A write that has passed all checks.
pub(super) struct ValidWrite {
    /// The body of the log entry.
    pub(super) body: Bytes,
    pub(super) level: Ack,
    /// Whether an earlier attempt is in the log.
    pub(super) status: RequestStatus,
    /// The table, if the write must be charged to the quotas of its database.
    pub(super) metered_table: Option<Arc<Table>>,
}

/// Decides whether a write may enter the log, and returns its entry. Any marker, split entry or expiry rules that
/// must precede the entry are added to `work`.
#[inline]
pub(super) fn validate_write(
    node: &Node,
    admission: &Admission,
    replica: &mut LocalReplica,
    work: &mut PendingWork<LocalReplica>,
    write: &ClientWrite<'_>,
) -> Result<ValidWrite, Refusal> {
    let ClientWrite { request, id, .. } = *write;
    check_leadership(replica, write)?;
    replica.store.check_signature(Signature(write.target.signature))?;
    // A removed standby finishes the backfills that its primary had begun.
    if !matches!(request, Request::Put(put) if put.filling) {
        node.cluster.standby.check_open(&replica.store.table().db)?;
    }
    prepare_append(node, replica, write.key(), work)?;
    let table_version = replica.store.table().version();
    check_definition(replica.store.table(), table_version, request)?;
    check_format_level(node, request)?;

    // Encoding validates the rows, and counts as load even if it fails.
    replica.work.add_write(write.bytes);
    let former_key_space = match write.encoded {
        Some(encoded) => encoded.former_key_space,
        None => request.check_keys(replica.store.table())?,
    };
    let body = match write.encoded {
        Some(encoded) => encoded.body_for(&replica.store, node.level())?,
        None => encode(node, &replica.store, request, node.level(), write.cluster_time)?,
    };
    let level = replica.core.ack_level(request.requested_ack());

    // A retry adds nothing to the log, so it must succeed even if the disk or a quota is full.
    let status = replica.dedup.lookup(id.session, id.seq, request.is_retry());
    if former_key_space.is_some() || matches!(request, Request::Delete(_)) {
        check_routing(replica, write, former_key_space, status)?;
    }
    let is_in_log = matches!(status, RequestStatus::Pending(_) | RequestStatus::Committed(_));
    let mut metered_table = None;
    if status == RequestStatus::New {
        check_new_request(table_version, request)?;
        check_backfill(replica.store.table(), request)?;
        check_resources(node, write)?;
        if !replica.dedup.has_room_for(id.seq, write.cluster_time) {
            return Err(Refusal::new(Code::Busy, TOO_MANY_KEYS));
        }
        metered_table = check_quotas(admission, replica.store.table(), write)?;
        expiry_rules::lift_before_write(node, replica, write.key(), work)?;
    } else if is_in_log && !standby_leader::may_answer_retry(node, replica) {
        return Err(Code::NotServing.into());
    } else if replica.dedup.is_reused(id.session, id.seq) {
        return Err(Code::IdempotencyKeyReused.into());
    }

    Ok(ValidWrite { body, level, status, metered_table })
}

/// Checks that the replica is the leader that the client expects, and can take another write.
#[inline]
fn check_leadership(replica: &LocalReplica, write: &ClientWrite<'_>) -> Result<(), Refusal> {
    if let Some(loading) = replica.loading() {
        return Err(loading.refusal());
    }
    if replica.health.is_suspended() {
        return Err(Code::NotServing.into());
    }

    if !replica.core.leads() {
        return Err(Code::TableIsFollower.into());
    }
    if replica.waiting.len() >= MAX_WAITING_WRITES {
        return Err(Code::Busy.into());
    }
    if !write.allows_epoch(replica.core.epoch()) {
        return Err(Code::StaleEpoch.into());
    }
    Ok(())
}

/// Checks that the table's definition, which has `table_version`, is recent enough and still wants a backfill's rows.
#[inline]
fn check_definition(table: &Table, table_version: u32, request: &Request) -> Result<(), Refusal> {
    let client_version = request.version();
    if client_version > table_version && client_version != ANY_TABLE_VERSION {
        // The client knows a newer table version, which this tablet will receive soon.
        return Err(Code::NotServing.into());
    }

    if let Request::Put(put) = request
        && put.filling
        && !Rows::of(put).all(|row| targets_only_filling_index(table, row))
    {
        let text = "the index is not being filled any more";
        return Err(Refusal::new(Code::AddIndexFailed, text));
    }
    Ok(())
}

/// Returns whether a row goes into the index that is being filled, and into no other.
fn targets_only_filling_index(table: &Table, mut row: Row<'_>) -> bool {
    let filling = table.filling().map(|(index, _)| index);
    row.dimensions.all(|dimension| Some(dimension.index as usize) == filling)
}

/// Checks that the active format level can store a standalone request ID, if the write has one.
#[inline]
fn check_format_level(node: &Node, request: &Request) -> Result<(), Refusal> {
    if request.put().is_some_and(|put| put.once) && node.level() < SINGLE_REQUEST_LEVEL {
        return Err(level_too_low(node.level()));
    }

    // In these cases, the client learned of the new format level before this tablet did.
    if fingerprint_in(request.id().seq).is_some() && node.level() < FINGERPRINT_LEVEL {
        return Err(Code::NotServing.into());
    }
    if matches!(request, Request::Delete(delete) if delete.once) && node.level() < DELETE_ONCE_LEVEL
    {
        return Err(Code::NotServing.into());
    }
    Ok(())
}

/// Rejects the requests that are valid only as retries: probes, and writes for an older version of the table.
#[inline]
fn check_new_request(table_version: u32, request: &Request) -> Result<(), Code> {
    if matches!(request, Request::Delete(delete) if delete.probe) {
        return Err(Code::KeyNotFound);
    }
    if request.version() < table_version {
        return Err(Code::StaleTable);
    }
    Ok(())
}

/// Makes a new version of a point wait for a backfill, which may have read the old one and would add it afterwards.
#[inline]
fn check_backfill(table: &Table, request: &Request) -> Result<(), Refusal> {
    let Some(merge) = request.put().and_then(|put| put.merge.as_ref()) else { return Ok(()) };
    let may_replace = merge.mode() == pb::MergeMode::Covered
        || merge.expected.iter().any(|version| *version != 0);
    match table.filling() {
        Some((_, index)) if may_replace && table.options.replace.is_nothing() => {
            let text = format!(
                "a stored point cannot change while the index {} is being backfilled: retry afterwards",
                index.name
            );
            Err(Refusal::new(Code::Busy, text))
        }
        _ => Ok(()),
    }
}

/// Rejects a put if the disk or the memory is full. Deletions are accepted, because they free memory.
#[inline]
fn check_resources(node: &Node, write: &ClientWrite<'_>) -> Result<(), Code> {
    let is_put = write.request.put().is_some();
    if node.resources.is_disk_low() && is_put {
        return Err(Code::DiskFull);
    }
    if node.resources.is_out_of_memory(write.key().tid) && is_put {
        return Err(Code::MemoryFull);
    }
    Ok(())
}

/// Checks the quotas of the table's database. Returns the table if the write must be charged to them.
#[inline]
fn check_quotas(
    admission: &Admission,
    table: &Arc<Table>,
    write: &ClientWrite<'_>,
) -> Result<Option<Arc<Table>>, Refusal> {
    if !admission.has_quotas.load(Ordering::Relaxed) || !write.request.is_subject_to_quotas() {
        return Ok(None);
    }

    // The request ID has not been recorded yet, so the client can send a rejected put again.
    let is_continuation = write.request.put().is_some_and(|put| put.continuation);
    admission.quotas.lock().check(&table.db, write.bytes, is_continuation, write.accepted_at)?;
    Ok(Some(table.clone()))
}
