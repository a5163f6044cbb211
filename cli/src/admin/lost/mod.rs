//! `stela lost list|show|export|insert|remove`: manages the log tails and snapshots that replicas saved to lost+found
//! when they joined a leader that lacked their rows.
//!
//! A *tail* is a file of consecutive log entries. A *save* is the set of files that a replica wrote on one occasion.
//! The *divergence* is the last offset that the saved log shares with the table's current log.
//!
//! A [`selection`] is a table or a single file.
//! [`file`](mod@file) reads a file as it was saved, and [`saves`] relates it to the table's other files. [`rows`] and
//! [`replay`] work out which of its rows were still stored in the end, for [`export`] and [`insert`].
//!
//! Invariants: only `remove` deletes a file, and no command holds a large file in memory.

mod export;
mod file;
mod insert;
mod list;
mod replay;
mod rows;
mod saves;
mod selection;
mod show;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use stela_client::Client;
use stela_client::secure::{self, Channel};
use stela_files::export::Output;
use stela_proto::nameserver::TabletRow;
use stela_proto::tablet::LostRemoveRequest;
use stela_proto::tablet::tablet_client::TabletClient;
use stela_types::plural::pluralize;
use stela_types::wire;
use tonic::Code;
use tonic::transport::Endpoint;

use self::file::SavedFile;
use self::selection::{SavedTable, Selector};
use super::{Cluster, block_on, confirm, with_prefix};
use crate::print::Answer;

/// The gRPC message size limit, which exceeds the size of any page.
const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// The subcommands.
#[derive(clap::Subcommand, Clone, Debug)]
pub(crate) enum Command {
    /// List the files of every reachable tablet
    #[command(after_help = "Example: stela lost list --nameservers 10.0.0.1:6527")]
    List {
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Show the rows of one file
    #[command(
        after_help = "Example: stela lost show 10.0.0.2:9527 3_1_7_101-120 --nameservers 10.0.0.1:6527"
    )]
    Show {
        /// The tablet that has the file
        endpoint: String,
        /// The file name, as shown by list
        name: String,
        /// Show the file's deletes instead. An empty key stands for all keys
        #[arg(long)]
        deletes: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Write the saved rows of a table, or of one file, to a CSV or Parquet file
    #[command(after_help = "\
The formats are those of stela export, and stela import reads them. Rows that later saved entries deleted or replaced \
are omitted.

Example: stela lost export shop.orders --to lost.csv --nameservers 10.0.0.1:6527")]
    #[command(
        override_usage = "stela lost export [OPTIONS] --to <FILE> <TABLE>\n       stela lost export [OPTIONS] --to <FILE> <ENDPOINT> <NAME>"
    )]
    Export {
        #[command(flatten)]
        selector: Selector,
        /// Export the rows that the files have in this index (default: the first index)
        #[arg(long, value_name = "INDEX")]
        index: Option<String>,
        #[command(flatten)]
        output: Output,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Reinsert the saved rows of a table, or of one file
    #[command(after_help = "\
A row that is in the table already, with that key, time and value, is skipped, so the command can be repeated. It exits \
with an error if rows need a decision, such as a conflict with a row that may be newer. Saved deletes are reported \
but not applied to the table. On a standby cluster, the rows are written to its primary. The files stay until \
`stela lost remove` deletes them.

Example: stela lost insert shop.orders --nameservers 10.0.0.1:6527")]
    #[command(
        override_usage = "stela lost insert [OPTIONS] <TABLE>\n       stela lost insert [OPTIONS] <ENDPOINT> <NAME>"
    )]
    Insert {
        #[command(flatten)]
        selector: Selector,
        #[command(flatten)]
        options: insert::Options,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Delete the files of a table, or one file, whose rows are no longer needed
    #[command(after_help = "Example: stela lost remove shop.orders --nameservers 10.0.0.1:6527")]
    #[command(
        override_usage = "stela lost remove [OPTIONS] <TABLE>\n       stela lost remove [OPTIONS] <ENDPOINT> <NAME>"
    )]
    Remove {
        #[command(flatten)]
        selector: Selector,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
}

