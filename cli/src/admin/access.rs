//! `stela access`: shows and sets whether authentication and TLS are required.

use std::process::ExitCode;

use anyhow::Result;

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
        // The settings are read first, because the change may lock out the caller.
        let admin = cluster.connect().await?.admin();
        let action = if change.is_some() { "change" } else { "show" };
        let failure = format!("cannot {action} the access settings");
        let mut access = admin.show_access().await.map_err(with_prefix(&failure))?;

        if let Some(AccessChange { login, tls }) = change {
            admin.set_access(login, tls).await.map_err(with_prefix(&failure))?;
            access.on = login.unwrap_or(access.on);
            access.tls = tls.unwrap_or(access.tls);
        }

        let mut table = Table::new(&["login", "tls", "users"]);
        let requirement = |on| Cell::text(if on { "required" } else { "not required" });
        let users = u64::try_from(access.users.len()).unwrap_or(u64::MAX);
        table.push(vec![requirement(access.on), requirement(access.tls), Cell::number(users)]);
        cluster.print_answer(&Answer::table(table))
    })
}
