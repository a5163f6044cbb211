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
use stela_client::{Client, TableHandle};
use stela_common::clock::wall_ms;

use crate::rows::RowError;

use super::super::compare::Tally;
use super::super::feed::{self, Given};
use super::super::marks::Marks;
use super::super::put::put_once;
use super::super::texts::Other;
use super::delete;
use super::progress::{Deleting, Last, PartProgress};
use super::seen::Seen;
use super::source::Source;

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
