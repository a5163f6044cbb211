//! Tests how replicas keep and lose their eligibility, and when they are elected (R46 to R50).

use stela_meta_state::command::{ChangeInSync, Command, Elect, Register};
use stela_meta_state::observed::{LeaseHolders, Observed, Report};
use stela_meta_state::order::{Candidate, Order, TableRef};
use stela_meta_state::plan::{isolated_partitions, obstacles, plan};
use stela_types::code::Code;
use stela_types::eligibility::{ELIGIBILITY_LEVEL, EligibilityChange, EntryId};
use stela_types::ids::{Epoch, Offset, PartitionKey, TabletId};
use stela_types::level::Level;
use stela_types::schema::Options;

use super::planning::{all_alive, apply_plan, elected, refused};
use super::{World, table, three};

const LIMIT: EntryId = EntryId { epoch: Epoch(1), offset: Offset(7) };

/// Returns a partition with `min_insync=2` whose followers have both left the in-sync set.
fn lone_leader() -> (World, PartitionKey, [TabletId; 3]) {
    let mut world = World::new();
    world.done(Command::SetLevel { level: ELIGIBILITY_LEVEL });
    let tablets = ["a:1", "b:1", "c:1"].map(|endpoint| world.register(endpoint));
    let mut definition = table("t", 1, 3);
    definition.options = Options { min_insync: 2, ..Options::default() };
    let key = PartitionKey { tid: world.create_as(definition, &[&tablets]), pid: 0.into() };

    for follower in &tablets[1..] {
        world.offline(*follower);
        world.shrink(key, &[*follower]);
    }
    tablets[1..].iter().for_each(|follower| world.online(*follower));
    (world, key, tablets)
}

fn eligible(world: &World, key: PartitionKey) -> Vec<TabletId> {
    world.of(key).eligibility.replicas.clone()
}

fn change_eligibility(world: &World, key: PartitionKey, eligibility: EligibilityChange) -> Command {
    Command::ChangeInSync(ChangeInSync { eligibility, ..world.change(key, &[], &[]) })
}

fn record_limit(world: &mut World, key: PartitionKey) {
    let change = EligibilityChange { revoked: Vec::new(), commit_limit: Some(LIMIT) };
    world.done(change_eligibility(world, key, change));
}

/// Returns observations in which the leader's process has exited.
fn without_leader(world: &World, key: PartitionKey) -> Observed {
    let mut observed = all_alive(world);
    refused(&mut observed, world.of(key).leader);
    observed
}

fn report_proof(world: &World, observed: &mut Observed, key: PartitionKey, tablet: TabletId) {
    let report = Report {
        incarnation: world.incarnation(tablet),
        eligible_version: world.of(key).version,
        ..Report::default()
    };
    observed.replicas.insert((key, tablet), report);
}

/// Returns observations in which all tablets are alive and the leader serves.
fn with_serving_leader(world: &World, key: PartitionKey) -> Observed {
    let partition = world.of(key);
    let report = Report {
        incarnation: partition.leader_incarnation,
        epoch: partition.epoch,
        leading: true,
        serving: true,
        ..Report::default()
    };
    let mut observed = all_alive(world);
    observed.replicas.insert((key, partition.leader), report);
    observed
}

#[test]
fn no_replica_is_eligible_below_level_5() {
    let (mut world, key, [_, _, c]) = three();
    world.done(Command::SetLevel { level: Level(4) });
    world.shrink(key, &[c]);

    assert_eq!(eligible(&world, key), []);
    let revocation = EligibilityChange { revoked: vec![c], commit_limit: None };
    world.refused(change_eligibility(&world, key, revocation), Code::LevelTooLow);
}

#[test]
fn eligibility_ends_with_a_revocation_or_a_return_to_the_set() {
    let (mut world, key, [_, b, c]) = lone_leader();
    record_limit(&mut world, key);
    assert_eq!(eligible(&world, key), [b, c]);

    world.done(Command::ChangeInSync(world.change(key, &[], &[b])));
    assert_eq!(eligible(&world, key), [c]);

    let revocation = EligibilityChange { revoked: vec![c], commit_limit: None };
    let by_follower = ChangeInSync {
        by: b,
        by_incarnation: world.incarnation(b),
        eligibility: revocation.clone(),
        ..world.change(key, &[], &[])
    };
    world.refused(Command::ChangeInSync(by_follower), Code::TableIsFollower);
    world.done(change_eligibility(&world, key, revocation));
    assert!(world.of(key).eligibility.is_empty());
}

