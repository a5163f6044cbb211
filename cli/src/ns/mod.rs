//! `ns_client`: the operators' commands for a cluster.
//!
//! Each family of commands has its own file. A command takes the session and its arguments and returns an answer. Its
//! output and failure conditions match OpenMLDB's `ns_client`, because scripts and runbooks depend on them.

mod alter;
mod commands;
mod conf;
mod create;
mod data;
mod database;
#[cfg(any(test, feature = "fuzz"))]
pub(crate) mod fuzz;
mod manual;
mod names;
mod partition;
mod qualified;
mod servers;
mod standby;
mod table;
#[cfg(test)]
mod tests;
mod view;

use std::collections::HashMap;
use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use stela_client::{Client, ConnectError, Options as Cluster, TableHandle};
use tokio::runtime::Runtime;

use self::data::PreviewLimits;
pub(crate) use self::data::delete::warn_of_remaining_rows;
use crate::default_cluster::{self, NoCluster};
use crate::flags::Flags;
use crate::print::{Answer, Layout};
use crate::shell::{self, CompletionSource, Confirm, Options, Shell, Words};
use crate::{VERSION, eprint_error, fail, print_stdout};

/// The timeout for a quick check of which nameserver is the leader.
const LEADER_CHECK_TIMEOUT: Duration = Duration::from_millis(300);

/// The delay after which a command reports that it is waiting for a nameserver.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(1);
/// OpenMLDB's message for a shell without a cluster.
const NO_ENDPOINT: &str = "Start failed! not set endpoint or zk_cluster";
/// The hint for a table that is not found because no database is selected.
const NO_DATABASE_HINT: &str =
    "no database is selected: use NAME selects one, and showdb lists them";

/// The state that the commands share.
struct Session {
    client: Client,
    /// The endpoint in the prompt: the leading nameserver, or the endpoint that was given.
    leader: String,
    /// Whether the nameservers were given as a list.
    discovers_leader: bool,
    /// The selected database, or an empty string. Completion reads it as well.
    db: Arc<Mutex<String>>,
    /// The database that `--db` names, or an empty string.
    db_flag: String,
    layout: Layout,
    /// Whether answers are JSON.
    json: bool,
    /// Whether commands come from a pipe or a file. In that case an error goes unnoticed, and later commands still run.
    is_scripted: bool,
    preview: PreviewLimits,
    /// The tables whose rows were read or written, by database and name.
    tables: Mutex<HashMap<(String, String), Arc<TableHandle>>>,
}

impl Session {
    fn db(&self) -> String {
        self.db.lock().clone()
    }
}

/// A connection to a cluster.
pub(crate) struct ClusterConnection {
    /// The runtime for all commands.
    pub(crate) runtime: Runtime,
    /// The connected client.
    pub(crate) client: Client,
    /// The addresses that the client was given.
    pub(crate) nameservers: Vec<String>,
    /// The leading nameserver, or the endpoint that was given.
    leader: String,
    discovers_leader: bool,
}

/// Connects to the cluster that the flags name. `usage` is the exit status for invalid flags.
///
/// # Errors
/// Returns the exit status, after printing the cause.
pub(crate) fn connect_cluster(
    flags: &Flags,
    options: &Options,
    usage: u8,
) -> Result<ClusterConnection, ExitCode> {
    let cluster = match flags.cluster() {
        Ok(cluster) => cluster.map(Into::into),
        Err(error) => return Err(fail(&error.to_string(), usage)),
    };
    if options.command.is_none() && !options.interactive && std::io::stdin().is_terminal() {
        return Err(fail(
            "--interactive=false without a command; give one as --cmd='...', or pipe commands in",
            usage,
        ));
    }

    if options.command.is_none() && !options.style.json {
        print_stdout(&format!("Welcome to openmldb with version {VERSION}-stela\n"));
    }
    if !flags.is_given("database") && std::env::var_os("STELA_DB").is_some_and(|db| !db.is_empty())
    {
        crate::environment::warn_of_ignored_database("STELA_DB");
    }

    // With a list of nameservers, the shell looks for their leader. A single `--endpoint` is taken as it is.
    let list = nameserver_list(flags, options, usage)?;
    let discovers_leader = list.is_some();
    let nameservers = list.unwrap_or_else(|| flags.list("endpoint"));
    if nameservers.is_empty() {
        return Err(shell::start_failed(options, NO_ENDPOINT, None));
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|e| fail(&format!("cannot start: {e}; see ulimit -n"), 1))?;

    let leader_timeout = Duration::from_millis(flags.number("zk_session_timeout"));
    let timeout = Duration::from_millis(flags.number("request_timeout_ms"));
    let connection = connect_to_leader(
        Cluster { cluster, timeout, ..Cluster::new(nameservers.clone()) },
        discovers_leader,
        leader_timeout,
    );
    let connection = runtime.block_on(Box::pin(connection));
    let failed =
        |error: StartFailure| shell::start_failed(options, error.summary, Some(&error.cause));
    let (client, leader) = connection.map_err(failed)?;
    Ok(ClusterConnection { runtime, client, nameservers, leader, discovers_leader })
}

