//! The measurements and the verdict of a drill, as text, as JSON and as an [`html`] page with a [`chart`].

mod chart;
mod html;

use std::fmt;
use std::time::Duration;

use serde::{Serialize, Serializer};
use stela_common::clock::wall_ms;
use stela_types::drill::{Changes, Verdict};
use stela_types::plural::pluralize;

use super::args::Args;
use super::load::ledger::{Interval, Ledger};
use super::operator::CouldNotRun;
use super::plan::Step;
use crate::local::screen::{self, count, seconds};
use crate::print::escaped;

/// The titles of the measurements that [`StepReport::cells`] returns.
const COLUMNS: [&str; 6] =
    ["step", "writes paused", "reads paused", "recovery", "failed requests", "rows checked"];

/// The result of a drill. Times within it count from the start of the load.
#[derive(Serialize)]
pub(crate) struct Report {
    scenario: String,
    cluster: String,
    /// When the drill began, in Unix milliseconds.
    time: u64,
    dry_run: bool,
    /// A drill has not run until it says otherwise.
    pub(crate) verdict: Verdict,
    /// The reason why it has not passed.
    pub(crate) cause: String,
    plan: Vec<String>,
    pub(crate) table: Option<TableReport>,
    /// The steps that have injected their fault.
    pub(crate) steps: Vec<StepReport>,
    rows_acknowledged: u64,
    pub(crate) rows_lost: u64,
    /// The rows that could not be checked after a failure, because their partitions did not serve.
    pub(crate) rows_unreadable: u64,
    /// The acknowledged rows that were looked up at the leaders after a failure. The load may have written more since.
    #[serde(skip)]
    pub(crate) rows_audited: u64,
    /// What the cleanup could not undo, and why.
    cleanup_error: Option<String>,
    /// The directory with the logs of a temporary cluster that has failed.
    pub(crate) logs: Option<String>,
    pub(crate) actions: Vec<ActionReport>,
    pub(crate) events: Vec<EventReport>,
    #[serde(skip)]
    writes: Vec<Interval>,
    #[serde(skip)]
    reads: Vec<Interval>,
}

#[derive(Serialize)]
pub(crate) struct TableReport {
    pub(crate) name: String,
    pub(crate) partitions: u32,
    pub(crate) replicas: u32,
    pub(crate) min_insync: u32,
}

/// The measurements of a step. One is `None` if the step has failed before it was measured.
#[derive(Default, Serialize)]
pub(crate) struct StepReport {
    pub(crate) step: String,
    pub(crate) passed: bool,
    #[serde(rename = "start_ms", serialize_with = "ms")]
    pub(crate) start: Duration,
    #[serde(rename = "end_ms", serialize_with = "ms")]
    pub(crate) end: Duration,
    /// The longest time without an acknowledged write in any partition.
    #[serde(rename = "write_pause_ms", serialize_with = "optional_ms")]
    pub(crate) write_pause: Option<Duration>,
    #[serde(rename = "read_pause_ms", serialize_with = "optional_ms")]
    pub(crate) read_pause: Option<Duration>,
    /// The longest pause while a partition should have been available, which `--max-pause` limits.
    #[serde(rename = "unplanned_pause_ms", serialize_with = "optional_ms")]
    pub(crate) unplanned_pause: Option<Duration>,
    #[serde(rename = "recovery_ms", serialize_with = "optional_ms")]
    pub(crate) recovery: Option<Duration>,
    pub(crate) failed_writes: u64,
    pub(crate) failed_reads: u64,
    /// The acknowledged rows that every replica has returned.
    pub(crate) rows_checked: u64,
}

/// A stop, a kill or a start.
#[derive(Serialize)]
pub(crate) struct ActionReport {
    #[serde(rename = "time_ms", serialize_with = "ms")]
    pub(crate) time: Duration,
    pub(crate) action: &'static str,
    pub(crate) text: String,
}

/// An event of the cluster's timeline.
#[derive(Serialize)]
pub(crate) struct EventReport {
    #[serde(rename = "time_ms", serialize_with = "ms")]
    pub(crate) time: Duration,
    pub(crate) kind: String,
    pub(crate) level: String,
    pub(crate) subject: String,
    pub(crate) text: String,
    pub(crate) reason: String,
}

/// Rounds as the table of the steps does.
fn rounded_ms(time: Duration) -> u64 {
    (time.as_secs_f64() * 1000.0).round() as u64
}

fn ms<S: Serializer>(time: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(rounded_ms(*time))
}

fn optional_ms<S: Serializer>(time: &Option<Duration>, serializer: S) -> Result<S::Ok, S::Error> {
    match time {
        Some(time) => ms(time, serializer),
        None => serializer.serialize_none(),
    }
}

impl fmt::Display for TableReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, partitions, replicas, min_insync } = self;
        let replicas = pluralize(replicas, "replica", "replicas");
        write!(f, "{name}: {partitions} partitions, {replicas}, min_insync {min_insync}")
    }
}

impl StepReport {
    fn cells(&self) -> Vec<String> {
        let time = |time: Option<Duration>| time.map_or_else(|| "-".to_owned(), seconds);
        vec![
            self.step.clone(),
            time(self.write_pause),
            time(self.read_pause),
            time(self.recovery),
            count(self.failed_writes + self.failed_reads),
            if self.rows_checked == 0 { "-".to_owned() } else { count(self.rows_checked) },
        ]
    }
}

