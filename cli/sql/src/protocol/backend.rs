//! Writes messages to a client.
//!
//! **Invariant**: only complete messages enter the buffer, so an error can be sent after any failure or panic.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::Schema;
use pgwire::messages::Message;
use pgwire::messages::data::{DataRow, FieldDescription, RowDescription};
use pgwire::messages::response::{ErrorResponse, NoticeResponse};
use postgres_types::Type;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::frontend::expand_formats;
use crate::error::{SqlError, sqlstate};
use crate::values::{self, Column, Format};

const FLUSH_THRESHOLD_BYTES: usize = 64 << 10;
const WARNING: &str = "01000";
const TOO_MANY_COLUMNS: &str = "54011";

/// The reason why a message of the client was not handled.
pub enum Failure {
    /// The client is to receive this error.
    Sql(SqlError),
    /// The connection is unusable.
    Io(io::Error),
}

impl From<SqlError> for Failure {
    fn from(error: SqlError) -> Self {
        Self::Sql(error)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// The sending half of a connection.
pub struct Writer {
    stream: Box<dyn AsyncWrite + Unpin>,
    buffer: BytesMut,
    write_timeout: Duration,
    flush_lock: Arc<Mutex<()>>,
}

impl Writer {
    pub fn new(stream: impl AsyncWrite + Unpin + 'static, write_timeout: Duration) -> Self {
        Self {
            stream: Box::new(stream),
            buffer: BytesMut::new(),
            write_timeout,
            flush_lock: Arc::default(),
        }
    }

    /// Returns the lock that is held while the client may have received only a part of a message.
    pub fn flush_lock(&self) -> Arc<Mutex<()>> {
        self.flush_lock.clone()
    }

    /// Sends the output of another writer until that ends.
    pub async fn forward(&mut self, mut source: impl AsyncRead + Unpin) -> io::Result<()> {
        self.buffer.reserve(FLUSH_THRESHOLD_BYTES);
        // A process that exits with unread input resets its socket, but its output is delivered first.
        while source.read_buf(&mut self.buffer).await.is_ok_and(|bytes| bytes > 0) {
            self.flush().await?;
        }
        Ok(())
    }

    /// Adds a message to the buffer.
    pub fn send(&mut self, message: &impl Message) -> io::Result<()> {
        message.encode(&mut self.buffer).map_err(io::Error::other)
    }

    /// Adds a warning to the buffer.
    pub fn send_warning(&mut self, message: &str) -> io::Result<()> {
        let fields = error_response("WARNING", SqlError::new(WARNING, message)).fields;
        self.send(&NoticeResponse::new(fields))
    }

    /// Sends an error after which the session continues.
    pub async fn send_error(&mut self, error: SqlError) -> io::Result<()> {
        self.send(&error_response("ERROR", error))?;
        self.flush().await
    }

    /// Sends an error and closes the connection.
    pub async fn close_with(&mut self, error: SqlError) -> io::Result<()> {
        self.send(&error_response("FATAL", error))?;
        self.flush().await?;
        self.close().await
    }

    pub async fn close(&mut self) -> io::Result<()> {
        timeout(self.write_timeout, self.stream.shutdown()).await?
    }

    /// Sends the names and types of a result's columns.
    pub fn send_description(&mut self, schema: &Schema, formats: &[Format]) -> Result<(), Failure> {
        column_count(schema)?;
        let formats = expand_formats(formats, schema.fields().len())?;
        let fields = schema.fields().iter().zip(formats).map(|(field, format)| {
            let name = field.name().replace('\0', "");
            let value_type = values::postgres_type(field.data_type());
            FieldDescription::new(
                name,
                0,
                0,
                value_type.oid(),
                type_size(&value_type),
                -1,
                format as i16,
            )
        });
        Ok(self.send(&RowDescription::new(fields.collect()))?)
    }

    /// Sends the rows of a batch, waiting for the client to read them whenever the buffer is full.
    pub async fn send_batch(
        &mut self,
        batch: &RecordBatch,
        formats: &[Format],
        zone: &str,
    ) -> Result<(), Failure> {
        let columns = Column::of_batch(batch, zone)?;
        let formats = expand_formats(formats, columns.len())?;
        let mut message = DataRow::new(BytesMut::new(), column_count(batch.schema_ref())?);

        for row in 0..batch.num_rows() {
            message.data.clear();
            for (column, format) in columns.iter().zip(&formats) {
                column.write_field(row, *format, &mut message.data)?;
            }
            self.send(&message)?;
            self.flush_if_full().await?;
        }
        Ok(())
    }

    pub async fn flush_if_full(&mut self) -> io::Result<()> {
        if self.buffer.len() >= FLUSH_THRESHOLD_BYTES {
            self.flush().await?;
        }
        Ok(())
    }

    pub async fn flush(&mut self) -> io::Result<()> {
        const CHUNK_BYTES: usize = 2 * FLUSH_THRESHOLD_BYTES;
        let warn = |_: &_| {
            tracing::warn!("disconnecting a client that does not read; see --write-timeout")
        };
        let _guard = self.flush_lock.lock().await;
        for chunk in self.buffer.chunks(CHUNK_BYTES) {
            timeout(self.write_timeout, self.stream.write_all(chunk)).await.inspect_err(warn)??;
        }

        // An idle connection must not keep the memory of its largest row.
        if self.buffer.len() > CHUNK_BYTES {
            self.buffer = BytesMut::new();
        }
        self.buffer.clear();
        timeout(self.write_timeout, self.stream.flush()).await.inspect_err(warn)?
    }
}

fn error_response(severity: &str, error: SqlError) -> ErrorResponse {
    if error.code == sqlstate::INTERNAL_ERROR {
        tracing::warn!(error = error.message.as_str(), "a statement failed with an internal error");
    }

    let mut fields = vec![
        (b'S', severity.to_owned()),
        (b'V', severity.to_owned()),
        (b'C', error.code.to_owned()),
        (b'M', error.message.clone()),
    ];

    // Drivers recognize an outdated statement by the name of PostgreSQL's routine, and then prepare it again.
    if error.message.starts_with("cached plan must not change result type") {
        fields.push((b'R', "RevalidateCachedQuery".to_owned()));
    }
    ErrorResponse::new(fields)
}

fn column_count(schema: &Schema) -> Result<i16, SqlError> {
    i16::try_from(schema.fields().len()).map_err(|_| {
        SqlError::new(TOO_MANY_COLUMNS, format!("a result must have at most {} columns", i16::MAX))
    })
}

/// Returns the size of a type in bytes, or -1 if it varies.
fn type_size(value_type: &Type) -> i16 {
    match *value_type {
        Type::BOOL => 1,
        Type::INT2 => 2,
        Type::INT4 | Type::FLOAT4 | Type::DATE => 4,
        Type::INT8 | Type::FLOAT8 | Type::TIME | Type::TIMESTAMP | Type::TIMESTAMPTZ => 8,
        Type::INTERVAL => 16,
        _ => -1,
    }
}
