//! `stela backup` and `stela restore`.
//!
//! This module creates, lists and deletes backups. [`schedule`], [`verify`] and [`mod@restore`] hold the other
//! commands. [`location`] opens a backup location, and [`listing`] and [`progress`] format the output.
//!
//! Invariant: a backup location is a bucket, or a directory that every server can access. Credentials come from the
//! environment and are never printed.

mod listing;
mod location;
mod progress;
mod restore;
mod schedule;
mod verify;

use std::process::ExitCode;

use anyhow::{Result, bail};
use stela_backup::catalog::{self, BackupFolder};
use stela_backup::create;
use stela_meta::control::backups::Schedule;
use stela_terminal::table_name::{Scope, TableName};

use self::listing::{backup_list_table, tables, warn_of_lag};
use self::location::{LocationArgs, open};
use self::progress::ProgressReporter;
pub(crate) use self::restore::{Args, restore};
use self::verify::{run_test_restore, verify_checksums};
use super::time::parse_period;
use super::{Cluster, block_on, confirm};
use crate::print::{Answer, Cell};

/// The subcommands.
#[derive(clap::Subcommand, Clone, Debug)]
pub(crate) enum Command {
    /// Back up the running cluster, incrementally if an earlier backup exists
    #[command(after_help = "\
The tablets write to the location directly, so a directory must be mounted on every server. Bucket credentials are \
taken from the environment, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. An interrupted backup resumes when \
the command is repeated.

Examples:
  stela backup create --to /mnt/backups --nameservers 10.0.0.1:6527
  stela backup create --to s3://bucket/stela --log --nameservers 10.0.0.1:6527")]
    Create {
        /// A directory, or a URL of s3://, gs:// or az://
        #[arg(long, value_name = "LOCATION")]
        to: String,
        /// Only this database
        #[arg(long, value_name = "NAME")]
        db: Option<String>,
        /// Only this table, as TABLE, DB/TABLE or DB.TABLE
        #[arg(long, value_name = "NAME")]
        table: Option<String>,
        /// Make a full backup instead of an incremental one
        #[arg(long)]
        full: bool,
        /// Include the log, for point-in-time restores to any time since the last backup
        #[arg(long)]
        log: bool,
        /// Read rate limit per tablet in MiB/s; 0 means unlimited
        #[arg(long, value_name = "N", default_value_t = 0)]
        mb_s: u64,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// List the backups in a location
    #[command(after_help = "Example: stela backup list --from /mnt/backups")]
    List {
        #[command(flatten)]
        place: LocationArgs,
    },
    /// Show the tables of one backup
    #[command(after_help = "Example: stela backup show --from /mnt/backups")]
    Show {
        /// The backup name, as shown by list (default: the newest backup)
        #[arg(default_value = "")]
        name: String,
        #[command(flatten)]
        place: LocationArgs,
    },
    /// Verify every checksum of a backup, or run a test restore
    #[command(after_help = "\
With --restore, the cluster restores one partition at a time into a hidden table, reads all rows back, and \
removes it. That needs memory and disk space for the largest partition.

Examples:
  stela backup verify --from /mnt/backups
  stela backup verify --from /mnt/backups --restore --nameservers 10.0.0.1:6527")]
    Verify {
        /// The backup name, as shown by list (default: the newest backup)
        #[arg(default_value = "")]
        name: String,
        /// Run a test restore
        #[arg(long, requires = "nameservers")]
        restore: bool,
        /// The cluster that runs the test restore
        #[arg(
            long,
            alias = "zk_cluster",
            value_name = "HOST:PORT,...",
            value_delimiter = ',',
            requires = "restore"
        )]
        nameservers: Vec<String>,
        #[command(flatten)]
        place: LocationArgs,
    },
    /// Set or show the schedule on which the leading nameserver makes backups
    #[command(after_help = "\
Credentials of a bucket must be in the environment of every nameserver. showopstatus of ns_client shows the backup \
in progress and the finished ones.

Examples:
  stela backup schedule --to /mnt/backups --every 1h --keep 48 --log --nameservers 10.0.0.1:6527
  stela backup schedule --off --nameservers 10.0.0.1:6527")]
    Schedule {
        /// A directory, or a URL of s3://, gs:// or az://
        #[arg(long, value_name = "LOCATION", requires = "every")]
        to: Option<String>,
        /// The interval between backups, such as 30m, 1h or 1d
        #[arg(long, value_name = "TIME", requires = "to", value_parser = parse_period)]
        every: Option<u64>,
        /// The number of scheduled backups to keep; 0 keeps all. Manual backups are never deleted
        #[arg(long, value_name = "N", default_value_t = 0)]
        keep: usize,
        /// The interval between test restores of the newest backup (see verify --restore), such as 7d
        #[arg(long, alias = "rehearse", value_name = "TIME", requires = "to", value_parser = parse_period)]
        test_restore: Option<u64>,
        /// Include the log, for point-in-time restores
        #[arg(long)]
        log: bool,
        /// Disable the schedule
        #[arg(long, conflicts_with = "to")]
        off: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Delete backups; files that other backups need are kept
    #[command(after_help = "\
Examples:
  stela backup delete 20261220T060000Z-1f2e --from /mnt/backups
  stela backup delete --keep 7 --from /mnt/backups")]
    Delete {
        /// The backup names, as shown by list
        names: Vec<String>,
        /// Keep only the newest N backups of each cluster and set of tables
        #[arg(long, value_name = "N", conflicts_with = "names", required_unless_present = "names",
              value_parser = clap::value_parser!(u32).range(1..))]
        keep: Option<u32>,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        place: LocationArgs,
    },
}

