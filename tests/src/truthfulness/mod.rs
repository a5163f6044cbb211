//! Checks in every drill that the clusters report their health truthfully.
//!
//! A drill fails if a nameserver reports a healthy cluster while writes fail for 10 s ([`outages`]), or if one still
//! reports a bad state at the end ([`probe`]). Every [`Cluster`](crate::cluster::Cluster) registers an [`Audit`],
//! writers pass their requests through [`observe`], and [`enforce`] adds the result to the verdict. The registry is
//! global, because a process runs one drill.
//!
//! **Invariants**
//! * No request is sent while writes succeed, until the drill is done with the cluster.
//! * Every exemption has a reason, which the drill's output shows.

mod outages;
mod probe;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Result;
use futures::future::join_all;
use parking_lot::Mutex;
use stela_client::TableHandle;

use self::outages::{MAX_UNREPORTED_OUTAGE, Outages, Target};
pub use self::probe::Probe;
use self::probe::{Report, recovery_problem};
use crate::check::Outcome;

/// The time that the nameservers get to notice a recovery.
pub const RECOVERY_REPORT_TIMEOUT: Duration = Duration::from_secs(30);
const OUTAGE_POLL_INTERVAL: Duration = Duration::from_secs(1);
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The audits of all clusters that this process has created, oldest first.
static AUDITS: Mutex<Vec<Arc<Audit>>> = Mutex::new(Vec::new());
/// The reason why no cluster of this drill has to recover.
static DRILL_EXEMPTION: OnceLock<&str> = OnceLock::new();

/// The observations and violations of one cluster.
pub struct Audit {
    /// The IP address that names the cluster in messages.
    host: String,
    state: Mutex<AuditState>,
}

#[derive(Default)]
struct AuditState {
    /// Every nameserver that has been started, by server index.
    nameservers: BTreeMap<usize, Probe>,
    /// The endpoints of the tablets that have been started.
    tablets: BTreeSet<String>,
    outages: Outages,
    /// The reason why writes may fail although the cluster is healthy.
    write_exemption: Option<&'static str>,
    has_unreported_outage: bool,
    /// Whether the recovery has been checked or waived.
    is_concluded: bool,
    has_violation: bool,
}

impl Audit {
    /// Creates the audit of the cluster at `host`, and includes it in the drill's verdict.
    pub fn register(host: String) -> Arc<Self> {
        let audit = Arc::new(Self { host, state: Mutex::default() });
        AUDITS.lock().push(audit.clone());
        audit
    }

    /// Records how to query the nameserver with this server index, which has just been started.
    pub fn set_nameserver(&self, index: usize, probe: Probe) {
        self.state.lock().nameservers.insert(index, probe);
    }

    /// Attributes the writes that are routed to this tablet to the cluster.
    pub fn add_tablet(&self, endpoint: &str) {
        self.state.lock().tablets.insert(endpoint.to_owned());
    }

    /// Declares that writes may fail or hang although the cluster is healthy.
    pub fn allow_failing_writes(&self, reason: &'static str) {
        self.state.lock().write_exemption = Some(reason);
    }

    /// Declares that the drill leaves the cluster broken.
    pub fn allow_broken_end(&self, reason: &str) {
        if self.conclude() {
            println!("exempt: the cluster at {} need not recover, because {reason}", self.host);
        }
    }

    /// Returns whether the cluster has failed a check.
    pub fn has_violation(&self) -> bool {
        self.state.lock().has_violation
    }

    /// Blocks until none of the nameservers with the indexes `running` reports a bad state, and records a violation
    /// after `timeout`. Only the first call has an effect.
    pub fn check_recovery(&self, running: &[usize], timeout: Duration) {
        if let Some(reason) = DRILL_EXEMPTION.get() {
            self.allow_broken_end(reason);
        }
        if !self.conclude() {
            return;
        }

        // A destructor cannot await, and the drill's thread cannot enter a second runtime.
        let started = Instant::now();
        let probes = self.probes(|index| running.contains(&index));
        let checker = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.map_err(|error| error.to_string())?.block_on(await_recovery(&probes, timeout))
        });

        match checker.join().unwrap_or_else(|_| Err("the check panicked".into())) {
            Ok(reports) => println!(
                "kept: the final state is not bad: {reports:?} ({:.1?})",
                started.elapsed()
            ),
            Err(problem) => {
                println!(
                    "BROKEN: the cluster at {} must recover, unless the drill calls allow_broken_end: {problem}",
                    self.host
                );
                self.state.lock().has_violation = true;
            }
        }
    }

    /// Marks the recovery as checked, and returns whether it was unchecked before.
    fn conclude(&self) -> bool {
        !std::mem::replace(&mut self.state.lock().is_concluded, true)
    }

    fn probes(&self, is_selected: impl Fn(usize) -> bool) -> Vec<Probe> {
        let state = self.state.lock();
        let selected = state.nameservers.iter().filter(|(index, _)| is_selected(**index));
        selected.map(|(_, probe)| probe.clone()).collect()
    }

    /// Compares the nameservers' reports with the current outages, if there are any.
    async fn check_outages(&self, now: impl Fn() -> Instant) {
        if !self.state.lock().outages.needs_poll(now()) {
            return;
        }
        let reports = fetch_reports(&self.probes(|_| true)).await;
        let healthy = reports.into_iter().filter(|(_, report)| *report == Report::Healthy);
        let healthy: Vec<String> = healthy.map(|(address, _)| address).collect();

        let mut state = self.state.lock();
        let Some((target, nameserver)) = state.outages.record_poll(&healthy, now()) else { return };
        if std::mem::replace(&mut state.has_unreported_outage, true) {
            return;
        }

        let observation = format!(
            "{nameserver} reported a healthy cluster while {target} acknowledged no write for {MAX_UNREPORTED_OUTAGE:?}"
        );
        match state.write_exemption {
            Some(reason) => println!("exempt: {observation}, because {reason}"),
            None => {
                println!("BROKEN: {observation}");
                state.has_violation = true;
            }
        }
    }
}

