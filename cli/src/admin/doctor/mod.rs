//! `stela doctor`: diagnoses a cluster, and prints each problem with its impact and the command that fixes it.
//!
//! [`facts`] collects the state of all servers, including their [`metrics`]. [`health`] evaluates it without I/O, using
//! the checks in [`findings`], and [`survival`] adds its statements. [`watch`] repeats these steps, [`bundle`] writes a
//! support archive, and [`console`] runs the doctor inside a nameserver, for the web console and the health metric.

mod bundle;
mod console;
mod facts;
mod findings;
mod health;
mod metrics;
pub(super) mod quoting;
mod survival;
mod watch;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::parser::ValueSource;
use clap::{ArgMatches, FromArgMatches as _};
use stela_client::Client;
use stela_meta::diagnosis::HealthState;
use stela_types::plural::pluralize;

pub(crate) use self::console::diagnose;
use self::facts::{Facts, Samples};
use self::findings::{Finding, Level};
use self::health::{Health, RootCause, assess};
use self::survival::statements;
use super::placement::survival_cell;
use super::{Cluster, block_on};
use crate::local::screen;
use crate::print::{Answer, Cell, Table, escaped};

/// The manual page that contains the table of findings.
const MANUAL_PAGE: &str = "docs/operate/troubleshooting.md";

/// The arguments.
#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "\
The report also states which failures the tables and the quorum of the nameservers survive right now. \
The exit status is 1 if any finding is BAD or a WARNING. Suggested commands can be run as printed, after \
you replace the words in capitals. Unless you give --timeout, each request waits only 5 s.

Examples:
  stela doctor --nameservers 10.0.0.1:6527           list the current problems
  stela doctor --watch --nameservers 10.0.0.1:6527   follow changes while you fix them
  stela doctor --wait 60 --nameservers 10.0.0.1:6527 in a script, after a repair")]
pub(crate) struct Args {
    /// Keep running and report findings as they appear and resolve, until Ctrl-C
    #[arg(long, conflicts_with_all = ["wait", "bundle"])]
    watch: bool,
    /// Like --watch, but exit once the cluster is healthy or after S seconds
    #[arg(long, value_name = "S", conflicts_with = "bundle")]
    wait: Option<u64>,
    /// Also write all metrics to this .tar.gz support bundle; it contains no rows and no secrets
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
    #[command(flatten)]
    cluster: Cluster,
}

/// Replaces the default of `--timeout`. A healthy cluster responds faster, and diagnosing a broken one should not take
/// the full default timeout.
const SHORT_TIMEOUT_SECS: u64 = 5;

impl Args {
    /// Reads the arguments, and shortens the timeout unless the user has given one.
    ///
    /// # Errors
    /// Fails if a required argument is missing.
    pub(crate) fn read(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut args = Self::from_arg_matches(matches)?;
        if matches.value_source("timeout") == Some(ValueSource::DefaultValue) {
            args.cluster.timeout = SHORT_TIMEOUT_SECS;
        }
        Ok(args)
    }
}

/// Runs the command. The exit status is 1 if there is a problem.
///
/// # Errors
/// Fails if no nameserver responds or the archive cannot be written.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    block_on(async {
        if args.watch || args.wait.is_some() {
            return watch::run(&args.cluster, args.wait).await;
        }

        let client = args.cluster.connect().await?;
        let facts = gather(&client, &args.cluster, None).await?;
        let health = assess(&facts);

        if let Some(path) = &args.bundle {
            bundle::write(path, &facts, &health)?;
            crate::eprint_status(&format!("wrote the support bundle to {}", path.display()));
        }
        show(&args.cluster, &health, &facts)?;
        Ok(if health.state == HealthState::Good { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    })
}

async fn gather(client: &Client, cluster: &Cluster, earlier: Option<Samples>) -> Result<Facts> {
    let timeout = cluster.request_timeout();
    Box::pin(Facts::gather(client, &cluster.nameservers, timeout, earlier)).await
}

