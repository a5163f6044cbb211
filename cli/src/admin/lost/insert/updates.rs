//! Tells whether a row of a `replace=time` table is older than a saved update of it.
//!
//! Rows do not record when they were written, so the answer comes from the partition's log. If the log has the last put
//! that the saved replica shared with it, and no later put of a key and time, the row there precedes every saved entry.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use stela_client::TableHandle;
use stela_engine::entry::hash;
use stela_proto::tablet::{ChangesRequest, LostFile, LostSharedPut, NewRow, Target};
use stela_types::wire;

use crate::admin::lost::connect;
use crate::admin::lost::replay::{IndexEntry, SavedRow};

/// The keys and times of some saved rows that the table has not written since the histories diverged.
#[derive(Default)]
pub(super) struct UnchangedRows {
    rows: HashSet<(Bytes, u64)>,
    pid: u32,
    shared_put: LostSharedPut,
    /// The request that continues reading the log.
    next: Option<ChangesRequest>,
}

impl UnchangedRows {
    pub(super) fn new(file: &LostFile, rows: &[SavedRow]) -> Self {
        let Some(shared_put) = file.shared_put else { return Self::default() };
        let keys = rows.iter().flat_map(|row| &row.keys).filter(|key| key.entry.index == 0);
        let rows = keys.map(|key| (key.entry.key.clone(), key.entry.ts)).collect();
        Self { rows, pid: file.pid, shared_put, next: None }
    }

    /// Returns whether a row was unchanged at the last [`catch_up`](Self::catch_up).
    pub(super) fn contains(&self, entry: &IndexEntry) -> bool {
        self.next.is_some() && self.rows.contains(&(entry.key.clone(), entry.ts))
    }

    /// Reads the log to its current end. If that fails, any row may have changed.
    pub(super) async fn catch_up(&mut self, table: &TableHandle, connect_timeout: Duration) {
        if !self.rows.is_empty()
            && let Err(error) = self.read_log(table, connect_timeout).await
        {
            stela_terminal::eprint_status(&format!(
                "cannot tell which rows of the table are older: {error}"
            ));
            self.rows.clear();
        }
    }

    async fn read_log(&mut self, table: &TableHandle, connect_timeout: Duration) -> Result<()> {
        let endpoint = table.leader(self.pid).context("the partition has no leader")?;
        let mut leader = connect(&endpoint, connect_timeout)?;
        let target = Some(Target { tid: table.tid(), pid: self.pid, epoch: 0 });
        let probe = ChangesRequest { target, ..Default::default() };
        let end = leader.changes(probe.clone()).await?.into_inner();
        wire::outcome(end.status.as_ref())?;

        // Reading starts at the shared put itself, whose fingerprint shows whether the log has the same history.
        let after = Some(self.shared_put.offset.saturating_sub(1));
        let first = ChangesRequest { after, uncleans: end.uncleans, ..probe };
        loop {
            let request = self.next.as_ref().unwrap_or(&first).clone();
            let reply = leader.changes(request.clone()).await?.into_inner();
            wire::outcome(reply.status.as_ref())
                .context("its log cannot be read from the divergence")?;
            let shares_history =
                self.next.is_some() || reply.rows.first().map(fingerprint) == Some(self.shared_put);
            ensure!(shares_history, "its log has another history");

            for row in reply.rows.into_iter().filter(|row| row.offset > self.shared_put.offset) {
                self.rows.remove(&(row.key, row.ts));
            }
            self.next = Some(ChangesRequest { after: Some(reply.offset), ..request });
            if reply.offset >= end.offset {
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
