//! Raises the format level once every process in the cluster supports the next level and none holds it back.
//!
//! **Invariants**
//! * Every nameserver counts, whether voter or learner, reachable or not. A tablet counts while it is healthy or has a
//!   replica, but an operator may exclude offline tablets. A process that returns with too old a version is rejected,
//!   so that no process reads data it does not understand.
//! * A standby waits until the other clusters of its group could raise their levels too, and a primary until its
//!   standbys have done so (X14). An operator may exclude unreachable clusters.
//! * The level is raised only after there has been no objection for several seconds, so that a process that is being
//!   replaced is noticed. A cluster without tables is new, and its level is raised immediately.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use stela_meta_state::command::Command;
use stela_meta_state::state::{CLUSTER_ID, DEFAULT_MIN_INSYNC, MAJORITY, State};
use stela_types::code::{Code, Refusal};
use stela_types::ids::TabletId;
use stela_types::level::Level;
use tokio::time::Instant;

use super::volatile_state::VolatileState;
use super::{Control, TICK_INTERVAL};
use crate::group::Committed;

/// The interval at which the processes are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long there must be no objection before the level is raised.
const RAISE_DELAY: Duration = Duration::from_secs(5);

/// The maximum number of blocking processes listed in a message.
const MAX_LISTED_BLOCKERS: usize = 5;

/// The first format level at which a cluster has an ID.
const CLUSTER_ID_LEVEL: Level = Level(4);

/// The role under which a primary or a standby is listed among the processes.
const CLUSTER_ROLE: &str = "cluster";

/// A process and the format level that it reports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Process {
    /// `nameserver`, `tablet` or `cluster`.
    pub role: &'static str,
    /// The address of the process, or the alias of a cluster.
    pub endpoint: String,
    /// The highest supported level, or `None` if the process has not reported one.
    pub known: Option<Level>,
    /// Whether the process holds the level back.
    pub holds: bool,
    /// Whether the process must support a level before it can be activated.
    pub needed: bool,
    /// Whether the process is an offline tablet or an unreachable cluster.
    pub offline: bool,
}

impl Process {
    /// Describes another cluster of the group, which has reported no level if it is unreachable.
    pub(super) fn cluster(alias: String, known: Option<Level>) -> Self {
        let offline = known.is_none();
        Self { role: CLUSTER_ROLE, endpoint: alias, known, holds: false, needed: true, offline }
    }

    /// Returns the reason why this process blocks level `next`, if it does.
    fn blocking_reason(&self, next: Level) -> Option<String> {
        let Self { role, endpoint, .. } = self;
        if !self.needed {
            return None;
        }
        if self.holds {
            return Some(format!("{role} {endpoint} holds it back"));
        }

        match self.known {
            None => Some(format!("{role} {endpoint} does not answer")),
            Some(supported) if supported < next && *role == CLUSTER_ROLE => {
                Some(format!("cluster {endpoint} is not ready for level {next}"))
            }
            Some(supported) if supported < next => {
                Some(format!("{role} {endpoint} runs a version that knows up to level {supported}"))
            }
            Some(_) => None,
        }
    }
}

/// The active format level, and the levels that the cluster's processes support.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LevelCensus {
    /// The active level.
    pub level: Level,
    /// All processes, nameservers first.
    pub processes: Vec<Process>,
}

impl LevelCensus {
    /// Describes what blocks the next level. Returns an empty string if nothing does.
    #[must_use]
    pub fn describe_blockers(&self) -> String {
        let next = Level(self.level.0 + 1);
        let mut objections: Vec<_> =
            self.processes.iter().filter_map(|process| process.blocking_reason(next)).collect();

        let unlisted = objections.len().saturating_sub(MAX_LISTED_BLOCKERS);
        if unlisted > 0 {
            objections.truncate(MAX_LISTED_BLOCKERS);
            objections.push(format!("and {unlisted} more"));
        }
        objections.join("; ")
    }

    /// Returns the highest level that every process supports, if it is above the active level.
    #[must_use]
    pub fn next(&self) -> Option<Level> {
        let needed = || self.processes.iter().filter(|process| process.needed);
        if needed().any(|process| process.holds) {
            return None;
        }

        // A process that has not reported is assumed to support only the active level.
        let supported = needed().map(|process| process.known.unwrap_or(self.level)).min()?;
        (supported > self.level).then_some(supported)
    }

    /// Stops offline tablets and unreachable clusters from blocking the level, for an operator who chooses to ignore
    /// them.
    #[must_use]
    pub fn without_offline(mut self) -> Self {
        for process in &mut self.processes {
            process.needed &= !process.offline;
        }
        self
    }
}