/// Runs the subcommand.
///
/// # Errors
/// Returns an error that states the cause and the remedy.
pub(crate) fn run(command: Command) -> Result<ExitCode> {
    block_on(async {
        match command {
            Command::List { cluster } => list::run(&cluster).await,
            Command::Show { endpoint, name, deletes, cluster } => {
                let client = cluster.connect().await?;
                let timeout = cluster.request_timeout();
                let file = SavedFile::open(&client, &endpoint, &name, timeout).await?;
                show::run(&cluster, &file, deletes).await
            }
            Command::Export { selector, index, output, cluster } => {
                let selection = selector.open(&cluster, &cluster.connect().await?).await?;
                Box::pin(export::run(&selection, index.as_deref(), &output)).await
            }
            Command::Insert { selector, options, cluster } => {
                Box::pin(insert::run(&cluster, &selector, &options)).await
            }
            Command::Remove { selector, yes, cluster } => match &selector.name {
                Some(name) => remove_file(&cluster, &selector.endpoint, name, yes).await,
                None => remove_table(&cluster, &selector.endpoint, yes).await,
            },
        }
    })
}

async fn remove_file(cluster: &Cluster, endpoint: &str, name: &str, yes: bool) -> Result<ExitCode> {
    check_tablet(&cluster.connect().await?, endpoint).await?;
    let prompt = format!("{name} at {endpoint} will be deleted permanently.");
    ensure!(confirm(&prompt, yes)?, "nothing was changed");

    remove(endpoint, name, cluster.request_timeout()).await?;
    cluster.print_answer(&Answer::done(format!("{name} is deleted")))
}

async fn remove_table(cluster: &Cluster, table: &str, yes: bool) -> Result<ExitCode> {
    let timeout = cluster.request_timeout();
    let saved = SavedTable::find(&cluster.connect().await?, table, timeout).await?;
    let files = saved.all_files();
    let count = pluralize(files.len() as u64, "saved file", "saved files");
    let prompt = format!("The {count} of {table} will be deleted permanently.");
    ensure!(confirm(&prompt, yes)?, "nothing was changed");

    for (endpoint, name) in files {
        remove(endpoint, name, timeout).await?;
    }
    cluster.print_answer(&Answer::done(format!("deleted {count} of {table}")))
}

/// The connect timeout for callers that retry, and the minimum for the others.
pub(super) const MIN_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a client of a tablet, which connects on its first request. The connect timeout is at least
/// [`MIN_CONNECT_TIMEOUT`].
pub(super) fn connect(endpoint: &str, timeout: Duration) -> Result<TabletClient<Channel>> {
    let address = Endpoint::from_shared(format!("http://{endpoint}"))
        .with_context(|| format!("'{endpoint}' is not host:port"))?;
    let address = address.connect_timeout(timeout.max(MIN_CONNECT_TIMEOUT));
    Ok(TabletClient::new(secure::connect_lazy(&address))
        .max_decoding_message_size(MAX_MESSAGE_BYTES))
}

/// Checks that a tablet belongs to the cluster. In another cluster, the same table ID names another table.
async fn check_tablet(client: &Client, endpoint: &str) -> Result<()> {
    let tablets = client.admin().show_tablet().await.map_err(with_prefix("no tablets"))?;
    let is_known = |tablet: &TabletRow| tablet.endpoint == endpoint;
    ensure!(
        tablets.tablets.iter().any(is_known),
        "the cluster has no tablet {endpoint}; stela lost list shows which have files"
    );
    Ok(())
}

async fn remove(endpoint: &str, name: &str, timeout: Duration) -> Result<()> {
    let request = LostRemoveRequest { name: name.into() };
    let mut tablet = connect(endpoint, timeout)?;
    let reply = tablet.lost_remove(request).await;
    let reply = reply.map_err(|status| match status.code() {
        Code::Unimplemented => {
            anyhow::anyhow!("{endpoint} has an older version: upgrade it first")
        }
        _ => anyhow::anyhow!("{endpoint} does not answer: {}", status.message()),
    })?;
    Ok(wire::outcome(reply.into_inner().status.as_ref())?)
}
