//! Records in the metadata how far each tablet's log is durable (R14). A tablet that restarts from a stale disk
//! snapshot is then detected, regardless of which nameserver leads and which server restarts first.
//!
//! Invariant: at most one command is proposed per `MIN_INTERVAL` for all tablets together, and none while no log grows.
//!
//! This module is pure: the time is an input.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_common::clock::Millis;
use stela_common::log::Position;
use stela_meta_state::command::{Command, SyncedLog};
use stela_meta_state::state::State;
use stela_types::ids::{Incarnation, TabletId};
use stela_types::level::Level;

/// The minimum interval between two `NoteSynced` commands.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// The interval is at least this multiple of the last command's latency. On slow disks the Raft log is therefore idle
/// most of the time, and failovers and heartbeats rarely wait for this bookkeeping.
const IDLE_FACTOR: u32 = 10;
const MAX_INTERVAL: Duration = Duration::from_secs(30);
/// The first format level that supports `NoteSynced`.
const NOTE_SYNCED_LEVEL: Level = Level(3);

/// The durable log positions that tablets have reported, and when they were last recorded in the metadata.
#[derive(Debug, Default)]
pub struct SyncedLogs {
    reported: BTreeMap<TabletId, (Incarnation, Position)>,
    /// The positions in the metadata, or `None` if this nameserver has not read them yet.
    recorded: Option<Vec<Position>>,
    /// The time when the recorded positions were last seen to change.
    changed: Option<Millis>,
    /// The time when the pending command was first returned.
    proposed: Option<Millis>,
    /// The time that the last command took to be applied.
    latency: Duration,
}

impl SyncedLogs {
    /// Records that the incarnation's log is durable up to `upto`. Position 0 means that the tablet does not report it.
    pub fn record_position(&mut self, tablet: TabletId, incarnation: Incarnation, upto: Position) {
        if !upto.is_start() {
            self.reported.insert(tablet, (incarnation, upto));
        }
    }

    /// Returns the command to propose, if any. The command is returned again until it has been applied.
    pub fn pending_command(&mut self, state: &State, now: Millis) -> Option<Command> {
        if state.level < NOTE_SYNCED_LEVEL {
            return None;
        }

        self.detect_applied_command(state, now);

        let interval = (self.latency * IDLE_FACTOR).clamp(MIN_INTERVAL, MAX_INTERVAL);
        if self.changed.is_some_and(|changed| now.since(changed) < interval) {
            return None;
        }

        let grown = state.tablets.iter().filter_map(|(tablet, registered)| {
            let (incarnation, upto) = *self.reported.get(tablet)?;
            let has_grown = incarnation == registered.incarnation && upto > registered.synced;
            has_grown.then_some(SyncedLog { tablet: *tablet, incarnation, upto })
        });
        let logs: Vec<SyncedLog> = grown.collect();
        if logs.is_empty() {
            self.proposed = None;
            return None;
        }

        self.proposed.get_or_insert(now);
        Some(Command::NoteSynced { logs })
    }

    /// Notices a change of the recorded positions, which shows that a command has been applied, and how long that took.
    fn detect_applied_command(&mut self, state: &State, now: Millis) {
        let positions = state.tablets.values().map(|tablet| tablet.synced);
        if let Some(recorded) = &self.recorded {
            if positions.clone().eq(recorded.iter().copied()) {
                return;
            }

            self.changed = Some(now);
            if let Some(proposed) = self.proposed.take() {
                self.latency = now.since(proposed);
            }
        }
        self.recorded = Some(positions.collect());
    }
}

#[cfg(test)]
mod tests {
    use stela_meta_state::command::{Batch, Proposal};

    use super::super::volatile_state::tests::state;
    use super::*;

    fn apply(state: &mut State, command: Command) {
        let commands = vec![Proposal { request: None, now: 0, command }];
        state.apply(state.applied + 1, &Batch { commands });
    }

    #[test]
    fn proposes_once_per_second_only_while_logs_grow() {
        let mut state = state();
        let mut logs = SyncedLogs::default();
        state.level = Level(3);
        let [a, b] = [1, 2].map(|n| (TabletId(n), Incarnation(n.into())));
        assert_eq!(logs.pending_command(&state, Millis(50)), None);

        logs.record_position(a.0, a.1, Position(100));
        logs.record_position(b.0, b.1, Position(70));
        let first = logs.pending_command(&state, Millis(60)).expect("it need not wait");
        assert_eq!(
            logs.pending_command(&state, Millis(61)),
            Some(first.clone()),
            "until it is applied"
        );

        apply(&mut state, first);
        assert_eq!([a, b].map(|(t, _)| state.tablets[&t].synced), [Position(100), Position(70)]);
        assert_eq!(logs.pending_command(&state, Millis(70)), None);

        logs.record_position(a.0, a.1, Position(200));
        assert_eq!(logs.pending_command(&state, Millis(1_069)), None);
        let second = logs.pending_command(&state, Millis(1_070)).unwrap();
        let grown = SyncedLog { tablet: a.0, incarnation: a.1, upto: Position(200) };
        assert_eq!(second, Command::NoteSynced { logs: vec![grown] });

        apply(&mut state, second);
        assert_eq!(logs.pending_command(&state, Millis(1_071)), None);
        assert_eq!(logs.pending_command(&state, Millis(99_000)), None, "nothing grows");

        logs.record_position(a.0, a.1, Position(201));
        assert!(logs.pending_command(&state, Millis(99_001)).is_some(), "at once after a rest");
    }

    #[test]
    fn requires_registered_incarnation_and_level_3() {
        let mut state = state();
        let mut logs = SyncedLogs::default();
        logs.record_position(TabletId(1), Incarnation(1), Position(100));
        assert_eq!(logs.pending_command(&state, Millis(5_000)), None);
        state.level = Level(3);
        logs.record_position(TabletId(1), Incarnation(9), Position(100));
        logs.record_position(TabletId(2), Incarnation(2), Position(0));
        assert_eq!(logs.pending_command(&state, Millis(6_000)), None);
    }
}
