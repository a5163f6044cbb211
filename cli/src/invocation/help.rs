//! The help, generated from the tables of flags and commands.

use super::{COMMANDS, Command, CommandKind};
use crate::flags::{FLAGS, Flag, Kind, Role};
use crate::spelling;
use crate::sql_shell::STATEMENTS;

/// Returns the text of `stela --help`.
pub(crate) fn overview() -> String {
    let line = |command: &Command| match command.start {
        CommandKind::Role(role) => {
            format!("  {:12} {:37} (--role={})\n", command.name, command.about, role.word())
        }
        CommandKind::Clap(..) => format!("  {:12} {}\n", command.name, command.about),
    };
    let commands: String = COMMANDS.iter().map(line).collect();

    format!(
        "\
Stela: a replicated time-series key-value store.

Usage: stela COMMAND [--FLAG=VALUE ...]
       stela --role=ROLE [--FLAG=VALUE ...]

Commands:
{commands}
Flags that every role has:
  --flagfile=PATH   read flags from a file: one per line, # begins a comment
  --help            help; `stela COMMAND --help` shows the flags of a command
  --version         the version

Any flag may also be given as an environment variable: --layout=classic is STELA_LAYOUT=classic.
Without --nameservers or STELA_NAMESERVERS, commands read NAMESERVERS in /etc/stela/cluster.conf,
or else use the demo's address, 127.0.0.1:6527. Servers have no such default.
In the name of a flag, _ may replace -. A table is named TABLE, DB/TABLE or DB.TABLE.
Flags that only OpenMLDB's servers use are accepted and ignored, so that flag files can be shared.

Examples:
  stela demo
  stela nameserver --endpoint=10.0.0.1:6527 --nameservers=10.0.0.1:6527,10.0.0.2:6527,10.0.0.3:6527 \\
      --db-root-path=/var/lib/stela/nameserver --bootstrap
  stela tablet --endpoint=10.0.0.1:9527 --nameservers=10.0.0.1:6527,10.0.0.2:6527,10.0.0.3:6527 \\
      --db-root-path=/var/lib/stela/tablet
  stela --zk-cluster=10.0.0.1:6527 --role=ns_client --interactive=false --cmd=showtablet
"
    )
}

/// Returns the help of a role, such as `stela tablet --help`.
pub(crate) fn role(role: Role) -> String {
    let mut text = format!(
        "{}\n\nUsage: stela {} [--FLAG=VALUE ...]\n\nFlags:\n",
        about(role),
        role.command()
    );

    for flag in FLAGS.iter().filter(|flag| flag.roles.contains(&role) && flag.name != "role") {
        text.push_str(&format!("  {}\n", flag_syntax(flag)));
        for line in wrap(flag.help, 92) {
            text.push_str(&format!("        {line}\n"));
        }
    }

    if role == Role::SqlClient {
        text.push_str("\nStatements:\n");
        for (syntax, description) in STATEMENTS {
            text.push_str(&format!("  {syntax}\n        {description}\n"));
        }
    }

    // The line continuation at the start of the examples swallows the first indentation.
    text.push_str(&format!("\nExamples:\n  {}", examples(role)));
    text
}

/// Formats a flag with the values that it takes and its default.
fn flag_syntax(flag: &Flag) -> String {
    let value = match flag.kind {
        Kind::Truth => "",
        Kind::Number => "=N",
        Kind::Text | Kind::Word(_) => "=X",
    };
    let words = match flag.kind {
        Kind::Word(words) => format!(" ({})", words.join("|")),
        _ => String::new(),
    };
    let default = match (flag.kind, flag.default) {
        (_, "") | (Kind::Truth, "false") => String::new(),
        (_, default) => format!(" [{default}]"),
    };

    format!("--{}{value}{words}{default}", spelling::displayed(flag.name))
}

fn about(role: Role) -> &'static str {
    match role {
        Role::Nameserver => {
            "Run a nameserver, a member of the Raft group that holds the metadata and directs failover."
        }
        Role::Tablet => "Run a tablet, which stores, serves and replicates partitions.",
        Role::NsClient => {
            "Run OpenMLDB's commands for tables, rows and replicas. `help` lists them.\nWithout --cmd, commands are read from a prompt, or line by line from a pipe."
        }
        Role::Client => {
            "Run OpenMLDB's commands for the replicas of one tablet. `help` lists them.\nWithout --cmd, commands are read from a prompt, or line by line from a pipe."
        }
        Role::SqlClient => {
            "Run SQL statements that define tables, write rows and query them. Queries need stela-sql.\nWithout --cmd, statements are read from a prompt or from a pipe."
        }
    }
}

fn examples(role: Role) -> &'static str {
    match role {
        Role::Nameserver => "\
  stela nameserver --endpoint=127.0.0.1:6527 --nameservers=127.0.0.1:6527 --db-root-path=ns --bootstrap
  stela nameserver --flagfile=conf/nameserver.flags
",
        Role::Tablet => "\
  stela tablet --endpoint=127.0.0.1:9527 --nameservers=127.0.0.1:6527 --db-root-path=tablet
  stela tablet --flagfile=conf/tablet.flags
",
        Role::NsClient => "\
  stela ns-client --nameservers=127.0.0.1:6527
  stela ns-client --nameservers=127.0.0.1:6527 --cmd='showtable' --db=db1 --interactive=false
  echo showtablet | stela ns-client --nameservers=127.0.0.1:6527 --output=json
",
        Role::Client => "\
  stela client --endpoint=127.0.0.1:9527
  stela client --endpoint=127.0.0.1:9527 --interactive=false --cmd='gettablestatus 1 0'
",
        Role::SqlClient => "\
  stela sql --nameservers=127.0.0.1:6527 --interactive=false --cmd=\"show table status like 'db%';\"
  stela sql --nameservers=127.0.0.1:6527 < tables.sql
",
    }
}

/// Breaks a text at spaces into lines of at most `width` bytes. A longer word gets a line of its own.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines = Vec::new();
    let mut line = String::new();
    for word in text.split(' ') {
        let is_full = !line.is_empty() && line.len() + 1 + word.len() > width;
        if is_full {
            lines.push(std::mem::take(&mut line));
        }

        if !line.is_empty() {
            line.push(' ');
        }
        line.push_str(word);
    }

    lines.push(line);
    lines
}
