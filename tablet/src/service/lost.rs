//! Lists, reads and deletes the files in `lost+found`.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use stela_engine::entry::{Content, Delete, PutCondition, Row, RowSelector, SplitEntry};
use stela_proto::tablet as pb;
use stela_types::code::{Code, Refusal};
use stela_types::wire;

use crate::directory::files::Files;
use crate::directory::lost_found::{
    LostEntry, Origin, SavedName, SavedSnapshot, TailFileName, TailReadOutcome, directory,
};

/// The page size of a listing. It is small because each tail is read completely to count its entries.
const MAX_FILES_PER_REPLY: usize = 100;

/// The snapshot that is being read. It stays open between pages, because opening it verifies the whole file.
pub(super) type OpenSnapshot = Mutex<Option<Arc<SavedSnapshot>>>;

/// Lists the saved files, optionally filtered by table or partition.
pub(super) fn list(files: &Files, request: &pb::LostListRequest) -> pb::LostListReply {
    list_page(files, request).unwrap_or_else(|refusal| pb::LostListReply {
        status: wire::refused(&refusal),
        ..Default::default()
    })
}

fn list_page(files: &Files, request: &pb::LostListRequest) -> Result<pb::LostListReply, Refusal> {
    let after = if request.after.is_empty() { None } else { Some(parse_name(&request.after)?) };
    let names = directory::list(files, |key| {
        request.tid.is_none_or(|tid| tid == key.tid.0)
            && request.pid.is_none_or(|pid| pid == key.pid.0)
    });
    let mut names = names.map_err(|error| {
        Refusal::new(Code::InvalidParameter, format!("cannot read lost+found: {error}"))
    })?;

    names.retain(|name| {
        let follows_cursor = after.as_ref().is_none_or(|after| name > after);
        let is_requested_kind = request.snapshots || matches!(name, SavedName::Tail(_));
        follows_cursor && is_requested_kind
    });

    let finished = names.len() <= MAX_FILES_PER_REPLY;
    let files = names.iter().take(MAX_FILES_PER_REPLY).map(|name| describe(files, name)).collect();
    Ok(pb::LostListReply { status: wire::ok(), files, finished })
}

/// Reads the origin of a file. The rows stay readable without it, like those that an earlier version has saved.
fn origin_of(files: &Files, name: &SavedName) -> Option<Origin> {
    let warn = |error: &io::Error| tracing::warn!(%error, "cannot read the origin of a saved file");
    files.origin(name).inspect_err(warn).ok().flatten()
}

fn describe(files: &Files, name: &SavedName) -> pb::LostFile {
    let kind = match name {
        SavedName::Tail(_) => pb::LostKind::Tail,
        SavedName::Snapshot(..) => pb::LostKind::Snapshot,
        SavedName::Run(..) => pb::LostKind::Run,
    };
    let mut file = pb::LostFile {
        name: name.to_string(),
        tid: name.key().tid.0,
        pid: name.key().pid.0,
        kind: kind.into(),
        ..Default::default()
    };

    let origin = origin_of(files, name);
    let described = match name {
        SavedName::Tail(tail) => describe_tail(files, *tail, origin.as_ref(), &mut file),
        _ => describe_snapshot(files, name, origin.as_ref(), &mut file),
    };
    if let Err(error) = described {
        file.damage = error.to_string();
    }

    let Some(origin) = origin else { return file };
    let shared_put = origin.shared_put.map(|put| pb::LostSharedPut {
        offset: put.offset.0,
        key_hash: put.key_hash,
        ts: put.ts,
        value_hash: put.value_hash,
    });
    pb::LostFile {
        saved: origin.saved_at,
        save_id: origin.save_id,
        table: Some((&origin.table).into()),
        shares_no_rows: origin.shares_no_rows,
        shared_put,
        applied: origin.applied.0,
        ..file
    }
}

