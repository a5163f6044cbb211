//! Copies a large replica over links of 100 Mbit/s, which is far below the default bandwidth limit of copies. The first
//! copy is made from the leader's log, and the second from a snapshot. Meanwhile, another table is written across the
//! same links. Each link has one deep queue for all its connections.
//!
//! Pass: the new replica has every row. The other table keeps its in-sync sets, its p99 put latency is at most three
//! times that without a copy, and the copy uses at least a third of the link. A follower may leave an in-sync set only
//! right after the disk has stalled without any load, and must then rejoin it.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use rand::{Rng as _, SeedableRng as _};
use stela_client::{Client, TableHandle};
use stela_proto::nameserver::{PartitionRow, ShowTimelineRequest, TableName};

use crate::cluster::{Cluster, ExtraSettings, Role, Setup};
use crate::drills::gaps::Gaps;
use crate::drills::promise::Promise;
use crate::drills::stall_probe::StallProbe;
use crate::drills::{Outcome, Plan, verdict};
use crate::net::{Flow, Party, between};
use crate::truthfulness::observe;
use crate::wait::until_ok;
use crate::workload::{
    DB, RowDigest, await_fully_replicated, create_table, fill, key_per_partition,
};

const BYTES_PER_SECOND: u32 = 12_500_000;
const LARGE_TABLE: &str = "archive";
const LIVE_TABLE: &str = "live";
const ROW_BYTES: usize = 10_000;
const ROWS_PER_REQUEST: usize = 50;
const MAX_LATENCY_RATIO: u32 = 3;
const MAX_SLOWDOWN: u32 = 3;
const IDLE_PUTS: usize = 1000;
const PUT_PAUSE: Duration = Duration::from_millis(5);
/// The number of puts between two checks of the in-sync sets. A removed replica stays out for at least a second.
const PUTS_PER_CHECK: usize = 20;
/// The three partitions of the live table have three replicas each.
const LIVE_REPLICAS: usize = 9;
/// The time within which a removal that a stall has caused appears in the table's listing.
const REMOVAL_DELAY: Duration = Duration::from_millis(500);
/// A slow follower stays out for 10 s.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(15);
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for which the tablets must be idle. It exceeds the second by which a log delays its preallocation.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// Idle tablets write less than this in an interval. It is the size of one step of preallocation.
const MAX_IDLE_BYTES: u64 = 1 << 20;
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// What the new replica is copied from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Source {
    Log,
    Snapshot,
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let mut outcome = Outcome::Pass;
    for source in [Source::Log, Source::Snapshot] {
        let log_keep_mb = if source == Source::Log { 2 * plan.sizes.copied_mb + 1024 } else { 1 };
        let mut flags = vec![format!("--log_keep_mb={log_keep_mb}")];
        if source == Source::Log {
            // An automatic snapshot would let the leader trim the start of the log.
            flags.push(format!("--snapshot_min_log_mb={log_keep_mb}"));
            flags.push(format!("--memtable_mb={log_keep_mb}"));
        }

        let tablet = ExtraSettings { flags, ..ExtraSettings::default() };
        let setup = Setup { links: true, nameservers: 1, tablet, ..plan.measuring_setup() };
        let cluster = Cluster::start(&setup).await?;
        let promises = Box::pin(copy_under_load(plan, &cluster, source)).await;
        outcome = outcome.max(verdict::conclude(plan, cluster, promises));
    }
    Ok(outcome)
}

