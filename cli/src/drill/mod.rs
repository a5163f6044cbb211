//! `stela drill`: stops and kills servers under load, and checks that no acknowledged row is lost. `stela cluster
//! restart` ([`restart`]) and `stela demo` use the same parts.
//!
//! [`plan`] turns a scenario into steps, and [`execute`] runs them with the [`runner`], under a [`load`]. The
//! [`operator`] stops and starts servers through a [`control`], and keeps its changes in the [`journal`]. The
//! [`report`] has the measurements and the verdict.
//!
//! **Invariants**
//! * Only the command line can name an existing cluster. Otherwise the drill runs on a [`temporary`] one.
//! * A drill writes only to its own table.
//! * However a drill ends, its changes are undone, or they are on record for `stela doctor` and `stela drill cleanup`.

pub(crate) mod args;
pub(crate) mod control;
mod execute;
mod health;
mod journal;
pub(crate) mod load;
mod manual;
pub(crate) mod operator;
mod plan;
mod report;
pub(crate) mod restart;
pub(crate) mod runner;
mod spread;
mod temporary;
pub(crate) mod topology;

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail, ensure};
use stela_client::secure::Security;
use stela_client::{Client, Options};
use stela_common::fs;
use stela_doctor::standbys::standby_of;
use stela_terminal::signals::{CaughtSignal, Signals};
use stela_types::drill::{DRILL_LEVEL, Verdict};
use tokio_util::sync::CancellationToken;

pub(crate) use self::args::Args;
use self::args::Scenario;
use self::control::{Control, Hook};
use self::journal::Journal;
use self::operator::{Operator, could_not_run};
use self::plan::Step;
use self::report::Report;
use crate::confirm::confirm;
use crate::local::cluster::Cluster;
use crate::local::screen::Screen;
use crate::print::escaped;

/// The exit status of a drill that could not run.
const EXIT_COULD_NOT_RUN: u8 = 2;

/// Runs a drill, and returns its verdict as the exit status.
pub(crate) fn run(args: &Args) -> ExitCode {
    // One thread must be the parent of a temporary cluster's servers, which the kernel kills when that thread exits.
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return crate::fail(&format!("cannot start: {error}"), EXIT_COULD_NOT_RUN),
    };
    if let Err(error) = args.check() {
        return crate::fail(&error.to_string(), EXIT_COULD_NOT_RUN);
    }

    let mut screen = if args.output == "json" { Screen::on_stderr() } else { Screen::new() };
    if args.scenario == Scenario::Cleanup {
        let outcome = runtime.block_on(Box::pin(clean_up(args, &mut screen)));
        screen.clear_live();
        return outcome
            .map_or_else(|error| crate::fail(&format!("{error:#}"), 1), |()| ExitCode::SUCCESS);
    }

    let mut report = Report::new(args);
    if let Err(error) = runtime.block_on(Box::pin(run_scenario(args, &mut screen, &mut report))) {
        report.set_error(&could_not_run(error));
    }
    screen.clear_live();
    publish(args, &mut screen, &report)
}

/// Prints the result, and writes the page. Returns the exit status.
fn publish(args: &Args, screen: &mut Screen, report: &Report) -> ExitCode {
    let _ = screen.block(&report.to_text(args.name.as_deref()));
    if args.output == "json" {
        crate::print_stdout(&format!("{}\n", report.to_json()));
    }

    if let Some(path) = args.report.as_ref().filter(|_| !args.dry_run)
        && let Err(error) = fs::write(path, report.to_html())
    {
        crate::eprint_error(&format!("cannot write {}: {error}", path.display()));
        if report.verdict == Verdict::Passed {
            return ExitCode::from(EXIT_COULD_NOT_RUN);
        }
    }

    match report.verdict {
        Verdict::Passed => ExitCode::SUCCESS,
        Verdict::Failed => ExitCode::FAILURE,
        Verdict::CouldNotRun if report.is_accepted_dry_run() => ExitCode::SUCCESS,
        Verdict::CouldNotRun => ExitCode::from(EXIT_COULD_NOT_RUN),
    }
}

