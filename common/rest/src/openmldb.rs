//! The table endpoints of OpenMLDB's API server, with its response format: the HTTP status is 200, and `code` is 0 on
//! success or -1 with a message on failure. Only a write rate quota, which OpenMLDB lacks, causes status 429.

use std::sync::Arc;

use axum::extract::{Extension, Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use serde_json::{Map, Value, json};
use stela_client::{ColumnType, Refusal, TableOption, TtlKind};
use stela_common::guard::{Caller, may_read};
use stela_types::schema::{Column, Index, Table};

use super::body::RequestBody;
use super::reply::{Failure, Result, Stored, ok, response, with_retry_after};
use super::threads::{Disconnected, Lane};
use super::unused::NoParameters;
use super::{Gateway, TablePath, body, rows};

fn openmldb_response(result: Result) -> Response {
    match result {
        Ok(response) => response,
        Err(Failure { refusal, stored }) => {
            let mut body =
                Map::from_iter([("code".into(), json!(-1)), ("msg".into(), json!(refusal.text))]);

            // These fields are Stela's additions. OpenMLDB's clients ignore them.
            body.insert("reason".into(), json!(refusal.code as i32));
            if let Some(stored) = stored {
                let stored_rows = (stored == Stored::Nothing).then_some(0);
                body.insert("stored".into(), json!(stored_rows));
            }

            let is_limited = refusal.code == stela_client::Code::RateLimited;
            let status = if is_limited { StatusCode::TOO_MANY_REQUESTS } else { StatusCode::OK };
            with_retry_after(response(status, &body), &refusal)
        }
    }
    .into_response()
}

fn openmldb_error(text: &str) -> Failure {
    Failure::invalid(text)
}

/// `GET /dbs`
pub(super) async fn databases(
    State(gateway): State<Arc<Gateway>>,
    caller: Option<Extension<Caller>>,
) -> Response {
    let names = async || {
        let mut names = gateway.regular.client().await?.databases().await?;
        names.retain(|db| may_read(caller.as_deref(), db));
        Ok(names)
    };
    openmldb_response(names().await.map(|names| ok(json!({ "dbs": names }))))
}

/// `GET /dbs/{db}/tables`
pub(super) async fn tables(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<TablePath>,
    caller: Option<Extension<Caller>>,
) -> Response {
    let tables = async || {
        let client = gateway.regular.client().await?;
        check_db(&gateway, &name.db).await?;
        let tables = client.tables(&name.db).await?;
        let visible = tables.iter().map(|table| &table.definition);
        let visible = visible.filter(|table| may_read(caller.as_deref(), &table.db));
        let tables: Vec<Value> = visible.map(describe_table).collect();
        Ok(ok(json!({ "tables": tables })))
    };
    openmldb_response(tables().await)
}

/// `GET /dbs/{db}/tables/{table}`
pub(super) async fn table(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<TablePath>,
) -> Response {
    let table = async || {
        check_db(&gateway, &name.db).await?;
        let table = gateway.regular.table(&name).await.map_err(not_found)?;
        Ok(ok(json!({ "table": describe_table(table.schema()) })))
    };
    openmldb_response(table().await)
}

fn not_found(refusal: Refusal) -> Failure {
    let text = match refusal.code {
        stela_client::Code::TableNotFound => "Table not found".into(),
        _ => refusal.text,
    };
    Refusal::new(refusal.code, text).into()
}

async fn check_db(gateway: &Gateway, db: &str) -> Result<()> {
    let exists = db.is_empty()
        || gateway.regular.client().await?.databases().await?.iter().any(|name| name == db);
    if exists { Ok(()) } else { Err(openmldb_error("DB not found")) }
}

/// `PUT /dbs/{db}/tables/{table}` with `{"value": [[..]]}`, where a row has one value per column. OpenMLDB accepts one
/// row per request, and Stela accepts many.
pub(super) async fn put(
    State(gateway): State<Arc<Gateway>>,
    Path(name): Path<TablePath>,
    headers: HeaderMap,
    Extension(disconnected): Extension<Disconnected>,
    Extension(lane): Extension<Lane>,
    parameters: Result<NoParameters>,
    request: RequestBody,
) -> Response {
    #[derive(serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Put {
        value: Vec<Value>,
    }

    let upstream = gateway.upstream(lane);
    let put = async || {
        parameters.map_err(Failure::for_write)?;
        upstream.table(&name).await.map_err(Failure::nothing_stored)?;
        body::read(request, async |bytes| {
            // The closure may run more than once, so its futures capture references.
            let bytes = &bytes;
            let headers = &headers;
            let disconnected = &disconnected;
            let put = |table: Arc<_>| async move {
                let Put { value } = body::parse_value(bytes)?;
                if value.is_empty() || !value.iter().all(Value::is_array) {
                    return Err(openmldb_error("Invalid value in body"));
                }
                let if_absent = false;
                rows::put(&table, value, if_absent, headers, disconnected).await
            };
            upstream.with_table(&name, put).await.map_err(Failure::for_write)
        })
        .await
    };
    openmldb_response(put().await)
}

