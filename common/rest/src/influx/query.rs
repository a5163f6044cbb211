//! The InfluxQL statements that collectors send before they write.

mod statement;

use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{Method, Uri};
use axum::response::{IntoResponse as _, Response};
use serde_json::{Value, json};
use stela_client::{Client, Code, Refusal};
use stela_common::guard::influx::{InfluxApi, parameter};
use stela_common::guard::{Caller, may_read};
use stela_types::access::Role;
use stela_types::defaults::TTL_MINUTES;

use self::statement::Statement;
use super::{VERSION_HEADER, error_response, tables};
use crate::Gateway;
use crate::body::{self, RequestBody};
use crate::reply::Failure;
use crate::threads::Lane;

/// `GET /query` and `POST /query`: runs `CREATE DATABASE`, which Telegraf and `influx -import` send first, and
/// `SHOW DATABASES`.
pub(crate) async fn query(
    State(gateway): State<Arc<Gateway>>,
    method: Method,
    uri: Uri,
    caller: Option<Extension<Caller>>,
    Extension(lane): Extension<Lane>,
    request: RequestBody,
) -> Response {
    let executed = body::read(request, async |form| {
        let text = parameter(&uri, "q").or_else(|| form_parameter(&form, "q")).unwrap_or_default();
        stela_client::extend_idempotency_key(text.as_bytes());
        let statements = statement::parse(&text)?;

        // A link on any web page can make a browser send a GET, so that method must change nothing.
        if method != Method::POST && !statements.iter().all(Statement::is_read_only) {
            return Err(Failure::invalid("CREATE DATABASE must be sent with POST"));
        }

        let client = tables::with_lookup_timeout(gateway.upstream(lane).client()).await?;
        Ok(execute(client, caller.as_deref(), statements).await?)
    });

    match executed.await {
        Ok(results) => {
            let body = format!("{}\n", json!({ "results": results }));
            (VERSION_HEADER, [(CONTENT_TYPE, "application/json")], body).into_response()
        }
        Err(failure) => error_response(InfluxApi::V1, &failure.refusal),
    }
}

/// Runs statements in order until one fails, and returns their results.
async fn execute(
    client: &Client,
    caller: Option<&Caller>,
    statements: Vec<Statement>,
) -> Result<Vec<Value>, Refusal> {
    let mut results = Vec::new();
    for (id, statement) in statements.into_iter().enumerate() {
        let result = match statement {
            Statement::CreateDatabase { name, ttl_minutes } => {
                ensure_database(client, caller, &name, ttl_minutes.unwrap_or(0)).await?;
                if let Some(minutes) = ttl_minutes {
                    check_ttl(client, &name, minutes).await?;
                }
                json!({ "statement_id": id })
            }
            Statement::ShowDatabases => {
                let series =
                    database_series(tables::with_lookup_timeout(client.databases()).await?, caller);
                json!({ "statement_id": id, "series": [series] })
            }
        };
        results.push(result);
    }
    Ok(results)
}

/// Lists the databases that the caller may read. InfluxDB omits the values of an empty series.
fn database_series(mut names: Vec<String>, caller: Option<&Caller>) -> Value {
    names.retain(|name| may_read(caller, name));

    let mut series = json!({ "name": "databases", "columns": ["name"] });
    if !names.is_empty() {
        series["values"] = names.iter().map(|name| json!([name])).collect();
    }
    series
}

/// Creates a database with a default TTL, unless it exists.
async fn ensure_database(
    client: &Client,
    caller: Option<&Caller>,
    name: &str,
    ttl_minutes: u64,
) -> Result<(), Refusal> {
    let admin = client.admin();

    // A collector with only the role writer repeats the statement at every start.
    if require_role(caller, Role::Writer, Some(name)).is_ok() {
        match tables::with_lookup_timeout(admin.use_db(name)).await {
            Ok(_) => return Ok(()),
            Err(error) => tables::ignore(Code::DatabaseNotFound, error)?,
        }
    }

    require_role(caller, Role::Operator, None)?;
    tracing::info!(
        user = caller.map(Caller::name),
        db = name,
        ttl_minutes,
        "creating a database for line protocol"
    );
    let minutes = ttl_minutes.to_string();
    let created = match ttl_minutes {
        0 => admin.create_db(name).await,
        _ => admin.create_db_with_defaults(name, &[(TTL_MINUTES, minutes.as_str())]).await,
    };
    created.map(drop).or_else(|error| tables::ignore(Code::DatabaseExists, error))
}

fn require_role(caller: Option<&Caller>, role: Role, db: Option<&str>) -> Result<(), Refusal> {
    caller.map_or(Ok(()), |caller| caller.require_role(role, db))
}

/// Fails if a database has another default TTL. Changing it would not affect the existing tables, so a success would
/// promise a retention that does not apply.
async fn check_ttl(client: &Client, name: &str, minutes: u64) -> Result<(), Refusal> {
    let current = client.table_defaults(name).await?.number(TTL_MINUTES).unwrap_or(0);
    if u64::from(current) == minutes {
        return Ok(());
    }

    let text = format!(
        "retention policy conflicts with an existing policy: database {name} has {TTL_MINUTES}={current}; run 'stela defaults set {name} {TTL_MINUTES}={minutes}', and setttl for its existing tables"
    );
    Err(Refusal::new(Code::InvalidParameter, text))
}

/// Returns a field of a short form, in which a sender such as `curl -d` may have left characters unencoded.
fn form_parameter(form: &[u8], name: &str) -> Option<String> {
    const MAX_FORM_BYTES: usize = 4096;
    if form.len() > MAX_FORM_BYTES {
        return None;
    }

    let encode = |byte: &u8| {
        if b"%+=&".contains(byte) || byte.is_ascii_alphanumeric() {
            char::from(*byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    let query: String = form.iter().map(encode).collect();
    parameter(&format!("/?{query}").parse().ok()?, name)
}
