//! `stela openmldb import`: imports tables from OpenMLDB tablet directories.

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::survey::Table;
use anyhow::{Context as _, Result, bail, ensure};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use stela_client::{Client, Code, Options, Refusal, TableHandle, WriteError};
use stela_proto::nameserver as pb;
use stela_terminal::table_name::{Scope, TableName};
use stela_types::plural::pluralize;
use stela_types::schema::{self, Ttl};
use stela_types::wire;

use super::checkpoints::{CheckpointStore, ImportCheckpoint, MigrationState};
use super::compare::{self, Tally};
use super::partition_import::{PartitionImport, PartitionOutcome};
use super::{
    EXIT_PARTIAL, Source, best_replica, definition, evident_problems, name, sql_export_hint,
};
use stela_terminal::table_args::ClusterSelector;

/// How long a batch is retried before the import fails. It is longer than any failover.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_CONCURRENT_PARTITIONS: usize = 4;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The number of problems per table that are reported individually.
const MAX_REPORTED_PROBLEMS: usize = 20;

/// The arguments of `stela openmldb import`.
#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "\
Databases, columns, indexes, TTLs and partitions are preserved. At the end the rows of each table are \
counted and compared with those in the directories.

After an interruption the same command resumes, and stores nothing twice. Until all tables are complete, table \
openmldb_import records the progress.

The exit status is 0 if everything is stored, 3 if something was lost or left out, and 1 if a table could not be imported.

Example: stela openmldb import /mnt/tablet1/db /mnt/tablet2/db --nameservers 10.0.0.1:6527")]
pub struct Args {
    #[command(flatten)]
    pub(super) source: Source,
    #[command(flatten)]
    pub(super) at: ClusterSelector,
    /// A new name for the table, as TABLE or DB/TABLE, if only one is imported
    #[arg(long = "as", value_name = "NAME")]
    pub(super) new_name: Option<String>,
    /// The number of replicas per partition (default: as in OpenMLDB, limited to the number of tablets)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) replicas: Option<u32>,
    /// Import what is left of corrupt or incomplete tables
    #[arg(long, alias = "skip-damaged")]
    pub(super) skip_corrupt: bool,
    /// Do not apply TTLs. By default, rows older than their table's TTL expire once all rows are stored
    #[arg(long)]
    pub(super) keep_expired: bool,
}

pub(super) fn run(args: Args) -> Result<ExitCode> {
    let (tables, may_lack_table) = args.source.tables()?;
    tables.iter().for_each(super::warn_about_log_tails);
    ensure!(
        args.new_name.is_none() || tables.len() == 1,
        "--as names one table, and there are {}: choose it with --table",
        tables.len()
    );
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(Box::pin(import(args, tables, may_lack_table)))
}

async fn import(args: Args, tables: Vec<Table>, may_lack_table: bool) -> Result<ExitCode> {
    let client = Client::connect(Options { timeout: RETRY_TIMEOUT, ..args.at.options() }).await?;
    let marks = CheckpointStore::open(&client).await?;
    let (mut failed, mut is_partial) = (
        false,
        may_lack_table
            || tables.iter().any(|table| super::is_torn(table) || super::is_ambiguous(table)),
    );
    for table in tables {
        let source_name = name(&table);
        if let Some(reason) = &table.unsupported {
            stela_terminal::eprint_error(&format!(
                "{source_name} is left out: {reason}: {}",
                sql_export_hint(&table)
            ));
            is_partial = true;
            continue;
        }
        let (args, client, marks) = (&args, &client, &marks);
        let one = TableImport {
            args,
            client,
            marks,
            table: Arc::new(table),
            final_state: MigrationState::Complete,
        };
        let done = match one.define().await {
            Ok(defined) => one.import(&defined).await,
            Err(error) => Err(error),
        };
        match done {
            Ok(is_complete) => is_partial |= !is_complete,
            Err(error) => {
                let is_cluster_error =
                    error.chain().any(|cause| cause.is::<Refusal>() || cause.is::<WriteError>());
                let remedy = if is_cluster_error {
                    "; fix this, and run the same command to resume"
                } else {
                    ""
                };
                stela_terminal::eprint_error(&format!("{source_name}: {error:#}{remedy}"));
                failed = true;
            }
        }
    }
    match marks.drop_if_complete().await {
        Err(error) if !failed => return Err(error),
        _ => {} // the cause was already reported
    }
    Ok(match (failed, is_partial) {
        (true, _) => ExitCode::FAILURE,
        (false, true) => EXIT_PARTIAL.into(),
        (false, false) => ExitCode::SUCCESS,
    })
}

