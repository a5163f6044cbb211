//! `stela table split`: starts the job that multiplies the partitions of a table, or previews it.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use stela_meta::MAX_DROPPED_PARTITIONS;
use stela_proto::nameserver::SplitTableReply;
use stela_types::code::Code;

use super::jobs::{self, JobArgs};
use super::placement::titled_table;
use super::table::ExplicitTarget;
use super::{Cluster, confirm, size, with_prefix};
use crate::print::{Answer, AnswerPart, Cell, Table};

const OLD_CLIENTS_NOTE: &str = "Clients before version 0.5 must open a split table again, and cannot query all of \
    its keys at once: upgrade them (docs/operate/split.md).";

/// A split into more partitions than this is implausible if they would be smaller than [`MIN_PLAUSIBLE_BYTES`].
const MAX_UNQUESTIONED_PARTITIONS: u32 = 256;
const MIN_PLAUSIBLE_BYTES: u64 = 1 << 20;

/// The arguments of `stela table split`.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    target: ExplicitTarget,
    /// The new number of partitions: the current one multiplied by 2, 4, 8 and so on
    #[arg(long, value_name = "N")]
    partitions: u32,
    /// Check that the table can split, show the disk space that this needs, and change nothing
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// Do not ask for confirmation if there would be over 256 partitions of under 1 MiB each, or over 1,000 in all
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    job: JobArgs,
}

/// Starts or previews the split. Both fail if the table cannot split.
pub(super) async fn run(args: &Args) -> Result<ExitCode> {
    let cluster = &args.job.cluster;
    let client = cluster.connect().await?;
    let (db, name) = args.target.resolve(&client).await?;
    let admin = client.admin();
    let table = &args.target.table;
    let context = format!("the split of {table} cannot start");

    if args.dry_run {
        let plan = admin.plan_split(db, name, args.partitions).await;
        let plan = plan.map_err(with_prefix(&context))?;
        crate::eprint_status(OLD_CLIENTS_NOTE);
        if let Some(doubt) = describe_implausible(table, &plan) {
            crate::eprint_status(&format!("{doubt} The split will ask for confirmation."));
        }
        return cluster.print_answer(&preview(table, &plan, cluster));
    }

    // A dry run also fails for a split that has started, which needs no second confirmation.
    if args.partitions > MAX_UNQUESTIONED_PARTITIONS {
        match admin.plan_split(db, name, args.partitions).await {
            Ok(plan) => confirm_if_implausible(table, &plan, args.yes)?,
            Err(refusal) if refusal.code == Code::OpExists => {}
            Err(refusal) => return Err(with_prefix(&context)(refusal)),
        }
    }

    let reply = admin.split_table(db, name, args.partitions).await;
    let reply = reply.map_err(with_prefix(&context))?;
    crate::eprint_status(OLD_CLIENTS_NOTE);
    jobs::report_start(&admin, "split", reply.job, &args.job).await
}

fn confirm_if_implausible(table: &str, plan: &SplitTableReply, yes: bool) -> Result<()> {
    let Some(doubt) = describe_implausible(table, plan) else { return Ok(()) };
    crate::eprint_status(&doubt);
    ensure!(confirm("The table will be split.", yes)?, "nothing was changed");
    Ok(())
}

/// Describes a split whose count is probably a mistake, or has a consequence that the operator may not expect.
fn describe_implausible(table: &str, plan: &SplitTableReply) -> Option<String> {
    let partitions = plan.target_partitions;
    let average_bytes = plan.data_bytes / u64::from(partitions.max(1));

    let mut doubts = Vec::new();
    if partitions > MAX_UNQUESTIONED_PARTITIONS && average_bytes < MIN_PLAUSIBLE_BYTES {
        doubts.push(format!(
            "The {partitions} partitions of {table} would have only {} each, and a split cannot be undone.",
            size::format(average_bytes)
        ));
    }
    if (plan.partitions as usize..partitions as usize).contains(&MAX_DROPPED_PARTITIONS) {
        doubts.push(format!(
            "With over {MAX_DROPPED_PARTITIONS} partitions, {table} would be purged as soon as it is dropped, so undrop could not recover it."
        ));
    }
    (!doubts.is_empty()).then(|| doubts.join(" "))
}

/// Returns the output of a dry run. JSON has two lines: the tablets and the totals.
fn preview(table: &str, plan: &SplitTableReply, cluster: &Cluster) -> Answer {
    let mut tablets = Table::new(&["endpoint", "needed", "available"]);
    for tablet in &plan.tablets {
        tablets.push(vec![
            Cell::text(&tablet.endpoint),
            size::cell(tablet.needed_bytes),
            tablet.available_bytes.map_or_else(Cell::none, size::cell),
        ]);
    }
    let mut parts = titled_table(cluster, "Temporary disk space:".into(), tablets);

    if cluster.output == "json" {
        let mut totals =
            Table::new(&["partitions", "target_partitions", "bytes", "largest_partition_bytes"]);
        totals.push(vec![
            Cell::number(plan.partitions),
            Cell::number(plan.target_partitions),
            Cell::number(plan.data_bytes),
            Cell::number(plan.largest_partition_bytes),
        ]);
        parts.push(AnswerPart::Plain(totals));
    } else {
        let average_bytes = plan.data_bytes / u64::from(plan.target_partitions.max(1));
        parts.push(AnswerPart::Line(format!(
            "\n{table} would split from {} to {} partitions of {} on average; its largest now has {}. \
             Nothing was changed.",
            plan.partitions,
            plan.target_partitions,
            size::format(average_bytes),
            size::format(plan.largest_partition_bytes),
        )));
    }
    Answer { parts, ..Answer::default() }
}
