//! Writes: each partition gets one request with one id, which is repeated unchanged until its outcome is known (R32,
//! R33).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use stela_proto::tablet as pb;

use super::attempts::{Advice, Attempts};
use super::requests::Sending;
use super::session::Slot;
use super::table::added_since;
use super::{Client, Row, Shared, TableHandle, WriteError};
use stela_types::code::{Code, Refusal};
use stela_types::route::murmur64;
use stela_types::schema::{Ack, Table, limits};
use stela_types::wire;

/// The number of sessions that are tried for one request if the partition has forgotten each of them.
const SESSIONS: u32 = 3;

/// Identifies an acknowledged write in one partition. A read [`After`](super::ReadFrom::After) it sees the write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteToken {
    /// The number of the partition.
    pub pid: u32,
    /// The offset of the write in the log of the partition.
    pub offset: u64,
    /// The epoch of the leader that acknowledged it.
    pub epoch: u64,
    /// The number of unclean elections that the partition had had (R16). With the offset it tells a replica what to
    /// wait for (R35).
    pub uncleans: u64,
}

/// An acknowledged write: every partition involved has acknowledged its part.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PutOutcome {
    /// One token per partition.
    pub parts: Vec<WriteToken>,
    /// Nothing was stored, because every row existed already ([`put_if_absent`](Client::put_if_absent)).
    pub existed: bool,
}

/// How rows are put.
#[derive(Clone, Debug)]
pub(super) struct How {
    /// The replicas that must have them; `None`: as the table says.
    pub(super) ack: Option<Ack>,
    pub(super) when: When,
    /// Identifies the request, also if another process repeats it.
    pub(super) once: Option<String>,
    /// The row that must be the newest of the first key, if there is such a condition. It is for a single row.
    pub(super) newest: Option<Option<pb::ScanRow>>,
}

impl From<When> for How {
    fn from(when: When) -> Self {
        Self { ack: None, when, once: None, newest: None }
    }
}

/// The ids of the parts of a request that may be repeated by another process: each depends on the request's own id and
/// on how many parts of it went to the same partition before.
#[derive(Debug, Default)]
pub(super) struct Once {
    id: String,
    sent: Mutex<HashMap<u32, u64>>,
}

impl Once {
    fn next(&self, pid: u32) -> u64 {
        let mut sent = self.sent.lock();
        let sent = sent.entry(pid).or_default();
        *sent += 1;
        // 0 is "no request id" on the wire.
        murmur64(self.id.as_bytes(), *sent).max(1)
    }
}

impl PutOutcome {
    /// Adds a later write. Of each partition the last token stays.
    pub(super) fn add(&mut self, later: Self) {
        self.existed &= later.existed;
        self.parts.retain(|one| later.parts.iter().all(|new| new.pid != one.pid));
        self.parts.extend(later.parts);
    }
}

/// The part of a write that goes to one partition.
pub(super) enum Part {
    Rows {
        rows: Vec<pb::Row>,
        ack: pb::AckLevel,
        when: When,
        /// The version of the table whose indexes the rows have keys for.
        version: u32,
        /// The row that the first key must have as its newest, if there is such a condition.
        newest: Option<Option<pb::ScanRow>>,
    },
    /// Without target and request id, which are filled in for each attempt.
    Delete(pb::DeleteRequest),
}

impl Part {
    /// Whether it has a key of that index.
    fn has_index(&self, index: Option<u32>) -> bool {
        let Self::Rows { rows, .. } = self else { return false };
        rows.iter().flat_map(|row| &row.dimensions).any(|d| Some(d.index) == index)
    }

    /// The same part, on the condition that this is the newest row of its first key.
    fn if_newest(mut self, row: Option<pb::ScanRow>) -> Self {
        if let Self::Rows { newest, .. } = &mut self {
            *newest = Some(row);
        }
        self
    }
}

/// When a row is stored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum When {
    /// Always.
    Always,
    /// If it does not exist.
    Absent,
    /// If it does not exist and the index is being filled.
    #[cfg_attr(not(feature = "internals"), allow(dead_code, reason = "only tablets fill one"))]
    Filling,
}

