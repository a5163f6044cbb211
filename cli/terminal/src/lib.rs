//! Code shared by all commands of the `stela` binary: formatted output, credentials, the arguments that select a
//! cluster, and signals.

pub mod credentials;
pub mod print;
pub mod signals;
pub mod table_args;
pub mod table_name;

use std::io::Write as _;

/// Prints an error to standard error. A closed standard error is ignored.
pub fn eprint_error(text: &str) {
    let _ = writeln!(std::io::stderr(), "stela: {}", print::escaped(&one_line(text)));
}

/// Prints a status line to standard error. A closed standard error is ignored.
pub fn eprint_status(text: &str) {
    let _ = writeln!(std::io::stderr(), "{}", print::escaped(text));
}

/// Prints text to standard output and flushes it. A closed standard output is ignored.
pub fn print_stdout(text: &str) {
    let mut out = std::io::stdout();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

/// Joins the lines of a text, so that a service log has the cause and the remedy on one line.
pub fn one_line(text: &str) -> String {
    text.lines().map(str::trim).filter(|line| !line.is_empty()).collect::<Vec<_>>().join(" ")
}

/// Returns whether the error is a broken pipe. The reader of the output is gone, so there is nothing to report, and the
/// cluster is not at fault.
pub fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error
        .downcast_ref::<std::io::Error>()
        .is_some_and(|e| e.kind() == std::io::ErrorKind::BrokenPipe)
}
