//! `stela doctor`: diagnoses a cluster, and prints each problem with its impact and the command that fixes it.
//!
//! `facts` collects the state of all servers, `findings` and `survival` evaluate it without I/O, `watch` repeats both
//! steps, `bundle` writes a support archive, and `console` provides the findings to the web console.

mod bundle;
mod console;
mod facts;
mod findings;
mod metrics;
pub(super) mod quoting;
mod survival;
mod watch;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;

pub(crate) use self::console::diagnose;
use self::facts::Facts;
use self::findings::{Finding, Level, findings};
use self::survival::statements;
use super::placement::survival_cell;
use super::{Cluster, block_on};
use crate::print::{Answer, Cell, Table, escaped};

/// The manual page that contains the table of findings.
const MANUAL_PAGE: &str = "docs/operate/troubleshooting.md";

/// The arguments.
#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "\
The report also states which failures the tables and the quorum of the nameservers survive right now. \
The exit status is 1 if any finding is BAD or a WARNING. Suggested commands can be run as printed, after \
you replace the words in capitals.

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

/// The upper limit of the request timeout. A healthy cluster responds faster, and diagnosing a broken one should not
/// take the full default timeout.
const MAX_TIMEOUT_SECS: u64 = 5;

/// Runs the command. The exit status is 1 if there is a problem.
///
/// # Errors
/// Fails if no nameserver responds or the archive cannot be written.
pub(crate) fn run(mut args: Args) -> Result<ExitCode> {
    args.cluster.timeout = args.cluster.timeout.min(MAX_TIMEOUT_SECS);
    block_on(async {
        if args.watch || args.wait.is_some() {
            return watch::run(&args.cluster, args.wait).await;
        }
        let client = args.cluster.connect().await?;
        let facts = Facts::gather(&client, &args.cluster.nameservers, None).await?;
        let found = findings(&facts);
        if let Some(path) = &args.bundle {
            bundle::write(path, &facts, &found)?;
            crate::eprint_status(&format!("wrote the support bundle to {}", path.display()));
        }
        show(&args.cluster, &found, &facts)?;
        Ok(if has_problems(&found) { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    })
}

fn has_problems(found: &[Finding]) -> bool {
    found.iter().any(|finding| finding.level != Level::Note)
}

/// Prints the full report.
fn show(cluster: &Cluster, found: &[Finding], facts: &Facts) -> Result<()> {
    if cluster.output == "json" {
        cluster.print_answer(&Answer::table(table(found, facts)))?;
    } else {
        crate::print_stdout(&text(found, facts));
    }
    Ok(())
}

/// Returns the rows of the JSON output: the findings, followed by a note for each statement of survival.
fn table(found: &[Finding], facts: &Facts) -> Table {
    let names = ["level", "finding", "meaning", "cure", "commands", "server", "row", "survives"];
    let mut table = Table::new(&names);
    for Finding { row, server, level, title, impact, remedy, commands } in found {
        let commands = commands.join("\n");
        let texts = [level.name(), title, impact, remedy, &commands, server, row, ""];
        table.push(texts.into_iter().map(Cell::text).collect());
    }
    let (remedy, command) = ("see the placement for details", facts.command("cluster placement"));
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
        table.push(texts.into_iter().map(Cell::text).chain([survives]).collect());
    }
    table
}

/// Formats the report as text.
fn text(found: &[Finding], facts: &Facts) -> String {
    let mut text = match found.iter().filter(|finding| finding.level != Level::Note).count() {
        0 => format!("{}\n", healthy_summary(facts)),
        1 => format!("1 finding at {} servers:\n", facts.servers.len()),
        more => format!("{more} findings at {} servers:\n", facts.servers.len()),
    };
    found.iter().for_each(|finding| text += &format!("\n{}", format_finding(finding)));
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
    format!("All is well: {} servers, {} tables.", facts.servers.len(), facts.tables.len())
}

/// Formats one finding as text.
fn format_finding(finding: &Finding) -> String {
    let Finding { row, level, title, impact, remedy, commands, .. } = finding;
    // These strings can contain user-chosen names and server messages.
    let (title, remedy) = (escaped(title), escaped(remedy));
    let mut text = format!("{}: {title}\n  {impact}\n  -> {remedy}\n", level.name());
    commands.iter().for_each(|command| text += &format!("     {}\n", escaped(command)));
    text + &format!("     ({MANUAL_PAGE}#{row})\n")
}
