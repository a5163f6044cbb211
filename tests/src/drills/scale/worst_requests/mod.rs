//! Sends the most expensive requests of every HTTP route and gRPC method to servers under a memory cap: each alone, and
//! then 64 at once. Meanwhile, another user gets a row over gRPC and over HTTP.
//!
//! [`entries`] assigns requests to the routes and methods, and a unit test fails for one that has none. [`mod@http`]
//! and [`grpc`] build the requests, [`tables`] stores the rows that they read, [`call`] sends them, and [`observer`]
//! measures their effect.
//!
//! Pass: each request alone has its expected outcome. No server exits, or grows by more than its budget plus the stated
//! constant. The other user sees no error, and 99 % of its gets take at most 250 ms. The budget is free again soon after
//! the callers have left. `--seconds` limits how long the 64 requests run, and `STELA_CASE` selects cases by name.

mod call;
mod entries;
mod grpc;
mod http;
mod observer;
mod tables;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use tokio_util::task::AbortOnDropHandle;

use self::call::{Call, Ending, Servers};
use self::observer::Observer;
use crate::cluster::{Cluster, ExtraSettings, Setup};
use crate::drills::http::HttpClient;
use crate::drills::promise::Promise;
use crate::drills::{Outcome, Plan, verdict};
use crate::wait::until_ok;

const BUDGET_MIB: u64 = 64;
/// What a server may use beyond its budget for one kind of request. `docs/reference/limits.md` states more, because
/// requests of different kinds can exceed the budget at the same time.
const STATED_CONSTANT_MIB: u64 = 512;
/// The limit on a server's data segment, which also counts stacks and capacity that is never touched.
const MEMORY_CAP_BYTES: u64 = 3 << 30;
const CROWD: usize = 64;
const DEFAULT_CROWD_SECONDS: u64 = 10;
/// The longer limit for a request that runs alone.
const ALONE_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_P99: Duration = Duration::from_millis(250);
/// How long after its callers have left a server may still hold memory for them. A write finishes its batch first.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// The other user's requests hold less than this.
const MAX_IDLE_BUDGET_BYTES: f64 = (1 << 20) as f64;

/// Requests whose effect is measured together.
struct Case {
    name: &'static str,
    /// Builds the requests. They are large, so they exist only while their case runs.
    build: fn(&tables::Tables) -> Vec<Call>,
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let extra = ExtraSettings {
        flags: vec![format!("--max_buffer_mb={BUDGET_MIB}")],
        ..ExtraSettings::default()
    };
    let setup = Setup {
        nameservers: 1,
        tablets: 1,
        nameserver: extra.clone(),
        tablet: extra,
        ..Setup::default()
    };
    let cluster = Cluster::start(&setup).await?;

    let crowd_time =
        Duration::from_secs(plan.seconds.unwrap_or(u64::MAX).min(DEFAULT_CROWD_SECONDS));
    let scenario = Box::pin(run_cases(&cluster, crowd_time)).await;
    Ok(verdict::conclude_all(plan, [cluster], scenario))
}

async fn run_cases(cluster: &Cluster, crowd_time: Duration) -> Result<Vec<Promise>> {
    let tables = tables::create(&cluster.client().await?).await?;
    let servers = Servers {
        nameserver: cluster.servers[0].endpoint.clone(),
        tablet: cluster.servers[1].endpoint.clone(),
    };

    for pid in cluster.pids() {
        let cap = Rlimit { current: Some(MEMORY_CAP_BYTES), maximum: Some(MEMORY_CAP_BYTES) };
        prlimit(Pid::from_raw(pid.cast_signed()), Resource::Data, cap)?;
    }
    let observer = Observer::start(cluster.pids(), &servers, &tables).await?;

    let selected = std::env::var("STELA_CASE").unwrap_or_default();
    let mut promises = Vec::new();
    for case in entries::all_cases()?.iter().filter(|case| case.name.contains(&selected)) {
        let began = Instant::now();
        let calls = (case.build)(&tables);
        observer.take();

        for call in &calls {
            let outcome = send(call, &servers, crowd_time / calls.len() as u32).await;
            promises.extend(outcome.with_context(|| format!("{}, {}", case.name, call.name()))?);
        }

        let observed = observer.take();
        println!("{:<32} {:>5.1} s, {observed}", case.name, began.elapsed().as_secs_f64());
        promises.extend(observed.promises(
            case.name,
            (BUDGET_MIB + STATED_CONSTANT_MIB) << 20,
            MAX_P99,
        ));
    }

    ensure!(!promises.is_empty(), "STELA_CASE matches no case");
    promises.retain(|promise| promise.is_violated(true));
    Ok(promises)
}

/// Sends a request alone, and then many times at once. Returns a broken promise if it had an unexpected outcome alone.
async fn send(call: &Call, servers: &Servers, crowd_time: Duration) -> Result<Option<Promise>> {
    let ending = match tokio::time::timeout(ALONE_TIMEOUT, call.send(servers, 0)).await {
        Ok(ending) => ending,
        Err(_) => Ending::Failed("no response".into()),
    };
    let description = format!("{} alone ends as {:?} ({ending:?})", call.name(), call.expected);
    let broken = (!call.expected.matches(&ending)).then(|| Promise::new(description, false));

    // Dropping the tasks disconnects the callers.
    let spawn = |number| {
        let call = call.clone();
        let servers = servers.clone();
        AbortOnDropHandle::new(tokio::spawn(async move { call.send(&servers, number).await }))
    };
    let _ = tokio::time::timeout(crowd_time, join_all((1..=CROWD).map(spawn))).await;

    for server in [&servers.nameserver, &servers.tablet] {
        let client = HttpClient::new(server);
        until_ok("the budget is free again", RELEASE_TIMEOUT, async || {
            let used = client.metric("stela_buffer_bytes", &[]).await?;
            ensure!(used < MAX_IDLE_BUDGET_BYTES, "{server} holds {used} bytes");
            Ok(())
        })
        .await?;
    }
    Ok(broken)
}
