//! Reads the messages of a client.
//!
//! pgwire's decoders are not used, because they buffer up to 1 GiB, panic on a truncated message, and silently replace
//! invalid UTF-8.

use std::io;

use bytes::{Buf as _, Bytes, BytesMut, TryGetError};
use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::error::{SqlError, sqlstate};
use crate::values::Format;

/// The maximum size of a message before the login, as in PostgreSQL.
pub const MAX_LOGIN_MESSAGE_BYTES: usize = 10_000;
/// The maximum size of a later message, which holds a statement or its parameters.
pub const MAX_MESSAGE_BYTES: usize = 2 << 20;
const MAX_NAME_BYTES: usize = 256;
const READ_BUFFER_BYTES: usize = 4096;
/// A message starts with a tag of one byte and a length of four.
const HEADER_BYTES: usize = 5;
const PROTOCOL_VIOLATION: &str = "08P01";
const CHARACTER_NOT_IN_REPERTOIRE: &str = "22021";

/// The first byte of each kind of message.
pub mod tag {
    pub const BIND: u8 = b'B';
    pub const CLOSE: u8 = b'C';
    pub const DESCRIBE: u8 = b'D';
    pub const EXECUTE: u8 = b'E';
    pub const FLUSH: u8 = b'H';
    pub const PARSE: u8 = b'P';
    pub const PASSWORD: u8 = b'p';
    pub const QUERY: u8 = b'Q';
    pub const SYNC: u8 = b'S';
    pub const TERMINATE: u8 = b'X';
}

/// Returns the error for a message that breaks the protocol.
pub fn protocol_violation(message: impl Into<String>) -> SqlError {
    SqlError::new(PROTOCOL_VIOLATION, message)
}

fn truncated() -> SqlError {
    protocol_violation("invalid message: it ends within a field")
}

impl From<TryGetError> for SqlError {
    fn from(_: TryGetError) -> Self {
        truncated()
    }
}

/// A message whose fields are not decoded yet.
pub struct Frame {
    pub tag: u8,
    /// The fields, or an error if the message was too large and has been discarded.
    pub body: Result<Body, SqlError>,
}

/// The receiving half of a connection.
pub struct Reader {
    stream: Box<dyn AsyncRead + Unpin>,
    buffer: BytesMut,
}

impl Reader {
    pub fn new(stream: impl AsyncRead + Unpin + 'static) -> Self {
        Self { stream: Box::new(stream), buffer: BytesMut::new() }
    }

    /// Removes the bytes that have been received but not read.
    pub fn take_unread(&mut self) -> Vec<u8> {
        self.buffer.split().to_vec()
    }

    /// Adds bytes that another reader has received from the same connection.
    pub fn push_unread(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the connection, whose unread bytes must have been taken.
    pub fn into_stream(self) -> Box<dyn AsyncRead + Unpin> {
        assert!(self.buffer.is_empty());
        self.stream
    }

    /// Reads the next message. One that exceeds `max_bytes` is skipped without being buffered.
    pub async fn next(&mut self, max_bytes: usize) -> io::Result<Frame> {
        self.fill(HEADER_BYTES).await?;
        let tag = self.buffer.get_u8();
        let length =
            self.buffer.get_u32().checked_sub(4).ok_or(io::ErrorKind::InvalidData)? as usize;
        if length <= max_bytes {
            self.fill(length).await?;
            return Ok(Frame { tag, body: Ok(Body(self.buffer.split_to(length).freeze())) });
        }

        let mut remaining = length;
        while remaining > 0 {
            self.fill(1).await?;
            let skipped = remaining.min(self.buffer.len());
            self.buffer.advance(skipped);
            remaining -= skipped;
        }
        let message = format!(
            "a message has {length} bytes, but the limit is {max_bytes}; shorten the statement or its values"
        );
        Ok(Frame { tag, body: Err(SqlError::new(sqlstate::PROGRAM_LIMIT_EXCEEDED, message)) })
    }

    /// Waits until the client disconnects, keeping the messages that it sends meanwhile. Once they fill the buffer, a
    /// disconnection goes unnoticed.
    pub async fn until_closed(&mut self) -> io::Error {
        match self.fill(MAX_MESSAGE_BYTES).await {
            Ok(()) => std::future::pending().await,
            Err(error) => error,
        }
    }

    async fn fill(&mut self, length: usize) -> io::Result<()> {
        while self.buffer.len() < length {
            self.buffer.reserve(READ_BUFFER_BYTES);
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }
}

/// The first message of a connection, which has no tag.
pub struct StartupPacket {
    /// The protocol version, or the code of a request.
    pub code: u32,
    pub body: Body,
}

impl StartupPacket {
    /// Reads exactly one packet, so that plaintext after a request for TLS can never pass for encrypted data.
    pub async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let length = stream.read_u32().await? as usize;
        if !(8..=MAX_LOGIN_MESSAGE_BYTES).contains(&length) {
            return Err(io::ErrorKind::InvalidData.into());
        }

        let code = stream.read_u32().await?;
        let mut body = vec![0; length - 8];
        stream.read_exact(&mut body).await?;
        Ok(Self { code, body: Body(body.into()) })
    }
}

/// The object of a `Describe` or `Close` message.
pub enum Target {
    Statement(String),
    Portal(String),
}

/// The unread fields of a message. Each method consumes one field.
pub struct Body(Bytes);

impl Body {
    pub fn integer(&mut self) -> Result<i32, SqlError> {
        Ok(self.0.try_get_i32()?)
    }

