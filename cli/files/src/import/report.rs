//! The report of an import: bad rows and progress while it runs, and the summary.

use std::io::{self, IsTerminal as _, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use stela_client::WriteError;
use stela_types::plural::pluralize;
use stela_types::time_unit::ROUNDED_TIMES;

use super::batch::{BatchOutcome, LineRange};
use stela_terminal::print;

/// The number of bad rows that are reported individually.
const MAX_REPORTED_BAD_ROWS: u64 = 20;
/// The length limit of a report line, which may quote the file.
const MAX_LINE_CHARS: usize = 2000;
/// The interval between progress lines if standard error is not a terminal.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(5);

/// The exit status if some records were not stored.
const EXIT_PARTIAL: u8 = 3;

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
    started: Instant,
    last_output: Instant,
    /// Whether the cursor is on the live progress line.
    live: bool,
    /// The prefix of line numbers: the file name, if there are several files.
    file_prefix: String,
    stored: u64,
    bad: u64,
    expired: u64,
    /// The number of stored rows that have replaced another.
    replaced: u64,
    /// The number of rows with a time that has lost digits.
    rounded: u64,
    /// The number of totals rows skipped at the ends of files.
    skipped_totals: u64,
    /// The number of rows that lacked trailing fields.
    short: u64,
    /// Whether there was an error other than bad rows.
    failed: bool,
}

impl Report {
    pub(super) fn new(db: &str, table: &str, progress: bool, quiet: bool) -> Self {
        let progress = if quiet {
            ProgressLine::None
        } else if io::stderr().is_terminal() {
            ProgressLine::Live
        } else if progress {
            ProgressLine::Lines
        } else {
            ProgressLine::None
        };
        let table = if db.is_empty() { table.to_owned() } else { format!("{db}.{table}") };
        Self::with_writer(io::stderr(), table, progress, quiet)
    }

    /// Prints the summary to standard output and returns the exit status.
    pub(super) fn finish(mut self) -> io::Result<ExitCode> {
        self.clear()?;
        if self.expired > 0 && !self.quiet {
            let rows = pluralize(self.expired, "row", "rows");
            self.print_line(&format!(
                "{rows} older than the table keeps its rows (ttl): they have expired and cannot be read"
            ))?;
        }
        if self.rounded > 0 && !self.quiet {
            self.print_line(&format!(
                "in {}, {ROUNDED_TIMES}",
                pluralize(self.rounded, "row", "rows")
            ))?;
        }

        writeln!(io::stdout(), "{}", self.summary())?;
        if !self.is_success() {
            return Ok(ExitCode::FAILURE);
        }
        let is_partial = self.bad + self.skipped_totals > 0;
        Ok(if is_partial { EXIT_PARTIAL.into() } else { ExitCode::SUCCESS })
    }
}

impl<W: Write> Report<W> {
    pub(super) fn with_writer(out: W, table: String, progress: ProgressLine, quiet: bool) -> Self {
        let now = Instant::now();
        Self {
            out,
            table,
            progress,
            quiet,
            started: now,
            last_output: now,
            live: false,
            file_prefix: String::new(),
            stored: 0,
            bad: 0,
            expired: 0,
            replaced: 0,
            rounded: 0,
            skipped_totals: 0,
            short: 0,
            failed: false,
        }
    }

    /// Sets the file name that prefixes the following messages.
    pub(super) fn start_file(&mut self, name: &str) {
        self.file_prefix = format!("{name}, ");
    }

    /// Reports what was detected in a file.
    pub(super) fn note(&mut self, text: &str) {
        if !self.quiet {
            // The import continues if standard error is closed.
            let _ = self.print_line(&format!("{}{text}", self.file_prefix));
        }
    }

    /// Counts rows that have already expired.
    pub(super) fn count_expired(&mut self, rows: u64) {
        self.expired += rows;
    }

    /// Counts totals, which are not stored.
    pub(super) fn count_totals(&mut self, records: u64) {
        self.skipped_totals += records;
    }

    /// Counts rows whose missing trailing fields were imported as null.
    pub(super) fn count_short(&mut self, rows: u64) {
        self.short += rows;
    }

    /// Counts rows with a time that has lost digits.
    pub(super) fn count_rounded(&mut self, rows: u64) {
        self.rounded += rows;
    }

    /// Reports a bad row.
    pub(super) fn bad_row(&mut self, line: u64, reason: &str) -> io::Result<()> {
        self.bad += 1;
        if self.quiet || self.bad > MAX_REPORTED_BAD_ROWS + 1 {
            return Ok(());
        }

        if self.bad == MAX_REPORTED_BAD_ROWS + 1 {
            return self.print_line(&format!(
                "{}line {line} is bad too; from here on bad rows are only counted",
                self.file_prefix
            ));
        }
        self.print_line(&format!("{}line {line}: {reason}", self.file_prefix))
    }

