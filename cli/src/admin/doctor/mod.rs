//! `stela doctor`: diagnoses a cluster, and prints each problem with its impact and the command that fixes it.
//!
//! The checks are in [`stela_doctor`]. [`watch`] repeats them, and [`bundle`] writes a support archive.

mod bundle;
mod watch;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::parser::ValueSource;
use clap::{ArgMatches, FromArgMatches as _};
use stela_client::Client;
use stela_doctor::diagnosis::HealthState;
use stela_doctor::facts::{Facts, Samples};
use stela_doctor::findings::{Finding, Level};
use stela_doctor::health::{Health, assess};
use stela_doctor::report;
use stela_doctor::survival::statements;

use super::placement::survival_cell;
use super::{Cluster, block_on};
use crate::print::{Answer, Cell, Table};

/// The arguments.
#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "\
The report also states which failures the tables and the quorum of the nameservers survive right now. \
The exit status is 1 if any finding is BAD or a WARNING, but --wait ignores the warnings that are only advice. \
Suggested commands can be run as printed, after \
you replace the words in capitals. Unless you give --timeout, each request waits only 5 s.

Examples:
  stela doctor --nameservers 10.0.0.1:6527           list the current problems
  stela doctor --watch --nameservers 10.0.0.1:6527   follow changes while you fix them
  stela doctor --wait 60 --nameservers 10.0.0.1:6527 in a script, after a repair")]
pub(crate) struct Args {
    /// Keep running and report findings as they appear and resolve, until Ctrl-C
    #[arg(long, conflicts_with_all = ["wait", "bundle"])]
    watch: bool,
    /// Like --watch, but exit once the cluster serves with all its replicas, or after S seconds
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
        Ok(if health.problems().next().is_none() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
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
        crate::print_stdout(&report::text(health, facts));
    }
    Ok(())
}

/// Returns the rows of the JSON output: the findings, followed by a note for each statement of survival. A
/// consequence has a row of its own, which names its root cause.
fn table(health: &Health, facts: &Facts) -> Table {
    let names = [
        "level", "finding", "meaning", "cure", "commands", "server", "row", "survives", "cause",
        "state", "advice",
    ];
    let mut table = Table::new(&names);
    let state = match health.state {
        HealthState::Good => "good",
        HealthState::Warning => "warning",
        HealthState::Bad => "bad",
    };

    let mut rows: Vec<(&Finding, &str, bool)> = Vec::new();
    for cause in &health.causes {
        let is_advice = cause.is_advice();
        rows.push((&cause.finding, "", is_advice));
        rows.extend(
            cause
                .consequences
                .iter()
                .map(|finding| (finding, cause.finding.title.as_str(), is_advice)),
        );
    }
    rows.sort_by_key(|(finding, ..)| finding.level);
    for (Finding { row, server, level, title, impact, remedy, commands, .. }, cause, is_advice) in
        rows
    {
        let commands = commands.join("\n");
        let texts = [level.name(), title, impact, remedy, &commands, server, row, "", cause, state];
        table
            .push(texts.into_iter().map(Cell::text).chain([Cell::true_false(is_advice)]).collect());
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
                .chain([survives, Cell::none(), Cell::text(state), Cell::true_false(false)])
                .collect(),
        );
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_default_timeout_is_shortened() {
        for (flag, seconds) in [("--watch", 5), ("--timeout=30", 30)] {
            let command = <Args as clap::Args>::augment_args(clap::Command::new("doctor"));
            let matches =
                command.try_get_matches_from(["doctor", "--nameservers=n1:1", flag]).unwrap();
            assert_eq!(Args::read(&matches).unwrap().cluster.timeout, seconds);
        }
    }
}
