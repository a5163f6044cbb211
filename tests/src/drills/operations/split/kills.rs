//! Kills a server at each failpoint of a split in turn, and restarts it. The next kill does not wait for the recovery.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rand::seq::SliceRandom as _;
use stela_client::Client;
use stela_common::fs;

use super::{FINAL_PARTITIONS, INITIAL_PARTITIONS, TABLES};
use crate::cluster::Cluster;
use crate::drills::promise::Promise;
use crate::drills::stage::Stage;
use crate::faults::points;
use crate::site;
use crate::wait::until_ok;
use crate::workload::{DB, await_fully_replicated, create_table};

const SPLIT_TIMEOUT: Duration = Duration::from_secs(120);
const SPLITS_PER_KILL: usize = 2;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The failpoints of a split, and how many servers each has killed.
pub(super) struct Killer {
    dir: PathBuf,
    kills: BTreeMap<String, usize>,
    /// The number of tables in whose split each failpoint is armed.
    rounds: usize,
}

impl Killer {
    /// Splits a small table without faults, to learn which failpoints the servers pass.
    pub(super) async fn discover(stage: &Stage, dir: &Path, rounds: usize) -> Result<Self> {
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

        let kills = failpoints.into_iter().map(|name| (name, 0)).collect();
        Ok(Self { dir: dir.to_owned(), kills, rounds })
    }

    /// Splits the table at a position of [`TABLES`], and restarts each server that a failpoint kills.
    pub(super) async fn split(&mut self, stage: &mut Stage, position: usize) -> Result<()> {
        let table = TABLES[position];
        let partitions = stage.client.table(DB, table).await?.schema().partition_num;
        ensure!(partitions == INITIAL_PARTITIONS, "the table has {partitions} partitions");

        // The failpoints are dealt to the tables in turn.
        let numbered = self.kills.keys().enumerate();
        let dealt = numbered.filter(|(number, _)| (number + position) % TABLES.len() < self.rounds);
        let mut failpoints: Vec<String> = dealt.map(|(_, name)| name.clone()).collect();
        failpoints.shuffle(&mut stage.random);

        let started = Instant::now();
        let scenario = async {
            self.run_job(&stage.client, table, failpoints.clone()).await?;

            // A failpoint whose file is gone has killed a server.
            for name in failpoints {
                points::await_reached(&self.dir, &name).await;
                let has_killed = fs::remove_file(self.dir.join(&name)).is_err();
                *self.kills.entry(name).or_default() += usize::from(has_killed);
            }
            await_fully_replicated(&stage.client, SPLIT_TIMEOUT).await.map(drop)
        };
        tokio::select! {
            outcome = scenario => outcome?,
            failure = restart_killed(&mut stage.cluster) => failure?,
        }

        println!("{table} has split in {:.1?}", started.elapsed());
        stage.cluster.launch_all().await
    }

    /// Returns the criterion that every failpoint has killed a server.
    pub(super) fn coverage(&self) -> Promise {
        let summary = format!("servers were killed at every step: {:?}", self.kills);
        Promise::new(summary, self.kills.values().all(|kills| *kills > 0))
    }

    /// Runs the job, and arms the failpoints one by one as it advances.
    async fn run_job(
        &self,
        client: &Client,
        table: &str,
        mut failpoints: Vec<String>,
    ) -> Result<()> {
        for name in failpoints.extract_if(.., |name| name.contains(".order.")) {
            points::arm(&self.dir, &name)?;
        }

        // The split is refused while a replica is out of sync.
        let admin = client.admin();
        let job_id = until_ok("the split has started", SPLIT_TIMEOUT, async || {
            Ok(admin.split_table(DB, table, FINAL_PARTITIONS).await?.job)
        })
        .await?;

        let mut unarmed = (0..).step_by(SPLITS_PER_KILL).zip(failpoints).peekable();
        let job = until_ok("the job has ended", SPLIT_TIMEOUT, async || {
            let job = admin.show_jobs(job_id).await?.jobs.pop().context("it is not listed")?;
            while let Some((_, name)) = unarmed.next_if(|(splits, _)| *splits <= job.done) {
                points::arm(&self.dir, &name)?;
            }
            ensure!(job.end_time != 0, "{job:?}");
            Ok(job)
        })
        .await?;
        ensure!(
            job.status == "kDone" && unarmed.peek().is_none(),
            "the job has ended early: {job:?}"
        );
        Ok(())
    }
}

/// Restarts servers as they exit, and returns only on an error.
async fn restart_killed(cluster: &mut Cluster) -> Result<()> {
    loop {
        for index in 0..cluster.servers.len() {
            if cluster.reap(index)? {
                cluster.launch(index)?;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
