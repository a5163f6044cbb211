//! Asks the operator before a command stops servers or may lose data.

use std::io::{BufRead as _, IsTerminal as _, Write as _};

use anyhow::{Result, bail};

/// Asks for confirmation, unless `--yes` was given. Fails if standard input is not a terminal.
pub(crate) fn confirm(prompt: &str, yes: bool) -> Result<bool> {
    if yes {
        return Ok(true);
    }
    if !std::io::stdin().is_terminal() {
        bail!("cannot ask for confirmation without a terminal; give --yes to confirm");
    }

    let mut out = std::io::stderr();
    write!(out, "{prompt} Type yes to continue: ")?;
    out.flush()?;

    let mut line = String::new();
    std::io::stdin().lock().read_line(&mut line)?;
    Ok(line.trim() == "yes")
}
