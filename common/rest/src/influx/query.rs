//! The InfluxQL statements that collectors send before they write.

use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::http::Uri;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use stela_client::Code;
use stela_common::guard::Caller;
use stela_common::guard::influx::{InfluxApi, parameter};
use stela_types::access::Role;

use super::{VERSION_HEADER, error_response, ingest};
use crate::Gateway;
use crate::body::{self, RequestBody};
use crate::reply::Failure;
use crate::threads::Lane;

/// `POST /query`: runs `CREATE DATABASE`, which Telegraf and `influx -import` send first.
pub(crate) async fn query(
    State(gateway): State<Arc<Gateway>>,
    uri: Uri,
    caller: Option<Extension<Caller>>,
    Extension(lane): Extension<Lane>,
    request: RequestBody,
) -> Response {
    let created = body::read(request, async |form| {
        let statement =
            parameter(&uri, "q").or_else(|| form_parameter(&form, "q")).unwrap_or_default();
        let name = database_to_create(&statement)
            .ok_or_else(|| Failure::invalid("only CREATE DATABASE name is supported, without spaces in the name and without a retention policy; set a TTL on each table, and query rows through /dbs/DB/tables/TABLE/rows"))?;
        let client = gateway.upstream(lane).client().await?;
        let require =
            |role, db| caller.as_ref().map_or(Ok(()), |caller| caller.require_role(role, db));
        // A collector with only the role writer repeats the statement at every start.
        if require(Role::Writer, Some(name)).is_ok() && client.admin().use_db(name).await.is_ok() {
            return Ok(());
        }
        require(Role::Operator, None)?;
        tracing::info!(
            user = caller.as_deref().map(Caller::name),
            db = name,
            "creating a database for line protocol"
        );
        Ok(client
            .create_db(name)
            .await
            .or_else(|error| ingest::ignore(Code::DatabaseExists, error))?)
    });
    match created.await {
        Ok(()) => (
            VERSION_HEADER,
            [(CONTENT_TYPE, "application/json")],
            "{\"results\":[{\"statement_id\":0}]}\n",
        )
            .into_response(),
        Err(failure) => error_response(InfluxApi::V1, &failure.refusal),
    }
}

/// Returns a field of a short form, in which a sender such as `curl -d` may have left characters unencoded.
fn form_parameter(form: &[u8], name: &str) -> Option<String> {
    const MAX_FORM_BYTES: usize = 4096;
    let encode = |byte: &u8| {
        if b"%+=&".contains(byte) || byte.is_ascii_alphanumeric() {
            char::from(*byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    let query: String =
        Some(form).filter(|form| form.len() <= MAX_FORM_BYTES)?.iter().map(encode).collect();
    parameter(&format!("/?{query}").parse().ok()?, name)
}

/// Returns the name in `CREATE DATABASE name`. A following `WITH NAME policy`, which exports have, is ignored.
fn database_to_create(statement: &str) -> Option<&str> {
    let words: Vec<&str> =
        statement.trim().trim_end_matches(';').split_whitespace().take(7).collect();
    let is = |word: &str, keyword: &str| word.eq_ignore_ascii_case(keyword);
    let [create, database, name, options @ ..] = &words[..] else { return None };
    let has_no_options = options.is_empty()
        || matches!(options, [with, policy, _] if is(with, "with") && is(policy, "name"));
    (is(create, "create") && is(database, "database") && has_no_options)
        .then(|| name.trim_matches('"'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_create_database_is_accepted() {
        for statement in [
            "CREATE DATABASE \"db\"",
            " create database db;\n",
            "CREATE DATABASE db WITH NAME autogen",
        ] {
            assert_eq!(database_to_create(statement), Some("db"));
        }
        for statement in [
            "",
            "DROP DATABASE db",
            "CREATE DATABASE db WITH DURATION 1d",
            "CREATE DATABASE a; DROP DATABASE b",
        ] {
            assert_eq!(database_to_create(statement), None);
        }
    }
}
