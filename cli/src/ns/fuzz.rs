//! Fuzz checks for the commands and files that `ns_client` accepts, run against an in-memory cluster.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use stela_client::{Client, Options};
use stela_common::fs;
use tokio::runtime::Runtime;

use super::{PreviewLimits, Session};
use crate::print::{self, Layout, Style};
use crate::shell::{Confirm, Shell as _, Words};
use stela_test_support::fake::{self, FakeCluster};

/// The number of lines of an input that are run as commands.
const MAX_COMMANDS: usize = 8;

/// A client that executes commands against an in-memory cluster, which is reset for each input.
pub struct Commands {
    runtime: Runtime,
    session: Session,
    fake: FakeCluster,
}

struct Yes;

impl Confirm for Yes {
    fn confirm(&mut self, _: &str) -> bool {
        true
    }
}

impl Commands {
    /// Starts the cluster.
    ///
    /// # Panics
    /// Panics if the cluster cannot be started.
    #[must_use]
    #[allow(clippy::new_without_default)] // it starts servers
    pub fn new() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("a runtime");

        let fake = fake::start();
        let options = Options {
            timeout: Duration::from_millis(500),
            ..Options::new(vec![fake.nameserver.clone()])
        };
        let client = runtime.block_on(Client::connect(options)).expect("the nameserver runs");

        let session = Session {
            client,
            leader: "NS".into(),
            discovers_leader: true,
            db: Arc::default(),
            layout: Layout::Current,
            json: false,
            is_scripted: false,
            db_flag: String::new(),
            preview: PreviewLimits { default: 100, max_rows: 1000 },
            tables: Mutex::default(),
        };
        Self { runtime, session, fake }
    }

    /// Runs commands, one per line. The text after the first empty line becomes the content of the file `schema`.
    pub fn run(&mut self, text: &str, dir: &Path) {
        let (lines, file) = text.split_once("\n\n").unwrap_or((text, ""));
        let path = dir.join("schema");
        fs::write(&path, file).expect("files can be written");

        self.fake.clear();
        *self.session.db.lock() = String::new();
        self.session.tables.lock().clear();

        for line in lines.lines().take(MAX_COMMANDS) {
            // Skip watches, which never finish, and paths, which would access other files.
            if line.contains("watch") || line.contains('/') {
                continue;
            }

            let line = line.replace(" schema", &format!(" {}", path.display()));
            let words = Words::new(&line);
            let answer = self.runtime.block_on(Box::pin(self.session.command(&words, &mut Yes)));
            for json in [false, true] {
                let style = Style { json, max_cell_bytes: 256, screen: None };
                print::write(&mut Vec::new(), &answer, style).expect("memory can be written");
            }
        }
    }
}
