//! Measures the memory of the servers, and the latency of another user's gets.
//!
//! The gets are sent at a constant rate from a thread of their own, whether or not earlier ones have been answered.

use std::fmt;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use prost::Message as _;
use stela_common::fs;
use stela_common::guard::Route;
use stela_proto::tablet as pb;
use tokio::time::MissedTickBehavior;

use super::call::{Call, Connections, Ending, Servers};
use super::tables::{PROBE_KEY, Tables};
use crate::drills::promise::Promise;

const OTHER_USER_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
/// The interval between two gets, and between two measurements of the memory.
const INTERVAL: Duration = Duration::from_millis(5);

/// What has been observed during one case.
#[derive(Default)]
pub(super) struct Observed {
    /// For each server, the most that its heap has exceeded its smallest size so far, in bytes. The heap still has
    /// garbage from filling the tables when the first case begins.
    growth: [u64; 2],
    latencies: Vec<Duration>,
    errors: Vec<String>,
}

/// A handle to the observing thread, which exits when the handle is dropped.
pub(super) struct Observer(Arc<Mutex<Observed>>);

/// One way in which the other user gets a row.
struct Probe {
    call: Call,
    server: String,
    connections: Connections,
}

fn heap_bytes(pid: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let field = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    field.split_whitespace().next()?.parse::<u64>().ok().map(|kib| kib << 10)
}

impl Observer {
    /// Starts observing the nameserver and the tablet with these process IDs.
    pub(super) async fn start(pids: Vec<u32>, servers: &Servers, tables: &Tables) -> Result<Self> {
        let get = pb::GetRequest {
            target: tables.target("probe"),
            key: PROBE_KEY.into(),
            ..Default::default()
        };
        let over_grpc = Call::grpc("/stela.tablet.Tablet/Get", &get.encode_to_vec());
        let over_http =
            Call::http(Route::ReadRows, format!("/tables/probe/rows?key={PROBE_KEY}&limit=1"), "");
        let targets = [
            (over_grpc, servers.tablet.clone()),
            (over_http.clone(), servers.tablet.clone()),
            (over_http, servers.nameserver.clone()),
        ];

        // The first request starts a server's threads for HTTP, and its client.
        for (call, server) in &targets {
            let ending = call.send_to(&call.connections(OTHER_USER_ADDRESS), server, 0).await;
            ensure!(ending == Ending::Succeeded, "a get has ended as {ending:?}");
        }

        let idle = |pid: &u32| Some((*pid, heap_bytes(*pid)?));
        let mut idle: Vec<(u32, u64)> =
            pids.iter().map(idle).collect::<Option<_>>().context("a server has exited")?;
        println!(
            "the idle servers use {:?} MiB",
            idle.iter().map(|(_, bytes)| bytes >> 20).collect::<Vec<_>>()
        );

        let observer = Self(Arc::default());
        let observed = observer.0.clone();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let probe = |(call, server): (Call, String)| {
            Arc::new(Probe { connections: call.connections(OTHER_USER_ADDRESS), call, server })
        };
        let probes = targets.map(probe);
        std::thread::spawn(move || runtime.block_on(observe(observed, &probes, &mut idle)));
        Ok(observer)
    }

    /// Returns what has been observed since the last call.
    pub(super) fn take(&self) -> Observed {
        let mut observed = std::mem::take(&mut *self.0.lock());
        observed.latencies.sort_unstable();
        observed
    }
}

async fn observe(observed: Arc<Mutex<Observed>>, probes: &[Arc<Probe>], idle: &mut [(u32, u64)]) {
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    for probe in probes.iter().cycle() {
        ticks.tick().await;
        if Arc::strong_count(&observed) == 1 {
            return;
        }

        for (server, (pid, idle_bytes)) in idle.iter_mut().enumerate() {
            let bytes = heap_bytes(*pid).unwrap_or(*idle_bytes);
            *idle_bytes = bytes.min(*idle_bytes);
            let growth_bytes = bytes - *idle_bytes;
            let growth = &mut observed.lock().growth[server];
            *growth = growth_bytes.max(*growth);
        }

        let probe = probe.clone();
        let observed = Arc::downgrade(&observed);
        tokio::spawn(async move {
            let began = Instant::now();
            let ending = probe.call.send_to(&probe.connections, &probe.server, 0).await;

            let Some(observed) = observed.upgrade() else { return };
            let mut observed = observed.lock();
            observed.latencies.push(began.elapsed());
            if ending != Ending::Succeeded {
                observed.errors.push(format!("{ending:?}"));
            }
        });
    }
}

impl Observed {
    fn p99(&self) -> Duration {
        self.latencies.get(self.latencies.len() * 99 / 100).copied().unwrap_or(Duration::MAX)
    }

    pub(super) fn promises(&self, case: &str, max_growth: u64, max_p99: Duration) -> [Promise; 3] {
        let growth_bytes = self.growth.into_iter().max().unwrap_or(0);
        let memory = format!(
            "{case}: a server grows by at most {} MiB ({})",
            max_growth >> 20,
            growth_bytes >> 20
        );
        let errors = format!("{case}: the other user sees no error ({:?})", self.errors.first());
        [
            Promise::new(memory, growth_bytes <= max_growth),
            Promise::new(errors, self.errors.is_empty()),
            Promise::strictly_within(&format!("{case}: the other user's p99"), self.p99(), max_p99),
        ]
    }
}

impl fmt::Display for Observed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [nameserver, tablet] = self.growth.map(|bytes| bytes >> 20);
        let p99 = self.p99().as_millis();
        let gets = self.latencies.len();
        write!(
            f,
            "nameserver +{nameserver:>3} MiB, tablet +{tablet:>3} MiB, p99 of {gets:>4} gets {p99:>4} ms"
        )
    }
}
