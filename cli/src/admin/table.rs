//! `stela table`: its subcommands.

use std::process::ExitCode;

use anyhow::Result;
use stela_client::Client;
use stela_terminal::table_name::{QualifiedName, Scope, TableName};

use super::{Cluster, block_on, catalog, check_indexes, definition, merge, split};
use crate::environment::EXPLICIT_DB;
use crate::options;

/// The arguments that name an existing table, whatever `STELA_DB` says.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct ExplicitTarget {
    /// The table, as TABLE, DB/TABLE or DB.TABLE
    pub(super) table: String,
    /// The table's database
    #[arg(id = EXPLICIT_DB, long = "db", value_name = "NAME")]
    db: Option<String>,
}

impl ExplicitTarget {
    pub(super) async fn resolve(&self, client: &Client) -> Result<QualifiedName<'_>> {
        let scope = self.db.as_deref().map_or(Scope::Cluster, Scope::Required);
        TableName::new(&self.table, scope).resolve(client).await
    }
}

/// The subcommands.
#[derive(clap::Subcommand, Clone, Debug)]
pub(crate) enum Command {
    /// List the tables of all databases
    List {
        /// Only this database
        #[arg(long, value_name = "NAME")]
        db: Option<String>,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Create a table
    #[command(after_help = "\
Settings that are not given come from the database's defaults (stela defaults). Each index is named after its key \
columns, joined by _. For NOT NULL, time units or a TTL per index, use CREATE TABLE in stela sql.

Example:
  stela table create readings sensor:string at:timestamp celsius:double --key sensor --time at")]
    Create(catalog::CreateArgs),
    /// Drop a table with all of its rows
    #[command(
        after_help = "The command undrop of stela ns-client restores the table for as long as --drop-keep allows."
    )]
    Drop(catalog::DropArgs),
    /// Change the options, the replica count or the TTL of a table
    #[command(after_help = options::help())]
    Set(definition::SetArgs),
    /// Show a table's options, partitions, replicas, columns, indexes and TTLs
    Show {
        #[command(flatten)]
        target: ExplicitTarget,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Merge a table's runs now, and show the disk space that this has freed
    #[command(after_help = "\
Tablets free the space of deleted, replaced and expired rows automatically, once that is worth the writing. This command \
rewrites the whole table, one replica at a time, while it keeps serving requests.")]
    Merge {
        #[command(flatten)]
        target: ExplicitTarget,
        /// Merge only this partition
        #[arg(long, value_name = "PID")]
        partition: Option<u32>,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Multiply the partitions of a table while it serves requests
    #[command(after_help = "\
The partitions split one after another and stay on their tablets, until balancing or stela ops scaleout moves them. \
A split cannot be undone, but stela ops cancel stops it at the end of its current doubling. Upgrade the table's \
clients to version 0.5 first.

Example: stela table split shop.orders --partitions 32 --wait --nameservers 10.0.0.1:6527")]
    Split(split::Args),
    /// Find the rows that are missing from some of a table's indexes, and repair them
    #[command(after_help = "\
The indexes of a row are in different partitions, so a failover or an unclean election can leave it in only some of them. \
The command reads all rows while writes continue, and exits with status 1 if any remain missing or undecided.

Example: stela table check-indexes shop.orders --repair --nameservers 10.0.0.1:6527")]
    CheckIndexes(check_indexes::Args),
}

/// Runs the subcommand.
///
/// # Errors
/// Returns an error that states the cause and the remedy.
pub(crate) fn run(command: Command) -> Result<ExitCode> {
    block_on(async {
        match command {
            Command::List { db, cluster } => catalog::list_tables(db.as_deref(), &cluster).await,
            Command::Create(args) => catalog::create_table(&args).await,
            Command::Drop(args) => catalog::drop_table(&args).await,
            Command::Set(args) => definition::set(&args).await,
            Command::Merge { target, partition, cluster } => {
                merge::run(&target, partition, &cluster).await
            }
            Command::Split(args) => split::run(&args).await,
            Command::CheckIndexes(args) => check_indexes::run(&args).await,
            Command::Show { target, cluster } => definition::show(&target, &cluster).await,
        }
    })
}