async fn fetch_reports(probes: &[Probe]) -> Vec<(String, Report)> {
    join_all(probes.iter().map(async |probe| (probe.address.clone(), probe.fetch().await))).await
}

async fn await_recovery(probes: &[Probe], timeout: Duration) -> Result<Vec<Report>, String> {
    let started = Instant::now();
    loop {
        let reports = fetch_reports(probes).await;
        match recovery_problem(&reports) {
            None => return Ok(reports.into_iter().map(|(_, report)| report).collect()),
            Some(problem) if probes.is_empty() || started.elapsed() >= timeout => {
                return Err(problem);
            }
            Some(_) => tokio::time::sleep(RECOVERY_POLL_INTERVAL).await,
        }
    }
}

/// A write in flight. It counts as failed if it is dropped without an acknowledgement.
struct PendingWrite {
    audit: Arc<Audit>,
    target: Target,
    is_acknowledged: bool,
}

impl PendingWrite {
    /// Records a write in the audit of the cluster to which `tablet` belongs.
    fn begin(tablet: &str, target: Target) -> Option<Self> {
        let has_tablet = |audit: &&Arc<Audit>| audit.state.lock().tablets.contains(tablet);
        let audit = AUDITS.lock().iter().rfind(has_tablet)?.clone();
        audit.state.lock().outages.begin_write(target, Instant::now());
        Some(Self { audit, target, is_acknowledged: false })
    }
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        self.audit.state.lock().outages.end_write(
            self.target,
            self.is_acknowledged,
            Instant::now(),
        );
    }
}

/// Awaits a write to `table`, and records its outcome. A writer that continues after errors must name the partition
/// `pid`, because acknowledgements from other partitions would otherwise hide its failures.
pub async fn observe<T, E>(
    table: &TableHandle,
    pid: Option<u32>,
    write: impl IntoFuture<Output = Result<T, E>>,
) -> Result<T, E> {
    // The route identifies the cluster, also for a client of both a primary and its standby.
    let routed_pid = pid.unwrap_or(0);
    let tablet = table.leader(routed_pid).or_else(|| table.replicas(routed_pid).pop());
    let mut pending =
        tablet.and_then(|tablet| PendingWrite::begin(&tablet, Target { tid: table.tid(), pid }));

    let outcome = write.await;
    if let Some(pending) = &mut pending {
        pending.is_acknowledged = outcome.is_ok();
    }
    outcome
}

/// Declares that no cluster of this drill has to recover. Prefer [`Audit::allow_broken_end`].
pub fn allow_broken_ends(reason: &'static str) {
    DRILL_EXEMPTION.get_or_init(|| reason);
}

/// Runs a drill, and fails it if one of its clusters has misreported its health.
///
/// # Errors
/// Returns the error of the drill.
pub async fn enforce(drill: impl Future<Output = Result<Outcome>>) -> Result<Outcome> {
    let outcome = tokio::select! {
        outcome = drill => outcome?,
        never = poll_outages() => match never {},
    };

    if AUDITS.lock().iter().any(|audit| audit.has_violation()) {
        println!("BROKEN: every cluster reports its health truthfully; see above");
        return Ok(Outcome::Fail);
    }
    Ok(outcome)
}

/// Polls on the writers' thread, so that a drill that blocks its own writers collects no evidence meanwhile.
async fn poll_outages() -> Infallible {
    loop {
        tokio::time::sleep(OUTAGE_POLL_INTERVAL).await;
        let audits = AUDITS.lock().clone();
        join_all(audits.iter().map(|audit| audit.check_outages(Instant::now))).await;
    }
}