/// Lists the tablets, using the metadata and their heartbeats.
fn tablets(volatile: &VolatileState, state: &State) -> Vec<Process> {
    let replicas = state.partitions.values().flat_map(|partition| &partition.replicas);
    let with_replicas: BTreeSet<TabletId> = replicas.map(|replica| replica.tablet).collect();

    let process = |(id, tablet): (&TabletId, &stela_meta_state::state::Tablet)| Process {
        role: "tablet",
        endpoint: tablet.endpoint.clone(),
        known: volatile
            .level_of(*id, tablet.incarnation)
            .or_else(|| (!tablet.level.is_first()).then_some(tablet.level)),
        holds: false,
        needed: tablet.healthy || with_replicas.contains(id),
        offline: !tablet.healthy,
    };

    let mut tablets: Vec<Process> = state.tablets.iter().map(process).collect();
    tablets.sort_by(|a, b| a.endpoint.cmp(&b.endpoint));
    tablets
}

impl Control {
    /// Returns the levels that all processes and other clusters have reported to the active controller.
    #[must_use]
    pub fn census(&self) -> LevelCensus {
        let mut census = self.own_census();
        census.processes.extend(self.other_clusters());
        census
    }

    /// Returns the highest level that this cluster's own processes permit.
    pub(super) fn permitted_level(&self) -> Level {
        let active = self.group.store().read(|state| state.level);
        if active >= Level::KNOWN { active } else { self.own_census().next().unwrap_or(active) }
    }

    /// Returns the levels that this cluster's processes have reported.
    fn own_census(&self) -> LevelCensus {
        let nameservers = self.group.levels().into_iter().map(|(endpoint, reported)| Process {
            role: "nameserver",
            endpoint,
            known: reported.map(|support| support.known),
            holds: reported.is_some_and(|support| support.holds),
            needed: true,
            offline: false,
        });

        let mut processes: Vec<_> = nameservers.collect();
        self.read_state(|volatile, state| {
            processes.extend(tablets(volatile, state));
            LevelCensus { level: state.level, processes }
        })
    }

    /// Raises the level immediately at an operator's request, ignoring offline tablets and unreachable clusters.
    ///
    /// # Errors
    /// Fails if a process blocks the next level, there is no higher level, or the proposal fails.
    pub async fn raise_level(&self) -> Result<Committed, Refusal> {
        let census = self.census().without_offline();
        match census.next() {
            Some(level) => self.set_level(level).await,
            None if census.level >= Level::KNOWN => {
                let text = format!("level {} is in force, the highest that there is", census.level);
                Err(Refusal::new(Code::InvalidParameter, text))
            }
            None => {
                let text = format!(
                    "level {} stays in force: {}",
                    census.level,
                    census.describe_blockers()
                );
                Err(Refusal::new(Code::LevelTooLow, text))
            }
        }
    }

    /// Returns the command that assigns a cluster ID, if the cluster has none and `level` supports IDs.
    fn missing_cluster_id(&self, level: Level) -> Option<Command> {
        let is_missing = self.group.store().read(|state| state.cluster_id().is_empty());
        (is_missing && level >= CLUSTER_ID_LEVEL).then(|| Command::SetConfig {
            key: CLUSTER_ID.to_owned(),
            value: format!("{:032x}", rand::random::<u128>()),
            by: String::new(),
        })
    }

    /// Returns the command that applies `--default_min_insync`, if the cluster has never had a table. An existing
    /// cluster must not change its default because a new version brings the flag along.
    fn initial_min_insync(&self, level: Level) -> Option<Command> {
        let is_new = self.group.store().read(|state| {
            state.counters.table == 0 && !state.config.contains_key(DEFAULT_MIN_INSYNC)
        });
        let command = Command::SetConfig {
            key: DEFAULT_MIN_INSYNC.to_owned(),
            value: MAJORITY.to_owned(),
            by: String::new(),
        };
        (is_new && self.group.config().starts_with_majority && level >= command.level())
            .then_some(command)
    }

