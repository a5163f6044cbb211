//! The types for the Raft library.
//!
//! A command is sent and stored as the bytes that its proposer encoded. The decoded command is kept beside them, so
//! that each nameserver encodes or decodes a batch once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use stela_meta_state::command::{Batch, Command, Reply};
use stela_meta_state::state::State;
use stela_types::level::Level;

use super::error::ReadError;

openraft::declare_raft_types!(
    /// The instantiation of the Raft library.
    pub TypeConfig:
        D = Payload,
        R = Vec<Reply>,
        NodeId = u64,
        Node = Peer,
        SnapshotData = Image,
);

/// The id of an entry.
pub type LogId = openraft::LogId<u64>;
/// A vote.
pub type Vote = openraft::Vote<u64>;
/// An entry.
pub type Entry = openraft::Entry<TypeConfig>;
/// A membership.
pub type Membership = openraft::Membership<u64, Peer>;
/// A membership and the entry that set it.
pub type StoredMembership = openraft::StoredMembership<u64, Peer>;
/// The description of a snapshot.
pub type SnapshotMeta = openraft::SnapshotMeta<u64, Peer>;
/// A snapshot.
pub type Snapshot = openraft::Snapshot<TypeConfig>;
/// An error of the storage, which ends the process (O15).
pub type StorageError = openraft::StorageError<u64>;
/// The running group member.
pub type Raft = openraft::Raft<TypeConfig>;
/// The library's metrics.
pub type Metrics = openraft::RaftMetrics<u64, Peer>;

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

/// A nameserver as the group knows it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Peer {
    /// Its address.
    pub endpoint: String,
    /// The uuid of its directory (O13).
    pub dir_uuid: String,
}

/// A batch of commands: its bytes and, once they were decoded, the commands.
#[derive(Clone)]
pub struct Payload {
    bytes: Bytes,
    batch: Option<Arc<Batch>>,
    logged: Option<Logged>,
}

/// Whether a payload is in the log of its proposer. Before that it cannot take effect. Afterwards it may be committed,
/// whatever the library answers.
#[derive(Clone, Default, Debug)]
pub struct Logged(Arc<AtomicBool>);

impl Logged {
    /// Returns whether it is.
    #[must_use]
    pub fn is(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

impl Payload {
    /// Encodes a batch.
    ///
    /// # Errors
    /// The encoder's error.
    pub fn encode(batch: Batch) -> Result<Self, CodecError> {
        let bytes = rmp_serde::to_vec_named(&batch)?;
        Ok(Self { bytes: bytes.into(), batch: Some(Arc::new(batch)), logged: None })
    }

    /// Decodes a batch from another nameserver or from the log.
    ///
    /// # Errors
    /// The bytes are not a batch.
    pub fn decode(bytes: Bytes) -> Result<Self, CodecError> {
        let batch = rmp_serde::from_slice(&bytes)?;
        Ok(Self { bytes, batch: Some(Arc::new(batch)), logged: None })
    }

    /// A batch that is not decoded yet.
    #[must_use]
    pub fn raw(bytes: Bytes) -> Self {
        Self { bytes, batch: None, logged: None }
    }

    /// Returns a mark that shows from now on whether the batch is in the log.
    pub fn mark(&mut self) -> Logged {
        self.logged.get_or_insert_default().clone()
    }

    /// The batch is written to the log now.
    pub fn set_logged(&self) {
        if let Some(logged) = &self.logged {
            logged.0.store(true, Ordering::Release);
        }
    }

    /// The encoded bytes.
    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Decodes the batch, if that has not been done, and returns the highest format level to which it raises the group.
    ///
    /// # Errors
    /// The bytes are not a batch.
    pub fn look(&mut self) -> Result<Option<Level>, CodecError> {
        let batch = self.batch()?;
        let raised = batch.commands.iter().filter_map(|proposal| match proposal.command {
            Command::SetLevel { level } => Some(level),
            _ => None,
        });
        let raised = raised.max();
        self.batch = Some(batch);
        Ok(raised)
    }

    /// The batch.
    ///
    /// # Errors
    /// The bytes are not a batch.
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

/// The whole state in the form of a snapshot: its bytes and, once they were decoded, the state. The bytes of a snapshot
/// on disk stay there until they are [`read`](Self::read).
///
/// At the first format level the bytes are the state alone. From the second level on they are the level and the state.
/// The first version refuses that form, as it would ignore the fields that it does not know.
#[derive(Clone, Default)]
pub struct Image {
    /// The encoded state.
    pub bytes: Bytes,
    /// The decoded state.
    pub state: Option<Arc<State>>,
    stored: Option<Reader>,
}

/// Reads that snapshot from disk. Blocks.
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

    /// The same image with its bytes. `meta` names the snapshot. Blocks if they are on disk.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read(&self, meta: &SnapshotMeta) -> Result<Self, ReadError> {
        self.stored.as_ref().map_or_else(|| Ok(self.clone()), |read| read(meta))
    }

    /// Encodes a state.
    ///
    /// # Errors
    /// The encoder's error.
    pub fn encode(state: &State) -> Result<Self, CodecError> {
        let bytes = if state.level.is_first() {
            rmp_serde::to_vec_named(state)
        } else {
            rmp_serde::to_vec_named(&(state.level, state))
        };
        Ok(Self::from(Bytes::from(bytes?)))
    }

    /// Decodes the bytes, if that has not been done.
    ///
    /// # Errors
    /// The bytes are not a state.
    pub fn state(&self) -> Result<Arc<State>, CodecError> {
        match &self.state {
            Some(state) => Ok(state.clone()),
            None => decode_state(&self.bytes).map(Arc::new),
        }
    }
}

/// The first byte of a state that is stored with its level: an array of two elements.
const LEVELED: u8 = 0x92;

fn decode_state(mut bytes: &[u8]) -> Result<State, CodecError> {
    let check = |level: Level| match level <= Level::KNOWN {
        true => Ok(()),
        false => Err(CodecError::UnknownLevel(level)),
    };
    if let [LEVELED, rest @ ..] = bytes {
        bytes = rest;
        check(rmp_serde::from_read(&mut bytes)?)?;
    }
    let state: State = rmp_serde::from_slice(bytes)?;
    check(state.level)?;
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
    fn a_state_of_an_unknown_level_is_refused_in_either_form() {
        let newer = State { level: Level(Level::KNOWN.0 + 1), ..State::default() };
        let alone = rmp_serde::to_vec_named(&newer).unwrap();
        let leveled = Image::encode(&newer).unwrap().bytes;
        for bytes in [alone.into(), leveled] {
            let refused = Image::from(bytes).state().unwrap_err().to_string();
            assert!(refused.contains(&format!("format level {}", newer.level)), "{refused}");
        }
        let known = State { level: Level::KNOWN, ..State::default() };
        assert_eq!(*Image::encode(&known).unwrap().state().unwrap(), known);
    }
}
