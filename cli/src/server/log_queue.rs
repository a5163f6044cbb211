//! A bounded queue between the threads that log and the thread that writes the log.
//!
//! **Invariants**
//! * Logging never waits for the destination. If a stalled reader or disk has filled the queue, lines are dropped and
//!   counted.
//! * Lines are written in the order in which they were queued.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use stela_common::logging::DROPPED_LINES;

/// New lines are dropped once the queue holds this many bytes.
const MAX_QUEUED_BYTES: usize = 4 << 20;

/// The sending end of the queue. Each `write` queues one line.
#[derive(Clone)]
pub(super) struct LogQueue(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    lines: Vec<Vec<u8>>,
    bytes: usize,
    /// The number of lines that were dropped after `lines`.
    dropped: u64,
    /// Whether the writer has taken lines from the queue that it has not finished writing.
    is_writing: bool,
}

impl LogQueue {
    /// Starts the thread that writes to `output`, which runs until the process exits.
    pub(super) fn start(output: impl Write + Send + 'static) -> io::Result<Self> {
        let shared = Arc::<Shared>::default();
        let writer = shared.clone();
        std::thread::Builder::new().name("log-writer".into()).spawn(move || writer.run(output))?;
        Ok(Self(shared))
    }

    /// Waits until all queued lines are written. Returns `false` if `timeout` expires first.
    pub(super) fn drain(&self, timeout: Duration) -> bool {
        let is_busy = |state: &mut State| state.is_writing || !state.lines.is_empty();
        !self.0.changed.wait_while_for(&mut self.0.state.lock(), is_busy, timeout).timed_out()
    }
}

impl Shared {
    fn run(&self, mut output: impl Write) {
        loop {
            // All waiting lines are taken together, so that they are written without the lock.
            let State { lines, dropped, .. } = {
                let mut state = self.state.lock();
                state.is_writing = false;
                self.changed.notify_all();
                self.changed.wait_while(&mut state, |state| state.lines.is_empty());
                std::mem::replace(&mut *state, State { is_writing: true, ..State::default() })
            };

            for line in lines {
                // There is nowhere to report that the log cannot be written.
                let _ = output.write_all(&line);
            }
            if dropped > 0 {
                tracing::warn!(
                    dropped,
                    "log lines were dropped, because the log was read or written too slowly"
                );
            }
        }
    }
}

impl Write for LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut state = self.0.state.lock();
        if state.bytes < MAX_QUEUED_BYTES {
            state.bytes += line.len();
            state.lines.push(line.to_vec());
            self.0.changed.notify_all();
        } else {
            state.dropped += 1;
            DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;

    #[test]
    fn lines_are_dropped_and_counted_while_nobody_reads() {
        const LINES: u64 = 20_000;
        let (reader, writer) = io::pipe().unwrap();
        let mut queue = LogQueue::start(writer).unwrap();
        for number in 0..LINES {
            queue.write_all(format!("{number:1000}\n").as_bytes()).unwrap();
        }
        assert!(!queue.drain(Duration::from_millis(10)));
        let dropped = DROPPED_LINES.load(Ordering::Relaxed);
        assert!(dropped > LINES / 2, "{dropped}");

        let lines = BufReader::new(reader).lines().take((LINES - dropped) as usize);
        let numbers: Vec<u64> = lines.map(|line| line.unwrap().trim().parse().unwrap()).collect();
        assert!(numbers.is_sorted() && numbers[0] == 0);
        assert!(queue.drain(Duration::from_secs(30)), "more lines were queued than were kept");
    }
}
