//! `stela lost insert`: writes the rows of a file that a table lacks, through the normal write path.
//!
//! **Invariants**
//! * Afterwards, each index has at least as many copies of a row as the saved data. Only the table's content decides what
//!   is written, so an insert can be interrupted and repeated.
//! * No row of the table is deleted. Without `--overwrite`, a row is replaced only if it is known to be older.

mod mapping;
mod pass;
mod report;
mod target;
mod updates;

use std::process::ExitCode;

use anyhow::{Result, ensure};
use stela_types::schema::Table;

use self::pass::Policy;
use self::target::Destination;
use super::file::SavedFile;
use crate::admin::{Cluster, confirm};

/// The options of an insert.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct Options {
    /// Write to this table (db.table) instead of the file's own, which may have been dropped. Columns are matched by name
    #[arg(long, value_name = "TABLE")]
    table: Option<String>,
    /// Create that table with the saved columns and indexes, unless it exists
    #[arg(long, requires = "table")]
    create: bool,
    /// Write the missing rows of a snapshot or a dropped table, although they may have been deleted on purpose
    #[arg(long)]
    all_missing: bool,
    /// Resolve conflicts in favor of the saved rows
    #[arg(long)]
    overwrite: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(
    cluster: &Cluster,
    endpoint: &str,
    name: &str,
    options: &Options,
) -> Result<ExitCode> {
    let client = cluster.connect().await?;
    let mut file = SavedFile::open(&client, endpoint, name).await?;
    ensure!(
        file.is_defined || !options.create,
        "{name} does not record the definition of its table: create the table yourself, and omit --create"
    );
    let destination = Destination::find(cluster, client, &file, options.table.as_deref()).await?;
    let prompt = format!(
        "{} rows of {name} are to be written into {}.{}.",
        file.listing.rows, destination.db, destination.name
    );
    ensure!(confirm(&prompt, options.yes)?, "nothing was changed");

    if options.create {
        destination.create(&file.table).await?;
    }
    let target = destination.open().await?;
    let policy = Policy {
        writes_missing: options.all_missing
            || !may_have_deleted_rows(&target.table, &file, options),
        replaces_older: options.table.is_none(),
        overwrites: options.overwrite,
    };
    if !file.is_defined {
        file.table = target.table.clone();
    }
    let mut report = Box::pin(pass::run(&file, &target, policy)).await?;

    // Under a TTL by count, later rows may have displaced earlier ones. The default policy writes nothing.
    if report.written > 0 && target.table.live_indexes().any(|(_, index)| index.ttl.lat != 0) {
        report.update_expired(Box::pin(pass::run(&file, &target, Policy::default())).await?);
    }

    let remove = format!(
        "stela lost remove {endpoint} {name} --nameservers {}",
        cluster.nameservers.join(",")
    );
    cluster.print_answer(&report.into_answer(file.listing.deletes, &remove))
}

/// Returns whether the target may once have had rows of the file, so that their absence does not show that they were lost.
fn may_have_deleted_rows(target: &Table, file: &SavedFile, options: &Options) -> bool {
    let was_dropped = file.current.as_ref().is_none_or(|table| table.hidden.is_some());
    let has_shared_rows = (was_dropped || !file.is_tail()) && !file.listing.shares_no_rows;

    // A table that is copied again after a failover keeps its stream ID, even under another name. Without
    // replication, a table with the same name may have been restored from a backup.
    let is_continued_by_target = |table: &Table| match table.stream.zip(target.stream) {
        Some((saved, current)) => saved == current,
        None => table.full_name() == target.full_name() && !(was_dropped && options.create),
    };
    let mut definitions = file.current.iter().chain([&file.table]);
    has_shared_rows && (options.table.is_none() || definitions.any(is_continued_by_target))
}
