//! Reading a history.

use std::collections::HashMap;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use stela_common::fs;

use super::event::{Answer, Completion, Event, EventType, Head, Line, Op};

/// A stored history.
#[derive(Debug)]
pub struct StoredHistory {
    /// The line that identifies the run.
    pub head: Head,
    /// All operations, in the order of their starts.
    pub done: Vec<RecordedOp>,
}

/// One operation, with its invocation and its result.
#[derive(Clone, Debug)]
pub struct RecordedOp {
    /// The requested operation.
    pub op: Op,
    /// The invocation time, in ns since the start of the run.
    pub invoked: u64,
    /// The completion time, or `u64::MAX` if the operation never completed.
    pub ended: u64,
    /// The outcome.
    pub end: Completion,
    /// The response.
    pub answer: Answer,
}

impl StoredHistory {
    /// Reads a history. `path` is the file or its directory.
    ///
    /// Ignores an incomplete last line, which remains when the harness is killed.
    ///
    /// # Errors
    /// Fails if the file does not exist or is not a valid history.
    pub fn read(path: &Path) -> Result<Self> {
        let path: PathBuf =
            if path.is_dir() { path.join("history.jsonl") } else { path.to_owned() };
        let context = || format!("cannot read {}", path.display());
        let mut lines = BufReader::new(fs::open_read(&path).with_context(context)?).lines();
        let head = lines.next().with_context(context)?.with_context(context)?;
        let head = serde_json::from_str(&head).with_context(context)?;

        let mut stored = Self { head, done: Vec::new() };
        let mut open = HashMap::new();
        let mut parse_error = None;
        for (index, line) in lines.enumerate() {
            let line = line.with_context(context)?;

            // An invalid line is an error only if another line follows it.
            if let Some(e) = parse_error {
                return Err(e).with_context(|| format!("{} line {}", path.display(), index + 1));
            }
            match serde_json::from_str(&line) {
                Ok(Line::Event(event)) => stored.add(event, &mut open)?,
                Ok(Line::Note { .. }) => {}
                Err(e) => parse_error = Some(e),
            }
        }
        Ok(stored)
    }

    fn add(&mut self, event: Event, open: &mut HashMap<u64, usize>) -> Result<()> {
        let Event { t, id, what, op, answer, .. } = event;
        match what {
            EventType::Invoke => {
                if open.insert(id, self.done.len()).is_some() {
                    bail!("operation {id} was invoked twice");
                }

                // The outcome is unknown until a result follows.
                let ended = u64::MAX;
                let end = Completion::Info;
                self.done.push(RecordedOp { op, invoked: t, ended, end, answer });
            }
            EventType::End(end) => {
                let index = open.get(&id).with_context(|| format!("operation {id} never began"))?;
                let recorded = &mut self.done[*index];
                if recorded.ended != u64::MAX {
                    bail!("operation {id} ended twice");
                }
                recorded.ended = t;
                recorded.end = end;
                recorded.answer = answer;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::super::History;
    use super::*;

    /// A history for tests, with given times.
    #[derive(Default)]
    pub struct Script(pub Vec<RecordedOp>);

    impl Script {
        pub fn add(&mut self, invoked: u64, ended: u64, op: Op, end: Completion, answer: Answer) {
            self.0.push(RecordedOp { op, invoked, ended, end, answer });
        }

        pub fn stored(mut self) -> StoredHistory {
            self.0.sort_by_key(|d| d.invoked);
            let head = Head { drill: String::new(), seed: 0, commit: String::new(), started: 0 };
            StoredHistory { head, done: self.0 }
        }
    }

    fn write(key: &str) -> Op {
        Op::Write { key: key.into(), value: "1".into() }
    }

    #[test]
    fn history_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let history = History::begin(fs::lock_dir(dir.path()).unwrap(), "D0", 7).unwrap();

        let put = Op::Put { table: "t".into(), key: "k".into(), ts: 5, value: "v".into() };
        let first = history.invoke(1, put.clone());
        let second = history.invoke(2, write("a"));
        let third = history.invoke(3, write("b"));
        history.note("a fault");
        history.ok(first, Answer { pid: Some(3), epoch: Some(9), ..Answer::default() });
        history.fail(second, "no");
        history.info(third, "perhaps");

        let scan = Op::Scan { table: "t".into(), key: "k".into(), limit: 0, at: None };
        let fourth = history.invoke(1, scan.clone());
        let rows = Answer { rows: Some(vec![(5, "v".into())]), ..Answer::default() };
        history.ok(fourth, rows.clone());

        // This operation is still in flight when the history ends.
        let open = history.invoke(2, Op::Read { key: "a".into() });
        history.finish().unwrap();
        drop(open);

        let stored = StoredHistory::read(dir.path()).unwrap();
        assert_eq!((stored.head.drill.as_str(), stored.head.seed), ("D0", 7));
        let ends: Vec<Completion> = stored.done.iter().map(|d| d.end).collect();
        assert_eq!(
            ends,
            [Completion::Ok, Completion::Fail, Completion::Info, Completion::Ok, Completion::Info]
        );

        assert_eq!(stored.done[0].op, put);
        assert_eq!(stored.done[0].answer.epoch, Some(9));
        assert_eq!(stored.done[3].op, scan);
        assert_eq!(stored.done[3].answer, rows);
        assert_eq!(stored.done[4].ended, u64::MAX);
        assert!(stored.done.windows(2).all(|w| w[0].invoked <= w[1].invoked));
        assert!(stored.done.iter().all(|d| d.invoked <= d.ended));
    }

    #[test]
    fn torn_last_line_is_ignored_but_corruption_fails() {
        let dir = tempfile::tempdir().unwrap();
        let history = History::begin(fs::lock_dir(dir.path()).unwrap(), "D0", 7).unwrap();
        history.ok(history.invoke(1, write("a")), Answer::default());
        let path = history.path().to_owned();
        let whole = fs::read_to_string(&path).unwrap();
        fs::write(&path, format!("{whole}{{\"t\":12,\"id\"")).unwrap();
        assert_eq!(StoredHistory::read(&path).unwrap().done.len(), 1);
        fs::write(&path, format!("{whole}{{\"t\":12,\"id\"\n{whole}")).unwrap();
        StoredHistory::read(&path).unwrap_err();
    }
}
