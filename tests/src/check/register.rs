//! Checks that registers are linearizable: there must be a total order of all operations, each placed between its
//! invocation and its completion, in which every read returns the last value written.
//!
//! The algorithm is the Wing and Gong search with Lowe's cache: try an operation that may come first, backtrack on
//! failure, and never revisit the same set of remaining operations with the same value. An operation with an unknown
//! outcome may take effect at any time after its invocation, or never. Identical operations with unknown outcomes are
//! interchangeable, so they are only tried in invocation order. Before the first write, a register may have any value.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::{CheckResult, Outcome};
use crate::history::{Completion, Op, RecordedOp, StoredHistory};

/// The effect of an operation on a register. Values are mapped to numbers.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum RegisterAction {
    /// Sets the value.
    Write(u32),
    /// Returned this value.
    Read(u32),
    /// Compare-and-set from the first value to the second. The third field is whether the comparison succeeded, if
    /// known.
    Cas(u32, u32, Option<bool>),
}

/// One operation on one register.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Operation {
    /// When the operation was started.
    pub invoked: u64,
    /// When the operation completed, or `None` if its outcome is unknown and it may still take effect.
    pub ended: Option<u64>,
    /// The effect of the operation.
    pub act: RegisterAction,
}

/// The result of the search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Linearization {
    /// An order exists.
    Exists,
    /// No order exists. The field is the index of the operation that cannot be linearized.
    None(usize),
    /// The search reached its step limit without a result.
    GaveUp,
}

/// The step limit of the search. Reaching it takes a few seconds.
const MAX_SEARCH_STEPS: u64 = 20_000_000;

pub(super) fn check(history: &StoredHistory) -> CheckResult {
    let mut registers: BTreeMap<&str, Vec<&RecordedOp>> = BTreeMap::new();
    for recorded in &history.done {
        if let Op::Write { key, .. } | Op::Read { key } | Op::Cas { key, .. } = &recorded.op {
            registers.entry(key).or_default().push(recorded);
        }
    }

    // Registers are independent, so each is searched separately.
    let mut outcome = Outcome::Pass;
    let mut examples = Vec::new();
    let mut count = 0;
    let mut unknown = 0;
    for (key, recorded_ops) in &registers {
        let mut numbers = HashMap::new();
        let mut operations = Vec::new();
        let mut sources = Vec::new();
        for recorded in recorded_ops {
            if let Some(operation) = operation(recorded, &mut numbers) {
                unknown += usize::from(operation.ended.is_none());
                operations.push(operation);
                sources.push(*recorded);
            }
        }
        count += operations.len();

        let (verdict, example) = match linearize(&operations, MAX_SEARCH_STEPS) {
            Linearization::Exists => (Outcome::Pass, None),
            Linearization::None(index) => {
                let RecordedOp { op, invoked, ended, answer, .. } = sources[index];
                let from = invoked / 1000;
                let to = ended / 1000;
                (
                    Outcome::Fail,
                    Some(format!(
                        "{key}: no order explains {op:?} from {from} to {to} us: {answer:?}"
                    )),
                )
            }
            Linearization::GaveUp => (
                Outcome::Unknown,
                Some(format!("{key}: no order found in {MAX_SEARCH_STEPS} steps")),
            ),
        };
        outcome = outcome.max(verdict);
        examples.extend(example);
    }

    if count == 0 {
        outcome = outcome.max(Outcome::Unknown);
    }
    let summary = format!(
        "registers: {count} operations, {unknown} of unknown outcome, on {} registers: {} not linearizable",
        registers.len(),
        examples.len()
    );
    CheckResult::new(outcome, summary, examples)
}

