//! Raising the format level: when every process of the cluster knows the next level, and none holds it back.
//!
//! **Invariants**
//! * Every nameserver counts, voter or learner, whether it answers or not. A tablet counts while it is healthy or has a
//!   replica. An operator may leave offline tablets behind. A process that returns with a version that is too old is
//!   refused, so no process reads data that it does not understand.
//! * The level is raised only after nothing has spoken against it for some seconds, so that a process that is being
//!   replaced is noticed. A cluster without a table is new, and is raised at once.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use stela_meta_state::command::Command;
use stela_meta_state::state::{CLUSTER_ID, State};
use stela_types::code::{Code, Refusal};
use stela_types::ids::TabletId;
use stela_types::level::Level;
use tokio::time::Instant;

use super::volatile_state::VolatileState;
use super::{Control, PULSE};
use crate::group::Committed;

/// The interval at which the processes are checked.
const LOOK: Duration = Duration::from_millis(500);
/// Nothing must speak against the level for this long.
const SETTLED: Duration = Duration::from_secs(5);

/// At most this many processes are named that prevent the next level.
const NAMED: usize = 5;

/// One process, and the format level that it reports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Process {
    /// `nameserver` or `tablet`.
    pub role: &'static str,
    /// Its address.
    pub endpoint: String,
    /// The highest level that it knows; `None`: it has not reported one.
    pub known: Option<Level>,
    /// It holds the level back.
    pub holds: bool,
    /// The level cannot be raised without it.
    pub needed: bool,
    /// It is a tablet that is offline.
    pub offline: bool,
}

impl Process {
    /// Why this process prevents the level `next`; `None`: it does not.
    fn objects(&self, next: Level) -> Option<String> {
        let Self { role, endpoint, .. } = self;
        match self.known {
            _ if !self.needed => None,
            _ if self.holds => Some(format!("{role} {endpoint} holds it back")),
            None => Some(format!("{role} {endpoint} does not answer")),
            Some(known) if known < next => {
                Some(format!("{role} {endpoint} runs a version that knows up to level {known}"))
            }
            Some(_) => None,
        }
    }
}

/// All processes of the cluster, and the level in force.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Census {
    /// The level in force.
    pub level: Level,
    /// Nameservers first.
    pub processes: Vec<Process>,
}

impl Census {
    /// Why the level cannot be raised by one; empty: it can.
    #[must_use]
    pub fn waits(&self) -> String {
        let next = Level(self.level.0 + 1);
        let mut objections: Vec<_> =
            self.processes.iter().filter_map(|p| p.objects(next)).collect();
        let more = objections.len().saturating_sub(NAMED);
        if more > 0 {
            objections.truncate(NAMED);
            objections.push(format!("and {more} more"));
        }
        objections.join("; ")
    }

    /// The highest level that every process knows, if it is above the one in force.
    #[must_use]
    pub fn next(&self) -> Option<Level> {
        let needed = || self.processes.iter().filter(|p| p.needed);
        if needed().any(|p| p.holds) {
            return None;
        }
        // A process that has not reported counts as knowing the level in force only.
        let known = needed().map(|p| p.known.unwrap_or(self.level)).min()?;
        (known > self.level).then_some(known)
    }

    /// The same without the offline tablets, which an operator leaves behind.
    #[must_use]
    pub fn without_offline(mut self) -> Self {
        for process in &mut self.processes {
            process.needed &= !process.offline;
        }
        self
    }
}

/// The tablets, from the state and their heartbeats.
fn tablets(volatile: &VolatileState, state: &State) -> Vec<Process> {
    let replicas = state.partitions.values().flat_map(|p| &p.replicas);
    let used: BTreeSet<TabletId> = replicas.map(|r| r.tablet).collect();
    let process = |(id, tablet): (&TabletId, &stela_meta_state::state::Tablet)| Process {
        role: "tablet",
        endpoint: tablet.endpoint.clone(),
        known: volatile
            .level_of(*id, tablet.incarnation)
            .or_else(|| (!tablet.level.is_first()).then_some(tablet.level)),
        holds: false,
        needed: tablet.healthy || used.contains(id),
        offline: !tablet.healthy,
    };
    let mut tablets: Vec<Process> = state.tablets.iter().map(process).collect();
    tablets.sort_by(|a, b| a.endpoint.cmp(&b.endpoint));
    tablets
}

