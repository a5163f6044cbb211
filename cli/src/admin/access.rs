//! `stela access`: shows and sets whether authentication and TLS are required.

use std::process::ExitCode;

use anyhow::Result;
use stela_types::code::Code;

use super::{Cluster, block_on, with_prefix};
use crate::print::{Answer, Cell, Table};

/// The subcommands.
#[derive(clap::Subcommand, Clone, Debug)]
pub(crate) enum Command {
    /// Show whether authentication and TLS are required
    Show {
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Require authentication; all servers must authenticate each other, and an admin user must exist
    On {
        /// Also reject connections without TLS
        #[arg(long)]
        tls: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Disable authentication and allow all requests
    Off {
        /// Only stop requiring TLS; leave authentication unchanged
        #[arg(long)]
        tls: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
}

/// New access settings. A setting that is `None` keeps its value.
#[derive(Clone, Copy)]
struct AccessChange {
    login: Option<bool>,
    tls: Option<bool>,
}

/// Runs the subcommand.
///
/// # Errors
/// Returns an error that states the cause and the remedy.
pub(crate) fn run(command: Command) -> Result<ExitCode> {
    let (cluster, change) = match command {
        Command::Show { cluster } => (cluster, None),
        Command::On { tls, cluster } => {
            (cluster, Some(AccessChange { login: Some(true), tls: tls.then_some(true) }))
        }
        Command::Off { tls: true, cluster } => {
            (cluster, Some(AccessChange { login: None, tls: Some(false) }))
        }
        Command::Off { tls: false, cluster } => {
            (cluster, Some(AccessChange { login: Some(false), tls: Some(false) }))
        }
    };

    block_on(async {
        let client = cluster.connect().await?;
        if let Some(AccessChange { login, tls }) = change {
            let outcome = client.admin().set_access(login, tls).await;
            outcome.map_err(with_prefix("cannot change the access settings"))?;
        }

        // The change may have locked out the caller, which does not mean that it has failed.
        let access = match client.admin().show_access().await {
            Err(error) if error.code == Code::NotAllowed && change.is_some() => {
                return cluster
                    .print_answer(&Answer::done(format!("it is changed; now {}", error.text)));
            }
            access => access.map_err(with_prefix("cannot show the access settings"))?,
        };

        let mut table = Table::new(&["login", "tls", "users"]);
        let requirement = |on| Cell::text(if on { "required" } else { "not required" });
        let users = u64::try_from(access.users.len()).unwrap_or(u64::MAX);
        table.push(vec![requirement(access.on), requirement(access.tls), Cell::number(users)]);
        cluster.print_answer(&Answer::table(table))
    })
}