impl Client {
    /// Stores rows. Each partition applies its part completely or not at all. If the keys hash to several partitions,
    /// an error may leave the parts of some applied (R33); the error is then [`WriteError::Unknown`].
    ///
    /// # Errors
    /// [`WriteError::Refused`]: nothing was applied. [`WriteError::Unknown`]: the client's timeout has passed, or the
    /// cluster has forgotten the request, and it is not known whether the write was applied.
    pub async fn put(&self, table: &TableHandle, rows: Vec<Row>) -> Result<PutOutcome, WriteError> {
        self.put_as(table, rows, None).await
    }

    /// Stores rows with an acknowledgement level of their own: `ack` replaces the table's option (R34). With
    /// [`Ack::Leader`], a failover may lose acknowledged rows, and a row becomes readable once the in-sync set has it.
    ///
    /// # Errors
    /// The same as [`put`](Self::put).
    pub async fn put_as(
        &self,
        table: &TableHandle,
        rows: Vec<Row>,
        ack: Option<Ack>,
    ) -> Result<PutOutcome, WriteError> {
        self.put_rows(table, rows, How { ack, ..When::Always.into() }).await
    }

    /// Like [`put`](Self::put), for rows that may be put again later, also by another process: with the same `id` and the
    /// same rows in the same order, nothing is stored twice. See [`PutRows::once`](super::PutRows::once).
    ///
    /// # Errors
    /// The same as [`put`](Self::put).
    pub async fn put_once(
        &self,
        table: &TableHandle,
        rows: Vec<Row>,
        id: impl Into<String>,
    ) -> Result<PutOutcome, WriteError> {
        let how = How { once: Some(id.into()), ..When::Always.into() };
        self.put_rows(table, rows, how).await
    }

    /// Stores the rows that do not exist yet. A row exists if the same bytes are stored with the same time under the
    /// first of its keys in a partition. Each partition decides for its part.
    ///
    /// # Errors
    /// The same as [`put`](Self::put).
    pub async fn put_if_absent(
        &self,
        table: &TableHandle,
        rows: Vec<Row>,
    ) -> Result<PutOutcome, WriteError> {
        self.put_rows(table, rows, When::Absent.into()).await
    }

