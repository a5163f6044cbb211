//! Deduplicates log lines, so that a repeating failure does not flood the log. An identical line appears at most once
//! in 10 s, and a later line reports how many were suppressed.
//!
//! **Invariant**: memory use is bounded. Audit lines are never suppressed.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant};

/// How long duplicates of a line are suppressed.
const SUPPRESSION_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of distinct lines that are tracked.
const MAX_TRACKED_LINES: usize = 1_000;

struct TrackedLine {
    since: Instant,
    suppressed: u64,
    /// The original line, which is repeated in the summary.
    text: String,
}

/// Tracks the lines of the last 10 s in order to suppress duplicates.
#[derive(Default)]
pub(super) struct LogDeduplicator {
    /// The tracked lines, by the hash of their text without the timestamp.
    lines: HashMap<u64, TrackedLine>,
    hasher: RandomState,
    /// When expired lines were last removed.
    swept: Option<Instant>,
}

/// Returns a line without its timestamp.
fn strip_timestamp(line: &str) -> &str {
    // {"timestamp":"...","level":...} or TIME LEVEL ...
    let begin = if line.starts_with('{') { line.find(',') } else { line.find(' ') };
    &line[begin.unwrap_or(0)..]
}

impl LogDeduplicator {
    /// Returns the text to write for a line: any summaries that are ready, followed by the line itself unless it is
    /// suppressed.
    pub(super) fn filter_line(&mut self, line: &str, now: Instant) -> String {
        let mut out = self.flush_expired(now);
        let content = strip_timestamp(line);
        if content.contains(" audit: ") || content.contains("\"target\":\"audit\"") {
            return out + line;
        }

        let key = self.hasher.hash_one(content);
        if let Some(tracked) = self.lines.get_mut(&key) {
            tracked.suppressed += 1;
            return out;
        }

        // Once the map is full, new lines are still written, but their duplicates are not suppressed.
        if self.lines.len() < MAX_TRACKED_LINES {
            let text = line.trim_end().to_owned();
            self.lines.insert(key, TrackedLine { since: now, suppressed: 0, text });
        }
        out += line;
        out
    }

    /// Stops tracking lines whose interval has ended, and returns a summary for each that had duplicates.
    fn flush_expired(&mut self, now: Instant) -> String {
        // The sweep visits every tracked line, so it runs at most once a second.
        if self.swept.is_some_and(|swept| now < swept + SUPPRESSION_INTERVAL / 10) {
            return String::new();
        }
        self.swept = Some(now);

        let expired = self.lines.extract_if(|_, line| now >= line.since + SUPPRESSION_INTERVAL);
        let repeated = expired.filter(|(_, line)| line.suppressed > 0);
        repeated.map(|(_, line)| format_summary(&line)).collect()
    }
}

/// Formats the number of suppressed duplicates in the line's own format, text or JSON.
fn format_summary(line: &TrackedLine) -> String {
    let seconds = SUPPRESSION_INTERVAL.as_secs();
    match line.text.strip_suffix('}').filter(|text| text.starts_with('{')) {
        Some(json) => format!("{json},\"more_within_{seconds}_s\":{}}}\n", line.suppressed),
        None => format!("{} ({} more within {seconds} s)\n", line.text, line.suppressed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_lines_are_suppressed_and_counted() {
        let mut repeats = LogDeduplicator::default();
        let started = Instant::now();
        let at = |ms| started + Duration::from_millis(ms);

        assert_eq!(repeats.filter_line("1:00 WARN the disk\n", at(0)), "1:00 WARN the disk\n");
        for ms in 1..500 {
            assert_eq!(repeats.filter_line("1:01 WARN the disk\n", at(ms)), "");
        }
        assert_eq!(repeats.filter_line("1:02 WARN other\n", at(600)), "1:02 WARN other\n");
        assert_eq!(
            repeats.filter_line("1:11 WARN the disk\n", at(11_000)),
            "1:00 WARN the disk (499 more within 10 s)\n1:11 WARN the disk\n"
        );

        let json = |time| format!("{{\"timestamp\":\"{time}\",\"level\":\"WARN\"}}\n");
        assert_eq!(repeats.filter_line(&json(1), at(11_100)), json(1));
        assert_eq!(repeats.filter_line(&json(2), at(11_200)), "");
        let counted = "{\"timestamp\":\"1\",\"level\":\"WARN\",\"more_within_10_s\":1}\n";
        assert_eq!(repeats.filter_line(&json(3), at(30_000)), format!("{counted}{}", json(3)));

        // Audit lines are never suppressed.
        for _ in 0..2 {
            let audit = "1:00  INFO audit: user=\"ann\"\n";
            assert_eq!(repeats.filter_line(audit, at(31_000)), audit);
        }
    }

    #[test]
    fn tracked_lines_are_bounded() {
        let mut repeats = LogDeduplicator::default();
        let now = Instant::now();
        for n in 0..2 * MAX_TRACKED_LINES {
            assert!(!repeats.filter_line(&format!("1:00 line {n}\n"), now).is_empty());
        }
        assert_eq!(repeats.lines.len(), MAX_TRACKED_LINES);
    }
}
