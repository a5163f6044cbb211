//! Tells a lost write from a deletion.
//!
//! Both leave a row in only some indexes, so the evidence is the log of the partition that lacks the row. If the log
//! has the row's put, the index has dropped the row since. If the log is complete and has no such put, the row never
//! arrived.

use std::collections::{BTreeMap, HashMap, HashSet};

use anyhow::Result;
use stela_proto::tablet::{ChangesReply, ChangesRequest};
use stela_types::code::{Code, Refusal};

use super::entries::{Entry, Indexes};
use super::gaps::Gap;

/// The reason why an index lacks a row.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Verdict {
    /// The index never received the row.
    Missing,
    /// The index had the row, which was then deleted or expired under an earlier TTL.
    Deleted,
    /// The retained log has no put of the row, but the trimmed part may have had one.
    LogTrimmed,
    /// The row was deleted from a third index, and that deletion may have been meant for all of them.
    DeletedElsewhere,
    /// The index orders rows by the time of their put, which no other index has stored.
    TimeUnknown,
}

/// Returns the verdict for each gap.
pub(super) async fn decide(indexes: &Indexes, gaps: &[Gap]) -> Result<Vec<Verdict>> {
    let mut by_log: BTreeMap<(u32, u32), HashSet<Entry>> = BTreeMap::new();
    for Gap { absent, .. } in gaps {
        let pid = indexes.table.partition_of(&absent.key);
        by_log.entry((pid, absent.index)).or_default().insert(absent.clone());
    }

    let mut unlogged = HashMap::new();
    for ((pid, index), mut entries) in by_log {
        let log = IndexLog::open(indexes, pid, index).await?;
        let verdict = log.remove_logged(&mut entries).await?;
        unlogged.extend(entries.into_iter().map(|entry| (entry, verdict)));
    }

    let deleted = gaps.iter().filter(|gap| !unlogged.contains_key(&gap.absent));
    let deleted: HashSet<&Entry> = deleted.map(|gap| &gap.present).collect();
    let verdict = |gap: &Gap| match unlogged.get(&gap.absent) {
        None => Verdict::Deleted,
        Some(_) if gap.absent.time.is_none() => Verdict::TimeUnknown,
        Some(_) if deleted.contains(&gap.present) => Verdict::DeletedElsewhere,
        Some(verdict) => *verdict,
    };
    Ok(gaps.iter().map(verdict).collect())
}

/// The puts to one index in the log of one partition.
struct IndexLog<'a> {
    indexes: &'a Indexes,
    pid: u32,
    index: u32,
    /// The last offset when the log was opened.
    end: u64,
    /// The number of unclean elections, which identifies the history that the offsets belong to.
    uncleans: u64,
}

impl<'a> IndexLog<'a> {
    async fn open(indexes: &'a Indexes, pid: u32, index: u32) -> Result<Self> {
        let request = ChangesRequest { index, ..ChangesRequest::default() };
        let reply = indexes.client.logged_entries(&indexes.table, pid, request).await?;
        Ok(Self { indexes, pid, index, end: reply.offset, uncleans: reply.uncleans })
    }

    /// Removes the entries whose put is in the log, and returns the verdict for the others.
    async fn remove_logged(&self, entries: &mut HashSet<Entry>) -> Result<Verdict> {
        let mut verdict = Verdict::Missing;
        let mut offset = 0;
        while offset < self.end && !entries.is_empty() {
            let Some(page) = self.read_after(offset).await? else {
                verdict = Verdict::LogTrimmed;
                offset = self.first_readable_after(offset).await?;
                continue;
            };

            offset = page.offset;
            for row in page.rows {
                let entry =
                    Entry { index: self.index, key: row.key, time: Some(row.ts), value: row.value };
                entries.remove(&entry);
                entries.remove(&Entry { time: None, ..entry });
            }
        }
        Ok(verdict)
    }

    /// Finds the start of the retained log by bisection.
    async fn first_readable_after(&self, mut trimmed: u64) -> Result<u64> {
        let mut readable = self.end;
        while trimmed + 1 < readable {
            let middle = trimmed.midpoint(readable);
            match self.read_after(middle).await? {
                Some(_) => readable = middle,
                None => trimmed = middle,
            }
        }
        Ok(readable)
    }

    /// Reads the page after an offset, or returns `None` if the log no longer has it.
    async fn read_after(&self, offset: u64) -> Result<Option<ChangesReply>, Refusal> {
        let request = ChangesRequest {
            index: self.index,
            after: Some(offset),
            uncleans: self.uncleans,
            ..ChangesRequest::default()
        };
        match self.indexes.client.logged_entries(&self.indexes.table, self.pid, request).await {
            Err(refusal) if refusal.code == Code::HistoryGone => Ok(None),
            page => page.map(Some),
        }
    }
}
