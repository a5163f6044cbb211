//! The administrative commands, which OpenMLDB does not have.
//!
//! * [`cluster`], [`ops`] and [`standby`] manage servers, replicas and standby clusters.
//! * [`table`], [`defaults`] and [`quota`] manage tables and databases.
//! * [`access`], [`user`] and [`cert`] manage authentication and TLS.
//! * [`backup`] and [`lost`] save and recover rows, and [`doctor`] and [`inspect`] diagnose problems.
//!
//! Invariants: a command that may lose data first shows what would be lost and asks for confirmation, unless `--yes` is
//! given. Results go to standard output. An error is one line on standard error, with a non-zero exit status.

pub(crate) mod access;
pub(crate) mod backup;
mod catalog;
pub(crate) mod cert;
mod check_indexes;
pub(crate) mod cluster;
pub(crate) mod defaults;
mod definition;
pub(crate) mod doctor;
mod dry_run;
mod elect;
mod elect_all;
pub(crate) mod inspect;
mod jobs;
pub(crate) mod lost;
mod members;
mod merge;
mod metadata;
mod ok_to_stop;
pub(crate) mod ops;
mod patience;
mod placement;
pub(crate) mod quota;
mod recover;
mod replace_machine;
mod row_history;
mod size;
mod split;
pub(crate) mod standby;
pub(crate) mod table;
mod time;
mod timeline;
pub(crate) mod user;

use std::num::ParseIntError;
use std::pin::Pin;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use stela_client::{Client, Options};
use stela_doctor::quoting::quoted;
use stela_proto::nameserver::SiteRow;
use stela_terminal::table_name::{QualifiedName, Scope, TableName};
use stela_types::code::Refusal;

use crate::confirm::confirm;
use crate::print::{Answer, Style, write};

/// Parses seconds, and limits them so that computing a deadline cannot overflow.
fn parse_timeout(text: &str) -> Result<u64, ParseIntError> {
    Ok(text.parse::<u64>()?.min(stela_client::MAX_TIMEOUT.as_secs()))
}

/// The common arguments that select the cluster and the output format.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct Cluster {
    /// The cluster's nameservers; one reachable address is enough (default: see stela --help)
    #[arg(
        long,
        alias = "zk_cluster",
        value_name = "HOST:PORT,...",
        required = true,
        value_delimiter = ',',
        global = false
    )]
    nameservers: Vec<String>,
    /// The expected cluster name (default: any)
    #[arg(long, alias = "zk_root_path", value_name = "NAME")]
    cluster: Option<String>,
    /// Request timeout in seconds
    #[arg(long, value_name = "S", default_value_t = 30, value_parser = parse_timeout)]
    timeout: u64,
    /// Output format; json is meant for scripts
    #[arg(long, value_name = "FORMAT", default_value = "text", value_parser = ["text", "json"])]
    output: String,
}

impl Cluster {
    /// Returns the default arguments for these nameservers.
    fn with_nameservers(nameservers: Vec<String>) -> Self {
        Self { nameservers, cluster: None, timeout: 30, output: "text".into() }
    }

    /// Returns `--timeout`, but at least one second.
    fn request_timeout(&self) -> Duration {
        Duration::from_secs(self.timeout.max(1))
    }

    async fn connect(&self) -> Result<Client> {
        let cluster = self.cluster.as_deref().map(|name| name.trim_start_matches('/').to_owned());
        let timeout = self.request_timeout();
        let nameservers = self.nameservers.clone();
        Ok(Client::connect(Options { cluster, timeout, ..Options::new(nameservers) }).await?)
    }

    /// Connects to another cluster of the replication group, with the same credentials.
    async fn connect_to(&self, site: &SiteRow) -> Result<Client> {
        let other = Self { nameservers: site.nameservers.clone(), cluster: None, ..self.clone() };
        other.connect().await.with_context(|| format!("cannot connect to cluster {}", site.alias))
    }

    /// Prints an answer and returns the exit status for it.
    fn print_answer(&self, answer: &Answer) -> Result<ExitCode> {
        let style = Style::untruncated(self.output == "json");
        write(&mut std::io::stdout(), answer, style)?;
        Ok(if answer.failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    }
}

/// Runs a command to completion on a single-threaded runtime.
fn block_on(run: impl Future<Output = Result<ExitCode>>) -> Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start")?;

    // Boxing gives all commands the same type, so that the runtime is instantiated only once.
    let run: Pin<Box<dyn Future<Output = Result<ExitCode>> + '_>> = Box::pin(run);
    runtime.block_on(run)
}

/// Resolves the name of an existing table, for a command without `--db`.
async fn resolve_table<'a>(client: &Client, name: &'a str) -> Result<QualifiedName<'a>> {
    TableName::new(name, Scope::Cluster).resolve(client).await
}

/// Resolves the name of a table that will be created.
async fn resolve_new_table<'a>(client: &Client, name: TableName<'a>) -> Result<QualifiedName<'a>> {
    let databases = if name.needs_lookup() {
        client.databases().await.map_err(with_prefix("cannot list the databases"))?
    } else {
        Vec::new()
    };
    name.select_new(&databases)
}

fn with_prefix(prefix: &str) -> impl FnOnce(Refusal) -> anyhow::Error {
    move |refusal| anyhow!("{prefix}: {}", refusal.text)
}
