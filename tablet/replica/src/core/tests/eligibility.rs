//! Replicas that have left the in-sync set but may still lead (R46 to R50).

use super::*;

fn two_copies() -> Options {
    Options { min_insync: 2, ..Options::default() }
}

fn entry(epoch: u64, offset: u64) -> EntryId {
    EntryId { epoch: Epoch(epoch), offset: Offset(offset) }
}

fn tablets(ids: &[u32]) -> Vec<TabletId> {
    ids.iter().copied().map(TabletId).collect()
}

/// Returns a decision in epoch 2 that names this tablet as the leader.
fn view_with(
    version: u64,
    in_sync: &[u32],
    eligible: &[u32],
    commit_limit: Option<EntryId>,
) -> View {
    let eligibility =
        Eligibility { replicas: tablets(eligible), commit_limit, awaits_fencing: false };
    View { eligibility, ..view(version, 2, ME, in_sync) }
}

/// Returns a serving leader with a lease, two followers and two committed entries.
fn leader(options: Options) -> Harness {
    let mut harness = Harness::with_identity(stored(1, &[1, 1]), |me| me.options = options);
    harness.elect(5, 2, &[1, 2, 3]);
    harness.lease(60_000);
    harness
}

/// Returns a replica with three entries, of which it knows only the first to be committed.
fn restarted(options: Options) -> Harness {
    let log = Stored { commit: Offset(1), ..stored(1, &[1, 1, 1]) };
    Harness::with_identity(log, |me| me.options = options)
}

/// Returns the changes of eligibility that the outputs propose.
fn changes(outputs: &[Output]) -> Vec<EligibilityChange> {
    let change = |output: &Output| match output {
        Output::Propose { eligibility, .. } => Some(eligibility.clone()),
        _ => None,
    };
    outputs.iter().filter_map(change).collect()
}

fn revocation(ids: &[u32]) -> EligibilityChange {
    EligibilityChange { revoked: tablets(ids), commit_limit: None }
}

fn new_limit(limit: EntryId) -> EligibilityChange {
    EligibilityChange { revoked: Vec::new(), commit_limit: Some(limit) }
}

#[test]
fn a_majority_ends_eligibility_that_an_election_has_left() {
    let mut harness = leader(two_copies());
    let outputs = harness.decide(view_with(6, &[1, 2], &[3], None));
    assert_eq!(changes(&outputs), [revocation(&[3])]);
}

#[test]
fn a_minority_keeps_eligible_replicas_until_a_write_is_about_to_be_acknowledged() {
    let mut harness = leader(Options::default());
    // The limit lets the nameservers detect a stale disk, whatever they remember from heartbeats.
    let outputs = harness.decide(view_with(6, &[1], &[3], None));
    assert_eq!(changes(&outputs), [new_limit(entry(1, 2))]);
    assert_eq!(changes(&harness.decide(view_with(7, &[1], &[3], Some(entry(1, 2))))), []);

    assert_eq!(changes(&harness.write()), [revocation(&[3])]);
    assert_eq!(harness.replica.commit(), Offset(2));

    assert_eq!(acknowledged(&harness.decide(view_with(8, &[1], &[], None))), Some(3));
}

#[test]
fn a_waiting_write_needs_only_one_proposal() {
    let mut harness = leader(Options::default());
    harness.write();
    harness.ack(2, 2, 1, 3);

    let outputs = harness.disconnect(3);
    assert_eq!(proposed(&outputs), [[1, 2]]);
    assert_eq!(changes(&outputs), [revocation(&[3])]);
}

#[test]
fn a_write_below_the_minimum_stays_invisible_and_the_leader_records_a_limit() {
    let mut harness = leader(two_copies());
    harness.write();

    let outputs = harness.decide(view_with(6, &[1], &[2, 3], None));
    assert_eq!(changes(&outputs), [new_limit(entry(1, 2))]);
    assert_eq!(changes(&harness.decide(view_with(7, &[1], &[2, 3], Some(entry(1, 2))))), []);
    assert_eq!(harness.replica.commit(), Offset(2));
    assert_eq!(harness.may_read(), Ok(()));

    let deadline = harness.now.plus(ms(1000));
    let outputs = harness.step(Input::Drain { epoch: Epoch(2), deadline });
    assert_eq!(outputs, [Output::Surrendered(Epoch(2))], "the write cannot commit");
}

#[test]
fn a_new_leader_records_its_last_entry_as_the_limit_before_it_serves() {
    let mut harness = restarted(Options::default());
    harness.decide(view_with(5, &[1], &[2], None));

    let outputs = harness.sync();
    assert_eq!(changes(&outputs), [new_limit(entry(1, 3))]);
    assert!(!serves(&outputs) && harness.replica.waits_for_others());

    assert!(serves(&harness.decide(view_with(6, &[1], &[2], Some(entry(1, 3))))));
    assert_eq!(harness.replica.commit(), Offset(3));
}

