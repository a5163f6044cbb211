//! The framing of requests and responses in brpc's `baidu_std` protocol.
//!
//! A 12-byte header holds the length of the rest of the frame and the length of the [`RpcMeta`] message. That message
//! comes next, then the request or response, then the attachment.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use prost::Message as _;

use super::messages::RpcMeta;

const HEADER_BYTES: usize = 12;
const MAGIC: &[u8; 4] = b"PRPC";
/// brpc's size limit for a frame, excluding the header.
pub const MAX_FRAME_BYTES: usize = 64 << 20;
/// The size limit of [`RpcMeta`], which holds only a few names and numbers.
const MAX_META_BYTES: usize = 64 << 10;

/// A request or a response.
#[derive(Clone, PartialEq, Debug)]
pub struct Frame {
    /// The RPC metadata: the kind of frame and the call that it belongs to.
    pub meta: RpcMeta,
    /// The encoded message.
    pub body: Bytes,
    /// Raw bytes that accompany the message.
    pub attachment: Bytes,
}

/// A framing error, after which the connection cannot be read any further.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BadFrame {
    /// The peer uses another protocol.
    #[error("the peer does not use the brpc protocol")]
    Foreign,
    /// The frame exceeds brpc's size limit.
    #[error("a frame has {0} bytes, more than any tablet sends")]
    TooLong(usize),
    /// The frame's lengths or metadata are invalid.
    #[error("a frame cannot be read: {0}")]
    Malformed(String),
}

/// Appends a frame to the send buffer. Any attachment must be at the end of `body`.
pub fn encode_frame(meta: &RpcMeta, body: &[u8], buffer: &mut BytesMut) {
    let length = |bytes: usize| u32::try_from(bytes).unwrap_or(u32::MAX);
    let meta = meta.encode_to_vec();

    buffer.reserve(HEADER_BYTES + meta.len() + body.len());
    buffer.put_slice(MAGIC);
    buffer.put_u32(length(meta.len() + body.len()));
    buffer.put_u32(length(meta.len()));
    buffer.put_slice(&meta);
    buffer.put_slice(body);
}

/// Returns the length of the next frame including its header, or `None` if the header is incomplete.
///
/// # Errors
/// Fails if the data is not a frame, or the frame is too long.
pub fn frame_length(buffer: &[u8]) -> Result<Option<usize>, BadFrame> {
    if buffer.iter().zip(MAGIC).any(|(actual, expected)| actual != expected) {
        return Err(BadFrame::Foreign);
    }
    // The header has three fields of four bytes: the magic, the length of the rest, and the length of the metadata.
    let Some([_, _, _, _, length @ .., _, _, _, _]) = buffer.first_chunk::<HEADER_BYTES>() else {
        return Ok(None);
    };
    let length = u32::from_be_bytes(*length) as usize;
    if length > MAX_FRAME_BYTES {
        Err(BadFrame::TooLong(length))
    } else {
        Ok(Some(HEADER_BYTES + length))
    }
}

/// Removes the next frame from the receive buffer, or returns `None` if it is incomplete.
///
/// # Errors
/// Fails if the data is not a valid frame. Nothing after it can be read.
pub fn decode_frame(buffer: &mut BytesMut) -> Result<Option<Frame>, BadFrame> {
    let Some(length) = frame_length(buffer)? else { return Ok(None) };
    if buffer.len() < length {
        return Ok(None);
    }

    let malformed = |reason: &str| BadFrame::Malformed(reason.to_owned());
    let mut rest = buffer.split_to(length).freeze();
    rest.advance(HEADER_BYTES - size_of::<u32>());
    let meta_len = rest.get_u32() as usize;
    if meta_len > rest.len().min(MAX_META_BYTES) {
        return Err(malformed("its metadata is too long"));
    }
    let meta = RpcMeta::decode(rest.split_to(meta_len)).map_err(|e| malformed(&e.to_string()))?;

    // The body has no length of its own: it ends where the attachment starts.
    let attachment_len = usize::try_from(meta.attachment_size).ok();
    let Some(body_len) = attachment_len.and_then(|size| rest.len().checked_sub(size)) else {
        return Err(malformed("its attachment is longer than the frame"));
    };
    let body = rest.split_to(body_len);
    Ok(Some(Frame { meta, body, attachment: rest }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(correlation_id: i64) -> (RpcMeta, Vec<u8>) {
        (RpcMeta { correlation_id, ..RpcMeta::default() }, vec![7; 5])
    }

    #[test]
    fn frames_decode_at_any_packet_boundary() {
        let mut sent = BytesMut::new();
        for id in 0..3 {
            let (meta, body) = frame(id);
            encode_frame(&meta, &body, &mut sent);
        }
        for piece in 1..sent.len() {
            let mut arrived = BytesMut::new();
            let mut decoded = Vec::new();
            for bytes in sent.chunks(piece) {
                arrived.extend_from_slice(bytes);
                while let Some(frame) = decode_frame(&mut arrived).unwrap() {
                    decoded.push((frame.meta, frame.body.to_vec()));
                }
            }
            assert_eq!(decoded, [0, 1, 2].map(frame), "pieces of {piece} bytes");
        }
    }

    #[test]
    fn attachment_is_separated_from_the_body() {
        let mut sent = BytesMut::new();
        encode_frame(&RpcMeta { attachment_size: 2, ..RpcMeta::default() }, b"body++", &mut sent);
        let frame = decode_frame(&mut sent).unwrap().unwrap();
        assert_eq!((&frame.body[..], &frame.attachment[..]), (&b"body"[..], &b"++"[..]));
    }

    #[test]
    fn invalid_frames_are_rejected_immediately() {
        let refused = |bytes: &[u8]| decode_frame(&mut bytes.into()).unwrap_err();
        assert_eq!(refused(b"GE"), BadFrame::Foreign);
        assert_eq!(refused(b"PRPX"), BadFrame::Foreign);
        assert_eq!(refused(b"PRPC\x04\0\0\x01\0\0\0\0"), BadFrame::TooLong(MAX_FRAME_BYTES + 1));
        // The metadata is longer than the frame, is not a valid message, or has an impossible attachment size.
        assert!(matches!(refused(b"PRPC\0\0\0\x01\0\0\0\x02\0"), BadFrame::Malformed(_)));
        assert!(matches!(refused(b"PRPC\0\0\0\x01\0\0\0\x01\xff"), BadFrame::Malformed(_)));
        for attachment_size in [-1, 3] {
            let mut sent = BytesMut::new();
            encode_frame(&RpcMeta { attachment_size, ..RpcMeta::default() }, b"ab", &mut sent);
            assert!(matches!(refused(&sent), BadFrame::Malformed(_)), "{attachment_size}");
        }
    }
}