async fn copy_under_load(plan: Plan, cluster: &Cluster, source: Source) -> Result<Vec<Promise>> {
    let client = cluster.client_of(0, REPLICATION_TIMEOUT).await?;
    let live = create_table(&client, LIVE_TABLE, 3, 3).await?;
    let written = fill_large_table(plan, &client).await?;
    let copied_bytes = written.rows() * ROW_BYTES as u64;
    if source == Source::Snapshot {
        client.admin().make_snapshot(large_table(), 0).await?;
    }
    await_idle_tablets(cluster, &client).await?;
    await_fully_replicated(&client, REPLICATION_TIMEOUT).await?;

    let tablets = cluster.servers_with_role(Role::Tablet);
    let parties: Vec<Party> = tablets.iter().copied().map(Party::Server).collect();
    cluster.net()?.set(between(&parties, &parties, Flow::Bottleneck(BYTES_PER_SECOND)));

    let probe_file = cluster.root().join("stall-probe");
    let probe = plan.enforce_time_limits.then(|| StallProbe::start(&probe_file)).transpose()?;

    let mut idle = Gaps::default();
    let mut copying = Gaps::default();
    while idle.len() < IDLE_PUTS {
        measure_puts(&client, &live, probe.as_ref(), &mut idle).await?;
    }

    // The copy lasts until the added replica is in sync.
    let leader = partitions(&client, LARGE_TABLE).await?[0].replicas[0].endpoint.clone();
    let mut endpoints = tablets.iter().map(|tablet| &cluster.servers[*tablet].endpoint);
    let target = endpoints.find(|endpoint| **endpoint != leader).context("no second tablet")?;
    client.admin().add_replica(large_table(), vec![0], target).await?;
    let started = Instant::now();
    let line_time = Duration::from_secs(copied_bytes) / BYTES_PER_SECOND;
    while in_sync_replicas(&client, LARGE_TABLE).await? < 2 {
        ensure!(started.elapsed() < line_time * 10 + REPLICATION_TIMEOUT, "the copy has stalled");
        measure_puts(&client, &live, probe.as_ref(), &mut copying).await?;
    }
    let copy_time = started.elapsed();
    verify_replica(&client, target, written).await?;

    let idle_p99 = idle.quantile(990);
    let p99 = copying.quantile(990);
    println!(
        "{source:?}: {} MB in {copy_time:.1?}; p50 {:.1?} and p99 {idle_p99:.1?} before, \
         {:.1?} and {p99:.1?} during the copy, a ratio of {:.2}",
        copied_bytes / 1_000_000,
        idle.median(),
        copying.median(),
        p99.div_duration_f64(idle_p99)
    );

    let sent_snapshot = !cluster.log_lines_containing("sends a snapshot").is_empty();
    Ok(vec![
        Promise::new(
            format!("the source was the {source:?}"),
            sent_snapshot == (source == Source::Snapshot),
        ),
        Promise::within("p99 of puts during the copy", p99, MAX_LATENCY_RATIO * idle_p99),
        Promise::within("the copy", copy_time, MAX_SLOWDOWN * line_time),
    ])
}

/// Makes the new replica the leader, and reads all of its rows.
async fn verify_replica(client: &Client, endpoint: &str, written: RowDigest) -> Result<()> {
    let tid = client.table(DB, LARGE_TABLE).await?.tid();
    until_ok("the new replica leads", REPLICATION_TIMEOUT, async || {
        if !client.admin().leads(tid, 0, endpoint).await? {
            client.admin().hand_over(tid, 0, endpoint).await?;
            bail!("{endpoint} does not lead yet");
        }
        Ok(())
    })
    .await?;
    written.verify(client, LARGE_TABLE, "").await
}

/// Creates the table that is copied, and returns the digest of its rows. Random values cannot be compressed.
async fn fill_large_table(plan: Plan, client: &Client) -> Result<RowDigest> {
    let table = create_table(client, LARGE_TABLE, 1, 1).await?;
    let count = plan.sizes.copied_mb * 1_000_000 / ROW_BYTES as u64;
    let mut random = rand::rngs::StdRng::seed_from_u64(plan.seed);

    let mut written = RowDigest::default();
    let rows = (0..count).map(|n| {
        let mut value = vec![0; ROW_BYTES];
        random.fill_bytes(&mut value);
        written.row(&table, format!("key-{n}"), value, 1)
    });
    fill(client, &table, rows, ROWS_PER_REQUEST).await?;
    Ok(written)
}

