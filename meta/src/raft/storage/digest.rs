//! A checksum of the entire state after each entry, with which nameservers detect that their states differ.
//!
//! **Invariants**
//! * The checksum depends only on the state. It is the sum of one hash per object, computed over the bytes that every
//!   version writes at this format level. An update only rehashes the changed objects.
//! * The checksums of recent entries are retained, so that members can compare them at an index that all have applied.

use std::collections::{BTreeMap, VecDeque};

use stela_meta_state::object::{Changed, Key};
use stela_meta_state::state::State;

use super::applied::hash_of;

/// The number of entries for which checksums are retained.
const HISTORY_ENTRIES: usize = 4096;

/// The checksum of the state after a log entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StateChecksum {
    /// The index of the entry.
    pub index: u64,
    /// The checksum.
    pub sum: u64,
}

/// The incrementally maintained state checksum and its recent history.
#[derive(Clone, Debug)]
pub struct Digest {
    sum: u64,
    objects: BTreeMap<Key, u64>,
    /// The checksums after recent entries, oldest first.
    past: VecDeque<StateChecksum>,
}

impl Digest {
    /// Computes the checksum of a state that is applied up to `index`.
    #[must_use]
    pub fn from_state(state: &State, index: u64) -> Self {
        let objects: BTreeMap<Key, u64> =
            state.keys().filter_map(|key| Some((key.clone(), hash(state, &key)?))).collect();
        let sum = objects.values().fold(0u64, |sum, hash| sum.wrapping_add(*hash));
        Self { sum, objects, past: VecDeque::from([StateChecksum { index, sum }]) }
    }

    /// Updates the checksum for the objects that the entry at `index` changed.
    pub fn applied(&mut self, state: &State, index: u64, changed: &Changed) {
        for key in changed {
            let old_hash = match hash(state, key) {
                Some(new_hash) => {
                    self.sum = self.sum.wrapping_add(new_hash);
                    self.objects.insert(key.clone(), new_hash)
                }
                None => self.objects.remove(key),
            };
            self.sum = self.sum.wrapping_sub(old_hash.unwrap_or(0));
        }

        self.past.push_back(StateChecksum { index, sum: self.sum });
        if self.past.len() > HISTORY_ENTRIES {
            self.past.pop_front();
        }
    }

    /// Returns the last entry that changed the state, and the checksum after it.
    #[must_use]
    pub fn last(&self) -> StateChecksum {
        self.past.back().copied().unwrap_or_default()
    }

    /// Returns the checksum at an applied `index`, or `None` if it is no longer retained.
    #[must_use]
    pub fn at(&self, index: u64) -> Option<u64> {
        let end = self.past.partition_point(|past| past.index <= index);
        self.past.get(end.checked_sub(1)?).map(|past| past.sum)
    }
}

/// Returns the hash of an object, or `None` if it does not exist.
fn hash(state: &State, key: &Key) -> Option<u64> {
    let object = state.get(key)?;
    // An object that cannot be encoded cannot be stored either, which is reported elsewhere.
    let key = rmp_serde::to_vec(key).ok()?;
    let value = rmp_serde::to_vec_named(&object).ok()?;
    Some(hash_of(&key, &value))
}

#[cfg(test)]
mod tests {
    use stela_meta_state::command::{Batch, Command, Proposal};

    use super::*;

    fn apply(state: &mut State, digest: &mut Digest, command: Command) {
        let index = state.applied + 1;
        let mut changed = Changed::new();
        let proposal = Proposal { request: None, now: 1, command };
        state.apply_tracked(index, &Batch { commands: vec![proposal] }, &mut changed);
        digest.applied(state, index, &changed);
    }

    #[test]
    fn checksum_tracks_state_and_keeps_history() {
        let mut state = State::default();
        let mut digest = Digest::from_state(&state, 0);
        let named = |name: String| Command::CreateDatabase { name };

        for n in 0..10 {
            apply(&mut state, &mut digest, named(format!("d{n}")));
            assert_eq!(digest.last(), Digest::from_state(&state, state.applied).last());
        }

        let StateChecksum { index: before, sum } = digest.last();
        apply(&mut state, &mut digest, Command::DropDatabase { name: "d3".into() });
        assert_eq!(digest.last(), Digest::from_state(&state, state.applied).last());
        assert_eq!(digest.at(before), Some(sum));
        assert_ne!(digest.at(before + 1), Some(sum));

        // A later entry that changes nothing, such as the first one of a new leader.
        assert_eq!(digest.at(before + 9), Some(digest.last().sum));

        let another = State::default();
        let mut other = Digest::from_state(&State::default(), before);
        assert_eq!(other.at(before - 1), None, "nobody knows any more");
        let mut another = another;
        another.applied = before;
        apply(&mut another, &mut other, Command::DropDatabase { name: "d3".into() });
        assert_ne!(other.last().sum, digest.last().sum);
    }
}
