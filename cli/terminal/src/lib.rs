//! What all commands of the `stela` binary share: formatted output, credentials, the arguments that name a cluster, and
//! signals.

pub mod credentials;
pub mod of_table;
pub mod print;
pub mod signals;

use std::io::Write as _;

/// Prints an error to standard error. A closed standard error is ignored.
pub fn complain(text: &str) {
    let _ = writeln!(std::io::stderr(), "stela: {}", print::escaped(&one_line(text)));
}

/// Prints a line about what goes on to standard error. A closed standard error is ignored.
pub fn tell(text: &str) {
    let _ = writeln!(std::io::stderr(), "{}", print::escaped(text));
}

/// Prints a text. A closed standard output is ignored.
pub fn say(text: &str) {
    let mut out = std::io::stdout();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

/// Joins the lines of a text, so that a service's log has cause and cure in one line.
pub fn one_line(text: &str) -> String {
    text.lines().map(str::trim).filter(|l| !l.is_empty()).collect::<Vec<_>>().join(" ")
}

/// Whether the reader of the output is gone. Then there is nobody to report to, and the cluster is fine.
pub fn nobody_reads(error: &anyhow::Error) -> bool {
    error
        .downcast_ref::<std::io::Error>()
        .is_some_and(|e| e.kind() == std::io::ErrorKind::BrokenPipe)
}
