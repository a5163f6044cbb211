//! Tests of the order in which writes leave the queue, and of the limit on writes in flight.

use std::time::Duration;

use proptest::prelude::*;
use stela_common::clock::ms;

use super::partition::{MIN_LIMIT_USAGE_BYTES, STALL_TIMEOUT, STUCK_TIMEOUT};
use super::*;
use crate::admission::congestion::{MIN_LIMIT_BYTES, PERIOD_MS};

const BULK_BYTES: usize = 4 * MIN_LIMIT_BYTES;

/// A queue whose writes are consecutive numbers, and its clock.
struct Fixture {
    queue: FairQueue<usize>,
    pushed: usize,
    start: Instant,
    elapsed: Duration,
}

impl Fixture {
    fn new() -> Self {
        let start = Instant::now();
        Self { queue: FairQueue::default(), pushed: 0, start, elapsed: Duration::ZERO }
    }

    fn push(&mut self, (tid, pid): (u32, u32), count: usize, bytes: usize) {
        for _ in 0..count {
            self.queue.push(PartitionKey::new(tid, pid), Size::new(bytes, bytes), self.pushed);
            self.pushed += 1;
        }
    }

    fn take(&mut self, is_shared: bool) -> Vec<(Flight, usize)> {
        let (now, period) =
            (self.start + self.elapsed, self.elapsed.as_millis() as u64 / PERIOD_MS);
        self.queue.take(Conditions { now, period, is_shared }).writes
    }

    fn acknowledge(&mut self, flight: Flight) {
        self.queue.finish(flight, Some(self.start + self.elapsed));
    }
}

fn numbers(writes: &[(Flight, usize)]) -> Vec<usize> {
    writes.iter().map(|(_, number)| *number).collect()
}

#[test]
fn a_table_that_is_alone_has_no_limit() {
    let mut fixture = Fixture::new();
    fixture.push((1, 0), 10 * BATCH_BYTES / BULK_BYTES, BULK_BYTES);
    (0..10).for_each(|_| assert_eq!(fixture.take(false).len(), BATCH_BYTES / BULK_BYTES));
    assert!(fixture.queue.is_empty() && fixture.queue.tables.is_empty());
}

#[test]
fn tables_get_equal_bytes_whatever_the_size_of_their_writes() {
    let mut fixture = Fixture::new();
    fixture.push((1, 0), 100, BULK_BYTES);
    (0..8).for_each(|pid| fixture.push((2, pid), 1000, 1 << 10));
    let batch = fixture.take(false);
    let bytes_of = |tid| -> usize {
        let writes = batch.iter().filter(|(flight, _)| flight.key.tid == TableId(tid));
        writes.map(|(flight, _)| flight.bytes).sum()
    };
    assert!(bytes_of(1).abs_diff(bytes_of(2)) <= BULK_BYTES, "{} {}", bytes_of(1), bytes_of(2));
}

#[test]
fn a_small_write_overtakes_the_backlog_that_the_limit_holds() {
    let mut fixture = Fixture::new();
    fixture.push((1, 0), 200, BULK_BYTES);
    let first = fixture.take(true);
    assert_eq!(numbers(&first), [0]);
    fixture.push((2, 0), 1, 100);
    assert_eq!(numbers(&fixture.take(true)), [200]);
    fixture.elapsed += ms(2);
    fixture.acknowledge(first[0].0);
    assert_eq!(numbers(&fixture.take(true)), [1]);
}

#[test]
fn a_stalled_partition_blocks_neither_its_table_nor_itself_forever() {
    let mut fixture = Fixture::new();
    fixture.push((1, 0), 3, BULK_BYTES);
    fixture.push((1, 1), 2, BULK_BYTES);
    assert_eq!(numbers(&fixture.take(true)), [0]);

    // The first write is never acknowledged, so the table's other partition proceeds without it.
    fixture.elapsed = STALL_TIMEOUT;
    for expected in [3, 4] {
        let taken = fixture.take(true);
        assert_eq!(numbers(&taken), [expected]);
        fixture.elapsed += ms(2);
        fixture.acknowledge(taken[0].0);
    }
    assert!(fixture.take(true).is_empty());

    // The stalled partition eventually resumes too.
    fixture.elapsed = STUCK_TIMEOUT;
    assert_eq!(numbers(&fixture.take(true)), [1, 2]);
}