impl Control {
    /// The levels that every process knows, as far as the active controller has heard.
    #[must_use]
    pub fn census(&self) -> Census {
        let nameservers = self.group.levels().into_iter().map(|(endpoint, said)| Process {
            role: "nameserver",
            endpoint,
            known: said.map(|s| s.known),
            holds: said.is_some_and(|s| s.holds),
            needed: true,
            offline: false,
        });
        let mut processes: Vec<_> = nameservers.collect();
        self.look(|volatile, state| {
            processes.extend(tablets(volatile, state));
            Census { level: state.level, processes }
        })
    }

    /// An operator raises the level now, even if tablets are offline.
    ///
    /// # Errors
    /// The reason that prevents it, or the group does not answer.
    pub async fn raise_level(&self) -> Result<Committed, Refusal> {
        let census = self.census().without_offline();
        match census.next() {
            Some(level) => self.set_level(level).await,
            None if census.level >= Level::KNOWN => {
                let text = format!("level {} is in force, the highest that there is", census.level);
                Err(Refusal::new(Code::InvalidParameter, text))
            }
            None => {
                let text = format!("level {} stays in force: {}", census.level, census.waits());
                Err(Refusal::new(Code::LevelTooLow, text))
            }
        }
    }

    /// The command that gives the cluster its ID, if it has none and this level has IDs.
    fn missing_cluster_id(&self, level: Level) -> Option<Command> {
        let is_missing = self.group.store().read(|state| state.cluster_id().is_empty());
        (is_missing && level >= Level(4)).then(|| Command::SetConfig {
            key: CLUSTER_ID.to_owned(),
            value: format!("{:032x}", rand::random::<u128>()),
            by: String::new(),
        })
    }

    async fn set_level(&self, level: Level) -> Result<Committed, Refusal> {
        let held = || Refusal::new(Code::LevelTooLow, "the format level is held back".to_owned());
        let _no_hold = self.group.no_hold().await.ok_or_else(held)?;
        let mut commands = vec![Command::SetLevel { level }];
        commands.extend(self.missing_cluster_id(level));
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

/// Raises the level whenever possible, as long as this nameserver is the active controller.
pub(super) async fn keep(control: &Arc<Control>) {
    let mut ready: Option<(Level, Instant)> = None;
    loop {
        let is_new = control.group.store().read(|state| state.tables.is_empty());
        tokio::time::sleep(if is_new { PULSE } else { LOOK }).await;
        if control.group.store().read(|state| state.level) >= Level::KNOWN {
            control.group.set_level_waits(String::new());
            continue;
        }
        let census = control.census();
        control.group.set_level_waits(census.waits());
        ready = census.next().map(|level| match ready {
            Some((before, since)) if before == level => (level, since),
            _ => (level, Instant::now()),
        });
        if let Some((level, since)) = ready
            && (is_new || since.elapsed() >= SETTLED)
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

    fn census(processes: Vec<Process>) -> Census {
        Census { level: Level(1), processes }
    }

    #[test]
    fn it_is_raised_to_what_all_know() {
        let all = |of: [u32; 3]| census(of.map(|n| process("nameserver", Some(n))).to_vec());
        assert_eq!(all([2, 2, 2]).next(), Some(Level(2)));
        assert_eq!(all([3, 4, 3]).next(), Some(Level(3)));
        assert_eq!(all([1, 1, 1]).next(), None);
        let old = all([2, 1, 2]);
        assert_eq!(old.next(), None);
        assert!(old.waits().contains("nameserver:1 runs a version that knows up to level 1"));
        let many = census((0..200).map(|_| process("tablet", Some(1))).collect());
        assert!(many.waits().ends_with("; and 195 more") && many.waits().len() < 500);
    }

    #[test]
    fn it_waits_for_one_that_does_not_answer_and_for_one_that_holds_it() {
        let silent = census(vec![process("nameserver", Some(2)), process("nameserver", None)]);
        assert_eq!(silent.next(), None);
        assert!(silent.waits().contains("does not answer"), "{}", silent.waits());
        let holds = Process { holds: true, ..process("nameserver", Some(2)) };
        let held = census(vec![process("nameserver", Some(2)), holds]);
        assert_eq!(held.next(), None);
        assert!(held.waits().contains("holds it back"), "{}", held.waits());
    }

    #[test]
    fn a_tablet_that_is_offline_counts_while_it_has_replicas_unless_it_is_left_behind() {
        let gone = Process { offline: true, ..process("tablet", None) };
        let here = process("nameserver", Some(2));
        let both = census(vec![here.clone(), gone.clone()]);
        assert_eq!(both.next(), None);
        assert_eq!(both.without_offline().next(), Some(Level(2)));
        let unused = Process { needed: false, ..gone };
        assert_eq!(census(vec![here, unused]).next(), Some(Level(2)));
    }
}
