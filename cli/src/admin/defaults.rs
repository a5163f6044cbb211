//! `stela defaults set|show`: the defaults of a database for its new tables.

use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};

use super::{Cluster, block_on, with_prefix};
use crate::print::{Answer, Cell, Table};

/// The subcommands.
#[derive(clap::Subcommand, Clone, Debug)]
pub(crate) enum Command {
    /// Change the defaults for the tables that are created in a database from now on
    #[command(after_help = "\
The names are ttl_minutes, ttl_rows, partitions, replicas, and the options of stela table set except replace. An empty \
value removes a default. Existing tables do not change.

Examples:
  stela defaults set metrics ttl_minutes=43200 partitions=2 --nameservers 10.0.0.1:6527
  stela defaults set metrics partitions= --nameservers 10.0.0.1:6527")]
    Set {
        /// The database
        db: String,
        /// The defaults to change
        #[arg(required = true, value_name = "NAME=VALUE")]
        assignments: Vec<String>,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// List the defaults of a database
    Show {
        /// The database
        db: String,
        #[command(flatten)]
        cluster: Cluster,
    },
}

/// Runs the subcommand.
///
/// # Errors
/// Returns an error that states the cause and the remedy.
pub(crate) fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Set { db, assignments, cluster } => {
            block_on(change_and_show(&cluster, &db, &assignments))
        }
        Command::Show { db, cluster } => block_on(change_and_show(&cluster, &db, &[])),
    }
}

async fn change_and_show(cluster: &Cluster, db: &str, assignments: &[String]) -> Result<ExitCode> {
    let changes = parse_changes(assignments)?;
    let client = cluster.connect().await?;
    if !changes.is_empty() {
        let failure = format!("cannot set the defaults of database '{db}'");
        client.admin().set_table_defaults(db, &changes).await.map_err(with_prefix(&failure))?;
    }

    let failure = format!("cannot show the defaults of database '{db}'");
    let defaults = client.table_defaults(db).await.map_err(with_prefix(&failure))?;
    let mut table = Table::new(&["name", "value"]);
    for (name, value) in defaults.iter() {
        let value = defaults.number(name).map_or_else(|| Cell::text(value), Cell::number);
        table.push(vec![Cell::text(name), value]);
    }
    cluster.print_answer(&Answer::table(table))
}

fn parse_changes(assignments: &[String]) -> Result<Vec<(&str, &str)>> {
    let mut changes: Vec<(&str, &str)> = Vec::new();
    for assignment in assignments {
        let (name, value) = assignment
            .split_once('=')
            .with_context(|| format!("invalid default '{assignment}': write NAME=VALUE"))?;
        ensure!(
            changes.iter().all(|(other, _)| *other != name),
            "{name} is given twice: give it once"
        );
        changes.push((name, value));
    }
    Ok(changes)
}
