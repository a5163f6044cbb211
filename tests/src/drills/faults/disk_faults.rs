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
use crate::drills::stage::{Scene, Stage, TABLES};
use crate::drills::{Outcome, Plan};
use crate::faults::{Disk, Faults};
use crate::workload::{DB, Place};

/// The time within which a process must exit after its syncs start to fail.
const ENDS: Duration = Duration::from_secs(3);
/// The time within which writes must resume after the leader's syncs start to hang, or after a full disk has space
/// again.
const AGAIN: Duration = Duration::from_secs(5);
const HANGS: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Shown {
    gaps: Gaps,
    ends: Gaps,
    hangs: Gaps,
    full: Vec<Promise>,
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let setup = Setup { faults: true, ..Setup::default() };
    let mut stage = Stage::begin(plan, Scene { setup, ..Scene::default() }).await?;
    let (mut measurements, mut rounds) = (Shown::default(), 0);
    while rounds < 3 || plan.goes_on(rounds, stage.elapsed(), 60) {
        match rounds % 3 {
            0 => syncs_fail(&mut stage, &mut measurements).await?,
            1 => syncs_hang(&mut stage, &mut measurements).await?,
            _ => disk_is_full(&mut stage, &mut measurements).await?,
        }
        rounds += 1;
        stage.await_whole().await?;
    }
    println!("{}", measurements.gaps);
    let mut promises = vec![
        Promise::within("until the process ends when syncs fail", measurements.ends.worst(), ENDS),
        Promise::within(
            "until writes continue elsewhere when syncs hang",
            measurements.hangs.worst(),
            AGAIN,
        ),
    ];
    promises.append(&mut measurements.full);
    stage.conclude(&promises).await
}

fn disk(disk: Disk) -> Faults {
    Faults { disk, ..Faults::default() }
}

async fn syncs_fail(stage: &mut Stage, measurements: &mut Shown) -> Result<()> {
    let (at, led) = stage.busiest().await?;
    let failed = Instant::now();
    // The process may exit before it confirms the fault.
    let injection = stage.cluster.order(at, disk(Disk { sync_fails: true, ..Disk::default() }));
    drop(tokio::time::timeout(Duration::from_secs(1), injection).await);
    let exited = stage.cluster.await_end(at, ENDS * 2).await?;
    ensure!(exited, "a tablet whose syncs fail is still running after {:?}", ENDS * 2);
    let took = failed.elapsed();
    measurements.ends.add(took, "syncs fail");
    let gap = stage.await_gaps(&led, failed, "syncs fail", &mut measurements.gaps).await?;
    stage.cluster.order(at, Faults::default()).await?;
    stage.cluster.launch(at)?;
    stage.cluster.await_ready(at).await?;
    println!("syncs fail: the process ends after {took:.3?}, longest gap {gap:.3?}");
    Ok(())
}

async fn syncs_hang(stage: &mut Stage, measurements: &mut Shown) -> Result<()> {
    let (at, led) = stage.busiest().await?;
    let stall_ms = u64::try_from(HANGS.as_millis())?;
    stage.cluster.order(at, disk(Disk { stall_ms, ..Disk::default() })).await?;
    let hung = Instant::now();
    let gap = stage.await_gaps(&led, hung, "syncs hang", &mut measurements.gaps).await?;
    // Each writer sends one write at a time, so the gap of a partition includes time spent waiting for other
    // partitions. Measure the slowest write instead, which is the one that waited for the failover.
    let slowest = stage.load.tally.lock().slowest_write_since(hung);
    measurements.hangs.add(slowest, "syncs hang");
    tokio::time::sleep_until((hung + HANGS).into()).await;
    stage.cluster.order(at, Faults::default()).await?;
    println!("syncs hang for {HANGS:?}: slowest write {slowest:.3?}, longest gap {gap:.3?}");
    Ok(())
}

async fn disk_is_full(stage: &mut Stage, measurements: &mut Shown) -> Result<()> {
    let (at, led) = stage.busiest().await?;
    let &(number, pid) = led.first().context("the busiest tablet leads no partition")?;
    // Use a separate client that sends one write at a time.
    let client = stage.cluster.client_of(2, Duration::from_secs(5)).await?;
    let table = client.table(DB, TABLES[number]).await?;
    let key = (0..).map(|n| format!("full-{n}")).find(|k| table.partition_of(k.as_bytes()) == pid);
    let key = key.context("no key maps to the partition")?;
    client.put(&table, vec![table.plain(key.clone(), "before", 1)]).await?;
    stage.cluster.order(at, disk(Disk { full: true, ..Disk::default() })).await?;
    let full = Instant::now();
    let refused = client.put(&table, vec![table.plain(key.clone(), "full", 2)]).await;
    let took = full.elapsed();
    let read = client.get(&table, 0, key.as_bytes(), 0, ReadFrom::Leader).await;
    println!("the disk is full: a write is answered after {took:.3?}: {refused:?}");
    tokio::time::sleep_until((full + AGAIN).into()).await;
    let is_running = !stage.cluster.await_end(at, Duration::ZERO).await?;
    ensure!(is_running, "a tablet exited because its disk was full");
    stage.cluster.order(at, Faults::default()).await?;
    let freed = Instant::now();
    let partitions: std::collections::BTreeSet<Place> = led;
    stage.await_gaps(&partitions, freed, "the disk was full", &mut Gaps::default()).await?;
    let resumed_after = freed.elapsed();
    println!("the disk has space again: every partition accepts writes {resumed_after:.3?} later");
    let is_expected_outcome = match &refused {
        // Another tablet may have become leader and accepted the write.
        Ok(_) => true,
        Err(WriteError::Refused(refusal)) => refusal.code == Code::DiskFull,
        Err(WriteError::Unknown(_)) => false,
    };
    let is_read_correct =
        matches!(&read, Ok(Some((_, value))) if value.as_ref() == b"before" || refused.is_ok());
    measurements.full.extend([
        Promise::new(
            format!("a full disk refuses a write with an error that says so ({refused:?})"),
            is_expected_outcome,
        ),
        Promise::new(format!("reads work while the disk is full ({read:?})"), is_read_correct),
        Promise::within("until writes continue when there is space", resumed_after, AGAIN),
    ]);
    Ok(())
}
