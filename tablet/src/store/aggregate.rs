//! Computes aggregates of rows, some of them at a time. A client goes on with the next ones, so a question about many rows
//! delays nobody for long, and ends when its client is gone.

use std::sync::Arc;

use bytes::Bytes;
use stela_common::log::Log;
use stela_proto::tablet as pb;
use stela_query::{Gathering, Question, RowFilter};
use stela_types::code::{Code, Refusal};
use stela_types::schema::Table;

use super::Store;
use super::list::Point;
use super::traverse::{Cursor, VISITS};
use super::values::{Damaged, Values};

/// The most aggregates and comparisons that are computed for one request, of all its rows together.
const STEPS: usize = 65_536;
/// The same beside writes, which wait while the rows are found.
const STEPS_BESIDE_WRITES: usize = 2048;
/// A request goes on to the last row with the same time, so that it names no place among rows that may be deleted or
/// replaced meanwhile. For this it takes at most so many more rows, and reads at most so many times the bytes.
const MORE_ROWS: usize = 65_536;
const MORE_BYTES: usize = 4;
/// About how many bytes a reply has, and how many bytes of rows are read for it.
const REPLY_BYTES: usize = 4 << 20;
const READ_BYTES: usize = 16 << 20;

/// The rows that a question is about.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Asked<'a> {
    /// Their key; `None`: all of them.
    pub key: Option<&'a [u8]>,
    /// The oldest time.
    pub start: u64,
    /// Only rows that are older.
    pub end: Option<u64>,
    /// Where to go on; empty: at the first one.
    pub cursor: &'a [u8],
    /// The tablet is being written to.
    pub beside_writes: bool,
}

/// Some of the rows that a question is about.
#[derive(Debug)]
pub struct FoundForQuestion {
    question: Question,
    table: Arc<Table>,
    points: Vec<Point>,
    /// Each key with the number of points up to its last one.
    keys: Vec<(Bytes, usize)>,
    next: Option<Cursor>,
    values: Values,
}

impl Store {
    /// Checks that this replica knows as many columns as the sender of a request.
    ///
    /// # Errors
    /// [`Code::Behind`]: it has not heard of an added column yet.
    pub fn knows_columns(&self, columns: u32) -> Result<(), Refusal> {
        if self.table.columns.len() < columns as usize { Err(Code::Behind.into()) } else { Ok(()) }
    }

    /// The filter of a request, if it has one.
    ///
    /// # Errors
    /// It does not fit the table.
    pub fn filter(&self, sent: Option<&pb::RowFilter>) -> Result<Option<RowFilter>, Refusal> {
        let Some(sent) = sent else { return Ok(None) };
        self.knows_columns(sent.columns)?;
        RowFilter::read(sent, self.table.clone()).map(Some)
    }

    /// The number of rows of a key from `start` up to but excluding `end`, including expired ones. Returns `None` if the index
    /// does not exist.
    #[must_use]
    pub fn rows_between(
        &self,
        index: u32,
        key: &[u8],
        start: u64,
        end: Option<u64>,
    ) -> Option<usize> {
        let Some(list) = self.index(index).ok()?.0.get(key) else { return Some(0) };
        let newer = end.map_or(0, |end| list.not_older_than(end));
        Some(list.not_older_than(start).saturating_sub(newer))
    }

