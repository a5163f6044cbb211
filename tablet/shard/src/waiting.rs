//! The callers that wait for their writes to be acknowledged.

use std::collections::{BTreeMap, VecDeque};

use stela_types::ids::Offset;
use stela_types::schema::Ack;

/// The number of waiters for which a list keeps memory once they are acknowledged.
const RETAINED_WAITERS: usize = 8;

/// A caller that waits for a write.
pub trait Waiter {
    /// Returns the acknowledgement level that the caller requires.
    fn level(&self) -> Ack;
}

/// The callers that wait for the writes of one replica, by offset.
///
/// **Invariant**: each offset is in the log, or is being written in the current critical section.
#[derive(Debug)]
pub struct WaitList<W> {
    /// The usual waiters, which need no allocation: each is the first for its offset, and the offsets ascend.
    in_order: VecDeque<(Offset, W)>,
    /// The remaining waiters, including all with `ack=leader`.
    others: BTreeMap<Offset, Vec<W>>,
    /// The number of distinct offsets.
    len: usize,
}

impl<W> Default for WaitList<W> {
    fn default() -> Self {
        Self { in_order: VecDeque::new(), others: BTreeMap::new(), len: 0 }
    }
}

impl<W: Waiter> WaitList<W> {
    /// Returns the number of writes that have waiters.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether there are no waiters.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the number of waiters for `offset`: the original caller and its retries.
    #[must_use]
    pub fn count(&self, offset: Offset) -> usize {
        usize::from(self.position(offset).is_some()) + self.others.get(&offset).map_or(0, Vec::len)
    }

    fn position(&self, offset: Offset) -> Option<usize> {
        self.in_order.binary_search_by_key(&offset, |(offset, _)| *offset).ok()
    }

    /// Returns the first waiter for the oldest write.
    #[must_use]
    pub fn oldest(&self) -> Option<&W> {
        let in_order = self.in_order.front().map(|(offset, waiter)| (*offset, waiter));
        let other = self
            .others
            .first_key_value()
            .and_then(|(offset, waiters)| Some((*offset, waiters.first()?)));
        in_order
            .into_iter()
            .chain(other)
            .min_by_key(|(offset, _)| *offset)
            .map(|(_, waiter)| waiter)
    }

    /// Adds a waiter for the write at `offset`.
    pub fn add(&mut self, offset: Offset, waiter: W) {
        let is_ascending = self.in_order.back().is_none_or(|(last, _)| *last < offset);
        if is_ascending && waiter.level() == Ack::All && !self.others.contains_key(&offset) {
            self.len += 1;
            self.in_order.push_back((offset, waiter));
        } else {
            self.len += usize::from(self.count(offset) == 0);
            self.others.entry(offset).or_default().push(waiter);
        }
    }

    /// Removes and returns the waiters for `offset`.
    pub fn remove(&mut self, offset: Offset) -> Vec<W> {
        let mut waiters = self.others.remove(&offset).unwrap_or_default();
        if let Some(position) = self.position(offset)
            && let Some((_, first)) = self.in_order.remove(position)
        {
            waiters.insert(0, first);
        }
        self.len -= usize::from(!waiters.is_empty());
        waiters
    }

    /// Removes and returns all waiters.
    pub fn take(&mut self) -> impl Iterator<Item = W> + use<W> {
        std::mem::take(self).take_up_to(Offset(u64::MAX)).into_iter().map(|(_, waiter)| waiter)
    }

    /// Removes and returns the waiters for the writes up to `to`, by offset and then by arrival.
    #[must_use]
    pub fn take_up_to(&mut self, to: Offset) -> Vec<(Offset, W)> {
        let count = self.in_order.partition_point(|(offset, _)| *offset <= to);
        let mut taken: Vec<(Offset, W)> = self.in_order.drain(..count).collect();
        if self.in_order.is_empty() {
            self.in_order.shrink_to(RETAINED_WAITERS);
        }

        while let Some(first) = self.others.first_entry().filter(|first| *first.key() <= to) {
            let (offset, waiters) = first.remove_entry();
            taken.extend(waiters.into_iter().map(|waiter| (offset, waiter)));
        }
        if taken.len() > count {
            taken.sort_by_key(|(offset, _)| *offset);
        }

        self.len -= taken.chunk_by(|a, b| a.0 == b.0).count();
        taken
    }