fn describe_tail(
    files: &Files,
    name: TailFileName,
    origin: Option<&Origin>,
    file: &mut pb::LostFile,
) -> io::Result<()> {
    file.epoch = name.epoch.0;
    file.first = name.first.0;
    file.last = name.last.0;

    let tail = files.tail(name)?;
    file.bytes = tail.bytes();
    file.saved = tail.saved_at_ms();

    let (counts, outcome) = tail.count(origin);
    file.entries = counts.entries;
    file.rows = counts.rows;
    file.deletes = counts.deletes;
    file.oldest = counts.oldest;
    file.newest = counts.newest;
    file.first_time = counts.first_time;
    file.last_epoch = counts.last_epoch.0;
    file.splits = counts.splits.iter().map(encode_split).collect();
    if let TailReadOutcome::Damaged(reason) = outcome {
        file.damage = reason;
    }
    Ok(())
}

fn describe_snapshot(
    files: &Files,
    name: &SavedName,
    origin: Option<&Origin>,
    file: &mut pb::LostFile,
) -> io::Result<()> {
    let handle = files.disk().open(&files.saved_path(name))?;
    file.bytes = handle.len()?;
    file.saved = handle.modified_ms().unwrap_or(0);

    let snapshot = SavedSnapshot::open(files, name)?;
    file.bytes = snapshot.bytes();
    file.rows = snapshot.rows(origin.map(|origin| &origin.table));
    if let Some(header) = snapshot.header() {
        file.epoch = header.last_epoch.0;
        file.first = 1;
        file.last = header.offset.0;
        file.last_epoch = header.last_epoch.0;
        file.splits = header.splits.iter().map(encode_split).collect();
    }
    file.damage = snapshot.damage.unwrap_or_default();
    Ok(())
}

fn encode_split(split: &SplitEntry) -> pb::LostSplit {
    pb::LostSplit { child: split.child().0, offset: split.offset.0 }
}

/// Reads one page of a file.
pub(super) fn read(
    files: &Files,
    open: &OpenSnapshot,
    request: &pb::LostReadRequest,
) -> pb::LostReadReply {
    let page = parse_name(&request.name).and_then(|name| {
        let page = match name {
            SavedName::Tail(tail) => read_tail(files, tail, request.at),
            _ => read_snapshot(files, open, &name, request),
        };
        page.map_err(|error| file_error("read", &name, &error))
    });

    page.unwrap_or_else(|refusal| pb::LostReadReply {
        status: wire::refused(&refusal),
        ..Default::default()
    })
}

fn read_tail(files: &Files, name: TailFileName, position: u64) -> io::Result<pb::LostReadReply> {
    let origin = origin_of(files, &SavedName::Tail(name));
    let mut reply = pb::LostReadReply { status: wire::ok(), ..Default::default() };
    let push = |entry: LostEntry<'_>| reply.entries.push(encode_entry(entry, origin.as_ref()));
    match files.tail(name)?.read(position, push) {
        TailReadOutcome::More(next) => reply.next = next,
        TailReadOutcome::Whole => {}
        TailReadOutcome::Damaged(reason) => reply.damage = reason,
    }
    Ok(reply)
}

fn read_snapshot(
    files: &Files,
    open: &OpenSnapshot,
    name: &SavedName,
    request: &pb::LostReadRequest,
) -> io::Result<pb::LostReadReply> {
    // A client of version 0.4 drops the cursor, and would read the first page forever.
    let is_first_page = request.cursor.is_empty();
    if is_first_page && request.at != 0 {
        return Err(io::Error::other("reading a snapshot needs a client of version 0.5 or later"));
    }

    let cached = open.lock().clone().filter(|snapshot| snapshot.name == *name && !is_first_page);
    let snapshot = match cached {
        Some(snapshot) => snapshot,
        None => Arc::new(SavedSnapshot::open(files, name)?),
    };
    let page = snapshot.read(&request.cursor).ok_or_else(|| io::Error::other("invalid cursor"))?;

    let mut entry = pb::LostEntry { rows: page.rows, ..Default::default() };
    if let Some(header) = snapshot.header() {
        entry.offset = header.offset.0;
        entry.epoch = header.last_epoch.0;
    }

    let has_more = !page.cursor.is_empty();
    *open.lock() = has_more.then_some(snapshot);
    Ok(pb::LostReadReply {
        status: wire::ok(),
        entries: vec![entry],
        next: has_more.into(),
        cursor: page.cursor,
        damage: page.damage.unwrap_or_default(),
    })
}