    /// Reports the outcome of a batch. Returns `false` if reading must stop.
    pub(super) fn batch_finished(&mut self, outcome: BatchOutcome) -> io::Result<bool> {
        self.stored += outcome.stored;
        self.replaced += outcome.replaced;
        for (line, reason) in outcome.bad {
            self.bad_row(line, &reason)?;
        }

        let Some((LineRange { first, last }, error)) = outcome.failed else { return Ok(true) };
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
        self.fail(&format!("{}{text}", self.file_prefix))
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
    pub(super) fn finish_file(&mut self, last: u64) -> io::Result<bool> {
        if !self.failed {
            return Ok(true);
        }

        if last == 0 {
            self.print_line(&format!("{}no row is stored", self.file_prefix))?;
        } else {
            self.print_line(&format!("{}nothing after line {last} is stored", self.file_prefix))?;
        }
        Ok(false)
    }

    /// Reports a failure, and returns `false` so that reading stops.
    fn fail(&mut self, text: &str) -> io::Result<bool> {
        self.failed = true;
        self.print_line(text)?;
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
            ProgressLine::Lines if self.last_output.elapsed() >= PROGRESS_LINE_INTERVAL => {
                self.print_line(&text)
            }
            ProgressLine::Lines | ProgressLine::None => Ok(()),
        }
    }

    /// Whether the import succeeded: there was no failure, and not every row was bad.
    pub(super) fn is_success(&self) -> bool {
        !self.failed && (self.bad == 0 || self.stored > 0)
    }

    /// Returns the summary line.
    pub(super) fn summary(&self) -> String {
        let counts = [
            (self.skipped_totals, "left out as totals"),
            (self.short, "without their last fields"),
            (self.replaced, "replaced earlier rows"),
            (self.expired, "already expired"),
            (self.rounded, "with rounded times"),
        ];
        let nonzero_counts = counts.iter().filter(|(rows, _)| *rows > 0);
        let details: String =
            nonzero_counts.map(|(rows, label)| format!("{rows} {label}, ")).collect();

        format!(
            "{} stored in {}, {}, {details}{:.3} s, {} rows/s",
            pluralize(self.stored.saturating_sub(self.expired), "row", "rows"),
            self.table,
            pluralize(self.bad, "bad row", "bad rows"),
            self.started.elapsed().as_secs_f64(),
            self.rate()
        )
    }

    /// Returns the output so far.
    #[cfg(test)]
    pub(super) fn output(&self) -> &W {
        &self.out
    }

    fn rate(&self) -> u64 {
        (self.stored as f64 / self.started.elapsed().as_secs_f64().max(0.001)) as u64
    }

    fn print_line(&mut self, text: &str) -> io::Result<()> {
        self.clear()?;
        self.last_output = Instant::now();
        writeln!(self.out, "{}", print::quoted(text, MAX_LINE_CHARS))
    }

    /// Erases the live progress line, if it is visible.
    fn clear(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.live) { write!(self.out, "\r\x1b[K") } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use stela_types::code::{Code, Refusal};

    use super::*;

    fn report(quiet: bool) -> Report<Vec<u8>> {
        Report::with_writer(Vec::new(), "d.t".into(), ProgressLine::None, quiet)
    }

    fn output_lines(report: &Report<Vec<u8>>) -> Vec<String> {
        String::from_utf8(report.out.clone()).unwrap().lines().map(Into::into).collect()
    }

    #[test]
    fn first_twenty_bad_rows_are_reported_and_all_are_counted() {
        let mut report = report(false);
        report.stored = 1;
        for line in 1..=50 {
            report.bad_row(line, "no").unwrap();
        }

        let lines = output_lines(&report);
        assert_eq!(lines.len(), 21);
        assert_eq!((lines[0].as_str(), lines[19].as_str()), ("line 1: no", "line 20: no"));
        assert!(lines[20].contains("only counted"));
        assert!(
            report.summary().starts_with("1 row stored in d.t, 50 bad rows, "),
            "{}",
            report.summary()
        );
        assert!(report.is_success());

        report.skipped_totals = 2;
        report.short = 3;
        let summary = report.summary();
        assert!(summary.contains("50 bad rows, 2 left out as totals, 3 without"), "{summary}");
    }

    #[test]
    fn quiet_mode_reports_only_failures() {
        let mut report = report(true);
        report.bad_row(3, "no").unwrap();
        report.note("x");
        assert!(output_lines(&report).is_empty());
        let failed =
            Some((LineRange { first: 5, last: 9 }, WriteError::Unknown("no answer".into())));
        assert!(
            !report.batch_finished(BatchOutcome { failed, ..BatchOutcome::default() }).unwrap()
        );
        assert!(output_lines(&report)[0].starts_with("lines 5-9: it is not known"));
        assert!(!report.is_success());
    }

    #[test]
    fn rejected_batch_is_reported_as_not_stored() {
        let mut report = report(false);
        let refusal = WriteError::Refused(Refusal::new(Code::DiskFull, "disk is full"));
        let more = report
            .batch_finished(BatchOutcome {
                stored: 4,
                replaced: 0,
                bad: vec![(6, "no".into())],
                failed: Some((LineRange { first: 7, last: 7 }, refusal)),
            })
            .unwrap();
        assert!(!more);
        assert_eq!(output_lines(&report), ["line 6: no", "line 7: not stored: disk is full"]);
        assert_eq!((report.stored, report.bad), (4, 1));
    }

    #[test]
    fn only_bad_rows_or_a_strict_stop_is_a_failure() {
        let mut all_bad = report(false);
        all_bad.bad_row(1, "no").unwrap();
        assert!(!all_bad.is_success());
        let mut strict = report(false);
        strict.stored = 5;
        strict.stopped();
        assert!(!strict.is_success());
        assert!(report(false).is_success());
    }
}
