//! Idempotent batch writes.

use anyhow::Result;
use stela_client::{Client, Row, TableHandle};

use stela_files::import::send::is_invalid_row_error;
use stela_files::rate_quota::retry_rate_limited;

/// Stores rows, unless they were already stored with the same `id`. Returns the position and reason of each row that
/// the table rejects.
///
/// # Errors
/// On an error, it is unknown which rows are stored. The caller must retry the same rows with the same `id`.
pub(super) async fn put_once(
    client: &Client,
    table: &TableHandle,
    rows: Vec<Row>,
    id: &str,
) -> Result<Vec<(usize, String)>> {
    match retry_rate_limited(|| client.put_once(table, rows.clone(), id)).await {
        Ok(_) => return Ok(vec![]),
        Err(error) if is_invalid_row_error(&error) => {}
        Err(error) => return Err(error.into()),
    }

    // One invalid row fails the batch, so each row is now sent alone, with an id of its own.
    let mut rejected = Vec::new();
    for (i, row) in rows.into_iter().enumerate() {
        let put = || client.put_once(table, vec![row.clone()], format!("{id} {i}"));
        match retry_rate_limited(put).await {
            Ok(_) => {}
            Err(error) if is_invalid_row_error(&error) => rejected.push((i, error.to_string())),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(rejected)
}
