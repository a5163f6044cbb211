//! The report of an import: bad rows and progress while it runs, and the summary.

use std::io::{self, IsTerminal as _, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use stela_client::WriteError;

use super::batch::{Done, LineRange};
use stela_terminal::print;

/// The number of bad rows that are reported individually.
const TOLD: u64 = 20;
/// The length limit of a report line, which may quote the file.
const LONGEST: usize = 2000;
/// The interval between progress lines if standard error is not a terminal.
const SPARSE: Duration = Duration::from_secs(5);

/// The exit status if some records were not stored.
const PARTLY: u8 = 3;

/// How progress is shown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ProgressLine {
    /// One line that is overwritten.
    Live,
    /// A new line at regular intervals.
    Lines,
    None,
}

/// Reports on an import. Everything except the summary goes to standard error.
pub(super) struct Report<W = io::Stderr> {
    out: W,
    table: String,
    progress: ProgressLine,
    quiet: bool,
    began: Instant,
    said: Instant,
    /// Whether the cursor is on the live progress line.
    live: bool,
    /// The prefix of line numbers: the file name, if there are several files.
    file: String,
    stored: u64,
    bad: u64,
    expired: u64,
    /// The number of totals rows skipped at the ends of files.
    left_out: u64,
    /// The number of rows that lacked trailing fields.
    short: u64,
    /// Whether there was an error other than bad rows.
    failed: bool,
}

impl Report {
    pub(super) fn new(db: &str, table: &str, progress: bool, quiet: bool) -> Self {
        let progress = match (quiet, io::stderr().is_terminal(), progress) {
            (true, ..) | (false, false, false) => ProgressLine::None,
            (_, true, _) => ProgressLine::Live,
            (_, false, true) => ProgressLine::Lines,
        };
        let table = if db.is_empty() { table.to_owned() } else { format!("{db}.{table}") };
        Self::on(io::stderr(), table, progress, quiet)
    }

    /// Prints the summary to standard output and returns the exit status.
    pub(super) fn conclude(mut self) -> io::Result<ExitCode> {
        self.clear()?;
        if self.expired > 0 && !self.quiet {
            let rows = counted(self.expired, "row");
            self.say(&format!(
                "{rows} older than the table keeps its rows (ttl): they have expired and cannot be read"
            ))?;
        }
        writeln!(io::stdout(), "{}", self.summary())?;
        Ok(match self.good() {
            false => ExitCode::FAILURE,
            true if self.bad + self.left_out > 0 => PARTLY.into(),
            true => ExitCode::SUCCESS,
        })
    }
}

impl<W: Write> Report<W> {
    pub(super) fn on(out: W, table: String, progress: ProgressLine, quiet: bool) -> Self {
        let now = Instant::now();
        Self {
            out,
            table,
            progress,
            quiet,
            began: now,
            said: now,
            live: false,
            file: String::new(),
            stored: 0,
            bad: 0,
            expired: 0,
            left_out: 0,
            short: 0,
            failed: false,
        }
    }

    /// Sets the file name that prefixes the following messages.
    pub(super) fn file(&mut self, name: &str) {
        self.file = format!("{name}, ");
    }

    /// Reports what was detected in a file.
    pub(super) fn note(&mut self, text: &str) {
        if !self.quiet {
            // The import continues if standard error is closed.
            let _ = self.say(&format!("{}{text}", self.file));
        }
    }

    /// Counts rows that have already expired.
    pub(super) fn expired(&mut self, rows: u64) {
        self.expired += rows;
    }

    /// Counts totals, which are not stored.
    pub(super) fn left_out(&mut self, records: u64) {
        self.left_out += records;
    }

    /// Counts rows whose missing trailing fields were imported as null.
    pub(super) fn short(&mut self, rows: u64) {
        self.short += rows;
    }

    /// Reports a bad row.
    pub(super) fn bad(&mut self, line: u64, reason: &str) -> io::Result<()> {
        self.bad += 1;
        if self.quiet || self.bad > TOLD + 1 {
            return Ok(());
        }
        if self.bad == TOLD + 1 {
            return self.say(&format!(
                "{}line {line} is bad too; from here on bad rows are only counted",
                self.file
            ));
        }
        self.say(&format!("{}line {line}: {reason}", self.file))
    }

    /// Reports the outcome of a batch. Returns `false` if reading must stop.
    pub(super) fn done(&mut self, done: Done) -> io::Result<bool> {
        self.stored += done.stored;
        for (line, reason) in done.bad {
            self.bad(line, &reason)?;
        }
        let Some((LineRange { first, last }, error)) = done.failed else { return Ok(true) };
        let lines =
            if first == last { format!("line {first}") } else { format!("lines {first}-{last}") };
        let text = match error {
            WriteError::Refused(refusal) => format!("{lines}: not stored: {refusal}"),
            WriteError::Unknown(reason) => {
                format!(
                    "{lines}: it is not known which of them are stored: {reason}; check the table before importing them again"
                )
            }
        };
        self.fail(&format!("{}{text}", self.file))
    }

    /// Records that reading stopped at a bad row. Always returns `false`.
    pub(super) fn stopped(&mut self) -> bool {
        self.failed = true;
        false
    }

    /// Reports that the input cannot be read any further.
    pub(super) fn unreadable(&mut self, reason: &str) -> io::Result<bool> {
        self.fail(&format!("cannot continue reading: {reason}"))
    }

