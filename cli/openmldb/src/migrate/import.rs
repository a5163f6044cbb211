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
    pub(super) cluster: ClusterSelector,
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
    for table in &tables {
        super::warn_about_log_tails(table);
    }
    ensure!(
        args.new_name.is_none() || tables.len() == 1,
        "--as names one table, and there are {}: choose it with --table",
        tables.len()
    );

    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(Box::pin(import(args, tables, may_lack_table)))
}

async fn import(args: Args, tables: Vec<Table>, may_lack_table: bool) -> Result<ExitCode> {
    let client =
        Client::connect(Options { timeout: RETRY_TIMEOUT, ..args.cluster.options() }).await?;
    let checkpoints = CheckpointStore::open(&client).await?;

    // A failed table does not keep the others from being imported.
    let mut failed = false;
    let mut is_partial = may_lack_table
        || tables.iter().any(|table| super::is_torn(table) || super::is_ambiguous(table));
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

        let import = TableImport {
            args: &args,
            client: &client,
            checkpoints: &checkpoints,
            table: Arc::new(table),
            final_state: MigrationState::Complete,
        };
        let result = match import.define().await {
            Ok(defined) => import.import(&defined).await,
            Err(error) => Err(error),
        };
        match result {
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

    // After a failure, the cause of an error in the cleanup has already been reported.
    let cleanup = checkpoints.drop_if_complete().await;
    if failed {
        return Ok(ExitCode::FAILURE);
    }
    cleanup?;
    Ok(if is_partial { EXIT_PARTIAL.into() } else { ExitCode::SUCCESS })
}

/// The import of one table.
pub(super) struct TableImport<'a> {
    pub(super) args: &'a Args,
    pub(super) client: &'a Client,
    pub(super) checkpoints: &'a CheckpointStore,
    pub(super) table: Arc<Table>,
    /// The state that the table gets once all rows are stored.
    pub(super) final_state: MigrationState,
}

