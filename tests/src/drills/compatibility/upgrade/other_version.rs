//! Finds the binary of another version: a file, or a commit of this repository, which is built once and cached.
//!
//! ```text
//! target/versions/<commit>/stela   the cached binary
//! target/versions/source/          the source of the commit that is being built
//! target/versions/build/           the target directory of all commits, so that they share their dependencies
//! ```

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use stela_common::fs::{self, Disk};
use stela_golden as golden;

/// The drills do not time the other version, so it is built as quickly as possible.
const FAST_BUILD_SETTINGS: [&str; 5] = [
    "profile.dev.opt-level=0",
    "profile.dev.debug=false",
    "profile.dev.lto='off'",
    "profile.dev.package.'*'.opt-level=0",
    "profile.dev.package.'*'.debug=false",
];

/// Returns the last release, which is the oldest version that may run beside this one.
pub fn previous_release() -> golden::Release {
    golden::releases().pop().expect("the list of releases is never empty")
}

/// Returns the binary of the last release, and builds it unless it is cached.
///
/// # Errors
/// Fails if the release does not build.
pub fn previous_binary() -> Result<PathBuf> {
    binary(&previous_release().commit)
}

/// Returns the binary for `name`, which is a path or a commit. Set `STELA_RELEASE_<commit>` to use an existing binary
/// instead of building the commit.
///
/// # Errors
/// Fails if `name` is neither a path nor a commit, or if the commit does not build.
pub fn binary(name: &str) -> Result<PathBuf> {
    if fs::exists(name) {
        return Ok(name.into());
    }

    let variable = format!("STELA_RELEASE_{name}");
    if let Some(path) = std::env::var_os(&variable).map(PathBuf::from) {
        ensure!(
            path.is_file(),
            "{variable} names {}, which is not a file: correct it, or unset it to build {name}",
            path.display()
        );
        return Ok(std::path::absolute(path)?);
    }

    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("no repository")?;
    let commit = resolve(repository, name).with_context(|| {
        format!("cannot build version {name} (to use an existing binary, set {variable}=PATH)")
    })?;
    let versions = repository.join("target/versions");
    let cached = versions.join(&commit).join("stela");
    if fs::exists(&cached) {
        return Ok(cached);
    }

    fs::create_dir_all(&Disk::real(), versions.join(&commit))?;
    // Concurrent drills share the source and build directories. The lock is released when the file is closed.
    let lock = fs::open_read(&versions)?;
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::LockExclusive)?;
    if !fs::exists(&cached) {
        println!("building {name} once, which takes some minutes");
        let source = versions.join("source");
        extract(repository, &commit, &source)?;
        // The move is atomic, and leaves no binary that could be mistaken for that of the next commit.
        fs::rename(build(&source, &versions.join("build"), name)?, &cached)?;
    }
    Ok(cached)
}

/// Returns the full hash of a commit.
fn resolve(repository: &Path, name: &str) -> Result<String> {
    ensure!(
        fs::exists(repository.join(".git")),
        "{} has no git history: run the drill in a clone instead of a source archive",
        repository.display()
    );

    let output = Command::new("git")
        .args(["rev-parse", "--verify", "--quiet", &format!("{name}^{{commit}}")])
        .current_dir(repository)
        .stderr(Stdio::inherit())
        .output()
        .context("cannot run git: install it")?;
    ensure!(
        output.status.success(),
        "'{name}' is neither a file nor a commit of this clone: if the clone is shallow, run `git fetch --unshallow`"
    );
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// Replaces the directory `source` with the files of a commit.
fn extract(repository: &Path, commit: &str, source: &Path) -> Result<()> {
    if fs::exists(source) {
        fs::remove_dir_all(source)?;
    }
    fs::create_dir_all(&Disk::real(), source)?;

    let mut git = Command::new("git")
        .args(["archive", commit])
        .current_dir(repository)
        .stdout(Stdio::piped())
        .spawn()?;
    let archive = git.stdout.take().context("git has no standard output")?;
    // The archived files carry the commit's timestamp, so Cargo would consider the artifacts of the previous build
    // fresh. `-m` gives them the current time.
    let tar = Command::new("tar").args(["-x", "-m", "-C"]).arg(source).stdin(archive).status();

    let archived = git.wait()?.success();
    let extracted = tar.context("cannot run tar: install it")?.success();
    ensure!(archived && extracted, "cannot extract {commit} to {}", source.display());
    Ok(())
}

/// Builds `stela` without optimization, and returns the path of the binary.
fn build(source: &Path, target: &Path, name: &str) -> Result<PathBuf> {
    let status = Command::new("cargo")
        .args(["build", "--locked", "--package", "stela", "--bin", "stela", "--target-dir"])
        .arg(target)
        .args(FAST_BUILD_SETTINGS.iter().flat_map(|setting| ["--config", setting]))
        .current_dir(source)
        .env("CARGO_INCREMENTAL", "0")
        // The caller's lints and directories are meant for the current source. An empty value also overrides Cargo's
        // configuration files.
        .env("RUSTC_WORKSPACE_WRAPPER", "")
        .env("CARGO_ENCODED_RUSTFLAGS", "")
        .env_remove("CARGO_TARGET_DIR")
        .env_remove("CARGO_BUILD_BUILD_DIR")
        .env_remove("CARGO_BUILD_TARGET")
        .status()
        .context("cannot run cargo: install Rust")?;

    ensure!(
        status.success(),
        "the build of {name} failed ({status}): see the errors above, or set STELA_RELEASE_{name}=PATH"
    );
    Ok(target.join("debug/stela"))
}