/// Returns the nameservers from the flags, or those of the default cluster if there is no `--endpoint` either.
fn nameserver_list(
    flags: &Flags,
    options: &Options,
    usage: u8,
) -> Result<Option<Vec<String>>, ExitCode> {
    let lists = [flags.list("zk_cluster"), flags.list("nameservers")];
    let list = lists.into_iter().find(|list| !list.is_empty());
    if list.is_some() || !flags.list("endpoint").is_empty() {
        return Ok(list);
    }

    // An empty address usually comes from a script's unset variable, and must not select the demo.
    let is_given =
        ["zk_cluster", "nameservers", "endpoint"].iter().any(|name| flags.is_given(name));
    let fallback = if is_given {
        crate::package_config::nameservers()
    } else {
        default_cluster::nameservers()
    };

    match fallback {
        Ok(list) => Ok(list.map(|text| text.split(',').map(Into::into).collect())),
        Err(error) if error.is::<NoCluster>() => {
            Err(shell::start_failed(options, NO_ENDPOINT, Some(&error.to_string())))
        }
        Err(error) => Err(fail(&format!("{error:#}"), usage)),
    }
}

/// Runs the client. `usage` is the exit status for invalid flags.
pub(crate) fn main(flags: &Flags, usage: u8) -> ExitCode {
    let options = Options::new(flags);
    let ClusterConnection { runtime, client, leader, discovers_leader, .. } =
        match connect_cluster(flags, &options, usage) {
            Ok(connection) => connection,
            Err(status) => return status,
        };
    if discovers_leader && !options.style.json {
        print_stdout(&format!("ns leader: {leader}\n"));
    }

    let rows = |flag| u32::try_from(flags.number(flag)).unwrap_or(u32::MAX);
    let preview = PreviewLimits {
        default: rows("preview_default_limit"),
        max_rows: rows("preview_limit_max_num"),
    };
    let mut session = Session {
        client,
        leader,
        discovers_leader,
        db: Arc::default(),
        db_flag: flags.text("database").to_owned(),
        layout: options.layout,
        json: options.style.json,
        is_scripted: !std::io::stdin().is_terminal(),
        preview,
        tables: Mutex::default(),
    };

    let database = flags.text("database");
    let at_a_prompt = options.command.is_none() && std::io::stdin().is_terminal();
    if !at_a_prompt && !database.is_empty() {
        runtime.block_on(database::select(&session, database));
    }
    shell::run(&mut session, &options, &runtime)
}

/// The reason why the shell cannot reach its cluster.
struct StartFailure {
    /// OpenMLDB's message, which goes to standard output.
    summary: &'static str,
    /// The details, which go to standard error.
    cause: String,
}

/// Connects and finds the leading nameserver.
async fn connect_to_leader(
    cluster: Cluster,
    discovers_leader: bool,
    leader_timeout: Duration,
) -> Result<(Client, String), StartFailure> {
    let first = cluster.nameservers.first().cloned().unwrap_or_default();
    let client = Client::connect(cluster).await.map_err(|e| {
        let summary = match &e {
            ConnectError::NoAnswer { .. } if discovers_leader => "zk client init failed",
            ConnectError::NoAnswer { .. } => "client init failed",
            ConnectError::WrongCluster { .. } => "get children failed",
        };
        StartFailure { summary, cause: e.to_string() }
    })?;
    if !discovers_leader {
        return Ok((client, first));
    }

    let cause =
        match tokio::time::timeout(client.extend_timeout(leader_timeout), client.leader()).await {
            Ok(Ok(leader)) => return Ok((client, leader)),
            Ok(Err(refusal)) => refusal.text,
            Err(_) => format!(
                "no nameserver leads within {} ms: a majority of them must be up",
                leader_timeout.as_millis()
            ),
        };
    Err(StartFailure { summary: "get leader failed", cause })
}

impl Shell for Session {
    fn prompt(&self) -> String {
        format!("{} {}> ", self.leader, self.db.lock())
    }

    async fn command(&mut self, words: &Words<'_>, prompt: &mut dyn Confirm) -> Answer {
        let client = self.client.clone();
        let command = qualified::run(self, words, prompt);

        // This future never completes. It only explains why a command is still waiting.
        let notice = async {
            tokio::time::sleep(WAIT_NOTICE_DELAY).await;
            // The command may simply be slow, so check whether there is a leader.
            let check_timeout = client.extend_timeout(LEADER_CHECK_TIMEOUT);
            match tokio::time::timeout(check_timeout, client.admin().cluster()).await {
                Ok(Ok(reply)) if !reply.leader.is_empty() => {}
                Ok(Ok(_)) => {
                    eprint_error("no nameserver leads: the command waits until a majority is up")
                }
                _ => eprint_error("no nameserver answers: the command waits for one"),
            }
            std::future::pending().await
        };

        tokio::select! {
            answer = command => answer,
            () = notice => Answer::default(),
        }
    }

    async fn notice_after_command(&mut self) -> Option<String> {
        if !self.discovers_leader {
            return None;
        }

        let admin = self.client.admin();
        let check_timeout = self.client.extend_timeout(LEADER_CHECK_TIMEOUT);
        let reply = tokio::time::timeout(check_timeout, admin.cluster()).await.ok()?.ok()?;
        if reply.leader.is_empty() || reply.leader == self.leader {
            return None;
        }

        self.leader = reply.leader;
        Some(format!("ns leader: {}", self.leader))
    }

    fn completions(&self) -> Box<dyn CompletionSource> {
        Box::new(names::ClusterNames { client: self.client.clone(), db: self.db.clone() })
    }
}
