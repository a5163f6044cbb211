//! Checks that each mutation breaks its rule, and that the correct replica does not.
//!
//! The simulation tests check that the mutations are detected. These tests only check that they take effect.

use super::*;

macro_rules! planted {
    ($($name:ident: $switch:ident),* $(,)?) => {
        $(
            #[derive(Clone, Debug)]
            struct $name;
            impl Mutations for $name {
                fn $switch() -> bool {
                    true
                }
            }
        )*
    };
}

planted! {
    B1: ack_before_removal,
    B3: no_epoch_check,
    B4a: serve_log_end,
    B4b: serve_old_commit,
    B5a: forget_candidate,
    B5c: add_before_barrier,
    B6: resume_epoch,
    B7: repeat_truncate,
    B8: skip_grant_wait,
    B9: old_acks,
    B11: ack_before_sync,
    B12: resume_after_surrender,
    B13: read_without_permit,
    B15: weaker_level,
    B16: zones_only_at_admission,
    B17: leader_ack_ignores_zones,
    B18: replicas_only_at_admission,
}

fn bench<V: Mutations>(stored: Stored) -> Harness<V> {
    Harness::with_identity(stored, |_| {})
}

/// Runs a scenario with the correct replica and with a mutation, and checks both results.
macro_rules! shows {
    ($test:ident, $planted:ty, $scenario:ident, $sound:expr, $broken:expr) => {
        #[test]
        fn $test() {
            assert_eq!($scenario::<NoMutations>(), $sound);
            assert_eq!($scenario::<$planted>(), $broken);
        }
    };
}

fn acknowledged_while_a_removal_is_open<V: Mutations>() -> Option<u64> {
    let mut b = bench::<V>(stored(1, &[]));
    b.elect(5, 2, &[1, 2, 3]);
    b.write();
    b.ack(2, 2, 1, 1);
    acknowledged(&b.disconnect(3))
}
shows!(b1_does_not_wait_for_the_removal, B1, acknowledged_while_a_removal_is_open, None, Some(1));

fn last_after_a_frame_of_an_epoch_that_is_over<V: Mutations>() -> Offset {
    let mut b = bench::<V>(stored(1, &[1]));
    b.follow(2, 2, 1);
    b.follow(3, 3, 1);
    b.records(2, 2, (1, 1), &[2], 0);
    b.replica.last()
}
shows!(
    b3_takes_what_an_old_leader_ships,
    B3,
    last_after_a_frame_of_an_epoch_that_is_over,
    Offset(1),
    Offset(2)
);

fn serves_unconfirmed<V: Mutations>() -> Option<(bool, Offset)> {
    let mut b = bench::<V>(Stored { commit: Offset(1), ..stored(1, &[1, 1]) });
    b.decide(view(5, 2, ME, &[1, 2]));
    b.sync();
    b.replica.serving().then(|| (b.accept_write().is_ok(), b.replica.commit()))
}
shows!(b4a_serves_its_log_end, B4a, serves_unconfirmed, None, Some((true, Offset(2))));
shows!(b4b_serves_its_old_commit, B4b, serves_unconfirmed, None, Some((true, Offset(1))));

fn acknowledged_while_an_addition_is_open<V: Mutations>() -> Option<u64> {
    let mut b = bench::<V>(stored(1, &[]));
    b.elect(5, 2, &[1, 2]);
    b.connect(3);
    b.permit(3);
    b.hello(3, 2, 1, &[]);
    b.ack(3, 2, 1, 0);
    b.write();
    acknowledged(&b.ack(2, 2, 1, 1))
}
shows!(b5a_forgets_the_candidate, B5a, acknowledged_while_an_addition_is_open, None, Some(1));

fn added_before_the_barrier<V: Mutations>() -> Vec<Vec<u32>> {
    let mut b = bench::<V>(stored(1, &[1]));
    b.decide(view(5, 2, ME, &[1, 2]));
    b.sync();
    b.connect(3);
    b.permit(3);
    b.hello(3, 2, 1, &[]);
    proposed(&b.ack(3, 2, 1, 0))
}
shows!(
    b5c_adds_before_its_barrier,
    B5c,
    added_before_the_barrier,
    [] as [Vec<u32>; 0],
    [vec![1, 2, 3]]
);

fn leads_in_the_epoch_of_a_former_run<V: Mutations>() -> bool {
    let mut b = bench::<V>(stored(5, &[5]));
    let mut former = view(9, 5, ME, &[1, 2]);
    former.leader_incarnation = Incarnation(7);
    b.decide(former);
    b.replica.leads()
}
shows!(b6_goes_on_in_its_epoch, B6, leads_in_the_epoch_of_a_former_run, false, true);

fn last_after_a_repeated_cut<V: Mutations>() -> Offset {
    let mut b = bench::<V>(stored(1, &[1, 1]));
    let nonce = b.follow(2, 2, 1);
    b.records(2, 2, (1, 1), &[2], 0);
    b.sync();
    b.common_point(2, 2, nonce, 1);
    b.replica.last()
}
shows!(b7_obeys_a_repeated_order, B7, last_after_a_repeated_cut, Offset(2), Offset(1));

