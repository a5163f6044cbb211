//! `stela backup create|list|show|verify|delete` and `stela restore`.
//!
//! Invariant: a backup location is a bucket, or a directory that every server can access. Credentials come from the
//! environment and are never printed.

use std::io::IsTerminal as _;
use std::path::{Component, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use chrono::{DateTime, NaiveDateTime};
use parking_lot::Mutex;
use stela_backup::catalog::{self, BackupFolder};
use stela_backup::create::{self, BackupProgress};
use stela_backup::location::{BackupLocation, Settings};
use stela_backup::manifest::Backup;
use stela_backup::{restore, test_restore};
use stela_client::{Admin, Client};

use stela_meta::control::backups::Schedule;
use stela_terminal::table_name::{Scope, TableName};
use stela_types::code::Code;

use super::{Cluster, block_on, confirm, with_prefix};
use crate::print::{Answer, Cell, Style, Table, write};
use stela_files::import::time::zones::{ResolvedTime, resolve_in_system_zone};

/// The minimum interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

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
    fn open(&self) -> Result<BackupLocation> {
        open(&self.from)
    }

    fn answer(&self, answer: &Answer) -> Result<ExitCode> {
        write(&mut std::io::stdout(), answer, Style::untruncated(self.output == "json"))?;
        Ok(if answer.failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    }
}

/// The arguments of `stela restore`.
#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "\
Without --db and --table it restores all tables, the settings and, into a cluster without users, the users. Tables appear \
when all of them have their rows; if the command fails or is interrupted, no table is created. If no backup fully covers \
the requested time, it restores what is available, lists what is missing, and exits with status 1.

Examples:
  stela restore --from /mnt/backups --nameservers 10.0.0.1:6527
  stela restore --from /mnt/backups --table flow --as flow_yesterday \\
      --at '2026-12-19 18:30' --nameservers 10.0.0.1:6527")]
pub(crate) struct Args {
    /// The backup name, as shown by stela backup list (default: the newest backup, or the one that covers --at)
    #[arg(default_value = "")]
    name: String,
    /// A directory, or a URL of s3://, gs:// or az://
    #[arg(long, value_name = "LOCATION")]
    from: String,
    /// The point in time, in local time, with a zone (2026-12-19T18:30:00Z), or in ms since 1970
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
    /// Only this database
    #[arg(long, value_name = "NAME")]
    db: Option<String>,
    /// Only this table, as TABLE, DB/TABLE or DB.TABLE
    #[arg(long, value_name = "NAME")]
    table: Option<String>,
    /// The new name of the table, as TABLE or DB/TABLE, or of the database
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
    /// The number of replicas (default: as in the backup)
    #[arg(long, value_name = "N")]
    replicas: Option<u32>,
    /// Keep expired rows; the restored tables have no TTL
    #[arg(long)]
    keep_expired: bool,
    /// Also resume the backup schedule, with the same location
    #[arg(long, conflicts_with_all = ["db", "table"])]
    schedule: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Opens a backup location. A path is made absolute, because the servers have different working directories.
fn open(location: &str) -> Result<BackupLocation> {
    let location = match location.contains("://") {
        true => location.to_owned(),
        false => absolute(location)?.to_str().context("the path is not UTF-8")?.to_owned(),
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

/// Resolves `--table` among the tables of the backups, and `--as` among the databases of the cluster.
async fn resolve_restored_table(
    client: &Client,
    location: &BackupLocation,
    options: restore::RestoreOptions,
) -> Result<restore::RestoreOptions> {
    let Some(text) = options.table.as_deref() else { return Ok(options) };
    let name = TableName::new(text, Scope::of_flag(options.db.as_deref()));
    let mut folders = if name.needs_lookup() { catalog::list(location).await? } else { Vec::new() };
    folders.retain(|folder| options.backup.is_empty() || folder.name() == options.backup);
    let (db, table) = name.select(|(db, table)| {
        let mut tables =
            folders.iter().filter_map(BackupFolder::backup).flat_map(Backup::visible_tables);
        tables.any(|saved| saved.table.db == db && saved.table.name == table)
    })?;

    // Released scripts use dots within the new name, so a dot is a separator there only if it is one in `--table`.
    let target =
        match options.new_name.as_deref().map(|text| TableName::new(text, Scope::Preferred(db))) {
            Some(target) if (db, table) != name.literal() => {
                let mut databases = client.databases().await?;
                databases.push(db.to_owned());
                Some(target.select_new(&databases)?)
            }
            target => target.map(TableName::literal),
        };

    Ok(restore::RestoreOptions {
        db: Some(db.to_owned()),
        table: Some(table.to_owned()),
        new_db: target.filter(|(new_db, _)| *new_db != db).map(|(new_db, _)| new_db.to_owned()),
        new_name: target.map(|(_, new_name)| new_name.to_owned()),
        ..options.clone()
    })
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
                    _ => off.then(String::new),
                };
                schedule(new, &cluster).await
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
            Command::Verify { name, place: location, .. } => verify(&name, &location).await,
            Command::Delete { names, keep, yes, place: location } => {
                delete(names, keep, yes, &location).await
            }
        }
    })
}

