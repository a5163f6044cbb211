//! A drill from its lock to its verdict: creates the table, runs the steps, and undoes every change.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Error, Result, ensure};
use stela_proto::nameserver::{ShowTimelineRequest, TimelineEvent};
use stela_types::defaults::{MIN_INSYNC, Unspecified};
use stela_types::drill::{self, DrillRecord, Verdict};
use stela_types::options::Options;
use stela_types::schema::Table;

use super::args::{Args, Scenario};
use super::health;
use super::journal::Journal;
use super::load::{self, Load, counter};
use super::operator::{CouldNotRun, Operator, could_not_run};
use super::plan::Step;
use super::report::{ActionReport, EventReport, Report, StepReport, TableReport};
use super::runner::{Drill, Limits};
use super::topology::Topology;

/// The lowest number of partitions of the table. It has at least one for each tablet.
const MIN_PARTITIONS: u32 = 4;
/// The number of replicas, unless the operator chooses one or there are fewer tablets.
const DEFAULT_REPLICAS: u32 = 3;
/// How long the load runs before the first step, so that the report shows the normal latency.
const WARM_UP: Duration = Duration::from_secs(1);
/// The number of the timeline's events that a report has at most.
const MAX_EVENTS: u32 = 500;

/// Returns the definition of the temporary table.
pub(crate) fn table_definition(args: &Args, topology: &Topology) -> Result<Table> {
    let tablets = u32::try_from(topology.active_tablets().len())?;
    let replicas = args.replicas.unwrap_or(tablets.min(DEFAULT_REPLICAS));
    ensure!(replicas <= tablets, "--replicas must be at most {tablets}, the number of tablets");

    let name = drill::table_name(rand::random());
    let mut table = load::table_definition("", &name, tablets.max(MIN_PARTITIONS), replicas);
    if let Some(minimum) = &args.min_insync {
        table.options = Options::parse(&[format!("{MIN_INSYNC}={minimum}")])?;
    }

    // `ok-to-stop` would refuse these later, and would blame the drill's own table.
    let minimum = if table.options.min_insync_majority { 1 } else { table.options.min_insync };
    let stops_one_tablet = matches!(args.scenario, Scenario::RollingRestart | Scenario::KillTablet);
    ensure!(minimum <= replicas, "--min-insync must be at most {replicas}, the number of replicas");
    ensure!(
        !stops_one_tablet || replicas == 1 || minimum < replicas,
        "the drill's table would reject writes without one tablet: --min-insync must be below {replicas}"
    );
    let is_unreplicated = match args.scenario {
        Scenario::KillTablet => replicas == 1 && args.down == 1,
        Scenario::RollingRestart => tablets == 1,
        _ => false,
    };
    ensure!(
        !is_unreplicated || args.allow_single_replica,
        "the drill's table would have a single replica: give --allow-single-replica to accept its pause"
    );
    Ok(table)
}

/// Runs the drill, and fills in the report. It fails only if it has not changed anything.
pub(crate) async fn execute(
    operator: &mut Operator<'_>,
    args: &Args,
    table: &Table,
    steps: &[Step],
    report: &mut Report,
) -> Result<()> {
    let record = DrillRecord { scenario: Some(args.scenario.name()), ..DrillRecord::default() };
    operator.journal = Journal::acquire(&operator.client, record, None).await?;
    let locked_at = Instant::now();
    let first_event = newest_events(operator, &["drill"], 1).await.pop();

    let (restored, origin) = match Box::pin(start_load(operator, args, table)).await {
        Ok(mut drill) => {
            (Box::pin(run_under_load(&mut drill, steps, report)).await, drill.load.started)
        }
        Err(error) => {
            report.set_error(&could_not_run(error));
            operator.begin_cleanup();
            (Ok(()), locked_at)
        }
    };

    if let Err(error) = Box::pin(operator.finish_undo(restored)).await {
        report.set_cleanup_error(&error, operator.journal.changes());
    }
    if let Err(error) = operator.journal.close(report.verdict, &report.summary()).await {
        report.set_cleanup_error(&error, operator.journal.changes());
    }

    report.actions = (operator.actions.iter())
        .map(|(time, action, text)| ActionReport {
            time: *time - origin,
            action: action.word(),
            text: text.clone(),
        })
        .collect();
    if let Some(first) = first_event {
        report.events = events_since(operator, &first, origin - locked_at).await;
    }
    Ok(())
}

/// Creates the table, starts the load, and gives every tablet a leader.
async fn start_load<'o, 'a>(
    operator: &'o mut Operator<'a>,
    args: &Args,
    definition: &Table,
) -> Result<Drill<'o, 'a>> {
    operator.journal.update(|changes| changes.table = Some(definition.name.clone())).await?;
    let defaults = args.min_insync.is_none().then(|| MIN_INSYNC.to_owned());
    let unspecified = Unspecified::from_names(defaults.as_slice());
    let created = operator.client.admin().create_with(definition, &unspecified).await;
    created.context("cannot create the drill's table")?;
    operator.await_health(None).await?;

    let table = operator.client.table("", &definition.name).await?;
    let load = Load::start(&operator.client, &table, &counter::sample(definition.partition_num));
    let limits = Limits {
        downtime: args.downtime,
        max_pause: args.max_pause,
        max_recovery: args.max_recovery,
    };
    let tablets = operator.topology.active_tablets();

    let mut drill = Drill::new(operator, table, load, limits);
    for tablet in &tablets {
        drill.make_tablet_lead(tablet).await?;
    }
    Ok(drill)
}

