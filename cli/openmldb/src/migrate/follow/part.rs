//! A partition of OpenMLDB: its entries, stored in their order.
//!
//! Invariants:
//! * What the [`PartProgress`] says is stored, and nothing is acknowledged that it does not say. Its mark may be a batch behind
//!   while others follow, as long as that batch can be repeated.
//! * Rows are stored in batches. Each has an id and a mark that says where it ends, so it is the same one when it is
//!   repeated, and is stored once.
//! * A delete begins when all rows before it are stored, and a mark follows it before any later row is. So it cannot hit
//!   a later row when it is repeated.

use crate::changes::{Change, Range};
use crate::entry::Entry;
use anyhow::{Result, anyhow, bail};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use stela_client::{Client, TableHandle};
use stela_common::clock::wall_ms;

use crate::rows::RowError;

use super::super::compare::Tally;
use super::super::feed::{self, Given};
use super::super::marks::{Mark, Marks};
use super::super::put::put_once;
use super::super::texts::Other;
use super::delete;
use super::seen::Seen;
use super::target::Source;

/// How far a partition is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PartProgress {
    /// The number of the table in OpenMLDB; 0: nothing was followed yet.
    pub(super) tid: u32,
    /// The last entry that is stored.
    pub(super) last: u64,
    /// Its term.
    pub(super) term: u64,
    /// When the newest row was put, by the clock of the client of OpenMLDB.
    pub(super) put: u64,
    /// The rows that should be there, and their [sum](super::super::compare::sum).
    pub(super) rows: u64,
    pub(super) sum: u64,
    /// The changes that the table did not take.
    pub(super) refused: u64,
    /// The end of the batch behind `last` that has begun, and may be stored.
    pub(super) batch: Option<Last>,
    /// A delete that has begun.
    pub(super) deleting: Option<Deleting>,
    /// The fingerprint of the last entry. It is unknown after a snapshot that has dropped that entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) fingerprint: Option<u64>,
    /// The last entry after which the partition had no rows, or else the one before the first that could be checked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) empty_at: Option<u64>,
}

/// An entry, and the term of the leader that wrote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Last {
    pub(super) last: u64,
    pub(super) term: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) fingerprint: Option<u64>,
}

/// The rows that a delete removes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Deleting {
    entry: u64,
    rows: u64,
    sum: u64,
}

impl PartProgress {
    /// Goes on behind the files of a copy that was imported.
    pub(super) fn after(mark: &Mark) -> Option<Self> {
        let mut numbers = mark.copy.split(' ').map(str::parse);
        let (term, last) = (numbers.next()?.ok()?, numbers.next()?.ok()?);
        let tid = u32::try_from(numbers.next()?.ok()?).ok()?;
        let rows = mark.read - mark.refused;
        Some(Self {
            tid,
            last,
            term,
            rows,
            sum: mark.sum,
            refused: mark.refused,
            fingerprint: mark.fingerprint,
            empty_at: Some(last.saturating_sub(u64::from(rows > 0))),
            ..Self::default()
        })
    }

    /// The last entry that is stored, or may be.
    pub(super) fn reach(&self) -> u64 {
        let begun =
            self.batch.map(|batch| batch.last).max(self.deleting.map(|deleting| deleting.entry));
        self.last.max(begun.unwrap_or(0))
    }
}

/// A partition that is followed.
#[derive(Default)]
pub(super) struct Part {
    pub(super) pid: u32,
    /// The time of the last mark, and what is stored.
    marked: tokio::sync::Mutex<(u64, PartProgress)>,
    /// Shared while entries are stored, and exclusive while the rows are compared.
    changing: tokio::sync::RwLock<()>,
    pub(super) seen: Mutex<Seen>,
}

impl Part {
    pub(super) fn new(pid: u32) -> Self {
        Self { pid, ..Self::default() }
    }

    /// Finds out how far it is. `tid` is the number of the table in OpenMLDB.
    pub(super) async fn resume(&self, marks: &Marks, to: &TableHandle, tid: u32) -> Result<()> {
        let found = marks.newest::<PartProgress>(&key(to, self.pid)).await?;
        let (time, mut progress) = match found {
            Some(found) => found,
            None => match marks.mark(to.tid(), self.pid).await? {
                Some(mark) => {
                    let after = PartProgress::after(&mark);
                    (0, after.ok_or_else(|| anyhow!("the mark of its import cannot be read"))?)
                }
                None => (0, PartProgress { empty_at: Some(0), ..PartProgress::default() }),
            },
        };
        if progress.tid != 0 && progress.tid != tid {
            bail!("it was dropped in OpenMLDB and created again: drop it in Stela, too");
        }
        progress.tid = tid;
        // A snapshot whose last entry is unknown is checked by the elections since then.
        let fetched_in = marks.fetched_in(tid, self.pid).await?;
        {
            let mut seen = self.seen.lock();
            (seen.progress, seen.fetched_in) = (progress.clone(), fetched_in);
        }
        *self.marked.lock().await = (time, progress);
        Ok(())
    }