    /// Stores each row in all indexes that the table has at the time of the acknowledgement.
    pub(super) fn put_rows<'a>(
        &'a self,
        table: &'a TableHandle,
        rows: Vec<Row>,
        how: How,
    ) -> Sending<'a, Result<PutOutcome, WriteError>> {
        Box::pin(self.store(table, rows, how))
    }

    async fn store(
        &self,
        table: &TableHandle,
        mut rows: Vec<Row>,
        how: How,
    ) -> Result<PutOutcome, WriteError> {
        let when = how.when;
        let once = how.once.clone().map(|id| Once { id, ..Once::default() });
        let once = once.as_ref();
        let ack = match how.ack {
            None => pb::AckLevel::Table,
            Some(Ack::All) => pb::AckLevel::All,
            Some(Ack::Leader) => pb::AckLevel::Leader,
        };
        let mut definition = table.routes.definition();
        let complete = |definition: &Table, rows: &mut Vec<Row>| {
            table
                .complete(definition, rows)
                .map_err(|e| WriteError::Refused(Refusal::new(Code::PutFailed, e.to_string())))
        };
        complete(&definition, &mut rows)?;
        let size = check_all(&rows).map_err(WriteError::Refused)?;
        let filling = definition.filling().and_then(|(at, _)| u32::try_from(at).ok());
        if filling.is_some() {
            table.routes.watch_filling(&self.0);
        }
        // The job that fills an index may bring the same rows, which must not be stored twice.
        let placed = |index| if Some(index) == filling { when.max(When::Absent) } else { when };
        let of_schema = rows.iter().filter(|_| definition.has_schema());
        let kept: Vec<(u64, Bytes)> = of_schema.map(|r| (r.time, r.value.clone())).collect();
        let first = rows.first().and_then(|row| Some(row.dimensions.first()?.0));
        let mut parts = parts_of(table, &definition, rows, ack, placed);
        let mut outcome = PutOutcome::default();
        if let Some(newest) = how.newest {
            // The part with the first key decides about the others.
            let decides = |(_, part): &(u32, Part)| part.has_index(first);
            let (pid, part) = parts.swap_remove(parts.iter().position(decides).unwrap_or(0));
            let deciding = vec![(pid, part.if_newest(newest))];
            outcome = Box::pin(self.write_once(table, deciding, size, once)).await?;
            if outcome.existed {
                return Ok(outcome);
            }
        }
        if !parts.is_empty() {
            let stored = self.write_once(table, parts, size, once).await;
            outcome = match stored {
                Ok(stored) if outcome.parts.is_empty() => stored,
                Ok(stored) => {
                    PutOutcome { parts: [outcome.parts, stored.parts].concat(), existed: false }
                }
                Err(e) if outcome.parts.is_empty() => return Err(e),
                Err(e) => {
                    let text =
                        format!("{e} (the row is stored, but may be missing in some indexes)");
                    return Err(WriteError::Unknown(text));
                }
            };
        }
        loop {
            let newest = table.routes.definition();
            let since = definition.version();
            if newest.version() <= since {
                return Ok(outcome);
            }
            // An index was added meanwhile, and the leader of a part knew it. The job that fills the index may bring
            // the rows there as well.
            let row = |(time, value): &(u64, Bytes)| Row {
                time: *time,
                dimensions: vec![],
                value: value.clone(),
            };
            let mut rows: Vec<Row> = kept.iter().map(row).collect();
            let late = |e: &dyn std::fmt::Display| {
                WriteError::Unknown(format!("{e} (by an index that is new)"))
            };
            complete(&newest, &mut rows).map_err(|e| late(&e))?;
            let added: Vec<u32> = added_since(&newest, since).map(|(at, _)| at).collect();
            rows.iter_mut().for_each(|r| r.dimensions.retain(|(at, _)| added.contains(at)));
            let parts = parts_of(table, &newest, rows, ack, |_| When::Absent);
            let stored = self.write_once(table, parts, size, once).await.map_err(|e| late(&e))?;
            outcome.parts.extend(stored.parts);
            definition = newest;
        }
    }

    /// Stores a row if `newest` is still the newest row of its first key, as [`get`](Self::get) returned it: its time and
    /// its stored bytes. `None`: the key must have no row. [`PutOutcome::existed`] says that it was not stored, since
    /// another row is the newest.
    ///
    /// # Errors
    /// The same as [`put`](Self::put). A row that is older than `newest` is refused.
    pub async fn put_if_newest(
        &self,
        table: &TableHandle,
        row: Row,
        newest: Option<(u64, Bytes)>,
    ) -> Result<PutOutcome, WriteError> {
        self.put_if_newest_once(table, row, newest, None).await
    }

    /// Like [`put_if_newest`](Self::put_if_newest). A retry with the same id gets the outcome of the first attempt.
    pub(super) async fn put_if_newest_once(
        &self,
        table: &TableHandle,
        row: Row,
        newest: Option<(u64, Bytes)>,
        once: Option<String>,
    ) -> Result<PutOutcome, WriteError> {
        if newest.as_ref().is_some_and(|(ts, _)| table.time_in_first(&row) < *ts) {
            let text = "the row is older than the one that it should replace";
            return Err(WriteError::Refused(Refusal::new(Code::InvalidParameter, text)));
        }
        let newest = Some(newest.map(|(ts, value)| pb::ScanRow { ts, value }));
        self.put_rows(table, vec![row], How { newest, once, ..When::Always.into() }).await
    }

    pub(super) fn write<'a>(
        &'a self,
        table: &'a TableHandle,
        parts: Vec<(u32, Part)>,
        size: usize,
    ) -> Sending<'a, Result<PutOutcome, WriteError>> {
        Box::pin(self.write_once(table, parts, size, None))
    }

    /// Writes one part under an id that a retry by another process has too.
    pub(super) async fn write_with_id(
        &self,
        table: &TableHandle,
        part: (u32, Part),
        size: usize,
        id: Option<&str>,
    ) -> Result<PutOutcome, WriteError> {
        let once = id.map(|id| Once { id: id.to_owned(), ..Once::default() });
        Box::pin(self.write_once(table, vec![part], size, once.as_ref())).await
    }

    async fn write_once(
        &self,
        table: &TableHandle,
        parts: Vec<(u32, Part)>,
        size: usize,
        once: Option<&Once>,
    ) -> Result<PutOutcome, WriteError> {
        let deadline = Instant::now() + self.0.timeout;
        let Some(_room) = self.0.driver.room(size, deadline).await else {
            return Err(WriteError::Refused(Code::Busy.into()));
        };
        let results = match <[_; 1]>::try_from(parts) {
            Ok([(pid, part)]) => {
                vec![write_part(&self.0, table, pid, part, size, deadline, once).await]
            }
            Err(parts) => {
                let parts = parts
                    .into_iter()
                    .map(|(pid, part)| write_part(&self.0, table, pid, part, size, deadline, once));
                join_all(parts).await
            }
        };
        merge(results)
    }
}

