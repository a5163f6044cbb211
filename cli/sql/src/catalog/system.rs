//! The tables of `pg_catalog` and `information_schema`.
//!
//! `system.sql` defines the tables that describe Stela's objects. `datafusion-pg-catalog` provides PostgreSQL's types
//! and keywords, and the columns of all other tables, which are empty.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion::catalog::{
    CatalogProviderList, MemTable, MemoryCatalogProviderList, TableProvider,
};
use datafusion::common::{Result, ScalarValue, TableReference};
use datafusion::sql::sqlparser::ast::{self, ArrayElemTypeDef, ColumnDef, ColumnOption, Statement};
use datafusion::sql::sqlparser::dialect::PostgreSqlDialect;
use datafusion::sql::sqlparser::parser::Parser;
use datafusion_pg_catalog::pg_catalog::context::EmptyContextProvider;
use datafusion_pg_catalog::pg_catalog::{
    PG_CATALOG_TABLES, PgCatalogSchemaProvider, PgCatalogTable,
};

use super::builtins::POSTGRES_CATALOG;
use super::rows::{self, Generator, Row};
use super::snapshot::Snapshot;

/// The library's tables whose rows also apply to Stela.
const POPULATED_TABLES: [&str; 5] = ["pg_am", "pg_opclass", "pg_range", "pg_tablespace", "pg_type"];

/// Rows are converted in batches, because they take far more memory than columns.
const BATCH_ROWS: usize = 1024;

/// The system tables by their qualified names.
static TABLES: LazyLock<HashMap<String, SystemTable>> =
    LazyLock::new(|| load_tables().expect("the embedded definitions are valid"));

/// The definition of a system table.
pub struct SystemTable {
    /// An OID that differs from that of every other relation.
    pub oid: usize,
    schema: SchemaRef,
    contents: Contents,
}

enum Contents {
    Fixed(Vec<RecordBatch>),
    /// The generator supplies the columns that have no default.
    Generated {
        generator: Generator,
        defaults: Vec<Option<ScalarValue>>,
    },
}

/// Returns whether a schema holds system tables.
pub fn is_system_schema(name: &str) -> bool {
    matches!(name, "pg_catalog" | "information_schema")
}

/// Finds a system table. As in PostgreSQL, `pg_catalog` precedes `public` in the search path.
pub fn find(reference: &TableReference) -> Option<&'static SystemTable> {
    let name = reference.table();
    match reference.schema() {
        Some(schema) if is_system_schema(schema) => TABLES.get(&format!("{schema}.{name}")),
        None if name.starts_with("pg_") => TABLES.get(&format!("pg_catalog.{name}")),
        _ => None,
    }
}

impl SystemTable {
    /// Returns whether the table lists a kind of object that Stela does not have.
    pub fn is_always_empty(&self) -> bool {
        matches!(&self.contents, Contents::Fixed(batches) if batches.is_empty())
    }

    /// Returns whether the rows depend on the snapshot.
    pub fn is_generated(&self) -> bool {
        matches!(self.contents, Contents::Generated { .. })
    }

    /// Returns the table with its rows.
    pub fn provider(&self, snapshot: &Snapshot) -> Result<Arc<dyn TableProvider>> {
        let batches = match &self.contents {
            Contents::Fixed(batches) => batches.clone(),
            Contents::Generated { generator, defaults } => {
                let mut rows = generator(snapshot).peekable();
                let mut batches = Vec::new();
                while rows.peek().is_some() {
                    batches.push(self.to_batch(rows.by_ref().take(BATCH_ROWS), defaults)?);
                }
                batches
            }
        };
        Ok(Arc::new(MemTable::try_new(self.schema.clone(), vec![batches])?))
    }

