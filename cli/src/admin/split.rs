//! `stela table split`: starts the job that multiplies the partitions of a table, or previews it.

use std::process::ExitCode;

use anyhow::Result;
use stela_proto::nameserver::SplitTableReply;

use super::jobs::{self, JobArgs};
use super::placement::titled_table;
use super::table::ExplicitTarget;
use super::{Cluster, size, with_prefix};
use crate::print::{Answer, AnswerPart, Cell, Table};

const OLD_CLIENTS_NOTE: &str = "Clients before version 0.5 must open a split table again, and cannot query all of \
    its keys at once: upgrade them (docs/operate/split.md).";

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
    #[command(flatten)]
    job: JobArgs,
}

/// Starts or previews the split. Both fail if the table cannot split.
pub(super) async fn run(args: &Args) -> Result<ExitCode> {
    let cluster = &args.job.cluster;
    let client = cluster.connect().await?;
    let (db, name) = args.target.resolve(&client).await?;
    let admin = client.admin();

    let reply = if args.dry_run {
        admin.plan_split(db, name, args.partitions).await
    } else {
        admin.split_table(db, name, args.partitions).await
    };
    let table = &args.target.table;
    let reply = reply.map_err(with_prefix(&format!("the split of {table} cannot start")))?;
    crate::eprint_status(OLD_CLIENTS_NOTE);

    if args.dry_run {
        return cluster.print_answer(&preview(table, &reply, cluster));
    }
    jobs::report_start(&admin, "split", reply.job, &args.job).await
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
