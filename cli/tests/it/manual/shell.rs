//! A Bash session that keeps its variables and background jobs from one block of commands to the next.

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};
use std::{env, iter};

use rustix::process::{Pid, Signal, kill_process_group};
use stela_common::fs;
use stela_test_support::process::read_lines;
use tempfile::TempDir;

use crate::process::isolate;

/// The timeout for one block. It exceeds the demo's own time limit, so that the demo can report its failure.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(90);

/// The start of the line that the shell prints after each block. The block's exit status follows.
const END_MARKER: &str = "end of block, status ";

/// The file in the session's directory that receives standard error.
const STDERR_FILE: &str = "stderr";

/// A shell in a temporary directory, with the built binary in its `PATH`. Dropping it kills all of its processes.
pub struct Shell {
    bash: Child,
    lines: Receiver<String>,
    home: TempDir,
}

impl Shell {
    /// Starts a shell that exits at the first failing command.
    pub fn start() -> Self {
        let home = tempfile::tempdir().unwrap();
        let binary_dir = Path::new(env!("CARGO_BIN_EXE_stela")).parent().unwrap().to_owned();
        let inherited = env::var_os("PATH").unwrap();
        let path = env::join_paths(iter::once(binary_dir).chain(env::split_paths(&inherited)));

        let mut command = Command::new("bash");
        isolate(&mut command);
        command.stdin(Stdio::piped()).current_dir(home.path()).process_group(0);
        command.env("PATH", path.unwrap()).env("TMPDIR", home.path()).env_remove("BASH_ENV");
        // Neither a proxy nor the user's `.curlrc` may affect curl.
        command.env("no_proxy", "*").env("HOME", home.path());
        // The daily snapshot would change the output during one hour of the day.
        command.env("STELA_MAKE_SNAPSHOT_TIME", "24");
        command.env_remove("CURL_HOME").env_remove("XDG_CONFIG_HOME");

        let mut bash = command.spawn().unwrap();
        let lines = read_lines(&mut bash);
        let mut shell = Self { bash, lines, home };
        // If the test process is killed, the shell reaches the end of its input, and the trap kills its process group.
        shell.run(&format!("exec 2>{STDERR_FILE}\nset -e\ntrap 'kill -KILL 0' EXIT\n"));
        shell
    }

    /// Runs a block of commands and returns its standard output. Panics if a command fails or the block times out.
    pub fn run(&mut self, script: &str) -> String {
        // The commands must not read from the pipe that carries the script.
        let input = format!("{{\n{script}}} </dev/null\nprintf '\\n{END_MARKER}%s\\n' $?\n");
        self.bash.stdin.as_mut().unwrap().write_all(input.as_bytes()).unwrap();
        let deadline = Instant::now() + BLOCK_TIMEOUT;
        let mut output = String::new();
        let cause = loop {
            match self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(line) => match line.strip_prefix(END_MARKER) {
                    Some("0") => return output,
                    Some(status) => break format!("exit status {status}"),
                    None => output.extend([line.as_str(), "\n"]),
                },
                Err(error) => break format!("the shell exited or hangs: {error}"),
            }
        };
        panic!(
            "the commands\n{script}\nfailed ({cause}) after printing\n{output}\n{}",
            self.diagnostics()
        );
    }

    /// Returns the session's standard error and the logs of the servers that it started.
    pub fn diagnostics(&self) -> String {
        let subdirectories = fs::read_dir(self.home.path()).unwrap_or_default();
        let files = subdirectories.iter().flat_map(|dir| fs::read_dir(dir).unwrap_or_default());
        let logs = files.filter(|file| file.extension().is_some_and(|ending| ending == "log"));
        let sections = iter::once(self.home.path().join(STDERR_FILE)).chain(logs).map(|file| {
            format!("{}:\n{}", file.display(), fs::read_to_string(&file).unwrap_or_default())
        });
        sections.collect::<Vec<_>>().join("\n")
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // The group may be gone already. The demo's servers have groups of their own, but die with the demo.
        let _ = kill_process_group(Pid::from_child(&self.bash), Signal::KILL);
        let _ = self.bash.wait();
    }
}
