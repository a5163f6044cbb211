//! Issues sequential metadata writes in the background, to measure the longest pause.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stela_client::Client;
use stela_types::code::Refusal;
use tokio::task::JoinHandle;

/// The delay between two writes. At a higher rate, the log would no longer contain all entries since the last
/// nameserver stop.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);

/// The results of the writes.
#[derive(Clone, Debug, Default)]
pub struct WriteStats {
    /// The number of successful writes.
    pub count: usize,
    /// The longest time between the completions of two consecutive writes.
    pub longest: Duration,
    /// The number of failed writes by error message.
    pub errors: BTreeMap<String, usize>,
}

/// A background task that writes metadata until this handle is dropped.
pub struct MetadataWriter {
    written: Arc<Mutex<WriteStats>>,
    task: JoinHandle<()>,
}

impl MetadataWriter {
    /// Starts creating and dropping databases through `client`.
    pub fn start(client: Client) -> Self {
        let written = Arc::new(Mutex::new(WriteStats::default()));
        let task = tokio::spawn(write_loop(client, written.clone()));
        Self { written, task }
    }

    /// Returns the results so far.
    pub fn stats(&self) -> WriteStats {
        self.written.lock().clone()
    }
}

impl Drop for MetadataWriter {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn record_result(stats: &mut WriteStats, error: Option<Refusal>, took: Duration) {
    stats.longest = stats.longest.max(took);
    match error {
        None => stats.count += 1,
        Some(error) => *stats.errors.entry(error.text).or_default() += 1,
    }
}

async fn write_loop(client: Client, written: Arc<Mutex<WriteStats>>) {
    let admin = client.admin();
    let mut last = Instant::now();
    for n in 0u64.. {
        // Every second write undoes the previous one.
        let name = format!("written{}", n / 2);
        let result =
            if n % 2 == 0 { admin.create_db(&name).await } else { admin.drop_db(&name).await };
        record_result(&mut written.lock(), result.err(), last.elapsed());
        last = Instant::now();
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
}