/// Converts a history entry to a register operation. Returns `None` if it had no effect and returned nothing.
fn operation<'a>(
    recorded: &'a RecordedOp,
    numbers: &mut HashMap<&'a str, u32>,
) -> Option<Operation> {
    let mut number = |value: &'a str| {
        let next = u32::try_from(numbers.len()).unwrap_or(u32::MAX);
        *numbers.entry(value).or_insert(next)
    };
    if recorded.end == Completion::Fail {
        return None;
    }

    let ended = (recorded.end == Completion::Ok).then_some(recorded.ended);
    let act = match &recorded.op {
        Op::Write { value, .. } => RegisterAction::Write(number(value)),
        Op::Read { .. } => RegisterAction::Read(number(ended.and(recorded.answer.got.as_deref())?)),
        Op::Cas { from, to, .. } => {
            RegisterAction::Cas(number(from), number(to), recorded.answer.swapped)
        }
        Op::Put { .. } | Op::Scan { .. } => return None,
    };
    Some(Operation { invoked: recorded.invoked, ended, act })
}

/// The value of a register. `None` means that the value is still unknown and matches any read.
type Value = Option<u32>;

impl RegisterAction {
    /// Returns the register's value after this action, or `None` if the action is impossible with the current value.
    fn step(self, value: Value) -> Option<Value> {
        match self {
            Self::Write(to) => Some(Some(to)),
            Self::Read(got) => value.is_none_or(|value| value == got).then_some(Some(got)),
            Self::Cas(from, to, swapped) => match (value == Some(from), swapped) {
                (true, Some(true) | None) => Some(Some(to)),
                (true, Some(false)) => None,
                (false, Some(true)) => value.is_none().then_some(Some(to)),
                (false, Some(false) | None) => Some(value),
            },
        }
    }
}

/// Searches for a linearization in at most `steps` steps.
pub fn linearize(operations: &[Operation], steps: u64) -> Linearization {
    Search::new(operations).run(steps)
}

/// The search state: a doubly linked list of invocations and completions in time order. Operations are unlinked when
/// they are placed in the linearization. Entry 0 is the head of the list.
struct Search<'a> {
    operations: &'a [Operation],
    entries: Vec<Entry>,
    next: Vec<usize>,
    previous: Vec<usize>,
    /// The index of each operation's completion entry, or 0 if it has none.
    ends: Vec<usize>,
    /// For each operation with an unknown outcome, the previous identical one.
    previous_identical: Vec<Option<usize>>,
    placed: Bits,
}

#[derive(Clone, Copy)]
enum Entry {
    Invocation(usize),
    End(usize),
}

impl<'a> Search<'a> {
    fn new(operations: &'a [Operation]) -> Self {
        let mut times: Vec<(u64, bool, usize)> = Vec::new();
        for (index, operation) in operations.iter().enumerate() {
            // At equal times, invocations sort first, so that the operations count as concurrent.
            times.push((operation.invoked, false, index));
            times.extend(operation.ended.map(|ended| (ended, true, index)));
        }
        times.sort_unstable();

        let mut ends = vec![0; operations.len()];
        let mut previous_identical = vec![None; operations.len()];
        let mut last: HashMap<RegisterAction, usize> = HashMap::new();
        let mut entries = vec![Entry::End(usize::MAX)];
        for (_, is_end, index) in times {
            if is_end {
                ends[index] = entries.len();
                entries.push(Entry::End(index));
            } else {
                if operations[index].ended.is_none() {
                    previous_identical[index] = last.insert(operations[index].act, index);
                }
                entries.push(Entry::Invocation(index));
            }
        }

        // The list is circular, through its head.
        let count = entries.len();
        let next = (1..=count).map(|index| index % count).collect();
        let previous = (0..count).map(|index| (index + count - 1) % count).collect();
        let placed = Bits::new(operations.len());
        Self { operations, entries, next, previous, ends, previous_identical, placed }
    }

