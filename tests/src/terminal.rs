//! Runs a program in a pseudoterminal, to get the output that a person would see.

use std::io::Write;
use std::os::fd::OwnedFd;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};

/// A running program and its terminal.
pub struct Terminal {
    child: Child,
    master: Arc<OwnedFd>,
    output: Arc<Mutex<String>>,
    consumed_bytes: usize,
}

impl Terminal {
    /// Starts `command` in a new terminal.
    ///
    /// # Errors
    /// Fails if no pseudoterminal can be opened, or if the program cannot be started.
    pub fn start(mut command: Command) -> Result<Self> {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY)?;
        grantpt(&master)?;
        unlockpt(&master)?;
        let name = ptsname(&master, Vec::new())?;
        let slave =
            || rustix::fs::open(name.as_c_str(), OFlags::RDWR | OFlags::NOCTTY, Mode::empty());
        command.stdin(Stdio::from(slave()?)).stdout(Stdio::from(slave()?)).stderr(Stdio::null());
        // A dumb terminal has no cursor movement, so prompts and input lines are plain text.
        command.env("TERM", "dumb");
        let child = command.spawn()?;
        drop(command);
        let (master, output) = (Arc::new(master), Arc::new(Mutex::new(String::new())));
        let (reader, text) = (master.clone(), output.clone());
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(n @ 1..) = rustix::io::read(&*reader, &mut buffer) {
                text.lock().push_str(&String::from_utf8_lossy(&buffer[..n]));
            }
        });
        Ok(Self { child, master, output, consumed_bytes: 0 })
    }

    /// Types a line.
    ///
    /// # Errors
    /// Fails if the terminal is closed.
    pub fn type_line(&mut self, line: &str) -> Result<()> {
        let mut master = std::fs::File::from(self.master.try_clone()?);
        master.write_all(line.as_bytes())?;
        master.write_all(b"\n")?;
        Ok(())
    }

    /// Waits for the next prompt (text that ends in `> `). Returns the output since the previous call, including the
    /// prompt.
    ///
    /// # Errors
    /// Fails if no prompt appears within 30 seconds.
    pub fn until_prompt(&mut self) -> Result<String> {
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            {
                let output = self.output.lock();
                let new = &output[self.consumed_bytes..];
                if new.ends_with("> ") {
                    let text = new.replace('\r', "");
                    self.consumed_bytes = output.len();
                    return Ok(text);
                }
                if Instant::now() > deadline {
                    bail!("no prompt; printed so far: {new}");
                }
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // The child may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
