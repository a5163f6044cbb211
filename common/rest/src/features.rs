//! The endpoint that computes feature windows and lookups for a batch of entities.

use std::sync::Arc;

use axum::extract::{Path, State};
use futures::future::try_join_all;
use serde::Deserialize;
use serde_json::Value;
use stela_client::{FeatureDefinition, Features};

use super::body::{self, RequestBody};
use super::format::Format;
use super::json::{InputRow, OutputRow};
use super::manage::without_stored;
use super::memory::{Memory, Meter};
use super::reply::Result;
use super::{Gateway, TablePath};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FeatureRequest {
    definition: FeatureDefinition,
    entities: Vec<Value>,
}

/// `POST /dbs/{db}/features`
pub(super) async fn compute(
    State(gateway): State<Arc<Gateway>>,
    Path(TablePath { db, .. }): Path<TablePath>,
    format: Format,
    memory: Memory,
    request: RequestBody,
) -> Result {
    body::read(request, async |bytes| {
        let FeatureRequest { definition, entities } = body::parse_value(&bytes)?;
        let features = open(&gateway, &db, &definition).await?;
        let entities: Vec<InputRow<'_>> =
            entities.iter().map(|entity| InputRow::new(entity, features.input())).collect();
        let (features, entities) = (&features, &entities);
        // The request holds its body's reservation, so it must not wait for another one.
        let run = |meter: Arc<Meter>| async move {
            let rows: Vec<OutputRow> =
                features.get_all_metered(entities, &|bytes| meter.add(bytes)).await?;
            Ok(format.respond(
                features.output().columns.iter().map(|column| column.name.as_str()),
                &rows,
                None,
            ))
        };
        memory.query_without_waiting(run).await
    })
    .await
    .map_err(without_stored)
}

/// Checks a definition against the cached tables, or else against fresh ones, because it may use a new column or index.
async fn open(gateway: &Gateway, db: &str, definition: &FeatureDefinition) -> Result<Features> {
    let path = |table: &str| TablePath { db: db.to_owned(), table: table.to_owned() };
    let paths: Vec<TablePath> = definition.tables()?.into_iter().map(path).collect();
    let tables = try_join_all(paths.iter().map(|path| gateway.regular.table(path))).await?;
    match Features::new(definition, &tables) {
        Ok(features) => Ok(features),
        Err(_) => Ok(gateway.regular.client().await?.features(db, definition).await?),
    }
}
