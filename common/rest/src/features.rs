//! The endpoint that computes feature windows and lookups for a batch of entities.

use std::sync::Arc;

use axum::extract::{Extension, Path, Query, State};
use futures::future::{TryFutureExt as _, try_join_all};
use serde::Deserialize;
use serde_json::Value;
use stela_client::metering::Reserved;
use stela_client::{FeatureDefinition, Features, TableHandle};

use super::body::{self, RequestBody};
use super::format::Format;
use super::json::InputRow;
use super::manage::without_stored;
use super::reply::{Failure, Result};
use super::row_writer::write_result;
use super::threads::Lane;
use super::{Gateway, TablePath};

/// A parsed list of short values takes this many times the memory of its text, up to the size of the longest list.
const LIST_SIZE_FACTOR: usize = 32;
const MAX_LIST_BYTES: usize = 1 << 20;
/// The copies of a filter's strings. Each concurrent scan of a lookup has three.
const FILTER_COPIES: usize = 12;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FeatureRequest {
    #[serde(deserialize_with = "FeatureDefinition::deserialize_with_path")]
    definition: FeatureDefinition,
    entities: Vec<Value>,
}

/// The form of a response.
#[derive(Clone, Copy)]
struct Output {
    format: Format,
    numbers_as_text: bool,
}

impl Output {
    /// Applies the parameters of the URL to the format that the headers ask for.
    fn parse(format: Format, parameters: &[(String, String)]) -> Result<Self> {
        let mut output = Self { format, numbers_as_text: false };
        for (name, value) in parameters {
            match (name.as_str(), value.as_str()) {
                ("format", "csv") => output.format = Format::Csv,
                ("format", "json") => output.format = Format::Json,
                ("numbers", "text") => output.numbers_as_text = true,
                _ => {
                    return Err(Failure::invalid(format!(
                        "invalid parameter {name}={value}: use format=csv, format=json or numbers=text"
                    )));
                }
            }
        }
        Ok(output)
    }
}

/// `POST /dbs/{db}/features`
pub(super) async fn compute(
    State(gateway): State<Arc<Gateway>>,
    Path(TablePath { db, .. }): Path<TablePath>,
    Query(parameters): Query<Vec<(String, String)>>,
    format: Format,
    Extension(lane): Extension<Lane>,
    request: RequestBody,
) -> Result {
    let upstream = gateway.upstream(lane);
    body::read(request, async |bytes| {
        let FeatureRequest { definition, entities } = body::parse_value(&bytes)?;
        let output = Output::parse(format, &parameters)?;

        let path = |table: &str| TablePath { db: db.clone(), table: table.to_owned() };
        let paths: Vec<TablePath> = definition.tables()?.into_iter().map(path).collect();
        let locate = |path: &TablePath, error| definition.locate_table_error(&path.table, error);
        let opening =
            paths.iter().map(|path| upstream.table(path).map_err(move |error| locate(path, error)));
        let cached = try_join_all(opening).await?;

        match respond(&definition, &cached, &entities, output).await {
            // A table may have been altered or recreated since it was cached.
            Err(failure) if failure.may_be_stale_schema() => {
                let fresh = try_join_all(paths.iter().map(|path| upstream.open(path))).await?;
                respond(&definition, &fresh, &entities, output).await
            }
            outcome => outcome,
        }
    })
    .await
    .map_err(without_stored)
}

/// Returns the most memory that the filters of a definition take once they are parsed.
fn max_filter_bytes(definition: &FeatureDefinition) -> usize {
    let of_windows = definition.windows.iter().map(|window| &window.filter);
    let of_lookups = definition.lookups.iter().map(|lookup| &lookup.filter);
    let parsed_bytes = |text: &String| {
        FILTER_COPIES * text.len() + MAX_LIST_BYTES.min(LIST_SIZE_FACTOR * text.len())
    };
    of_windows.chain(of_lookups).flatten().map(parsed_bytes).sum()
}

async fn respond(
    definition: &FeatureDefinition,
    tables: &[Arc<TableHandle>],
    entities: &[Value],
    output: Output,
) -> Result {
    let mut reserved = Reserved::default();
    reserved.resize(max_filter_bytes(definition)).await?;

    let features = Features::new(definition, tables)?;
    let entities: Vec<InputRow<'_>> =
        entities.iter().map(|entity| InputRow::new(entity, features.input())).collect();
    let result = features.get_all_values(&entities).await?;

    let columns = features.output().columns.iter();
    let fields: Vec<&str> = columns.map(|column| column.name.as_str()).collect();
    write_result(output.format, &fields, result, output.numbers_as_text, features.warnings()).await
}
