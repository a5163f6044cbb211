//! Runs every command that changes tables, and every operation, once. Each must succeed and respond as in the
//! reference.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_client::Client;

use crate::cluster::Role;
use crate::drills::stage::Stage;
use crate::workload::{await_fully_replicated, run_job};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs all commands in the new database `database`, and leaves its tables and rows in place for later checks. Returns
/// the number of commands.
pub async fn run_all(stage: &Stage, database: &str) -> Result<usize> {
    let exercise = Exercise { stage, database, command_count: Cell::new(0) };
    exercise.run_table_commands().await?;
    exercise.run_operations().await?;
    exercise.run_jobs().await?;
    Ok(exercise.command_count.get())
}

struct Exercise<'a> {
    stage: &'a Stage,
    database: &'a str,
    command_count: Cell<usize>,
}

impl Exercise<'_> {
    fn run_command(&self, line: &str) -> Result<String> {
        let database = format!("--database={}", self.database);
        self.stage.cluster.ns_client(&[&format!("--cmd={line}"), &database])
    }

    /// Retries a command until the tablet has learned that the index is complete, which happens only after the
    /// operation has finished.
    async fn await_index_filled(&self, line: &str) -> Result<()> {
        let started = Instant::now();
        while self.run_command(line)?.contains("the index is being filled") {
            ensure!(
                started.elapsed() < WAIT_TIMEOUT,
                "the index of '{line}' is still being filled"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// Runs a command, and checks that a line of its output starts with `expected`.
    fn expect_output(&self, line: &str, expected: &str) -> Result<()> {
        let printed = self.run_command(line)?;
        let is_expected =
            printed.lines().any(|output_line| output_line.trim_start().starts_with(expected));
        self.command_count.set(self.command_count.get() + 1);
        ensure!(is_expected, "'{line}' printed unexpected output: {printed}");
        Ok(())
    }

    async fn run_table_commands(&self) -> Result<()> {
        self.stage.client.admin().create_db(self.database).await?;
        for (line, expected) in [
            ("createdb other", "Create database other ok"),
            ("dropdb other", "Drop database other ok"),
            ("create flow 0 2 3 read=confirm min_insync=2", "Create table ok"),
            (
                "create rows latest:100 2 3 card:string:index mcc:string:index value:float",
                "Create table ok",
            ),
            ("create gone 0 2 3", "Create table ok"),
            ("drop gone", "drop ok"),
        ] {
            self.expect_output(line, expected)?;
        }

        await_fully_replicated(&self.stage.client, WAIT_TIMEOUT).await?;
        for (line, expected) in [
            ("put flow k1 1 v1", "Put ok"),
            ("put rows 5 c1 m1 1.5", "Put ok"),
            ("put rows 6 c1 m2 2.5", "Put ok"),
            ("addtablefield rows more string", "add table field ok"),
            ("put rows 7 c1 m1 3.5 extra", "Put ok"),
            ("addindex rows more", "addindex ok"),
        ] {
            self.expect_output(line, expected)?;
        }

        await_operations(&self.stage.client).await?;
        self.await_index_filled("count rows extra more").await?;
        for (line, expected) in [
            ("count rows extra more", "count: 1"),
            ("delete rows m2 mcc", "delete ok"),
            ("count rows c1 card", "count: 2"),
            ("deleteindex rows mcc", "delete index ok"),
            ("setttl flow latest 5", "Set ttl ok"),
            ("scan flow k1 0 0", "1"),
        ] {
            self.expect_output(line, expected)?;
        }
        Ok(())
    }

    async fn run_operations(&self) -> Result<()> {
        let admin = self.stage.client.admin();
        let reply = admin.show_table(self.database, "flow", false).await?;
        let replicas = &reply.tables.first().context("no table")?.partitions[0].replicas;
        let has_replica =
            |endpoint: &String| replicas.iter().any(|replica| replica.endpoint == *endpoint);
        let tablets = self.stage.cluster.servers_with_role(Role::Tablet).into_iter();
        let mut tablets = tablets.map(|server| self.stage.cluster.servers[server].endpoint.clone());
        let spare = tablets
            .find(|endpoint| !has_replica(endpoint))
            .context("every tablet has a replica")?;
        let follower = replicas
            .iter()
            .find(|replica| !replica.leader)
            .context("no follower")?
            .endpoint
            .clone();

        // Most of these operations are rejected while `auto_failover` is on.
        self.expect_output("confset auto_failover false", "set auto_failover ok")?;
        for (line, expected) in [
            ("makesnapshot flow 0".to_owned(), "MakeSnapshot ok"),
            (format!("changeleader flow 0 {follower}"), "change leader ok"),
            (format!("addreplica flow 0 {spare}"), "AddReplica ok"),
            (format!("delreplica flow 0 {spare}"), "DelReplica ok"),
            ("changeleader flow 0 auto".to_owned(), "change leader ok"),
            (format!("updatetablealive flow * {spare} yes"), ""),
            (format!("offlineendpoint {spare}"), "offline endpoint ok"),
            (format!("recoverendpoint {spare}"), "recover endpoint ok"),
            (format!("recovertable flow 0 {follower}"), "recover table ok"),
        ] {
            self.expect_output(&line, expected)?;
            await_operations(&self.stage.client).await?;
        }

        self.expect_output("confset auto_failover true", "set auto_failover ok")?;
        await_fully_replicated(&self.stage.client, WAIT_TIMEOUT).await?;
        self.expect_output("deleteop done", "Delete op ok!")
    }

    async fn run_jobs(&self) -> Result<()> {
        run_job(&self.stage.client, "scaleout", &[]).await?;
        run_job(&self.stage.client, "recoverdata", &[]).await
    }
}

/// Waits until every operation has succeeded.
pub async fn await_operations(client: &Client) -> Result<()> {
    let started = Instant::now();
    loop {
        let ops = client.admin().show_op_status("", "", None).await?.ops;
        if let Some(failed) = ops.iter().find(|op| op.status == "kFailed") {
            anyhow::bail!("an operation has failed: {failed:?}");
        }
        let Some(op) = ops.iter().find(|op| op.end_time == 0) else { return Ok(()) };
        ensure!(started.elapsed() < WAIT_TIMEOUT, "{op:?} did not finish");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
