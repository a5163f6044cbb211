//! Sends the rows of `COPY ... TO STDOUT`.
//!
//! Clients rely on PostgreSQL's framing: each row has its own message, and the binary header shares the first one.

use bytes::BytesMut;
use pgwire::messages::copy::{CopyData, CopyDone, CopyOutResponse};
use pgwire::messages::response::CommandComplete;

use crate::protocol::backend::{Failure, Writer};
use crate::session::Rows;
use crate::values::copy::CopyFormat;
use crate::values::{Column, Format};

/// Sends all rows, and completes the statement.
pub async fn send(
    writer: &mut Writer,
    mut rows: Rows,
    format: &CopyFormat,
    zone: &str,
) -> Result<(), Failure> {
    let encoding = format.encoding();
    let column_count = rows.schema().fields().len();
    let encodings = vec![encoding as i16; column_count];
    writer.send(&CopyOutResponse::new(encoding as i8, column_count as i16, encodings))?;

    let mut data = BytesMut::new();
    format.write_header(rows.schema(), &mut data)?;
    if encoding == Format::Text {
        send_data(writer, &mut data).await?;
    }

    let mut count = 0;
    while let Some(batch) = rows.next(usize::MAX).await? {
        let columns = Column::of_batch(&batch, zone)?;
        for row in 0..batch.num_rows() {
            format.write_row(&columns, row, &mut data)?;
            send_data(writer, &mut data).await?;
        }
        count += batch.num_rows();
    }

    format.write_trailer(&mut data);
    send_data(writer, &mut data).await?;
    writer.send(&CopyDone::new())?;
    Ok(writer.send(&CommandComplete::new(format!("COPY {count}")))?)
}

async fn send_data(writer: &mut Writer, data: &mut BytesMut) -> Result<(), Failure> {
    if !data.is_empty() {
        writer.send(&CopyData::new(data.split().freeze()))?;
    }
    Ok(writer.flush_if_full().await?)
}