/// Prints the full report.
fn show(cluster: &Cluster, health: &Health, facts: &Facts) -> Result<()> {
    if cluster.output == "json" {
        cluster.print_answer(&Answer::table(table(health, facts)))?;
    } else {
        crate::print_stdout(&text(health, facts));
    }
    Ok(())
}

/// Returns the rows of the JSON output: the findings, followed by a note for each statement of survival. A
/// consequence has a row of its own, which names its root cause.
fn table(health: &Health, facts: &Facts) -> Table {
    let names = [
        "level", "finding", "meaning", "cure", "commands", "server", "row", "survives", "cause",
        "state",
    ];
    let mut table = Table::new(&names);
    let state = match health.state {
        HealthState::Good => "good",
        HealthState::Warning => "warning",
        HealthState::Bad => "bad",
    };

    let mut rows: Vec<(&Finding, &str)> = Vec::new();
    for cause in &health.causes {
        rows.push((&cause.finding, ""));
        rows.extend(
            cause.consequences.iter().map(|finding| (finding, cause.finding.title.as_str())),
        );
    }
    rows.sort_by_key(|(finding, _)| finding.level);
    for (Finding { row, server, level, title, impact, remedy, commands, .. }, cause) in rows {
        let commands = commands.join("\n");
        let texts = [level.name(), title, impact, remedy, &commands, server, row, "", cause, state];
        table.push(texts.into_iter().map(Cell::text).collect());
    }

    let remedy = "see the placement for details";
    let command = facts.command("cluster placement");
    for statement in statements(facts) {
        let texts = [
            Level::Note.name(),
            &statement.text,
            statement.meaning,
            remedy,
            &command,
            "",
            statement.row,
        ];
        let survives = statement.survives.map_or_else(Cell::none, survival_cell);
        table.push(
            texts
                .into_iter()
                .map(Cell::text)
                .chain([survives, Cell::none(), Cell::text(state)])
                .collect(),
        );
    }
    table
}

/// Formats the report as text.
fn text(health: &Health, facts: &Facts) -> String {
    let mut text = match health.problems().count() {
        0 => format!("{}\n", healthy_summary(facts)),
        1 => format!("1 finding at {}:\n", server_count(facts)),
        more => format!("{more} findings at {}:\n", server_count(facts)),
    };
    if let Some(primary) = &facts.standby_of {
        text += &format!("This cluster is a STANDBY of {}.\n", escaped(primary));
    }

    for cause in &health.causes {
        text += &format!("\n{}", format_cause(cause));
    }
    match format_statements(facts).as_str() {
        "" => text,
        lines => format!("{text}\n{lines}"),
    }
}

/// Formats the statements of survival, one per line.
fn format_statements(facts: &Facts) -> String {
    statements(facts).iter().map(|statement| escaped(&statement.text).into_owned() + "\n").collect()
}

fn healthy_summary(facts: &Facts) -> String {
    // Released scripts match the plural for a single table too.
    format!("All is well: {}, {} tables.", server_count(facts), facts.tables.len())
}

fn server_count(facts: &Facts) -> String {
    pluralize(
        screen::count((facts.servers.len() + facts.running_offline.len()) as u64),
        "server",
        "servers",
    )
}

/// Formats a root cause as text, with its consequences beneath it. Each level is that of the finding's JSON row, so a
/// consequence that is more severe than its cause states its own.
fn format_cause(cause: &RootCause) -> String {
    let Finding { row, level, title, impact, remedy, commands, .. } = &cause.finding;
    // The escaped strings can contain user-chosen names and server messages.
    let mut text = format!("{}: {}\n  {impact}\n", level.name(), escaped(title));
    for (consequence, description) in cause.consequences.iter().zip(cause.describe_consequences()) {
        let description = escaped(&description);
        if consequence.level < *level {
            text += &format!("  It causes:\n{}: {description}\n", consequence.level.name());
        } else {
            text += &format!("  * {description}\n");
        }
    }

    text += &format!("  -> {}\n", escaped(remedy));
    for command in commands {
        text += &format!("     {}\n", escaped(command));
    }
    text + &format!("     ({MANUAL_PAGE}#{row})\n")
}
