//! The deletes that concern the first index.
//!
//! * A put is gone if a later delete has its key and its time, so deletes of the same key are merged: for each time
//!   only the last one counts.
//! * Keys are kept as 96 bits of hashes, so a delete takes 40 bytes.

use std::collections::BinaryHeap;
use std::hash::{DefaultHasher, Hasher};

/// More deletes than this are applied in several runs. They take 80 MB, and up to three times that while they are
/// merged.
pub(crate) const MOST: usize = 2 << 20;

/// The last delete of a key for a range of times.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Step {
    key: Key,
    from: u64,
    until: u64,
    log_index: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key(u64, u32);

impl Key {
    /// What deletes without a key have.
    const ANY: Self = Self(0, 0);

    fn of(key: &[u8]) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(key);
        Self(hasher.finish(), crc32c::crc32c(key))
    }
}

pub(crate) struct Deletes {
    most: usize,
    /// By key and time once they are merged. The ranges of a key do not overlap then.
    steps: Vec<Step>,
    merged: usize,
    /// Where the keys with the same first bits begin.
    begins: Vec<u32>,
    any: bool,
}

impl Deletes {
    pub(crate) fn new(most: usize) -> Self {
        Self { most, steps: Vec::new(), merged: 0, begins: Vec::new(), any: false }
    }

    /// Adds a delete of the times `from` to `until`, both included. `key`: `None` means all keys.
    ///
    /// `false`: there are so many that they must be applied before more can be added.
    pub(crate) fn add(
        &mut self,
        key: Option<&[u8]>,
        from: u64,
        until: u64,
        log_index: u64,
    ) -> bool {
        self.any |= key.is_none();
        let key = key.map_or(Key::ANY, Key::of);
        if from <= until {
            self.steps.push(Step { key, from, until, log_index });
        }
        if self.steps.len() >= (2 * self.merged).max(1 << 16).min(self.most) {
            self.merge();
        }
        self.merged < self.most / 2
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// Makes them ready for [`hits`](Self::hits).
    pub(crate) fn finish(&mut self) {
        self.merge();
        let bits = self.steps.len().checked_ilog2().unwrap_or(0);
        self.begins = vec![0; (1 << bits) + 1];
        for step in &self.steps {
            self.begins[bucket(step.key, bits) + 1] += 1;
        }
        for at in 1..self.begins.len() {
            self.begins[at] += self.begins[at - 1];
        }
    }

    /// Whether a row that was put as entry `log_index` was deleted later.
    pub(crate) fn hits(&self, key: &[u8], time: impl FnOnce() -> u64, log_index: u64) -> bool {
        if self.is_empty() {
            return false;
        }
        let time = time();
        let hits = |key: Key| {
            let bucket = bucket(key, (self.begins.len() - 1).ilog2());
            let range = self.begins[bucket] as usize..self.begins[bucket + 1] as usize;
            let steps = &self.steps[range];
            let at = steps.partition_point(|step| (step.key, step.until) < (key, time));
            steps.get(at).is_some_and(|s| s.key == key && s.from <= time && s.log_index > log_index)
        };
        hits(Key::of(key)) || self.any && hits(Key::ANY)
    }

    fn merge(&mut self) {
        self.steps.sort_unstable_by_key(|step| (step.key, step.from));
        let mut merged: Vec<Step> = Vec::with_capacity(self.steps.len());
        for steps in self.steps.chunk_by(|a, b| a.key == b.key) {
            merge_key(steps, &mut merged);
        }
        self.merged = merged.len();
        self.steps = merged;
    }
}

/// Adds the steps of one key so that they do not overlap, the last delete above the others.
fn merge_key(steps: &[Step], merged: &mut Vec<Step>) {
    let (key, mut at) = (steps[0].key, steps[0].from);
    let begin = merged.len();
    // Those that began, the last delete on top.
    let mut open = BinaryHeap::new();
    let mut rest = steps.iter().peekable();
    loop {
        while let Some(step) = rest.next_if(|step| step.from <= at) {
            open.push((step.log_index, step.until));
        }
        while open.peek().is_some_and(|&(_, until)| until < at) {
            open.pop();
        }
        let next = rest.peek().map(|step| step.from);
        let Some(&(log_index, until)) = open.peek() else {
            let Some(next) = next else { return };
            at = next;
            continue;
        };
        let until = next.map_or(until, |next| until.min(next - 1));
        match merged[begin..].last_mut() {
            Some(last) if last.log_index == log_index && last.until + 1 == at => last.until = until,
            _ => merged.push(Step { key, from: at, until, log_index }),
        }
        let Some(next) = until.checked_add(1) else { return };
        at = next;
    }
}

/// The first bits of a key.
fn bucket(key: Key, bits: u32) -> usize {
    (key.0 >> 1 >> (63 - bits)) as usize
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn merged_deletes_hit_what_each_of_them_hits(
            deletes in proptest::collection::vec((0u8..4, 0u64..20, 0u64..20), 0..60),
        ) {
            let mut merged = Deletes::new(MOST);
            for (at, &(key, from, until)) in deletes.iter().enumerate() {
                let key = [key];
                merged.add((key != [3]).then_some(&key), from, until, 10 * at as u64);
                if at == 30 {
                    merged.merge();
                }
            }
            merged.finish();
            let puts = || (5..600).step_by(70);
            let times = || (0..21).flat_map(|time| puts().map(move |put| (time, put)));
            for (key, (time, put)) in (0..3).flat_map(|key| times().map(move |at| (key, at))) {
                let hit = deletes.iter().enumerate().any(|(at, &(k, from, until))| {
                    (k == key || k == 3) && (from..=until).contains(&time) && 10 * at as u64 > put
                });
                prop_assert_eq!(merged.hits(&[key], || time, put), hit);
            }
        }
    }

    #[test]
    fn many_deletes_of_one_key_take_little_room() {
        let mut deletes = Deletes::new(MOST);
        for at in 0..200_000 {
            assert!(deletes.add(Some(b"k"), 0, u64::MAX, at));
        }
        deletes.finish();
        assert_eq!(deletes.steps.len(), 1);
        assert!(deletes.hits(b"k", || 5, 199_998) && !deletes.hits(b"k", || 5, 199_999));
    }
}
