//! Runs the doctor on demand, and shares its latest diagnosis between the console and the health metric.
//!
//! An *examination* is one execution of the checks of `stela doctor`. Its result is a *diagnosis*, whose *verdict*
//! summarizes the cluster's health. The *size allowance* is extra time that grows with the partitions and tablets.
//!
//! **Invariants**
//! * One examination runs at a time, and none unless a console asks or a monitoring system has scraped recently.
//! * Only the first scrape after a pause waits for an examination, and only briefly.
//! * An outdated diagnosis is never reported as good.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use stela_doctor::diagnosis::{Diagnosis, Doctor, Examination, HealthState, Verdict};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};

/// How long consoles reuse the diagnosis of a small cluster.
const CONSOLE_TTL: Duration = Duration::from_secs(2);
/// The pause between the examinations of a small cluster whose metrics are being scraped.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// The pause grows by this multiple of the cluster's size allowance, which bounds the share of the CPU that is used.
const REFRESH_ALLOWANCE_FACTOR: u32 = 10;
/// How long examinations continue after a scrape, so that the next scrape finds a current diagnosis.
const SCRAPE_LEASE: Duration = Duration::from_secs(150);
/// How long the first scrape waits. The doctor of an earlier release takes a delay of 1 s for clock skew.
const FIRST_SCRAPE_TIMEOUT: Duration = Duration::from_millis(900);
/// How long a diagnosis stays valid after the next examination was due.
const GRACE_PERIOD: Duration = Duration::from_secs(4);
/// The grace period of a bad diagnosis. A broken cluster is slow to examine, and its alert must not flap.
const BAD_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// A diagnosis with its age.
struct Examined {
    diagnosis: Arc<Diagnosis>,
    finished_at: Instant,
    size_allowance: Duration,
}

impl Examined {
    fn refresh_interval(&self) -> Duration {
        REFRESH_INTERVAL + self.size_allowance * REFRESH_ALLOWANCE_FACTOR
    }

    /// Returns whether the diagnosis is so recent that a request needs no new examination.
    fn is_reusable(&self) -> bool {
        self.finished_at.elapsed() < CONSOLE_TTL + self.size_allowance
    }

    /// Returns whether the diagnosis may still be reported, because its successor is not overdue yet.
    fn is_valid(&self) -> bool {
        let is_bad = self.diagnosis.verdict.level == HealthState::Bad;
        let grace_period = if is_bad { BAD_GRACE_PERIOD } else { GRACE_PERIOD };
        self.finished_at.elapsed() < self.refresh_interval() + self.size_allowance + grace_period
    }
}

/// A handle to the task that runs the doctor. The task ends when the last handle is dropped.
#[derive(Clone)]
pub(crate) struct HealthMonitor {
    requests: mpsc::Sender<()>,
    latest: watch::Receiver<Option<Examined>>,
    /// The time until which examinations repeat without a request.
    lease_end: Arc<Mutex<Instant>>,
}

impl HealthMonitor {
    /// Starts the task.
    pub(super) fn start(
        doctor: impl Doctor + 'static,
        prepare: impl Fn() -> Examination + Send + 'static,
    ) -> Self {
        let (requests, pending) = mpsc::channel(1);
        let (results, latest) = watch::channel(None);
        let lease_end = Arc::new(Mutex::new(Instant::now()));
        tokio::spawn(examine_on_demand(doctor, prepare, pending, results, lease_end.clone()));
        Self { requests, latest, lease_end }
    }

    /// Keeps the diagnosis current for this scrape and the next.
    pub(crate) async fn note_scrape(&self) {
        let now = Instant::now();
        let previous_end = std::mem::replace(&mut *self.lease_end.lock(), now + SCRAPE_LEASE);
        if previous_end <= now {
            self.refresh(FIRST_SCRAPE_TIMEOUT).await;
        }
    }

    /// Requests a new diagnosis unless the latest is recent, and waits at most `max_wait` for it.
    pub(super) async fn refresh(&self, max_wait: Duration) {
        let mut latest = self.latest.clone();
        if latest.borrow_and_update().as_ref().is_some_and(Examined::is_reusable) {
            return;
        }

        // A full queue already holds a request.
        let _ = self.requests.try_send(());
        let _ = timeout(max_wait, latest.changed()).await;
    }

    /// Returns the latest diagnosis, unless it is outdated.
    pub(super) fn diagnosis(&self) -> Option<Arc<Diagnosis>> {
        let latest = self.latest.borrow();
        latest
            .as_ref()
            .filter(|examined| examined.is_valid())
            .map(|examined| examined.diagnosis.clone())
    }