fn too_large(what: &str, len: usize, most: usize) -> Refusal {
    Refusal::new(Code::TooLarge, format!("{what} of {len} bytes is too large: at most {most}"))
}

/// Checks the limits of keys and values. Returns the size of the row in bytes.
pub(super) fn check(row: &Row) -> Result<usize, Refusal> {
    if row.value.len() > limits::VALUE {
        return Err(too_large("a value", row.value.len(), limits::VALUE));
    }
    if let Some((_, key)) = row.dimensions.iter().find(|(_, key)| key.len() > limits::KEY) {
        return Err(too_large("a key", key.len(), limits::KEY));
    }
    if row.dimensions.is_empty() || row.dimensions.iter().any(|(_, key)| key.is_empty()) {
        return Err(Code::InvalidDimension.into());
    }
    Ok(row.size())
}

/// Checks the limits of rows and of the whole request. Returns its size in bytes.
fn check_all(rows: &[Row]) -> Result<usize, Refusal> {
    let mut size = 0;
    for row in rows {
        size += check(row)?;
        if size > limits::REQUEST {
            return Err(too_large("a request", size, limits::REQUEST));
        }
    }
    Ok(size)
}

/// Dimensions of a row with the same place travel together: partition, condition, and the index if it is on its own.
type Place = (u32, When, Option<u32>);

/// Splits rows by partition: each part has the dimensions that belong there. Rows with different conditions (`when`)
/// are different parts.
fn parts_of(
    table: &TableHandle,
    definition: &Table,
    rows: Vec<Row>,
    ack: pb::AckLevel,
    when: impl Fn(u32) -> When,
) -> Vec<(u32, Part)> {
    // Whether a row exists is decided by its first key. For an index that was added later, that says nothing about
    // other indexes.
    let alone = |index: u32, when| {
        let added = definition.indexes.get(index as usize).is_some_and(|i| i.added.version > 0);
        (when != When::Always && added).then_some(index)
    };
    let mut parts: BTreeMap<(u32, When), Vec<pb::Row>> = BTreeMap::new();
    for Row { time, dimensions, value } in rows {
        let mut of_row: Vec<(Place, Vec<pb::Dimension>)> = Vec::with_capacity(1);
        for (index, key) in dimensions {
            let when = when(index);
            let place = (table.partition_of(&key), when, alone(index, when));
            let dimension = pb::Dimension { index, key };
            match of_row.iter_mut().find(|(p, _)| *p == place) {
                Some((_, there)) => there.push(dimension),
                None => of_row.push((place, vec![dimension])),
            }
        }
        for ((pid, when, _), dimensions) in of_row {
            let row = pb::Row { time, dimensions, value: value.clone() };
            parts.entry((pid, when)).or_default().push(row);
        }
    }
    let version = definition.version();
    let part = |((pid, when), rows)| (pid, Part::Rows { rows, ack, when, version, newest: None });
    parts.into_iter().map(part).collect()
}

