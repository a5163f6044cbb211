//! Message framing on a [link](super::wire). As in gRPC, each message is preceded by a one-byte kind and a four-byte
//! big-endian length.

use bytes::{Buf as _, BufMut as _, BytesMut};
use prost::Message;

const HEADER_BYTES: usize = 5;
/// The frame kind of an uncompressed message.
const MESSAGE_KIND: u8 = 0;

/// A framing error, after which the stream cannot be read further.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    /// The message exceeds the maximum length.
    #[error("a message has {0} bytes, more than any tablet sends")]
    TooLong(usize),
    /// The bytes are not a valid message.
    #[error("a message cannot be read: {0}")]
    Malformed(String),
}

/// Appends a framed message to the send buffer.
pub fn put(message: &impl Message, buffer: &mut BytesMut) {
    let length = message.encoded_len();
    buffer.reserve(HEADER_BYTES + length);
    buffer.put_u8(MESSAGE_KIND);
    buffer.put_u32(u32::try_from(length).unwrap_or(u32::MAX));

    let encoded = message.encode(buffer);
    debug_assert!(encoded.is_ok(), "the buffer grows as needed");
}

/// Removes the next message from the receive buffer. Returns `None` if it is still incomplete.
///
/// # Errors
/// Fails if the frame is malformed or longer than `max_len`. The stream is unusable afterwards.
pub fn take<M: Message + Default>(
    buffer: &mut BytesMut,
    max_len: usize,
) -> Result<Option<M>, Error> {
    let Some((header, rest)) = buffer.split_first_chunk::<HEADER_BYTES>() else { return Ok(None) };
    let [kind, length @ ..] = *header;
    let length = u32::from_be_bytes(length) as usize;

    // The length is checked first, so that an oversized message is rejected before it is buffered.
    if length > max_len {
        return Err(Error::TooLong(length));
    }
    if rest.len() < length {
        return Ok(None);
    }
    if kind != MESSAGE_KIND {
        return Err(Error::Malformed(format!("unknown frame kind {kind}")));
    }

    buffer.advance(HEADER_BYTES);
    let message = M::decode(buffer.split_to(length).freeze());
    message.map(Some).map_err(|error| Error::Malformed(error.to_string()))
}

#[cfg(test)]
mod tests {
    use stela_proto::replication::{Ack, ToLeader};

    use super::*;

    const MAX_LEN: usize = 100;

    fn acks(pid: u32) -> ToLeader {
        ToLeader {
            acks: vec![Ack { tid: 7, pid, epoch: 1, nonce: 2, offset: 3 }],
            ..ToLeader::default()
        }
    }

    #[test]
    fn messages_are_reassembled_from_any_fragmentation() {
        let mut sent = BytesMut::new();
        (0..3).for_each(|pid| put(&acks(pid), &mut sent));
        for piece in 1..sent.len() {
            let mut arrived = BytesMut::new();
            let mut heard = Vec::new();
            for bytes in sent.chunks(piece) {
                arrived.extend_from_slice(bytes);
                while let Some(message) = take::<ToLeader>(&mut arrived, MAX_LEN).unwrap() {
                    heard.push(message);
                }
            }
            assert_eq!(heard, [0, 1, 2].map(acks), "pieces of {piece} bytes");
        }
    }

    #[test]
    fn invalid_frames_are_rejected_immediately() {
        let refused = |bytes: &[u8]| take::<ToLeader>(&mut bytes.into(), MAX_LEN).unwrap_err();
        assert_eq!(refused(&[MESSAGE_KIND, 0, 0, 0, 101]), Error::TooLong(101));
        assert!(matches!(refused(b"GET / HTTP/1.1"), Error::TooLong(_)));
        assert!(matches!(refused(&[1, 0, 0, 0, 0]), Error::Malformed(_)));
        assert!(matches!(refused(&[MESSAGE_KIND, 0, 0, 0, 1, 0xff]), Error::Malformed(_)));
    }
}
