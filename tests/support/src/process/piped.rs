//! Processes whose standard streams are pipes.

use std::io::{BufRead, BufReader, Read, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitOptions, waitpid};

use super::PROCESS_TIMEOUT;
use super::child::{kill, signal, wait_for_status};
use crate::slots::{self, Demand};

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
///
/// A process that prints nothing for [`PROCESS_TIMEOUT`] hangs, and is killed so that it fails its test. One that reports
/// progress, such as a split with `--wait`, may take as long as a busy machine needs.
pub fn wait_for_exit(mut child: Child, lines: &str) -> Outcome {
    let started = Instant::now();
    let (progress, has_printed) = channel();
    let out = read_to_end(child.stdout.take(), progress.clone());
    let err = read_to_end(child.stderr.take(), progress);

    if let Some(mut input) = child.stdin.take() {
        input.write_all(lines.as_bytes()).unwrap();
    }

    // The channel closes with the last of the two streams.
    loop {
        match has_printed.recv_timeout(PROCESS_TIMEOUT) {
            Ok(()) => {}
            Err(RecvTimeoutError::Timeout) => kill(&mut child),
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }

    Outcome {
        status: wait_for_status(&mut child),
        out: out.join().unwrap(),
        err: err.join().unwrap(),
        elapsed: started.elapsed(),
    }
}

/// Collects a stream on another thread, which reports each line to `progress`.
fn read_to_end(
    stream: Option<impl Read + Send + 'static>,
    progress: Sender<()>,
) -> JoinHandle<String> {
    thread::spawn(move || {
        let mut text = String::new();
        let Some(mut reader) = stream.map(BufReader::new) else { return text };
        while reader.read_line(&mut text).unwrap() > 0 {
            progress.send(()).unwrap();
        }
        text
    })
}

/// Takes the standard output of a process, and returns a channel that receives its lines.
pub fn read_lines(child: &mut Child) -> Receiver<String> {
    let (sender, lines) = channel();
    let output = BufReader::new(child.stdout.take().unwrap());
    thread::spawn(move || {
        output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
    });
    lines
}

/// A running process whose standard output is read line by line.
pub struct Server {
    child: Child,
    lines: Receiver<String>,
}

impl Server {
    /// Starts a command that [`isolate`](super::isolate) has prepared, once the machine has [capacity](slots::reserve)
    /// for the test's cluster.
    pub fn spawn(mut command: Command) -> Self {
        slots::reserve(Demand::Cluster);
        let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
        let lines = read_lines(&mut child);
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
        kill(&mut self.child);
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
        let status = wait_for_status(&mut self.child);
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
