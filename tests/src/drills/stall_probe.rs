//! Measures stalls of the test machine, so that they are not attributed to the servers.
//!
//! A probe thread repeatedly sleeps for 1 ms and syncs 4 KiB to its own file. It shares only the CPUs and the disk with
//! the servers.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use stela_common::fs::{Disk, File, SyncReason};

const PROBE_INTERVAL: Duration = Duration::from_millis(1);
const PROBE_BLOCK: [u8; 4 << 10] = [0; 4 << 10];

/// A handle to the probe thread, which exits when the handle is dropped.
pub struct StallProbe(Arc<Mutex<Vec<(Instant, ProbeDelay)>>>);

/// The delay measured by one iteration of the probe thread.
#[derive(Clone, Copy, Default, Debug)]
pub struct ProbeDelay {
    /// How much longer than requested the thread slept.
    oversleep: Duration,
    /// How long the write and the sync took.
    sync: Duration,
}

impl StallProbe {
    /// Starts the probe thread with a new file at `path`.
    ///
    /// # Errors
    /// Returns an error if the file or the thread cannot be created.
    pub fn start(path: &Path) -> Result<Self> {
        let file = Disk::real().create_new(path)?;
        let delays = Arc::new(Mutex::new(Vec::new()));
        let weak = Arc::downgrade(&delays);
        std::thread::Builder::new().name("machine".into()).spawn(move || {
            while let Some(delays) = weak.upgrade() {
                match measure_delay(&file) {
                    Ok(delay) => delays.lock().push((Instant::now(), delay)),
                    Err(e) => return println!("the stall probe has stopped: {e}"),
                }
            }
        })?;
        Ok(Self(delays))
    }

    /// Returns the longest delay that ended after `from`.
    pub fn longest_since(&self, from: Instant) -> ProbeDelay {
        let delays = self.0.lock();
        let since = delays.partition_point(|(end, _)| *end < from);
        delays[since..]
            .iter()
            .map(|(_, delay)| *delay)
            .max_by_key(ProbeDelay::length)
            .unwrap_or_default()
    }
}

fn measure_delay(file: &File) -> std::io::Result<ProbeDelay> {
    let started = Instant::now();
    std::thread::sleep(PROBE_INTERVAL);
    let woken = Instant::now();
    file.write_at(&PROBE_BLOCK, 0)?;
    file.sync(SyncReason::Commit)?;
    Ok(ProbeDelay {
        oversleep: (woken - started).saturating_sub(PROBE_INTERVAL),
        sync: woken.elapsed(),
    })
}

impl ProbeDelay {
    /// Returns the total delay.
    pub fn length(&self) -> Duration {
        self.oversleep + self.sync
    }
}

impl fmt::Display for ProbeDelay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |time: Duration| time.as_millis();
        write!(
            f,
            "the machine stalled for {} ms (CPU {}, disk {})",
            ms(self.length()),
            ms(self.oversleep),
            ms(self.sync)
        )
    }
}