    /// Finds some of the rows that a question is about.
    ///
    /// # Errors
    /// There is no such index, the question does not fit the table, or the cursor is invalid.
    pub fn find_for_question(
        &self,
        log: &Log,
        index: u32,
        question: &pb::Question,
        asked: Asked<'_>,
        now: u64,
    ) -> Result<FoundForQuestion, Refusal> {
        let table = self.table.clone();
        let (definition, (index, ttl)) = (table.indexes.get(index as usize), self.index(index)?);
        let question = Question::read(question, &table.columns)?.in_unit(ttl.unit);
        let needs_unit =
            definition.filter(|index| question.has_buckets() && table.has_unknown_unit(index));
        let begin = Cursor::parse(asked.cursor)?;
        let lists: Box<dyn Iterator<Item = (&[u8], _)>> = match asked.key {
            Some(key) => Box::new(index.get(key).map(|list| (key, list)).into_iter()),
            None => Box::new(index.from(&begin.key)),
        };
        let steps = if asked.beside_writes { STEPS_BESIDE_WRITES } else { STEPS };
        let most_rows = steps / question.steps_per_row();
        let (mut points, mut keys, mut next) = (Vec::new(), Vec::new(), None);
        for (visit, (key, list)) in lists.enumerate() {
            if visit == VISITS || points.len() >= most_rows {
                next = Some(Cursor::first(key));
                break;
            }
            if let Some(definition) = needs_unit {
                table.check_millis(definition, list.newest().ts, "a query with 'every'")?;
            }
            let newest = asked.end.map_or(0, |end| list.not_older_than(end));
            let from = if *key == *begin.key { begin.position(list) } else { 0 }.max(newest);
            let to = list.not_older_than(asked.start).min(self.live(list, ttl, now));
            let mut room = most_rows - points.len();
            if from + room < to
                && let Some(last) = list.from(from + room - 1).next()
            {
                room += (list.not_older_than(last.ts) - (from + room)).min(MORE_ROWS);
            }
            let mut rows = list.from(from).take(to.saturating_sub(from));
            let before = points.len();
            points.reserve(room.min(to.saturating_sub(from)));
            points.extend(rows.by_ref().take(room));
            if points.len() == before {
                continue;
            }
            let key = Bytes::copy_from_slice(key);
            if let Some(point) = rows.next() {
                next = Some(Cursor::of(&key, list, from + room, point.ts));
            }
            keys.push((key, points.len()));
            if next.is_some() {
                break;
            }
        }
        let read = if question.is_about_times() { &[] } else { &points[..] };
        let values = Values::new(log, self.snapshot.as_ref(), read.iter().map(|p| p.place));
        Ok(FoundForQuestion { question, table, points, keys, next, values })
    }
}

impl FoundForQuestion {
    /// Answers the question for these rows, or for as many as fit into a reply.
    ///
    /// # Errors
    /// A value is damaged.
    pub fn answer(self) -> Result<Result<pb::AggregateReply, Refusal>, Damaged> {
        let mut gathering = Gathering::new(&self.question, &self.table.columns);
        let (mut next, mut read_bytes) = (self.next.clone(), 0);
        let (mut values, mut at) = (self.values.reader(), 0);
        while let Some(point) = self.points.get(at) {
            let is_over = |factor: usize| {
                gathering.bytes() > factor * REPLY_BYTES || read_bytes > factor * READ_BYTES
            };
            let is_full = is_over(1);
            if is_full && (self.points[at - 1].ts != point.ts || is_over(MORE_BYTES)) {
                next = self.from(at);
                break;
            }
            if self.question.is_about_times() {
                gathering.add_time(point.ts);
                at += 1;
                continue;
            }
            let points = if is_full { &self.points[at..=at] } else { &self.points[at..] };
            let added = values.see_some(points, |rows| {
                at += rows.len();
                read_bytes += rows.iter().map(|(_, value)| value.len()).sum::<usize>();
                gathering.add(rows)
            })?;
            if let Err(e) = added {
                let text = format!("a row at time {}, or one after it: {e}", point.ts);
                return Ok(Err(Refusal::new(Code::InvalidParameter, text)));
            }
        }
        let buckets = gathering.parts().and_then(|parts| Ok(Question::write_parts(parts)?));
        let cursor = next.as_ref().map(Cursor::bytes).unwrap_or_default();
        let reply = |buckets| pb::AggregateReply { buckets, cursor, ..Default::default() };
        Ok(buckets.map(reply))
    }

    /// The cursor for one of the rows.
    fn from(&self, at: usize) -> Option<Cursor> {
        let (key, end) = self.keys.iter().find(|(_, end)| *end > at)?;
        let ts = self.points[at].ts;
        let here = self.points[at..*end].iter().take_while(|point| point.ts == ts).count();
        let behind = self.next.as_ref().filter(|_| *end == self.points.len());
        Some(Cursor::before(key, (ts, here), behind))
    }
}