/// Runs the subcommand.
///
/// # Errors
/// Returns an error that states the cause and the remedy.
pub(crate) fn run(command: Command) -> Result<ExitCode> {
    block_on(async {
        match command {
            Command::Create { to, db, table, full, log, mb_s, cluster } => {
                let bytes_s = mb_s << 20;
                let options =
                    create::BackupOptions { db, table, full, log, bytes_s, ..Default::default() };
                create_backup(&to, options, &cluster).await
            }
            Command::Schedule { to, every, keep, log, test_restore, off, cluster } => {
                let new = match (to, every) {
                    (Some(to), Some(every_s)) => {
                        // Open the location now, so that an error is reported here and not by the first backup.
                        let to = open(&to)?.url().to_owned();
                        let new = Schedule {
                            to,
                            every_s,
                            keep,
                            log,
                            rehearse_s: test_restore,
                            by_admin: None,
                        };
                        Some(serde_json::to_string(&new)?)
                    }
                    // An empty setting disables the schedule, whereas `None` only shows it.
                    _ => off.then(String::new),
                };
                schedule::run(new, &cluster).await
            }
            Command::List { place: location } => {
                let folders = catalog::list(&location.open()?).await?;
                let corrupt =
                    folders.iter().any(|folder| matches!(folder, BackupFolder::Unreadable(..)));
                location.answer(&Answer {
                    failed: corrupt,
                    ..Answer::table(backup_list_table(&folders))
                })
            }
            Command::Show { name, place: location } => {
                let backup = catalog::find(&location.open()?, &name).await?;
                warn_of_lag(&backup);
                location.answer(&Answer::table(tables(&backup)))
            }
            Command::Verify { name, restore: true, nameservers, place: location } => {
                run_test_restore(&name, &location, nameservers).await
            }
            Command::Verify { name, place: location, .. } => {
                verify_checksums(&name, &location).await
            }
            Command::Delete { names, keep, yes, place: location } => {
                delete(names, keep, yes, &location).await
            }
        }
    })
}

/// Creates a backup. The exit status is an error if the backup is only partial, or if an incremental one follows a gap.
async fn create_backup(
    to: &str,
    mut options: create::BackupOptions,
    cluster: &Cluster,
) -> Result<ExitCode> {
    let location = open(to)?;
    let client = cluster.connect().await?;
    if let Some(text) = options.table.take() {
        let name = TableName::new(&text, Scope::of_flag(options.db.as_deref()));
        let (db, table) = name.resolve(&client).await?;
        options.table = Some(table.to_owned());
        options.db = Some(db.to_owned());
    }

    let reporter = ProgressReporter::new("backed up");
    let backup =
        create::create(&client, &location, &options, &|progress| reporter.progress(progress))
            .await?;
    warn_of_lag(&backup);
    for gap in &backup.gaps {
        crate::eprint_error(&gap.warning());
    }

    let has_unexpected_gap = !backup.gaps.is_empty() && !options.full;
    let is_partial = backup.complete_until().is_none() || has_unexpected_gap;
    let table = backup_list_table(&[BackupFolder::Complete(Box::new(backup))]);
    cluster.print_answer(&Answer::table(table))?;
    Ok(if is_partial { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Deletes the named backups, or all but the newest `keep`, after a confirmation.
async fn delete(
    names: Vec<String>,
    keep: Option<u32>,
    yes: bool,
    from: &LocationArgs,
) -> Result<ExitCode> {
    let location = from.open()?;
    let names = match keep {
        Some(keep) => {
            catalog::beyond_retention(catalog::list(&location).await?, keep as usize, None)
        }
        None => names,
    };
    if names.is_empty() {
        return from.answer(&Answer::done("there is nothing to delete"));
    }

    let prompt = format!("{} will be deleted.", names.join(", "));
    if !confirm(&prompt, yes)? {
        bail!("nothing was changed");
    }

    let freed = catalog::delete(&location, &names).await?;
    let freed = Cell::size(freed).text;
    let space = if location.keeps_versions() {
        format!(
            "{freed} may stay in use as old versions, until a lifecycle rule of the bucket removes them"
        )
    } else {
        format!("{freed} are free")
    };
    from.answer(&Answer::done(format!("deleted {}; {space}", names.join(", "))))
}
