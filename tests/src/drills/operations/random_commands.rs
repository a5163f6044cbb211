//! Runs random operator commands under load, with `auto_failover` off: `offlineendpoint`, `recoverendpoint`, `migrate`,
//! `changeleader`, `recovertable`, `updatetablealive` and `makesnapshot`.
//!
//! Pass: at the end, every partition has three in-sync replicas, and every tablet hosts exactly the replicas that the
//! catalog lists. No partition had two leaders in one epoch, no data is lost, and every command returned a documented
//! response.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use stela_proto::tablet as tp;

use crate::cluster::{Role, Setup};
use crate::drills::promise::Promise;
use crate::drills::stage::{PARTITIONS, Stage, StageConfig, TABLES};
use crate::drills::{Outcome, Plan};
use crate::workload::DB;

/// The maximum pause between two commands.
const MAX_PAUSE_MS: u64 = 300;
/// The drill continues until this many commands have succeeded.
const MIN_SUCCESSFUL_COMMANDS: usize = 30;
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let setup = Setup { tablets: 4, ..Setup::default() };
    let mut stage = Stage::start(plan, StageConfig { setup, ..StageConfig::default() }).await?;
    stage.client.admin().conf_set("auto_failover", "false").await?;
    let tablets: Vec<String> = stage
        .cluster
        .servers_with_role(Role::Tablet)
        .into_iter()
        .map(|index| stage.cluster.servers[index].endpoint.clone())
        .collect();

    let mut outcome_counts: BTreeMap<(String, bool), usize> = BTreeMap::new();
    let mut undocumented = Vec::new();
    let mut steps = 0;
    let mut succeeded = 0;
    while succeeded < MIN_SUCCESSFUL_COMMANDS || plan.should_continue(steps, stage.elapsed(), 600) {
        steps += 1;
        let (success_prefix, line) = random_command(&mut stage, &tablets);
        let output =
            stage.cluster.ns_client(&[&format!("--cmd={line}"), &format!("--database={DB}")])?;
        let response =
            output.lines().rfind(|line| !line.starts_with("ns leader:")).unwrap_or_default();

        let is_success = response.starts_with(success_prefix);
        succeeded += usize::from(is_success);
        let command_name = line.split(' ').next().unwrap_or_default().to_owned();
        *outcome_counts.entry((command_name, is_success)).or_default() += 1;
        if !is_success && !response.contains("error msg") {
            undocumented.push(format!("{line}: {response}"));
        }

        let pause = stage.random.random_range(0..MAX_PAUSE_MS);
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }

    for ((command_name, is_success), count) in &outcome_counts {
        println!(
            "{command_name:16} {} {count}",
            if *is_success { "carried out" } else { "refused    " }
        );
    }

    let deviation = recover_tablets(&stage, &tablets).await?;

    let servers = stage.cluster.servers_with_role(Role::Tablet).into_iter();
    let logs: Vec<String> = servers.map(|index| stage.cluster.servers[index].printed()).collect();
    let (epochs, split_brain_epochs) = find_split_brain(&logs);
    println!("{epochs} epochs were served");
    let promises = [
        Promise::new("the tablets have logged the epochs that they served", epochs > 0),
        Promise::new(
            format!("every replica is where it should be ({deviation:?})"),
            deviation.is_none(),
        ),
        Promise::new(
            format!("one leader in each epoch ({split_brain_epochs:?})"),
            split_brain_epochs.is_empty(),
        ),
        Promise::new(
            format!("documented answers only ({undocumented:?})"),
            undocumented.is_empty(),
        ),
    ];
    stage.conclude(&promises).await
}