    fn to_batch(
        &self,
        rows: impl Iterator<Item = Row>,
        defaults: &[Option<ScalarValue>],
    ) -> Result<RecordBatch> {
        let mut rows: Vec<_> = rows.map(Vec::into_iter).collect();
        let mut columns = Vec::new();

        for (field, default) in self.schema.fields().iter().zip(defaults) {
            let values = match default {
                Some(value) => value.to_array_of_size(rows.len())?,
                None => ScalarValue::iter_to_array(rows.iter_mut().filter_map(Iterator::next))?,
            };
            columns.push(cast(&values, field.data_type())?);
        }
        Ok(RecordBatch::try_new(self.schema.clone(), columns)?)
    }
}

fn load_tables() -> Result<HashMap<String, SystemTable>> {
    let mut definitions = Vec::new();

    let no_catalogs: Arc<dyn CatalogProviderList> = Arc::new(MemoryCatalogProviderList::new());
    let library = PgCatalogSchemaProvider::try_new(
        no_catalogs,
        POSTGRES_CATALOG.clone(),
        EmptyContextProvider,
    )?;
    for name in PG_CATALOG_TABLES {
        if let Some(table) = library.build_table_by_name(name)? {
            definitions.push((format!("pg_catalog.{name}"), library_table(name, &table)?));
        }
    }

    // These definitions replace the library's, because they come later.
    for statement in Parser::parse_sql(&PostgreSqlDialect {}, include_str!("system.sql"))? {
        if let Statement::CreateTable(table) = statement {
            let name = table.name.to_string();
            let definition = declared_table(&name, &table.columns)?;
            definitions.push((name, definition));
        }
    }

    let numbered = definitions.into_iter().zip(1..);
    Ok(numbered
        .map(|((name, (schema, contents)), oid)| (name, SystemTable { oid, schema, contents }))
        .collect())
}

fn library_table(name: &str, table: &PgCatalogTable) -> Result<(SchemaRef, Contents)> {
    // The library marks OID columns with metadata, on which DataFusion's logical and physical plans can disagree.
    let marked_schema = table.schema();
    let fields = marked_schema
        .fields()
        .iter()
        .map(|field| Field::new(field.name(), field.data_type().clone(), true));
    let schema = Arc::new(Schema::new(fields.collect::<Vec<_>>()));

    let batches = match table {
        PgCatalogTable::Static(table) if POPULATED_TABLES.contains(&name) => table.data(),
        _ => &[],
    };
    let batches =
        batches.iter().map(|batch| RecordBatch::try_new(schema.clone(), batch.columns().to_vec()));
    let contents = Contents::Fixed(batches.collect::<Result<_, _>>()?);
    Ok((schema, contents))
}

fn declared_table(name: &str, columns: &[ColumnDef]) -> Result<(SchemaRef, Contents)> {
    let fields = columns
        .iter()
        .map(|column| Field::new(&column.name.value, arrow_type(&column.data_type), true));
    let schema = Arc::new(Schema::new(fields.collect::<Vec<_>>()));
    let defaults = columns.iter().map(default_value).collect::<Result<_>>()?;

    let contents = match rows::generator(name) {
        Some(generator) => Contents::Generated { generator, defaults },
        None => Contents::Fixed(Vec::new()),
    };
    Ok((schema, contents))
}

fn default_value(column: &ColumnDef) -> Result<Option<ScalarValue>> {
    let Some(ColumnOption::Default(literal)) =
        column.options.first().map(|definition| &definition.option)
    else {
        return Ok(None);
    };

    let data_type = arrow_type(&column.data_type);
    match literal.to_string().trim_matches('\'') {
        "NULL" => ScalarValue::try_from(&data_type).map(Some),
        text => ScalarValue::try_from_string(text.to_owned(), &data_type).map(Some),
    }
}

fn arrow_type(sql_type: &ast::DataType) -> DataType {
    match sql_type {
        ast::DataType::Bool => DataType::Boolean,
        ast::DataType::SmallInt(_) => DataType::Int16,
        ast::DataType::Int(_) => DataType::Int32,
        ast::DataType::Real => DataType::Float32,
        ast::DataType::Array(ArrayElemTypeDef::SquareBracket(element, _)) => {
            DataType::new_list(arrow_type(element), true)
        }
        _ => DataType::Utf8,
    }
}
