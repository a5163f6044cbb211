//! Runs a query with `stela-sql -c`, and presents its rows as a result set.
//!
//! The credentials travel in the environment, which other users cannot read.

use std::process::Stdio;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Map, Value};
use stela_client::secure::Credentials;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::Command;

use super::{null, result_set};
use crate::credentials;
use crate::flags::Flags;
use crate::print::{Answer, Cell};
use crate::sql_server;

/// The limit on a result, which the shell must hold in order to align it.
const MAX_RESULT_BYTES: usize = 16 << 20;
const TOO_LARGE: &str =
    "the result is too large for this shell: add LIMIT, or stream it with stela-sql -c";
/// Linux limits one argument of a program to this size.
const MAX_QUERY_BYTES: usize = 128 << 10;
/// The name by which `stela-sql` always knows the tables outside any database.
const ROOT_DATABASE: &str = "/";

/// The settings with which `stela-sql` reaches the shell's cluster as the shell's user.
pub(super) struct QueryRunner {
    variables: Vec<(String, String)>,
}

impl QueryRunner {
    pub(super) fn new(flags: &Flags, nameservers: &[String]) -> Self {
        let cluster = flags.cluster().ok().flatten().unwrap_or_default();
        let nameservers = nameservers.join(",");
        let Credentials { user, token, .. } = credentials::applied();
        let (user, password) = user.unwrap_or_default();

        // An empty value hides the variable that this process may have inherited.
        let settings = [
            ("NAMESERVERS", nameservers.as_str()),
            ("CLUSTER", cluster),
            ("USER", &user),
            ("PASSWORD", &password),
            ("PASSWORD_FILE", ""),
            ("TOKEN", token.as_deref().unwrap_or_default()),
            ("TOKEN_FILE", ""),
            ("TLS_CA", flags.text("tls_ca")),
            ("TLS_CERT", flags.text("tls_cert")),
            ("TLS_KEY", flags.text("tls_key")),
        ];
        let variables = settings.map(|(name, value)| (format!("STELA_{name}"), value.to_owned()));
        Self { variables: variables.into() }
    }

    /// Runs a query in PostgreSQL's syntax. With `is_json`, the values keep their types.
    pub(super) async fn run(&self, db: &str, query: &str, is_json: bool) -> Result<Answer> {
        ensure!(
            query.len() < MAX_QUERY_BYTES,
            "a query in this shell must be shorter than 128 KiB: send it with psql"
        );

        let program = sql_server::find().context(sql_server::MISSING)?;
        let mut child = Command::new(&program)
            .envs(self.variables.iter().cloned())
            .arg(format!("--db={}", if db.is_empty() { ROOT_DATABASE } else { db }))
            .arg(if is_json { "--format=json" } else { "--format=csv" })
            .args(["--log=off", "-c", query])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot run {}", program.display()))?;

        let (output, errors) =
            tokio::try_join!(read_all(child.stdout.take()), read_all(child.stderr.take()))?;
        let status = child.wait().await?;
        if !status.success() {
            match errors.trim().strip_prefix("stela-sql: ") {
                Some(cause) => bail!("{cause}"),
                None => bail!("stela-sql has ended with {status}: {}", errors.trim()),
            }
        }
        if is_json { json_result(&output) } else { csv_result(&output) }
    }
}

async fn read_all(pipe: Option<impl AsyncRead + Unpin>) -> Result<String> {
    let mut bytes = Vec::new();
    let pipe = pipe.context("the output of stela-sql is not captured")?;
    pipe.take(MAX_RESULT_BYTES as u64 + 1).read_to_end(&mut bytes).await?;

    ensure!(bytes.len() <= MAX_RESULT_BYTES, TOO_LARGE);
    Ok(String::from_utf8(bytes)?)
}

fn json_result(output: &str) -> Result<Answer> {
    let objects: Vec<Map<String, Value>> = serde_json::from_str(output)?;
    let columns = objects.first().into_iter().flat_map(Map::keys);
    let columns: Vec<&str> = columns.map(String::as_str).collect();

    let cell = |value: &Value| Cell { text: String::new(), json: value.clone() };
    Ok(result_set(&columns, objects.iter().map(|object| object.values().map(cell).collect())))
}

fn csv_result(output: &str) -> Result<Answer> {
    let records = parse_csv(output);
    let Some((header, rows)) = records.split_first() else {
        bail!("stela-sql has printed nothing")
    };

    // Every value is padded to the longest one of its column.
    let width = |column: usize| {
        let fields = records.iter().filter_map(|record| record.get(column)?.as_ref());
        fields.map(String::len).max().unwrap_or(0) + "NULL".len()
    };
    let row_bytes: usize = (0..header.len()).map(width).sum();
    ensure!(row_bytes.saturating_mul(records.len()) <= MAX_RESULT_BYTES, TOO_LARGE);

    let columns: Vec<&str> =
        header.iter().map(|name| name.as_deref().unwrap_or_default()).collect();
    let cell = |field: &Option<String>| field.as_ref().map_or_else(null, Cell::text);
    Ok(result_set(&columns, rows.iter().map(|row| row.iter().map(cell).collect())))
}

/// Reads the CSV of `stela-sql`, in which an empty field without quotes is a null.
fn parse_csv(text: &str) -> Vec<Vec<Option<String>>> {
    let mut records = Vec::new();
    let mut record = Vec::new();
    let mut field: Option<String> = None;
    let mut is_quoted = false;

    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '"' if is_quoted && characters.next_if_eq(&'"').is_some() => {
                field.get_or_insert_default().push('"');
            }
            '"' => {
                is_quoted = !is_quoted;
                field.get_or_insert_default();
            }
            ',' if !is_quoted => record.push(field.take()),
            '\n' if !is_quoted => {
                record.push(field.take());
                records.push(std::mem::take(&mut record));
            }
            _ => field.get_or_insert_default().push(character),
        }
    }
    records
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_null_differs_from_an_empty_string() {
        let text = |text: &str| Some(text.to_owned());
        assert_eq!(
            parse_csv("a,b\n,\"\"\n\"\"\"\",\"x,\ny\"\n"),
            [[text("a"), text("b")], [None, text("")], [text("\""), text("x,\ny")]]
        );
    }
}