/// The import of one table.
pub(super) struct TableImport<'a> {
    pub(super) args: &'a Args,
    pub(super) client: &'a Client,
    pub(super) marks: &'a CheckpointStore,
    pub(super) table: Arc<Table>,
    /// The state that the table gets once all rows are stored.
    pub(super) final_state: MigrationState,
}

impl TableImport<'_> {
    /// Returns the definition that the table will have in Stela.
    pub(super) async fn define(&self) -> Result<schema::Table> {
        let tablets = self.client.tablets().await?.iter().filter(|tablet| tablet.online).count();
        let tablets = u32::try_from(tablets).unwrap_or(u32::MAX).max(1);
        let wanted = self.args.replicas.unwrap_or(self.table.replicas.max(1));
        if self.args.replicas.is_none() && wanted > tablets {
            stela_terminal::eprint_status(&format!(
                "{}: it had {wanted} replicas, and gets {tablets}, since there are no more tablets",
                name(&self.table)
            ));
        }
        let replicas = self.args.replicas.unwrap_or(wanted.min(tablets));
        let (db, new_name) = match self.args.new_name.as_deref() {
            Some(text) => TableName::new(text, Scope::Preferred(&self.table.db)).literal(),
            None => (self.table.db.as_str(), self.table.name.as_str()),
        };
        Ok(schema::Table {
            db: db.to_owned(),
            ..definition::define(&self.table, new_name, replicas)?
        })
    }

    /// Imports the table. Returns `true` if no rows were lost.
    pub(super) async fn import(&self, defined: &schema::Table) -> Result<bool> {
        let (known, to) = (evident_problems(&self.table), defined.full_name());
        if let Some(first) = known.first().filter(|_| !self.args.skip_corrupt) {
            let more = match known.len() {
                1 => String::new(),
                all => format!(" ({} more: see stela openmldb inspect)", all - 1),
            };
            bail!("{first}{more}; --skip-corrupt imports the other rows");
        }
        if self.state(defined).await? == Some(MigrationState::Complete) {
            let tid = self.client.table(&defined.db, &defined.name).await?.tid();
            for copy in self.table.parts.iter().filter_map(best_replica) {
                let mark = self.marks.import_checkpoint(tid, copy.pid).await?.unwrap_or_default();
                ensure!(
                    mark.copy == ImportCheckpoint::replica_id(&self.table, copy),
                    "table {to} was imported from other files: drop it, or give another name with --as"
                );
            }
            stela_terminal::print_stdout(&format!("{to}: it is complete already\n"));
            return Ok(known.is_empty());
        }
        let handle = self.create(defined, MigrationState::Begun).await?;
        let started = Instant::now();
        let (read, refused, mut found) = self.import_partitions(&handle).await?;
        let stored = compare::tally_stored(self.client, &handle).await?;
        ensure!(
            stored == read,
            "{} rows were read and {} are stored, or they differ: drop table {to}, and import it again",
            read.rows,
            stored.rows
        );
        if !self.args.keep_expired {
            self.set_ttls(defined).await?;
        }
        self.marks.set_state(&to, self.final_state).await?;
        found.retain(|problem| !known.contains(problem));
        let lost: Vec<&String> = known.iter().chain(&found).collect();
        lost.iter()
            .take(MAX_REPORTED_PROBLEMS)
            .for_each(|problem| stela_terminal::eprint_status(&format!("{to}: {problem}")));
        if lost.len() > MAX_REPORTED_PROBLEMS {
            stela_terminal::eprint_status(&format!(
                "{to}: {} more",
                lost.len() - MAX_REPORTED_PROBLEMS
            ));
        }
        let state = match (lost.is_empty(), refused) {
            (true, 0) if super::is_ambiguous(&self.table) => {
                "from one of several diverged copies".to_owned()
            }
            (true, 0) if self.final_state == MigrationState::Follows => "from its files".to_owned(),
            (true, 0) => "complete".to_owned(),
            (_, 0) => "what is left of it".to_owned(),
            (_, refused) => format!("and {refused} were not taken"),
        };
        stela_terminal::print_stdout(&format!(
            "{to}: {} rows in {}, {state}: counted and compared, after {:.0?}\n",
            stored.rows,
            pluralize(defined.partition_num, "partition", "partitions"),
            started.elapsed()
        ));
        Ok(lost.is_empty() && refused == 0)
    }

    /// Returns the migration state of the table, or `None` if it does not exist or was not created by a migration.
    pub(super) async fn state(&self, defined: &schema::Table) -> Result<Option<MigrationState>> {
        match self.client.table(&defined.db, &defined.name).await {
            Ok(_) => self.marks.state(&defined.full_name()).await,
            Err(e) if matches!(e.code, Code::TableNotFound | Code::DatabaseNotFound) => Ok(None),
            Err(e) => Err(e.into()),
        }
    }

    /// Creates the table without TTLs, or returns the existing one if an earlier run left it in `as_state`.
    pub(super) async fn create(
        &self,
        defined: &schema::Table,
        as_state: MigrationState,
    ) -> Result<Arc<TableHandle>> {
        let (db, to) = (&defined.db, defined.full_name());
        let state = self.marks.state(&to).await?;
        match self.client.table(db, &defined.name).await {
            Ok(handle) if state == Some(as_state) => return Ok(handle),
            Ok(_) => bail!("table {to} exists already: drop it, or give another name with --as"),
            Err(e) if matches!(e.code, Code::TableNotFound | Code::DatabaseNotFound) => {}
            Err(e) => return Err(e.into()),
        }
        if !db.is_empty() {
            match self.client.create_db(db).await {
                Err(e) if e.code != Code::DatabaseExists => {
                    return Err(e).with_context(|| format!("database {db}"));
                }
                _ => {}
            }
        }
        let mut without_ttl = defined.clone();
        for index in &mut without_ttl.indexes {
            index.ttl = Ttl { abs: 0, lat: 0, ..index.ttl };
        }
        self.marks.set_state(&to, as_state).await?;
        self.client.admin().create(&without_ttl).await?;
        super::warn_about_defaults(&self.table);
        let handle = self.client.table(db, &defined.name).await?;
        self.marks.set_indexes(handle.tid(), defined).await?;
        Ok(handle)
    }

    /// Imports all partitions. Returns the tally of the accepted rows, the number of rejected rows, and the problems.
    async fn import_partitions(&self, to: &Arc<TableHandle>) -> Result<(Tally, u64, Vec<String>)> {
        let copies: Vec<_> = self.table.parts.iter().filter_map(best_replica).collect();
        let feeds: Vec<PartitionImport> = copies
            .iter()
            .map(|copy| PartitionImport {
                client: self.client.clone(),
                target: to.clone(),
                marks: self.marks.clone(),
                table: self.table.clone(),
                replica: (*copy).clone(),
                encoding: self.args.source.wanted.encoding,
                skip_corrupt: self.args.skip_corrupt,
                reached: Arc::new(AtomicU64::new(0)),
            })
            .collect();
        let all = stream::iter(&feeds)
            .map(PartitionImport::run)
            .buffer_unordered(MAX_CONCURRENT_PARTITIONS);
        let mut outcomes = std::pin::pin!(all.try_collect::<Vec<PartitionOutcome>>());
        let mut progress_timer = tokio::time::interval_at(
            (Instant::now() + PROGRESS_INTERVAL).into(),
            PROGRESS_INTERVAL,
        );
        let started = Instant::now();
        let outcomes = loop {
            tokio::select! {
                outcomes = &mut outcomes => break outcomes?,
                _ = progress_timer.tick() => stela_terminal::eprint_status(&format_progress(&feeds, started.elapsed())),
            }
        };
        let (mut read, mut refused, mut lost) = (Tally::default(), 0, Vec::new());
        for PartitionOutcome { mark, problems } in outcomes {
            read.rows += mark.read - mark.refused;
            read.sum = read.sum.wrapping_add(mark.sum);
            refused += mark.refused;
            lost.extend(problems);
        }
        Ok((read, refused, lost))
    }

    pub(super) async fn set_ttls(&self, defined: &schema::Table) -> Result<()> {
        let table = pb::TableName {
            db: defined.db.clone(),
            name: defined.name.clone(),
            ..Default::default()
        };
        let limited =
            defined.indexes.iter().filter(|index| index.ttl.abs != 0 || index.ttl.lat != 0);
        for index in limited {
            let ttl = pb::SetTtl { ttl: Some(wire::ttl(&index.ttl)), index: index.name.clone() };
            let change = pb::alter_table_request::Change::Ttl(ttl);
            self.client.admin().alter_table(table.clone(), change).await?;
        }
        Ok(())
    }
}

/// Formats the progress, weighted by file size, with an estimate of the remaining time.
fn format_progress(feeds: &[PartitionImport], elapsed: Duration) -> String {
    let (mut done, mut all) = (0.0, 0.0);
    for feed in feeds {
        let size = feed.replica.bytes as f64;
        done +=
            size * feed.reached.load(Ordering::Relaxed) as f64 / feed.replica.last.max(1) as f64;
        all += size;
    }
    let fraction = (done / f64::max(all, 1.0)).clamp(0.0, 1.0);
    let table = feeds.first().map(|feed| feed.target.schema().full_name()).unwrap_or_default();
    if fraction < 0.01 {
        return format!("{table}: starting");
    }
    let rest = elapsed.mul_f64((1.0 - fraction) / fraction);
    format!("{table}: {:.0} % is stored, about {:.0?} are left", fraction * 100.0, rest)
}
