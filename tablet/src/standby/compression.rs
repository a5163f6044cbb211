//! Compresses the messages that carry data between clusters.

use std::io::Read as _;

use bytes::Bytes;
use prost::Message;
use tonic::Status;

/// The fastest standard level, because the primary's CPU is better spent on its clients.
const ZSTD_LEVEL: i32 = 1;
/// The size limit of a message, compressed or not. It fits a full reply plus the largest entry.
pub(super) const MAX_MESSAGE_BYTES: usize = 64 << 20;

pub(super) fn compress(message: &impl Message) -> Result<Bytes, Status> {
    let compressed = zstd::bulk::compress(&message.encode_to_vec(), ZSTD_LEVEL);
    compressed.map(Into::into).map_err(|error| Status::internal(error.to_string()))
}

pub(super) fn decompress<M: Message + Default>(compressed: &[u8]) -> Result<M, Status> {
    let invalid = |error: &dyn std::fmt::Display| {
        Status::data_loss(format!("the primary's reply is invalid: {error}"))
    };

    // Reading one byte beyond the limit detects an oversized message without decompressing all of it.
    let mut encoded = Vec::new();
    let decoder = zstd::Decoder::with_buffer(compressed).map_err(|error| invalid(&error))?;
    decoder
        .take(MAX_MESSAGE_BYTES as u64 + 1)
        .read_to_end(&mut encoded)
        .map_err(|error| invalid(&error))?;
    if encoded.len() > MAX_MESSAGE_BYTES {
        return Err(invalid(&"it is too large"));
    }

    M::decode(Bytes::from(encoded)).map_err(|error| invalid(&error))
}

#[cfg(test)]
mod tests {
    use stela_proto::standby::CopyChunk;

    use super::*;

    #[test]
    fn messages_round_trip_up_to_the_size_limit() {
        let round_trip = |len| {
            let compressed = compress(&CopyChunk { compressed: vec![7; len].into() }).unwrap();
            assert!(compressed.len() < len / 10);
            decompress::<CopyChunk>(&compressed).map(|chunk| chunk.compressed.len()).ok()
        };
        assert_eq!([1000, MAX_MESSAGE_BYTES].map(round_trip), [Some(1000), None]);
        assert!(decompress::<CopyChunk>(b"not zstd").is_err());
    }
}