    /// Returns whether any waiter uses `ack=leader` (R34).
    #[must_use]
    pub fn any_early(&self) -> bool {
        self.others.values().flatten().any(|waiter| waiter.level() == Ack::Leader)
    }

    /// Removes and returns the waiters with `ack=leader` for the writes up to `to` (R34).
    #[must_use]
    pub fn take_early(&mut self, to: Offset) -> Vec<(Offset, W)> {
        let is_early = |waiter: &mut W| waiter.level() == Ack::Leader;
        let mut taken: Vec<(Offset, W)> = Vec::new();
        for (offset, waiters) in self.others.range_mut(..=to) {
            taken.extend(waiters.extract_if(.., is_early).map(|waiter| (*offset, waiter)));
        }

        self.others.retain(|_, waiters| !waiters.is_empty());
        for waiters in taken.chunk_by(|a, b| a.0 == b.0) {
            self.len -= usize::from(self.count(waiters[0].0) == 0);
        }
        taken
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
        let of = |offset, level, caller| (Offset(offset), (level, caller));
        assert_eq!(early, [of(1, Ack::Leader, 2), of(2, Ack::Leader, 3)]);
        assert!(!waiting.any_early());
        assert_eq!(waiting.take_up_to(Offset(2)), [of(2, Ack::All, 1)]);
        assert_eq!(waiting.take_up_to(Offset(2)), []);
        assert_eq!(waiting.take().map(|(_, caller)| caller).collect::<Vec<_>>(), [4]);
        assert!(waiting.is_empty());
    }

    proptest::proptest! {
        #[test]
        fn behaves_like_one_sorted_list(steps in proptest::collection::vec((0..8_u8, 0..8_u64), 0..60)) {
            check_against_sorted_list(steps);
        }
    }

    fn check_against_sorted_list(steps: Vec<(u8, u64)>) {
        let mut waiting = WaitList::<(Ack, u8)>::default();
        let mut model: Vec<(Offset, (Ack, u8))> = Vec::new();
        for (caller, (action, offset)) in (0_u8..).zip(steps) {
            let offset = Offset(offset);
            match action {
                0 => {
                    let expected = model.extract_if(.., |entry| entry.0 <= offset);
                    assert_eq!(waiting.take_up_to(offset), expected.collect::<Vec<_>>());
                }
                1 => {
                    let expected =
                        model.extract_if(.., |entry| entry.0 <= offset && entry.1.0 == Ack::Leader);
                    assert_eq!(waiting.take_early(offset), expected.collect::<Vec<_>>());
                }
                2 => {
                    let expected =
                        model.extract_if(.., |entry| entry.0 == offset).map(|entry| entry.1);
                    assert_eq!(waiting.remove(offset), expected.collect::<Vec<_>>());
                }
                _ => {
                    let waiter = (if action == 3 { Ack::Leader } else { Ack::All }, caller);
                    waiting.add(offset, waiter);
                    model.push((offset, waiter));
                    model.sort_by_key(|entry| entry.0);
                }
            }

            assert_eq!(waiting.len(), model.chunk_by(|a, b| a.0 == b.0).count());
            assert_eq!(
                waiting.count(offset),
                model.iter().filter(|entry| entry.0 == offset).count()
            );
            assert_eq!(waiting.oldest(), model.first().map(|entry| &entry.1));
            assert_eq!(waiting.any_early(), model.iter().any(|entry| entry.1.0 == Ack::Leader));
        }
    }
}