impl Report {
    pub(crate) fn new(args: &Args) -> Self {
        Self {
            scenario: args.scenario.name(),
            cluster: String::new(),
            time: wall_ms(),
            dry_run: args.dry_run,
            verdict: Verdict::CouldNotRun,
            cause: String::new(),
            plan: Vec::new(),
            table: None,
            steps: Vec::new(),
            rows_acknowledged: 0,
            rows_lost: 0,
            rows_unreadable: 0,
            rows_audited: 0,
            cleanup_error: None,
            logs: None,
            actions: Vec::new(),
            events: Vec::new(),
            writes: Vec::new(),
            reads: Vec::new(),
        }
    }

    pub(crate) fn set_plan(&mut self, cluster: &str, steps: &[Step]) {
        cluster.clone_into(&mut self.cluster);
        self.plan = steps.iter().map(Step::to_string).collect();
    }

    /// Takes the verdict from the error that has ended the drill. The first failure stands.
    pub(crate) fn set_error(&mut self, error: &anyhow::Error) {
        if self.verdict != Verdict::Failed {
            self.verdict =
                if error.is::<CouldNotRun>() { Verdict::CouldNotRun } else { Verdict::Failed };
            self.cause = stela_terminal::one_line(&format!("{error:#}"));
        }
    }

    /// Records that the cluster is not as the drill has found it, which fails a drill that has passed so far.
    pub(crate) fn set_cleanup_error(&mut self, error: &anyhow::Error, left: &Changes) {
        if self.verdict == Verdict::Passed {
            self.set_error(&anyhow::anyhow!("its cleanup has failed"));
        }

        let mut parts = vec![stela_terminal::one_line(&format!("{error:#}"))];
        parts.extend(left.describe());
        self.cleanup_error.get_or_insert(parts.join("; "));
    }

    pub(crate) fn add_load(&mut self, ledger: &Ledger) {
        self.rows_acknowledged = ledger.acked;
        self.writes.clone_from(&ledger.writes.history);
        self.reads.clone_from(&ledger.reads.history);
    }

    /// Returns whether this is a dry run that has found no obstacle.
    pub(crate) fn is_accepted_dry_run(&self) -> bool {
        self.dry_run && self.cause.is_empty()
    }

    /// Returns the line that explains the verdict. Released scripts report a pass in these words.
    pub(crate) fn summary(&self) -> String {
        let acknowledged = self.rows_acknowledged;
        if self.verdict == Verdict::Passed {
            let pause =
                self.steps.iter().filter_map(|step| step.write_pause).max().unwrap_or_default();
            return format!(
                "{}, {acknowledged} rows acknowledged, 0 lost, longest pause of the writer {} ms",
                pluralize(self.steps.len(), "step", "steps"),
                rounded_ms(pause)
            );
        }

        let mut parts = Vec::new();
        if self.rows_lost > 0 {
            parts.push(format!("{} of {acknowledged} acknowledged rows are lost", self.rows_lost));
        }
        if self.rows_unreadable > 0 {
            parts.push(format!(
                "{} of {acknowledged} acknowledged rows cannot be read",
                self.rows_unreadable
            ));
        }
        let has_all_rows = parts.is_empty() && self.rows_audited > 0;
        parts.push(self.cause.clone());
        if has_all_rows {
            parts.push(format!(
                "the leaders returned all {} rows that were read back",
                self.rows_audited
            ));
        }
        parts.join("; ")
    }

    /// Returns the table of the steps, and a last line that begins with `PASS`, `FAIL` or `UNKNOWN` and the `name`.
    pub(crate) fn to_text(&self, name: Option<&str>) -> String {
        if self.is_accepted_dry_run() {
            return "This was a dry run, and nothing was changed.\n".to_owned();
        }

        let mut lines: Vec<String> = Vec::new();
        if !self.steps.is_empty() {
            let rows: Vec<Vec<String>> = self.steps.iter().map(StepReport::cells).collect();
            lines.extend(
                screen::table(&COLUMNS, &rows, &[1, 2, 3, 4, 5]).lines().map(str::to_owned),
            );
            lines.push(String::new());
        }
        match (&self.logs, &self.cleanup_error) {
            (Some(logs), _) => lines.push(format!("The servers' logs and data are kept in {logs}")),
            (None, Some(error)) => {
                lines.push(format!("The cleanup is incomplete: {error}"));
                lines.push("Correct that, and run stela drill cleanup.".to_owned());
            }
            (None, None) => {}
        }

        let word = match self.verdict {
            Verdict::Passed => "PASS",
            Verdict::Failed => "FAIL",
            Verdict::CouldNotRun => "UNKNOWN",
        };
        lines.push(format!("{word} {}: {}", name.unwrap_or(&self.scenario), self.summary()));
        lines.iter().map(|line| format!("{}\n", escaped(line))).collect()
    }

    pub(crate) fn to_json(&self) -> String {
        let mut json = serde_json::to_value(self).unwrap_or_default();
        if self.is_accepted_dry_run() {
            json["verdict"] = serde_json::Value::Null;
        }
        json.to_string()
    }

    pub(crate) fn to_html(&self) -> String {
        html::page(self)
    }
}
