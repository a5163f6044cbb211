//! The version of Stela that this process runs, as servers report it.

use std::sync::OnceLock;

/// The package version.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

static COMMIT: OnceLock<&'static str> = OnceLock::new();

/// Sets the commit that the binary was built from, or an empty string if it is unknown. Only the binary crate embeds
/// the commit, so that a new commit does not recompile other crates.
pub fn set_commit(commit: &'static str) {
    let _ = COMMIT.set(commit); // only the first call has an effect
}

/// Returns the commit, or an empty string if it is unknown.
#[must_use]
pub fn commit() -> &'static str {
    COMMIT.get().copied().unwrap_or_default()
}

/// Returns the version, followed by the commit if it is known: `0.1.0+3aefb4a12345`.
#[must_use]
pub fn with_commit() -> String {
    match commit() {
        "" => VERSION.to_owned(),
        commit => format!("{VERSION}+{commit}"),
    }
}