async fn run_scenario(args: &Args, screen: &mut Screen, report: &mut Report) -> Result<()> {
    if let Some(path) = &args.report {
        check_writable(path)
            .with_context(|| format!("cannot write --report {}", path.display()))?;
    }
    if !args.nameservers.is_empty() {
        return Box::pin(drill_existing_cluster(args, screen, report)).await;
    }

    // Nothing needs to be undone in a temporary cluster, so a signal may end its drill anywhere.
    let mut signals = Signals::listen().context("cannot listen for signals")?;
    let mut cluster = temporary::plan(&args.temporary)?;
    let outcome = tokio::select! {
        outcome = Box::pin(drill_temporary_cluster(args, &mut cluster, screen, report)) => outcome,
        _ = signals.next() => Err(anyhow::anyhow!("it was interrupted")),
    };

    cluster.stop().await;
    if let Some(panic) = cluster.panics().first() {
        report.set_error(&anyhow::anyhow!("a server has panicked: {panic}"));
    }
    if report.verdict == Verdict::Failed {
        report.logs = Some(cluster.home().path().display().to_string());
        return Ok(());
    }
    outcome.and(cluster.remove())
}

/// Checks that a file can be written, and leaves it as it was.
fn check_writable(path: &Path) -> std::io::Result<()> {
    let existed = path.exists();
    fs::open_append(path)?;
    if existed { Ok(()) } else { fs::remove_file(path) }
}

async fn drill_temporary_cluster(
    args: &Args,
    cluster: &mut Cluster,
    screen: &mut Screen,
    report: &mut Report,
) -> Result<()> {
    let topology = temporary::planned_topology(cluster, &args.temporary);
    let steps = plan::steps(args, &topology)?;
    let table = execute::table_definition(args, &topology)?;
    report.set_plan(temporary::NAME, &steps);

    let place = format!("a temporary cluster in {}", cluster.home().path().display());
    print_plan(screen, &format!("Drill {} on {place}", args.scenario.name()), &steps);
    // Only the servers can check the settings.
    if args.dry_run && args.temporary.settings.is_empty() {
        return Ok(());
    }

    let _ = screen.live("starting the servers");
    let (client, security) = temporary::start(cluster, &args.temporary).await?;
    if args.dry_run {
        return Ok(());
    }

    let mut operator =
        Operator::new(client, security, Control::Local(cluster), screen, args.step_timeout).await?;
    operator.allows_single_replica = args.allow_single_replica || steps.iter().any(Step::is_outage);
    Box::pin(execute::execute(&mut operator, args, &table, &steps, report)).await
}

async fn drill_existing_cluster(
    args: &Args,
    screen: &mut Screen,
    report: &mut Report,
) -> Result<()> {
    let (Some(_), Some(hook)) = (&args.cluster, &args.hook) else {
        bail!(
            "an existing cluster needs its name in --cluster, and a --hook that controls its servers"
        );
    };
    let control = Control::Hook(Hook::open(hook)?);
    let mut operator = connect(args, control, screen).await?;

    ensure!(
        journal::is_supported(&operator.client).await?,
        "a drill needs format level {DRILL_LEVEL}: upgrade all servers, and see stela cluster level"
    );
    let role = operator.client.admin().cluster().await?.role;
    if let Some(primary) = role.and_then(standby_of) {
        bail!("this cluster is a standby and rejects writes: drill its primary, {primary}");
    }
    if let Some(open) = journal::read_open(&operator.client).await? {
        return Err(journal::blocked_by(&open));
    }

    let steps = plan::steps(args, &operator.topology)?;
    let table = execute::table_definition(args, &operator.topology)?;
    let name = operator.client.cluster();
    report.set_plan(&name, &steps);
    print_plan(
        operator.screen,
        &format!("Drill {} on the cluster {name}", args.scenario.name()),
        &steps,
    );

    let is_outage = steps.iter().any(Step::is_outage);
    if is_outage {
        let _ = operator
            .screen
            .lines("These steps interrupt writes and reads of ALL tables on purpose.\n");
        ensure!(
            args.allow_outage,
            "this scenario interrupts the service: give --allow-outage to accept that"
        );
    }
    operator.allows_single_replica = args.allow_single_replica || is_outage;
    execute::check_preconditions(&mut operator, &steps).await?;
    if args.dry_run {
        return Ok(());
    }

    operator.screen.clear_live();
    let prompt = format!("This stops servers of the cluster {name}.");
    ensure!(confirm(&escaped(&prompt), args.yes)?, "it was not confirmed");
    operator.interrupt = watch_signals(EXIT_COULD_NOT_RUN)?;
    Box::pin(execute::execute(&mut operator, args, &table, &steps, report)).await
}

