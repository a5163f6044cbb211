//! Compares the state of a stopped nameserver with the state that this version computes from the same log entries.
//!
//! A stopped nameserver leaves its applied state and its log on disk. Replaying the newer entries onto the state of the
//! previously stopped nameserver must produce the same state, whichever version originally applied them.

use std::path::Path;

use anyhow::{Context as _, Result, anyhow};
use stela_common::fs::{self, Disk};
use stela_meta_state::state::State;

use crate::stopped;

/// Checks the states of successively stopped nameservers against each other.
#[derive(Default)]
pub struct StateChecker {
    last: Option<State>,
    /// The number of states that were compared with an earlier state.
    pub compared: usize,
    /// The endpoint and log index of each state that differed.
    pub differing: Vec<String>,
}

impl StateChecker {
    /// Reads the state that the nameserver at `endpoint` left in `dir`, and compares it with the result of replaying
    /// the log onto the previous state.
    ///
    /// # Errors
    /// Fails if the state or the log cannot be read.
    pub fn compare(&mut self, endpoint: &str, dir: &Path) -> Result<()> {
        // Opening a directory may change it, so a copy is opened.
        let temp_dir = tempfile::tempdir()?;
        let copy = temp_dir.path().join("copy");
        copy_dir_recursively(dir, &copy)?;
        let (log, machine) = stopped::open(&copy)?;
        let actual = machine.store().read(State::clone);
        machine.copy().close();

        if let Some(mut expected) = self.last.take() {
            // This nameserver was lagging when it stopped, so its state is no newer than the previous one.
            if actual.applied <= expected.applied {
                self.last = Some(expected);
                return Ok(());
            }

            let since =
                log.batches(expected.applied + 1, actual.applied).map_err(|e| anyhow!(e))?;
            for (index, batch) in since {
                expected.apply(index, &batch);
            }
            self.compared += 1;
            if expected != actual {
                self.differing.push(format!("{endpoint} at entry {}", actual.applied));
            }
        }

        self.last = Some(actual);
        Ok(())
    }
}

pub fn copy_dir_recursively(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(&Disk::real(), to)?;
    for path in fs::read_dir(from)? {
        let to = to.join(path.file_name().context("a file without a name")?);
        if path.is_dir() {
            copy_dir_recursively(&path, &to)?;
        } else {
            fs::write(&to, fs::read(&path)?)?;
        }
    }
    Ok(())
}