    pub fn string(&mut self) -> Result<String, SqlError> {
        let length = self.0.iter().position(|byte| *byte == 0).ok_or_else(truncated)?;
        let text = String::from_utf8(self.0[..length].to_vec());
        self.0.advance(length + 1);
        text.map_err(|_| {
            SqlError::new(
                CHARACTER_NOT_IN_REPERTOIRE,
                "invalid byte sequence; the client must send UTF-8",
            )
        })
    }

    /// Reads the name of a statement or a portal.
    pub fn name(&mut self) -> Result<String, SqlError> {
        let name = self.string()?;
        if name.len() > MAX_NAME_BYTES {
            let message = format!(
                "the name of a statement or portal must have at most {MAX_NAME_BYTES} bytes"
            );
            return Err(SqlError::new(sqlstate::PROGRAM_LIMIT_EXCEEDED, message));
        }
        Ok(name)
    }

    pub fn target(&mut self) -> Result<Target, SqlError> {
        match self.0.try_get_u8()? {
            b'S' => Ok(Target::Statement(self.name()?)),
            b'P' => Ok(Target::Portal(self.name()?)),
            _ => Err(protocol_violation("invalid target: it must be a statement or a portal")),
        }
    }

    pub fn format(&mut self) -> Result<Format, SqlError> {
        match self.0.try_get_i16()? {
            0 => Ok(Format::Text),
            1 => Ok(Format::Binary),
            code => Err(protocol_violation(format!("invalid format {code}: it must be 0 or 1"))),
        }
    }

    /// Reads the value of a parameter, or `None` for a null.
    pub fn value(&mut self) -> Result<Option<Bytes>, SqlError> {
        match usize::try_from(self.integer()?) {
            Ok(length) if length > self.0.len() => Err(truncated()),
            Ok(length) => Ok(Some(self.0.split_to(length))),
            Err(_) => Ok(None),
        }
    }

    /// Reads a count and that many items.
    pub fn list<T>(
        &mut self,
        read_item: fn(&mut Self) -> Result<T, SqlError>,
    ) -> Result<Vec<T>, SqlError> {
        let count = self.0.try_get_u16()?;
        (0..count).map(|_| read_item(self)).collect()
    }

    /// Reads the names and values in a startup message.
    pub fn settings(&mut self) -> Result<Vec<(String, String)>, SqlError> {
        let mut settings = Vec::new();
        loop {
            let name = self.string()?;
            if name.is_empty() {
                return Ok(settings);
            }
            settings.push((name, self.string()?));
        }
    }
}

/// Returns the format of each of `count` values. No format means text, and a single one applies to all values.
pub fn expand_formats(formats: &[Format], count: usize) -> Result<Vec<Format>, SqlError> {
    match formats {
        [] => Ok(vec![Format::Text; count]),
        [format] => Ok(vec![*format; count]),
        _ if formats.len() == count => Ok(formats.to_vec()),
        _ => Err(protocol_violation(format!(
            "the Bind message has {} formats for {count} values",
            formats.len()
        ))),
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom as _;
    use rand::{RngExt as _, SeedableRng as _};
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    /// Returns bytes that are likely to form counts, lengths and terminators.
    fn random_body(random: &mut StdRng) -> Vec<u8> {
        let length = random.random_range(0..40);
        (0..length).map(|_| *[0, 0, 0, 0, 1, 2, b'S', 0x7f, 0xff].choose(random).unwrap()).collect()
    }

    #[tokio::test]
    async fn messages_keep_their_boundaries_in_any_fragmentation() {
        const MAX_BYTES: usize = 20;
        for seed in 0..200 {
            let mut random = StdRng::seed_from_u64(seed);
            let bodies: Vec<_> = (0..20).map(|_| random_body(&mut random)).collect();
            let (mut client, server) = tokio::io::duplex(random.random_range(1..100));
            let mut reader = Reader::new(server);

            let encode =
                |body: &Vec<u8>| [&[tag::QUERY, 0, 0, 0, body.len() as u8 + 4], &body[..]].concat();
            let input: Vec<u8> = bodies.iter().flat_map(encode).collect();
            tokio::spawn(async move { client.write_all(&input).await });

            for body in bodies {
                let frame = reader.next(MAX_BYTES).await.unwrap();
                let expected = (body.len() <= MAX_BYTES).then_some(body);
                assert_eq!(frame.body.ok().map(|body| body.0.to_vec()), expected, "seed {seed}");
            }
            assert!(reader.next(MAX_BYTES).await.is_err());
        }
    }

    #[test]
    fn any_field_consumes_input_or_is_rejected() {
        let mut random = StdRng::seed_from_u64(0);
        for _ in 0..50_000 {
            let input = random_body(&mut random);
            let mut body = Body(input.clone().into());
            let is_rejected = match random.random_range(0..5) {
                0 => body.target().is_err(),
                1 => body.settings().is_err(),
                2 => body.list(Body::integer).is_err(),
                3 => body.list(Body::format).is_err(),
                _ => body.list(Body::value).is_err(),
            };
            assert!(is_rejected || body.0.len() < input.len(), "{input:?}");
        }
    }
}
