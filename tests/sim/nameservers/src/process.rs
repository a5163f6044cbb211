//! A simulated process: a Tokio runtime with a paused clock, which runs only when the simulation steps it.
//!
//! Dropping a process kills it with all of its tasks. A process that is not stepped is paused, as after `SIGSTOP`, and
//! all of its overdue timers fire when it is stepped again.

use std::sync::atomic::{AtomicUsize, Ordering};

use stela_client::secure::simulation::{Latencies, swap_latencies};
use stela_types::clock::ms;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::network::Host;
use crate::system::STEP_MS;

static CURRENT_HOST: AtomicUsize = AtomicUsize::new(0);

/// Returns the host of the process that is running.
pub fn current_host() -> Host {
    Host(CURRENT_HOST.load(Ordering::Relaxed))
}

pub struct Process {
    host: Host,
    runtime: Runtime,
    latencies: Latencies,
}

impl Process {
    pub fn new(host: Host) -> Self {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = runtime.expect("a runtime without threads or I/O starts");
        Self { host, runtime, latencies: Latencies::default() }
    }

    pub fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.runtime.spawn(task)
    }

    /// Runs the process for one step, which starts at [`crate::system::now`].
    pub fn step(&mut self) {
        let start = Instant::from_std(std::time::Instant::now());
        CURRENT_HOST.store(self.host.0, Ordering::Relaxed);
        swap_latencies(&mut self.latencies);

        self.runtime.block_on(async {
            let paused_for = start.saturating_duration_since(Instant::now());
            if !paused_for.is_zero() {
                tokio::time::advance(paused_for).await;
            }
            tokio::time::sleep_until(start + ms(STEP_MS)).await;
        });

        swap_latencies(&mut self.latencies);
    }
}
