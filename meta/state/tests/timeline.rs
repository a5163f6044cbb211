//! Tests of the timeline: which events are recorded, and how they are grouped, evicted and selected.

use stela_meta_state::command::{AccessChange, Command, Register, Work};
use stela_meta_state::event::{Event, EventKind, TIMELINE_LEVEL};
use stela_meta_state::object::Changed;
use stela_meta_state::observed::Observed;
use stela_meta_state::op::{OpKind, OpStatus};
use stela_meta_state::roster::NameserverStatus;
use stela_meta_state::state::State;
use stela_meta_state::timeline::{EventFilter, MAX_EVENTS_PER_KIND, observed_cause};
use stela_types::access::User;
use stela_types::code::Code;
use stela_types::ids::{NodeId, PartitionKey, TabletId};
use stela_types::level::Level;

use super::{World, set, three};

pub(super) fn explained(command: Command, cause: &str) -> Command {
    command.explained(Some(cause.into()), TIMELINE_LEVEL)
}

/// Returns the command that records voters `n1:1`, `n2:1` and so on as online or offline.
pub(super) fn note_nameservers(online: &[bool]) -> Command {
    let status = |(&is_online, id): (&bool, u64)| {
        (NodeId(id), NameserverStatus { endpoint: format!("n{id}:1"), is_voter: true, is_online })
    };
    Command::NoteNameservers { roster: online.iter().zip(1..).map(status).collect() }
}

fn recording() -> (World, PartitionKey, [TabletId; 3]) {
    let (mut world, key, tablets) = three();
    world.done(Command::SetLevel { level: TIMELINE_LEVEL });
    take_lines(&mut world);
    (world, key, tablets)
}

/// Empties the timeline, and returns its events as text, oldest first.
fn take_lines(world: &mut World) -> Vec<String> {
    let events = std::mem::take(&mut world.state.timeline).into_values();
    events
        .map(|event| format!("{} | {} | {}", event.subject(), event.summary(), event.reason))
        .collect()
}

fn apply_observed(world: &mut World, observed: &Observed, command: Command) {
    let cause = observed_cause(&world.state, observed, &command);
    world.done(command.explained(cause, world.state.level));
}

#[test]
fn recording_begins_with_level_5() {
    let (mut world, _, [leader, ..]) = three();
    world.done(Command::SetLevel { level: Level(4) });
    world.offline(leader);
    let takeover = Command::TakeOver { node: NodeId(1) };
    assert_eq!(takeover.clone().explained(Some("cause".into()), Level(4)), takeover);
    world.refused(explained(takeover, "cause"), Code::LevelTooLow);
    world.refused(note_nameservers(&[true]), Code::LevelTooLow);

    world.done(Command::SetLevel { level: TIMELINE_LEVEL });
    assert_eq!(
        take_lines(&mut world),
        ["cluster | format level raised to 5 | all running servers support it"]
    );
}

#[test]
fn rejections_and_retries_record_nothing() {
    let (mut world, ..) = recording();
    world.refused(set("auto_failover", "perhaps"), Code::InvalidParameter);
    world.refused(
        explained(explained(set("auto_failover", "false"), "one"), "two"),
        Code::InvalidParameter,
    );
    for _ in 0..2 {
        world.request(7, 1, Command::CreateDatabase { name: "shop".into() });
    }
    assert_eq!(take_lines(&mut world), ["cluster | database shop created | requested by a client"]);
}

#[test]
fn a_failover_of_thousands_of_partitions_is_three_events() {
    let (mut world, _, tablets) = recording();
    world.create("wide", &vec![&tablets[..]; 1_999]);
    take_lines(&mut world);

    world.offline(tablets[0]);
    let successors = world.state.partitions.keys().zip(tablets[1..].iter().cycle());
    let elections =
        successors.map(|(key, leader)| Command::Elect(world.elect(*key, *leader))).collect();
    world.propose(elections);
    assert_eq!(
        take_lines(&mut world),
        [
            "a:1 | tablet went offline | it sends no heartbeats",
            "db/t, db/wide | leadership moved from a:1 to b:1, c:1 (2000 partition changes in 1 s) | \
         the leader's tablet went offline",
            "db/t, db/wide | a:1 left the in-sync set (2000 partition changes in 1 s) | its tablet is offline",
        ]
    );
}

