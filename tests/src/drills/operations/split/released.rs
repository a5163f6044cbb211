//! The shell of each release, whose client knows nothing of splits.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use stela_types::level::Level;
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

use super::readers::{KEYS, ROWS, TABLE};
use crate::cluster::isolated_command;
use crate::drills::{release_binary, releases};
use crate::site::WAIT_TIMEOUT;
use crate::workload::DB;

/// The pause between two rounds. Releases are built without optimization, so their commands are expensive.
const ROUND_PAUSE: Duration = Duration::from_millis(300);

/// A released version.
pub(super) struct Release {
    commit: String,
    binary: PathBuf,
}

/// Returns all releases, and builds those that are not cached.
pub(super) fn binaries() -> Result<Vec<Release>> {
    let build = |commit: String| Ok(Release { binary: release_binary(&commit)?, commit });
    releases(Level::FIRST).into_iter().map(build).collect()
}

/// The commands of one release, and how many of them the split has refused.
pub(super) struct Session {
    release: Release,
    nameservers: String,
    commands: u64,
    refusals: u64,
}

impl Session {
    /// Checks that all commands succeed before the split.
    pub(super) async fn start(release: Release, nameservers: &str) -> Result<Self> {
        let mut session =
            Self { release, nameservers: nameservers.to_owned(), commands: 0, refusals: 0 };
        session.read_key().await?;
        session.read_table().await?;
        ensure!(session.refusals == 0, "{} was refused before the split", session.release.commit);
        Ok(session)
    }

    /// Reads until the split has finished. Requests for single keys must then succeed again.
    pub(super) async fn run(mut self, stop: CancellationToken) -> Result<String> {
        while !stop.is_cancelled() {
            self.read_key().await?;
            self.read_table().await?;
            tokio::time::sleep(ROUND_PAUSE).await;
        }
        self.read_table().await?;

        let refusals = self.refusals;
        for _ in 0..4 {
            self.read_key().await?;
        }
        let commit = &self.release.commit;
        ensure!(self.refusals == refusals, "{commit} cannot read keys after the split");
        Ok(format!("{commit}: {} correct results, {refusals} refusals", self.commands - refusals))
    }

    async fn read_key(&mut self) -> Result<()> {
        let expected = format!("count: {}", ROWS / KEYS);
        let command = format!("count {TABLE} name{} by_name", self.commands % KEYS);
        self.check(&command, |output| output.lines().any(|line| line == expected)).await
    }

    async fn read_table(&mut self) -> Result<()> {
        // The header contains the word too.
        let is_complete = |output: &str| output.matches("name").count() as u64 == ROWS + 1;
        self.check(&format!("preview {TABLE} 1000"), is_complete).await
    }

    /// Runs a command, which must print the correct result or an error that names the split.
    async fn check(&mut self, line: &str, is_correct: impl Fn(&str) -> bool) -> Result<()> {
        let mut command = Command::from(isolated_command(&self.release.binary));
        command.args(["--role=ns_client", "--interactive=false"]).args([
            format!("--zk_cluster={}", self.nameservers),
            // An election under generous timeouts can outlast the default of two seconds.
            format!("--zk_session_timeout={}", WAIT_TIMEOUT.as_millis()),
            format!("--database={DB}"),
            format!("--cmd={line}"),
        ]);
        let output = command.kill_on_drop(true).output().await?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        let stderr = String::from_utf8_lossy(&output.stderr);

        self.commands += 1;
        if !is_correct(&stdout) {
            let names_split = stdout.contains("split") || stderr.contains("split");
            ensure!(names_split, "{}: {line}: {stdout}{stderr}", self.release.commit);
            self.refusals += 1;
        }
        Ok(())
    }
}