    /// Stores entries that follow the last one. An error means that the leader has to send them again.
    pub(super) async fn store(
        &self,
        to: Put<'_>,
        source: &Source,
        mut entries: Vec<Entry>,
    ) -> Result<()> {
        // A request that waited could meet its own repetition.
        let Ok(_changing) = self.changing.try_read() else { bail!("its rows are being compared") };
        let mut marked = self.marked.lock().await;
        self.seen.lock().admit_entries()?;
        if let Some(batch) = marked.1.batch {
            let Some(end) = entries.iter().position(|entry| entry.log_index == batch.last) else {
                // When it is asked again how far the receiver is, the leader sends as many as it can.
                self.seen.lock().again = true;
                bail!("the entries up to {} have to come together, as before", batch.last);
            };
            if batch.fingerprint.is_some_and(|stored| stored != entries[end].fingerprint()) {
                self.seen.lock().replaced = Some(batch.last);
                bail!("entry {} is not the one that was received before", batch.last);
            }
            let later = entries.split_off(end + 1);
            self.take(to, source, &mut marked, entries).await?;
            entries = later;
        }
        self.take(to, source, &mut marked, entries).await
    }

    async fn take(
        &self,
        to: Put<'_>,
        source: &Source,
        marked: &mut (u64, PartProgress),
        entries: Vec<Entry>,
    ) -> Result<()> {
        // What is stored, and what will be when the rows are that wait.
        let mut done = PartProgress { batch: None, ..marked.1.clone() };
        let (mut next, mut rows) = (done.clone(), Vec::new());
        for entry in entries {
            let (index, term) = (entry.log_index, entry.term);
            let at = Last { last: index, term, fingerprint: Some(entry.fingerprint()) };
            match source.changes.of(&entry) {
                Ok(Change::Nothing) => {}
                Ok(Change::Put(row)) => {
                    next.put = next.put.max(row.put);
                    match feed::give(&source.table, to.table, &row, to.encoding) {
                        Ok(given) => rows.push((at, given)),
                        Err(why) => self.refuse(to, &mut next, index, &why.to_string()),
                    }
                }
                Ok(Change::Delete(range)) => {
                    self.put(to, marked, (&done, &mut next), std::mem::take(&mut rows)).await?;
                    self.delete((to, source), marked, &mut next, index, &range).await?;
                }
                Err(RowError::Version(version)) => {
                    self.put(to, marked, (&done, &mut next), rows).await?;
                    self.mark(to, marked, &next).await?;
                    bail!("entry {index} has version {version} of the columns, which is new");
                }
                Err(why) => self.refuse(to, &mut next, index, &why.to_string()),
            }
            (next.last, next.term, next.fingerprint) = (index, term, at.fingerprint);
            if rows.is_empty() {
                if next.rows == 0 {
                    next.empty_at = Some(index);
                }
                done = next.clone();
            }
        }
        self.put(to, marked, (&done, &mut next), rows).await?;
        let more_follow = self.seen.lock().end().is_some_and(|end| end > next.last);
        if more_follow {
            // The mark of the next batch says it, too.
            self.is_at(marked, next);
            return Ok(());
        }
        self.mark(to, marked, &next).await
    }

