//! How long the machine itself stands still, so that its pauses are not taken for pauses of the servers.
//!
//! A thread sleeps 1 ms and syncs 4 KiB of a file of its own, again and again. It uses nothing of the servers but the
//! processors and the disk that they share.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use stela_common::fs::{Disk, File, Why};

const SLEEP: Duration = Duration::from_millis(1);
const BYTES: [u8; 4 << 10] = [0; 4 << 10];

/// The running thread. It ends when this is dropped.
pub struct Machine(Arc<Mutex<Vec<(Instant, Delay)>>>);

/// The delay of one turn of the thread.
#[derive(Clone, Copy, Default, Debug)]
pub struct Delay {
    /// How much longer than intended it slept.
    late: Duration,
    /// How long the sync took.
    sync: Duration,
}

impl Machine {
    /// Starts the thread. It creates its file at `path`.
    ///
    /// # Errors
    /// The file or the thread cannot be created.
    pub fn watch(path: &Path) -> Result<Self> {
        let file = Disk::real().create_new(path)?;
        let delays = Arc::new(Mutex::new(Vec::new()));
        let weak = Arc::downgrade(&delays);
        std::thread::Builder::new().name("machine".into()).spawn(move || {
            while let Some(delays) = weak.upgrade() {
                match turn(&file) {
                    Ok(delay) => delays.lock().push((Instant::now(), delay)),
                    Err(e) => return println!("the machine is no longer watched: {e}"),
                }
            }
        })?;
        Ok(Self(delays))
    }

    /// The longest delay that ended after `from`.
    pub fn longest(&self, from: Instant) -> Delay {
        let delays = self.0.lock();
        let since = delays.partition_point(|(end, _)| *end < from);
        delays[since..]
            .iter()
            .map(|(_, delay)| *delay)
            .max_by_key(Delay::length)
            .unwrap_or_default()
    }
}

fn turn(file: &File) -> std::io::Result<Delay> {
    let began = Instant::now();
    std::thread::sleep(SLEEP);
    let woken = Instant::now();
    file.write_at(&BYTES, 0)?;
    file.sync(Why::Commit)?;
    Ok(Delay { late: (woken - began).saturating_sub(SLEEP), sync: woken.elapsed() })
}

impl Delay {
    /// The total delay.
    pub fn length(&self) -> Duration {
        self.late + self.sync
    }
}

impl fmt::Display for Delay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |time: Duration| time.as_millis();
        write!(
            f,
            "the machine itself stood still for {} ms (processor {}, disk {})",
            ms(self.length()),
            ms(self.late),
            ms(self.sync)
        )
    }
}
