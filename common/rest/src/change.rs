//! The `PATCH` endpoint, which alters a table's definition.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::{Extension, Path, State};
use serde::Deserialize;
use serde_json::{Value, json};

use stela_types::defaults::{MIN_INSYNC, REPLICAS};

use super::body::RequestBody;
use super::manage::{Column, Index, empty_success, without_stored};
use super::reply::{Failure, Result, ok};
use super::threads::Lane;
use super::unused::NoParameters;
use super::{Gateway, TablePath, body};

/// The requested changes, applied in field order. The first failure aborts the rest.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Changes {
    #[serde(default)]
    add_columns: Vec<Column>,
    #[serde(default)]
    add_indexes: Vec<Index>,
    #[serde(default)]
    drop_indexes: Vec<String>,
    /// The TTL of all indexes. A limit that is not given keeps its value, and 0 removes it.
    ttl_minutes: Option<u64>,
    ttl_rows: Option<u64>,
    replicas: Option<u32>,
    /// A number, or `majority`.
    min_insync: Option<Value>,
}

impl Changes {
    /// Returns the replica count and the options, which change in one step.
    fn assignments(&self) -> Vec<(&'static str, String)> {
        let replicas = self.replicas.map(|count| (REPLICAS, count.to_string()));
        let min_insync = self.min_insync.as_ref().map(|value| {
            (MIN_INSYNC, value.as_str().map_or_else(|| value.to_string(), str::to_owned))
        });
        replicas.into_iter().chain(min_insync).collect()
    }
}

/// `PATCH /dbs/{db}/tables/{table}`
pub(super) async fn alter_table(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<TablePath>,
    Extension(lane): Extension<Lane>,
    _: NoParameters,
    request: RequestBody,
) -> Result {
    body::read(request, async |bytes| {
        stela_client::extend_idempotency_key(&bytes);
        let changes = body::parse_value::<Changes>(&bytes)?;
        let mut table = gateway.upstream(lane).table(&name).await?;

        for column in &changes.add_columns {
            if column.not_null {
                let text = format!("column {}: an added column must be nullable, because it is null in existing rows", column.name);
                return Err(Failure::invalid(text));
            }
            // Reopening frees the earlier definitions, of which a handle gains one with each column.
            table = gateway.upstream(lane).client().await?.table(&name.db, &name.table).await?;
            table.add_column(&column.name, column.kind()?).await?;
        }

        let mut omitted = BTreeMap::new();
        for index in &changes.add_indexes {
            let columns: Vec<&str> = index.columns.iter().map(String::as_str).collect();
            let rows = table
                .add_index_in_unit(
                    &index.name(),
                    &columns,
                    index.time.as_deref(),
                    index.time_unit()?,
                )
                .await?;
            if rows > 0 {
                omitted.insert(index.name(), rows);
            }
        }
        for index in &changes.drop_indexes {
            table.drop_index(index).await?;
        }

        if changes.ttl_minutes.is_some() || changes.ttl_rows.is_some() {
            // The cached table may have outdated limits, or lack the indexes that were added above.
            table = gateway.upstream(lane).client().await?.table(&name.db, &name.table).await?;
            for index in table.indexes_with_ttl_limits(changes.ttl_minutes, changes.ttl_rows, None).await? {
                table.set_ttl(index.ttl, Some(&index.name)).await?;
            }
        }

        let assignments = changes.assignments();
        if !assignments.is_empty() {
            let options: Vec<(&str, &str)> = assignments.iter().map(|(name, value)| (*name, value.as_str())).collect();
            table.set_options(&options).await?;
        }

        gateway.clear_table_cache();
        if omitted.is_empty() { empty_success() } else { Ok(ok(json!({ "omitted": omitted }))) }
    })
    .await
    .map_err(without_stored)
}