#[test]
fn a_replica_that_flaps_all_night_is_two_events_an_hour_and_its_last_state_is_newest() {
    let (mut world, key, [_, follower, _]) = recording();
    for _ in 0..8 * 30 {
        world.now += 60_000;
        world.shrink(key, &[follower]);
        world.now += 60_000;
        world.done(Command::ChangeInSync(world.change(key, &[], &[follower])));
    }
    world.shrink(key, &[follower]);

    assert_eq!(world.state.timeline.values().map(|event| event.count).sum::<u64>(), 481);
    let lines = take_lines(&mut world);
    assert_eq!(lines.len(), 2 * (5 + 8));
    assert!(lines[25].starts_with("db/t partition 0 | b:1 left"), "{lines:#?}");
}

#[test]
fn separate_outages_stay_in_order_and_each_groups_its_partitions() {
    let (mut world, _, tablets) = recording();
    world.create("other", &[&tablets[..]]);
    take_lines(&mut world);
    let keys: Vec<PartitionKey> = world.state.partitions.keys().copied().collect();
    let follower = tablets[1];

    for _ in 0..5 {
        world.offline(follower);
        for key in &keys {
            world.now += 1_000;
            world.shrink(*key, &[follower]);
        }
        world.online(follower);
        for key in &keys {
            world.now += 1_000;
            world.done(Command::ChangeInSync(world.change(*key, &[], &[follower])));
        }
    }

    let outage = [
        "tablet went offline",
        "b:1 left the in-sync set (2 partition changes in 1 s)",
        "tablet is back online",
        "b:1 joined the in-sync set (2 partition changes in 1 s)",
    ];
    let summaries: Vec<String> = world.state.timeline.values().map(Event::summary).collect();
    assert_eq!(summaries, outage.repeat(5));
}

#[test]
fn setting_changes_are_never_grouped() {
    let (mut world, ..) = recording();
    for value in ["false", "true"].repeat(10) {
        world.done(set("auto_failover", value));
    }
    assert_eq!(world.state.timeline.len(), 20);
}

#[test]
fn a_partition_becomes_unserved_with_its_last_in_sync_replica() {
    let (mut world, _, tablets) = recording();
    for tablet in tablets {
        world.offline(tablet);
    }
    assert_eq!(
        take_lines(&mut world)[3..],
        ["db/t partition 0 | became unserved | the last in-sync replica went offline"]
    );
}

#[test]
fn a_flood_is_bounded_and_evicts_only_its_own_kind() {
    let (mut world, _, [tablet, ..]) = recording();
    world.offline(tablet);
    let create = |number| Command::CreateDatabase { name: format!("d{number}") };
    world.propose((0..MAX_EVENTS_PER_KIND).map(create).collect());
    world.done(create(MAX_EVENTS_PER_KIND));

    let lines = take_lines(&mut world);
    assert_eq!(lines.len(), MAX_EVENTS_PER_KIND + 1);
    assert!(lines[0].contains("went offline") && lines[1].contains(" d1 "), "{:?}", &lines[..2]);
}

#[test]
fn an_overtaken_command_keeps_the_order_of_times_but_a_corrected_clock_applies() {
    let mut state = State::default();
    for now in [100_000, 99_000, 101_000, 50_000] {
        let event = Event::new(EventKind::Move, now.to_string(), "a test");
        state.record_event(event, now, &mut Changed::new());
    }

    let times: Vec<u64> = state.timeline.values().map(|event| event.time).collect();
    assert_eq!(times, [100_000, 100_000, 101_000, 50_000]);
}

