//! The result of the demo, and its summary.

use std::io;
use std::time::Duration;

use stela_types::plural::pluralize;

use crate::drill::load::check::ReadBackResult;
use crate::local::screen::{Screen, count, seconds};

/// The result of the demo.
pub(super) struct Outcome {
    /// Acknowledged rows.
    pub(super) acked: u64,
    /// Rows with an unknown outcome.
    pub(super) indeterminate: u64,
    /// How long the writers ran.
    pub(super) load_time: Duration,
    /// The longest pause between acknowledged rows in a partition that the killed tablet led.
    pub(super) gap: Duration,
    /// The number of partitions that the killed tablet led.
    pub(super) led: usize,
    /// The time from the tablet's restart until all replicas had recovered.
    pub(super) recovery_time: Duration,
    /// The combined result of reading back from the leaders and from each replica.
    pub(super) finding: ReadBackResult,
    /// The log lines in which a server reports a panic.
    pub(super) panics: Vec<String>,
}

impl Outcome {
    /// Returns whether rows were written, none was lost or unexpected, and no server panicked.
    pub(super) fn is_success(&self) -> bool {
        self.acked > 0 && self.finding.problem().is_none() && self.panics.is_empty()
    }

    /// Prints the summary.
    pub(super) fn print_summary(&self, screen: &mut Screen) -> io::Result<()> {
        screen.title("Result")?;

        let rate = self.acked as f64 / self.load_time.as_secs_f64().max(0.001);
        let unknown = match self.indeterminate {
            0 => String::new(),
            rows => format!(
                "; of {} it is not known, and each was found whole or not at all",
                pluralize(count(rows), "row", "rows")
            ),
        };
        screen.lines(&format!(
            "  written       {} rows in {:.1} s, {rate:.0}/s{unknown}\n\
             \x20 gap           {} without an acknowledged row, the longest of {}\n\
             \x20 whole again   {} after the restart of the tablet\n\
             \x20 read back     every row, from the leaders and from each replica: {} looked for\n",
            count(self.acked),
            self.load_time.as_secs_f64(),
            seconds(self.gap),
            pluralize(count(self.led as u64), "partition", "partitions"),
            seconds(self.recovery_time),
            pluralize(count(self.finding.rows), "row", "rows"),
        ))?;

        for (label, lines) in [
            ("LOST", &self.finding.lost),
            ("WRONG", &self.finding.unexpected),
            ("PANIC", &self.panics),
        ] {
            for line in lines.iter().take(10) {
                screen.lines(&format!("  {label}: {line}\n"))?;
            }
        }

        screen.lines(&format!(
            "\n{} acknowledged rows, {} rows lost\n",
            count(self.acked),
            self.finding.lost_rows()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(finding: ReadBackResult) -> Outcome {
        let time = Duration::from_secs(1);
        let panics = Vec::new();
        Outcome {
            acked: 5,
            indeterminate: 0,
            load_time: time,
            gap: time,
            led: 2,
            recovery_time: time,
            finding,
            panics,
        }
    }

    #[test]
    fn only_a_run_without_losses_succeeds() {
        assert!(outcome(ReadBackResult::default()).is_success());
        let nothing_written = Outcome { acked: 0, ..outcome(ReadBackResult::default()) };
        assert!(!nothing_written.is_success());
        let panicked = Outcome {
            panics: vec!["tablet 1: panicked at".into()],
            ..outcome(ReadBackResult::default())
        };
        assert!(!panicked.is_success());
        assert!(
            !outcome(ReadBackResult {
                unexpected: vec!["m at 1: there twice".into()],
                ..ReadBackResult::default()
            })
            .is_success()
        );
    }

    #[test]
    fn row_missing_on_several_replicas_counts_once() {
        let lost = ["m at 1: not at the leader", "m at 1: not at a:1", "m at 2: not at a:1"]
            .map(Into::into)
            .to_vec();
        let outcome = outcome(ReadBackResult { lost, ..ReadBackResult::default() });
        assert_eq!(outcome.finding.lost_rows(), 2);
        assert!(!outcome.is_success());
    }
}