/// Waits until the snapshot, if any, is complete, and the tablets have stopped writing.
///
/// After their start and after a bulk load, tablets preallocate log segments in the background. On their shared disk,
/// that can delay a follower's sync enough to remove it from an in-sync set, and it distorts the baseline latency.
async fn await_idle_tablets(cluster: &Cluster, client: &Client) -> Result<()> {
    until_ok("the tablets are idle", IDLE_TIMEOUT, async || {
        let operations = client.admin().show_op_status("", "", None).await?.ops;
        ensure!(operations.iter().all(|operation| operation.end_time != 0), "{operations:?}");

        let before = bytes_written_by_tablets(cluster)?;
        tokio::time::sleep(IDLE_INTERVAL).await;
        let written = bytes_written_by_tablets(cluster)? - before;
        ensure!(written < MAX_IDLE_BYTES, "the tablets wrote {written} bytes in {IDLE_INTERVAL:?}");
        Ok(())
    })
    .await
}

fn bytes_written_by_tablets(cluster: &Cluster) -> Result<u64> {
    let written = |tablet| {
        cluster.proc_stat(tablet, "io", "wchar:").context("cannot read a tablet's I/O counters")
    };
    cluster.servers_with_role(Role::Tablet).into_iter().map(written).sum()
}

/// Times a few puts to each partition of the live table, and checks that all its replicas are still in sync.
async fn measure_puts(
    client: &Client,
    live: &TableHandle,
    probe: Option<&StallProbe>,
    latencies: &mut Gaps,
) -> Result<()> {
    let started = Instant::now();
    for key in key_per_partition(live, "key").into_iter().cycle().take(PUTS_PER_CHECK) {
        tokio::time::sleep(PUT_PAUSE).await;
        let sent_at = Instant::now();
        observe(live, None, client.put(live, vec![live.plain(key, "value", 1)])).await?;
        latencies.add(sent_at.elapsed(), "");
    }

    if in_sync_replicas(client, LIVE_TABLE).await? == LIVE_REPLICAS {
        return Ok(());
    }
    check_removal(client, probe, started - REMOVAL_DELAY..Instant::now()).await
}

/// Fails because a replica of the live table has left its in-sync set, unless the idle disk stalled during `period`.
///
/// Such a stall can begin after the sync of one follower and before that of the other. The leader then rightly removes
/// the second follower for being late, whether or not a copy is running.
async fn check_removal(
    client: &Client,
    probe: Option<&StallProbe>,
    period: Range<Instant>,
) -> Result<()> {
    let stall = probe.map(|probe| probe.idle_disk_stall(&period)).unwrap_or_default();
    if stall.is_zero() {
        if let Some(probe) = probe {
            println!("before the removal, {}", probe.longest_since(period.start));
        }
        let filter = ShowTimelineRequest { kinds: vec!["in-sync".into()], ..Default::default() };
        let events = client.admin().show_timeline(&filter).await?.events;
        bail!("a replica of the other table has left its in-sync set: {events:#?}");
    }

    println!("a replica left its in-sync set after the idle disk had stalled for {stall:.0?}");
    until_ok("the replica has rejoined", REJOIN_TIMEOUT, async || {
        let in_sync = in_sync_replicas(client, LIVE_TABLE).await?;
        ensure!(in_sync == LIVE_REPLICAS, "{in_sync} of {LIVE_REPLICAS} replicas are in sync");
        Ok(())
    })
    .await
}

async fn in_sync_replicas(client: &Client, table: &str) -> Result<usize> {
    let partitions = partitions(client, table).await?;
    Ok(partitions.iter().flat_map(|row| &row.replicas).filter(|replica| replica.in_sync).count())
}

async fn partitions(client: &Client, table: &str) -> Result<Vec<PartitionRow>> {
    let listing = client.admin().show_table(DB, table, false).await?;
    Ok(listing.tables.into_iter().flat_map(|table| table.partitions).collect())
}

fn large_table() -> TableName {
    TableName { db: DB.into(), name: LARGE_TABLE.into(), tid: 0 }
}