/// Returns a restarted leader that is below its minimum, and may be the only replica with its last entries.
fn deferring_leader() -> Harness {
    let mut harness = restarted(two_copies());
    harness.decide(view_with(5, &[1], &[2, 3], None));
    assert_eq!(changes(&harness.sync()), []);
    assert_eq!(changes(&harness.elapse(10_000)), []);
    assert!(harness.replica.waits_for_others());
    harness
}

#[test]
fn a_lone_leader_commits_its_own_tail_together_with_the_addition_of_a_replica_that_has_it() {
    let mut harness = deferring_leader();
    harness.connect(2);
    harness.permit(2);
    harness.hello(2, 2, 1, &[1, 1]);
    assert_eq!(changes(&harness.ack(2, 2, 1, 2)), []);

    let outputs = harness.ack(2, 2, 1, 3);
    assert_eq!(proposed(&outputs), [[1, 2]]);
    assert_eq!(changes(&outputs), [new_limit(entry(1, 3))]);
}

#[test]
fn a_leader_that_stays_alone_commits_its_own_tail_only_if_it_may_acknowledge_alone() {
    let mut harness = deferring_leader();
    assert_eq!(changes(&harness.elapse(600_000)), []);

    harness.step(Input::Options(Options::default()));
    assert_eq!(changes(&harness.elapse(25)), [new_limit(entry(1, 3))]);
}

#[test]
fn a_new_leader_serves_up_to_a_recorded_limit_and_commits_the_rest_with_enough_members() {
    let mut harness = restarted(two_copies());
    let limit = Some(entry(1, 2));
    harness.decide(view_with(5, &[1], &[2, 3], limit));
    let outputs = harness.sync();
    assert!(serves(&outputs) && changes(&outputs).is_empty());
    assert_eq!(harness.replica.commit(), Offset(2));

    harness.connect(2);
    harness.permit(2);
    harness.hello(2, 2, 1, &[1, 1]);
    assert_eq!(changes(&harness.ack(2, 2, 1, 2)), [revocation(&[3])]);
    harness.decide(view_with(6, &[1, 2], &[], None));
    assert_eq!(harness.replica.commit(), Offset(2));

    harness.ack(2, 2, 1, 3);
    assert_eq!(harness.replica.commit(), Offset(3));
    assert!(harness.accept_write().is_ok());
}

#[test]
fn a_limit_is_raised_if_the_log_lacks_it_or_the_table_acknowledges_early() {
    let early = Options { ack: Ack::Leader, ..Options::default() };
    for (options, limit) in [(Options::default(), entry(1, 4)), (early, entry(1, 2))] {
        let mut harness = restarted(options);
        harness.decide(view_with(5, &[1], &[2], Some(limit)));

        let outputs = harness.sync();
        assert_eq!(changes(&outputs), [new_limit(entry(1, 3))]);
        assert!(!serves(&outputs));
    }
}

#[test]
fn reads_need_the_lease_while_a_replica_is_eligible() {
    let mut harness = Harness::new(stored(1, &[]));
    harness.elect(5, 2, &[1, 2]);
    assert_eq!(harness.may_read(), Ok(()));

    harness.decide(view_with(6, &[1, 2], &[3], None));
    assert_eq!(harness.may_read(), Err(Refusal::LeaseExpired));
    harness.lease(1000);
    assert_eq!(harness.may_read(), Ok(()));
}

#[test]
fn an_eligible_replica_gets_a_snapshot_only_after_its_eligibility_is_revoked() {
    let mut harness = leader(Options::default());
    harness.decide(view_with(6, &[1], &[3], Some(entry(1, 2))));
    let (history, last) = log(&[1, 1]);
    let hello = ToLeader::Hello { epoch: Epoch(2), nonce: 2, history, last, rebuild: true };
    let offers_snapshot = |outputs: &[Output]| {
        outputs.iter().any(|output| {
            matches!(output, Output::SendFollower(_, ToFollower::NeedSnapshot { .. }))
        })
    };

    let outputs = harness.receive_from_follower(3, hello.clone());
    assert!(!offers_snapshot(&outputs));
    assert_eq!(changes(&outputs), [revocation(&[3])]);

    harness.decide(view_with(7, &[1], &[], None));
    assert!(offers_snapshot(&harness.receive_from_follower(3, hello)));
}

#[test]
fn an_eligible_replica_that_has_lost_entries_is_revoked() {
    let mut harness = leader(Options::default());
    harness.decide(view_with(6, &[1], &[3], Some(entry(1, 2))));

    assert_eq!(changes(&harness.hello(3, 2, 2, &[1, 1])), []);
    assert_eq!(changes(&harness.hello(3, 2, 3, &[1])), [revocation(&[3])]);
}

#[test]
fn a_follower_proves_only_a_limit_that_its_log_contains() {
    for (limit, proof) in
        [(entry(1, 3), Some(Version(5))), (entry(1, 4), None), (entry(2, 3), None)]
    {
        let mut harness = restarted(Options::default());
        let eligibility = Eligibility {
            replicas: tablets(&[ME]),
            commit_limit: Some(limit),
            awaits_fencing: false,
        };
        harness.decide(View { eligibility, ..view(5, 3, 2, &[2]) });

        assert_eq!(harness.replica.eligible_version(), proof, "{limit:?}");
    }
}
