//! Runs the `stela` binary as child processes. Each one is killed by its PID when its test ends.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

/// The timeout for any wait on a process. It is generous: on an idle machine, each wait takes milliseconds.
pub const PROCESS_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a command for the binary, isolated from environment variables that would change its behavior.
pub fn stela(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_stela"));
    isolate(command.args(args));
    command
}

/// Captures the output of a command, and hides the test's `STELA_` variables from it.
pub fn isolate(command: &mut Command) {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("STELA_"))
    {
        command.env_remove(name);
    }
    // Interactive sessions must not write a history file.
    command.env("STELA_LOG", "warn").env("STELA_HISTFILE", "");
    // A Debian package on this machine must not direct a test at its cluster.
    command.env("STELA_CLUSTER_CONF", "");
}

/// Runs the binary until it exits.
pub fn run(args: &[&str]) -> Outcome {
    wait_for_exit(stela(args).spawn().unwrap(), "")
}

/// Runs the binary until it exits, with `lines` as its standard input.
pub fn pipe(args: &[&str], lines: &str) -> Outcome {
    wait_for_exit(stela(args).stdin(Stdio::piped()).spawn().unwrap(), lines)
}

/// The result of a process that has exited.
#[derive(Debug)]
pub struct Outcome {
    /// The exit status, or -1 if a signal killed the process.
    pub status: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
    /// The running time.
    pub elapsed: Duration,
}

/// Writes `lines` to the standard input of a process, if that is a pipe, and waits until it exits.
pub fn wait_for_exit(mut child: Child, lines: &str) -> Outcome {
    let started = Instant::now();
    if let Some(mut input) = child.stdin.take() {
        input.write_all(lines.as_bytes()).unwrap();
    }
    let id = child.id();
    let (done, watched) = channel::<()>();
    // Kill a process that hangs, so that it fails its test instead of blocking the test run.
    let watchdog = thread::spawn(move || {
        if watched.recv_timeout(PROCESS_TIMEOUT) == Err(std::sync::mpsc::RecvTimeoutError::Timeout)
        {
            signal(id, Signal::KILL);
        }
    });
    let Output { status, stdout, stderr } = child.wait_with_output().unwrap();
    drop(done);
    watchdog.join().unwrap();
    Outcome {
        status: status.code().unwrap_or(-1),
        out: String::from_utf8(stdout).unwrap(),
        err: String::from_utf8(stderr).unwrap(),
        elapsed: started.elapsed(),
    }
}

fn signal(id: u32, signal: Signal) {
    let pid = Pid::from_raw(i32::try_from(id).unwrap()).unwrap();
    // The process may have exited in the meantime.
    let _ = kill_process(pid, signal);
}

/// Returns a random loopback IP address, so that the fixed ports of concurrent tests do not collide.
pub fn address() -> String {
    let [a, b, c]: [u8; 3] = rand::random();
    format!("127.{}.{b}.{}", a.clamp(1, 254), c.clamp(1, 254))
}

/// A running process whose standard output is read line by line.
pub struct Server {
    child: Child,
    lines: Receiver<String>,
}

impl Server {
    /// Starts the binary with the given arguments.
    pub fn start(args: &[&str]) -> Self {
        Self::spawn(stela(args))
    }

    /// Starts a command that [`isolate`] has prepared.
    pub fn spawn(mut command: Command) -> Self {
        let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
        let (send, lines) = channel();
        let out = BufReader::new(child.stdout.take().unwrap());
        thread::spawn(move || {
            out.lines().map_while(Result::ok).try_for_each(|line| send.send(line))
        });
        Self { child, lines }
    }

    /// Waits for the next line on standard output and returns it.
    pub fn line(&mut self) -> String {
        match self.lines.recv_timeout(PROCESS_TIMEOUT) {
            Ok(line) => line,
            Err(e) => {
                let _ = self.child.kill();
                let mut err = String::new();
                let _ = self.child.stderr.take().map(|mut e| e.read_to_string(&mut err));
                panic!("the server prints nothing ({e}); on standard error: {err}");
            }
        }
    }

    /// Skips standard output up to and including the line that contains this text.
    pub fn wait_for_line(&mut self, text: &str) {
        while !self.line().contains(text) {}
    }

    /// Writes a line to standard input.
    pub fn send(&mut self, line: &str) {
        let input = self.child.stdin.as_mut().unwrap();
        input.write_all(line.as_bytes()).and_then(|()| input.write_all(b"\n")).unwrap();
    }

    /// Sends SIGHUP.
    pub fn hang_up(&self) {
        signal(self.child.id(), Signal::HUP);
    }

    /// Sends SIGSTOP and waits until all threads of the process have stopped.
    pub fn pause(&self) {
        signal(self.child.id(), Signal::STOP);
        let (_, status) =
            waitpid(Some(Pid::from_child(&self.child)), WaitOptions::UNTRACED).unwrap().unwrap();
        assert!(status.stopped(), "the server exited instead of pausing: {status:?}");
    }

    /// Sends SIGCONT.
    pub fn resume(&self) {
        signal(self.child.id(), Signal::CONT);
    }

    /// Sends SIGKILL and waits until the process has exited.
    pub fn kill(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) {
        signal(self.child.id(), Signal::TERM);
    }

    /// Sends SIGTERM, and returns the exit status and the standard error output.
    pub fn stop(self) -> (i32, String) {
        self.terminate();
        self.wait()
    }

    /// Waits until the process exits, and returns its exit status and its standard error output.
    pub fn wait(mut self) -> (i32, String) {
        let deadline = Instant::now() + PROCESS_TIMEOUT;
        let status = loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                break status.code().unwrap_or(-1);
            }
            assert!(Instant::now() < deadline, "the server did not exit");
            thread::sleep(Duration::from_millis(5));
        };
        let mut err = String::new();
        if let Some(mut stderr_pipe) = self.child.stderr.take() {
            stderr_pipe.read_to_string(&mut err).unwrap();
        }
        (status, err)
    }

    /// Closes the reading end of the process's standard error, so that its writes there fail.
    pub fn close_stderr(&mut self) {
        self.child.stderr = None;
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}
