//! Measures the small workload during one operation, and judges the result.

use std::fmt;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, TABLES};
use crate::drills::stall_probe::ProbeDelay;
use crate::workload::DB;

const MAX_P99_LATENCY: Duration = Duration::from_millis(50);
/// The longest allowed time without an acknowledged put.
const MAX_WRITE_PAUSE: Duration = Duration::from_millis(250);
/// A phase lasts for this many more puts after its operation returns, because tablets keep working on an operation
/// after they have responded.
pub(super) const TRAILING_PUTS: usize = 2_000;
/// If the workload's p99 latency exceeds this without any operation, the machine is too slow to judge one.
const MAX_IDLE_P99_LATENCY: Duration = Duration::from_millis(25);
const MAX_ATTEMPTS: usize = 3;

/// The measurements of the workload during one operation.
pub(super) struct Phase {
    description: String,
    outcome: Result<()>,
    duration: Duration,
    puts: Gaps,
    /// The part of the p99 latency that the same operation also causes from a second cluster.
    contention: Duration,
    /// The longest time without an acknowledged put.
    pause: Duration,
    /// The total increase in the epochs of the small tables.
    elections: u64,
    machine: ProbeDelay,
    /// The p99 latency without any operation. It is measured only next to a phase that has missed a limit.
    idle_p99: Duration,
}

/// Runs operations and measures their effect on the workload.
pub(super) struct Observer<'a> {
    pub(super) stage: &'a Stage,
    pub(super) enforce_time_limits: bool,
}

impl Observer<'_> {
    /// Returns the phases of `attempt`, which is repeated if a slow period of the machine has disturbed it. The last
    /// attempt counts even if it was disturbed.
    pub(super) async fn repeat_if_disturbed(
        &self,
        attempt: impl AsyncFn() -> Result<Vec<Phase>>,
    ) -> Result<Vec<Phase>> {
        for _ in 1..MAX_ATTEMPTS {
            let phases = Box::pin(attempt()).await?;
            if !self.enforce_time_limits || !is_disturbed(&phases) {
                return Ok(phases);
            }
            println!(
                "  the machine is slow even without an operation, so these phases are repeated"
            );
        }
        Box::pin(attempt()).await
    }

    /// Measures the workload during `work`. If it misses a limit, it is then measured without an operation too.
    pub(super) async fn measure(
        &self,
        what: &str,
        work: impl Future<Output = Result<()>>,
    ) -> Result<Phase> {
        let mut phase = self.run_phase(what, work).await?;
        if self.enforce_time_limits && phase.has_violation() {
            phase.idle_p99 = self.measure_idle().await?.p99();
        }
        Ok(phase)
    }

    /// Measures the workload without an operation.
    pub(super) async fn measure_idle(&self) -> Result<Phase> {
        let idle = self.run_phase("nothing else happens", async { Ok(()) }).await?;
        Ok(Phase { idle_p99: idle.p99(), ..idle })
    }

    /// Runs `work`, and prints and returns the metrics of the workload during that time.
    async fn run_phase(&self, what: &str, work: impl Future<Output = Result<()>>) -> Result<Phase> {
        let stage = self.stage;
        stage.history.note(what);
        let before = epoch_sum(stage).await?;
        let from = Instant::now();
        let done = work.await;
        stage.load.await_acked(TRAILING_PUTS).await?;
        let length = from.elapsed();

        let probe = stage.stall_probe.as_ref();
        let machine = probe.map(|probe| probe.longest_since(from)).unwrap_or_default();
        let elections = epoch_sum(stage).await? - before;
        let (puts, pause) = put_latencies(stage, from, from + length);
        let phase = Phase {
            description: what.to_owned(),
            outcome: done,
            duration: length,
            puts,
            contention: Duration::ZERO,
            pause,
            elections,
            machine,
            idle_p99: Duration::ZERO,
        };
        println!("{phase}");
        Ok(phase)
    }

    pub(super) async fn fill(
        &self,
        table: &str,
        filling: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let started = Instant::now();
        filling.await?;
        println!("  table '{table}' was filled in {:.1?}", started.elapsed());
        self.stage.load.await_acked(TRAILING_PUTS).await
    }
}

/// Returns whether the phases have missed a time limit, and a slow machine can explain all their violations.
fn is_disturbed(phases: &[Phase]) -> bool {
    let is_explained =
        |phase: &Phase| phase.outcome.is_ok() && phase.idle_p99 > MAX_IDLE_P99_LATENCY;
    let mut failed = phases.iter().filter(|phase| phase.has_violation()).peekable();
    failed.peek().is_some() && failed.all(is_explained)
}