fn serves_while_its_permits_hold<V: Mutations>() -> bool {
    let mut b = bench::<V>(stored(1, &[1]));
    b.follow(2, 2, 1);
    b.grants.grant(TabletId(2), b.now);
    serves(&b.elect(9, 3, &[1]))
}
shows!(b8_does_not_wait, B8, serves_while_its_permits_hold, false, true);

fn serves_by_an_old_acknowledgement<V: Mutations>() -> bool {
    let mut b = bench::<V>(stored(1, &[1]));
    b.elect(5, 2, &[1, 2]);
    b.decide(view(6, 3, 2, &[1, 2]));
    b.decide(view(7, 4, ME, &[1, 2]));
    b.connect(2);
    b.sync();
    serves(&b.ack(2, 2, 1, 1))
}
shows!(b9_counts_an_old_acknowledgement, B9, serves_by_an_old_acknowledgement, false, true);

fn acknowledged_before_the_sync<V: Mutations>() -> (bool, Option<u64>) {
    let mut b = bench::<V>(stored(1, &[1]));
    b.lead(2, 2);
    let nonce = nonce_of(&b.synced(1)).unwrap();
    b.common_point(2, 2, nonce, 1);
    let follower = b.records(2, 2, (1, 1), &[2], 0).contains(&ack_of(2, 2, nonce, 2));
    let mut b = bench::<V>(stored(1, &[]));
    b.elect(5, 2, &[1, 2]);
    b.accept_write().unwrap();
    (follower, acknowledged(&b.ack(2, 2, 1, 1)))
}
shows!(
    b11_acknowledges_what_is_not_synced,
    B11,
    acknowledged_before_the_sync,
    (false, None),
    (true, Some(1))
);

fn reads_after_its_surrender<V: Mutations>() -> bool {
    let mut b = bench::<V>(stored(1, &[]));
    b.elect(5, 2, &[1, 2]);
    b.step(Input::Drain { epoch: Epoch(2), deadline: b.now.plus(ms(1000)) });
    b.elapse_with_permits(1100, &[2]);
    b.may_read().is_ok()
}
shows!(b12_resumes_after_its_surrender, B12, reads_after_its_surrender, false, true);

fn reads_without_permits<V: Mutations>() -> bool {
    let mut b = bench::<V>(stored(1, &[]));
    b.elect(5, 2, &[1, 2]);
    b.now = b.now.plus(ms(1000));
    b.may_read().is_ok()
}
shows!(b13_reads_without_permits, B13, reads_without_permits, false, true);

fn levels_where_the_leader_is_enough<V: Mutations>() -> [Ack; 3] {
    let mut b = bench::<V>(stored(1, &[]));
    b.step(Input::Options(Options { ack: Ack::Leader, ..Options::default() }));
    [None, Some(Ack::Leader), Some(Ack::All)].map(|asked| b.replica.ack_level(asked))
}
shows!(
    b15_what_a_write_asks_for_counts_less_than_its_table,
    B15,
    levels_where_the_leader_is_enough,
    [Ack::Leader, Ack::Leader, Ack::All],
    [Ack::Leader; 3]
);

fn acknowledged_after_a_zone_has_left<V: Mutations>() -> Option<u64> {
    let mut b = bench::<V>(stored(1, &[]));
    b.step(Input::Options(two_zones()));
    b.elect(5, 2, &[1, 2, 3]);
    b.decide(zoned_view(6, &[1, 2, 3]));
    b.write();
    b.ack(2, 2, 1, 1);
    acknowledged(&b.decide(zoned_view(7, &[1, 2])))
}
shows!(b16_checks_zones_only_at_admission, B16, acknowledged_after_a_zone_has_left, None, Some(1));

fn leader_ack_with_two_zones<V: Mutations>() -> (Ack, Option<Offset>) {
    let mut b = bench::<V>(stored(1, &[]));
    b.step(Input::Options(two_zones()));
    b.elect(5, 2, &[1, 3]);
    b.decide(zoned_view(6, &[1, 3]));
    b.lease(2000);
    b.write();
    (b.replica.ack_level(Some(Ack::Leader)), b.replica.leader_ack_offset(b.now))
}
shows!(
    b17_lets_a_request_bypass_the_zones,
    B17,
    leader_ack_with_two_zones,
    (Ack::All, None),
    (Ack::Leader, Some(Offset(1)))
);

fn acknowledged_after_the_set_has_shrunk<V: Mutations>() -> Option<u64> {
    let mut b = Harness::<V>::with_identity(stored(1, &[]), |me| me.options.min_insync = 2);
    b.elect(5, 2, &[1, 2]);
    b.lease(5000);
    b.write();
    b.disconnect(2);
    acknowledged(&b.decide(view(6, 2, ME, &[1])))
}
shows!(
    b18_checks_min_insync_only_at_admission,
    B18,
    acknowledged_after_the_set_has_shrunk,
    None,
    Some(1)
);