/// Undoes the changes of a procedure whose process has ended.
async fn clean_up(args: &Args, screen: &mut Screen) -> Result<()> {
    let hook = args.hook.as_deref().map(Hook::open).transpose()?;
    let mut operator = connect(args, hook.map_or(Control::Manual, Control::Hook), screen).await?;

    let Some(open) = journal::read_open(&operator.client).await? else {
        operator.print_title("No drill or rolling restart is on record as unfinished.");
        for tablet in operator.tablets_without_leaders().await? {
            operator.print_step(&format!(
                "{tablet} has had no post-upgrade: run stela ops post-upgrade, or repeat stela cluster restart"
            ));
        }
        return Ok(());
    };
    operator.print_title(&format!("Cleaning up after {}", open.title()));
    for change in open.changes.describe() {
        operator.print_step(&change);
    }
    if args.dry_run {
        return Ok(());
    }

    let _ = operator.screen.live("checking that its process has ended");
    operator.journal = Journal::acquire(&operator.client, open.clone(), Some(&open)).await?;
    let undone = Box::pin(operator.undo()).await;
    let closed = operator.journal.close(Verdict::CouldNotRun, "its process was killed").await;
    undone.and(closed)?;
    operator.print_step("all of its changes are undone");
    Ok(())
}

async fn connect<'a>(
    args: &Args,
    control: Control<'a>,
    screen: &'a mut Screen,
) -> Result<Operator<'a>> {
    let cluster = args.cluster.as_deref().map(|name| name.trim_start_matches('/').to_owned());
    ensure!(cluster.as_deref() != Some(""), "--cluster must not be empty");

    let client =
        Client::connect(Options { cluster, ..Options::new(args.nameservers.clone()) }).await?;
    journal::require_permission(&client).await?;
    Operator::new(client, Security::process_default(), control, screen, args.step_timeout).await
}

fn print_plan(screen: &mut Screen, title: &str, steps: &[impl std::fmt::Display]) {
    let _ = screen.title(&escaped(title));
    for line in plan::format(steps).lines() {
        let _ = screen.lines(&format!("{}\n", escaped(line)));
    }
}

/// Returns a token that the first signal cancels. A second Ctrl-C or SIGTERM exits with `status`, without a cleanup.
fn watch_signals(status: u8) -> Result<CancellationToken> {
    let mut signals = Signals::listen().context("cannot listen for signals")?;
    let interrupt = CancellationToken::new();
    let trigger = interrupt.clone();

    tokio::spawn(async move {
        let signal = signals.next().await;
        crate::eprint_status(&format!(
            "{}: undoing the changes, which Ctrl-C would abort",
            signal.name()
        ));
        trigger.cancel();

        // A terminal that closes may send several hangups.
        while signals.next().await == CaughtSignal::Hangup {}
        crate::eprint_error("the cleanup was aborted: stela doctor shows what is left");
        std::process::exit(status.into());
    });
    Ok(interrupt)
}