/// Deletes a file at an operator's request.
pub(super) fn remove(
    files: &Files,
    open: &OpenSnapshot,
    request: &pb::LostRemoveRequest,
) -> pb::ReplicaReply {
    // A file keeps its disk space for as long as it is mapped.
    open.lock().take();

    let removed = parse_name(&request.name).and_then(|name| {
        directory::remove(files, &name).map_err(|error| file_error("delete", &name, &error))
    });
    let status = removed.map_or_else(|refusal| wire::refused(&refusal), |()| wire::ok());
    pb::ReplicaReply { status }
}

fn parse_name(text: &str) -> Result<SavedName, Refusal> {
    SavedName::parse(text).ok_or_else(|| not_found_error(text))
}

fn file_error(action: &str, name: &SavedName, error: &io::Error) -> Refusal {
    match error.kind() {
        io::ErrorKind::NotFound => not_found_error(&name.to_string()),
        _ => Refusal::new(Code::InvalidParameter, format!("cannot {action} {name}: {error}")),
    }
}

fn not_found_error(name: &str) -> Refusal {
    Refusal::new(Code::InvalidParameter, format!("there is no {name:?} in lost+found"))
}

fn encode_entry((offset, epoch, entry): LostEntry<'_>, origin: Option<&Origin>) -> pb::LostEntry {
    let mut encoded = pb::LostEntry {
        offset: offset.0,
        epoch: epoch.0,
        session: entry.session(),
        seq: entry.seq(),
        ..Default::default()
    };

    match entry.content() {
        Content::Rows(rows) => {
            encoded.rows = Origin::stored_rows(origin, offset, rows).map(encode_row).collect();
            encoded.merges = rows.merge_terms().is_some();
            if !origin.is_some_and(|origin| origin.knows_outcome_of(offset)) {
                encoded.if_absent = matches!(rows.when(), PutCondition::Absent(_));
                encoded.if_newest = matches!(rows.when(), PutCondition::Newest(..));
            }
        }
        Content::Deletes(deletes) => {
            encoded.everywhere = Some(deletes.everywhere);
            encoded.deletes = deletes.filter_map(encode_delete).collect();
        }
        Content::Expiry(_) | Content::ExpiryRules(_) | Content::Marker(_) | Content::Split(_) => {}
    }
    encoded
}

fn encode_row(row: Row<'_>) -> pb::LostRow {
    let dimensions = row.dimensions.map(|dimension| pb::LostDimension {
        index: index(dimension.index),
        ts: dimension.ts,
        key: dimension.key.to_vec().into(),
    });
    pb::LostRow { dimensions: dimensions.collect(), value: row.value.to_vec().into() }
}

pub(super) fn encode_delete(delete: Delete<'_>) -> Option<pb::LostDelete> {
    let key = delete.which.key().unwrap_or_default().to_vec().into();
    let of_key = pb::LostDelete { index: index(delete.index), key, ..Default::default() };
    match delete.which {
        RowSelector::Nothing => None,
        RowSelector::Key(_) => Some(of_key),
        RowSelector::Times { newest, oldest, .. } => {
            Some(pb::LostDelete { newest: Some(newest), oldest, ..of_key })
        }
        RowSelector::Row { ts, hash, .. } => {
            // The lower bound is exclusive, so this range contains exactly `ts`.
            let oldest = ts.and_then(|ts| ts.checked_sub(1));
            Some(pb::LostDelete { newest: ts, oldest, value_hash: Some(hash), ..of_key })
        }
    }
}

/// Converts an index number, which is stored as 16 bits and therefore always fits.
fn index(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}
