//! Opens the backup location that a command names.

use std::path::{Component, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use stela_backup::location::{BackupLocation, Settings};

use crate::print::{Answer, Style, write};

/// The arguments that select an existing backup location and the output format.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct LocationArgs {
    /// A directory, or a URL of s3://, gs:// or az://
    #[arg(long, alias = "to", value_name = "LOCATION")]
    from: String,
    /// Output format; json is meant for scripts
    #[arg(long, value_name = "FORMAT", default_value = "text", value_parser = ["text", "json"])]
    output: String,
}

impl LocationArgs {
    pub(super) fn open(&self) -> Result<BackupLocation> {
        open(&self.from)
    }

    pub(super) fn answer(&self, answer: &Answer) -> Result<ExitCode> {
        write(&mut std::io::stdout(), answer, Style::untruncated(self.output == "json"))?;
        Ok(if answer.failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    }
}

/// Opens a backup location. A path is made absolute, because the servers have different working directories.
pub(super) fn open(location: &str) -> Result<BackupLocation> {
    let location = if location.contains("://") {
        location.to_owned()
    } else {
        absolute(location)?.to_str().context("the path is not UTF-8")?.to_owned()
    };
    let report_outage = |reason: &str| crate::eprint_status(&format!("{reason}: trying again"));
    Ok(BackupLocation::open(&location, Settings::from_environment(&location))?
        .with_outage_reporter(report_outage))
}

/// Returns the absolute path of a directory. Symbolic links are resolved only if the path contains `..`, because they
/// may have different targets on the servers.
fn absolute(location: &str) -> Result<PathBuf> {
    let path = std::path::absolute(location).with_context(|| format!("'{location}'"))?;
    if path.components().all(|part| part != Component::ParentDir) {
        return Ok(path);
    }
    stela_common::fs::canonicalize(&path)
        .with_context(|| format!("{location} is not a directory here: check its name"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_relative_paths() {
        let dir = tempfile::tempdir().unwrap();
        let here = dir.path().join("here");
        let beside = dir.path().join("beside");
        for new in [&here, &beside] {
            stela_common::fs::create_dir_all(&stela_common::fs::Disk::real(), new).unwrap();
        }

        let path = |path: &std::path::Path| absolute(path.to_str().unwrap()).unwrap();
        assert_eq!(path(&here.join("../beside")), beside.canonicalize().unwrap());
        assert_eq!(path(&here.join("./")), here);
        assert!(
            absolute("../none/such").unwrap_err().to_string().contains("is not a directory here")
        );
    }
}
