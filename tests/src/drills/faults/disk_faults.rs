//! Injects disk faults into the tablet that leads the most partitions. The rounds cycle through failing syncs, hanging
//! syncs and a full disk.
//!
//! Pass: no write is lost, and each fault is handled as follows.
//! * If syncs fail, the process exits within 3 s and writes continue on other tablets.
//! * If syncs hang for 10 s, the tablet loses its leaderships, and its partitions accept writes again within 5 s. This
//!   allows 2 s to detect the hang, after which the tablet stops renewing its lease (R23), plus one lease.
//! * If the disk is full, the tablet keeps running and serves reads. It rejects writes with an error that names the
//!   cause, and accepts them again once space is available.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_client::{ReadFrom, WriteError};
use stela_types::code::Code;

use crate::cluster::Setup;
use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stage::{Stage, StageConfig, TABLES};
use crate::drills::{Outcome, Plan};
use crate::faults::{Disk, Faults};
use crate::workload::{DB, TablePartition};

/// The time within which a process must exit after its syncs start to fail.
const MAX_EXIT_TIME: Duration = Duration::from_secs(3);
/// The time within which writes must resume after the leader's syncs start to hang, or after a full disk has space
/// again.
const MAX_WRITE_OUTAGE: Duration = Duration::from_secs(5);
const HANG_DURATION: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Measurements {
    gaps: Gaps,
    exit_times: Gaps,
    hang_latencies: Gaps,
    disk_full_promises: Vec<Promise>,
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let setup = Setup { faults: true, ..Setup::production() };
    let mut stage = Stage::start(plan, StageConfig { setup, ..StageConfig::default() }).await?;

    let mut measurements = Measurements::default();
    let mut rounds = 0;
    while rounds < 3 || plan.should_continue(rounds, stage.elapsed(), 60) {
        match rounds % 3 {
            0 => fail_syncs(&mut stage, &mut measurements).await?,
            1 => hang_syncs(&mut stage, &mut measurements).await?,
            _ => fill_disk(&mut stage, &mut measurements).await?,
        }
        rounds += 1;
        stage.await_fully_replicated().await?;
    }

    println!("{}", measurements.gaps);
    let mut promises = vec![
        Promise::within(
            "until the process ends when syncs fail",
            measurements.exit_times.worst(),
            MAX_EXIT_TIME,
        ),
        Promise::within(
            "until writes continue elsewhere when syncs hang",
            measurements.hang_latencies.worst(),
            MAX_WRITE_OUTAGE,
        ),
    ];
    promises.append(&mut measurements.disk_full_promises);
    stage.conclude(&promises).await
}

fn disk_fault(disk: Disk) -> Faults {
    Faults { disk, ..Faults::default() }
}

async fn fail_syncs(stage: &mut Stage, measurements: &mut Measurements) -> Result<()> {
    let (tablet, led) = stage.busiest_tablet().await?;
    let failed_at = Instant::now();
    // The process may exit before it confirms the fault.
    let injection = stage
        .cluster
        .inject_faults(tablet, disk_fault(Disk { sync_fails: true, ..Disk::default() }));
    drop(tokio::time::timeout(Duration::from_secs(1), injection).await);
    let exited = stage.cluster.await_exit(tablet, MAX_EXIT_TIME * 2).await?;
    ensure!(exited, "a tablet whose syncs fail is still running after {:?}", MAX_EXIT_TIME * 2);
    let elapsed = failed_at.elapsed();
    measurements.exit_times.add(elapsed, "syncs fail");

    let gap = stage.await_gaps(&led, failed_at, "syncs fail", &mut measurements.gaps).await?;
    stage.cluster.inject_faults(tablet, Faults::default()).await?;
    stage.cluster.launch(tablet)?;
    stage.cluster.await_ready(tablet).await?;
    println!("syncs fail: the process ends after {elapsed:.3?}, longest gap {gap:.3?}");
    Ok(())
}

async fn hang_syncs(stage: &mut Stage, measurements: &mut Measurements) -> Result<()> {
    let (tablet, led) = stage.busiest_tablet().await?;
    let stall_ms = u64::try_from(HANG_DURATION.as_millis())?;
    stage.cluster.inject_faults(tablet, disk_fault(Disk { stall_ms, ..Disk::default() })).await?;
    let hung_at = Instant::now();
    let gap = stage.await_gaps(&led, hung_at, "syncs hang", &mut measurements.gaps).await?;

    // Each writer sends one write at a time, so the gap of a partition includes time spent waiting for other
    // partitions. Measure the slowest write instead, which is the one that waited for the failover.
    let slowest = stage.load.tally.lock().slowest_write_since(hung_at);
    measurements.hang_latencies.add(slowest, "syncs hang");

    tokio::time::sleep_until((hung_at + HANG_DURATION).into()).await;
    stage.cluster.inject_faults(tablet, Faults::default()).await?;
    println!(
        "syncs hang for {HANG_DURATION:?}: slowest write {slowest:.3?}, longest gap {gap:.3?}"
    );
    Ok(())
}

async fn fill_disk(stage: &mut Stage, measurements: &mut Measurements) -> Result<()> {
    let (tablet, led) = stage.busiest_tablet().await?;
    let &(number, pid) = led.first().context("the busiest tablet leads no partition")?;

    // Use a separate client that sends one write at a time.
    let client = stage.cluster.client_of(2, Duration::from_secs(5)).await?;
    let table = client.table(DB, TABLES[number]).await?;
    let key =
        (0..).map(|n| format!("full-{n}")).find(|key| table.partition_of(key.as_bytes()) == pid);
    let key = key.context("no key maps to the partition")?;
    client.put(&table, vec![table.plain(key.clone(), "before", 1)]).await?;

    stage.cluster.inject_faults(tablet, disk_fault(Disk { full: true, ..Disk::default() })).await?;
    let full = Instant::now();
    let write = client.put(&table, vec![table.plain(key.clone(), "full", 2)]).await;
    let elapsed = full.elapsed();
    let read = client.get(&table, 0, key.as_bytes(), 0, ReadFrom::Leader).await;
    println!("the disk is full: a write is answered after {elapsed:.3?}: {write:?}");

    // The tablet must survive a disk that stays full.
    tokio::time::sleep_until((full + MAX_WRITE_OUTAGE).into()).await;
    let is_running = !stage.cluster.await_exit(tablet, Duration::ZERO).await?;
    ensure!(is_running, "a tablet exited because its disk was full");

    stage.cluster.inject_faults(tablet, Faults::default()).await?;
    let freed_at = Instant::now();
    let partitions: std::collections::BTreeSet<TablePartition> = led;
    stage.await_gaps(&partitions, freed_at, "the disk was full", &mut Gaps::default()).await?;
    let resumed_after = freed_at.elapsed();
    println!("the disk has space again: every partition accepts writes {resumed_after:.3?} later");

    let is_expected_outcome = match &write {
        // Another tablet may have become leader and accepted the write.
        Ok(_) => true,
        Err(WriteError::Refused(refusal)) => refusal.code == Code::DiskFull,
        Err(WriteError::Unknown(_)) => false,
    };
    let is_read_correct =
        matches!(&read, Ok(Some((_, value))) if value.as_ref() == b"before" || write.is_ok());
    measurements.disk_full_promises.extend([
        Promise::new(
            format!("a full disk refuses a write with an error that says so ({write:?})"),
            is_expected_outcome,
        ),
        Promise::new(format!("reads work while the disk is full ({read:?})"), is_read_correct),
        Promise::within(
            "until writes continue when there is space",
            resumed_after,
            MAX_WRITE_OUTAGE,
        ),
    ]);
    Ok(())
}
