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

/// The measurements of the workload during one operation.
pub(super) struct Phase {
    pub(super) description: String,
    pub(super) outcome: Result<()>,
    pub(super) duration: Duration,
    pub(super) puts: Gaps,
    /// The part of the p99 latency that the same operation also causes from a second cluster.
    pub(super) contention: Duration,
    /// The longest time without an acknowledged put.
    pub(super) pause: Duration,
    /// The total increase in the epochs of the small tables.
    pub(super) elections: u64,
    pub(super) machine: ProbeDelay,
}

/// Runs operations and records their effect on the workload.
pub(super) struct Observer<'a> {
    pub(super) stage: &'a Stage,
    pub(super) phases: Vec<Phase>,
}

impl Observer<'_> {
    /// Measures a phase, and records it for the verdict.
    pub(super) async fn phase(
        &mut self,
        what: &str,
        work: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let phase = self.measure(what, work).await?;
        self.phases.push(phase);
        Ok(())
    }

    /// Runs `work`, and prints and returns the metrics of the workload during that time.
    pub(super) async fn measure(
        &self,
        what: &str,
        work: impl Future<Output = Result<()>>,
    ) -> Result<Phase> {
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

impl Phase {
    pub(super) fn p99(&self) -> Duration {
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
