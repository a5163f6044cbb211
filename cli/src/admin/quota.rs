//! `stela quota set|show`: the limits of a database's size and write rate.

use std::process::ExitCode;

use anyhow::Result;
use stela_client::Admin;
use stela_doctor::names::describe_database;
use stela_proto::nameserver::QuotaRow;

use super::{Cluster, block_on, size, with_prefix};
use crate::print::{Answer, Cell, Table};

/// The word for the absence of a limit, which is 0 in messages.
const UNLIMITED: &str = "unlimited";
const COLUMNS: [&str; 4] = ["db", "stored_bytes", "max_bytes", "write_rate"];

/// The subcommands.
#[derive(clap::Subcommand, Clone, Debug)]
pub(crate) enum Command {
    /// Limit the size or the write rate of a database
    #[command(group = clap::ArgGroup::new("limits").required(true).multiple(true), after_help = "\
A size is a number of bytes with an optional unit, such as 500MB or 10GiB. The value 0 or unlimited removes a limit, and \
a limit that is not given keeps its value. Reads and deletions are never limited.

Examples:
  stela quota set shop --max-bytes 10GiB --write-rate 5MiB --nameservers 10.0.0.1:6527
  stela quota set --default-database --max-bytes unlimited --nameservers 10.0.0.1:6527")]
    Set {
        /// The database
        #[arg(required_unless_present = "default_database")]
        db: Option<String>,
        /// Limit the tables that belong to no database
        #[arg(long, conflicts_with = "db")]
        default_database: bool,
        /// The size of all rows at which puts are rejected, not counting replicas
        #[arg(long, value_name = "SIZE", group = "limits", value_parser = parse_limit)]
        max_bytes: Option<u64>,
        /// The bytes per second that all clients together may write
        #[arg(long, value_name = "SIZE", group = "limits", value_parser = parse_rate)]
        write_rate: Option<u64>,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// List the databases that have a quota, with their current size
    Show {
        #[command(flatten)]
        cluster: Cluster,
    },
}

fn parse_limit(text: &str) -> Result<u64> {
    if text.eq_ignore_ascii_case(UNLIMITED) { Ok(0) } else { size::parse(text) }
}

fn parse_rate(text: &str) -> Result<u64> {
    parse_limit(text.strip_suffix("/s").unwrap_or(text))
}

/// Runs the subcommand.
///
/// # Errors
/// Returns an error that states the cause and the remedy.
pub(crate) fn run(command: Command) -> Result<ExitCode> {
    block_on(async {
        let mut table = Table::new(&COLUMNS);
        let cluster = match command {
            Command::Set { db, default_database: _, max_bytes, write_rate, cluster } => {
                let db = db.unwrap_or_default();
                let client = cluster.connect().await?;
                let admin = client.admin();
                let failure = format!("cannot set the quota of {}", describe_database(&db));
                admin.set_quota(&db, max_bytes, write_rate).await.map_err(with_prefix(&failure))?;

                table.push(match fetch(&admin).await?.iter().find(|row| row.db == db) {
                    Some(row) => cells(row),
                    // The nameserver reports the size of a database only while it has a quota.
                    None => vec![db_cell(&db), Cell::none(), limit_cell(0, ""), limit_cell(0, "")],
                });
                cluster
            }
            Command::Show { cluster } => {
                let client = cluster.connect().await?;
                table.rows.extend(fetch(&client.admin()).await?.iter().map(cells));
                cluster
            }
        };

        cluster.print_answer(&Answer::table(table))
    })
}

async fn fetch(admin: &Admin) -> Result<Vec<QuotaRow>> {
    Ok(admin.show_quotas().await.map_err(with_prefix("cannot show the quotas"))?.quotas)
}

fn cells(row: &QuotaRow) -> Vec<Cell> {
    let quota = row.quota.unwrap_or_default();
    vec![
        db_cell(&row.db),
        size::cell(row.stored_bytes),
        limit_cell(quota.max_bytes, ""),
        limit_cell(quota.write_bytes_per_second, "/s"),
    ]
}

fn db_cell(db: &str) -> Cell {
    Cell { text: if db.is_empty() { "(default)" } else { db }.into(), json: db.into() }
}

/// Returns the cell of a limit, which is `null` in JSON if there is none.
fn limit_cell(limit: u64, suffix: &str) -> Cell {
    match limit {
        0 => Cell { text: UNLIMITED.into(), ..Cell::none() },
        _ => Cell { text: size::format(limit) + suffix, ..Cell::number(limit) },
    }
}
