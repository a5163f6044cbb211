//! Tab completion for `ns_client`: commands, and the current names of tables, databases and tablets.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::Mutex;
use stela_client::Client;

use super::commands::COMMANDS;
use crate::shell::Names;
use crate::shell::commands::{Place, complete, hint};

/// The longest wait for a completion.
const COMPLETION_TIMEOUT: Duration = Duration::from_millis(300);

/// Fetches completion candidates from the cluster.
pub(super) struct Cluster {
    pub(super) client: Client,
    pub(super) db: Arc<Mutex<String>>,
}

impl Names for Cluster {
    fn after(&self, words: &[&str]) -> Vec<String> {
        complete(COMMANDS, words, |place| self.ask(place))
    }

    fn hint(&self, words: &[&str]) -> Option<String> {
        hint(COMMANDS, words)
    }
}

impl Cluster {
    /// Fetches the names on the client's own thread, so that the thread that reads keys waits no longer than the
    /// completion timeout.
    fn ask(&self, kind: Place) -> Vec<String> {
        let (admin, db) = (self.client.admin(), self.db.lock().clone());
        let (found, names) = mpsc::channel();
        self.client.runtime().spawn(async move {
            let names = match kind {
                Place::Database => admin.show_db().await.map(|r| r.names),
                Place::Endpoint => admin
                    .show_tablet()
                    .await
                    .map(|r| r.tablets.into_iter().map(|t| t.endpoint).collect()),
                Place::Table => admin
                    .show_table(&db, "", false)
                    .await
                    .map(|r| r.tables.into_iter().filter_map(|t| Some(t.table?.name)).collect()),
                // `complete` resolves these without the cluster.
                Place::Command | Place::Words(_) | Place::Free => Ok(Vec::new()),
            };
            let _ = found.send(names.unwrap_or_default());
        });
        names.recv_timeout(COMPLETION_TIMEOUT).unwrap_or_default()
    }
}
