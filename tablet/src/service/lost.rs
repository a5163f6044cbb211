//! Lists, reads and deletes the log tails in `lost+found`.

use std::io;

use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::wire;

use crate::disk::Files;
use crate::lost::{LostEntry, TailCounts, TailFileName, TailReadOutcome};
use crate::store::entry::{Content, RowSelector};

/// The page size of a listing. It is small because each file is read completely to count its entries.
const MAX_FILES_PER_REPLY: usize = 100;

/// Lists the saved tails, optionally filtered by table or partition.
pub(super) fn list(files: &Files, request: &pb::LostListRequest) -> pb::LostListReply {
    let refuse = |refusal: &Refusal| pb::LostListReply {
        status: wire::refused(refusal),
        ..Default::default()
    };
    let after = match request.after.as_str() {
        "" => None,
        text => match parse_name(text) {
            Ok(name) => Some(name),
            Err(refusal) => return refuse(&refusal),
        },
    };
    let names = match files.tails() {
        Ok(names) => names,
        Err(e) => {
            let text = format!("cannot read lost+found: {e}");
            return refuse(&Refusal::new(Code::InvalidParameter, text));
        }
    };
    let wanted = |name: &TailFileName| {
        Some(*name) > after
            && request.tid.is_none_or(|t| t == name.key.tid.0)
            && request.pid.is_none_or(|p| p == name.key.pid.0)
    };
    let names: Vec<TailFileName> = names.into_iter().filter(wanted).collect();
    let finished = names.len() <= MAX_FILES_PER_REPLY;
    let files = names
        .into_iter()
        .take(MAX_FILES_PER_REPLY)
        .map(|name| describe_file(files, name))
        .collect();
    pb::LostListReply { status: wire::ok(), files, finished }
}

fn describe_file(files: &Files, name: TailFileName) -> pb::LostFile {
    let (bytes, saved, count, ended) = match files.tail(name) {
        Ok(tail) => {
            let (count, ended) = tail.count();
            (tail.bytes(), tail.saved_at_ms(), count, ended)
        }
        Err(e) => (0, 0, TailCounts::default(), TailReadOutcome::Damaged(e.to_string())),
    };
    pb::LostFile {
        name: name.to_string(),
        tid: name.key.tid.0,
        pid: name.key.pid.0,
        epoch: name.epoch.0,
        first: name.first.0,
        last: name.last.0,
        entries: count.entries,
        rows: count.rows,
        deletes: count.deletes,
        bytes,
        saved,
        damage: if let TailReadOutcome::Damaged(reason) = ended { reason } else { String::new() },
    }
}

/// Reads one page of entries from a tail.
pub(super) fn read(files: &Files, request: &pb::LostReadRequest) -> pb::LostReadReply {
    let opened = parse_name(&request.name).and_then(|name| {
        files.tail(name).map_err(|e| match e.kind() {
            io::ErrorKind::NotFound => not_found_error(&request.name),
            _ => Refusal::new(Code::InvalidParameter, format!("cannot read {name}: {e}")),
        })
    });
    let tail = match opened {
        Ok(tail) => tail,
        Err(refusal) => {
            let status = wire::refused(&refusal);
            return pb::LostReadReply { status, ..Default::default() };
        }
    };
    let mut entries = Vec::new();
    let ended = tail.read(request.at, |found| entries.push(entry(found)));
    let (next, damage) = match ended {
        TailReadOutcome::More(next) => (next, String::new()),
        TailReadOutcome::Whole => (0, String::new()),
        TailReadOutcome::Damaged(reason) => (0, reason),
    };
    pb::LostReadReply { status: wire::ok(), entries, next, damage }
}

/// Deletes a tail at an operator's request.
pub(super) fn remove(files: &Files, request: &pb::LostRemoveRequest) -> pb::ReplicaReply {
    let removed = parse_name(&request.name).and_then(|name| {
        files.remove_tail(name).map_err(|e| match e.kind() {
            io::ErrorKind::NotFound => not_found_error(&request.name),
            _ => Refusal::new(Code::InvalidParameter, format!("cannot delete {name}: {e}")),
        })
    });
    let status = removed.map_or_else(|refusal| wire::refused(&refusal), |()| wire::ok());
    pb::ReplicaReply { status }
}

fn parse_name(text: &str) -> Result<TailFileName, Refusal> {
    TailFileName::parse(text).ok_or_else(|| not_found_error(text))
}

fn not_found_error(name: &str) -> Refusal {
    Refusal::new(Code::InvalidParameter, format!("there is no {name:?} in lost+found"))
}

fn entry((offset, epoch, entry): LostEntry<'_>) -> pb::LostEntry {
    let (mut rows, mut deletes) = (Vec::new(), Vec::new());
    match entry.content() {
        Content::Rows(found) => rows.extend(found.map(|row| {
            pb::LostRow {
                dimensions: row
                    .dimensions
                    .map(|d| pb::LostDimension {
                        index: index(d.index),
                        ts: d.ts,
                        key: d.key.to_vec().into(),
                    })
                    .collect(),
                value: row.value.to_vec().into(),
            }
        })),
        Content::Deletes(found) => deletes.extend(found.filter_map(|delete| {
            let (newest, oldest) = match delete.which {
                RowSelector::Nothing => return None,
                RowSelector::Key(_) => (None, None),
                RowSelector::Times { newest, oldest, .. } => (Some(newest), oldest),
                RowSelector::Row { ts, .. } => (ts, ts.and_then(|ts| ts.checked_sub(1))),
            };
            let key = delete.which.key().unwrap_or_default().to_vec().into();
            Some(pb::LostDelete { index: index(delete.index), key, newest, oldest })
        })),
        Content::Expiry(_) | Content::ExpiryRules(_) | Content::Marker(_) => {}
    }
    let (session, seq) = (entry.session(), entry.seq());
    pb::LostEntry { offset: offset.0, epoch: epoch.0, session, seq, rows, deletes }
}

/// Converts an index number, which is stored as 16 bits and therefore always fits.
fn index(at: usize) -> u32 {
    u32::try_from(at).unwrap_or(u32::MAX)
}
