//! Runs a program in a pseudoterminal, to get the output that a person would see.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};

use super::PROCESS_TIMEOUT;
use super::child::{kill, wait_for_status};
use crate::Poller;

const OUTPUT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A running program and its terminal.
pub struct Terminal {
    child: Child,
    master: File,
    unread_output: Arc<Mutex<String>>,
}

impl Terminal {
    /// Starts `command` in a dumb terminal, where prompts and input lines are plain text. Discards standard error.
    ///
    /// # Errors
    /// Fails if no pseudoterminal can be opened, or if the program cannot be started.
    pub fn start(command: Command) -> io::Result<Self> {
        Self::start_with(command, "dumb", Some(Stdio::null()))
    }

    /// Starts `command` in a terminal of the type `term`, which also shows standard error unless `stderr` redirects it.
    ///
    /// # Errors
    /// Fails if no pseudoterminal can be opened, or if the program cannot be started.
    pub fn start_with(mut command: Command, term: &str, stderr: Option<Stdio>) -> io::Result<Self> {
        let master = File::from(openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY)?);
        grantpt(&master)?;
        unlockpt(&master)?;
        let mut reader = master.try_clone()?;

        let name = ptsname(&master, Vec::new())?;
        let flags = OFlags::RDWR | OFlags::NOCTTY;
        let slave = || rustix::fs::open(name.as_c_str(), flags, Mode::empty()).map(Stdio::from);
        command.stdin(slave()?).stdout(slave()?).stderr(stderr.map_or_else(slave, Ok)?);
        let child = command.env("TERM", term).spawn()?;

        let unread_output = Arc::new(Mutex::new(String::new()));
        let output = unread_output.clone();
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = reader.read(&mut buffer) {
                output.lock().push_str(&String::from_utf8_lossy(&buffer[..length]));
            }
        });
        Ok(Self { child, master, unread_output })
    }

    /// Types keys, and panics if the terminal is closed.
    pub fn send(&mut self, keys: &str) {
        self.master.write_all(keys.as_bytes()).unwrap();
    }

    /// Types a line.
    ///
    /// # Errors
    /// Fails if the terminal is closed.
    pub fn type_line(&mut self, line: &str) -> io::Result<()> {
        writeln!(self.master, "{line}")
    }

    /// Waits until `marker` is printed, and returns the output up to and including it. Panics after a timeout.
    #[track_caller]
    pub fn read_until(&mut self, marker: &str) -> String {
        self.take_output(marker, |output| Some(output.find(marker)? + marker.len())).unwrap()
    }

    /// Waits for the next prompt (text that ends in `> `). Returns the unread output, including the prompt.
    ///
    /// # Errors
    /// Fails if no prompt appears within [`PROCESS_TIMEOUT`].
    pub fn until_prompt(&mut self) -> io::Result<String> {
        let text =
            self.take_output("prompt", |output| output.ends_with("> ").then_some(output.len()))?;
        Ok(text.replace('\r', ""))
    }

    /// Waits until the program exits, and returns its exit status.
    pub fn status(&mut self) -> i32 {
        wait_for_status(&mut self.child)
    }

    /// Waits until `find_end` returns a position in the unread output, and takes the text before it.
    fn take_output(
        &self,
        expected: &str,
        find_end: impl Fn(&str) -> Option<usize>,
    ) -> io::Result<String> {
        let poller = Poller::start(PROCESS_TIMEOUT, OUTPUT_POLL_INTERVAL);
        while poller.next_attempt() {
            let mut output = self.unread_output.lock();
            if let Some(end) = find_end(&output) {
                return Ok(output.drain(..end).collect());
            }
        }

        let output = self.unread_output.lock();
        Err(io::Error::other(format!("no {expected}; printed so far: {output}")))
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        kill(&mut self.child);
    }
}
