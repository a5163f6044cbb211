//! `stela table list`, `create` and `drop`.

use std::process::ExitCode;

use anyhow::{Context as _, Result, bail, ensure};
use stela_client::NewTable;
use stela_terminal::table_name::{Scope, TableName};
use stela_types::code::Code;
use stela_types::options::TableOption;
use stela_types::schema::{Column, ColumnType, Ttl};

use super::{Cluster, confirm, with_prefix};
use crate::options;
use crate::print::{Answer, Cell, Table};

/// The arguments that name one table.
#[derive(clap::Args, Clone, Debug)]
struct Target {
    /// The table, as TABLE, DB/TABLE or DB.TABLE
    table: String,
    /// The table's database
    #[arg(long, value_name = "NAME")]
    db: Option<String>,
}

impl Target {
    fn name(&self) -> TableName<'_> {
        TableName::new(&self.table, self.db.as_deref().map_or(Scope::Cluster, Scope::Required))
    }
}

/// The arguments of `stela table create`.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    target: Target,
    /// The columns; a table without any stores a key, a time and a value
    #[arg(value_name = "COLUMN:TYPE", value_parser = parse_column, requires = "key")]
    columns: Vec<Column>,
    /// The key columns of an index; repeat the flag for further indexes
    #[arg(long, value_name = "COL,...", requires = "columns")]
    key: Vec<String>,
    /// The column that orders the rows of a key (default: the time of the put)
    #[arg(long, value_name = "COL", requires = "key")]
    time: Option<String>,
    /// The number of partitions
    #[arg(long, value_name = "N", value_parser = parse_count)]
    partitions: Option<u32>,
    /// The number of replicas per partition
    #[arg(long, value_name = "N", value_parser = parse_count)]
    replicas: Option<u32>,
    /// Expire rows that are older than this; 0 means never
    #[arg(long, value_name = "N")]
    ttl_minutes: Option<u64>,
    /// Keep only this many rows per key; 0 means all
    #[arg(long, value_name = "N")]
    ttl_rows: Option<u64>,
    /// A table option, such as min_insync=2; repeat the flag for further options
    #[arg(long = "option", value_name = "OPTION=VALUE")]
    options: Vec<String>,
    /// Create the database if it does not exist
    #[arg(long)]
    create_db: bool,
    /// Succeed if the table exists with these columns and indexes
    #[arg(long)]
    if_not_exists: bool,
    #[command(flatten)]
    cluster: Cluster,
}

impl CreateArgs {
    /// Checks the options, and the columns that the indexes name.
    fn validate(&self) -> Result<()> {
        if let Some(word) = self.options.iter().find(|word| !options::is_option(word)) {
            let forms: Vec<_> = TableOption::ALL
                .iter()
                .map(|option| format!("{}={}", option.name, option.syntax))
                .collect();
            bail!("invalid table option '{word}': use one of {}", forms.join(", "));
        }
        options::parse_new(&self.options)?;

        let names: Vec<&str> = self.columns.iter().map(|column| column.name.as_str()).collect();
        let keys = self.key.iter().flat_map(|key| key.split(',')).map(|name| ("--key", name));
        for (flag, name) in keys.chain(self.time.as_deref().map(|name| ("--time", name))) {
            ensure!(
                names.contains(&name),
                "{flag} names the unknown column '{name}': use one of {}",
                names.join(", ")
            );
        }
        Ok(())
    }

    fn definition(&self, db: &str, name: &str) -> NewTable {
        let mut table = NewTable::new(name).in_db(db);
        for column in &self.columns {
            table = table.column(&column.name, column.kind);
        }
        for key in &self.key {
            let columns: Vec<&str> = key.split(',').collect();
            table = table.index(&columns.join("_"), &columns, self.time.as_deref());
        }

        // Settings that are not given stay unspecified, so that the defaults of the database apply.
        if let Some(partitions) = self.partitions {
            table = table.partitions(partitions);
        }
        if let Some(replicas) = self.replicas {
            table = table.replicas(replicas);
        }
        if self.ttl_minutes.is_some() || self.ttl_rows.is_some() {
            table =
                table.ttl(Ttl::either(self.ttl_minutes.unwrap_or(0), self.ttl_rows.unwrap_or(0)));
        }
        for (option, value) in self.options.iter().filter_map(|word| word.split_once('=')) {
            table = table.option(option, value);
        }

        table
    }
}

/// The arguments of `stela table drop`.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct DropArgs {
    #[command(flatten)]
    target: Target,
    /// Succeed if the table does not exist
    #[arg(long)]
    if_exists: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    cluster: Cluster,
}