fn merge(results: Vec<Result<(WriteToken, bool), WriteError>>) -> Result<PutOutcome, WriteError> {
    let several = results.len() > 1;
    let (mut parts, mut errors) = (Vec::with_capacity(results.len()), Vec::new());
    let mut all_there = !results.is_empty();
    for result in results {
        match result {
            Ok((stored, existed)) => {
                parts.push(stored);
                all_there &= existed;
            }
            Err(error) => errors.push(error),
        }
    }
    let unknown = errors.iter().any(|e| matches!(e, WriteError::Unknown(_)));
    match errors.into_iter().reduce(|a, b| if matches!(a, WriteError::Unknown(_)) { a } else { b })
    {
        None => Ok(PutOutcome { parts, existed: all_there }),
        Some(error) if !several || (parts.is_empty() && !unknown) => Err(error),
        Some(error) => {
            let stored: Vec<String> = parts.iter().map(|p| p.pid.to_string()).collect();
            let stored = if stored.is_empty() { "none".into() } else { stored.join(",") };
            Err(WriteError::Unknown(format!(
                "{error} (partitions that have acknowledged their part: {stored})"
            )))
        }
    }
}

fn request(
    table: &TableHandle,
    pid: u32,
    epoch: u64,
    id: &Id<'_>,
    part: &Part,
    again: bool,
) -> pb::call::Kind {
    let target = Some(pb::Target { tid: table.tid(), pid, epoch });
    let (session, seq) = id.numbers();
    match part {
        Part::Rows { rows, ack, when, version, newest } => {
            let put = pb::PutRequest {
                target,
                session,
                seq,
                rows: rows.clone(),
                again,
                ack: (*ack).into(),
                if_absent: *when != When::Always,
                table_version: *version,
                filling: *when == When::Filling,
                once: matches!(id, Id::Once(_)),
                escapes: true,
            };
            match newest.clone() {
                None => pb::call::Kind::Put(put),
                Some(newest) => {
                    let put = Some(put);
                    pb::call::Kind::PutIfNewest(pb::PutIfNewestRequest { put, newest })
                }
            }
        }
        Part::Delete(request) => {
            let request = request.clone();
            let once = matches!(id, Id::Once(_));
            pb::call::Kind::Delete(pb::DeleteRequest {
                target,
                session,
                seq,
                again,
                once,
                ..request
            })
        }
    }
}

/// The request id of a part.
enum Id<'a> {
    /// Of the table's session with the partition.
    Slot(Slot<'a>),
    /// Of this part alone.
    Once(u64),
}

impl Id<'_> {
    fn numbers(&self) -> (u64, u64) {
        match self {
            Self::Slot(slot) => (slot.session, slot.seq),
            Self::Once(session) => (*session, 0),
        }
    }
}

/// May the write be in the log although it was refused? A leader that steps down or loses its lease answers waiting
/// writes with these codes, and its successor may still commit them (H13).
fn taken_up(code: Code) -> bool {
    matches!(code, Code::TableIsFollower | Code::LeaseExpired | Code::WriteDataFailed)
}

