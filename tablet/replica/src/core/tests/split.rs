//! The replicas of a partition that a split has created (S7, S8).

use stela_types::split::SplitPoint;

use super::*;

/// A decision in epoch 3 about a child whose split point is entry 3 of epoch 2.
fn child_view(leader: u32) -> View {
    let view = view(1, 3, leader, &[leader]);
    let last = EntryId { epoch: Epoch(2), offset: Offset(3) };
    View { split_points: vec![SplitPoint { child: view.key.pid, last }], ..view }
}

#[test]
fn a_child_leads_only_with_the_split_point_or_after_an_unclean_election() {
    for (epochs, has_point) in
        [(&[1, 2, 2][..], true), (&[1, 2], false), (&[1, 1, 1], false), (&[], false)]
    {
        let mut harness = Harness::new(stored(2, epochs));
        harness.decide(child_view(ME));
        assert_eq!(harness.replica.leads(), has_point, "{epochs:?}");
        assert_eq!(harness.replica.lacks_split_point(), !has_point, "{epochs:?}");
        assert_eq!(harness.replica.epoch(), Epoch(3), "a declined election shows in the report");

        let epoch = Epoch(4);
        harness.decide(View { version: Version(2), epoch, last_unclean: epoch, ..child_view(ME) });
        assert!(harness.replica.leads() && !harness.replica.lacks_split_point(), "{epochs:?}");
    }
}

#[test]
fn only_a_child_that_has_followed_a_leader_waits_for_its_permits() {
    for (stored_epoch, waits) in [(2, false), (3, true)] {
        let mut harness = Harness::new(Stored::default());
        let identity = harness.replica.base.me.clone();
        harness.replica = Replica::new(identity, stored(stored_epoch, &[1, 2, 2]), harness.now);

        harness.decide(View { epoch: Epoch(4), ..child_view(ME) });
        assert_eq!(serves(&harness.sync()), !waits);
    }
}

#[test]
fn a_seed_with_divergent_entries_is_rebuilt() {
    let end = Offset(3);
    let mut harness = Harness::new(Stored { floor: end, snapshot: end, ..stored(1, &[1, 1, 1]) });
    harness.decide(child_view(2));
    harness.lead(2, 3);
    let nonce = nonce_of(&harness.sync()).unwrap();

    let reply = ToFollower::NeedSnapshot {
        epoch: Epoch(3),
        nonce,
        common: Offset(1),
        offset: end,
        unclean: false,
    };
    harness.receive_from_leader(2, reply);
    assert!(harness.replica.awaits_snapshot());
}
