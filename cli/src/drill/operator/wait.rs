//! The pauses between the polls of a wait, in which a timeout or an interruption takes effect.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use super::{CouldNotRun, Operator};
use crate::print::escaped;

/// The bounds of the interval between polls. It grows with the wait, so that a short recovery is measured precisely,
/// and a long one does not burden the nameservers.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The time after which a wait shows what is missing.
const MIN_VISIBLE_WAIT: Duration = Duration::from_millis(300);

/// A wait that fails after a period without progress.
pub(crate) struct Wait {
    /// The statement that is true if the wait fails.
    failure: String,
    started: Instant,
    progressed_at: Instant,
    /// The time after which it fails even if it makes progress.
    limit: Option<Duration>,
}

impl Wait {
    pub(crate) fn new(failure: impl Into<String>) -> Self {
        let now = Instant::now();
        Self { failure: failure.into(), started: now, progressed_at: now, limit: None }
    }

    pub(crate) fn limited_to(self, limit: Option<Duration>) -> Self {
        Self { limit, ..self }
    }

    pub(crate) fn note_progress(&mut self) {
        self.progressed_at = Instant::now();
    }
}

impl Operator<'_> {
    /// Shows what is still missing, and returns when the next poll is due.
    pub(crate) async fn pause(&mut self, wait: &Wait, missing: &str) -> Result<()> {
        self.check_interrupt()?;
        self.control.check_processes()?;

        let waited = wait.started.elapsed();
        let exceeds_limit = wait.limit.is_some_and(|limit| waited >= limit);
        if exceeds_limit || wait.progressed_at.elapsed() >= self.timeout {
            bail!("{} after {:.1} s: {missing}", wait.failure, waited.as_secs_f64());
        }

        // The first polls of a wait say nothing about the cluster.
        if waited >= MIN_VISIBLE_WAIT {
            let _ = self.screen.live(&escaped(&format!("waiting: {missing}")));
        }
        tokio::time::sleep((waited / 20).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
        Ok(())
    }

    /// Lets the load run for a time.
    pub(crate) async fn hold(&mut self, time: Duration, activity: &str) -> Result<()> {
        let _ = self.screen.live(&escaped(activity));
        self.interrupt.run_until_cancelled(tokio::time::sleep(time)).await;
        self.check_interrupt()
    }

    pub(crate) fn check_interrupt(&self) -> Result<()> {
        if self.interrupt.is_cancelled() {
            return Err(CouldNotRun("it was interrupted".to_owned()).into());
        }
        Ok(())
    }
}
