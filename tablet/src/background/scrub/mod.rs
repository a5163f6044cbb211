//! The scrubber periodically reads all data, so that corruption is found while intact replicas still exist.
//!
//! A pass reads the log, then each replica's runs, snapshot and entries, and finally the other files. It reads 1 MiB at
//! a time, with pauses that spread the remaining data over the rest of the configured period. From format level 5, the
//! tablet saves its [`ScrubPass`], and continues it after a restart. [`pass`] estimates the remaining work, and
//! [`verify`] does the reading.
//!
//! **Invariants**
//! * The log and the snapshots are read from disk, because the page cache may still hold data that the disk has lost. A
//!   replica's entries are then read through the normal read path.
//! * A replica is quarantined only if the corruption affects its current state, since snapshots are replaced and log
//!   entries deleted during a pass.
//! * Corrupt data is neither modified nor removed, so that it can be examined.

mod pass;
mod verify;

use std::sync::Arc;
use std::time::{Duration, Instant};

use stela_types::level::Level;

use crate::directory::scrub_pass::ScrubPass;
use crate::node::Node;

/// About how many bytes are read between two pauses.
const STEP_BYTES: usize = 1 << 20;
/// How often the remaining steps are counted again, and the pass is saved.
const REVIEW_INTERVAL: Duration = Duration::from_secs(60);
/// How often a pass checks whether the replica that it waits for has been loaded.
const LOADING_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The format level from which a tablet saves its pass.
pub(crate) const SAVED_PASS_LEVEL: Level = Level(5);

/// Runs one scrub pass per configured period, until the node stops.
pub async fn scrub(node: Arc<Node>) {
    let mut scrubber = Scrubber::resume(&node);
    loop {
        let reader = node.clone();
        let step = tokio::task::spawn_blocking(move || {
            let pause = scrubber.step(&reader);
            (scrubber, pause)
        });
        let pause: Duration;
        (scrubber, pause) = match step.await {
            Ok(outcome) => outcome,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => return,
        };

        tokio::select! {
            () = node.stop.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// Paces the passes of one tablet.
pub(crate) struct Scrubber {
    pass: ScrubPass,
    /// The estimated number of steps until the end of the pass.
    remaining_steps: u64,
    /// When the steps were last counted and the pass was saved.
    reviewed_at: Option<Instant>,
}

impl Scrubber {
    /// Continues the saved pass, or begins one if there is none.
    pub(crate) fn resume(node: &Node) -> Self {
        let saved = node.files.scrub_pass().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the position of the scrub; beginning a new pass");
            None
        });
        let pass = saved.unwrap_or_else(|| ScrubPass::begin(node));
        Self { pass, remaining_steps: 0, reviewed_at: None }
    }

    /// Verifies the next data, which blocks on the disk. Returns the pause before the next step.
    pub(crate) fn step(&mut self, node: &Node) -> Duration {
        // A finished pass waits for the end of its period.
        if self.pass.is_finished() {
            let time_left = self.pass.time_left(node);
            if !time_left.is_zero() {
                return time_left;
            }
            self.pass = ScrubPass::begin(node);
            self.reviewed_at = None;
        }

        let began = Instant::now();
        if !verify::next_step(node, &mut self.pass) {
            return LOADING_POLL_INTERVAL;
        }
        let step_time = began.elapsed();

        // The data may have grown or shrunk since the steps were counted.
        self.remaining_steps = self.remaining_steps.saturating_sub(1);
        let is_review_due = self.reviewed_at.is_none_or(|time| time.elapsed() >= REVIEW_INTERVAL);
        if is_review_due || self.remaining_steps == 0 || self.pass.is_finished() {
            self.review(node);
        }

        pause(self.pass.time_left(node), self.remaining_steps, step_time)
    }

    fn review(&mut self, node: &Node) {
        self.remaining_steps = self.pass.remaining_steps(node);
        self.reviewed_at = Some(Instant::now());

        if node.level() >= SAVED_PASS_LEVEL
            && let Err(error) = node.files.set_scrub_pass(&self.pass)
        {
            tracing::warn!(%error, "cannot save the position of the scrub");
        }
    }
}

/// Returns the pause that spreads the remaining steps over the time left. A pass that is late still pauses for as long
/// as its last step took, which leaves half of the disk's time to requests.
fn pause(time_left: Duration, remaining_steps: u64, last_step: Duration) -> Duration {
    let pauses = u32::try_from(remaining_steps.saturating_add(1)).unwrap_or(u32::MAX);
    (time_left / pauses).max(last_step)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remaining_steps_share_the_time_left() {
        let step = Duration::from_millis(5);

        assert_eq!(pause(Duration::from_secs(100), 9, step), Duration::from_secs(10));
        assert_eq!(pause(Duration::from_secs(100), 0, step), Duration::from_secs(100));
        assert_eq!(pause(Duration::ZERO, 1000, step), step);
    }
}