#[test]
fn long_and_varying_texts_are_bounded_and_filters_miss_nothing() {
    let mut state = State::default();
    let (_, key, _) = three();
    let long = "é".repeat(1_000);
    for number in 0..1_000 {
        let event = Event::new(EventKind::Move, &long, format!("{number}{long}"))
            .with_server(&long)
            .with_partition(key)
            .with_target(number.to_string())
            .with_table("", &number.to_string());
        state.record_event(event, 1, &mut Changed::new());
    }

    assert_eq!(state.timeline.len(), 5 + 8);
    assert!(
        state
            .timeline
            .values()
            .all(|event| rmp_serde::to_vec_named(event).unwrap().len() < 3 << 10)
    );
    let filter = EventFilter { table: "999".into(), server: "999".into(), ..Default::default() };
    assert_eq!(state.events(&filter).count(), 1);
}

#[test]
fn observed_causes_reach_the_events() {
    let (mut world, key, [_, successor, slow]) = recording();
    let spare = world.register("d:1");
    take_lines(&mut world);
    let observed = Observed {
        slow: [slow].into(),
        exhausted: [slow].into(),
        stalled: [(key, world.of(key).epoch)].into(),
        ..Default::default()
    };

    let removal = Command::ChangeInSync(world.change(key, &[slow], &[]));
    apply_observed(&mut world, &observed, removal);
    let election = Command::Elect(world.elect(key, successor));
    apply_observed(&mut world, &observed, election);
    let work = vec![Work { kind: OpKind::Migrate, key, tablet: slow, to: Some(spare) }];
    apply_observed(&mut world, &observed, Command::Maintain { work });
    let op = world.of(key).queue[0];
    world.done(Command::StartOp { op });
    world.done(Command::EndOp { op, status: OpStatus::Failed, why: "it timed out".into() });

    assert_eq!(
        take_lines(&mut world),
        [
            "db/t partition 0 | c:1 left the in-sync set | its tablet has a slow disk",
            "db/t partition 0 | leadership moved from a:1 to b:1 | the leader did not start serving in time",
            "db/t partition 0 | planned: moving a replica from c:1 to d:1 | c:1 is low on disk space or memory",
            "db/t partition 0 | failed: moving a replica from c:1 to d:1 | it timed out",
        ]
    );
}

#[test]
fn a_replaced_disk_is_reported_once() {
    let (mut world, ..) = recording();
    let registration = Register { dir_uuid: "new".into(), ..world.registration("b:1") };
    world.register_as(registration.clone());
    world.register_as(registration);

    let lines = take_lines(&mut world);
    assert_eq!(lines.len(), 2);
    assert_eq!(lines[0], "b:1 | tablet restarted | it started with a new data directory");
    assert!(lines[1].contains("the replica on b:1 is no longer trusted |"), "{lines:?}");
}

#[test]
fn secrets_and_user_names_are_not_recorded() {
    let (mut world, ..) = recording();
    let user = User { password: "secret".into(), ..Default::default() };
    world.done(Command::ChangeAccess(AccessChange::Create { name: "secret".into(), user }));
    world.done(set("backup_schedule", "s3://key:secret@bucket"));
    world.done(set("backup_last", "secret"));

    assert_eq!(world.state.timeline.len(), 2);
    assert!(!format!("{:?}", world.state.timeline).contains("secret"));
}

#[test]
fn a_loss_of_quorum_matches_its_entire_period_and_survives_a_recovery() {
    let (mut world, ..) = recording();
    world.done(Command::NoteQuorumLoss { endpoint: "n1:1".into(), duration_ms: 60_000 });
    let state = world.state.recovered(1 << 30, world.now + 2);

    let events_at = |time| {
        state
            .events(&EventFilter { since: Some(time), until: Some(time), ..Default::default() })
            .count()
    };
    assert_eq!(
        [world.now - 60_001, world.now - 30_000, world.now + 1, world.now + 2].map(events_at),
        [0, 1, 0, 1]
    );
}
