//! Decides when an isolated leader, which does not reach enough replicas to accept writes, is replaced (R49).
//!
//! Nothing shows in advance whether the other replicas reach each other, so each gets a turn. The timeout doubles with
//! every turn, because each election briefly interrupts reads.
//!
//! This module is pure: the time is an input.

use std::collections::BTreeMap;
use std::time::Duration;

use stela_common::clock::Millis;
use stela_meta_state::observed::Observed;
use stela_meta_state::plan;
use stela_meta_state::state::State;
use stela_types::backoff::Backoff;
use stela_types::ids::{Epoch, PartitionKey};

/// The time that the first leader gets. A replica that it reaches rejoins in about a second.
const INITIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// The limit up to which the timeout doubles.
const MAX_TIMEOUT: Duration = Duration::from_secs(12);

/// Tracks the partitions that have had an isolated leader since they last met their minimums.
#[derive(Debug, Default)]
pub(in crate::control) struct IsolationTimeouts(BTreeMap<PartitionKey, Isolation>);

#[derive(Clone, Copy, Debug)]
struct Isolation {
    /// The last epoch whose leader was isolated.
    epoch: Epoch,
    /// The time since which that leader has been isolated without interruption.
    since: Option<Millis>,
    /// The number of earlier leaders that were isolated.
    predecessors: u32,
}

impl IsolationTimeouts {
    /// Marks the leaders that must be replaced. Returns the next deadline, if any.
    pub(in crate::control) fn watch(
        &mut self,
        state: &State,
        observed: &mut Observed,
        now: Millis,
    ) -> Option<Millis> {
        let isolated = plan::isolated_partitions(state, observed);

        // The count of turns lasts until the partition meets its minimums again, but an interruption restarts the
        // timeout.
        self.0.retain(|key, isolation| {
            let is_isolated = isolated.binary_search(key).is_ok();
            if !is_isolated {
                isolation.since = None;
            }

            state.partitions.get(key).is_some_and(|partition| {
                let trusted = partition.in_sync.iter().filter(|member| !member.untrusted);
                !state.meets_minimums(*key, trusted.map(|member| member.tablet))
            })
        });

        observed.isolated.clear();
        let mut deadlines = Vec::new();
        for key in isolated {
            let partition = &state.partitions[&key];
            let epoch = partition.epoch;
            let isolation =
                self.0.entry(key).or_insert(Isolation { epoch, since: None, predecessors: 0 });
            if isolation.epoch != epoch {
                *isolation =
                    Isolation { epoch, since: None, predecessors: isolation.predecessors + 1 };
            }

            // An operator's leader change would time out during a longer wait.
            let doublings = if partition.switch.is_some() { 0 } else { isolation.predecessors };
            let timeout = Backoff::new(INITIAL_TIMEOUT, MAX_TIMEOUT).delay_after(doublings);
            let deadline = isolation.since.get_or_insert(now).plus(timeout);
            if now >= deadline {
                observed.isolated.insert((key, epoch));
            } else {
                deadlines.push(deadline);
            }
        }
        deadlines.into_iter().min()
    }
}
