//! Writes a history during a run.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use serde::Serialize;
use stela_common::fs::{self, DirLock};

use super::event::{Answer, Completion, Event, EventType, Head, Line, Op};

/// The name of the file.
const FILE: &str = "history.jsonl";

/// A history that is being written. Clones write to the same file.
#[derive(Clone)]
pub struct History(Arc<Inner>);

struct Inner {
    /// The lock that keeps other runs from writing to the directory.
    _dir: DirLock,
    path: PathBuf,
    began: Instant,
    ids: AtomicU64,
    out: Mutex<Out>,
}

struct Out {
    file: File,
    /// The error that made the history incomplete.
    broken: Option<std::io::Error>,
}

/// A started operation. It gets one result, or its outcome stays unknown.
#[must_use = "a started operation needs a result"]
pub struct Call {
    id: u64,
    process: u64,
    op: Op,
}

impl History {
    /// Starts a history in `dir`, and replaces an earlier one.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn begin(dir: DirLock, drill: &str, seed: u64) -> Result<Self> {
        let path = dir.dir().join(FILE);
        let begin = || {
            fs::write(&path, "")?;
            fs::open_append(&path)
        };
        let file = begin().with_context(|| format!("cannot write {}", path.display()))?;

        let started = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_secs());
        let head = Head { drill: drill.into(), seed, commit: commit(), started };
        let out = Mutex::new(Out { file, broken: None });
        let inner = Inner { _dir: dir, path, began: Instant::now(), ids: AtomicU64::new(1), out };
        inner.write(|_| head);
        Ok(Self(Arc::new(inner)))
    }

    /// The path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Records that an operation is about to start.
    pub fn invoke(&self, process: u64, op: Op) -> Call {
        let call = Call { id: self.0.ids.fetch_add(1, Ordering::Relaxed), process, op };
        self.event(&call, EventType::Invoke, Answer::default());
        call
    }

    /// Records that the operation took effect.
    pub fn ok(&self, call: Call, answer: Answer) {
        self.event(&call, EventType::End(Completion::Ok), answer);
    }

    /// Records that the operation had no effect, and never will have.
    pub fn fail(&self, call: Call, reason: impl Into<String>) {
        let answer = Answer { why: Some(reason.into()), ..Answer::default() };
        self.event(&call, EventType::End(Completion::Fail), answer);
    }

    /// Records that the outcome is unknown. The operation is never retried with the same id.
    pub fn info(&self, call: Call, reason: impl Into<String>) {
        let answer = Answer { why: Some(reason.into()), ..Answer::default() };
        self.event(&call, EventType::End(Completion::Info), answer);
    }

    /// Records an action of the drill, for readers of the file.
    pub fn note(&self, what: impl Into<String>) {
        let note = what.into();
        self.0.write(|t| Line::Note { t, note });
    }

    /// Completes the file.
    ///
    /// # Errors
    /// Fails if any write failed. The history is then incomplete, so there is no verdict.
    pub fn finish(&self) -> Result<()> {
        match self.0.out.lock().broken.take() {
            None => Ok(()),
            Some(e) => Err(e).with_context(|| format!("cannot write {}", self.0.path.display())),
        }
    }

    fn event(&self, call: &Call, what: EventType, answer: Answer) {
        let op = call.op.clone();
        self.0.write(|t| Line::Event(Event { t, id: call.id, p: call.process, what, op, answer }));
    }
}

impl Inner {
    /// Appends a line. The timestamp is taken under the lock, so that the lines are in time order.
    fn write<T: Serialize>(&self, line: impl FnOnce(u64) -> T) {
        let mut out = self.out.lock();
        let elapsed_ns = u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let written =
            serde_json::to_vec(&line(elapsed_ns)).map_err(Into::into).and_then(|mut text| {
                text.push(b'\n');
                out.file.write_all(&text)
            });

        if let Err(e) = written {
            out.broken.get_or_insert(e);
        }
    }
}

/// The commit of the sources, according to git.
fn commit() -> String {
    std::process::Command::new("git")
        .args(["-C", env!("CARGO_MANIFEST_DIR"), "describe", "--always", "--dirty"])
        .output()
        .ok()
        .filter(|output| output.status.success())
        .map_or_else(
            || "unknown".into(),
            |output| String::from_utf8_lossy(&output.stdout).trim().to_owned(),
        )
}
