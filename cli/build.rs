//! Embeds the hash of the current commit in the binary.
//!
//! Only release builds get the hash. Otherwise every commit would recompile this crate in development builds.

#![allow(clippy::disallowed_methods)] // a build script reads no data of servers

use std::path::PathBuf;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let optimized = std::env::var("PROFILE").is_ok_and(|profile| profile == "release");
    let git_head = if optimized { head() } else { None };
    let (commit, changes) = git_head.unwrap_or_default();
    println!("cargo::rustc-env=STELA_COMMIT={commit}");
    for path in changes {
        println!("cargo::rerun-if-changed={}", path.display());
    }
}

/// Returns the checked-out commit and the paths that change when `HEAD` moves. Returns `None` if git is unavailable or
/// the enclosing repository is not Stela's.
fn head() -> Option<(String, Vec<PathBuf>)> {
    let git = |args: &[&str]| {
        let mut git = Command::new("git");
        // Git hooks set these variables relative to another directory.
        let git = git.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").args(args);
        let output = git.output().ok().filter(|output| output.status.success())?;
        Some(String::from_utf8(output.stdout).ok()?.trim_end().to_owned())
    };
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    if git(&["rev-parse", "--show-prefix"])? != "cli/" {
        return None;
    }
    let commit = git(&["rev-parse", "--short=12", "HEAD"])?;
    let path = |name| git(&["rev-parse", "--git-path", name]).map(PathBuf::from);
    // Git appends to the reflog whenever HEAD moves, except in a bare repository.
    let log = path("logs/HEAD").filter(|log| log.exists());
    let changes = log.map_or_else(|| vec![path("HEAD"), path("refs/heads")], |log| vec![Some(log)]);
    Some((commit, changes.into_iter().flatten().collect()))
}
