//! Measures stalls of the test machine, so that they are not attributed to the servers.
//!
//! A probe thread repeatedly sleeps for 1 ms and syncs 4 KiB to its own file. It shares only the CPUs and the disk with
//! the servers. The kernel's statistics show whether the disk was busy during a slow sync, or stalled without any load.

use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use stela_common::fs::{self, Disk, File, SyncReason};

const PROBE_INTERVAL: Duration = Duration::from_millis(1);
const PROBE_BLOCK: [u8; 4 << 10] = [0; 4 << 10];
/// A sync that takes this long has stalled.
const MIN_DISK_STALL: Duration = Duration::from_millis(100);
/// A disk that transfers less than this during a stall was not overloaded: even a hard disk needs less time for it.
const MAX_IDLE_DISK_BYTES: u64 = 8 << 20;
/// The fields in the statistics of a block device that count read, written and discarded sectors.
const SECTOR_FIELDS: [usize; 3] = [2, 6, 13];
const SECTOR_BYTES: u64 = 512;
/// The statistics are read only once in this many iterations, because that costs as much CPU time as the probe itself.
const ITERATIONS_PER_READING: u64 = 16;

/// A handle to the probe thread, which exits when the handle is dropped.
pub struct StallProbe(Arc<Mutex<Vec<(Instant, ProbeDelay)>>>);

/// The delay measured by one iteration of the probe thread.
#[derive(Clone, Copy, Default, Debug)]
pub struct ProbeDelay {
    /// How much longer than requested the thread slept.
    oversleep: Duration,
    /// How long the write and the sync took.
    sync: Duration,
    /// The bytes that the disk transferred for all processes, if the sync stalled and the kernel reports them.
    disk_bytes: Option<u64>,
}

impl StallProbe {
    /// Starts the probe thread with a new file at `path`.
    ///
    /// # Errors
    /// Returns an error if the file or the thread cannot be created.
    pub fn start(path: &Path) -> Result<Self> {
        let file = Disk::real().create_new(path)?;
        let statistics = disk_statistics_path(path);
        let delays = Arc::new(Mutex::new(Vec::new()));
        let weak = Arc::downgrade(&delays);

        std::thread::Builder::new().name("machine".into()).spawn(move || {
            let read_statistics = || statistics.as_deref().and_then(transferred_bytes);
            let mut bytes_before = None;
            for iteration in 0.. {
                let Some(delays) = weak.upgrade() else { return };
                if iteration % ITERATIONS_PER_READING == 0 {
                    bytes_before = read_statistics();
                }

                let bytes_since = || read_statistics()?.checked_sub(bytes_before?);
                match measure_delay(&file, bytes_since) {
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

    /// Returns for how much of `period` the disk stalled although it had almost no work, which no server can cause.
    pub fn idle_disk_stall(&self, period: &Range<Instant>) -> Duration {
        let delays = self.0.lock();
        let since = delays.partition_point(|(end, _)| *end < period.start);
        let overlap = |(end, delay): &(Instant, ProbeDelay)| {
            let start = period.start.max(end.checked_sub(delay.sync)?);
            let overlap = period.end.min(*end).checked_duration_since(start)?;
            Some(if delay.is_idle_disk_stall() { overlap } else { Duration::ZERO })
        };
        delays[since..].iter().map_while(overlap).sum()
    }
}

/// Returns the path of the statistics of the block device that stores `file`, unless there is no such device.
fn disk_statistics_path(file: &Path) -> Option<PathBuf> {
    let device = rustix::fs::stat(file).ok()?.st_dev;
    let major = rustix::fs::major(device);
    let minor = rustix::fs::minor(device);
    let path = PathBuf::from(format!("/sys/dev/block/{major}:{minor}/stat"));
    fs::exists(&path).then_some(path)
}

/// Returns the bytes that a block device has transferred so far.
fn transferred_bytes(statistics: &Path) -> Option<u64> {
    let text = fs::read_to_string(statistics).ok()?;
    let sectors = |field: usize| text.split_whitespace().nth(field)?.parse::<u64>().ok();
    let total: Option<u64> = SECTOR_FIELDS.into_iter().map(sectors).sum();
    total.map(|total| total * SECTOR_BYTES)
}

fn measure_delay(file: &File, disk_bytes: impl Fn() -> Option<u64>) -> std::io::Result<ProbeDelay> {
    let started = Instant::now();
    std::thread::sleep(PROBE_INTERVAL);
    let woken = Instant::now();
    file.write_at(&PROBE_BLOCK, 0)?;
    file.sync(SyncReason::Commit)?;
    let sync = woken.elapsed();

    Ok(ProbeDelay {
        oversleep: (woken - started).saturating_sub(PROBE_INTERVAL),
        sync,
        disk_bytes: if sync >= MIN_DISK_STALL { disk_bytes() } else { None },
    })
}

impl ProbeDelay {
    /// Returns the total delay.
    pub fn length(&self) -> Duration {
        self.oversleep + self.sync
    }

    fn is_idle_disk_stall(&self) -> bool {
        self.disk_bytes.is_some_and(|bytes| bytes < MAX_IDLE_DISK_BYTES)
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
        )?;
        match self.disk_bytes {
            Some(bytes) => write!(f, " while the disk transferred {} KiB", bytes >> 10),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_stalls_of_an_idle_disk_within_the_period_count() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let stall = |ms: Range<u64>, disk_bytes: Option<u64>| {
            let sync = at(ms.end) - at(ms.start);
            (at(ms.end), ProbeDelay { sync, disk_bytes, ..ProbeDelay::default() })
        };
        let delays = vec![
            stall(0..300, Some(4096)),
            stall(300..600, Some(MAX_IDLE_DISK_BYTES)),
            stall(600..900, None),
            stall(900..1200, Some(0)),
            stall(1200..1500, Some(0)),
        ];
        let probe = StallProbe(Arc::new(Mutex::new(delays)));

        assert_eq!(probe.idle_disk_stall(&(at(100)..at(950))), Duration::from_millis(250));
        assert_eq!(probe.idle_disk_stall(&(at(300)..at(900))), Duration::ZERO);
    }
}
