//! Takes the commands for restarting, recovering and replacing servers from the manual, and runs them under load. This
//! is done with `auto_failover` on and off, and with `min_insync` 1 and `majority`. In the last case, each copy takes
//! over a minute.
//!
//! Pass: every command succeeds, all replicas are in sync after each procedure, and no acknowledged row is lost.

mod manual;

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rand::Rng as _;
use stela_types::schema::Options;

use self::manual::{Operator, Section};
use crate::cluster::{Role, Setup};
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig};
use crate::drills::{Outcome, Plan};
use crate::wait::until_ok;
use crate::workload::{await_fully_replicated, create_defined_table, plain};

const RESTART: &str = include_str!("../../../../../docs/operate/restart.md");
const OPENMLDB: &str = include_str!("../../../../../docs/operate/openmldb-procedures.md");
const REPLACEMENT: &str = include_str!("../../../../../docs/operate/replace-a-machine.md");

const MIB: usize = 1 << 20;
/// Tablets copy 1 MiB per second, so a partition of this size takes over a minute.
const SLOW_COPY_MIB: usize = 66;
const SLOW_COPY_TIME: Duration = Duration::from_secs(60);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The time in which followers apply the last writes, once a command has reported that they are in sync.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The settings of one cluster.
#[derive(Clone, Copy, Debug)]
struct Case {
    auto_failover: bool,
    min_insync: &'static str,
    has_slow_copies: bool,
}

const CASES: [Case; 4] = [
    Case { auto_failover: true, min_insync: "1", has_slow_copies: false },
    Case { auto_failover: true, min_insync: "majority", has_slow_copies: false },
    Case { auto_failover: false, min_insync: "1", has_slow_copies: false },
    Case { auto_failover: false, min_insync: "majority", has_slow_copies: true },
];

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut outcome = Outcome::Pass;
    for case in CASES {
        println!("{case:?}");
        outcome = outcome.max(Box::pin(run_case(plan, case)).await?);
    }
    Ok(outcome)
}

async fn run_case(plan: Plan, case: Case) -> Result<Outcome> {
    let mut setup = Setup::default();
    setup
        .tablet
        .flags
        .push(format!("--snapshot_transfer_mb_s={}", if case.has_slow_copies { 1 } else { 100 }));
    let options = Options::parse(&[format!("min_insync={}", case.min_insync)])?;
    let mut stage =
        Stage::start(plan, StageConfig { setup, options, ..StageConfig::default() }).await?;
    if case.has_slow_copies {
        add_large_partition(&mut stage, options).await?;
    }
    stage.client.admin().conf_set("auto_failover", &case.auto_failover.to_string()).await?;

    restart_each_tablet(&mut stage, case).await?;
    if !case.auto_failover {
        fail_and_bring_back(&mut stage).await?;
    }

    let mut promises = Vec::new();
    let recovery = measure(recover_with_an_empty_disk(&mut stage)).await?;
    let replacement = measure(replace_machine(&mut stage)).await?;
    for (name, (duration, output)) in [("recovery", recovery), ("replacement", replacement)] {
        if case.has_slow_copies {
            let text =
                format!("the {name} waited {duration:.0?} for its copy, and showed the bytes");
            promises.push(Promise::new(
                text,
                duration > SLOW_COPY_TIME && output.contains("MiB of about"),
            ));
        }
    }
    stage.conclude(&promises).await
}

async fn measure(procedure: impl Future<Output = Result<String>>) -> Result<(Duration, String)> {
    let started = Instant::now();
    let output = procedure.await?;
    Ok((started.elapsed(), output))
}

async fn add_large_partition(stage: &mut Stage, options: Options) -> Result<()> {
    let table = create_defined_table(&stage.client, &plain("large", 1, 3, options)).await?;
    for number in 0..SLOW_COPY_MIB {
        let mut incompressible = vec![0; MIB];
        stage.random.fill_bytes(&mut incompressible);
        stage
            .client
            .put(&table, vec![table.plain(format!("k{number}"), incompressible, 1)])
            .await?;
    }
    Ok(())
}

