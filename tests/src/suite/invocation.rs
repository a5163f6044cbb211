//! Runs one drill in a process of its own, and reports its verdict.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result};
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use stela_common::fs;

use super::short_forms::Group;
use crate::check::Outcome;
use crate::drills::{Drill, UPGRADE_FROM_VARIABLE};

/// The time limit of one drill. The longest short form takes a fraction of it.
const DRILL_TIMEOUT_SECONDS: u64 = 600;
/// The number of lines that are printed from the output of a drill that did not pass.
const FAILURE_EXCERPT_LINES: usize = 40;

/// One run of a drill.
pub struct Invocation {
    pub name: String,
    pub drill: Drill,
    pub group: Group,
    pub arguments: &'static str,
    /// Roughly how long the run takes.
    pub seconds: u32,
    /// The binary of the release that the drill upgrades from.
    pub upgrade_from: Option<PathBuf>,
}

/// Builds the command that runs a drill with a time limit. A drill that needs a disk keeps its data in `dir`.
///
/// # Errors
/// Fails if the path of this binary or of `dir` cannot be determined.
pub fn drill_command(drill: Drill, timeout_seconds: u64, dir: &Path) -> Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["drill", &drill.to_string(), "--timeout", &timeout_seconds.to_string()]);
    command.stdin(Stdio::null());
    if drill.needs_disk() {
        command.env("TMPDIR", std::path::absolute(dir)?);
    }
    Ok(command)
}

impl Invocation {
    /// Runs the drill, stores its output in `dir`, and returns whether it passed.
    pub fn execute(&self, dir: &Path) -> Result<bool> {
        let started = Instant::now();
        let (output, input) = std::io::pipe()?;
        let mut command = self.command(dir)?;
        command.stdout(input.try_clone()?).stderr(input);
        let mut child =
            command.spawn().with_context(|| format!("cannot start the drill {}", self.name))?;
        // The command holds the pipe open.
        drop(command);

        let text = read_lossy(output)?;
        let cpu_seconds = await_cpu_seconds(&child)?;
        let status = child.wait()?;
        let log = dir.join(format!("{}.log", self.name));
        fs::write(&log, &text)?;

        // The report is printed at once, because other drills may end at the same time.
        let verdict = if status.success() { Outcome::Pass } else { Outcome::Fail };
        let seconds = started.elapsed().as_secs();
        let mut report =
            format!("{verdict} {:<24} {seconds:>4} s, {cpu_seconds:>4} s of CPU\n", self.name);
        if !status.success() {
            let skipped = text.lines().count().saturating_sub(FAILURE_EXCERPT_LINES);
            for line in text.lines().skip(skipped) {
                writeln!(report, "    {line}")?;
            }
            writeln!(report, "    {status}; the whole output is in {}", log.display())?;
        }
        print!("{report}");
        Ok(status.success())
    }

    fn command(&self, dir: &Path) -> Result<Command> {
        let mut command = drill_command(self.drill, DRILL_TIMEOUT_SECONDS, dir)?;
        command.args(self.arguments.split_whitespace());
        if self.group != Group::Failover {
            command.arg("--untimed");
        }

        match &self.upgrade_from {
            Some(binary) => command.env(UPGRADE_FROM_VARIABLE, binary),
            None => command.env_remove(UPGRADE_FROM_VARIABLE),
        };
        Ok(command)
    }
}

fn read_lossy(mut reader: impl std::io::Read) -> Result<String> {
    let mut bytes = Vec::new();
    reader.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Waits until a process has exited, without reaping it. Returns the CPU time of the process and of its servers.
fn await_cpu_seconds(child: &Child) -> Result<u64> {
    /// The position of `utime` among the fields after the process's name. `stime`, `cutime` and `cstime` follow it.
    const FIRST_TIME_FIELD: usize = 11;

    waitid(WaitId::Pid(Pid::from_child(child)), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT)?;
    let stat = fs::read_to_string(format!("/proc/{}/stat", child.id()))?;
    let (_, fields) = stat.rsplit_once(')').context("the status of the process has no name")?;

    let times = fields.split_whitespace().skip(FIRST_TIME_FIELD).take(4);
    let ticks: u64 = times.map(str::parse::<u64>).sum::<Result<_, _>>()?;
    Ok(ticks / rustix::param::clock_ticks_per_second())
}
