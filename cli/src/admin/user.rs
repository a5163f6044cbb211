//! `stela user`: the users of a cluster.
//!
//! Invariant: a new password is never passed as an argument. It is typed twice at the terminal, or read from the first
//! line of standard input.

use std::collections::HashMap;
use std::io::{BufRead as _, IsTerminal as _, Write as _};
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail, ensure};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use stela_common::guard::{ALL, new_token};
use stela_proto::nameserver::{ChangeUserRequest, UserRow};
use stela_types::code::Code;

use super::time::time_cell;
use super::{Cluster, block_on, with_prefix};
use crate::print::{Answer, Cell, Table};

const ROLES_HELP: &str = "\
reader     reads rows
writer     also writes and deletes rows
operator   also creates, alters and drops tables; if granted for all databases, operates the cluster
admin      also manages users; can only be granted for all databases

Example: stela user add ann --role db1=writer --role db2=reader --nameservers 10.0.0.1:6527";

/// The subcommands.
#[derive(clap::Subcommand, Clone, Debug)]
pub(crate) enum Command {
    /// Show all users
    List {
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Add a user; prompts for the password
    #[command(after_help = ROLES_HELP)]
    Add {
        /// The name
        name: String,
        /// A role for all databases, or for one
        #[arg(long, value_name = "ROLE|DATABASE=ROLE")]
        role: Vec<String>,
        /// The user logs in with tokens or certificates only
        #[arg(long)]
        no_password: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Change roles or the password
    #[command(after_help = ROLES_HELP)]
    Set {
        /// The name
        name: String,
        /// A role for all databases, or for one; DATABASE= removes a role
        #[arg(long, value_name = "ROLE|DATABASE=ROLE")]
        role: Vec<String>,
        /// Ask for a new password
        #[arg(long)]
        new_password: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Remove a user; access is revoked within 2 s
    Remove {
        /// The name
        name: String,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Create a token for an application and print it; it cannot be shown again
    Token {
        /// The name of the user
        name: String,
        /// The name of the token; an existing token with this name is revoked
        token: String,
        /// Validity in days (default: never expires)
        #[arg(long)]
        days: Option<u32>,
        /// Revoke the token instead of creating it
        #[arg(long, alias = "end", conflicts_with = "days")]
        revoke: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
}

/// Runs the subcommand.
///
/// # Errors
/// Returns an error that states the cause and the remedy.
pub(crate) fn run(command: Command) -> Result<ExitCode> {
    let (cluster, request) = match command {
        Command::List { cluster } => return list(&cluster),
        Command::Add { name, role, no_password, cluster } => {
            let password = if no_password { None } else { Some(new_password(&name)?) };
            let roles = roles(&role)?;
            (
                cluster,
                ChangeUserRequest { name, create: true, password, roles, ..Default::default() },
            )
        }
        Command::Set { name, role, new_password: new, cluster } => {
            ensure!(new || !role.is_empty(), "nothing would change: give --role or --new-password");
            let password = if new { Some(new_password(&name)?) } else { None };
            (
                cluster,
                ChangeUserRequest { name, password, roles: roles(&role)?, ..Default::default() },
            )
        }
        Command::Remove { name, cluster } => {
            (cluster, ChangeUserRequest { name, remove: true, ..Default::default() })
        }
        Command::Token { name, token, days, revoke, cluster } => {
            let (new_token, end_token) =
                if revoke { (String::new(), token) } else { (token, String::new()) };
            let ends_after_s = u64::from(days.unwrap_or(0)) * 86_400;
            let request = ChangeUserRequest {
                name,
                new_token,
                end_token,
                ends_after_s,
                ..Default::default()
            };
            (cluster, request)
        }
    };

    change_user(&cluster, &request)
}

/// Applies a change to a user, and prints the new token if there is one.
fn change_user(cluster: &Cluster, request: &ChangeUserRequest) -> Result<ExitCode> {
    block_on(async {
        let client = cluster.connect().await?;
        let token = new_token();
        let reply = match client.admin().change_user_with_token(request.clone(), &token).await {
            Ok(reply) => reply,
            // The token may have replaced the caller's only credential, so it must not be withheld.
            Err(refusal) if refusal.code == Code::SetFailed && !request.new_token.is_empty() => {
                crate::eprint_error(&format!(
                    "user {} may have changed: {}. Keep both tokens, and try them once the nameservers have a quorum",
                    request.name, refusal.text
                ));
                return cluster.print_answer(&Answer::failed(token));
            }
            Err(refusal) => {
                let result = match refusal.code {
                    Code::UnknownOutcome if !request.new_token.is_empty() => {
                        "has no usable token of that name, and needs another credential or an admin"
                    }
                    Code::SetFailed | Code::UnknownOutcome => "may have changed",
                    _ => "does not change",
                };
                bail!("user {} {result}: {}", request.name, refusal.text);
            }
        };

        let done = if !reply.token.is_empty() {
            reply.token
        } else {
            let action = if request.create {
                "added"
            } else if request.remove {
                "removed"
            } else {
                "changed"
            };
            format!("user {} is {action}", request.name)
        };
        cluster.print_answer(&Answer::done(done))
    })
}

/// Parses `ROLE` and `DATABASE=ROLE` arguments into roles by database.
fn roles(arguments: &[String]) -> Result<HashMap<String, String>> {
    let mut roles = HashMap::new();
    for role in arguments {
        let (db, role) = role.rsplit_once('=').unwrap_or((ALL, role));
        if roles.insert(db.to_owned(), role.to_owned()).is_some() {
            bail!("database {db} has two roles: give one of them");
        }
    }
    Ok(roles)
}

fn list(cluster: &Cluster) -> Result<ExitCode> {
    block_on(async {
        let client = cluster.connect().await?;
        let output =
            client.admin().show_access().await.map_err(with_prefix("cannot list the users"))?;

        let mut table = Table::new(&["user", "roles", "password", "tokens"]);
        for UserRow { name, roles, password, tokens } in output.users {
            let mut roles: Vec<String> =
                roles.into_iter().map(|(db, role)| format!("{db}={role}")).collect();
            roles.sort();
            let token = |token: stela_proto::nameserver::TokenRow| match token.until {
                0 => token.name,
                until => format!("{} until {}", token.name, time_cell(until).text),
            };
            let tokens: Vec<String> = tokens.into_iter().map(token).collect();
            let text = |items: Vec<String>| Cell::text(items.join(", "));
            table.push(vec![Cell::text(name), text(roles), Cell::yes_no(password), text(tokens)]);
        }
        cluster.print_answer(&Answer::table(table))
    })
}

/// A shorter password causes a warning.
const RECOMMENDED_PASSWORD_CHARS: usize = 12;

/// Reads a new password.
fn new_password(name: &str) -> Result<String> {
    let password = ask_password(name)?;
    if password.chars().count() < RECOMMENDED_PASSWORD_CHARS {
        crate::eprint_status(&format!(
            "the password of {name} has fewer than {RECOMMENDED_PASSWORD_CHARS} characters: it may be easy to guess"
        ));
    }
    Ok(password)
}

fn ask_password(name: &str) -> Result<String> {
    if !std::io::stdin().is_terminal() {
        let password = line().context("the new password is the first line of standard input")?;
        ensure!(
            !password.is_empty(),
            "the new password is missing: it is the first line of standard input"
        );
        return Ok(password);
    }

    let first = read_hidden(&format!("New password of {name}: "))?;
    ensure!(
        !first.is_empty(),
        "a password cannot be empty; --no-password makes a user without one"
    );
    ensure!(first == read_hidden("The same again: ")?, "the two passwords differ: try again");
    Ok(first)
}

fn line() -> Result<String> {
    let mut line = String::new();
    std::io::stdin().lock().read_line(&mut line)?;
    // A password file is read without its byte-order mark at login too.
    Ok(line.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']).to_owned())
}

/// Prompts for a line with terminal echo disabled.
fn read_hidden(prompt: &str) -> Result<String> {
    let mut out = std::io::stderr();
    write!(out, "{prompt}").and_then(|()| out.flush())?;

    let terminal = std::io::stdin();
    let original_modes = tcgetattr(&terminal)?;
    let mut silent = original_modes.clone();
    silent.local_modes.remove(LocalModes::ECHO);
    tcsetattr(&terminal, OptionalActions::Flush, &silent)?;

    // The echo is restored even if reading fails.
    let input = line();
    tcsetattr(&terminal, OptionalActions::Now, &original_modes)?;
    writeln!(out)?;
    input
}
