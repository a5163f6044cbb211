//! Compares the state of a stopped nameserver with the one that this version computes from the same entries.
//!
//! Each nameserver that is stopped leaves its applied state and its log. The state that the previous one left, and the
//! entries since then, must give the same state, whichever version applied them.

use std::path::Path;

use anyhow::{Context as _, Result, anyhow};
use stela_common::fs::{self, Disk};
use stela_meta_state::state::State;

use crate::stopped;

/// The states of stopped nameservers.
#[derive(Default)]
pub struct States {
    last: Option<State>,
    /// The number of states that were compared with an earlier one.
    pub compared: usize,
    /// Those that differ.
    pub differing: Vec<String>,
}

impl States {
    /// Adds the state that the nameserver at `endpoint` left in `dir`.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn compare(&mut self, endpoint: &str, dir: &Path) -> Result<()> {
        let place = tempfile::tempdir()?;
        let copy = place.path().join("copy");
        copy_all(dir, &copy)?;
        let (log, machine) = stopped::open(&copy)?;
        let left = machine.store().read(State::clone);
        machine.copy().close();
        if let Some(mut expected) = self.last.take() {
            // This nameserver was behind the others when it was stopped, so its state is older than the known one.
            if left.applied <= expected.applied {
                self.last = Some(expected);
                return Ok(());
            }
            let since = log.batches(expected.applied + 1, left.applied).map_err(|e| anyhow!(e))?;
            for (index, batch) in since {
                expected.apply(index, &batch);
            }
            self.compared += 1;
            if expected != left {
                self.differing.push(format!("{endpoint} at entry {}", left.applied));
            }
        }
        self.last = Some(left);
        Ok(())
    }
}

fn copy_all(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(&Disk::real(), to)?;
    for path in fs::read_dir(from)? {
        let to = to.join(path.file_name().context("a file without a name")?);
        if path.is_dir() {
            copy_all(&path, &to)?;
        } else {
            fs::write(&to, fs::read(&path)?)?;
        }
    }
    Ok(())
}