impl Phase {
    /// Subtracts the rise in the p99 latency from `idle` to `control`.
    ///
    /// # Errors
    /// Fails if the operation of the control has failed.
    pub(super) fn less_contention(self, idle: &Self, control: Self) -> Result<Self> {
        let contention = control.p99().saturating_sub(idle.p99());
        control.outcome?;

        // A disturbed idle phase makes the contention appear too small.
        let idle_p99 = self.idle_p99.max(idle.p99());
        Ok(Self { contention, idle_p99, ..self })
    }

    fn has_violation(&self) -> bool {
        self.promises().iter().any(|promise| promise.is_violated(true))
    }

    fn p99(&self) -> Duration {
        self.puts.quantile(990)
    }

    pub(super) fn promises(&self) -> [Promise; 3] {
        let Self { description: what, outcome: done, machine, .. } = self;
        let outcome = done.as_ref().map_or_else(|e| format!("{e:#}"), |()| "done".into());
        let about = |limited: &str| format!("{limited} while {what} ({machine})");
        let latency = match self.contention {
            Duration::ZERO => about("p99 of the puts"),
            contention => about(&format!("p99 of the puts, less {contention:.1?} of contention,")),
        };
        let own_p99 = self.p99().saturating_sub(self.contention);
        [
            Promise::new(format!("{what}: {outcome}"), done.is_ok()),
            Promise::strictly_within(&latency, own_p99, MAX_P99_LATENCY),
            Promise::strictly_within(&about("longest pause"), self.pause, MAX_WRITE_PAUSE),
        ]
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { description: what, duration: length, puts, pause, elections, machine, .. } =
            self;
        let (p50, p99, worst) = (puts.median(), self.p99(), puts.worst());
        write!(
            f,
            "{what}: {length:.1?}, {} puts, p50 {p50:.1?}, p99 {p99:.1?}, worst {worst:.1?}, longest pause {pause:.1?}, \
             {elections} elections; {machine}",
            puts.len()
        )
    }
}

/// Returns the latencies of the puts acknowledged between `from` and `to`, and the longest time without an
/// acknowledgement, apart from stalls of an idle disk.
fn put_latencies(stage: &Stage, from: Instant, to: Instant) -> (Gaps, Duration) {
    let counted = |period: Range<Instant>| {
        let stalled = stage.stall_probe.as_ref().map(|probe| probe.idle_disk_stall(&period));
        (period.end - period.start).saturating_sub(stalled.unwrap_or_default())
    };

    let tally = stage.load.tally.lock();
    let first = tally.latencies.partition_point(|(at, _)| *at < from).saturating_sub(1);
    let (mut puts, mut pause) = (Gaps::default(), Duration::ZERO);
    for pair in tally.latencies[first..].windows(2).take_while(|pair| pair[0].0 < to) {
        let (acknowledged, latency) = pair[1];
        let sent = acknowledged.checked_sub(latency).unwrap_or(acknowledged);
        puts.add(counted(sent..acknowledged), "");
        pause = pause.max(counted(pair[0].0..acknowledged));
    }
    (puts, pause)
}

/// Returns the sum of the epochs of all partitions of the small tables.
pub(super) async fn epoch_sum(stage: &Stage) -> Result<u64> {
    let mut sum = 0;
    for table in TABLES {
        let shown = stage.client.admin().show_table(DB, table, false).await?;
        sum += shown.tables.iter().flat_map(|t| &t.partitions).map(|p| p.epoch).sum::<u64>();
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    fn phase(latency_ms: u64, idle_p99_ms: u64) -> Phase {
        let mut puts = Gaps::default();
        puts.add(Duration::from_millis(latency_ms), "");
        Phase {
            description: String::new(),
            outcome: Ok(()),
            duration: Duration::ZERO,
            puts,
            contention: Duration::ZERO,
            pause: Duration::ZERO,
            elections: 0,
            machine: ProbeDelay::default(),
            idle_p99: Duration::from_millis(idle_p99_ms),
        }
    }

    #[test]
    fn only_time_limits_that_were_missed_on_a_slow_machine_cause_a_repetition() {
        assert!(is_disturbed(&[phase(10, 0), phase(60, 26)]));

        assert!(!is_disturbed(&[phase(10, 30)]), "no limit was missed");
        assert!(!is_disturbed(&[phase(60, 25)]), "the machine was fast enough");
        assert!(!is_disturbed(&[phase(60, 30), phase(60, 0)]), "one miss is unexplained");
        let failed = Phase { outcome: Err(anyhow!("refused")), ..phase(60, 30) };
        assert!(!is_disturbed(&[failed]), "the operation failed");
    }
}
