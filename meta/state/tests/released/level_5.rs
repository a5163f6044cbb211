//! The commands of level 5, and a history that applies them.

use stela_meta_state::command::{ChangeInSync, Command, SplitPartition};
use stela_meta_state::event::{Event, EventKind};
use stela_meta_state::job::SplitJob;
use stela_meta_state::object::{Key, Object};
use stela_meta_state::state::{DEFAULT_MIN_INSYNC, MAJORITY};
use stela_types::eligibility::{Eligibility, EligibilityChange, EntryId};
use stela_types::ids::{Epoch, Incarnation, JobId, Offset, PartitionId, PartitionKey, Version};
use stela_types::split::SplitPoint;

use super::super::{World, table};
use super::history::world_at;
use super::{key, tablet};
use crate::columns::{add_columns, table_with_columns};
use crate::defaults::{create_with_ttl, set_default};
use crate::split::{split_size, split_table};
use crate::timeline::{explained, note_nameservers};

const COMMIT_LIMIT: EntryId = EntryId { epoch: Epoch(1), offset: Offset(1 << 33) };
pub(super) const SPLIT_POINT: SplitPoint = SplitPoint { child: PartitionId(1), last: COMMIT_LIMIT };

pub(super) fn split_job() -> SplitJob {
    SplitJob {
        tid: key().tid,
        db: "db1".into(),
        name: "t1".into(),
        start_count: 4,
        target: 8,
        size_limit_mb: 4096,
        progress_time: 1_700_000_050,
    }
}

fn split_partition(key: PartitionKey, expected: Version) -> Command {
    Command::SplitPartition(SplitPartition {
        key,
        expected,
        point: SPLIT_POINT,
        target: 2,
        job: Some(JobId(1)),
    })
}

pub(super) fn eligibility() -> Eligibility {
    Eligibility {
        replicas: vec![tablet(2)],
        commit_limit: Some(COMMIT_LIMIT),
        awaits_fencing: true,
    }
}

fn create_degraded_table() -> Command {
    Command::CreateDegradedTable {
        table: table("degraded", 1, 3),
        placement: vec![vec![tablet(1), tablet(2), tablet(3)]],
        unresponsive: [tablet(3)].into(),
    }
}

fn note_quorum_loss() -> Command {
    Command::NoteQuorumLoss { endpoint: "n1:1".into(), duration_ms: 60_000 }
}

pub(super) fn objects() -> Vec<(&'static str, Key, Object)> {
    let sample = |(kind, id): (EventKind, u64)| {
        let event = Event::new(kind, "a text", "a reason")
            .warning()
            .with_server("a:1")
            .with_target("b:1".into())
            .with_table("db1", "t")
            .with_partition(key());
        (kind.name(), Key::Event(id), Object::Event(event))
    };
    let kinds = EventKind::ALL.into_iter().filter(|kind| *kind != EventKind::Drill);
    kinds.zip(1..).map(sample).collect()
}

pub(super) fn commands() -> Vec<(&'static str, Command)> {
    let expected = Version(400);
    let change = ChangeInSync {
        key: key(),
        epoch: Epoch(4),
        expected,
        in_sync: Vec::new(),
        by: tablet(1),
        by_incarnation: Incarnation(1 << 40),
        eligibility: EligibilityChange {
            revoked: vec![tablet(2)],
            commit_limit: Some(COMMIT_LIMIT),
        },
        silent: Vec::new(),
    };

    vec![
        ("eligibility", Command::ChangeInSync(change)),
        ("", Command::ConfirmEligible { key: key(), expected, tablet: tablet(2) }),
        ("", Command::ConfirmFenced { key: key(), expected }),
        ("", create_with_ttl("db1", "60")),
        ("", create_degraded_table()),
        ("", explained(Command::TakeOver { node: super::node() }, "a cause")),
        ("", note_nameservers(&[true, false])),
        ("", note_quorum_loss()),
        ("", Command::StartSplit { tid: key().tid, target: 16 }),
        ("", split_partition(key(), expected)),
    ]
}

/// A cluster in which an eligible replica replaces a leader that was alone in its in-sync set.
pub(super) fn history() -> World {
    let mut world = world_at(5);
    let [leader, eligible, revoked] =
        ["a:1", "b:1", "c:1"].map(|endpoint| world.register(endpoint));
    world.done(Command::SetConfig {
        key: DEFAULT_MIN_INSYNC.into(),
        value: MAJORITY.into(),
        by: "me".into(),
    });
    let tid = world.create("t", &[&[leader, eligible, revoked]]);
    let key = PartitionKey { tid, pid: 0.into() };

    for follower in [revoked, eligible] {
        world.offline(follower);
        world.shrink(key, &[follower]);
    }
    let eligibility =
        EligibilityChange { revoked: vec![revoked], commit_limit: Some(COMMIT_LIMIT) };
    world.done(Command::ChangeInSync(ChangeInSync { eligibility, ..world.change(key, &[], &[]) }));

    world.offline(leader);
    world.online(eligible);
    world.done(Command::ConfirmEligible { key, expected: world.of(key).version, tablet: eligible });
    world.done(Command::Elect(world.elect(key, eligible)));
    world.done(Command::ConfirmFenced { key, expected: world.of(key).version });

    world.done(create_with_ttl("metrics", "60"));
    world.done(set_default("metrics", "sync", "interval:100"));
    world.done(create_degraded_table());
    world.create_as(table_with_columns(2), &[&[eligible]]);
    world.done(add_columns(1..70));

    world.done(note_nameservers(&[true, false]));
    world.done(explained(Command::TakeOver { node: super::node() }, "a cause"));
    world.done(note_quorum_loss());

    world.done(split_size(4096));
    world.done(Command::StartSplit { tid, target: 2 });
    world.done(split_table(2));
    world.done(split_partition(key, world.of(key).version));
    world
}
