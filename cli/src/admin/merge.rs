//! `stela table merge`: merges the runs of every replica of a table, and reports the space that this has freed.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use stela_proto::nameserver::{PartitionRow, ReplicaRow, TableRow};
use stela_proto::tablet::{MergeRunsReply, ReplicaRequest};
use stela_types::wire;

use super::table::ExplicitTarget;
use super::{Cluster, lost, size, with_prefix};
use crate::print::{Answer, AnswerPart, Cell, Table};

const COLUMNS: [&str; 7] =
    ["pid", "endpoint", "runs_before", "runs_after", "size_before", "size_after", "result"];

/// Merges all partitions of a table, or only one. The exit status is an error if any replica was not merged.
pub(super) async fn run(
    target: &ExplicitTarget,
    only_pid: Option<u32>,
    cluster: &Cluster,
) -> Result<ExitCode> {
    let client = cluster.connect().await?;
    let (db, table) = target.resolve(&client).await?;
    let name = target.table.as_str();
    let tid = client.table(db, table).await.map_err(with_prefix(name))?.tid();

    let listing = client.admin().show_table(db, table, false).await.map_err(with_prefix(name))?;
    let is_table = |row: &&TableRow| row.table.as_ref().is_some_and(|table| table.tid == tid);
    let partitions =
        &listing.tables.iter().find(is_table).context("the table was dropped")?.partitions;
    ensure!(
        only_pid.is_none_or(|pid| partitions.iter().any(|partition| partition.pid == pid)),
        "--partition must be less than {}, the number of partitions of {name}",
        partitions.len()
    );

    let mut rows = Table::new(&COLUMNS);
    let mut freed_bytes = 0;
    let mut failures = 0;
    for partition in
        partitions.iter().filter(|partition| only_pid.is_none_or(|pid| pid == partition.pid))
    {
        for replica in leader_first(partition) {
            let request = ReplicaRequest { tid, pid: partition.pid };
            let merged = merge_replica(&replica.endpoint, request, cluster.request_timeout()).await;

            let mut row = vec![Cell::number(partition.pid), Cell::text(&replica.endpoint)];
            row.extend(outcome_cells(&merged));
            rows.push(row);
            match merged {
                Ok(reply) => freed_bytes += reply.bytes_before.saturating_sub(reply.bytes_after),
                Err(_) => failures += 1,
            }
        }
    }

    let freed = size::format(freed_bytes);
    let summary = match failures {
        0 => format!("The merges have freed {freed}."),
        _ => format!("The merges have freed {freed}, and {failures} failed."),
    };
    let parts = vec![AnswerPart::Plain(rows), AnswerPart::Line(summary)];
    cluster.print_answer(&Answer { parts, ..Answer::default() })?;
    Ok(if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Orders the replicas so that the leader has logged which rows have expired before its followers merge.
fn leader_first(partition: &PartitionRow) -> Vec<&ReplicaRow> {
    let mut replicas: Vec<&ReplicaRow> = partition.replicas.iter().collect();
    replicas.sort_by_key(|replica| !(replica.leader && replica.alive));
    replicas
}

async fn merge_replica(
    endpoint: &str,
    request: ReplicaRequest,
    timeout: Duration,
) -> Result<MergeRunsReply, String> {
    let mut tablet = lost::connect(endpoint, timeout).map_err(|error| error.to_string())?;
    let reply = tablet.merge_runs(request).await.map_err(|status| match status.code() {
        tonic::Code::Unimplemented => "the tablet is older than version 0.5: upgrade it".to_owned(),
        tonic::Code::PermissionDenied | tonic::Code::Unauthenticated => status.message().to_owned(),
        _ => format!("the tablet does not answer: {}", status.message()),
    })?;

    let reply = reply.into_inner();
    wire::outcome(reply.status.as_ref()).map_err(|refusal| refusal.text)?;
    Ok(reply)
}

fn outcome_cells(merged: &Result<MergeRunsReply, String>) -> Vec<Cell> {
    match merged {
        Ok(reply) => vec![
            Cell::number(reply.runs_before),
            Cell::number(reply.runs_after),
            size::cell(reply.bytes_before),
            size::cell(reply.bytes_after),
            Cell::text("merged"),
        ],
        Err(reason) => {
            let mut cells: Vec<Cell> = (0..4).map(|_| Cell::none()).collect();
            cells.push(Cell::text(format!("failed: {reason}")));
            cells
        }
    }
}
