//! Resolves the names in a query for one user, and plans it.
//!
//! A Stela database is a PostgreSQL database with the schema `public`. [`tables`] caches the definitions of its tables.
//! The [`system`] tables and the [`functions`] that describe them use a [`snapshot`] that is taken for each statement.
//! Every request carries the user's credentials, so the cluster decides what is visible.

mod builtins;
mod context;
mod functions;
mod rows;
mod snapshot;
mod system;
mod tables;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use datafusion::arrow::datatypes::DataType;
use datafusion::catalog::TableProvider;
use datafusion::common::{Result, TableReference, not_impl_err};
use datafusion::execution::SessionState;
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::sqlparser::ast::Statement;
use stela_client::{Client, Code};

use self::context::PlanningContext;
use self::snapshot::{PUBLIC_SCHEMA, Snapshot};
use self::system::SystemTable;
use self::tables::{OpenTable, TableCache};
use crate::as_of::AsOfPlanner;
use crate::dialect::{self, ColumnNames, Introspection};
use crate::error::{SqlError, sqlstate};
use crate::scan::StelaTable;

/// The database that holds the tables outside any Stela database, unless a Stela database has this name.
pub const DEFAULT_DATABASE: &str = "stela";
/// A name for the same tables that no Stela database can have.
const ROOT_DATABASE: &str = "/";
/// The database to which tools such as `psql --list` connect in order to find the others.
const MAINTENANCE_DATABASE: &str = "postgres";

/// The databases and tables as one session sees them.
pub struct Catalog {
    client: Client,
    user: String,
    database: String,
    /// The name under which the session lists the tables outside any Stela database.
    root_database: &'static str,
    tables: TableCache,
}

/// A planned query.
pub struct Planned {
    /// The plan, which is neither analyzed nor optimized.
    pub plan: LogicalPlan,
    /// The names that PostgreSQL would give the result's columns. They may repeat.
    pub column_names: Vec<String>,
    /// The facts on which the plan relies.
    pub dependencies: Dependencies,
}

/// The facts that must still hold when a plan is reused.
#[derive(Clone, Default)]
pub struct Dependencies {
    tables: Vec<Arc<OpenTable>>,
    /// Whether the plan contains settings, rows of system tables, or the evaluated arguments of a table function.
    pub is_single_use: bool,
}

impl Catalog {
    /// Selects a database, which must exist and be readable for the client's user.
    pub async fn open(client: Client, database: &str, user: &str) -> Result<Self> {
        let mut databases = client.databases().await.map_err(SqlError::from)?;
        let exists = |name: &str| databases.iter().any(|existing| existing == name);
        let root_database = if exists(DEFAULT_DATABASE) { ROOT_DATABASE } else { DEFAULT_DATABASE };

        let database = match database {
            name if exists(name) => name,
            "" | DEFAULT_DATABASE | ROOT_DATABASE | MAINTENANCE_DATABASE => root_database,
            name => {
                databases.push(root_database.to_owned());
                let choices = databases.join(", ");
                let message = format!(
                    "database \"{name}\" does not exist, or you may not read it; use one of: {choices}"
                );
                return Err(SqlError::new(sqlstate::INVALID_CATALOG_NAME, message).into());
            }
        };

        let tables = TableCache::new(client.clone());
        Ok(Self {
            client,
            user: user.to_owned(),
            database: database.to_owned(),
            root_database,
            tables,
        })
    }

    /// Plans a query or an `EXPLAIN`. The settings are those that `SHOW ALL` lists.
    pub async fn plan(
        &self,
        state: &SessionState,
        mut statement: Statement,
        settings: &[(String, String)],
        parameter_types: &[Option<DataType>],
    ) -> Result<Planned> {
        let mut references = dialect::table_references(&statement)?;
        let system_tables = self.take_system_tables(&mut references)?;

        // Translate the statement into DataFusion's dialect.
        if references.is_empty() && !system_tables.is_empty() {
            let empty_tables = system_tables.iter().filter(|(_, table)| table.is_always_empty());
            let empty_tables = empty_tables.map(|(reference, _)| reference.clone()).collect();
            let is_aggregate = |name: &str| state.aggregate_functions().contains_key(name);
            Introspection { empty_tables, is_aggregate: &is_aggregate }.simplify(&mut statement)?;
        }
        let names = ColumnNames::assign(&mut statement);
        dialect::rewrite(&mut statement)?;

        // Planning is synchronous, so everything that it needs from the cluster is fetched first.
        let mut snapshot = Snapshot::new(&self.user, &self.database, settings);
        let needs_listing = system_tables.values().any(|table| table.is_generated())
            || dialect::calls_function(&statement, functions::needs_listing);
        if needs_listing {
            self.list_objects(&mut snapshot).await?;
        }

        let mut dependencies = Dependencies::default();
        let mut providers: HashMap<_, Arc<dyn TableProvider>> = HashMap::new();
        for reference in &references {
            let (table, mut provider) = self.open_table(reference, state).await?;
            // The optimizer builds the hash table of a join from the smaller side.
            if references.len() > 1
                && let Some(rows) = self.tables.estimate_rows(&table).await
            {
                provider = provider.with_row_estimate(rows);
            }
            providers.insert(reference.clone(), Arc::new(provider));
            dependencies.tables.push(table);
        }
        for (reference, table) in system_tables {
            providers.insert(reference, table.provider(&snapshot)?);
        }

        let context =
            PlanningContext::new(state, providers, snapshot, AsOfPlanner(self.client.clone()));
        let plan = context.plan(statement, parameter_types)?;
        dialect::check_subqueries(&plan)?;
        dialect::check_common_types(&plan)?;
        dependencies.is_single_use = needs_listing || context.is_single_use();
        Ok(Planned { column_names: names.of(plan.schema()), plan, dependencies })
    }

