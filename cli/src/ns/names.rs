//! Tab completion for `ns_client`: commands, and the current names of tables, databases and tablets.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::Mutex;
use stela_client::Client;

use super::commands::COMMANDS;
use crate::shell::CompletionSource;
use crate::shell::commands::{ArgKind, complete, hint};

/// The longest wait for a completion.
const COMPLETION_TIMEOUT: Duration = Duration::from_millis(300);

/// Fetches completion candidates from the cluster.
pub(super) struct ClusterNames {
    pub(super) client: Client,
    pub(super) db: Arc<Mutex<String>>,
}

impl CompletionSource for ClusterNames {
    fn next_words(&self, words: &[&str]) -> Vec<String> {
        complete(COMMANDS, words, |kind| self.fetch_names(kind))
    }

    fn hint(&self, words: &[&str]) -> Option<String> {
        hint(COMMANDS, words)
    }
}

impl ClusterNames {
    /// Fetches the names on the client's own thread, so that the thread that reads keys waits no longer than the
    /// completion timeout.
    fn fetch_names(&self, kind: ArgKind) -> Vec<String> {
        let admin = self.client.admin();
        let db = self.db.lock().clone();
        let (sender, receiver) = mpsc::channel();

        self.client.runtime().spawn(async move {
            let names = match kind {
                ArgKind::Database => admin.show_db().await.map(|reply| reply.names),
                ArgKind::Endpoint => admin
                    .show_tablet()
                    .await
                    .map(|reply| reply.tablets.into_iter().map(|row| row.endpoint).collect()),
                ArgKind::Table => admin.show_table(&db, "", false).await.map(|reply| {
                    reply.tables.into_iter().filter_map(|row| Some(row.table?.name)).collect()
                }),
                // `complete` resolves these without the cluster.
                ArgKind::Command | ArgKind::Words(_) | ArgKind::TableOptions | ArgKind::Free => {
                    Ok(Vec::new())
                }
            };
            let _ = sender.send(names.unwrap_or_default());
        });

        receiver.recv_timeout(self.client.extend_timeout(COMPLETION_TIMEOUT)).unwrap_or_default()
    }
}
