//! Runs one seed: builds a random cluster, disturbs it, waits until it converges and judges the outcome.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use stela_meta_state::job::JobKind;
use stela_meta_state::op::OpStatus;

use super::cluster::{Cluster, STEP};
use super::coverage::Coverage;
use super::events::Event;
use super::oracle;
use super::tablet::Tablet;
use super::topology::{Topology, one_of};
use super::violation::{Invariant, Verdict, Violation};
use crate::random::Random;

/// A cluster has converged when nothing has moved for this long. The longest delay of the controller is shorter: it
/// detects a lost tablet in 15 s, replaces it after 60 s, and balances after another 60 s.
const QUIET_PERIOD: Duration = Duration::from_secs(180);

/// The controller treats a tablet that has barely recovered from a shortage as low on space for up to this long.
const RECOVERY_PERIOD: Duration = Duration::from_secs(600);

/// A converged cluster must stay still for this long.
const STILL_PERIOD: Duration = Duration::from_secs(600);

/// The time that convergence may take for each replica. Moving the largest replica takes 25 s, and two replicas move
/// concurrently, so every replica can move more than twice.
const CONVERGENCE_TIME_PER_REPLICA: Duration = Duration::from_secs(30);

/// The time that convergence may take regardless of the size, which covers outages and the hold after a `cancelop`.
const MIN_CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(1_200);

const MAX_EVENTS: u64 = 4;
const MAX_STEPS_BETWEEN_EVENTS: u64 = 24;

/// The result of one seed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SeedResult {
    /// The first violation, which ended the execution.
    pub violation: Option<Violation>,
    pub(super) coverage: Coverage,
}

/// Runs one seed. If `traced` is set, every event and command is printed, and the cluster before and after.
pub fn run(seed: u64, traced: bool) -> SeedResult {
    let mut cluster = Cluster { is_traced: traced, ..Cluster::empty() };
    let verdict = catch_unwind(AssertUnwindSafe(|| simulate(&mut cluster, seed)));
    let verdict = verdict.unwrap_or_else(|panic| {
        let message = panic.downcast_ref::<String>().map(String::as_str);
        let message = message.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or_default();
        Err(cluster.violation(Invariant::StaysConsistent, format!("panicked: {message}")))
    });
    SeedResult { violation: verdict.err(), coverage: cluster.coverage }
}

fn simulate(cluster: &mut Cluster, seed: u64) -> Verdict {
    let random = &mut Random::new(seed);
    let topology = Topology::random(random);
    topology.build(cluster, random)?;
    cluster.trace(format_args!("the cluster starts {cluster}"));

    // The first event rotates with the seed, so that even a small batch has each of them.
    let mut event = Event::ALL[(seed % Event::ALL.len() as u64) as usize];
    for _ in 0..random.between(1, MAX_EVENTS) {
        cluster.run_for(STEP * random.between(1, MAX_STEPS_BETWEEN_EVENTS) as u32)?;
        event.inject(cluster, &topology, random)?;
        event = one_of(random, Event::ALL);
    }

    cluster.converge()?;
    retry_failed_scalein(cluster)?;
    cluster.check_outcome_and_stillness()?;
    cluster.trace(format_args!("the cluster ends {cluster}"));
    Ok(())
}

/// Repeats a failed `scalein`, as its error message advises. Nothing disturbs the second attempt, so it may leave only
/// replicas that fit nowhere.
fn retry_failed_scalein(cluster: &mut Cluster) -> Verdict {
    let last = cluster.state.jobs.values().next_back();
    let failed = last.filter(|job| job.kind == JobKind::ScaleIn && job.status == OpStatus::Failed);
    let Some(tablets) = failed.map(|job| job.tablets.clone()) else { return Ok(()) };
    if cluster.run_job(JobKind::ScaleIn, &tablets)?.is_some() {
        oracle::check_drained(cluster, &tablets)?;
    }
    cluster.converge()
}

impl Cluster {
    /// Returns the time within which the cluster must converge.
    pub(super) fn convergence_timeout(&self) -> Duration {
        let replicas =
            self.state.tables.values().map(|table| table.partition_num * table.replica_num);
        MIN_CONVERGENCE_TIMEOUT + CONVERGENCE_TIME_PER_REPLICA * replicas.sum::<u32>()
    }

    /// Runs until nothing moves any more. A tablet that is recovering from a shortage may still receive leaders.
    pub(super) fn converge(&mut self) -> Verdict {
        self.run_until_quiet(Duration::ZERO)?;

        let is_recovering = |tablet: &Tablet| {
            let was_low = tablet
                .low_on_space_at
                .is_some_and(|time| self.now.since(time) <= RECOVERY_PERIOD + QUIET_PERIOD);
            was_low && tablet.is_nearly_low_on_space() && !tablet.is_low_on_space()
        };
        if self.tablets.values().any(is_recovering) {
            self.run_until_quiet(RECOVERY_PERIOD)?;
        }
        Ok(())
    }

    /// Runs for `delay`, and then until nothing has moved for the quiet period.
    fn run_until_quiet(&mut self, delay: Duration) -> Verdict {
        self.stay_active_for(delay);
        let timeout = self.convergence_timeout();
        if self
            .run_until(timeout, |cluster| cluster.now.since(cluster.active_until) >= QUIET_PERIOD)?
        {
            self.trace(format_args!("the cluster has converged"));
            return Ok(());
        }

        let description = format!("the cluster is still moving after {timeout:?}");
        Err(self.violation(Invariant::Converges, description))
    }

    /// Judges the placement of a converged cluster, and checks that it does not change any more.
    pub(super) fn check_outcome_and_stillness(&mut self) -> Verdict {
        for check in oracle::check_outcome(self)? {
            self.coverage.count(check);
        }

        let still_since = self.active_until;
        if self.run_until(STILL_PERIOD, |cluster| cluster.active_until != still_since)? {
            let description = format!("a move started after {:?}", self.now.since(still_since));
            return Err(self.violation(Invariant::StaysStill, description));
        }
        Ok(())
    }
}
