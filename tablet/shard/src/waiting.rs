//! The callers that wait for their writes to be acknowledged.

use std::collections::BTreeMap;

use stela_types::ids::Offset;
use stela_types::schema::Ack;

/// A caller that waits for a write.
pub trait Waiter {
    /// Returns the acknowledgement level that the caller requires.
    fn level(&self) -> Ack;
}

/// The callers that wait for the writes of one replica, by offset.
///
/// **Invariant**: each offset is in the log, or is being written in the current critical section.
#[derive(Debug)]
pub struct WaitList<W>(BTreeMap<Offset, Vec<W>>);

impl<W> Default for WaitList<W> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<W: Waiter> WaitList<W> {
    /// Returns the number of writes that have waiters.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no waiters.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of waiters for `offset`: the original caller and its retries.
    #[must_use]
    pub fn count(&self, offset: Offset) -> usize {
        self.0.get(&offset).map_or(0, Vec::len)
    }

    /// Returns the first waiter for the oldest write.
    #[must_use]
    pub fn oldest(&self) -> Option<&W> {
        self.0.values().next()?.first()
    }

    /// Adds a waiter for the write at `offset`.
    pub fn add(&mut self, offset: Offset, waiter: W) {
        self.0.entry(offset).or_default().push(waiter);
    }

    /// Removes and returns the waiters for `offset`.
    pub fn remove(&mut self, offset: Offset) -> Vec<W> {
        self.0.remove(&offset).unwrap_or_default()
    }

    /// Removes and returns all waiters.
    pub fn take(&mut self) -> impl Iterator<Item = W> + use<W> {
        std::mem::take(&mut self.0).into_values().flatten()
    }

    /// Removes and returns the waiters for the writes up to `to`.
    #[must_use]
    pub fn take_up_to(&mut self, to: Offset) -> Vec<(Offset, Vec<W>)> {
        let mut writes = Vec::new();
        while let Some(first) = self.0.first_entry().filter(|first| *first.key() <= to) {
            writes.push(first.remove_entry());
        }
        writes
    }

    /// Returns whether any waiter uses `ack=leader` (R34).
    #[must_use]
    pub fn any_early(&self) -> bool {
        self.0.values().flatten().any(|waiter| waiter.level() == Ack::Leader)
    }

    /// Removes and returns the waiters with `ack=leader` for the writes up to `to` (R34).
    #[must_use]
    pub fn take_early(&mut self, to: Offset) -> Vec<(Offset, Vec<W>)> {
        let is_early = |waiter: &mut W| waiter.level() == Ack::Leader;
        let mut writes = Vec::new();
        for (offset, waiters) in self.0.range_mut(..=to) {
            let early_waiters: Vec<W> = waiters.extract_if(.., is_early).collect();
            if !early_waiters.is_empty() {
                writes.push((*offset, early_waiters));
            }
        }

        self.0.retain(|_, waiters| !waiters.is_empty());
        writes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Waiter for (Ack, u8) {
        fn level(&self) -> Ack {
            self.0
        }
    }

    #[test]
    fn waiters_are_returned_once_in_offset_order() {
        let mut waiting = WaitList::default();
        for (offset, level, caller) in
            [(2, Ack::All, 1), (1, Ack::Leader, 2), (2, Ack::Leader, 3), (3, Ack::All, 4)]
        {
            waiting.add(Offset(offset), (level, caller));
        }
        assert_eq!((waiting.len(), waiting.count(Offset(2))), (3, 2));
        let early = waiting.take_early(Offset(2));
        let of = |offset, level, caller| (Offset(offset), vec![(level, caller)]);
        assert_eq!(early, [of(1, Ack::Leader, 2), of(2, Ack::Leader, 3)]);
        assert!(!waiting.any_early());
        assert_eq!(waiting.take_up_to(Offset(2)), [of(2, Ack::All, 1)]);
        assert_eq!(waiting.take_up_to(Offset(2)), []);
        assert_eq!(waiting.take().map(|(_, caller)| caller).collect::<Vec<_>>(), [4]);
        assert!(waiting.is_empty());
    }
}