    /// Returns the latest verdict. `doubt` is the caller's reason to think that the cluster has got worse since.
    pub(crate) fn verdict(&self, doubt: Option<&str>) -> Verdict {
        let Some(diagnosis) = self.diagnosis() else {
            return Verdict::unknown(doubt.unwrap_or("it is being examined"));
        };
        match doubt {
            Some(reason) if diagnosis.verdict.level != HealthState::Bad => Verdict::unknown(reason),
            _ => diagnosis.verdict.clone(),
        }
    }
}

/// Examines the cluster on each request, and periodically until `lease_end`. Returns once `requests` is closed.
async fn examine_on_demand(
    mut doctor: impl Doctor,
    prepare: impl Fn() -> Examination,
    mut requests: mpsc::Receiver<()>,
    results: watch::Sender<Option<Examined>>,
    lease_end: Arc<Mutex<Instant>>,
) {
    let mut interval = REFRESH_INTERVAL;
    loop {
        match timeout(interval, requests.recv()).await {
            Ok(None) => return,
            Err(_) if *lease_end.lock() <= Instant::now() => continue,
            _ => {}
        }

        let examination = prepare();
        let size_allowance = examination.size_allowance;
        let diagnosis = Arc::new(doctor.examine(examination).await);
        let examined = Examined { diagnosis, finished_at: Instant::now(), size_allowance };
        interval = examined.refresh_interval();

        // This diagnosis also answers the requests that arrived meanwhile.
        let _ = requests.try_recv();
        results.send_replace(Some(examined));
    }
}

#[cfg(test)]
mod tests {
    use futures::future::BoxFuture;
    use stela_client::Options;
    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    struct Script {
        level: HealthState,
        duration: Duration,
        examinations: u32,
    }

    struct ScriptedDoctor(Arc<Mutex<Script>>);

    impl Doctor for ScriptedDoctor {
        fn examine(&mut self, _: Examination) -> BoxFuture<'_, Diagnosis> {
            let mut script = self.0.lock();
            script.examinations += 1;
            let verdict = Verdict { level: script.level, unknown: false, ..Verdict::unknown("") };
            let duration = script.duration;
            Box::pin(async move {
                sleep(duration).await;
                Diagnosis { verdict, findings: Vec::new(), latencies: Default::default() }
            })
        }
    }

    fn start(level: HealthState, size_allowance: Duration) -> (HealthMonitor, Arc<Mutex<Script>>) {
        let script = Arc::new(Mutex::new(Script { level, duration: SECOND / 10, examinations: 0 }));
        let prepare = move || Examination {
            options: Options::new(vec!["n:1".to_owned()]),
            waiting: None,
            size_allowance,
        };
        (HealthMonitor::start(ScriptedDoctor(script.clone()), prepare), script)
    }

    #[tokio::test(start_paused = true)]
    async fn a_scrape_causes_a_bounded_number_of_examinations_and_fewer_in_a_large_cluster() {
        for (size_allowance, expected) in [(Duration::ZERO, 30), (5 * SECOND, 3)] {
            let (monitor, script) = start(HealthState::Good, size_allowance);
            sleep(SCRAPE_LEASE).await;
            assert_eq!(script.lock().examinations, 0);

            monitor.note_scrape().await;
            assert_eq!(monitor.verdict(None).level, HealthState::Good);
            sleep(120 * SECOND).await;
            assert_eq!(monitor.verdict(None).level, HealthState::Good);

            sleep(10 * SCRAPE_LEASE).await;
            assert_eq!(script.lock().examinations, expected);
            assert!(monitor.verdict(None).unknown);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn consoles_share_an_examination() {
        let (monitor, script) = start(HealthState::Good, Duration::ZERO);
        tokio::join!(monitor.refresh(SECOND), monitor.refresh(SECOND));
        monitor.refresh(SECOND).await;
        sleep(SCRAPE_LEASE).await;
        assert_eq!(script.lock().examinations, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn doubt_or_a_hanging_examination_ends_a_good_state_but_not_a_bad_one() {
        for (level, expected) in
            [(HealthState::Good, HealthState::Warning), (HealthState::Bad, HealthState::Bad)]
        {
            let (monitor, script) = start(level, Duration::ZERO);
            monitor.refresh(SECOND).await;
            assert_eq!(monitor.verdict(None).level, level);
            assert_eq!(monitor.verdict(Some("no leader")).level, expected);

            script.lock().duration = SCRAPE_LEASE;
            sleep(8 * SECOND).await;
            monitor.refresh(SECOND).await;
            assert_eq!(monitor.verdict(None).level, expected);
        }
    }
}
