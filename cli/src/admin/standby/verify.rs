//! `stela replication verify`: asks each partition's leader on a standby to compare its rows with the primary's.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use stela_client::{Client, TableHandle};
use stela_proto::nameserver::{SiteRow, SiteTableRow};
use stela_proto::tablet::{ReplicaRequest, VerifyStandbyReply};
use stela_types::code::{Code, Refusal};
use stela_types::wire;

use super::fetch_status;
use crate::admin::{Cluster, lost, resolve_table};
use crate::print::{Answer, AnswerPart, Cell, Table};

const COLUMNS: [&str; 9] =
    ["standby", "db", "table", "pid", "offset", "index", "primary_rows", "standby_rows", "result"];

const MAX_ATTEMPTS: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The comparisons so far.
struct Report {
    table: Table,
    partitions: usize,
    /// The number of partitions that differ or could not be compared.
    failures: usize,
}

/// Compares the standby `alias`, or all standbys whose lag this cluster knows.
pub(super) async fn run(
    cluster: &Cluster,
    alias: Option<&str>,
    table: Option<&str>,
) -> Result<ExitCode> {
    let client = cluster.connect().await?;
    let reply = fetch_status(&client.admin()).await?;
    let is_selected = |row: &&SiteRow| alias.is_none_or(|alias| alias == row.alias);
    let standbys: Vec<&SiteRow> = reply.standbys().filter(is_selected).collect();
    ensure!(
        !standbys.is_empty(),
        "there is no such standby to compare: stela replication status lists the standbys"
    );
    ensure!(
        reply.clusters.iter().any(|row| row.is_primary && row.connected),
        "the primary's nameservers are unreachable, so this standby may lack entire tables: see stela replication status"
    );

    let only_table = match table {
        Some(name) => Some(resolve_table(&client, name).await?),
        None => None,
    };

    // An unreachable standby does not prevent the comparison of the others.
    let mut report = Report { table: Table::new(&COLUMNS), partitions: 0, failures: 0 };
    let mut unreachable = Vec::new();
    for standby in standbys {
        let client =
            if standby.is_self { Ok(client.clone()) } else { cluster.connect_to(standby).await };
        let client = match client {
            Ok(client) => client,
            Err(error) => {
                crate::eprint_error(&format!("{error:#}"));
                unreachable.push(standby.alias.as_str());
                continue;
            }
        };
        for table in standby
            .tables
            .iter()
            .filter(|table| only_table.is_none_or(|name| name == (&table.db, &table.name)))
        {
            report.compare_table(&client, &standby.alias, table).await;
        }
    }

    if let Some(name) = table {
        ensure!(
            report.partitions > 0 || !unreachable.is_empty(),
            "{name} is not a replicated table: stela replication status --tables lists them"
        );
    }
    print_report(cluster, report, &unreachable)
}

/// Prints the comparisons and their summary. The exit status is an error unless all partitions are known to be equal.
fn print_report(cluster: &Cluster, report: Report, unreachable: &[&str]) -> Result<ExitCode> {
    let Report { table: rows, partitions, failures } = report;
    let summary = match failures {
        0 if !unreachable.is_empty() => format!(
            "{partitions} partitions are equal, but {} could not be compared.",
            unreachable.join(", ")
        ),
        0 => format!("All {partitions} partitions are equal."),
        _ => format!("{failures} of {partitions} partitions differ or could not be compared."),
    };

    cluster.print_answer(&Answer {
        parts: vec![AnswerPart::Plain(rows), AnswerPart::Line(summary)],
        ..Answer::default()
    })?;
    Ok(if failures == 0 && unreachable.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

impl Report {
    /// Compares the partitions of a table one at a time, which limits the load on both clusters.
    async fn compare_table(&mut self, standby: &Client, alias: &str, row: &SiteTableRow) {
        let names = [alias, &row.db, &row.name];
        if row.diverged {
            return self.add_failure(names, None, &row.problem);
        }

        // Partitions may split meanwhile, so the table is opened again until it has no new ones.
        let mut compared = 0;
        loop {
            let table = match standby.table(&row.db, &row.name).await {
                Ok(table) => table,
                Err(error) => return self.add_failure(names, None, &error.text),
            };
            let count = table.schema().partition_num;
            if count <= compared {
                return;
            }

            for pid in compared..count {
                match compare_with_retries(&table, standby, pid).await {
                    Ok(reply) => self.add_comparison(names, pid, reply),
                    Err(error) => self.add_failure(names, Some(pid), &error.text),
                }
            }
            compared = count;
        }
    }

    /// Records the result for each index of a partition. `names` holds the standby, the database and the table.
    fn add_comparison(&mut self, names: [&str; 3], pid: u32, reply: VerifyStandbyReply) {
        self.partitions += 1;
        self.failures += usize::from(reply.indexes.iter().any(|index| !index.equal));

        for index in reply.indexes {
            let mut cells = names.map(Cell::text).to_vec();
            cells.extend([Cell::number(pid), Cell::number(reply.offset), Cell::text(index.name)]);
            cells.extend([index.primary_rows, index.standby_rows].map(Cell::number));
            cells.push(Cell::text(if index.equal { "equal" } else { "DIFFERENT" }));
            self.table.push(cells);
        }
    }

    /// Records that a partition, or an entire table, could not be compared.
    fn add_failure(&mut self, names: [&str; 3], pid: Option<u32>, reason: &str) {
        self.partitions += 1;
        self.failures += 1;

        let mut cells = names.map(Cell::text).to_vec();
        cells.push(pid.map_or_else(Cell::none, Cell::number));
        cells.extend(std::iter::repeat_n(Cell::none(), 4));
        cells.push(Cell::text(format!("failed: {reason}")));
        self.table.push(cells);
    }
}

/// Compares a partition, and retries while its leader changes on either side.
async fn compare_with_retries(
    table: &TableHandle,
    standby: &Client,
    pid: u32,
) -> Result<VerifyStandbyReply, Refusal> {
    for _ in 1..MAX_ATTEMPTS {
        match compare_partition(table, standby, pid).await {
            Err(error)
                if matches!(
                    error.code,
                    Code::TableIsFollower | Code::NotServing | Code::RpcFailed
                ) =>
            {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            outcome => return outcome,
        }
    }
    compare_partition(table, standby, pid).await
}

async fn compare_partition(
    table: &TableHandle,
    standby: &Client,
    pid: u32,
) -> Result<VerifyStandbyReply, Refusal> {
    let tables = standby.admin().show_table(table.db(), table.name(), false).await?.tables;
    let partitions = tables.iter().flat_map(|row| &row.partitions).filter(|row| row.pid == pid);
    let leader =
        partitions.flat_map(|row| &row.replicas).find(|replica| replica.leader && replica.alive);
    let no_leader = || Refusal::new(Code::NotServing, "the partition has no leader on the standby");
    let endpoint = &leader.ok_or_else(no_leader)?.endpoint;

    let unreachable = |reason: &str| {
        Refusal::new(Code::RpcFailed, format!("{endpoint} does not answer: {reason}"))
    };
    let mut tablet = lost::connect(endpoint, lost::MIN_CONNECT_TIMEOUT)
        .map_err(|error| unreachable(&error.to_string()))?;
    let reply = tablet.verify_standby(ReplicaRequest { tid: table.tid(), pid }).await;
    let reply = reply.map_err(|status| unreachable(status.message()))?.into_inner();
    wire::outcome(reply.status.as_ref()).map(|()| reply)
}