/// Runs the steps until one fails, and then starts what is stopped. Returns whether that has succeeded.
async fn run_under_load(
    drill: &mut Drill<'_, '_>,
    steps: &[Step],
    report: &mut Report,
) -> Result<()> {
    let outcome = run_steps(drill, steps, report).await;
    drill.operator.begin_cleanup();

    let mut restored = Ok(());
    match outcome {
        Ok(()) => report.verdict = Verdict::Passed,
        Err(error) => {
            report.set_error(&error);
            drill.operator.print_title(&format!("Cleaning up, because {}", report.cause));
            restored = drill.operator.restore_service().await;
            if report.verdict == Verdict::Failed {
                count_lost_rows(drill, restored.is_ok(), report).await;
            }
        }
    }

    // The requests that are still open would only delay the cleanup of a cluster that does not serve.
    if report.verdict == Verdict::Passed
        && let Err(error) = drill.load.finish().await
    {
        report.set_error(&error);
    }
    report.add_load(&drill.load.ledger.lock());
    restored
}

async fn run_steps(drill: &mut Drill<'_, '_>, steps: &[Step], report: &mut Report) -> Result<()> {
    let partitions = drill.partitions().await.map_err(could_not_run)?;
    let definition = drill.table.schema();
    let table = TableReport {
        name: definition.name.clone(),
        partitions: definition.partition_num,
        replicas: definition.replica_num,
        min_insync: partitions.first().map_or(1, |partition| partition.min_insync),
    };
    drill.operator.print_step(&format!("writing to the temporary table {table}"));
    report.table = Some(table);
    drill.operator.hold(WARM_UP, "writing and reading").await?;

    for (step, number) in steps.iter().zip(1..) {
        drill.operator.print_title(&format!("Step {number} of {}: {step}", steps.len()));
        let mut step_report = StepReport { step: step.to_string(), ..StepReport::default() };
        let outcome = Box::pin(drill.run_step(step, &mut step_report)).await;

        step_report.passed = outcome.is_ok();
        if step_report.write_pause.is_some() {
            // The pauses of a step that was cut short would look better than they were.
            if step_report.recovery.is_none()
                && outcome.as_ref().is_err_and(Error::is::<CouldNotRun>)
            {
                step_report.write_pause = None;
                step_report.read_pause = None;
            }
            report.steps.push(step_report);
        }
        outcome.with_context(|| format!("step {number} ({step})"))?;
    }
    Ok(())
}

/// Finds out after a failure which acknowledged rows the leaders no longer return.
async fn count_lost_rows(drill: &mut Drill<'_, '_>, do_all_servers_run: bool, report: &mut Report) {
    let _ = drill.operator.screen.live("reading every row back from the leaders");
    let result = drill.read_back().read_leaders().await;
    report.rows_audited = result.rows;
    report.rows_lost = result.lost_rows();

    // If every server runs and the nameservers still cannot elect a leader, no complete copy is left.
    let partitions = drill.partitions().await.unwrap_or_default();
    for read in result.failed_reads {
        let has_no_copy = partitions.iter().any(|it| it.pid == read.pid && !it.waits.is_empty());
        if has_no_copy && do_all_servers_run {
            report.rows_lost += read.rows;
        } else {
            report.rows_unreadable += read.rows;
        }
    }
}

async fn newest_events(operator: &Operator<'_>, kinds: &[&str], limit: u32) -> Vec<TimelineEvent> {
    let kinds = kinds.iter().map(|kind| (*kind).to_owned()).collect();
    let request = ShowTimelineRequest { limit, kinds, ..ShowTimelineRequest::default() };
    // The events only illustrate the report.
    operator.client.admin().show_timeline(&request).await.unwrap_or_default().events
}

/// Returns the events after the one that records the start of the drill, oldest first. Their times are taken relative
/// to it, so that the nameservers' clocks need not agree with this one. The load has started `delay` after it.
async fn events_since(
    operator: &Operator<'_>,
    first: &TimelineEvent,
    delay: Duration,
) -> Vec<EventReport> {
    let mut events = newest_events(operator, &[], MAX_EVENTS).await;
    events.retain(|event| event.id > first.id && event.kind != "drill");
    events.sort_by_key(|event| (event.first_time_ms, event.id));

    let report = |event: TimelineEvent| {
        let since_lock = Duration::from_millis(event.first_time_ms.saturating_sub(first.time_ms));
        EventReport {
            time: since_lock.saturating_sub(delay),
            kind: event.kind,
            level: event.level,
            subject: event.subject,
            text: event.text,
            reason: event.reason,
        }
    };
    events.into_iter().map(report).collect()
}

/// Checks what every step needs, so that a drill is refused before its first fault.
pub(crate) async fn check_preconditions(operator: &mut Operator<'_>, steps: &[Step]) -> Result<()> {
    operator.require_health().await?;
    health::read_all_tables(&operator.client).await?;

    let mut restarted = Vec::new();
    let mut killed = Vec::new();
    for step in steps {
        let (list, server) = match step {
            Step::Restart(server) => (&mut restarted, server),
            Step::Kill(servers) => (&mut killed, &servers[0]),
            Step::KillAll(_) | Step::ManualFailover(_) | Step::ManualRecovery(_) => continue,
        };
        if !list.contains(server) {
            list.push(server.clone());
        }
    }

    operator.require_restartable(&restarted).await?;
    for server in &killed {
        operator.require_ok_to_stop(server).await?;
    }
    Ok(())
}
