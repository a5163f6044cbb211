//! Endpoints that show and change the defaults of a database for its new tables.

use std::sync::Arc;

use axum::extract::{Extension, Path, State};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::body::RequestBody;
use super::manage::{empty_success, without_stored};
use super::reply::{Failure, Result, ok};
use super::threads::Lane;
use super::unused::NoParameters;
use super::{Gateway, TablePath, body};

/// The size limit of a body, which has room for all defaults many times over.
const MAX_CHANGES_BYTES: usize = 16 << 10;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Changes {
    defaults: Map<String, Value>,
}

/// `GET /dbs/{db}`
pub(super) async fn show(
    State(gateway): State<Arc<Gateway>>,
    Path(path): Path<TablePath>,
) -> Result {
    let defaults = gateway.regular.client().await?.table_defaults(&path.db).await?;

    let mut fields = Map::new();
    for (name, value) in defaults.iter() {
        let value = defaults.number(name).map_or_else(|| Value::from(value), Value::from);
        fields.insert(name.to_owned(), value);
    }
    Ok(ok(json!({ "defaults": fields })))
}

/// `PATCH /dbs/{db}`
pub(super) async fn change(
    State(gateway): State<Arc<Gateway>>,
    Path(path): Path<TablePath>,
    Extension(lane): Extension<Lane>,
    _: NoParameters,
    request: RequestBody,
) -> Result {
    let parsed = body::read(request, async |bytes| {
        stela_client::extend_idempotency_key(&bytes);
        parse_changes(&bytes)
    });
    let changes = parsed.await.map_err(without_stored)?;
    let changes: Vec<_> =
        changes.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();

    let admin = gateway.upstream(lane).client().await?.admin();
    admin.set_table_defaults(&path.db, &changes).await?;
    empty_success()
}

/// Returns the changes in text form, in which an empty value removes a default.
fn parse_changes(json: &[u8]) -> Result<Vec<(String, String)>> {
    if json.len() > MAX_CHANGES_BYTES {
        return Err(Failure::invalid(format!(
            "the defaults take {} bytes, but must not exceed {MAX_CHANGES_BYTES}",
            json.len()
        )));
    }

    let Changes { defaults } = body::parse_value(json)?;
    let to_text = |value: Value| match value {
        Value::Null => String::new(),
        Value::String(text) => text,
        other => other.to_string(),
    };
    Ok(defaults.into_iter().map(|(name, value)| (name, to_text(value))).collect())
}
