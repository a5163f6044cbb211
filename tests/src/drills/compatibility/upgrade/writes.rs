//! Metadata writes one after the other, to measure the longest one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stela_client::Client;
use stela_types::code::Refusal;
use tokio::task::JoinHandle;

/// The pause between two writes. With more writes the log would not have all entries since the last stop.
const PAUSE: Duration = Duration::from_millis(20);

/// The results of the writes.
#[derive(Clone, Debug, Default)]
pub struct Written {
    /// The number of successful writes.
    pub count: usize,
    /// The longest time between two successful writes.
    pub longest: Duration,
    /// The errors of the other writes.
    pub errors: BTreeMap<String, usize>,
}

/// Writes until this is dropped.
pub struct Writes {
    written: Arc<Mutex<Written>>,
    task: JoinHandle<()>,
}

impl Writes {
    /// Creates and drops databases through this client.
    pub fn start(client: Client) -> Self {
        let written = Arc::new(Mutex::new(Written::default()));
        let task = tokio::spawn(write(client, written.clone()));
        Self { written, task }
    }

    /// The results up to now.
    pub fn written(&self) -> Written {
        self.written.lock().clone()
    }
}

impl Drop for Writes {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn note(written: &mut Written, refusal: Option<Refusal>, took: Duration) {
    written.longest = written.longest.max(took);
    match refusal {
        None => written.count += 1,
        Some(refusal) => *written.errors.entry(refusal.text).or_default() += 1,
    }
}

async fn write(client: Client, written: Arc<Mutex<Written>>) {
    let admin = client.admin();
    let mut last = Instant::now();
    for n in 0u64.. {
        // Every second write undoes the one before it.
        let name = format!("written{}", n / 2);
        let answer =
            if n % 2 == 0 { admin.create_db(&name).await } else { admin.drop_db(&name).await };
        note(&mut written.lock(), answer.err(), last.elapsed());
        last = Instant::now();
        tokio::time::sleep(PAUSE).await;
    }
}