#[test]
fn a_partition_leaves_room_for_the_others_of_its_table() {
    let mut fixture = Fixture::new();
    fixture.push((1, 0), 100, MIN_LIMIT_BYTES / 4);
    fixture.push((1, 1), 100, MIN_LIMIT_BYTES / 4);
    assert_eq!(numbers(&fixture.take(true)), [0, 1, 100, 101]);
}

#[test]
fn tiny_writes_fill_the_limit_if_they_go_to_many_partitions() {
    let mut fixture = Fixture::new();
    (0..500).for_each(|pid| fixture.push((1, pid), 1, 30));
    assert_eq!(fixture.take(true).len(), MIN_LIMIT_BYTES / MIN_LIMIT_USAGE_BYTES);

    fixture.push((2, 0), 500, 30);
    assert_eq!(fixture.take(true).len(), 500);
}

#[test]
fn rejected_writes_free_the_limit_and_leave_no_state() {
    let mut fixture = Fixture::new();
    fixture.push((1, 0), 3, BULK_BYTES);
    for expected in 0..3 {
        let taken = fixture.take(true);
        assert_eq!(numbers(&taken), [expected]);
        fixture.queue.finish(taken[0].0, None);
    }
    assert!(fixture.queue.tables.is_empty());
}

#[test]
fn only_the_writes_of_an_advancing_queue_are_reported() {
    let mut fixture = Fixture::new();
    fixture.push((1, 0), 3, BULK_BYTES);
    fixture.take(true);
    assert!(fixture.queue.advancing().eq(&[1, 2]));
    fixture.take(true);
    assert_eq!(fixture.queue.advancing().count(), 0);
}

proptest! {
    #[test]
    fn every_write_leaves_once_and_in_the_order_of_its_partition(
        steps in prop::collection::vec((0u8..9, 0u32..3, 0u32..3, 0..BULK_BYTES), 0..300),
    ) {
        let mut fixture = Fixture::new();
        let mut evicted = 0;
        let mut taken = Vec::new();
        let mut in_flight = Vec::new();

        for (step, tid, pid, size) in steps {
            match step {
                0..=2 => fixture.push((tid, pid), 2, size),
                3 | 4 => {
                    let is_shared = step == 3 || pid > 0;
                    let batch = fixture.take(is_shared);
                    in_flight.extend(batch.iter().filter(|_| is_shared).map(|(flight, _)| *flight));
                    taken.extend(batch);
                }
                5 | 6 if !in_flight.is_empty() => {
                    let flight = in_flight.swap_remove(size % in_flight.len());
                    fixture.queue.finish(flight, (step == 5).then(|| fixture.start + fixture.elapsed));
                }
                7 => evicted += usize::from(fixture.queue.evict(PartitionKey::new(tid, pid)).is_some()),
                _ => fixture.elapsed += ms(size as u64 % 400),
            }
        }

        // No further write is acknowledged, and the queue must empty nevertheless.
        for _ in 0..fixture.pushed {
            fixture.elapsed += ms(3_600_000);
            let batch = fixture.take(true);
            in_flight.extend(batch.iter().map(|(flight, _)| *flight));
            taken.extend(batch);
        }

        prop_assert!(fixture.queue.is_empty() && fixture.queue.backlogs().next().is_none());
        prop_assert_eq!(taken.len() + evicted, fixture.pushed);
        taken.sort_by_key(|(flight, _)| flight.key);
        prop_assert!(taken.is_sorted_by_key(|(flight, number)| (flight.key, *number)));

        in_flight.into_iter().for_each(|flight| fixture.queue.finish(flight, None));
        fixture.elapsed += ms(3_600_000);
        fixture.take(true);
        prop_assert!(fixture.queue.tables.is_empty());
    }
}
