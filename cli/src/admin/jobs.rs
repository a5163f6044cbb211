//! `stela ops recoverdata|scaleout|scalein|pre-upgrade|post-upgrade`: starts jobs over many partitions, which the
//! leading nameserver runs. `list`, `show` and `cancel` manage them, and also the jobs of `stela table split`.
//!
//! Invariant: the CLI only sends requests. If it exits, the job continues, and `show --wait` can resume waiting for it.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use stela_client::Admin;
use stela_doctor::names::{ALL_JOBS, describe_job};
use stela_proto::nameserver::JobRow;

use super::{Cluster, block_on, dry_run, with_prefix};
use crate::print::{Answer, Cell, Table};

/// The interval between progress requests.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The status of a job that has reached its goal.
const DONE: &str = "kDone";

/// The arguments of commands that start a job.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct JobArgs {
    /// Show progress until the job finishes; the exit status reflects its result
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    pub(super) cluster: Cluster,
}

/// The arguments of commands that start a job, or only show its moves.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct ScaleArgs {
    /// List the moves and their effect on fault tolerance, and change nothing
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    #[command(flatten)]
    start: JobArgs,
}

/// The interruptions that an operator accepts for a `pre-upgrade`.
#[derive(Clone, Copy, Default)]
pub(crate) struct Overrides {
    pub(crate) allow_single_replica: bool,
    pub(crate) force: bool,
}

/// Starts a `scaleout` or `scalein` job, or shows its moves.
pub(crate) fn scale(kind: &str, endpoints: &[String], args: &ScaleArgs) -> Result<ExitCode> {
    if args.dry_run {
        return dry_run::run(kind, endpoints, &args.start.cluster);
    }
    start(kind, endpoints, Overrides::default(), &args.start)
}

/// Starts a job for these tablets.
pub(crate) fn start(
    kind: &str,
    endpoints: &[String],
    overrides: Overrides,
    start: &JobArgs,
) -> Result<ExitCode> {
    block_on(async {
        let client = start.cluster.connect().await?;
        let admin = client.admin();
        let started = if overrides.force {
            admin.force_job(kind, endpoints, overrides.allow_single_replica).await
        } else {
            admin.start_job(kind, endpoints, overrides.allow_single_replica).await
        };
        let id = started.map_err(with_prefix(&format!("{kind} was not started")))?.job;
        report_start(&admin, kind, id, start).await
    })
}

/// Prints the ID of a job that has just started or, with `--wait`, shows its progress until it finishes.
pub(super) async fn report_start(
    admin: &Admin,
    kind: &str,
    id: u64,
    args: &JobArgs,
) -> Result<ExitCode> {
    if args.wait {
        let outcome = wait(admin, id, &args.cluster).await;
        return outcome.map_err(|error| {
            anyhow!("{kind} has started, but its progress cannot be shown: {error:#}")
        });
    }
    args.cluster.print_answer(&Answer::done(format!(
        "{kind} is job {id}; stela ops show {id} --wait shows its progress"
    )))
}

/// Shows the job `id`, or [`ALL_JOBS`]. With `until_ended`, shows the job's progress until it finishes.
pub(crate) fn show(id: u64, until_ended: bool, cluster: &Cluster) -> Result<ExitCode> {
    block_on(async {
        let client = cluster.connect().await?;
        let admin = client.admin();
        if until_ended {
            return wait(&admin, id, cluster).await;
        }

        let jobs = admin.show_jobs(id).await.map_err(with_prefix("jobs"))?.jobs;
        if jobs.is_empty() && id != ALL_JOBS {
            bail!("there is no job {id}; stela ops list shows those that are remembered");
        }
        cluster.print_answer(&Answer::table(table(&jobs)))
    })
}

/// Cancels a job.
pub(crate) fn cancel(id: u64, cluster: &Cluster) -> Result<ExitCode> {
    block_on(async {
        let client = cluster.connect().await?;
        client.admin().cancel_job(id).await.map_err(with_prefix(&format!("job {id}")))?;
        cluster.print_answer(&Answer::done(format!("job {id} ends")))
    })
}

/// Starts a job, or joins the same one if it is open, and shows its progress until it has succeeded.
pub(super) async fn complete(admin: &Admin, kind: &str, endpoints: &[String]) -> Result<()> {
    let jobs = admin.show_jobs(ALL_JOBS).await.map_err(with_prefix("jobs"))?.jobs;
    let is_same =
        |job: &&JobRow| job.end_time == 0 && job.kind == kind && job.endpoints == endpoints;

    // An earlier job may fail for a cause that the operator has since corrected.
    if let Some(earlier) = jobs.iter().find(is_same)
        && follow(admin, earlier.id).await?.status == DONE
    {
        return Ok(());
    }

    let started = admin.start_job(kind, endpoints, false).await;
    let id = started.map_err(with_prefix(&format!("{kind} was not started")))?.job;
    let job = follow(admin, id).await?;
    ensure!(job.status == DONE, "{}", describe_failure(&job));
    Ok(())
}

async fn wait(admin: &Admin, id: u64, cluster: &Cluster) -> Result<ExitCode> {
    let job = follow(admin, id).await?;
    let mut answer = Answer::table(table(std::slice::from_ref(&job)));
    if job.status != DONE {
        crate::eprint_error(&describe_failure(&job));
        answer = Answer { failed: true, ..answer }.because(describe_failure(&job));
    }
    cluster.print_answer(&answer)
}

fn describe_failure(job: &JobRow) -> String {
    format!("{} {}: {}", job.kind, job.status, job.why)
}

/// Shows the progress of a job, and returns it once it has ended.
async fn follow(admin: &Admin, id: u64) -> Result<JobRow> {
    let mut last_progress = String::new();
    loop {
        let jobs = admin.show_jobs(id).await.map_err(with_prefix(&format!("job {id}")))?.jobs;
        let Some(job) = jobs.first() else {
            bail!("there is no job {id}; stela ops list shows those that are remembered");
        };
        if job.end_time != 0 {
            return Ok(job.clone());
        }

        // Progress is printed only when it changes.
        let progress = if job.split.is_some() {
            format!("split (job {id}): {}", describe_job(job))
        } else {
            format!("{}: {} done, {} failed; {}", job.kind, job.done, job.failed, job.why)
        };
        if progress != last_progress {
            crate::eprint_status(&progress);
            last_progress = progress;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn table(jobs: &[JobRow]) -> Table {
    let mut table = Table::new(&[
        "job",
        "kind",
        "endpoints",
        "status",
        "left",
        "done",
        "failed",
        "start_time",
        "end_time",
        "why",
    ]);

    for job in jobs {
        let timestamp = |time: u64| if time == 0 { Cell::none() } else { Cell::timestamp(time) };
        table.push(vec![
            Cell::number(job.id),
            Cell::text(&job.kind),
            Cell::text(job.endpoints.join(",")),
            Cell::text(&job.status),
            Cell::number(job.left),
            Cell::number(job.done),
            Cell::number(job.failed),
            timestamp(job.start_time),
            timestamp(job.end_time),
            Cell::text(describe_job(job)),
        ]);
    }
    table
}
