//! `delete`: deletes the rows of a key.

use stela_client::{Deletion, WriteError};

use super::super::Session;
use super::{index_of, leaderless_partition, open, stored_key};
use crate::print::Answer;

pub(crate) async fn delete(session: &Session, args: &[&str]) -> Answer {
    if let Some(refusal) = super::reject_filter("delete", args) {
        return refusal;
    }
    let [name, key, rest @ ..] = args else {
        return Answer::failed(
            "delete format error. eg: delete table_name key | deletetable_name key idx_name",
        );
    };
    if let [_, surplus, ..] = rest {
        return Answer::failed(format!(
            "delete format error: it removes all rows of a key, and takes no argument '{surplus}'"
        ));
    }

    let table = match open(session, "delete", name, name).await {
        Ok(table) => table,
        Err(answer) => return answer,
    };
    let Ok(index) = index_of(&table, rest.first().copied()) else {
        return Answer::failed(format!("idx_name {} does not exist", rest[0]));
    };

    let delete = async {
        let key = stored_key(session, &table, index, key).await.map_err(WriteError::Refused)?;
        session.client.delete(&table, index, &key, Deletion::default()).await
    };
    match delete.await {
        Ok(_) => {
            warn_of_remaining_rows(&table, rest.first().copied());
            Answer::done("delete ok")
        }
        Err(error) => match leaderless_partition(&table, key.as_bytes()) {
            Some(pid) => Answer::failed(format!(
                "failed to delete. error msg: cannot find healthy endpoint. pid is {pid}"
            ))
            .because(error.to_string()),
            None => Answer::refused("delete failed. error msg: ", &error.refusal()),
        },
    }
}

/// Warns after a deletion through an index if other indexes may keep rows that have expired in it.
pub(crate) fn warn_of_remaining_rows(table: &stela_client::TableHandle, index: Option<&str>) {
    let longer = table.indexes_with_more_history(index);
    if !longer.is_empty() {
        crate::eprint_status(&format!(
            "rows that have expired in this index may remain in {}: DELETE over HTTP with expired=true removes them",
            longer.join(", ")
        ));
    }
}