    /// Proposes a level together with the initial settings that it enables, unless an operator holds it back.
    async fn set_level(&self, level: Level) -> Result<Committed, Refusal> {
        let held_back_error =
            || Refusal::new(Code::LevelTooLow, "the format level is held back".to_owned());
        let _no_hold = self.group.lock_if_not_held().await.ok_or_else(held_back_error)?;

        let mut commands = vec![Command::SetLevel { level }];
        commands.extend(self.missing_cluster_id(level));
        commands.extend(self.initial_min_insync(level));
        let Committed { reply: replies, index } = self.group.propose_batch(commands).await?;

        let reply = replies.into_iter().next().ok_or(Code::UnknownOutcome)?;
        match reply.refusal() {
            Some(refusal) => Err(refusal),
            None => {
                tracing::info!(%level, index, "the format level is raised");
                Ok(Committed { reply, index })
            }
        }
    }
}

/// Raises the level whenever possible, while this nameserver is the active controller.
pub(super) async fn raise_level_loop(control: &Arc<Control>) {
    let mut ready: Option<(Level, Instant)> = None;
    loop {
        let is_new = control.group.store().read(|state| state.tables.is_empty());
        tokio::time::sleep(if is_new { TICK_INTERVAL } else { POLL_INTERVAL }).await;
        if control.group.store().read(|state| state.level) >= Level::KNOWN {
            control.group.set_level_blockers(String::new());
            continue;
        }

        let census = control.census();
        control.group.set_level_blockers(census.describe_blockers());

        // The delay restarts whenever the attainable level changes.
        ready = census.next().map(|level| match ready {
            Some((previous, since)) if previous == level => (level, since),
            _ => (level, Instant::now()),
        });
        if let Some((level, since)) = ready
            && (is_new || since.elapsed() >= RAISE_DELAY)
            && let Err(refusal) = control.set_level(level).await
        {
            tracing::warn!(%level, %refusal, "cannot raise the format level yet");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(role: &'static str, known: Option<u32>) -> Process {
        let endpoint = format!("{role}:1");
        let known = known.map(Level);
        Process { role, endpoint, known, holds: false, needed: true, offline: false }
    }

    fn census(processes: Vec<Process>) -> LevelCensus {
        LevelCensus { level: Level(1), processes }
    }

    #[test]
    fn level_is_raised_to_highest_common_level() {
        let all = |of: [u32; 3]| census(of.map(|n| process("nameserver", Some(n))).to_vec());
        assert_eq!(all([2, 2, 2]).next(), Some(Level(2)));
        assert_eq!(all([3, 4, 3]).next(), Some(Level(3)));
        assert_eq!(all([1, 1, 1]).next(), None);
        let old = all([2, 1, 2]);
        assert_eq!(old.next(), None);
        assert!(
            old.describe_blockers()
                .contains("nameserver:1 runs a version that knows up to level 1")
        );
        let many = census((0..200).map(|_| process("tablet", Some(1))).collect());
        assert!(
            many.describe_blockers().ends_with("; and 195 more")
                && many.describe_blockers().len() < 500
        );
    }

    #[test]
    fn unreachable_or_holding_process_blocks_level() {
        let silent = census(vec![process("nameserver", Some(2)), process("nameserver", None)]);
        assert_eq!(silent.next(), None);
        assert!(
            silent.describe_blockers().contains("does not answer"),
            "{}",
            silent.describe_blockers()
        );
        let holds = Process { holds: true, ..process("nameserver", Some(2)) };
        let with_hold = census(vec![process("nameserver", Some(2)), holds]);
        assert_eq!(with_hold.next(), None);
        assert!(
            with_hold.describe_blockers().contains("holds it back"),
            "{}",
            with_hold.describe_blockers()
        );
    }

    #[test]
    fn another_cluster_blocks_the_level_and_only_an_unreachable_one_can_be_excluded() {
        let beside = |max_level: Option<u32>| {
            let other = Process::cluster("west".into(), max_level.map(Level));
            census(vec![process("nameserver", Some(2)), other])
        };

        assert_eq!(beside(Some(2)).next(), Some(Level(2)));
        assert_eq!(beside(Some(1)).without_offline().next(), None);
        assert_eq!(beside(Some(1)).describe_blockers(), "cluster west is not ready for level 2");
        assert_eq!(beside(None).next(), None);
        assert_eq!(beside(None).without_offline().next(), Some(Level(2)));
    }

    #[test]
    fn offline_tablet_with_replicas_blocks_level_unless_excluded() {
        let gone = Process { offline: true, ..process("tablet", None) };
        let here = process("nameserver", Some(2));
        let both = census(vec![here.clone(), gone.clone()]);
        assert_eq!(both.next(), None);
        assert_eq!(both.without_offline().next(), Some(Level(2)));
        let unused = Process { needed: false, ..gone };
        assert_eq!(census(vec![here, unused]).next(), Some(Level(2)));
    }
}
