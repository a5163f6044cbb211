//! How messages follow each other on a [link](super::wire): as gRPC frames them, one byte for the kind, four for the length
//! with the highest first, and the message.

use bytes::{Buf as _, BufMut as _, BytesMut};
use prost::Message;

/// The bytes before each message.
const HEAD: usize = 5;
/// A message follows.
const MESSAGE: u8 = 0;

/// Why nothing more can be read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    /// A message is longer than any that is sent.
    #[error("a message has {0} bytes, more than any tablet sends")]
    TooLong(usize),
    /// These are no messages of a tablet.
    #[error("a message cannot be read: {0}")]
    Malformed(String),
}

/// Adds a message to what is sent next.
pub fn put(message: &impl Message, to: &mut BytesMut) {
    let length = message.encoded_len();
    to.reserve(HEAD + length);
    to.put_u8(MESSAGE);
    to.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    let encoded = message.encode(to);
    debug_assert!(encoded.is_ok(), "the buffer grows as needed");
}

/// Takes the next message out of what has arrived; `None`: it is not complete yet.
///
/// # Errors
/// It is no message of a tablet: nothing after it can be read.
pub fn take<M: Message + Default>(from: &mut BytesMut, longest: usize) -> Result<Option<M>, Error> {
    let Some((head, rest)) = from.split_first_chunk::<HEAD>() else { return Ok(None) };
    let [kind, length @ ..] = *head;
    let length = u32::from_be_bytes(length) as usize;
    if length > longest {
        return Err(Error::TooLong(length));
    }
    if rest.len() < length {
        return Ok(None);
    }
    if kind != MESSAGE {
        return Err(Error::Malformed(format!("there is no kind {kind}")));
    }
    from.advance(HEAD);
    let message = M::decode(from.split_to(length).freeze());
    message.map(Some).map_err(|e| Error::Malformed(e.to_string()))
}

#[cfg(test)]
mod tests {
    use stela_proto::replication::{Ack, ToLeader};

    use super::*;

    const LONGEST: usize = 100;

    fn acks(pid: u32) -> ToLeader {
        ToLeader {
            acks: vec![Ack { tid: 7, pid, epoch: 1, nonce: 2, offset: 3 }],
            ..ToLeader::default()
        }
    }

    #[test]
    fn messages_arrive_however_the_network_cuts_them() {
        let mut sent = BytesMut::new();
        (0..3).for_each(|pid| put(&acks(pid), &mut sent));
        for piece in 1..sent.len() {
            let (mut arrived, mut heard) = (BytesMut::new(), Vec::new());
            for bytes in sent.chunks(piece) {
                arrived.extend_from_slice(bytes);
                while let Some(message) = take::<ToLeader>(&mut arrived, LONGEST).unwrap() {
                    heard.push(message);
                }
            }
            assert_eq!(heard, [0, 1, 2].map(acks), "pieces of {piece} bytes");
        }
    }

    #[test]
    fn what_no_tablet_sends_is_refused_at_once() {
        let refused = |bytes: &[u8]| take::<ToLeader>(&mut bytes.into(), LONGEST).unwrap_err();
        assert_eq!(refused(&[MESSAGE, 0, 0, 0, 101]), Error::TooLong(101));
        assert!(matches!(refused(b"GET / HTTP/1.1"), Error::TooLong(_)));
        assert!(matches!(refused(&[1, 0, 0, 0, 0]), Error::Malformed(_)));
        assert!(matches!(refused(&[MESSAGE, 0, 0, 0, 1, 0xff]), Error::Malformed(_)));
    }
}