    fn run(mut self, steps: u64) -> Linearization {
        let mut unplaced =
            self.operations.iter().filter(|operation| operation.ended.is_some()).count();
        let mut value: Value = None;
        // The placed operations, with the value before each.
        let mut path: Vec<(usize, usize, Value)> = Vec::new();
        let mut tried: HashSet<(Box<[u64]>, Value)> = HashSet::new();
        let mut furthest = 0;
        let mut culprit = 0;

        let mut cursor = self.next[0];
        for _ in 0..steps {
            if unplaced == 0 {
                return Linearization::Exists;
            }
            match self.entries[cursor] {
                Entry::Invocation(number) => {
                    let is_eligible = self.previous_identical[number]
                        .is_none_or(|earlier| self.placed.has(earlier));
                    let after = self.operations[number].act.step(value).filter(|_| is_eligible);
                    if let Some(after) = after {
                        self.placed.set(number);
                        if tried.insert((self.placed.key(), after)) {
                            path.push((cursor, number, value));
                            value = after;
                            self.take_out(cursor, number);
                            unplaced -= usize::from(self.ends[number] != 0);
                            cursor = self.next[0];
                            continue;
                        }
                        self.placed.clear(number);
                    }
                    cursor = self.next[cursor];
                }
                Entry::End(number) => {
                    // This operation should have been placed by now, so the last placement was wrong.
                    if cursor > furthest {
                        furthest = cursor;
                        culprit = number;
                    }

                    let Some((entry, number, before)) = path.pop() else {
                        return Linearization::None(culprit);
                    };
                    self.placed.clear(number);
                    self.put_back(entry, number);
                    unplaced += usize::from(self.ends[number] != 0);
                    value = before;
                    cursor = self.next[entry];
                }
            }
        }
        Linearization::GaveUp
    }

    fn take_out(&mut self, entry: usize, number: usize) {
        self.unlink(entry);
        if self.ends[number] != 0 {
            self.unlink(self.ends[number]);
        }
    }

    fn put_back(&mut self, entry: usize, number: usize) {
        if self.ends[number] != 0 {
            self.link(self.ends[number]);
        }
        self.link(entry);
    }

    fn unlink(&mut self, entry: usize) {
        let previous = self.previous[entry];
        let next = self.next[entry];
        self.next[previous] = next;
        self.previous[next] = previous;
    }

    /// Undoes the last `unlink` that was not undone yet.
    fn link(&mut self, entry: usize) {
        let previous = self.previous[entry];
        let next = self.next[entry];
        self.next[previous] = entry;
        self.previous[next] = entry;
    }
}

/// A set of small numbers.
struct Bits {
    words: Vec<u64>,
    /// All words before this one are full.
    full: usize,
    /// All words from this one on are empty.
    end: usize,
}

impl Bits {
    fn new(count: usize) -> Self {
        Self { words: vec![0; count.div_ceil(64)], full: 0, end: 0 }
    }

    fn has(&self, number: usize) -> bool {
        self.words[number / 64] & (1 << (number % 64)) != 0
    }

    fn set(&mut self, number: usize) {
        self.words[number / 64] |= 1 << (number % 64);
        self.end = self.end.max(number / 64 + 1);
        while self.words.get(self.full) == Some(&u64::MAX) {
            self.full += 1;
        }
    }

    fn clear(&mut self, number: usize) {
        self.words[number / 64] &= !(1 << (number % 64));
        self.full = self.full.min(number / 64);
        while self.end > 0 && self.words[self.end - 1] == 0 {
            self.end -= 1;
        }
    }

    /// Returns a compact cache key: the number of leading full words, followed by the remaining words.
    fn key(&self) -> Box<[u64]> {
        let rest = &self.words[self.full.min(self.end)..self.end];
        std::iter::once(self.full as u64).chain(rest.iter().copied()).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng as _};

    use super::*;
    use crate::history::{Answer, Script};

