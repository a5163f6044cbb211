//! The root of a fuzz target for the messages and the parameters that a client sends.
#![no_main]
#![allow(clippy::disallowed_methods, reason = "the macro of libFuzzer writes a file")]
#![expect(dead_code, reason = "the target uses only the decoders and encoders of these modules")]

mod error;
mod protocol;
mod values;

use std::io::Cursor;

use bytes::BytesMut;
use datafusion::arrow::array::RecordBatch;
use futures::executor::block_on;
use postgres_types::Type;

use crate::error::SqlError;
use crate::protocol::frontend::{Body, Reader, StartupPacket};
use crate::values::{Column, Format, parameters, times};

const ZONE: &str = "Europe/Lisbon";

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let Some((which, input)) = input.split_first() else { return };
    // Any input may be rejected, but none may cause a panic.
    let _ = match which % 3 {
        0 => block_on(read_messages(input)),
        1 => echo_parameter(input, Format::Text),
        _ => echo_parameter(input, Format::Binary),
    };
});

async fn read_messages(input: &[u8]) -> Result<(), SqlError> {
    let mut stream = Cursor::new(input.to_vec());
    let Ok(mut packet) = StartupPacket::read(&mut stream).await else { return Ok(()) };
    packet.body.settings()?;

    let mut reader = Reader::new(stream);
    while let Ok(frame) = reader.next(1000).await {
        let Ok(mut body) = frame.body else { continue };
        body.target()?;
        body.list(Body::format)?;
        body.list(Body::value)?;
    }
    Ok(())
}

/// Decodes a parameter and encodes it again, as `SELECT $1` does. The input starts with two bytes for the type's OID.
fn echo_parameter(input: &[u8], format: Format) -> Result<(), SqlError> {
    let Some((oid, data)) = input.split_first_chunk() else { return Ok(()) };
    let Some(declared) = Type::from_oid(u16::from_be_bytes(*oid).into()) else { return Ok(()) };
    let value = parameters::decode(1, &declared, format, Some(data))?;
    let value = times::cast_constant(&value, &parameters::arrow_type(&declared, ZONE))?;

    let batch = RecordBatch::try_from_iter([("value", value.to_array()?)])?;
    let columns = Column::of_batch(&batch, ZONE)?;
    columns[0].write_field(0, Format::Text, &mut BytesMut::new())?;
    columns[0].write_field(0, Format::Binary, &mut BytesMut::new())
}
