//! Tells whether a row of a `replace=time` table is older than a saved update of it.
//!
//! Rows do not record when they were written, so the answer comes from the partition's log. If the log has the last put
//! that the saved replica shared with it, and no later put of a key and time, the row there precedes every saved entry.
//! If a split has moved the key since, the log of its new partition must have no such put either.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use stela_engine::entry::hash;
use stela_proto::tablet::{ChangesRequest, LostFile, LostSharedPut, NewRow};

use super::target::Target;
use crate::admin::lost::replay::{IndexEntry, SavedRow};
use crate::admin::row_history::Divergence;
use crate::admin::row_history::lineage::{self, LogSpan};

/// The keys and times of some saved rows that the table has not written since the histories diverged.
#[derive(Default)]
pub(super) struct UnchangedRows {
    rows: HashSet<(Bytes, u64)>,
    pid: u32,
    shared_put: LostSharedPut,
    /// The request that continues reading the log of each partition.
    next: BTreeMap<u32, ChangesRequest>,
}

impl UnchangedRows {
    pub(super) fn new(file: &LostFile, rows: &[SavedRow]) -> Self {
        let Some(shared_put) = file.shared_put else { return Self::default() };
        let keys = rows.iter().flat_map(|row| &row.keys).filter(|key| key.entry.index == 0);
        let rows = keys.map(|key| (key.entry.key.clone(), key.entry.ts)).collect();
        Self { rows, pid: file.pid, shared_put, next: BTreeMap::new() }
    }

    /// Returns whether a row was unchanged at the last [`catch_up`](Self::catch_up).
    pub(super) fn contains(&self, entry: &IndexEntry) -> bool {
        !self.next.is_empty() && self.rows.contains(&(entry.key.clone(), entry.ts))
    }

    /// Reads the logs to their current ends. If that fails, any row may have changed.
    pub(super) async fn catch_up(&mut self, target: &Target) {
        if !self.rows.is_empty()
            && let Err(error) = self.read_logs(target).await
        {
            stela_terminal::eprint_status(&format!(
                "cannot tell which rows of the table are older: {error}"
            ));
            self.rows.clear();
        }
    }

    async fn read_logs(&mut self, target: &Target) -> Result<()> {
        let Target { client, handle, .. } = target;
        let partitioning = handle.partitioning();
        let owners: BTreeSet<u32> =
            self.rows.iter().map(|(key, _)| partitioning.partition_of(key).0).collect();

        let divergence = Divergence { pid: self.pid, offset: self.shared_put.offset };
        for pid in owners {
            let spans = lineage::read(client, handle, pid, 0).await?;
            let first_span =
                divergence.position_in(&spans).context("its log has another history")?;
            for span in &spans[first_span..] {
                ensure!(span.is_intact, "its log has another history");
                self.read_span(target, span).await?;
            }
        }
        ensure!(handle.partitioning() == partitioning, "it has split meanwhile");
        Ok(())
    }

    async fn read_span(&mut self, target: &Target, span: &LogSpan) -> Result<()> {
        // Reading starts at the shared put itself, whose fingerprint shows whether the log has the same history.
        let after = if span.pid == self.pid {
            self.shared_put.offset.saturating_sub(1)
        } else {
            span.after
        };
        let first = ChangesRequest {
            after: Some(after),
            uncleans: span.end.uncleans,
            ..Default::default()
        };
        loop {
            let request = self.next.get(&span.pid).unwrap_or(&first).clone();
            let reply =
                target.client.logged_entries(&target.handle, span.pid, request.clone()).await;
            let reply = reply.context("its log cannot be read from the divergence")?;
            let shares_history = !self.next.is_empty()
                || reply.rows.first().map(fingerprint) == Some(self.shared_put);
            ensure!(shares_history, "its log has another history");

            for row in reply.rows.into_iter().filter(|row| row.offset > self.shared_put.offset) {
                self.rows.remove(&(row.key, row.ts));
            }
            self.next.insert(span.pid, ChangesRequest { after: Some(reply.offset), ..request });
            if reply.offset >= span.last {
                return Ok(());
            }
        }
    }
}

fn fingerprint(row: &NewRow) -> LostSharedPut {
    LostSharedPut {
        offset: row.offset,
        key_hash: hash(&row.key),
        ts: row.ts,
        value_hash: hash(&row.value),
    }
}
