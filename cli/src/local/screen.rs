//! The output of the demo, the drills and the benchmark: titles, one line per step with the elapsed time, tables, and
//! one live line.
//!
//! On a terminal the live line is overwritten in place. Otherwise it is printed periodically as a normal line, so that
//! a log shows progress. All output is flushed immediately.

use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

pub(crate) use stela_types::units::count;

/// The minimum interval between live lines if the output is not a terminal.
const LIVE_LINE_INTERVAL: Duration = Duration::from_secs(5);
/// The terminal sequence that moves the cursor to the start of the line and erases the line.
const ERASE_LINE: &str = "\r\x1b[K";

/// Standard output or standard error.
trait Stream: Write + AsFd {}
impl<T: Write + AsFd> Stream for T {}

/// Writes progress to a standard stream.
pub(crate) struct Screen {
    out: Box<dyn Stream>,
    started: Instant,
    terminal: bool,
    /// Whether the cursor is in the live line.
    live: bool,
    /// The time of the last output.
    last_output: Instant,
    /// The current activity.
    activity: String,
    /// Whether a title has been printed.
    has_title: bool,
    /// Whether a blank line comes before the next output.
    needs_blank_line: bool,
}

impl Screen {
    pub(crate) fn new() -> Self {
        Self::on(io::stdout())
    }

    /// Returns a screen that leaves standard output to a result for scripts.
    pub(crate) fn on_stderr() -> Self {
        Self::on(io::stderr())
    }

    fn on(out: impl Stream + IsTerminal + 'static) -> Self {
        let now = Instant::now();
        let terminal = out.is_terminal();
        Self {
            out: Box::new(out),
            started: now,
            terminal,
            live: false,
            last_output: now,
            activity: String::new(),
            has_title: false,
            needs_blank_line: false,
        }
    }

    /// Returns the current activity: the last live line or step.
    pub(crate) fn activity(&self) -> &str {
        &self.activity
    }

    /// Prints the title of a group of steps.
    pub(crate) fn title(&mut self, text: &str) -> io::Result<()> {
        self.needs_blank_line |= self.has_title;
        self.has_title = true;
        self.print(&format!("{text}\n"))
    }

    /// Prints a completed step.
    pub(crate) fn step(&mut self, text: &str) -> io::Result<()> {
        text.clone_into(&mut self.activity);
        let stamp = stamp(self.started.elapsed());
        self.print(&format!("{stamp}  {text}\n"))
    }

    /// Prints lines that belong to the last step, indented.
    pub(crate) fn detail(&mut self, lines: &str) -> io::Result<()> {
        let indent = " ".repeat(stamp(Duration::ZERO).len() + 2);
        let text: String = lines.lines().map(|line| format!("{indent}{line}\n")).collect();
        self.print(&text)
    }

    /// Prints lines unchanged.
    pub(crate) fn lines(&mut self, lines: &str) -> io::Result<()> {
        self.print(lines)
    }

    /// Prints lines unchanged, with a blank line before and after.
    pub(crate) fn block(&mut self, lines: &str) -> io::Result<()> {
        self.needs_blank_line = true;
        self.print(lines)?;
        self.needs_blank_line = true;
        Ok(())
    }

    /// Shows the current activity.
    pub(crate) fn live(&mut self, text: &str) -> io::Result<()> {
        text.clone_into(&mut self.activity);
        let line = format!("{}  {text}", stamp(self.started.elapsed()));

        if self.terminal {
            // A line that wraps could not be overwritten in place.
            let width = rustix::termios::tcgetwinsize(self.out.as_fd())
                .map_or(80, |size| usize::from(size.ws_col))
                .max(20);
            let line: String = line.chars().take(width - 1).collect();
            self.live = true;
            write!(self.out, "{ERASE_LINE}{line}")?;
            self.out.flush()
        } else if self.last_output.elapsed() >= LIVE_LINE_INTERVAL {
            self.print(&format!("{line}\n"))
        } else {
            Ok(())
        }
    }

    /// Removes the live line.
    pub(crate) fn clear_live(&mut self) {
        if std::mem::take(&mut self.live) {
            // An error means that the reader is gone.
            let _ = write!(self.out, "{ERASE_LINE}");
            let _ = self.out.flush();
        }
    }

    fn print(&mut self, text: &str) -> io::Result<()> {
        self.clear_live();
        self.last_output = Instant::now();
        if std::mem::take(&mut self.needs_blank_line) {
            self.out.write_all(b"\n")?;
        }
        self.out.write_all(text.as_bytes())?;
        self.out.flush()
    }
}

fn stamp(elapsed: Duration) -> String {
    format!("{:>6.1} s", elapsed.as_secs_f64())
}

/// Formats integers with thousands separators, and other numbers with two decimals.
pub(crate) fn number(value: f64) -> String {
    // Below this limit, a double represents every integer exactly.
    if value.fract() == 0.0 && (0.0..9e15).contains(&value) {
        count(value as u64)
    } else {
        format!("{value:.2}")
    }
}

/// Formats a duration in seconds, with three decimals.
pub(crate) fn seconds(time: Duration) -> String {
    format!("{:.3} s", time.as_secs_f64())
}

/// Formats an aligned table with a header. The columns in `right` are right-aligned.
pub(crate) fn table(header: &[&str], rows: &[Vec<String>], right: &[usize]) -> String {
    let width = |column: usize| {
        rows.iter()
            .filter_map(|row| row.get(column))
            .map(|cell| cell.chars().count())
            .chain([header[column].len()])
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<usize> = (0..header.len()).map(width).collect();

    let line = |cells: &[String]| {
        let cell = |(column, text): (usize, &String)| {
            let width = widths.get(column).copied().unwrap_or(0);
            if right.contains(&column) {
                format!("{text:>width$}")
            } else {
                format!("{text:<width$}")
            }
        };
        let cells: Vec<String> = cells.iter().enumerate().map(cell).collect();
        format!("{}\n", cells.join("   ").trim_end())
    };

    let head: Vec<String> = header.iter().map(|name| (*name).to_owned()).collect();
    std::iter::once(line(&head)).chain(rows.iter().map(|row| line(row))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_have_commas() {
        for (n, text) in
            [(0, "0"), (12, "12"), (999, "999"), (1000, "1,000"), (1_234_567, "1,234,567")]
        {
            assert_eq!(count(n), text);
        }
        assert_eq!(
            (number(23_303_471_104.0), number(0.5)),
            ("23,303,471,104".into(), "0.50".into())
        );
        assert_eq!(stela_types::plural::pluralize(count(1), "row", "rows"), "1 row");
    }

    #[test]
    fn columns_are_aligned() {
        let rows = vec![vec!["a".into(), "1.5".into()], vec!["long".into(), "10.25".into()]];
        assert_eq!(
            table(&["name", "value"], &rows, &[1]),
            "name   value\na        1.5\nlong   10.25\n"
        );
    }
}
