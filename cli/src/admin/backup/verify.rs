//! `stela backup verify`: checks a backup by its checksums, or by a test restore.

use std::process::ExitCode;

use anyhow::{Result, bail};
use parking_lot::Mutex;
use stela_backup::create::BackupProgress;
use stela_backup::{catalog, test_restore};

use super::listing::{state_cell, warn_of_lag};
use super::location::LocationArgs;
use super::progress::ProgressReporter;
use crate::admin::Cluster;
use crate::print::{Answer, Cell};

/// Runs a test restore of a backup.
pub(super) async fn run_test_restore(
    name: &str,
    from: &LocationArgs,
    nameservers: Vec<String>,
) -> Result<ExitCode> {
    let client = Cluster::with_nameservers(nameservers).connect().await?;
    let location = from.open()?;
    let backup = match name {
        "" => catalog::newest(&client, &location).await?,
        name => catalog::find(&location, name).await?,
    };
    warn_of_lag(&backup);

    let reporter = ProgressReporter::new("restored for a test");
    let totals = test_restore::verify_by_restoring(&client, &location, &backup, &|progress| {
        reporter.progress(progress)
    })
    .await?;

    from.answer(&Answer::done(format!(
        "{} can be restored: {} partitions, {} rows, state of {}",
        backup.name,
        totals.partitions,
        totals.rows,
        state_cell(&backup).text
    )))
}

/// Verifies the checksums of all files of a backup.
pub(super) async fn verify_checksums(name: &str, from: &LocationArgs) -> Result<ExitCode> {
    let location = from.open()?;
    let backup = catalog::find(&location, name).await?;
    warn_of_lag(&backup);

    let reporter = ProgressReporter::new("verified");
    let files = backup.chunks().count();
    let done = Mutex::new(BackupProgress { partitions: files, ..BackupProgress::default() });
    let count_file = |bytes| {
        let mut done = done.lock();
        done.done += 1;
        done.bytes += bytes;
        reporter.progress(*done);
    };
    let problems = catalog::verify(&location, &backup, &count_file).await?;

    for problem in &problems {
        crate::eprint_error(problem);
    }
    if problems.is_empty() {
        let bytes = Cell::size(backup.bytes()).text;
        return from
            .answer(&Answer::done(format!("{} is whole: {files} files, {bytes}", backup.name)));
    }

    let text = format!(
        "{} of {files} files of {} are corrupt: make a new backup with --full",
        problems.len(),
        backup.name
    );
    bail!(text)
}
