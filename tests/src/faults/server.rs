//! The server side of fault injection, which reads the control file at startup and whenever it changes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use stela_common::clock::{self, Skew};
use stela_common::fs;

use super::disk::FaultyDisk;
use super::plan::{Clock, FaultRequest, seen_file, undo_dir};
use super::points;

/// The environment variable that names the file with the faults. Only servers of this binary read it.
pub const ENVIRONMENT: &str = "STELA_TESTS_FAULTS";
/// The interval at which the server checks the file.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The interval at which wall time jumps.
const STROBE_PERIOD: Duration = Duration::from_millis(100);

/// Starts fault injection if the environment names a control file. Must be called before any other server code runs.
///
/// # Errors
/// Fails if the control file is invalid.
pub fn start_injection() -> Result<()> {
    let control = std::env::var_os(ENVIRONMENT).map(PathBuf::from);
    points::install_handler(control.is_none());
    let Some(control) = control else { return Ok(()) };

    let undo = undo_dir(&control);
    let disk = Arc::new(FaultyDisk::new(fs::exists(&undo).then_some(undo.as_path()))?);
    ensure!(fs::install_hook(disk.clone()), "this process has a disk hook already");

    // Faults that were requested while the server was down apply before it starts.
    let mut watcher = ControlFileWatcher { control, disk, applied: FaultRequest::default() };
    watcher.apply_changes()?;
    std::thread::Builder::new().name("faults".into()).spawn(move || {
        loop {
            std::thread::sleep(POLL_INTERVAL);
            if let Err(e) = watcher.apply_changes() {
                eprintln!("cannot read the fault control file: {e:#}");
            }
        }
    })?;
    Ok(())
}

struct ControlFileWatcher {
    control: PathBuf,
    disk: Arc<FaultyDisk>,
    applied: FaultRequest,
}

impl ControlFileWatcher {
    fn apply_changes(&mut self) -> Result<()> {
        let Some(request) = read(&self.control)? else { return Ok(()) };
        if request.number == self.applied.number {
            return Ok(());
        }

        let faults = request.faults;
        if faults.clock != self.applied.faults.clock {
            let Clock { offset_ms, rate_ppm, strobe_ms } = faults.clock;
            let strobe_period = if strobe_ms == 0 { Duration::ZERO } else { STROBE_PERIOD };
            clock::skew(Skew { offset_ms, rate_ppm, strobe_ms, strobe_period });
        }
        self.disk.set(faults.disk);

        self.applied = request;
        fs::write(seen_file(&self.control), request.number.to_string())?;
        Ok(())
    }
}

fn read(control: &Path) -> Result<Option<FaultRequest>> {
    if !fs::exists(control) {
        return Ok(None);
    }
    let context = || format!("cannot read {}", control.display());
    let text = fs::read_to_string(control).with_context(context)?;
    Ok(Some(serde_json::from_str(&text).with_context(context)?))
}