#[test]
fn a_restart_keeps_eligibility_unless_the_disk_is_in_doubt() {
    let (mut world, key, [_, b, c]) = lone_leader();
    world.restart(b);
    assert_eq!(eligible(&world, key), [b, c]);

    let wiped = Register { dir_uuid: "another".into(), ..world.registration("b:1") };
    world.register_as(wiped);
    assert_eq!(eligible(&world, key), [c]);

    let corrupt = Register { corrupt: vec![key], ..world.registration("c:1") };
    world.register_as(corrupt);
    assert_eq!(eligible(&world, key), []);
}

#[test]
fn an_unclean_election_ends_all_eligibility() {
    let (mut world, key, [a, b, _]) = lone_leader();
    world.offline(a);

    world.done(Command::Elect(Elect {
        auto: false,
        unclean: Some("logs".into()),
        ..world.elect(key, b)
    }));
    assert!(world.of(key).eligibility.is_empty());
}

#[test]
fn an_eligible_replica_leads_after_the_lease_of_its_predecessor_has_expired() {
    let (mut world, key, [a, b, c]) = lone_leader();
    let observed = without_leader(&world, key);
    assert_eq!(elected(&apply_plan(&mut world, &observed)), [(key, b)]);
    assert_eq!(world.in_sync(key), [b]);
    assert_eq!(eligible(&world, key), [c, a]);
    assert_eq!(world.of(key).uncleans, 0);

    // A closed port is only a suspicion.
    assert_eq!(plan(&world.state, &observed), []);
    assert_eq!(
        obstacles(&world.state, &observed),
        [(key, "waits for the lease of a:1 to expire".into())]
    );

    let mut observed = observed;
    observed
        .tablets
        .entry(a)
        .and_modify(|liveness| liveness.lease_holders = LeaseHolders::AllExpired);
    apply_plan(&mut world, &observed);
    assert!(!world.of(key).eligibility.awaits_fencing);
}

#[test]
fn a_running_predecessor_is_fenced_once_it_knows_of_the_election() {
    let (mut world, key, [a, b, _]) = lone_leader();
    let mut observed = all_alive(&world);
    observed
        .tablets
        .entry(a)
        .and_modify(|liveness| liveness.lease_holders = LeaseHolders::OnlyRegistered);
    world.done(Command::Elect(world.elect(key, b)));
    assert_eq!(plan(&world.state, &observed), []);

    observed.known.insert(a, (world.incarnation(a), world.state.applied));
    let expected = world.of(key).version;
    assert_eq!(plan(&world.state, &observed), [Command::ConfirmFenced { key, expected }]);
}

#[test]
fn with_a_commit_limit_only_a_replica_that_reports_the_entry_is_elected() {
    let (mut world, key, [a, b, c]) = lone_leader();
    record_limit(&mut world, key);
    world.offline(a);
    let mut observed = without_leader(&world, key);
    assert_eq!(plan(&world.state, &observed), []);
    world.refused(Command::Elect(world.elect(key, b)), Code::InvalidParameter);

    report_proof(&world, &mut observed, key, c);
    assert_eq!(elected(&apply_plan(&mut world, &observed)), [(key, c)]);
    assert_eq!(world.of(key).eligibility.commit_limit, Some(LIMIT));
}

#[test]
fn a_confirmation_ends_with_a_restart_or_a_new_limit() {
    let (mut world, key, [_, b, c]) = lone_leader();
    record_limit(&mut world, key);
    for tablet in [b, c] {
        world.done(Command::ConfirmEligible { key, expected: world.of(key).version, tablet });
    }

    world.restart(b);
    assert_eq!(world.of(key).confirmed_eligible, [c]);
    record_limit(&mut world, key);
    assert_eq!(world.of(key).confirmed_eligible, []);
}

