//! `stela cluster placement`: the failure domains and capacity of the servers, and what each table survives.

use std::process::ExitCode;

use anyhow::Result;
use stela_proto::common::Locality;
use stela_proto::nameserver as pb;
use stela_types::survival::Survival;

use super::{Cluster, block_on, size, with_prefix};
use crate::print::{Answer, AnswerPart, Cell, Table};

/// Shows the nameservers, the tablets, the tables and the running moves. JSON has one line for each of these lists.
pub(super) fn show(cluster: &Cluster) -> Result<ExitCode> {
    block_on(async {
        let client = cluster.connect().await?;
        let reply = client.admin().show_placement().await;
        let reply = reply.map_err(with_prefix("cannot show the placement"))?;

        let quorum = Survival::from(reply.quorum_survives()).describe("nameserver");
        let lists = [
            (format!("Nameservers, whose quorum survives {quorum}:"), nameservers(&reply)),
            ("\nTablets:".into(), tablets(&reply.tablets)),
            ("\nTables:".into(), tables(&reply.tables)),
            ("\nRunning moves:".into(), running_moves(&reply.moves)),
        ];
        let parts =
            lists.into_iter().flat_map(|(title, table)| titled_table(cluster, title, table));
        cluster.print_answer(&Answer { parts: parts.collect(), ..Answer::default() })
    })
}

/// Returns a table with its title. Text omits an empty table, but JSON keeps it, so that its lines can be counted.
pub(super) fn titled_table(cluster: &Cluster, title: String, table: Table) -> Vec<AnswerPart> {
    if table.rows.is_empty() && cluster.output != "json" {
        return Vec::new();
    }
    vec![AnswerPart::Line(title), AnswerPart::Plain(table)]
}

/// Returns the cell that names the largest failure domain that may be lost.
pub(super) fn survival_cell(survival: impl Into<Survival>) -> Cell {
    Cell::text(match survival.into() {
        Survival::Nothing => "nothing",
        Survival::Server => "server",
        Survival::Host => "host",
        Survival::Zone => "zone",
    })
}

fn server_cells(endpoint: &str, locality: Option<&Locality>) -> Vec<Cell> {
    let Locality { zone, host } = locality.cloned().unwrap_or_default();
    vec![Cell::text(endpoint), Cell::text(zone), Cell::text(host)]
}

fn nameservers(reply: &pb::ShowPlacementReply) -> Table {
    let mut table = Table::new(&["endpoint", "zone", "host", "voter", "responsive"])
        .with_details(&["quorum_survives"]);
    for server in &reply.nameservers {
        let mut cells = server_cells(&server.endpoint, server.locality.as_ref());
        cells.extend([
            Cell::yes_no(server.voter),
            Cell::yes_no(server.responsive),
            survival_cell(reply.quorum_survives()),
        ]);
        table.push(cells);
    }
    table
}

fn tablets(tablets: &[pb::TabletPlacement]) -> Table {
    let columns = [
        "endpoint",
        "zone",
        "host",
        "state",
        "replicas",
        "leaders",
        "data",
        "disk_free",
        "memory_used",
        "memory_limit",
    ];

    let mut table = Table::new(&columns);
    for tablet in tablets {
        let states = [
            (true, if tablet.healthy { "online" } else { "offline" }),
            (tablet.leaving, "leaving"),
            (tablet.low_on_space, "low_on_space"),
            (tablet.slow_disk, "slow_disk"),
            (tablet.flapping, "flapping"),
        ];
        let states: Vec<&str> =
            states.iter().filter(|(applies, _)| *applies).map(|(_, name)| *name).collect();

        let mut cells = server_cells(&tablet.endpoint, tablet.locality.as_ref());
        cells.extend([
            Cell::text(states.join(",")),
            Cell::number(tablet.replicas),
            Cell::number(tablet.leaders),
            size::cell(tablet.data_bytes),
        ]);
        cells.extend(match &tablet.resources {
            Some(usage) => [usage.disk_free, usage.memory_used, usage.memory_limit].map(size::cell),
            None => [Cell::none(), Cell::none(), Cell::none()],
        });
        table.push(cells);
    }
    table
}

fn tables(tables: &[pb::TablePlacement]) -> Table {
    let columns = [
        "db",
        "name",
        "survives",
        "writes_survive",
        "achievable",
        "misplaced",
        "insync_zones",
        "leaders_outside_zone",
    ];

    let mut table = Table::new(&columns);
    for row in tables {
        table.push(vec![
            Cell::text(&row.db),
            Cell::text(&row.name),
            survival_cell(row.survives()),
            survival_cell(row.accepts_writes()),
            survival_cell(row.achievable()),
            Cell::number(row.misplaced_partitions),
            Cell::number(row.insync_zones),
            Cell::number(row.leaders_outside_zone),
        ]);
    }
    table
}

fn running_moves(moves: &[pb::Move]) -> Table {
    let mut table = Table::new(&[
        "op_id",
        "db",
        "name",
        "pid",
        "from",
        "to",
        "bytes",
        "start_time",
        "automatic",
    ]);

    for step in moves {
        table.push(vec![
            Cell::number(step.op),
            Cell::text(&step.db),
            Cell::text(&step.name),
            Cell::number(step.pid),
            Cell::text(&step.from),
            Cell::text(&step.to),
            size::cell(step.bytes),
            if step.start_time == 0 { Cell::none() } else { Cell::timestamp(step.start_time) },
            Cell::yes_no(step.automatic),
        ]);
    }
    table
}
