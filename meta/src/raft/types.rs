//! The type configuration for openraft.
//!
//! A command batch is sent and stored as the bytes that its proposer encoded. The decoded form is cached alongside, so
//! that each nameserver encodes or decodes a batch only once.

use std::sync::Arc;

use bytes::Bytes;
use openraft::type_config::alias;
use stela_meta_state::command::{Batch, Command};
use stela_meta_state::reply::Reply;
use stela_meta_state::state::State;
use stela_types::level::Level;

use super::error::ReadError;
use super::storage::machine::Machine;

openraft::declare_raft_types!(
    /// The type parameters of openraft.
    pub TypeConfig:
        D = Payload,
        R = Vec<Reply>,
        NodeId = u64,
        Node = Peer,
);

/// A term together with its leader.
pub type LeaderId = alias::LeaderIdOf<TypeConfig>;
/// The id of an entry.
pub type LogId = alias::LogIdOf<TypeConfig>;
/// A vote.
pub type Vote = alias::VoteOf<TypeConfig>;
/// An entry.
pub type Entry = alias::EntryOf<TypeConfig>;
/// A membership.
pub type Membership = openraft::Membership<u64, Peer>;
/// A membership and the entry that set it.
pub type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
/// The metadata of a snapshot.
pub type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
/// A snapshot.
pub type Snapshot = alias::SnapshotOf<TypeConfig, Image>;
/// A request that replicates entries, or a heartbeat.
pub type AppendRequest = openraft::raft::AppendEntriesRequest<TypeConfig>;
/// The reply to an [`AppendRequest`].
pub type AppendResult = openraft::raft::AppendResult<TypeConfig>;
/// A request for a vote or a pre-vote.
pub type VoteRequest = openraft::raft::VoteRequest<TypeConfig>;
/// The reply to a [`VoteRequest`].
pub type VoteResponse = openraft::raft::VoteResponse<TypeConfig>;
/// The error of a call to another member.
pub(super) type RpcError = openraft::errors::RPCError<TypeConfig>;
/// A handle to the running openraft instance.
pub type Raft = openraft::Raft<TypeConfig, Machine>;
/// openraft's metrics.
pub type Metrics = openraft::RaftMetrics<TypeConfig>;
/// A subscription to openraft's metrics.
pub(super) type MetricsWatch = alias::WatchReceiverOf<TypeConfig, Metrics>;

/// The format level from which the members send pre-votes, authorize transfers and mark stalled heartbeats.
pub(super) const PRE_VOTE_LEVEL: Level = Level(6);

/// Returns the id of the entry that `node` appended at `index` as the leader of `term`.
#[must_use]
pub fn log_id(term: u64, node: u64, index: u64) -> LogId {
    LogId::new(LeaderId { term, node_id: node }, index)
}

/// The reason why a batch of commands or the state cannot be encoded or decoded.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    /// The value cannot be encoded as MessagePack.
    #[error(transparent)]
    Encode(#[from] rmp_serde::encode::Error),
    /// The bytes are not valid MessagePack of the expected type.
    #[error(transparent)]
    Decode(#[from] rmp_serde::decode::Error),
    /// The access policy cannot be encoded as JSON.
    #[error(transparent)]
    EncodePolicy(#[from] serde_json::Error),
    /// The state has a format level that this version does not support.
    #[error("it is of format level {}, and this version knows up to {}", .0, Level::KNOWN)]
    UnknownLevel(Level),
}

/// A nameserver as recorded in the Raft membership.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Peer {
    /// The address of the nameserver.
    pub endpoint: String,
    /// The UUID of the nameserver's directory, which identifies the member (O13).
    pub dir_uuid: String,
}

/// An encoded batch of commands, with the decoded form once it is available.
#[derive(Clone)]
pub struct Payload {
    bytes: Bytes,
    batch: Option<Arc<Batch>>,
}

impl Payload {
    /// Encodes a batch.
    ///
    /// # Errors
    /// Fails if the batch cannot be encoded.
    pub fn encode(batch: Batch) -> Result<Self, CodecError> {
        let bytes = rmp_serde::to_vec_named(&batch)?;
        Ok(Self { bytes: bytes.into(), batch: Some(Arc::new(batch)) })
    }

    /// Decodes a batch from another nameserver or from the log.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid batch.
    pub fn decode(bytes: Bytes) -> Result<Self, CodecError> {
        let batch = rmp_serde::from_slice(&bytes)?;
        Ok(Self { bytes, batch: Some(Arc::new(batch)) })
    }

    /// Wraps an encoded batch without decoding it.
    #[must_use]
    pub fn raw(bytes: Bytes) -> Self {
        Self { bytes, batch: None }
    }

    /// The encoded bytes.
    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Decodes and caches the batch, and returns the highest format level that it activates, if any.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid batch.
    pub fn decode_raised_level(&mut self) -> Result<Option<Level>, CodecError> {
        let batch = self.batch()?;
        let raised = batch.commands.iter().filter_map(|proposal| match proposal.command {
            Command::SetLevel { level } => Some(level),
            _ => None,
        });
        let raised = raised.max();
        self.batch = Some(batch);
        Ok(raised)
    }

    /// Returns the batch, decoding it if necessary.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid batch.
    pub fn batch(&self) -> Result<Arc<Batch>, CodecError> {
        match &self.batch {
            Some(batch) => Ok(batch.clone()),
            None => Ok(Arc::new(rmp_serde::from_slice(&self.bytes)?)),
        }
    }
}

impl PartialEq for Payload {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl std::fmt::Debug for Payload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.batch() {
            Ok(batch) => batch.fmt(f),
            Err(e) => write!(f, "{} bytes ({e})", self.bytes.len()),
        }
    }
}