#[test]
fn a_partition_whose_last_member_lost_its_disk_waits_for_an_eligible_replica() {
    let (mut world, key, [a, b, c]) = lone_leader();
    world.offline(b);
    world.offline(c);
    let wiped = Register { dir_uuid: "another".into(), ..world.registration("a:1") };
    world.register_as(wiped);

    let mut observed = all_alive(&world);
    refused(&mut observed, b);
    refused(&mut observed, c);
    let incarnation = world.incarnation(a);
    observed.replicas.insert((key, a), Report { incarnation, ..Report::default() });
    observed.known.insert(a, (incarnation, world.state.applied));

    assert_eq!(obstacles(&world.state, &observed), [(key, "waits for b:1 or c:1".into())]);
}

#[test]
fn a_member_is_preferred_to_an_eligible_replica() {
    let (mut world, key, [_, _, c]) = lone_leader();
    world.done(Command::ChangeInSync(world.change(key, &[], &[c])));
    let observed = without_leader(&world, key);

    assert_eq!(elected(&apply_plan(&mut world, &observed)), [(key, c)]);
    assert!(!world.of(key).eligibility.awaits_fencing);
}

#[test]
fn a_leader_is_isolated_only_if_the_others_would_do_better() {
    let (mut world, key, [a, b, c]) = lone_leader();
    let revocation = EligibilityChange { revoked: vec![c], commit_limit: None };
    world.done(change_eligibility(&world, key, revocation));
    let observed = with_serving_leader(&world, key);
    assert_eq!(isolated_partitions(&world.state, &observed), [key]);

    let mut deferring = observed.clone();
    let report = deferring.replicas.get_mut(&(key, a)).unwrap();
    *report = Report { serving: false, waits_for_others: true, ..*report };
    assert_eq!(isolated_partitions(&world.state, &deferring), [key]);

    let mut too_few = observed.clone();
    refused(&mut too_few, c);
    assert_eq!(isolated_partitions(&world.state, &too_few), []);

    let mut catching_up = observed.clone();
    let report = Report { incarnation: world.incarnation(c), epoch: Epoch(1), ..Report::default() };
    catching_up.replicas.insert((key, c), report);
    catching_up.links.insert(c, [a].into());
    assert_eq!(isolated_partitions(&world.state, &catching_up), []);

    let mut overdue = observed;
    assert_eq!(plan(&world.state, &overdue), []);
    overdue.isolated.insert((key, Epoch(1)));
    assert_eq!(elected(&apply_plan(&mut world, &overdue)), [(key, b)]);
}

#[test]
fn isolated_leaders_take_turns() {
    let (mut world, key, [a, b, c]) = lone_leader();
    for expected in [b, c, a, b] {
        let mut observed = with_serving_leader(&world, key);
        observed.isolated.insert((key, world.of(key).epoch));
        assert_eq!(elected(&apply_plan(&mut world, &observed)), [(key, expected)]);
    }
}

#[test]
fn operators_elect_an_eligible_replica_in_manual_mode() {
    let table = || TableRef::Name { db: "db".into(), name: "t".into() };
    let orders = [
        Order::ChangeLeader {
            table: table(),
            pid: 0,
            candidate: Candidate::IfNobodyLeads,
            always: false,
        },
        Order::OfflineEndpoint { endpoint: "a:1".into(), concurrency: 0 },
        Order::RecoverEndpoint { endpoint: "b:1".into(), need_restore: false, concurrency: 0 },
        Order::SetAlive { table: table(), pid: Some(0), endpoint: "b:1".into(), alive: true },
    ];
    for order in orders {
        let (mut world, key, [a, b, _]) = lone_leader();
        world.auto_failover("false");
        world.offline(a);
        let observed = without_leader(&world, key);
        assert_eq!(plan(&world.state, &observed), []);

        world.done(Command::Order(order.clone()));
        apply_plan(&mut world, &observed);
        assert_eq!((world.of(key).leader, world.of(key).uncleans), (b, 0), "{order:?}");
    }
}