    /// Tries every order. Operations of unknown outcome may be left out.
    fn brute_force(operations: &[Operation], done: u32, value: Value) -> bool {
        let open = |at: usize| done & (1 << at) == 0;
        if (0..operations.len()).all(|at| !open(at) || operations[at].ended.is_none()) {
            return true;
        }
        (0..operations.len()).filter(|at| open(*at)).any(|at| {
            let first = (0..operations.len())
                .filter(|other| open(*other) && *other != at)
                .all(|other| operations[other].ended.is_none_or(|e| e >= operations[at].invoked));
            let after = operations[at].act.step(value).filter(|_| first);
            after.is_some_and(|after| brute_force(operations, done | 1 << at, after))
        })
    }

    fn acts() -> impl Strategy<Value = RegisterAction> {
        prop_oneof![
            3 => (0u32..3).prop_map(RegisterAction::Write),
            4 => (0u32..3).prop_map(RegisterAction::Read),
            2 => (0u32..3, 0u32..3, any::<bool>()).prop_map(|(a, b, s)| RegisterAction::Cas(a, b, Some(s))),
        ]
    }

    fn small() -> impl Strategy<Value = Vec<Operation>> {
        let one = (acts(), 0u64..12, 0u64..6, any::<prop::sample::Index>());
        prop::collection::vec(one, 1..8).prop_map(|all| {
            let make =
                |(act, invoked, time, luck): (RegisterAction, u64, u64, prop::sample::Index)| {
                    let unknown = luck.index(4) == 0 && !matches!(act, RegisterAction::Read(_));
                    let act = match act {
                        RegisterAction::Cas(from, to, _) if unknown => {
                            RegisterAction::Cas(from, to, None)
                        }
                        act => act,
                    };
                    Operation { invoked, ended: (!unknown).then_some(invoked + time), act }
                };
            all.into_iter().map(make).collect()
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4000))]