/// Recovers all tablets with manual commands, and waits for the desired state. Returns the deviation that remains.
async fn recover_tablets(stage: &Stage, tablets: &[String]) -> Result<Option<String>> {
    let started = Instant::now();
    for tablet in tablets {
        await_ops(stage).await?;
        stage.client.admin().recover_endpoint(tablet, false, 0).await?;
    }
    await_ops(stage).await?;

    let deviation = loop {
        match find_deviation(stage).await? {
            None => break None,
            deviation if started.elapsed() > SETTLE_TIMEOUT => break deviation,
            _ => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    };
    println!("the desired state was reached {:.1?} after the last command", started.elapsed());
    Ok(deviation)
}

/// Returns the prefix of the success response and the command line of a random command.
fn random_command(stage: &mut Stage, tablets: &[String]) -> (&'static str, String) {
    let random = &mut stage.random;
    let pid = random.random_range(0..PARTITIONS);
    let table = TABLES.choose(random).copied().unwrap_or_default();
    let endpoint = tablets.choose(random).cloned().unwrap_or_default();
    let other = tablets.choose(random).cloned().unwrap_or_default();

    match random.random_range(0..20) {
        0 => ("offline endpoint ok", format!("offlineendpoint {endpoint}")),
        1..=4 => ("recover endpoint ok", format!("recoverendpoint {endpoint}")),
        5 => ("recover endpoint ok", format!("recoverendpoint {endpoint} true 2")),
        6..=10 if endpoint != other => {
            ("partition migrate ok", format!("migrate {endpoint} {table} {pid} {other}"))
        }
        11..=13 => ("change leader ok", format!("changeleader {table} {pid} auto")),
        14 => ("change leader ok", format!("changeleader {table} {pid} {endpoint}")),
        15 | 16 => ("recover table ok", format!("recovertable {table} {pid} {endpoint}")),
        17 => ("update ok", format!("updatetablealive {table} {pid} {endpoint} no")),
        18 => ("update ok", format!("updatetablealive {table} * {endpoint} yes")),
        _ => ("MakeSnapshot ok", format!("makesnapshot {table} {pid}")),
    }
}

/// Waits until all operations on the nameserver have finished.
pub(crate) async fn await_ops(stage: &Stage) -> Result<()> {
    let started = Instant::now();
    loop {
        let ops = stage.client.admin().show_op_status("", "", None).await?.ops;
        let Some(op) = ops.iter().find(|op| op.end_time == 0) else { return Ok(()) };
        ensure!(started.elapsed() < SETTLE_TIMEOUT, "timed out waiting for {op:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns a description of the first deviation from the desired state, or `None` if there is none.
async fn find_deviation(stage: &Stage) -> Result<Option<String>> {
    let catalog = stage.client.admin().show_table(DB, "", false).await?;
    let mut expected: BTreeMap<String, BTreeSet<(u32, u32)>> = BTreeMap::new();
    for table in &catalog.tables {
        let definition = table.table.as_ref().context("a table without a definition")?;
        for partition in &table.partitions {
            let endpoints: BTreeSet<&str> =
                partition.replicas.iter().map(|replica| replica.endpoint.as_str()).collect();
            let leaders =
                partition.replicas.iter().filter(|replica| replica.leader && replica.alive).count();
            let alive = partition.replicas.iter().all(|replica| replica.alive && replica.in_sync);
            if endpoints.len() != 3
                || partition.replicas.len() != 3
                || leaders != 1
                || !alive
                || !partition.serving
            {
                return Ok(Some(format!("{} {}: {partition:?}", definition.name, partition.pid)));
            }
            for replica_endpoint in endpoints {
                expected
                    .entry(replica_endpoint.to_owned())
                    .or_default()
                    .insert((definition.tid, partition.pid));
            }
        }
    }

    for index in stage.cluster.servers_with_role(Role::Tablet) {
        let endpoint = &stage.cluster.servers[index].endpoint;
        let request = tp::GetTableStatusRequest::default();
        let mut tablet = stage.cluster.tablet_at(index, 0)?;
        let rows = tablet.get_table_status(request).await?.into_inner().rows;
        let hosted: BTreeSet<(u32, u32)> =
            rows.iter().map(|replica| (replica.tid, replica.pid)).collect();
        let expected = expected.get(endpoint).cloned().unwrap_or_default();
        if hosted != expected {
            return Ok(Some(format!("{endpoint} has {hosted:?}, not {expected:?}")));
        }
    }
    Ok(None)
}

/// Parses the tablets' logs. Returns the number of partition epochs that had a leader, and the epochs that had more
/// than one.
fn find_split_brain(logs: &[String]) -> (usize, Vec<String>) {
    let mut served: BTreeMap<String, BTreeSet<usize>> = BTreeMap::new();
    for (tablet, text) in logs.iter().enumerate() {
        for (_, fields) in text.lines().filter_map(|line| line.split_once("serves as leader")) {
            let field = |name: &str| {
                let word = fields.split_whitespace().find_map(|word| word.strip_prefix(name));
                word.unwrap_or_default().to_owned()
            };
            let epoch = format!("{} epoch {}", field("key="), field("epoch="));
            served.entry(epoch).or_default().insert(tablet);
        }
    }

    let epochs = served.len();
    let contested = served.into_iter().filter(|(_, tablets)| tablets.len() > 1);
    (epochs, contested.map(|(epoch, _)| epoch).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epoch_with_two_leaders_is_detected() {
        let line = |key: &str, epoch| {
            format!("t INFO x: serves as leader key={key} epoch={epoch} start=3\n")
        };
        let a = format!("{}{}", line("1_0", 1), line("1_1", 1));
        assert_eq!(find_split_brain(&[a.clone(), line("1_0", 2)]), (3, vec![]));
        assert_eq!(find_split_brain(&[a, line("1_1", 1)]), (2, vec!["1_1 epoch 1".to_owned()]));
    }
}
