//! Kills a server at each failpoint of a split in turn, and restarts it.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rand::seq::SliceRandom as _;
use stela_common::fs;

use super::{FINAL_PARTITIONS, INITIAL_PARTITIONS};
use crate::drills::promise::Promise;
use crate::drills::stage::Stage;
use crate::faults::points;
use crate::site;
use crate::wait::until_ok;
use crate::workload::{DB, create_table};

const SPLIT_TIMEOUT: Duration = Duration::from_secs(120);
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The failpoints of a split, and how many kills there have been.
pub(super) struct Killer {
    dir: PathBuf,
    failpoints: Vec<String>,
    kills: usize,
}

impl Killer {
    /// Splits a small table without faults, to learn which failpoints the servers pass.
    pub(super) async fn discover(stage: &mut Stage, dir: &Path) -> Result<Self> {
        let table = create_table(&stage.client, "probe", 1, 3).await?;
        stage.client.put(&table, vec![table.plain("key", "value", 1)]).await?;
        stage.await_fully_replicated().await?;
        site::run(&stage.cluster, &format!("table split {DB}.probe --partitions 2 --wait")).await?;

        let mut failpoints: Vec<String> = points::passed(dir).into_iter().collect();
        failpoints.retain(|name| name.to_lowercase().contains("split"));
        let on_tablets = failpoints.iter().filter(|name| name.starts_with("tablet.")).count();
        ensure!(
            (1..failpoints.len()).contains(&on_tablets),
            "tablets or nameservers have no failpoints: {failpoints:?}"
        );

        failpoints.shuffle(&mut stage.random);
        Ok(Self { dir: dir.to_owned(), failpoints, kills: 0 })
    }

    /// Splits a table. One failpoint is armed whenever all servers are running.
    pub(super) async fn split(&mut self, stage: &mut Stage, table: &str) -> Result<()> {
        let admin = stage.client.admin();
        let partitions = stage.client.table(DB, table).await?.schema().partition_num;
        ensure!(partitions == INITIAL_PARTITIONS, "the table has {partitions} partitions");

        // A busy machine can briefly take a replica out of sync, and the split is then refused.
        let job_id = until_ok("the split has started", SPLIT_TIMEOUT, async || {
            Ok(admin.split_table(DB, table, FINAL_PARTITIONS).await?.job)
        })
        .await?;

        let started = Instant::now();
        points::arm(&self.dir, self.failpoint())?;
        loop {
            if !points::is_armed(&self.dir, self.failpoint()) {
                self.restart_victim(stage).await?;
                points::arm(&self.dir, self.failpoint())?;
            }

            let job = admin.show_jobs(job_id).await?.jobs.pop().context("the job is not listed")?;
            if job.end_time != 0 {
                ensure!(job.status == "kDone", "the job did not succeed: {job:?}");
                break;
            }
            ensure!(started.elapsed() < SPLIT_TIMEOUT, "the job is stuck: {job:?}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        // If the failpoint's file is gone, a server has reached it since the last check.
        if fs::remove_file(self.dir.join(self.failpoint())).is_err() {
            self.restart_victim(stage).await?;
        }
        println!("{table} has split in {:.1?}", started.elapsed());
        stage.await_fully_replicated().await?;
        Ok(())
    }

    /// Returns the criterion that every failpoint has killed a server.
    pub(super) fn coverage(&self) -> Promise {
        let summary = format!("{} kills cover all {} steps", self.kills, self.failpoints.len());
        Promise::new(summary, self.kills >= self.failpoints.len())
    }

    fn failpoint(&self) -> &str {
        &self.failpoints[self.kills % self.failpoints.len()]
    }

    /// Restarts the server that has reached the armed failpoint, and advances to the next one.
    async fn restart_victim(&mut self, stage: &mut Stage) -> Result<()> {
        let cluster = &mut stage.cluster;
        let victim = until_ok("a server has exited", EXIT_TIMEOUT, async || {
            let mut servers = 0..cluster.servers.len();
            servers
                .find(|index| matches!(cluster.reap(*index), Ok(true)))
                .context("all are running")
        })
        .await?;

        let event =
            format!("{} was killed at {}", cluster.servers[victim].endpoint, self.failpoint());
        println!("{event}");
        stage.history.note(&event);
        self.kills += 1;

        cluster.launch(victim)?;
        cluster.await_ready(victim).await
    }
}
