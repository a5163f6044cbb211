//! Suspends tablets at default timeouts, and checks the consequences of a suspicion, which marks a tablet as offline
//! before its lease has expired (R18b).
//!
//! Pass:
//! * A table change is confirmed only after the lease of a suspected tablet has expired, because that tablet could
//!   still serve requests with the old definition. The change does not wait for a tablet without a lease.
//! * A tablet that returns immediately after its suspicion doubles the silence timeout of the other tablets too.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_client::{Client, TableHandle};
use stela_proto::nameserver::TabletRow;
use stela_types::schema::Ttl;

use crate::cluster::{Cluster, Role, Setup};
use crate::drills::promise::Promise;
use crate::drills::{Outcome, Plan, verdict};
use crate::wait::until_ok;
use crate::workload::{await_fully_replicated, create_table};

/// The default of `--tablet_silence_timeout`.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(500);
/// The default interval of heartbeats. A tablet's silence may begin this long before it is suspended.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let cluster = Cluster::start(&Setup::production()).await?;
    let scenario = Box::pin(run_scenario(&cluster)).await;
    Ok(verdict::conclude(plan, cluster, scenario))
}

async fn run_scenario(cluster: &Cluster) -> Result<Vec<Promise>> {
    let client = cluster.client().await?;
    let table = create_table(&client, "suspicion", 3, 3).await?;
    await_fully_replicated(&client, WAIT_TIMEOUT).await?;

    let tablets = cluster.servers_with_role(Role::Tablet);
    let tablet = |number: usize| Tablet { cluster, client: &client, at: tablets[number] };
    let mut promises = change_table_during_suspicion(&tablet(0), &table).await?;
    promises.extend(back_off_after_false_suspicion(&tablet(1), &tablet(2)).await?);
    Ok(promises)
}

async fn change_table_during_suspicion(
    tablet: &Tablet<'_>,
    table: &TableHandle,
) -> Result<Vec<Promise>> {
    tablet.pause_until_suspected().await?;
    table.set_ttl(Ttl::either(0, 100), None).await?;
    let had_lease = tablet.row().await?.leased;

    // A change that waits in vain ends with this warning.
    table.set_ttl(Ttl::either(0, 200), None).await?;
    let timeouts = tablet.cluster.log_lines_containing("not all tablets have confirmed");
    tablet.resume().await?;

    Ok(vec![
        Promise::new("a table change waits for the lease of a suspected tablet", !had_lease),
        Promise::new("no table change waits for a tablet without a lease", timeouts.is_empty()),
    ])
}

async fn back_off_after_false_suspicion(
    returning: &Tablet<'_>,
    other: &Tablet<'_>,
) -> Result<Vec<Promise>> {
    returning.pause_until_suspected().await?;
    returning.resume().await?;
    let is_logged = !returning.cluster.log_lines_containing("silence_timeout=1s").is_empty();

    let suspected_after = other.pause_until_suspected().await?;
    other.resume().await?;

    let earliest = 2 * SILENCE_TIMEOUT - HEARTBEAT_INTERVAL;
    let description = format!(
        "the next suspicion of another tablet takes at least {earliest:?} ({suspected_after:.3?})"
    );
    Ok(vec![
        Promise::new("the nameserver logs the doubled silence timeout", is_logged),
        Promise::new(description, suspected_after >= earliest),
    ])
}

/// One tablet, and the client that observes it.
struct Tablet<'a> {
    cluster: &'a Cluster,
    client: &'a Client,
    at: usize,
}

impl Tablet<'_> {
    /// Returns the tablet's row in `showtablet`.
    async fn row(&self) -> Result<TabletRow> {
        let endpoint = &self.cluster.servers[self.at].endpoint;
        let tablets = self.client.admin().show_tablet().await?.tablets;
        tablets
            .into_iter()
            .find(|row| row.endpoint == *endpoint)
            .context("the tablet is not listed")
    }

    /// Suspends the tablet, and returns the time until it is offline. Fails unless it still has its lease by then.
    async fn pause_until_suspected(&self) -> Result<Duration> {
        let paused_at = Instant::now();
        self.cluster.pause(self.at)?;

        let row = until_ok("the suspended tablet is offline", WAIT_TIMEOUT, async || {
            let row = self.row().await?;
            ensure!(!row.healthy, "it is healthy");
            Ok(row)
        })
        .await?;
        let elapsed = paused_at.elapsed();

        ensure!(row.leased, "the tablet was not suspected, but lost its lease after {elapsed:?}");
        Ok(elapsed)
    }

    /// Resumes the tablet, and waits until all of its replicas are in sync.
    async fn resume(&self) -> Result<()> {
        self.cluster.resume(self.at)?;
        until_ok("the resumed tablet is healthy", WAIT_TIMEOUT, async || {
            ensure!(self.row().await?.healthy, "it is offline");
            Ok(())
        })
        .await?;
        await_fully_replicated(self.client, WAIT_TIMEOUT).await.map(drop)
    }
}