async fn write_part(
    shared: &Arc<Shared>,
    table: &TableHandle,
    pid: u32,
    mut part: Part,
    size: usize,
    deadline: Instant,
    once: Option<&Once>,
) -> Result<(WriteToken, bool), WriteError> {
    let Some(session) = table.sessions.get(pid as usize) else {
        return Err(WriteError::Refused(Code::PidNotFound.into()));
    };
    let mut attempts = Attempts::new(shared, table, pid, deadline);
    // An earlier attempt may have been applied, or may still be.
    let mut exposed = false;
    let mut sessions = 0;
    let mut id = match once {
        Some(once) => Id::Once(once.next(pid)),
        None => Id::Slot(begin(shared, session, deadline).await?),
    };
    loop {
        let Some((link, epoch)) = attempts.target() else {
            if attempts.nobody().await {
                continue;
            }
            return Err(over(attempts, exposed));
        };
        let reply = match attempts
            .ask(&link, request(table, pid, epoch, &id, &part, exposed), size)
            .await
        {
            Ok(pb::answer::Kind::Put(reply)) => reply,
            Ok(_) => {
                return Err(WriteError::Unknown(format!(
                    "{} answers a write with something else",
                    link.endpoint()
                )));
            }
            Err(lost) => {
                exposed |= lost.sent;
                if attempts.lost(&lost).await {
                    continue;
                }
                return Err(over(attempts, exposed));
            }
        };
        let refusal = match wire::outcome(reply.status.as_ref()) {
            Ok(()) => {
                if let Id::Slot(slot) = &mut id {
                    slot.acknowledged();
                }
                // Servers of earlier versions say it in the text alone.
                let existed = reply.existed || reply.status.is_some_and(|s| s.msg == wire::EXISTED);
                let (offset, epoch, uncleans) = (reply.offset, reply.epoch, reply.uncleans);
                return Ok((WriteToken { pid, offset, epoch, uncleans }, existed));
            }
            Err(refusal) => refusal,
        };
        match (refusal.code, attempts.advice(refusal.code, None).await) {
            (Code::UnknownOutcome, _) => {
                let Id::Slot(slot) = &id else { return Err(WriteError::Unknown(refusal.text)) };
                slot.forgotten();
                sessions += 1;
                // Only if there was no earlier attempt is it certain that nothing was applied.
                if exposed || sessions == SESSIONS {
                    return Err(WriteError::Unknown(refusal.text));
                }
                id = Id::Slot(begin(shared, session, deadline).await?);
            }
            // Repeat the request with the newer version: the caller stores the rows in the new index afterwards.
            (Code::StaleTable, _) => match &mut part {
                Part::Rows { version, .. } => match attempts.newer_than(*version, refusal).await {
                    Some(newer) => *version = newer,
                    None => return Err(over(attempts, exposed)),
                },
                // The caller sends another request that deletes more. Whether this one was applied does not matter.
                Part::Delete(_) => return Err(WriteError::Refused(refusal)),
            },
            (_, Advice::Final) if exposed => return Err(WriteError::Unknown(refusal.text)),
            (Code::WriteDataFailed, _) => return Err(WriteError::Unknown(refusal.text)),
            (_, Advice::Final) => return Err(WriteError::Refused(refusal)),
            (code, _) => {
                exposed |= taken_up(code);
                if !attempts.refused(refusal, &reply.leader, reply.epoch).await {
                    return Err(over(attempts, exposed));
                }
            }
        }
    }
}

async fn begin<'a>(
    shared: &Shared,
    session: &'a super::session::Session,
    deadline: Instant,
) -> Result<Slot<'a>, WriteError> {
    match session.try_begin() {
        Some(slot) => Ok(slot),
        None => shared
            .driver
            .within(deadline, session.begin())
            .await
            .ok_or_else(|| WriteError::Refused(Code::Busy.into())),
    }
}

fn over(attempts: Attempts, exposed: bool) -> WriteError {
    let refusal = attempts.over();
    if exposed {
        WriteError::Unknown(format!("{}: {refusal}", Code::UnknownOutcome.text()))
    } else {
        WriteError::Refused(refusal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients in other languages follow the text.
    #[test]
    fn the_description_of_the_protocol_names_the_codes_that_leave_the_outcome_open() {
        let text = include_str!("../../proto/README.md").replace('\n', " ");
        let (_, named) = text.split_once("the next leader may keep it: ").expect("the list");
        let (named, _) = named.split_once('.').expect("its end");
        let named: Vec<i32> = named.split(", ").map(|code| code.parse().unwrap()).collect();
        let open = |code: &Code| taken_up(*code) || *code == Code::UnknownOutcome;
        let open = (0..2000).filter_map(Code::from_number).filter(open);
        assert_eq!(named, open.map(|code| code as i32).collect::<Vec<_>>());
    }
}