impl TableImport<'_> {
    /// Returns the definition that the table will have in Stela.
    pub(super) async fn define(&self) -> Result<schema::Table> {
        let tablets = self.client.tablets().await?.iter().filter(|tablet| tablet.online).count();
        let tablets = u32::try_from(tablets).unwrap_or(u32::MAX).max(1);
        let desired = self.args.replicas.unwrap_or(self.table.replicas.max(1));
        if self.args.replicas.is_none() && desired > tablets {
            stela_terminal::eprint_status(&format!(
                "{}: it had {desired} replicas, and gets {tablets}, since there are no more tablets",
                name(&self.table)
            ));
        }
        let replicas = self.args.replicas.unwrap_or(desired.min(tablets));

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
        let evident = evident_problems(&self.table);
        let table_name = defined.full_name();
        if !self.args.skip_corrupt
            && let Some(first) = evident.first()
        {
            let more = match evident.len() {
                1 => String::new(),
                count => format!(" ({} more: see stela openmldb inspect)", count - 1),
            };
            bail!("{first}{more}; --skip-corrupt imports the other rows");
        }

        if self.state(defined).await? == Some(MigrationState::Complete) {
            self.check_same_files(defined).await?;
            stela_terminal::print_stdout(&format!("{table_name}: it is complete already\n"));
            return Ok(evident.is_empty());
        }

        let handle = self.create(defined, MigrationState::Begun).await?;
        let started = Instant::now();
        let TableOutcome { accepted, refused, mut problems } =
            self.import_partitions(&handle).await?;

        // The rows are compared before the TTLs are applied, since some may expire immediately.
        let stored = compare::tally_stored(self.client, &handle).await?;
        ensure!(
            stored == accepted,
            "{} rows were read and {} are stored, or they differ: drop table {table_name}, and import it again",
            accepted.rows,
            stored.rows
        );
        if !self.args.keep_expired {
            self.set_ttls(defined).await?;
        }
        self.checkpoints.set_state(&table_name, self.final_state).await?;

        // Reading has reported the evident problems a second time.
        problems.retain(|problem| !evident.contains(problem));
        let lost: Vec<&String> = evident.iter().chain(&problems).collect();
        report_problems(&table_name, &lost);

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
            "{table_name}: {} rows in {}, {state}: counted and compared, after {:.0?}\n",
            stored.rows,
            pluralize(defined.partition_num, "partition", "partitions"),
            started.elapsed()
        ));
        Ok(lost.is_empty() && refused == 0)
    }

    /// Fails unless an already complete table was imported from the same files.
    async fn check_same_files(&self, defined: &schema::Table) -> Result<()> {
        let tid = self.client.table(&defined.db, &defined.name).await?.tid();
        for replica in self.table.parts.iter().filter_map(best_replica) {
            let checkpoint =
                self.checkpoints.import_checkpoint(tid, replica.pid).await?.unwrap_or_default();
            ensure!(
                checkpoint.copy == ImportCheckpoint::replica_id(&self.table, replica),
                "table {} was imported from other files: drop it, or give another name with --as",
                defined.full_name()
            );
        }
        Ok(())
    }

    /// Returns the migration state of the table, or `None` if it does not exist or was not created by a migration.
    pub(super) async fn state(&self, defined: &schema::Table) -> Result<Option<MigrationState>> {
        match self.client.table(&defined.db, &defined.name).await {
            Ok(_) => self.checkpoints.state(&defined.full_name()).await,
            Err(e) if matches!(e.code, Code::TableNotFound | Code::DatabaseNotFound) => Ok(None),
            Err(e) => Err(e.into()),
        }
    }

    /// Creates the table without TTLs, or returns the existing one if an earlier attempt left it in `as_state`.
    pub(super) async fn create(
        &self,
        defined: &schema::Table,
        as_state: MigrationState,
    ) -> Result<Arc<TableHandle>> {
        let db = &defined.db;
        let table_name = defined.full_name();
        let state = self.checkpoints.state(&table_name).await?;
        match self.client.table(db, &defined.name).await {
            Ok(handle) if state == Some(as_state) => return Ok(handle),
            Ok(_) => {
                bail!("table {table_name} exists already: drop it, or give another name with --as")
            }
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

        // The state is stored first, so that a resumed import recognizes the table as its own.
        self.checkpoints.set_state(&table_name, as_state).await?;
        self.client.admin().create(&without_ttl).await?;
        super::warn_about_defaults(&self.table);

        let handle = self.client.table(db, &defined.name).await?;
        self.checkpoints.set_indexes(handle.tid(), defined).await?;
        Ok(handle)
    }

    /// Imports all partitions, and prints the progress meanwhile.
    async fn import_partitions(&self, handle: &Arc<TableHandle>) -> Result<TableOutcome> {
        let replicas: Vec<_> = self.table.parts.iter().filter_map(best_replica).collect();
        let imports: Vec<PartitionImport> = replicas
            .iter()
            .map(|replica| PartitionImport {
                client: self.client.clone(),
                target: handle.clone(),
                checkpoints: self.checkpoints.clone(),
                table: self.table.clone(),
                replica: (*replica).clone(),
                encoding: self.args.source.selection.encoding,
                skip_corrupt: self.args.skip_corrupt,
                reached: Arc::new(AtomicU64::new(0)),
            })
            .collect();

        let running = stream::iter(&imports)
            .map(PartitionImport::run)
            .buffer_unordered(MAX_CONCURRENT_PARTITIONS);
        let mut outcomes = std::pin::pin!(running.try_collect::<Vec<PartitionOutcome>>());
        let mut progress_timer = tokio::time::interval_at(
            (Instant::now() + PROGRESS_INTERVAL).into(),
            PROGRESS_INTERVAL,
        );
        let started = Instant::now();
        let outcomes = loop {
            tokio::select! {
                outcomes = &mut outcomes => break outcomes?,
                _ = progress_timer.tick() => {
                    stela_terminal::eprint_status(&format_progress(&imports, started.elapsed()));
                }
            }
        };

        let mut total = TableOutcome::default();
        for PartitionOutcome { checkpoint, problems } in outcomes {
            total.accepted.rows += checkpoint.read - checkpoint.refused;
            total.accepted.sum = total.accepted.sum.wrapping_add(checkpoint.sum);
            total.refused += checkpoint.refused;
            total.problems.extend(problems);
        }
        Ok(total)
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

/// The result of importing all partitions of a table.
#[derive(Default)]
struct TableOutcome {
    accepted: Tally,
    /// The number of rows that the table rejected.
    refused: u64,
    problems: Vec<String>,
}

/// Prints the first problems of a table, and the number of the others.
fn report_problems(table_name: &str, problems: &[&String]) {
    for problem in problems.iter().take(MAX_REPORTED_PROBLEMS) {
        stela_terminal::eprint_status(&format!("{table_name}: {problem}"));
    }
    if problems.len() > MAX_REPORTED_PROBLEMS {
        let omitted = problems.len() - MAX_REPORTED_PROBLEMS;
        stela_terminal::eprint_status(&format!("{table_name}: {omitted} more"));
    }
}

/// Formats the progress, weighted by file size, with an estimate of the remaining time.
fn format_progress(imports: &[PartitionImport], elapsed: Duration) -> String {
    let mut stored_bytes = 0.0;
    let mut total_bytes = 0.0;
    for import in imports {
        let size = import.replica.bytes as f64;
        // The position in the log approximates the fraction of the replica's bytes that is stored.
        stored_bytes += size * import.reached.load(Ordering::Relaxed) as f64
            / import.replica.last.max(1) as f64;
        total_bytes += size;
    }

    let fraction = (stored_bytes / f64::max(total_bytes, 1.0)).clamp(0.0, 1.0);
    let table =
        imports.first().map(|import| import.target.schema().full_name()).unwrap_or_default();
    if fraction < 0.01 {
        return format!("{table}: starting");
    }
    let remaining = elapsed.mul_f64((1.0 - fraction) / fraction);
    format!("{table}: {:.0} % is stored, about {:.0?} are left", fraction * 100.0, remaining)
}