    /// Stores no entries while the result exists. The leader keeps them, and sends them again.
    pub(super) async fn hold(&self) -> tokio::sync::RwLockWriteGuard<'_, ()> {
        self.changing.write().await
    }

    /// Marks what is stored, as nothing follows.
    pub(super) async fn end(&self, to: Put<'_>) -> Result<()> {
        let mut marked = self.marked.lock().await;
        let last = marked.1.clone();
        let known = to.marks.newest::<PartProgress>(&key(to.table, self.pid)).await?;
        if known.is_some_and(|(_, known)| known != last) {
            self.mark(to, &mut marked, &last).await?;
        }
        Ok(())
    }

    /// Stores rows as one batch. `next` is marked afterwards.
    async fn put(
        &self,
        to: Put<'_>,
        marked: &mut (u64, PartProgress),
        (done, next): (&PartProgress, &mut PartProgress),
        rows: Vec<(Last, Given)>,
    ) -> Result<()> {
        let Some((end, _)) = rows.last() else { return Ok(()) };
        let end = match marked.1.batch {
            Some(begun) if begun.last > done.last => begun,
            _ => {
                let begun = PartProgress { batch: Some(*end), ..done.clone() };
                self.mark(to, marked, &begun).await?;
                *end
            }
        };
        let id = format!("openmldb {} {} up to {}", to.table.tid(), self.pid, end.last);
        let (entries, rows): (Vec<_>, Vec<_>) =
            rows.into_iter().map(|(at, given)| ((at.last, given.sum), given.row)).unzip();
        let refused = put_once(to.client, to.table, rows, &id).await?;
        next.rows += (entries.len() - refused.len()) as u64;
        next.sum = entries.iter().fold(next.sum, |all, (_, sum)| all.wrapping_add(*sum));
        for (at, why) in refused {
            let (entry, sum) = entries[at];
            next.sum = next.sum.wrapping_sub(sum);
            self.refuse(to, next, entry, &why.to_string());
        }
        Ok(())
    }

    /// Deletes rows. All rows before the entry are stored.
    async fn delete(
        &self,
        (to, source): (Put<'_>, &Source),
        marked: &mut (u64, PartProgress),
        next: &mut PartProgress,
        entry: u64,
        range: &Range,
    ) -> Result<()> {
        let keys = match delete::keys(to.table.schema(), range, to.encoding) {
            Ok(_) if range.key.is_none() => {
                if source.own_partitions || to.encoding.is_some() {
                    let why = "it deletes rows of all keys, and their partitions are not known: delete them in Stela, too";
                    self.refuse(to, next, entry, why);
                    return Ok(());
                }
                delete::keys_of_partition(to.client, to.table, range, self.pid).await?
            }
            Ok(keys) => keys,
            Err(why) => {
                self.refuse(to, next, entry, &why.to_string());
                return Ok(());
            }
        };
        let begun = next.deleting.take().filter(|deleting| deleting.entry == entry);
        let deleting = match begun {
            Some(deleting) => deleting,
            None => {
                let Tally { rows, sum } = delete::count(to.client, to.table, &keys, range).await?;
                if rows == 0 {
                    return Ok(());
                }
                Deleting { entry, rows, sum }
            }
        };
        next.deleting = Some(deleting);
        self.mark(to, marked, next).await?;
        delete::delete(to.client, to.table, &keys, range).await?;
        next.deleting = None;
        next.rows = next.rows.saturating_sub(deleting.rows);
        next.sum = next.sum.wrapping_sub(deleting.sum);
        Ok(())
    }

    fn refuse(&self, to: Put<'_>, next: &mut PartProgress, entry: u64, why: &str) {
        next.refused += 1;
        let table = to.table.schema().full_name();
        stela_terminal::tell(&format!(
            "{table}: partition {}: entry {entry} is left out: {why}",
            self.pid
        ));
    }

    async fn mark(
        &self,
        to: Put<'_>,
        marked: &mut (u64, PartProgress),
        next: &PartProgress,
    ) -> Result<()> {
        // The clock may have been set back.
        let time = wall_ms().max(marked.0 + 1);
        to.marks.set_at(&key(to.table, self.pid), next, time).await?;
        marked.0 = time;
        self.is_at(marked, next.clone());
        Ok(())
    }

    fn is_at(&self, marked: &mut (u64, PartProgress), next: PartProgress) {
        marked.1 = next.clone();
        self.seen.lock().progress = next;
    }
}

/// Where rows go.
#[derive(Clone, Copy)]
pub(super) struct Put<'a> {
    pub(super) client: &'a Client,
    pub(super) marks: &'a Marks,
    pub(super) table: &'a TableHandle,
    pub(super) encoding: Other,
}

/// The key of a partition's progress in the table of marks.
fn key(to: &TableHandle, pid: u32) -> String {
    format!("follow {} {pid}", to.tid())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_of_a_release() {
        let full = PartProgress {
            tid: 5,
            last: 300,
            term: 4,
            put: 1_700_000_000_000,
            rows: 298,
            sum: u64::MAX,
            refused: 2,
            batch: Some(Last { last: 310, term: 6, fingerprint: None }),
            deleting: Some(Deleting { entry: 301, rows: 3, sum: 7 }),
            ..PartProgress::default()
        };
        crate::migrate::released::compare("PartProgress", |_| {
            vec![("empty".into(), PartProgress::default()), ("full".into(), full.clone())]
        });
    }

    #[test]
    fn an_import_is_where_following_begins() {
        let mark =
            Mark { copy: "4 120 12 9000".into(), read: 100, refused: 2, sum: 7, fingerprint: None };
        let after = PartProgress::after(&mark).unwrap();
        assert_eq!((after.term, after.last, after.rows, after.sum), (4, 120, 98, 7));
        assert_eq!(after.tid, 12, "a table that was created again since the copy is noticed");
    }
}
