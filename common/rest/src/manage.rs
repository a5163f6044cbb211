//! Endpoints that create and drop databases and tables.

use std::sync::Arc;

use axum::extract::{Extension, Path, State};
use serde::Deserialize;
use serde_json::{Map, Value};
use stela_client::{Code, ColumnType, NewTable, Refusal, Replace, TableOption, TimeUnit, Ttl};

use super::body::RequestBody;
use super::reply::{Failure, Result, ok};
use super::threads::Lane;
use super::unused::{NoBody, NoParameters};
use super::{Gateway, TablePath, body};

#[derive(Deserialize)]
struct Table {
    name: String,
    #[serde(default)]
    columns: Vec<Column>,
    #[serde(default)]
    indexes: Vec<Index>,
    /// Rows expire after this many minutes.
    ttl_minutes: Option<u64>,
    /// The maximum number of rows to keep per key.
    ttl_rows: Option<u64>,
    partitions: Option<u32>,
    replicas: Option<u32>,
    /// This table option has a field of its own, because released applications rely on its error message.
    replace: Option<String>,
    /// Succeed if the table already exists.
    #[serde(default)]
    exist_ok: bool,
    /// All other fields, which must be table options.
    #[serde(flatten)]
    options: Map<String, Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Column {
    pub(super) name: String,
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    pub(super) not_null: bool,
}

impl Column {
    pub(super) fn kind(&self) -> Result<ColumnType> {
        ColumnType::parse(&self.kind).ok_or_else(|| {
            let types = "bool, smallint, int, bigint, float, double, string, date, timestamp";
            let Self { name, kind, .. } = self;
            Failure::invalid(format!("column {name}: no type '{kind}': there are {types}"))
        })
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Index {
    name: Option<String>,
    pub(super) columns: Vec<String>,
    /// The time column.
    pub(super) time: Option<String>,
    /// The unit of a `bigint` time column.
    time_unit: Option<String>,
}

impl Index {
    pub(super) fn time_unit(&self) -> Result<Option<TimeUnit>> {
        let unit = self.time_unit.as_deref().map(str::parse::<TimeUnit>).transpose();
        unit.map_err(|error| Failure::invalid(error.to_string()))
    }

    pub(super) fn name(&self) -> String {
        self.name.clone().unwrap_or_else(|| self.columns.join("_"))
    }
}

impl Table {
    fn definition(self, db: &str) -> Result<NewTable> {
        let mut table = NewTable::new(&self.name).in_db(db);
        for column in &self.columns {
            let name = &column.name;
            let kind = column.kind()?;
            table =
                if column.not_null { table.required(name, kind) } else { table.column(name, kind) };
        }

        for index in &self.indexes {
            let names: Vec<&str> = index.columns.iter().map(String::as_str).collect();
            table = table.index(&index.name(), &names, index.time.as_deref());
            if let Some(unit) = index.time_unit()? {
                table = table.time_unit(unit);
            }
        }

        if self.ttl_minutes.is_some() || self.ttl_rows.is_some() {
            table =
                table.ttl(Ttl::either(self.ttl_minutes.unwrap_or(0), self.ttl_rows.unwrap_or(0)));
        }
        if let Some(replace) = &self.replace {
            let replace = Replace::parse(replace).ok_or_else(|| {
                Failure::invalid(format!("replace is 'nothing' or 'time', not '{replace}'"))
            })?;
            table = table.replace(replace);
        }

        for (name, value) in &self.options {
            if TableOption::named(name).is_none() {
                return Err(unknown_field_error(name));
            }
            table = match value {
                Value::Null => table,
                Value::String(text) => table.option(name, text),
                other => table.option(name, &other.to_string()),
            };
        }

        if self.exist_ok {
            table = table.exist_ok();
        }
        if let Some(partitions) = self.partitions {
            table = table.partitions(partitions);
        }
        if let Some(replicas) = self.replicas {
            table = table.replicas(replicas);
        }
        Ok(table)
    }
}

fn unknown_field_error(name: &str) -> Failure {
    let options: Vec<_> = TableOption::ALL.iter().map(|option| option.name).collect();
    let text = format!(
        "unknown field `{name}`; a table has name, columns, indexes, ttl_minutes, ttl_rows, partitions, replicas, \
             exist_ok, and the options {}",
        options.join(", ")
    );
    Refusal::new(Code::Malformed, text).into()
}

/// `POST /dbs/{db}/tables`
pub(super) async fn create_table(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<TablePath>,
    Extension(lane): Extension<Lane>,
    _: NoParameters,
    request: RequestBody,
) -> Result {
    body::read(request, async |bytes| {
        stela_client::extend_idempotency_key(&bytes);
        let table = body::parse_value::<Table>(&bytes)?.definition(&name.db)?;
        gateway.upstream(lane).client().await?.create_table(table).await?;
        gateway.clear_table_cache();
        empty_success()
    })
    .await
    .map_err(without_stored)
}

/// `DELETE /dbs/{db}/tables/{table}`
pub(super) async fn drop_table(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<TablePath>,
    _: NoParameters,
    _: NoBody,
) -> Result {
    gateway.regular.client().await?.drop_table(&name.db, &name.table).await?;
    gateway.clear_table_cache();
    empty_success()
}

/// `POST /dbs` with `{"name": ..}`
pub(super) async fn create_db(
    State(gateway): State<Arc<Gateway>>,
    Extension(lane): Extension<Lane>,
    _: NoParameters,
    request: RequestBody,
) -> Result {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Database {
        name: String,
    }

    body::read(request, async |bytes| {
        stela_client::extend_idempotency_key(&bytes);
        let Database { name } = body::parse_value(&bytes)?;
        gateway.upstream(lane).client().await?.create_db(&name).await?;
        empty_success()
    })
    .await
    .map_err(without_stored)
}

/// `DELETE /dbs/{db}`
pub(super) async fn drop_db(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<TablePath>,
    _: NoParameters,
    _: NoBody,
) -> Result {
    gateway.regular.client().await?.drop_db(&name.db).await?;
    empty_success()
}

pub(super) fn empty_success() -> Result {
    Ok(ok(Map::new()))
}

/// Removes the `stored` field from the failure of a request that writes no rows.
pub(super) fn without_stored(failure: Failure) -> Failure {
    Failure { stored: None, ..failure }
}
