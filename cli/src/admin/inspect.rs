//! `stela inspect DIR`: lists the contents of a tablet's directory and verifies their checksums.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;

use crate::print::{Answer, AnswerPart, Cell, Style, Table, write};

/// The exit status if corruption was found.
const EXIT_CORRUPT: u8 = 1;
/// The exit status if the directory cannot be read.
const EXIT_UNREADABLE: u8 = 2;

/// The arguments.
#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "\
Every checksum is verified: those of the identity, fences, tables, log, snapshots and the log tails in \
lost+found. Nothing is changed. The tablet must be stopped.

Exit status: 0 if everything is intact, 1 if something is corrupt, 2 if the directory cannot be read.

Example: stela inspect /var/lib/stela/tablet1")]
pub(crate) struct Args {
    /// The tablet's --db-root-path
    dir: PathBuf,
    /// Output format; json is meant for scripts
    #[arg(long, value_name = "FORMAT", default_value = "text", value_parser = ["text", "json"])]
    output: String,
}

/// Runs the command.
///
/// # Errors
/// Fails if standard output cannot be written.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let items = match stela_tablet::directory::inspect::inspect(&args.dir) {
        Ok(items) => items,
        Err(error) => return Ok(crate::fail(&error.to_string(), EXIT_UNREADABLE)),
    };

    let mut output = Table::new(&["kind", "path", "bytes", "state", "detail"]);
    let mut corrupt = 0;
    for item in items {
        let path = item.path.strip_prefix(&args.dir).unwrap_or(&item.path).display().to_string();
        let (state, detail) = match item.damage {
            None => ("ok", item.detail),
            Some(reason) => {
                corrupt += 1;
                ("DAMAGED", reason)
            }
        };
        let detail = if detail.is_empty() { "-".to_owned() } else { detail };
        output.push(vec![
            Cell::text(item.kind),
            Cell::text(path),
            Cell::number(item.bytes),
            Cell::text(state),
            Cell::text(detail),
        ]);
    }

    let answer = Answer { parts: vec![AnswerPart::Plain(output)], ..Answer::default() };
    let style = Style::untruncated(args.output == "json");
    write(&mut std::io::stdout(), &answer, style)?;

    Ok(match corrupt {
        0 => ExitCode::SUCCESS,
        count => {
            crate::eprint_error(&format!(
                "{count} of these are corrupt: when the tablet starts, it rebuilds them from intact replicas on other tablets"
            ));
            ExitCode::from(EXIT_CORRUPT)
        }
    })
}
