//! `stela lost list|show|export|insert|remove`: manages the log tails and snapshots that replicas saved to lost+found
//! when they joined a leader that lacked their rows.
//!
//! A *tail* is a file of consecutive log entries. A *save* is the set of files that a replica wrote on one occasion.
//! The *divergence* is the last offset that the saved log shares with the table's current log.
//!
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
mod show;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use stela_client::Client;
use stela_client::secure::{self, Channel};
use stela_files::export::Output;
use stela_proto::nameserver::TabletRow;
use stela_proto::tablet::LostRemoveRequest;
use stela_proto::tablet::tablet_client::TabletClient;
use stela_types::wire;
use tonic::Code;
use tonic::transport::Endpoint;

use self::file::SavedFile;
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
    /// Write the rows of one file to a CSV or Parquet file
    #[command(after_help = "\
The formats are those of stela export, and stela import reads them. Rows that later saved entries deleted or replaced \
are omitted.

Example: stela lost export 10.0.0.2:9527 3_1_7_101-120 --to lost.csv --nameservers 10.0.0.1:6527")]
    Export {
        /// The tablet that has the file
        endpoint: String,
        /// The file name, as shown by list
        name: String,
        /// Export the rows that the file has in this index (default: the first index)
        #[arg(long, value_name = "INDEX")]
        index: Option<String>,
        #[command(flatten)]
        output: Output,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Reinsert the rows of one file into their table
    #[command(after_help = "\
A row that is in the table already, with that key, time and value, is skipped, so the command can be repeated. It exits \
with an error if rows need a decision, such as a conflict with a row that may be newer. Deletes in the file are reported \
but not applied to the table. On a standby cluster, the rows are written to its primary. The file stays until \
`stela lost remove` deletes it.

Example: stela lost insert 10.0.0.2:9527 3_1_7_101-120 --nameservers 10.0.0.1:6527")]
    Insert {
        /// The tablet that has the file
        endpoint: String,
        /// The file name, as shown by list
        name: String,
        #[command(flatten)]
        options: insert::Options,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Delete a file whose rows are no longer needed
    #[command(
        after_help = "Example: stela lost remove 10.0.0.2:9527 3_1_7_101-120 --nameservers 10.0.0.1:6527"
    )]
    Remove {
        /// The tablet that has the file
        endpoint: String,
        /// The file name, as shown by list
        name: String,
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
                let file = open_file(&cluster, &endpoint, &name).await?;
                show::run(&cluster, &file, deletes).await
            }
            Command::Export { endpoint, name, index, output, cluster } => {
                let file = open_file(&cluster, &endpoint, &name).await?;
                export::run(&file, index.as_deref(), &output).await
            }
            Command::Insert { endpoint, name, options, cluster } => {
                Box::pin(insert::run(&cluster, &endpoint, &name, &options)).await
            }
            Command::Remove { endpoint, name, yes, cluster } => {
                check_tablet(&cluster.connect().await?, &endpoint).await?;
                if !confirm(&format!("{name} at {endpoint} will be deleted permanently."), yes)? {
                    bail!("nothing was changed");
                }
                remove(&endpoint, &name, cluster.request_timeout()).await?;
                cluster.print_answer(&Answer::done(format!("{name} is deleted")))
            }
        }
    })
}

async fn open_file(cluster: &Cluster, endpoint: &str, name: &str) -> Result<SavedFile> {
    let client = cluster.connect().await?;
    SavedFile::open(&client, endpoint, name, cluster.request_timeout()).await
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