/// Runs commands on the machine of a tablet, which the manual calls `address`.
async fn run_for_tablet(
    stage: &mut Stage,
    tablet: usize,
    address: &str,
    commands: &[&str],
) -> Result<String> {
    let addresses = [(address, stage.cluster.servers[tablet].endpoint.clone())];
    Operator { cluster: &mut stage.cluster, machine: &[tablet], addresses: &addresses }
        .run(commands)
        .await
}

/// Checks that a procedure has left nothing to recover, and that writes continue.
async fn check_recovered(stage: &Stage) -> Result<()> {
    await_fully_replicated(&stage.client, APPLY_TIMEOUT).await?;
    stage.load.await_acked(200).await
}

async fn restart_each_tablet(stage: &mut Stage, case: Case) -> Result<()> {
    let commands =
        Section::of(RESTART, "Restart a server")?.block(usize::from(!case.auto_failover))?;
    for tablet in stage.cluster.present(Role::Tablet) {
        run_for_tablet(stage, tablet, "10.0.0.1:9527", &commands).await?;
    }
    check_recovered(stage).await
}

async fn await_health(stage: &Stage, tablet: usize, is_healthy: bool) -> Result<()> {
    let endpoint = &stage.cluster.servers[tablet].endpoint;
    until_ok("showtablet shows the tablet's state", RECOVERY_TIMEOUT, async || {
        let rows = stage.client.admin().show_tablet().await?.tablets;
        ensure!(rows.iter().any(|row| row.endpoint == *endpoint && row.healthy == is_healthy));
        Ok(())
    })
    .await
}

async fn fail_and_bring_back(stage: &mut Stage) -> Result<()> {
    let (tablet, _) = stage.busiest_tablet().await?;
    stage.cluster.kill(tablet)?;
    await_health(stage, tablet, false).await?;
    let take_offline = Section::of(OPENMLDB, "Take a failed tablet offline")?.block(0)?;
    run_for_tablet(stage, tablet, "10.0.0.2:9527", &take_offline).await?;
    stage.load.await_acked(200).await?;

    stage.cluster.launch(tablet)?;
    await_health(stage, tablet, true).await?;
    let bring_back = Section::of(OPENMLDB, "Bring a tablet back")?.block(0)?;
    run_for_tablet(stage, tablet, "10.0.0.2:9527", &bring_back).await?;
    stage.await_fully_replicated().await.map(drop)
}

/// Restarts the whole cluster, in which one tablet has lost its disk.
async fn recover_with_an_empty_disk(stage: &mut Stage) -> Result<String> {
    let wiped = stage.cluster.present(Role::Tablet)[0];
    for server in 0..stage.cluster.servers.len() {
        stage.cluster.kill(server)?;
    }
    stage.cluster.wipe(wiped)?;
    stage.cluster.launch_all().await?;

    let recover = Section::of(OPENMLDB, "Recover after a full restart")?.inline("stela ops")?;
    let output = Operator { cluster: &mut stage.cluster, machine: &[], addresses: &[] }
        .run(&recover)
        .await?;
    check_recovered(stage).await?;
    Ok(output)
}

/// Loses the machine of the leading nameserver and the busiest tablet.
async fn replace_machine(stage: &mut Stage) -> Result<String> {
    let old = [stage.leading_nameserver().await?, stage.busiest_tablet().await?.0];
    let cluster = &mut stage.cluster;
    for server in old {
        cluster.kill(server)?;
    }
    let new = [cluster.add_nameserver(), cluster.add_tablet(None)?];

    // All servers of a drill share one host, so a machine is given as the list of its servers.
    let list = |machine: [usize; 2]| {
        machine.map(|server| cluster.servers[server].endpoint.clone()).join(",")
    };
    let addresses = [("10.0.0.3", list(old)), ("10.0.0.4", list(new))];
    let replace = Section::of(REPLACEMENT, "Replace it")?;
    let commands =
        [replace.block(0)?, replace.block(1)?, Section::of(REPLACEMENT, "Finish")?.block(0)?];
    let output =
        Operator { cluster, machine: &new, addresses: &addresses }.run(&commands.concat()).await?;

    for server in old {
        stage.cluster.retire(server);
    }
    ensure!(
        stage.client.admin().show_tablet().await?.tablets.len() == 3,
        "the old tablet is still listed"
    );
    check_recovered(stage).await?;
    Ok(output)
}
