//! Checks each decision at its boundaries, for a table that was created with one partition.

use std::time::Duration;

use stela_replica::epochs::Epochs;
use stela_types::eligibility::EntryId;
use stela_types::ids::{Epoch, Offset, PartitionId};
use stela_types::split::{KeySpace, Partitioning};

use super::Misrouted::{CallerBehind, ForeignKey, ReplicaBehind};
use super::*;
use crate::dedup::RequestStatus;

fn space(pid: u32, modulus: u32) -> KeySpace {
    KeySpace { pid: PartitionId(pid), modulus }
}

fn entry(epoch: u64, offset: u64) -> EntryId {
    EntryId { epoch: Epoch(epoch), offset: Offset(offset) }
}

fn ownership(count: u32, stored: KeySpace) -> Ownership {
    Ownership { table: Partitioning::new(1, count), stored }
}

fn key_in(space: KeySpace) -> [u8; 1] {
    (0..=u8::MAX).map(|byte| [byte]).find(|key| space.contains(key)).unwrap()
}

/// Decides the seed for a split after entry 3 of epoch 2, from a parent whose entries have these epochs.
fn seed(entry_epochs: &[u64], change: impl FnOnce(&mut ParentLog<'_>)) -> Seed {
    let mut epochs = Epochs::default();
    for (offset, epoch) in (1..).zip(entry_epochs) {
        epochs.appended(Epoch(*epoch), Offset(offset));
    }

    let mut log = ParentLog {
        stored: space(0, 1),
        epochs: &epochs,
        last: Offset(entry_epochs.len() as u64),
        commit: Offset(0),
        earliest_base: Offset(0),
        is_leaving: false,
        stalled_for: Duration::ZERO,
    };
    change(&mut log);
    decide_seed(space(1, 2), entry(2, 3), Parent::Loaded(log))
}

#[test]
fn a_parent_seeds_at_the_split_point_while_it_has_the_rows() {
    assert_eq!(seed(&[1, 2, 2], |_| {}), Seed::At(entry(2, 3)));
    assert_eq!(seed(&[1, 2, 2, 3], |log| log.earliest_base = Offset(3)), Seed::At(entry(2, 3)));

    assert_eq!(seed(&[1, 2, 2, 3], |log| log.earliest_base = Offset(4)), Seed::Empty);
    assert_eq!(seed(&[1, 2, 2, 3], |log| log.stored = space(0, 2)), Seed::Empty);
    assert_eq!(seed(&[], |_| {}), Seed::Empty);
}

#[test]
fn a_parent_without_the_split_point_seeds_a_prefix_only_if_it_cannot_catch_up() {
    assert_eq!(seed(&[1, 2], |_| {}), Seed::Wait);
    assert_eq!(seed(&[1, 1, 1, 1], |_| {}), Seed::Wait);

    assert_eq!(seed(&[1, 2], |log| log.is_leaving = true), Seed::At(entry(2, 2)));
    assert_eq!(seed(&[1, 2], |log| log.stalled_for = SEED_STALL_TIMEOUT), Seed::At(entry(2, 2)));
    assert_eq!(seed(&[1, 4, 4], |log| log.commit = Offset(2)), Seed::At(entry(1, 1)));
}

#[test]
fn a_parent_keeps_the_rows_of_unknown_and_unseeded_children() {
    let known = |count| Partitioning::new(1, count);
    let unseeded = |child: u32| move |pid: PartitionId| pid.0 == child;
    let whole = space(0, 1);

    assert!(!may_apply_split(whole, known(1), |_| false));
    assert!(!may_apply_split(whole, known(4), unseeded(1)));
    assert!(may_apply_split(whole, known(4), unseeded(2)));

    assert!(!may_replace(whole, space(0, 4), known(2), |_| false));
    assert!(!may_replace(whole, whole, known(4), unseeded(2)));
    assert!(may_replace(whole, space(0, 4), known(4), unseeded(3)));
    assert!(may_replace(space(0, 2), space(0, 2), known(4), unseeded(1)));
}

#[test]
fn a_key_needs_both_the_definition_and_the_store() {
    for replica in [ownership(2, space(0, 1)), ownership(1, space(0, 2))] {
        assert_eq!(replica.check_key(&key_in(space(0, 2))), Ok(()));
        assert_eq!(replica.check_key(&key_in(space(1, 2))), Err(CallerBehind));
    }
    assert_eq!(ownership(2, space(1, 2)).check_key(&key_in(space(0, 2))), Err(ForeignKey));
}

#[test]
fn a_scan_needs_agreement_only_on_its_own_partition() {
    assert_eq!(ownership(1, space(0, 1)).check_key_space(0), Ok(()));
    assert_eq!(ownership(3, space(1, 2)).check_key_space(2), Ok(()));

    assert_eq!(ownership(2, space(0, 1)).check_key_space(0), Err(CallerBehind));
    assert_eq!(ownership(2, space(1, 2)).check_key_space(0), Err(CallerBehind));
    assert_eq!(ownership(2, space(0, 1)).check_key_space(2), Err(ReplicaBehind));
    assert_eq!(ownership(1, space(0, 1)).check_key_space(u32::MAX), Err(ReplicaBehind));
}

#[test]
fn a_write_with_moved_keys_is_rejected_only_if_it_cannot_have_been_applied() {
    let check = |modulus, status| {
        let precedes_split = |offset| offset <= Offset(3);
        ownership(2, space(0, modulus)).check_misrouted_write(CallerBehind, status, precedes_split)
    };

    assert_eq!(check(1, RequestStatus::New), Err(ReplicaBehind));
    assert_eq!(check(2, RequestStatus::New), Err(CallerBehind));
    assert_eq!(check(2, RequestStatus::Unknown), Ok(()));
    assert_eq!(check(2, RequestStatus::Committed(Offset(3))), Ok(()));
    assert_eq!(check(2, RequestStatus::Committed(Offset(5))), Err(CallerBehind));
}
