//! `stela restore`: creates tables from a backup.

use std::process::ExitCode;

use anyhow::{Result, bail};
use stela_backup::catalog::{self, BackupFolder};
use stela_backup::location::BackupLocation;
use stela_backup::manifest::Backup;
use stela_backup::restore;
use stela_client::Client;
use stela_client::secure::Credentials;
use stela_terminal::table_name::{Scope, TableName};

use super::location::open;
use super::progress::ProgressReporter;
use crate::admin::time::{parse_timestamp, time_cell};
use crate::admin::{Cluster, block_on};
use crate::print::{Answer, Cell, Table};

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
    /// Restore rows that needed a login into a cluster that requires none
    #[arg(long)]
    insecure: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Runs `stela restore`.
///
/// # Errors
/// Returns an error that states the cause and the remedy.
pub(crate) fn restore(args: Args) -> Result<ExitCode> {
    let Args {
        name,
        from,
        at,
        db,
        table,
        new_name,
        replicas,
        keep_expired,
        schedule,
        insecure,
        cluster,
    } = args;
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
        open_target: open_target(insecure),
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
            let state = if restored.time == 0 { Cell::none() } else { time_cell(restored.time) };
            table.push(vec![Cell::text(db), Cell::text(name), state, backup]);
        }
        let failed = !restored.omissions.is_empty();
        cluster.print_answer(&Answer { failed, ..Answer::table(table) })
    })
}

fn open_target(insecure: bool) -> restore::OpenTarget {
    let Credentials { user, token, tls_cert, peer_secrets, .. } = crate::credentials::applied();
    if insecure {
        restore::OpenTarget::Accept
    } else if user.is_some() || token.is_some() || tls_cert.is_some() || peer_secrets.is_some() {
        restore::OpenTarget::Secure
    } else {
        restore::OpenTarget::Refuse
    }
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