    /// Reports Ctrl-C.
    pub(super) fn interrupted(&mut self) -> io::Result<bool> {
        self.fail("interrupted: reading stops, and the batches in flight are completed")
    }

    /// Finishes a file after all its batches have completed. After a failure, reports that nothing after line `last` is
    /// stored, and returns `false` so that no further file is read.
    pub(super) fn rest(&mut self, last: u64) -> io::Result<bool> {
        match (self.failed, last) {
            (false, _) => {}
            (true, 0) => self.say(&format!("{}no row is stored", self.file))?,
            (true, _) => self.say(&format!("{}nothing after line {last} is stored", self.file))?,
        }
        Ok(!self.failed)
    }

    fn fail(&mut self, text: &str) -> io::Result<bool> {
        self.failed = true;
        self.say(text)?;
        Ok(false)
    }

    /// Prints the progress. Without a terminal, it is printed at most once per interval.
    pub(super) fn progress(&mut self) -> io::Result<()> {
        let text = format!("{} rows, {}/s", self.stored, self.rate());
        match self.progress {
            ProgressLine::Live => {
                self.live = true;
                write!(self.out, "\r\x1b[K{text}")?;
                self.out.flush()
            }
            ProgressLine::Lines if self.said.elapsed() >= SPARSE => self.say(&text),
            ProgressLine::Lines | ProgressLine::None => Ok(()),
        }
    }

    /// Whether the import succeeded: there was no failure, and not every row was bad.
    pub(super) fn good(&self) -> bool {
        !self.failed && (self.bad == 0 || self.stored > 0)
    }

    /// Returns the summary line.
    pub(super) fn summary(&self) -> String {
        let more =
            [(self.left_out, "left out as totals"), (self.short, "without their last fields")];
        let more = more.iter().filter(|(rows, _)| *rows > 0);
        let more: String = more.map(|(rows, what)| format!("{rows} {what}, ")).collect();
        format!(
            "{} stored in {}, {}, {more}{:.3} s, {} rows/s",
            counted(self.stored, "row"),
            self.table,
            counted(self.bad, "bad row"),
            self.began.elapsed().as_secs_f64(),
            self.rate()
        )
    }

    /// Returns the output so far.
    #[cfg(test)]
    pub(super) fn said(&self) -> &W {
        &self.out
    }

    fn rate(&self) -> u64 {
        (self.stored as f64 / self.began.elapsed().as_secs_f64().max(0.001)) as u64
    }

    fn say(&mut self, text: &str) -> io::Result<()> {
        self.clear()?;
        self.said = Instant::now();
        writeln!(self.out, "{}", print::quoted(text, LONGEST))
    }

    fn clear(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.live) { write!(self.out, "\r\x1b[K") } else { Ok(()) }
    }
}

fn counted(n: u64, thing: &str) -> String {
    format!("{n} {thing}{}", if n == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use stela_types::code::{Code, Refusal};

    use super::*;

    fn report(quiet: bool) -> Report<Vec<u8>> {
        Report::on(Vec::new(), "d.t".into(), ProgressLine::None, quiet)
    }

    fn said(report: &Report<Vec<u8>>) -> Vec<String> {
        String::from_utf8(report.out.clone()).unwrap().lines().map(Into::into).collect()
    }

    #[test]
    fn the_first_twenty_bad_rows_are_told_and_all_are_counted() {
        let mut report = report(false);
        report.stored = 1;
        for line in 1..=50 {
            report.bad(line, "no").unwrap();
        }
        let lines = said(&report);
        assert_eq!(lines.len(), 21);
        assert_eq!((lines[0].as_str(), lines[19].as_str()), ("line 1: no", "line 20: no"));
        assert!(lines[20].contains("only counted"));
        assert!(
            report.summary().starts_with("1 row stored in d.t, 50 bad rows, "),
            "{}",
            report.summary()
        );
        assert!(report.good());
        (report.left_out, report.short) = (2, 3);
        let summary = report.summary();
        assert!(summary.contains("50 bad rows, 2 left out as totals, 3 without"), "{summary}");
    }

    #[test]
    fn quiet_only_counts_but_failures_are_told() {
        let mut report = report(true);
        report.bad(3, "no").unwrap();
        report.note("x");
        assert!(said(&report).is_empty());
        let failed =
            Some((LineRange { first: 5, last: 9 }, WriteError::Unknown("no answer".into())));
        assert!(!report.done(Done { stored: 0, bad: Vec::new(), failed }).unwrap());
        assert!(said(&report)[0].starts_with("lines 5-9: it is not known"));
        assert!(!report.good());
    }

    #[test]
    fn a_refused_batch_says_that_nothing_is_stored() {
        let mut report = report(false);
        let refusal = WriteError::Refused(Refusal::new(Code::DiskFull, "disk is full"));
        let more = report
            .done(Done {
                stored: 4,
                bad: vec![(6, "no".into())],
                failed: Some((LineRange { first: 7, last: 7 }, refusal)),
            })
            .unwrap();
        assert!(!more);
        assert_eq!(said(&report), ["line 6: no", "line 7: not stored: disk is full"]);
        assert_eq!((report.stored, report.bad), (4, 1));
    }

    #[test]
    fn only_bad_rows_or_a_strict_stop_is_a_failure() {
        let mut all_bad = report(false);
        all_bad.bad(1, "no").unwrap();
        assert!(!all_bad.good());
        let mut strict = report(false);
        strict.stored = 5;
        strict.stopped();
        assert!(!strict.good());
        assert!(report(false).good());
    }
}