/// Creates a backup. The exit status is an error if the backup is only partial.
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

    let is_partial = backup.complete_until().is_none();
    let table = backup_list_table(&[BackupFolder::Complete(Box::new(backup))]);
    cluster.print_answer(&Answer::table(table))?;
    Ok(if is_partial { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Parses a period such as `30m` into seconds.
pub(super) fn parse_period(text: &str) -> Result<u64> {
    let invalid = || anyhow::anyhow!("'{text}' is not a valid period: write it as 30m, 1h or 1d");
    let unit = match text.chars().last() {
        Some('m') => 60,
        Some('h') => 3600,
        Some('d') => 86_400,
        _ => return Err(invalid()),
    };
    let number: u64 = text[..text.len() - 1].parse().map_err(|_| invalid())?;
    number.checked_mul(unit).filter(|period| *period > 0).ok_or_else(invalid)
}

/// Returns the value of a cluster setting, or `None` if it is not set.
async fn setting(admin: &Admin, key: &str) -> Result<Option<String>> {
    match admin.conf_get(key).await {
        Ok(reply) => Ok(reply.rows.into_iter().next().map(|row| row.value)),
        Err(error)
            if matches!(
                error.code,
                Code::NotAllowed | Code::RpcFailed | Code::NotLeader | Code::Busy
            ) =>
        {
            Err(with_prefix("cannot read the schedule")(error))
        }
        // The setting has never been set.
        Err(_) => Ok(None),
    }
}

/// Sets the schedule if `new` is given, then prints the current schedule.
async fn schedule(new: Option<String>, cluster: &Cluster) -> Result<ExitCode> {
    let client = cluster.connect().await?;
    let admin = client.admin();
    if let Some(new) = new {
        admin
            .conf_set("backup_schedule", &new)
            .await
            .map_err(with_prefix("cannot set the schedule"))?;
    }

    let schedule = setting(&admin, "backup_schedule").await?;
    let Some(schedule) = schedule.and_then(|text| serde_json::from_str::<Schedule>(&text).ok())
    else {
        return cluster.print_answer(&Answer::done("no backups are scheduled"));
    };

    // The newest operation shows whether a backup is running, or why the last one failed.
    let ops = admin
        .show_op_status("", "", None)
        .await
        .map_err(with_prefix("cannot list the operations"))?
        .ops;
    let newest = ops.into_iter().filter(|op| op.r#type == "kBackupOP").max_by_key(|op| op.id);
    let newest = newest
        .map(|op| if op.why.is_empty() { op.status } else { format!("{}: {}", op.status, op.why) });

    let mut table = Table::new(&["place", "every", "keep", "log", "last", "newest_op"]);
    let last = setting(&admin, "backup_last").await?.and_then(|last| last.parse().ok());
    table.push(vec![
        Cell::text(schedule.to),
        Cell::age(schedule.every_s * 1000),
        Cell::number(schedule.keep as u64),
        Cell::yes_no(schedule.log),
        last.map_or_else(Cell::none, time),
        newest.map_or_else(Cell::none, Cell::text),
    ]);
    cluster.print_answer(&Answer::table(table))
}

/// Runs a test restore of a backup.
async fn run_test_restore(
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
async fn verify(name: &str, from: &LocationArgs) -> Result<ExitCode> {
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

/// Runs `stela restore`.
///
/// # Errors
/// Returns an error that states the cause and the remedy.
pub(crate) fn restore(args: Args) -> Result<ExitCode> {
    let Args { name, from, at, db, table, new_name, replicas, keep_expired, schedule, cluster } =
        args;
    let at = at.as_deref().map(parse_timestamp).transpose()?;

    // `--as` renames the table if one is selected, and otherwise the database.
    let (new_db, new_name) = match new_name {
        None => (None, None),
        Some(_) if db.is_none() && table.is_none() => {
            bail!("--as names one table or database: give --table or --db, too")
        }
        Some(new) if table.is_none() => (Some(new), None),
        Some(new) => (None, Some(new)),
    };

    let options = restore::RestoreOptions {
        backup: name,
        at,
        db,
        table,
        new_db,
        new_name,
        replicas,
        keep_expired,
        schedule,
    };

    block_on(async {
        let location = open(&from)?;
        let client = cluster.connect().await?;
        let options = resolve_restored_table(&client, &location, options).await?;

        let reporter = ProgressReporter::new("restored");
        let restored =
            restore::restore(&client, &location, &options, &|progress| reporter.progress(progress))
                .await?;
        for note in restored.omissions.iter().chain(&restored.notes) {
            crate::eprint_error(note);
        }

        let mut table = Table::new(&["database", "name", "state_of", "backup"]);
        for restore::TableName { db, name } in restored.tables {
            let backup = Cell::text(&restored.backup);
            let state = if restored.time == 0 { Cell::none() } else { time(restored.time) };
            table.push(vec![Cell::text(db), Cell::text(name), state, backup]);
        }
        let failed = !restored.omissions.is_empty();
        cluster.print_answer(&Answer { failed, ..Answer::table(table) })
    })
}

/// Parses a point in time into milliseconds since the Unix epoch.
pub(super) fn parse_timestamp(text: &str) -> Result<u64> {
    if text.len() > 11 && text.bytes().all(|b| b.is_ascii_digit()) {
        return Ok(text.parse()?);
    }

    let zoned = || DateTime::parse_from_rfc3339(text).ok().map(|time| time.timestamp_millis());
    let local =
        ["%Y-%m-%d %H:%M:%S%.f", "%Y-%m-%dT%H:%M:%S%.f", "%Y-%m-%d %H:%M", "%Y-%m-%dT%H:%M"]
            .iter()
            .find_map(|format| NaiveDateTime::parse_from_str(text, format).ok());
    let local = match local.map(|local| resolve_in_system_zone(local.and_utc().timestamp_millis()))
    {
        None => None,
        Some(ResolvedTime::Unique(time)) => Some(time),
        Some(ResolvedTime::Repeated(first, second)) => {
            let [first, second] = [first, second]
                .map(|time| stela_query::zones::local_time(time).unwrap_or_default());
            bail!(
                "'{text}' is ambiguous because the clocks were changed: write {} or {}",
                first.to_rfc3339(),
                second.to_rfc3339()
            )
        }
        Some(ResolvedTime::Skipped) => {
            bail!(
                "'{text}' does not exist because the clocks were changed: add a zone, as in 2026-12-19T18:30:00Z"
            )
        }
    };

    let millis = zoned().or(local).and_then(|ms| u64::try_from(ms).ok());
    millis.with_context(|| {
        format!(
            "'{text}' is not a valid time: write it as '2026-12-19 18:30:00', 2026-12-19T18:30:00Z, or in ms since 1970"
        )
    })
}

/// Formats a timestamp in UTC with milliseconds, in a form that `--at` accepts.
pub(super) fn time(ms: u64) -> Cell {
    let time = i64::try_from(ms).ok().and_then(DateTime::from_timestamp_millis);
    let text =
        time.map_or_else(String::new, |time| time.format("%Y-%m-%dT%H:%M:%S%.3fZ").to_string());
    Cell { text, json: ms.into() }
}

/// Formats the time up to which a backup has every acknowledged write.
fn state_cell(backup: &Backup) -> Cell {
    backup.complete_until().map_or_else(Cell::none, time)
}

/// Names the tables that a standby had not received up to the backup time.
fn warn_of_lag(backup: &Backup) {
    for warning in backup.lag_warnings() {
        crate::eprint_error(&warning);
    }
}

/// Formats the earliest time to which a point-in-time restore is possible.
fn earliest_restore_cell(first: Option<u64>, end: u64) -> Cell {
    match first.filter(|first| *first < end) {
        Some(0) => Cell { text: "the beginning".into(), json: 0.into() },
        Some(first) => time(first),
        None => Cell::none(),
    }
}

/// Returns the name of the backup's cluster, followed by its id if another cluster in the list has the same name.
fn cluster_label(backup: &Backup, folders: &[BackupFolder]) -> String {
    let is_other = |folder: &BackupFolder| match folder {
        BackupFolder::Complete(other) => other.cluster == backup.cluster && other.id != backup.id,
        BackupFolder::Unfinished(_) | BackupFolder::Unreadable(..) => false,
    };
    match folders.iter().any(is_other) {
        true => format!("{} ({})", backup.cluster, backup.id),
        false => backup.cluster.clone(),
    }
}

fn backup_list_table(folders: &[BackupFolder]) -> Table {
    let columns = ["backup", "cluster", "of", "state_of", "any_since", "tables", "size", "status"];
    let mut table = Table::new(&columns);
    let status_only = |status: String| {
        let none = || Cell::none();
        vec![none(), none(), none(), none(), none(), none(), Cell::text(status)]
    };

    for folder in folders {
        let row = match folder {
            BackupFolder::Complete(backup) => vec![
                Cell::text(cluster_label(backup, folders)),
                Cell::text(match backup.of.trim_start_matches('/') {
                    "" => "all",
                    of => of,
                }),
                state_cell(backup),
                earliest_restore_cell(Some(backup.since), backup.complete_until().unwrap_or(0)),
                Cell::number(backup.visible_tables().count() as u64),
                Cell::size(backup.bytes()),
                Cell::text(match backup.complete_until() {
                    Some(_) => "complete",
                    None => "partial: the standby lacked a table",
                }),
            ],
            BackupFolder::Unfinished(_) => {
                status_only("interrupted: the next backup continues it".into())
            }
            BackupFolder::Unreadable(_, reason) => status_only(format!("damaged: {reason}")),
        };
        table.push([vec![Cell::text(folder.name())], row].concat());
    }
    table
}

fn tables(backup: &Backup) -> Table {
    let mut table =
        Table::new(&["database", "name", "partitions", "replicas", "size", "any_since"]);
    for saved in backup.visible_tables() {
        let chunks = saved.partitions.iter().flat_map(|partition| partition.all_chunks());
        let bytes = chunks.map(|chunk| chunk.bytes).sum();

        // A table can be restored only to a time that all of its partitions cover.
        let mut first = saved.partitions.iter().map(|partition| partition.earliest_restorable());
        let first = first.try_fold(0, |limit, since| since.map(|since| since.max(limit)));

        table.push(vec![
            Cell::text(&saved.table.db),
            Cell::text(&saved.table.name),
            Cell::number(saved.table.partition_num),
            Cell::number(saved.table.replica_num),
            // Released scripts read this column without a unit below 1 KiB.
            if std::io::stdout().is_terminal() { Cell::size(bytes) } else { Cell::bytes(bytes) },
            earliest_restore_cell(first, saved.complete_until.unwrap_or(backup.time)),
        ]);
    }
    table
}

/// Prints progress to standard error, at a limited rate.
struct ProgressReporter {
    action: &'static str,
    last: Mutex<Instant>,
}

impl ProgressReporter {
    fn new(action: &'static str) -> Self {
        Self { action, last: Mutex::new(Instant::now()) }
    }

    fn progress(&self, progress: BackupProgress) {
        let mut last = self.last.lock();
        if last.elapsed() >= PROGRESS_INTERVAL {
            *last = Instant::now();
            let bytes = Cell::size(progress.bytes).text;
            crate::eprint_status(&format!(
                "{} {} of {}, {bytes}",
                self.action, progress.done, progress.partitions
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_timestamps() {
        assert_eq!(parse_timestamp("1766200000123").unwrap(), 1_766_200_000_123);
        assert_eq!(parse_timestamp("2025-12-20T03:06:40Z").unwrap(), 1_766_200_000_000);
        assert_eq!(parse_timestamp("2025-12-20T04:06:40.5+01:00").unwrap(), 1_766_200_000_500);
        use chrono::TimeZone as _;
        let local =
            chrono::Local.with_ymd_and_hms(2025, 12, 20, 3, 6, 0).unwrap().timestamp_millis();
        for text in ["2025-12-20 03:06", "2025-12-20T03:06", "2025-12-20 03:06:00"] {
            assert_eq!(parse_timestamp(text).unwrap().cast_signed(), local, "{text}");
        }
        assert_eq!(time(1_766_200_000_123).text, "2025-12-20T03:06:40.123Z");
        for wrong in ["yesterday", "", "2025-13-01 00:00", "17662"] {
            assert!(
                parse_timestamp(wrong).unwrap_err().to_string().contains("is not a valid time"),
                "{wrong}"
            );
        }
    }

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

    #[test]
    fn parses_periods() {
        assert_eq!(
            ["30m", "1h", "2d"].map(|text| parse_period(text).unwrap()),
            [1800, 3600, 172_800]
        );
        for wrong in ["", "1", "h", "0h", "1.5h", "\u{e9}", "99999999999999999d"] {
            assert!(parse_period(wrong).is_err(), "{wrong}");
        }
    }
}