fn describe_table(table: &Table) -> Value {
    let initial_count = table.first_columns().min(table.columns.len());
    let columns = |columns: &[Column]| columns.iter().map(describe_column).collect::<Value>();
    let mut description = json!({
        "name": table.name,
        "table_partition_size": table.partition_num,
        "tid": table.tid,
        "partition_num": table.partition_num,
        "replica_num": table.replica_num,
        "compress_type": "nocompress",
        "column_desc": columns(&table.columns[..initial_count]),
        "column_key": table.live_indexes().map(|(_, index)| describe_index(index)).collect::<Value>(),
        "added_column_desc": columns(&table.columns[initial_count..]),
        "db": table.db,
        "partition_key": [],
        "schema_versions": [],
    });

    // OpenMLDB's API server has no such fields, and its clients ignore them.
    for option in TableOption::ALL {
        let value = option.value(&table.options);
        let number = value.parse::<u64>().ok().filter(|_| option.is_numeric());
        description[option.name] = number.map_or_else(|| json!(value), Value::from);
    }

    // Released clients expect a number.
    if table.options.min_insync_majority {
        description["min_insync"] = json!(table.options.min_insync);
        description["min_insync_majority"] = json!(true);
    }
    description
}

fn describe_column(column: &Column) -> Value {
    let kind = match column.kind {
        ColumnType::Bool => "kBool",
        ColumnType::SmallInt => "kSmallInt",
        ColumnType::Int => "kInt",
        ColumnType::BigInt => "kBigInt",
        ColumnType::Float => "kFloat",
        ColumnType::Double => "kDouble",
        ColumnType::Varchar => "kVarchar",
        ColumnType::Date => "kDate",
        ColumnType::Timestamp => "kTimestamp",
    };
    json!({ "name": column.name, "data_type": kind, "not_null": column.not_null })
}

fn describe_index(index: &Index) -> Value {
    let kind = match index.ttl.kind {
        TtlKind::Absolute => "absolute",
        TtlKind::Latest => "latest",
        TtlKind::AbsAndLat => "absandlat",
        TtlKind::AbsOrLat => "absorlat",
    };
    let ttl = json!({ "ttl_type": kind, "abs_ttl": index.ttl.abs, "lat_ttl": index.ttl.lat });
    let mut description =
        json!({ "index_name": index.name, "col_name": index.columns, "flag": 0, "ttl": ttl });

    if let Some(ts) = &index.ts {
        description["ts_name"] = json!(ts);
        if let Some(unit) = index.time_unit {
            description["time_unit"] = json!(unit.to_string());
        }
    }
    description
}

#[cfg(test)]
mod tests {
    use super::*;
    #[test]
    fn zone_options_are_described_with_their_types() {
        let mut table = Table::new("t", 1, 2);
        table.options.set("min_insync_zones", "2").unwrap();
        table.options.set("leader_zone", "01").unwrap();
        let description = describe_table(&table);
        assert_eq!(description["min_insync_zones"], json!(2));
        assert_eq!(description["leader_zone"], json!("01"));
    }
}
