//! Caches the tables that a session has opened, so that most queries need no nameserver.
//!
//! The cache grants no access: the tablets check the user's roles on every read.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use stela_client::{Client, Code, Refusal, TableHandle};
use stela_types::schema::Table;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout};

use super::snapshot::sum_over_partitions;

/// How long a definition is used before it is fetched again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How long a query waits for the nameservers if it can also run without their answer.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);
/// This many such waits fit into the statement timeout, because a join waits twice for each table.
const REFRESHES_PER_STATEMENT: u32 = 8;
/// How long a definition is used after the nameservers have failed to answer.
const REFRESH_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The age at which a table is reopened, which renews its row estimate, or closed if it is unused.
const MAX_AGE: Duration = Duration::from_secs(60);

/// One version of a table.
pub struct OpenTable {
    pub handle: Arc<TableHandle>,
    /// The definition when the table was opened. That of the handle changes when a read finds an added column.
    definition: Table,
    opened_at: Instant,
    row_estimate: OnceCell<Option<u64>>,
}

#[derive(Clone)]
struct Entry {
    table: Arc<OpenTable>,
    refresh_at: Instant,
}

/// The open tables of a session, by database and name.
pub struct TableCache {
    client: Client,
    entries: Mutex<HashMap<(String, String), Entry>>,
    refresh_timeout: Duration,
}

impl TableCache {
    pub fn new(client: Client) -> Self {
        Self { client, entries: Mutex::default(), refresh_timeout: REFRESH_TIMEOUT }
    }

    pub fn set_statement_timeout(&mut self, timeout: Duration) {
        self.refresh_timeout = match timeout {
            Duration::ZERO => REFRESH_TIMEOUT,
            _ => REFRESH_TIMEOUT.min(timeout / REFRESHES_PER_STATEMENT),
        };
    }

    /// Opens a table. The result is a different object than before if plans for the table are outdated.
    pub async fn open(&self, database: &str, name: &str) -> Result<Arc<OpenTable>, Refusal> {
        let key = (database.to_owned(), name.to_owned());
        let cached = self.entries.lock().get(&key).cloned();

        let entry = match cached {
            Some(entry) if Instant::now() < entry.refresh_at => return Ok(entry.table),
            Some(entry) => Box::pin(self.refresh(entry.table)).await?,
            None => self.new_entry(Box::pin(self.client.table(database, name)).await?),
        };

        let table = entry.table.clone();
        self.entries.lock().insert(key, entry);
        Ok(table)
    }

    /// Returns the approximate number of rows in a table, unless the nameservers are unavailable.
    pub async fn estimate_rows(&self, table: &OpenTable) -> Option<u64> {
        let fetch = || async {
            let admin = self.client.admin();
            let request = Box::pin(admin.show_table(table.handle.db(), table.handle.name(), false));
            let reply = timeout(self.refresh_timeout, request).await.ok()?.ok()?;
            Some(sum_over_partitions(reply.tables.first()?, |replica| replica.record_cnt))
        };
        *table.row_estimate.get_or_init(fetch).await
    }

    /// Makes the next use of each table fetch its definition.
    pub fn invalidate(&self) {
        let now = Instant::now();
        for entry in self.entries.lock().values_mut() {
            entry.refresh_at = entry.refresh_at.min(now);
        }
    }

    async fn refresh(&self, table: Arc<OpenTable>) -> Result<Entry, Refusal> {
        let request = self.client.table(table.handle.db(), table.handle.name());
        let outcome = timeout(self.refresh_timeout, request).await;
        let is_final =
            |code| matches!(code, Code::TableNotFound | Code::DatabaseNotFound | Code::NotAllowed);

        let handle = match outcome {
            Ok(Ok(handle)) => handle,
            Ok(Err(refusal)) if is_final(refusal.code) => return Err(refusal),
            // Replicated partitions continue to serve reads while the nameservers are down.
            _ => return Ok(Entry { table, refresh_at: Instant::now() + REFRESH_RETRY_DELAY }),
        };

        let is_unchanged =
            Arc::ptr_eq(&handle, &table.handle) && *handle.schema() == table.definition;
        if is_unchanged && table.opened_at.elapsed() < MAX_AGE {
            return Ok(Entry { table, refresh_at: Instant::now() + REFRESH_INTERVAL });
        }

        if handle.tid() != table.handle.tid() {
            self.client.forget_table(table.handle.tid());
        }
        Ok(self.new_entry(handle))
    }

    /// Returns an entry for a handle, and closes unused tables, so that dropped ones do not accumulate.
    fn new_entry(&self, handle: Arc<TableHandle>) -> Entry {
        let now = Instant::now();
        let is_unused = |entry: &Entry| {
            entry.refresh_at + MAX_AGE < now && entry.table.handle.tid() != handle.tid()
        };
        for (_, entry) in self.entries.lock().extract_if(|_, entry| is_unused(entry)) {
            self.client.forget_table(entry.table.handle.tid());
        }

        let definition = handle.schema().clone();
        let table = OpenTable { handle, definition, opened_at: now, row_estimate: OnceCell::new() };
        Entry { table: Arc::new(table), refresh_at: now + REFRESH_INTERVAL }
    }
}
