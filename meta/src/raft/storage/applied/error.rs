//! The reasons why the copy of the applied state in sled is discarded.

use stela_meta_state::object::Mismatch;
use stela_types::wire::Malformed;

/// A failure to read or write the copy. The copy is then rebuilt from the snapshot and the log.
#[derive(Debug, thiserror::Error)]
pub(super) enum CopyError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Sled(#[from] sled::Error),
    #[error(transparent)]
    Encode(#[from] rmp_serde::encode::Error),
    #[error(transparent)]
    Decode(#[from] rmp_serde::decode::Error),
    #[error(transparent)]
    DecodeMeta(#[from] prost::DecodeError),
    #[error(transparent)]
    InvalidHash(#[from] std::num::ParseIntError),
    #[error(transparent)]
    MalformedMeta(#[from] Malformed),
    #[error(transparent)]
    InvalidObject(#[from] Mismatch),
    #[error("sled cannot open it")]
    OpenPanicked,
    #[error("sled panicked")]
    WritePanicked,
    #[error("it was given up: {reason}")]
    Abandoned { reason: String },
    #[error("its applied entry is not one of this log")]
    ForeignLog,
    #[error("it has blobs, which sled never syncs")]
    HasBlobs,
    #[error("its applied index is missing")]
    MissingMeta,
    #[error("a key is too short")]
    TruncatedKey,
    #[error("a chunk is truncated")]
    TruncatedChunk,
    #[error("an object has no chunks")]
    NoChunks,
    #[error("its hash differs")]
    HashMismatch,
}