pub(super) fn parse_count(text: &str) -> Result<u32> {
    text.parse::<u32>()
        .ok()
        .filter(|count| *count > 0)
        .context("it must be a positive 32-bit integer")
}

fn parse_column(text: &str) -> Result<Column> {
    let (name, kind) = text
        .rsplit_once(':')
        .context("a column must have a name and a type, as in celsius:double")?;
    let kind = ColumnType::parse(&kind.to_lowercase()).with_context(|| {
        format!("unknown type '{kind}': use bool, smallint, int, bigint, float, double, string, date or timestamp")
    })?;
    Ok(Column { name: name.to_owned(), kind, not_null: false })
}

fn full_name(db: &str, name: &str) -> String {
    if db.is_empty() { name.to_owned() } else { format!("{db}/{name}") }
}

/// Lists the tables of one database, or all tables that the user may read.
pub(super) async fn list_tables(db: Option<&str>, cluster: &Cluster) -> Result<ExitCode> {
    let client = cluster.connect().await?;
    if let Some(db) = db.filter(|db| !db.is_empty()) {
        // The nameserver would list a missing database as an empty one.
        client
            .admin()
            .use_db(db)
            .await
            .map_err(with_prefix(&format!("cannot list database '{db}'")))?;
    }

    let reply = client.admin().show_table(db.unwrap_or_default(), "", db.is_none()).await;
    let reply = reply.map_err(with_prefix("cannot list the tables"))?;
    let mut tables: Vec<_> = reply.tables.into_iter().filter_map(|row| row.table).collect();
    tables.retain(|table| db.is_none_or(|db| table.db == db));
    tables.sort_by(|a, b| (&a.db, &a.name).cmp(&(&b.db, &b.name)));

    let mut output = Table::new(&["database", "name", "partitions", "replicas"]);
    for table in tables {
        output.push(vec![
            Cell::text(table.db),
            Cell::text(table.name),
            Cell::number(table.partition_num),
            Cell::number(table.replica_num),
        ]);
    }
    cluster.print_answer(&Answer::table(output))
}

/// Creates a table, and its database if that is requested.
pub(super) async fn create_table(args: &CreateArgs) -> Result<ExitCode> {
    args.validate()?;
    let client = args.cluster.connect().await?;
    let (db, name) = super::resolve_new_table(&client, args.target.name()).await?;
    let table = full_name(db, name);

    let mut outcome = client.create_table(args.definition(db, name)).await;
    if outcome.as_ref().is_err_and(|error| error.code == Code::DatabaseNotFound) {
        ensure!(
            args.create_db,
            "cannot create table {table}: database '{db}' does not exist; --create-db creates it"
        );
        outcome = match client.create_db(db).await {
            Err(error) if error.code != Code::DatabaseExists => Err(error),
            _ => client.create_table(args.definition(db, name)).await,
        };
    }

    let exists = outcome.as_ref().is_err_and(|error| error.code == Code::TableExists);
    if exists && args.if_not_exists {
        // This call compares the existing table with the definition.
        outcome = client.create_table(args.definition(db, name).exist_ok()).await;
    }
    if let Err(error) = outcome {
        // The nameserver keeps OpenMLDB's prefix for the sake of the shells.
        let cause = error.text.trim_start_matches("check TableMeta failed! ");
        bail!("cannot create table {table}: {cause}");
    }

    let text =
        if exists { format!("table {table} exists") } else { format!("created table {table}") };
    args.cluster.print_answer(&Answer::done(text))
}

/// Drops a table after a confirmation.
pub(super) async fn drop_table(args: &DropArgs) -> Result<ExitCode> {
    let client = args.cluster.connect().await?;
    let (db, name) = args.target.name().resolve(&client).await?;
    let table = full_name(db, name);
    let is_confirmed =
        confirm(&format!("This drops table {table} with all of its rows."), args.yes)?;
    ensure!(is_confirmed, "table {table} was not dropped, because the answer was not yes");

    let text = match client.drop_table(db, name).await {
        Ok(()) => format!("dropped table {table}"),
        Err(error) if matches!(error.code, Code::TableNotFound | Code::DatabaseNotFound) => {
            ensure!(
                args.if_exists,
                "table {table} does not exist: stela table list shows the tables"
            );
            format!("table {table} does not exist")
        }
        Err(error) => bail!("cannot drop table {table}: {}", error.text),
    };
    args.cluster.print_answer(&Answer::done(text))
}
