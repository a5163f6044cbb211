//! `preview`: shows the first rows of a table.

use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use stela_client::TableHandle;

use super::super::Session;
use super::{open, rows_answer};
use crate::print::Answer;
use crate::shell::unsigned;

/// The limits on the number of rows in a preview.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Limits {
    /// The default.
    pub(crate) default: u32,
    /// The maximum.
    pub(crate) max_rows: u32,
}

/// Rows as `(key, time, value)`.
type Rows = Vec<(Bytes, u64, Bytes)>;

pub(crate) async fn preview(session: &Session, args: &[&str]) -> Answer {
    if let Some(refusal) = super::reject_filter("preview", args) {
        return refusal;
    }
    let ([name] | [name, _]) = args else {
        return Answer::failed("preview format error. eg: preview table_name [limit]");
    };
    let limit = match limit(session.preview, args.get(1).copied()) {
        Ok(limit) => limit,
        Err(error) => return Answer::error(&error),
    };

    let table = match open(session, "preview", name, name).await {
        Ok(table) => table,
        Err(answer) => return answer,
    };
    match read_first_rows(session, &table, limit).await {
        Ok(rows) => rows_answer(&table, rows)
            .unwrap_or_else(|e| Answer::failed("Fail to preview table").because(e.text)),
        Err(answer) => answer,
    }
}

fn limit(limits: Limits, word: Option<&str>) -> Result<u32> {
    let limit = word.map_or(Some(limits.default), unsigned);
    match limit.context("preview error. limit should be unsigned int")? {
        0 => Err(anyhow!("preview error. limit must be greater than zero")),
        limit if limit > limits.max_rows => {
            Err(anyhow!("preview error. limit is greater than the max num {}", limits.max_rows))
        }
        limit => Ok(limit),
    }
}

/// Reads up to `limit` rows, partition by partition.
async fn read_first_rows(
    session: &Session,
    table: &TableHandle,
    limit: u32,
) -> Result<Rows, Answer> {
    let mut rows = Rows::new();
    for pid in 0..table.schema().partition_num {
        let mut cursor = Bytes::new();
        loop {
            let remaining = limit.saturating_sub(u32::try_from(rows.len()).unwrap_or(u32::MAX));
            if remaining == 0 {
                return Ok(rows);
            }

            let page = session.client.traverse(table, pid, table.first_index(), remaining, cursor);
            let page = page.await.map_err(|e| failed(table, pid).because(e.text))?;
            rows.extend(page.rows);
            let Some(next) = page.next else { break };
            cursor = next;
        }
    }
    Ok(rows)
}

fn failed(table: &TableHandle, pid: u32) -> Answer {
    if table.leader(pid).is_none() {
        return Answer::failed(format!(
            "failed to preview. error msg: cannot find healthy endpoint. pid is {pid}"
        ));
    }
    Answer::failed("Fail to preview table")
}