        #[test]
        fn agrees_with_brute_force(operations in small()) {
            let expected = brute_force(&operations, 0, None);
            let linearization = linearize(&operations, u64::MAX);
            prop_assert_eq!(linearization == Linearization::Exists, expected, "{:?}", linearization);
        }
    }

    /// Generates a linearizable history. Each of `clients` clients runs one operation at a time, and each operation
    /// takes effect at a random time between its invocation and completion. One in `unknown` writes has an unknown
    /// outcome.
    fn generate_history(seed: u64, clients: usize, count: usize, unknown: u32) -> Vec<Operation> {
        let mut random = StdRng::seed_from_u64(seed);
        let mut free = vec![0u64; clients];
        let mut moments = Vec::new();
        let mut operations = Vec::new();

        // Each operation takes effect at a random time between its invocation and its end.
        for number in 0..count {
            let client = (0..clients).min_by_key(|c| free[*c]).unwrap();
            let invoked = free[client] + random.random_range(0..20);
            let at = invoked + random.random_range(1..50);
            let ended = at + random.random_range(1..50);
            free[client] = ended + 1;
            moments.push((at, number));
            operations.push(Operation {
                invoked,
                ended: Some(ended),
                act: RegisterAction::Read(0),
            });
        }

        // Executing the operations in that order makes the history linearizable.
        moments.sort_unstable();
        let mut value = 0;
        for (_, number) in moments {
            let fresh = random.random_range(0..6);
            let act = match random.random_range(0..10) {
                0..4 => RegisterAction::Read(value),
                4..7 => RegisterAction::Write(fresh),
                _ => {
                    let from = random.random_range(0..6);
                    RegisterAction::Cas(from, fresh, Some(from == value))
                }
            };

            let operation = &mut operations[number];
            operation.act = act;
            if unknown > 0
                && random.random_ratio(1, unknown)
                && !matches!(act, RegisterAction::Read(_))
            {
                operation.ended = None;
                if let RegisterAction::Cas(from, to, _) = act {
                    operation.act = RegisterAction::Cas(from, to, None);
                }
            }

            value = match act {
                RegisterAction::Write(to) | RegisterAction::Cas(_, to, Some(true)) => to,
                _ => value,
            };
        }
        operations
    }

    #[test]
    fn a_long_history_is_decided_in_few_steps() {
        for (seed, unknown) in [(1, 0), (2, 0), (3, 200), (4, 100)] {
            let linearization =
                linearize(&generate_history(seed, 8, 5000, unknown), MAX_SEARCH_STEPS >> 7);
            assert_eq!(linearization, Linearization::Exists, "seed {seed}");
        }
    }

    #[test]
    fn a_planted_violation_is_found_in_few_steps() {
        for (seed, at) in [(1, 100), (2, 2500), (3, 4900)] {
            let mut operations = generate_history(seed, 8, 5000, 0);
            // A value that was never written.
            operations[at] = Operation { act: RegisterAction::Read(77), ..operations[at] };
            assert_eq!(
                linearize(&operations, MAX_SEARCH_STEPS >> 3),
                Linearization::None(at),
                "seed {seed}"
            );
        }
    }

    #[test]
    fn stale_read_and_lost_write_are_not_linearizable() {
        let operation = |invoked, ended, act| Operation { invoked, ended: Some(ended), act };
        let stale = [
            operation(1, 2, RegisterAction::Write(0)),
            operation(3, 4, RegisterAction::Write(1)),
            operation(5, 6, RegisterAction::Read(0)),
        ];
        assert_eq!(linearize(&stale, MAX_SEARCH_STEPS), Linearization::None(2));
        let mut early = stale;
        early[2].invoked = 3;
        assert_eq!(linearize(&early, MAX_SEARCH_STEPS), Linearization::Exists);
        // A read observed the write with the unknown outcome, so the write must not disappear again.
        let back = [
            operation(1, 2, RegisterAction::Write(0)),
            Operation { invoked: 3, ended: None, act: RegisterAction::Write(1) },
            operation(5, 6, RegisterAction::Read(1)),
            operation(7, 8, RegisterAction::Read(0)),
        ];
        assert_eq!(linearize(&back, MAX_SEARCH_STEPS), Linearization::None(3));
        assert_eq!(linearize(&back[..3], MAX_SEARCH_STEPS), Linearization::Exists);
        assert_eq!(
            linearize(
                &[back[0], back[1], back[3], operation(9, 10, RegisterAction::Read(1))],
                MAX_SEARCH_STEPS
            ),
            Linearization::Exists
        );
    }

    #[test]
    fn search_gives_up_at_step_limit() {
        assert_eq!(linearize(&generate_history(1, 8, 500, 0), 100), Linearization::GaveUp);
    }

    #[test]
    fn every_register_is_checked() {
        let mut script = Script::default();
        let write = |key: &str, value: &str| Op::Write { key: key.into(), value: value.into() };
        let got = |value: &str| Answer { got: Some(value.into()), ..Answer::default() };
        script.add(1, 2, write("a", "true"), Completion::Ok, Answer::default());
        script.add(1, 2, write("b", "true"), Completion::Ok, Answer::default());
        script.add(3, 4, write("b", "false"), Completion::Fail, Answer::default());
        script.add(5, 6, Op::Read { key: "a".into() }, Completion::Ok, got("true"));
        script.add(5, 6, Op::Read { key: "b".into() }, Completion::Ok, got("true"));
        script.add(7, u64::MAX, Op::Read { key: "b".into() }, Completion::Info, Answer::default());

        let good = check(&script.stored());
        assert_eq!(good.outcome, Outcome::Pass, "{good}");

        // A read returns a value that has already been overwritten.
        let mut script = Script::default();
        script.add(1, 2, write("b", "true"), Completion::Ok, Answer::default());
        script.add(3, 4, write("b", "false"), Completion::Ok, Answer::default());
        script.add(5, 6, Op::Read { key: "b".into() }, Completion::Ok, got("true"));
        let bad = check(&script.stored());
        assert_eq!(bad.outcome, Outcome::Fail, "{bad}");

        assert_eq!(check(&Script::default().stored()).outcome, Outcome::Unknown);
    }
}
