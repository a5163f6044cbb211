//! The faults of a server, and the file through which it receives them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use stela_common::fs;

/// All faults of a server. The default is none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Faults {
    /// The clock faults.
    pub clock: Clock,
    /// The disk faults.
    pub disk: Disk,
}

/// Clock skew; see [`stela_common::clock::Skew`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Clock {
    /// The offset that is added to wall time, in ms.
    pub offset_ms: i64,
    /// How much faster all clocks run, in parts per million.
    pub rate_ppm: i64,
    /// The amount by which wall time jumps back and forth, in ms.
    pub strobe_ms: i64,
}

/// How the disk fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Disk {
    /// Every sync fails.
    pub sync_fails: bool,
    /// Nothing can be written.
    pub full: bool,
    /// The extra duration of every sync in ms, until it is changed.
    pub stall_ms: u64,
}

/// The content of the file that a server watches.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FaultRequest {
    /// Identifies the request. The server writes this number back once it has applied the faults.
    pub number: u64,
    /// The faults to inject, which replace all earlier ones.
    pub faults: Faults,
}

/// Returns the file in which the server confirms a request.
pub(super) fn seen_file(control: &Path) -> PathBuf {
    control.with_extension("seen")
}

/// The directory in which the server records unsynced changes, if it exists at the start.
pub fn undo_dir(control: &Path) -> PathBuf {
    control.with_extension("undo")
}

/// Writes a request to a server's control file. If the server is running, waits until it has applied the request.
///
/// # Errors
/// Fails if the file cannot be written, or if the server does not confirm the request.
pub async fn request_faults(control: &Path, request: FaultRequest, is_running: bool) -> Result<()> {
    // The rename keeps the server from reading a partial request.
    let temporary = control.with_extension("next");
    fs::write(&temporary, serde_json::to_vec(&request)?)?;
    fs::rename(&temporary, control).context("cannot replace the fault control file")?;

    let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
    let number = request.number.to_string();
    while is_running && fs::read_to_string(seen_file(control)).unwrap_or_default() != number {
        ensure!(tokio::time::Instant::now() < deadline, "the server did not confirm its faults");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    Ok(())
}