impl std::fmt::Display for Payload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes of commands", self.bytes.len())
    }
}

/// The encoded state of a snapshot, with the decoded form once it is available. The bytes of a stored snapshot stay on
/// disk until they are [`read`](Self::read).
///
/// At the first format level, only the state is encoded. From level 2 on, the level and the state are encoded as a
/// pair. The first released version rejects that form, which keeps it from silently ignoring unknown fields.
#[derive(Clone, Default)]
pub struct Image {
    /// The encoded state.
    pub bytes: Bytes,
    /// The decoded state.
    pub state: Option<Arc<State>>,
    stored: Option<Reader>,
}

/// A blocking callback that reads the given snapshot from disk.
type Reader = Arc<dyn Fn(&SnapshotMeta) -> Result<Image, ReadError> + Send + Sync>;

impl From<Bytes> for Image {
    fn from(bytes: Bytes) -> Self {
        Self { bytes, ..Self::default() }
    }
}

impl Image {
    /// Creates an image whose bytes are loaded by `reader` on demand.
    pub(super) fn lazy(reader: Reader) -> Self {
        Self { stored: Some(reader), ..Self::default() }
    }

    /// Returns the image with its bytes loaded, blocking if they must be read from disk. `meta` identifies the
    /// snapshot.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read(&self, meta: &SnapshotMeta) -> Result<Self, ReadError> {
        self.stored.as_ref().map_or_else(|| Ok(self.clone()), |read| read(meta))
    }

    /// Encodes a state.
    ///
    /// # Errors
    /// Fails if the state cannot be encoded.
    pub fn encode(state: &State) -> Result<Self, CodecError> {
        let bytes = if state.level.is_first() {
            rmp_serde::to_vec_named(state)
        } else {
            rmp_serde::to_vec_named(&(state.level, state))
        };
        Ok(Self::from(Bytes::from(bytes?)))
    }

    /// Returns the state, decoding it if necessary.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid state or have an unsupported format level.
    pub fn state(&self) -> Result<Arc<State>, CodecError> {
        match &self.state {
            Some(state) => Ok(state.clone()),
            None => decode_state(&self.bytes).map(Arc::new),
        }
    }
}

/// The first byte of a state that is stored with its level: the MessagePack marker of a two-element array.
const LEVEL_PAIR_MARKER: u8 = 0x92;

/// Rejects a format level that this version does not support.
fn check_level(level: Level) -> Result<(), CodecError> {
    if level <= Level::KNOWN { Ok(()) } else { Err(CodecError::UnknownLevel(level)) }
}

/// Decodes a state in either of the forms that [`Image`] describes.
fn decode_state(mut bytes: &[u8]) -> Result<State, CodecError> {
    // The level is checked first, because the state of an unknown level may not decode.
    if let [LEVEL_PAIR_MARKER, rest @ ..] = bytes {
        bytes = rest;
        let level: Level = rmp_serde::from_read(&mut bytes)?;
        check_level(level)?;
    }

    let state: State = rmp_serde::from_slice(bytes)?;
    check_level(state.level)?;
    Ok(state)
}

impl std::fmt::Debug for Image {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.stored {
            Some(_) => f.write_str("a state on disk"),
            None => write!(f, "{} bytes of state", self.bytes.len()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_level_is_rejected_in_both_encodings() {
        let newer = State { level: Level(Level::KNOWN.0 + 1), ..State::default() };
        let alone = rmp_serde::to_vec_named(&newer).unwrap();
        let leveled = Image::encode(&newer).unwrap().bytes;
        for bytes in [alone.into(), leveled] {
            let refused = Image::from(bytes).state().unwrap_err().to_string();
            assert!(refused.contains(&format!("format level {}", newer.level)), "{refused}");
        }
        let state = State { level: Level::KNOWN, ..State::default() };
        assert_eq!(*Image::encode(&state).unwrap().state().unwrap(), state);
    }
}
