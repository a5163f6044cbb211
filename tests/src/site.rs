//! Operates one cluster of a replication group through the command line, as an operator would.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;
use stela_common::clock::wall_ms;
use tokio::process::Command;

use crate::cluster::{Cluster, stela};
use crate::wait::until_ok;

pub const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

/// Returns the command `stela LINE` for a cluster. The words of `line` contain no spaces.
pub fn command(cluster: &Cluster, line: &str) -> Result<Command> {
    let mut command = Command::from(stela()?);
    command
        .args(line.split(' '))
        .args(["--nameservers", cluster.nameservers()])
        .stdin(Stdio::null())
        .kill_on_drop(true);
    Ok(command)
}

/// Runs a command, and returns its standard output. An error has all of its output.
pub async fn run(cluster: &Cluster, line: &str) -> Result<String> {
    let output = command(cluster, line)?.output().await?;
    let [stdout, stderr] =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    ensure!(output.status.success(), "stela {line}: {stdout}{stderr}");
    Ok(stdout)
}

/// Runs a command that must fail with an error that contains `expected`.
pub async fn run_rejected(cluster: &Cluster, line: &str, expected: &str) -> Result<()> {
    match run(cluster, line).await {
        Ok(output) => bail!("stela {line} succeeded: {output}"),
        Err(error) if error.to_string().contains(expected) => {
            println!("{}", error.to_string().trim_end())
        }
        Err(error) => return Err(error.context(format!("the error lacks '{expected}'"))),
    }
    Ok(())
}

/// Runs a command, and returns the rows of the first table that it prints.
pub async fn rows(cluster: &Cluster, line: &str) -> Result<Vec<Value>> {
    let output = run(cluster, &format!("{line} --output json")).await?;
    Ok(serde_json::from_str(output.lines().next().context("no output")?)?)
}

/// Waits until all standbys of a primary follow it, and have every write that it has acknowledged by now.
pub async fn await_standbys(primary: &Cluster) -> Result<()> {
    let admin = primary.client().await?.admin();
    let now = wall_ms();
    until_ok("the standbys have caught up", WAIT_TIMEOUT, async || {
        let status = admin.show_replication().await?;
        ensure!(
            status.clusters.iter().any(|row| row.is_self && row.is_primary),
            "the cluster is not the primary"
        );

        for standby in status.standbys() {
            let lagging = standby.tables.iter().find(|table| table.complete_until <= now);
            ensure!(
                standby.connected && standby.follows && lagging.is_none(),
                "{}: {} {lagging:?}",
                standby.alias,
                standby.problem
            );
        }
        Ok(())
    })
    .await
}

/// Returns the values of the rows that a cluster has saved to `lost+found` for a table, given as `db.table`.
pub async fn saved_rows(cluster: &Cluster, table: &str) -> Result<Vec<String>> {
    let mut values = Vec::new();
    for file in rows(cluster, "lost list").await?.iter().filter(|file| file["table"] == table) {
        let [endpoint, name] =
            ["endpoint", "name"].map(|column| file[column].as_str().unwrap_or_default());
        let saved = rows(cluster, &format!("lost show {endpoint} {name}")).await?;
        values.extend(saved.iter().filter_map(|row| row["value"].as_str()).map(str::to_owned));
    }
    Ok(values)
}
