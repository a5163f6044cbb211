//! Puts rows together, once.

use anyhow::Result;
use stela_client::{Client, Row, TableHandle};

use stela_files::import::send::blames_a_row;

/// Stores rows, or finds that they were stored before with the same `id`. Returns those that the table does not take: their
/// places among the rows, and why.
///
/// # Errors
/// It is not known which rows are stored. The same rows have to be put again with the same `id`.
pub(super) async fn put_once(
    client: &Client,
    to: &TableHandle,
    rows: Vec<Row>,
    id: &str,
) -> Result<Vec<(usize, String)>> {
    match client.put_once(to, rows.clone(), id).await {
        Ok(_) => return Ok(vec![]),
        Err(error) if blames_a_row(&error) => {}
        Err(error) => return Err(error.into()),
    }
    let mut refused = Vec::new();
    for (at, row) in rows.into_iter().enumerate() {
        match client.put_once(to, vec![row], format!("{id} {at}")).await {
            Ok(_) => {}
            Err(error) if blames_a_row(&error) => refused.push((at, error.to_string())),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(refused)
}
