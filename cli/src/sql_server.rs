//! Finds `stela-sql`, which is installed separately.

use std::path::{Path, PathBuf};

const PROGRAM: &str = "stela-sql";

/// The remedy for a missing program.
pub(crate) const MISSING: &str = "queries need the program stela-sql, beside stela or in PATH: install the package stela-sql, or build it as docs/develop/sql.md describes";

/// Returns the path of the program, preferring the directory of this binary.
pub(crate) fn find() -> Option<PathBuf> {
    let own_path = std::env::current_exe().ok();
    let own_directory = own_path.as_deref().and_then(Path::parent).map(Path::to_owned);
    let search_path = std::env::var_os("PATH").unwrap_or_default();

    let directories = own_directory.into_iter().chain(std::env::split_paths(&search_path));
    directories
        .map(|directory| directory.join(PROGRAM))
        .find(|path| path.is_absolute() && path.is_file())
}
