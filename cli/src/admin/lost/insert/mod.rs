//! `stela lost insert`: writes the saved rows that a table lacks, through the normal write path.
//!
//! Rows are compared index by index, in these terms:
//! * An *entry* is a row's key, time and value in one index. Identical rows are *copies* of one entry.
//! * A *slot* is a key and a time in one index, whatever the value.
//! * A *point* is a row whose later writes are merged into it. Its *identity* tells it from other points in its slot.
//!
//! **Invariants**
//! * Afterwards, each index has at least as many copies of a row as the saved data. Only the table's content and logs
//!   decide what is written, so an insert can be interrupted and repeated.
//! * No row of the table is deleted. Without `--overwrite`, a row is replaced only if it is known to be older.

mod evidence;
mod mapping;
mod pass;
mod report;
mod target;
mod updates;

use std::process::ExitCode;

use anyhow::{Result, ensure};
use stela_types::schema::Table;

use self::pass::Policy;
use self::report::{CountedRows, Report};
use self::target::{Target, UnopenedTarget};
use super::file::SavedFile;
use super::selection::Selector;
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
    /// Write all missing rows, including those that may have been deleted on purpose
    #[arg(long)]
    all_missing: bool,
    /// Write saved rows even if the table has identical ones from before the histories diverged
    #[arg(long)]
    duplicates: bool,
    /// Resolve conflicts in favor of the saved rows
    #[arg(long)]
    overwrite: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(
    cluster: &Cluster,
    selector: &Selector,
    options: &Options,
) -> Result<ExitCode> {
    let client = cluster.connect().await?;
    let mut selection = selector.open(cluster, &client).await?;
    let name = selector.name.as_ref().unwrap_or(&selector.endpoint);
    let file = selection.newest_definition();
    ensure!(
        file.is_defined || !options.create,
        "{name} does not record the definition of its table: create the table yourself, and omit --create"
    );

    let unopened = UnopenedTarget::find(cluster, client, file, options.table.as_deref()).await?;
    let rows: u64 = selection.files.iter().map(|file| file.listing.rows).sum();
    let prompt =
        format!("{rows} rows of {name} are to be written into {}.{}.", unopened.db, unopened.name);
    ensure!(confirm(&prompt, options.yes)?, "nothing was changed");

    if options.create {
        unopened.create(&file.table).await?;
    }
    let target = unopened.open().await?;

    let mut report = Report::default();
    let mut counted = CountedRows::default();
    for file in &mut selection.files {
        report.add(Box::pin(insert_file(file, &target, options, &mut counted)).await?);
    }

    let nameservers = cluster.nameservers.join(",");
    let remove = format!("stela lost remove {} --nameservers {nameservers}", selector.text());
    cluster.print_answer(&report.into_answer(selection.deletes(), &remove))
}

async fn insert_file(
    file: &mut SavedFile,
    target: &Target,
    options: &Options,
    counted: &mut CountedRows,
) -> Result<Report> {
    // A row that the table once shared with the file may be absent because it was deleted on purpose.
    let is_same_table = continues_saved_table(&target.table, file, options);
    let has_shared_rows = file.divergence().is_none() && !file.listing.shares_no_rows;
    let policy = Policy {
        writes_missing: options.all_missing || !(is_same_table && has_shared_rows),
        reads_logs: is_same_table && !has_shared_rows,
        writes_deleted: options.all_missing || (options.overwrite && target.replaces_rows()),
        writes_duplicates: options.duplicates,
        replaces_older: options.table.is_none(),
        overwrites: options.overwrite,
    };

    if !file.is_defined {
        file.table = target.table.clone();
    }
    let mut report = Box::pin(pass::run(file, target, policy, counted)).await?;

    // Under a TTL by count, later rows may have displaced earlier ones. A second pass recounts the expired rows. It
    // uses the default policy, which writes nothing.
    if report.written > 0 && target.table.live_indexes().any(|(_, index)| index.ttl.lat != 0) {
        report.update_expired(Box::pin(pass::run(file, target, Policy::default(), counted)).await?);
    }
    Ok(report)
}

/// Returns whether the target is the file's table or a copy of it, so that its deletes concern the saved rows.
fn continues_saved_table(target: &Table, file: &SavedFile, options: &Options) -> bool {
    let was_dropped = file.is_table_dropped();

    // A table that is copied again after a failover keeps its stream ID, even under another name. Without
    // replication, a table with the same name may have been restored from a backup.
    let is_continued_by_target = |table: &Table| match table.stream.zip(target.stream) {
        Some((saved, current)) => saved == current,
        None => table.full_name() == target.full_name() && !(was_dropped && options.create),
    };
    let mut definitions = file.current.iter().chain([&file.table]);
    options.table.is_none() || definitions.any(is_continued_by_target)
}