    /// Returns whether a plan with these dependencies may be reused.
    pub async fn is_current(&self, dependencies: &Dependencies) -> Result<bool> {
        for planned in &dependencies.tables {
            let current = self
                .tables
                .open(planned.handle.db(), planned.handle.name())
                .await
                .map_err(SqlError::from)?;
            if !Arc::ptr_eq(planned, &current) {
                return Ok(false);
            }
        }
        Ok(!dependencies.is_single_use)
    }

    /// Shortens the optional waits for the nameservers, so that they fit into this timeout. Zero means none.
    pub fn set_statement_timeout(&mut self, timeout: Duration) {
        self.tables.set_statement_timeout(timeout);
    }

    /// Makes the next statement fetch the definitions of its tables again.
    pub fn invalidate(&self) {
        self.tables.invalidate();
    }

    /// Removes the system tables from the references, and returns them.
    fn take_system_tables(
        &self,
        references: &mut BTreeSet<TableReference>,
    ) -> Result<HashMap<TableReference, &'static SystemTable>> {
        let mut tables = HashMap::new();
        for reference in references.iter() {
            let Some(table) = system::find(reference) else { continue };
            if reference.catalog().is_some_and(|database| database != self.database) {
                return not_impl_err!(
                    "{reference} describes another database; connect to that database instead"
                );
            }
            tables.insert(reference.clone(), table);
        }

        references.retain(|reference| !tables.contains_key(reference));
        Ok(tables)
    }

    /// Opens `table`, `public.table`, `database.public.table`, or OpenMLDB's `database.table`. The name `table/index`
    /// selects the rows of a particular index.
    async fn open_table(
        &self,
        reference: &TableReference,
        state: &SessionState,
    ) -> Result<(Arc<OpenTable>, StelaTable)> {
        let database = match (reference.catalog(), reference.schema()) {
            (None, None | Some(PUBLIC_SCHEMA)) => self.database.as_str(),
            (Some(database), Some(PUBLIC_SCHEMA)) => database,
            (None, Some(database)) if !system::is_system_schema(database) => database,
            _ => return Err(self.undefined_table(reference).into()),
        };
        let table_and_index = reference.table().split_once('/');
        let name = table_and_index.map_or(reference.table(), |(table, _)| table);

        let table =
            self.tables.open(self.stela_database(database), name).await.map_err(|refusal| {
                match refusal.code {
                    Code::TableNotFound | Code::DatabaseNotFound => self.undefined_table(reference),
                    _ => refusal.into(),
                }
            })?;

        let handle = table.handle.clone();
        let provider = match table_and_index {
            Some((_, index)) => StelaTable::of_index(handle, index, state.config()),
            None => Some(StelaTable::new(handle, state.config())),
        };
        Ok((table, provider.ok_or_else(|| self.undefined_table(reference))?))
    }

    /// Adds the readable databases and the tables of the session's database to a snapshot.
    async fn list_objects(&self, snapshot: &mut Snapshot) -> Result<(), SqlError> {
        snapshot.databases = self.client.databases().await?;
        snapshot.databases.push(self.root_database.to_owned());

        let database = self.stela_database(&self.database);
        match self.client.admin().show_table(database, "", false).await {
            Ok(reply) => Ok(snapshot.add_tables(database, &reply.tables)?),
            Err(refusal) if refusal.code == Code::NotAllowed => Ok(()),
            Err(refusal) => Err(refusal.into()),
        }
    }

    /// Returns the cluster's name for a database.
    fn stela_database<'a>(&self, name: &'a str) -> &'a str {
        if name == self.root_database || name == ROOT_DATABASE { "" } else { name }
    }

    fn undefined_table(&self, reference: &TableReference) -> SqlError {
        let message = format!(
            "relation \"{reference}\" does not exist; the current database is \"{}\", and a name with capitals \
             needs quotes",
            self.database
        );
        SqlError::new(sqlstate::UNDEFINED_TABLE, message)
    }
}
