//! Replays the section "Downtime and Recovery" of the operators' document as two terminal sessions, and compares them
//! with golden files. The first session covers automatic mode up to `showtable` after the failover, and then runs
//! `showtable` again through a pipe. The second covers manual mode to the end of the section, including the one-click
//! recovery and the manual data recovery after all replicas were down.
//!
//! Values that differ from run to run are masked: endpoints become letters in order of appearance, and the columns with
//! ids, ages, times and counts become `*`. Consecutive spaces are collapsed, because the column widths depend on the
//! endpoints. The operations of one failover are sorted, because their order depends on which component first detects
//! that the tablet is down.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use stela_client::Client;
use stela_proto::nameserver::PartitionRow;
use stela_test_support::process::Terminal;

use crate::cluster::{Cluster, Role, Setup, stela};
use crate::drills::{Outcome, Plan};
use crate::workload::{await_fully_replicated, create_table};

const AUTOMATIC_MODE_GOLDEN: &str = include_str!("../../../golden/downtime_and_recovery.txt");
const MANUAL_MODE_GOLDEN: &str = include_str!("../../../golden/manual_mode.txt");
/// Columns whose cells are masked.
const MASKED_COLUMNS: [&str; 10] = [
    "tid",
    "offset",
    "record_cnt",
    "memused",
    "age",
    "op_id",
    "start_time",
    "execute_time",
    "end_time",
    "diskused",
];

pub(crate) async fn run(_: Plan) -> Result<Outcome> {
    let mut cluster = Cluster::start(&Setup::default()).await?;
    let client = cluster.client().await?;
    create_table(&client, "flow", 2, 3).await?;
    await_fully_replicated(&client, Duration::from_secs(30)).await?;

    // A tablet that was slow to create its replicas may have left and rejoined their in-sync sets. Delete those
    // operations, so that they do not appear in the transcript.
    await_ops(&client).await?;
    client.admin().delete_ops("done", "").await?;

    let reply = client.admin().show_table("drill", "flow", false).await?;
    let partition = reply
        .tables
        .first()
        .and_then(|table| table.partitions.first())
        .context("the table has no partition")?;
    let victim = partition
        .replicas
        .iter()
        .find(|replica| replica.leader)
        .context("no leader")?
        .endpoint
        .clone();

    let mut command = stela()?;
    command.arg("--role=ns_client").arg(format!("--zk_cluster={}", cluster.nameservers()));
    command.arg("--zk_root_path=/openmldb");
    let mut terminal = Terminal::start(command)?;
    let mut text = terminal.until_prompt()?;
    let mut enter = |line: &str, text: &mut String| -> Result<String> {
        terminal.type_line(line)?;
        let output = terminal.until_prompt()?;
        text.push_str(&output);
        Ok(output)
    };

    for line in [
        "use drill",
        "confget",
        "confset auto_failover false",
        "confget auto_failover",
        "confset auto_failover true",
    ] {
        enter(line, &mut text)?;
    }
    enter(&format!("offlineendpoint {victim}"), &mut text)?;
    enter("showtablet", &mut text)?;
    enter("showtable", &mut text)?;

    let server = cluster.find(&victim).context("unknown tablet")?;
    cluster.kill(server)?;
    await_failover(&client, &victim).await?;
    for line in ["showtablet", "showtable", "showopstatus"] {
        enter(line, &mut text)?;
    }

    let mut endpoints = BTreeMap::new();
    let actual = mask(&text, &mut endpoints);
    let mut passed = matches_golden("in a terminal", &actual, AUTOMATIC_MODE_GOLDEN);

    passed &= check_piped(&cluster, &mut endpoints)?;

    cluster.launch(server)?;
    cluster.await_ready(server).await?;
    await_fully_replicated(&client, Duration::from_secs(30)).await?;
    passed &= run_manual_mode(&mut cluster, &client).await?;
    ensure!(cluster.panics().is_empty(), "a server panicked: {:?}", cluster.panics());
    Ok(if passed { Outcome::Pass } else { Outcome::Fail })
}

/// Returns whether `showtable` prints the same table through a pipe as it did in the terminal after the failover.
fn check_piped(cluster: &Cluster, endpoints: &mut BTreeMap<String, char>) -> Result<bool> {
    let piped = run_piped(cluster, "use drill\nshowtable flow\n")?;
    let actual = mask(&piped, endpoints);

    let table = command_output(AUTOMATIC_MODE_GOLDEN, "> showtable", 2).unwrap_or_default();
    let expected = format!("ns leader: A\nUse database: drill\n{table}");
    let actual = actual
        .lines()
        .skip_while(|line| line.starts_with("Welcome"))
        .map(|line| format!("{line}\n"))
        .collect::<String>();
    Ok(matches_golden("through a pipe", &actual, &expected))
}

/// Runs the document's commands for manual mode. Returns whether the transcript matches and the one-click recovery
/// succeeded.
async fn run_manual_mode(cluster: &mut Cluster, client: &Client) -> Result<bool> {
    let leader = |partition: &PartitionRow| {
        let leader = partition.replicas.iter().find(|replica| replica.leader && replica.alive);
        leader.map(|replica| replica.endpoint.clone()).unwrap_or_default()
    };

    let mut command = stela()?;
    command.arg("--role=ns_client");
    command.arg(format!("--zk_cluster={}", cluster.nameservers()));
    let mut terminal = Terminal::start(command)?;
    terminal.until_prompt()?;
    let mut text = String::new();
    let mut enter = |line: String, text: &mut String| -> Result<()> {
        terminal.type_line(&line)?;
        text.push_str(&terminal.until_prompt()?);
        Ok(())
    };

    enter("use drill".into(), &mut text)?;
    // Delete the operations of the previous session.
    client.admin().delete_ops("done", "").await?;
    let before = partitions(client).await?;
    let victim = leader(&before[0]);
    let follower = leader(&before[1]);
    ensure!(victim != follower, "one tablet leads both partitions");
    enter("confset auto_failover false".into(), &mut text)?;

    replay_tablet_failure(cluster, client, &victim, &mut enter, &mut text).await?;
    let finished = replay_one_click_recovery(cluster, &mut enter, &mut text).await?;
    replay_data_recovery(cluster, client, &before, &mut enter, &mut text).await?;
    enter("confset auto_failover true".into(), &mut text)?;

    let actual = mask(&text, &mut BTreeMap::new());
    Ok(matches_golden("in manual mode", &actual, MANUAL_MODE_GOLDEN) && finished)
}

/// Types a line into the terminal, and appends its output to the transcript.
type EnterLine<'a> = &'a mut dyn FnMut(String, &mut String) -> Result<()>;

/// Kills the tablet `victim`, takes it offline manually, and recovers it after its restart.
async fn replay_tablet_failure(
    cluster: &mut Cluster,
    client: &Client,
    victim: &str,
    enter: EnterLine<'_>,
    text: &mut String,
) -> Result<()> {
    insert_note(text, "# a node fails");
    let server = cluster.find(victim).context("unknown tablet")?;
    cluster.kill(server)?;
    await_partitions(client, "the other partition serves without the failed node", |partitions| {
        partitions[1].serving
            && partitions[1]
                .replicas
                .iter()
                .all(|replica| replica.in_sync != (replica.endpoint == victim))
    })
    .await?;

    // The partition leader may detect the failure before the nameservers do.
    await_offline(client, victim).await?;
    enter("showtablet".into(), text)?;
    enter(format!("offlineendpoint {victim}"), text)?;
    await_ops(client).await?;
    await_partitions(client, "both partitions are serving", |partitions| {
        partitions.iter().all(|partition| partition.serving)
    })
    .await?;
    enter("showtable".into(), text)?;
    enter("changeleader flow 0".into(), text)?;
    enter(format!("recoverendpoint {victim}"), text)?;

    insert_note(text, "# the node has recovered");
    cluster.launch(server)?;
    cluster.await_ready(server).await?;
    enter("showtablet".into(), text)?;
    enter(format!("recoverendpoint {victim}"), text)?;
    await_ops(client).await?;
    await_fully_replicated(client, Duration::from_secs(30)).await?;
    enter("showopstatus".into(), text)?;
    enter("showtable".into(), text)?;
    enter(format!("recovertable flow 0 {victim}"), text)?;
    Ok(())
}

/// Restarts all tablets, and returns whether `ops recoverdata` succeeded.
async fn replay_one_click_recovery(
    cluster: &mut Cluster,
    enter: EnterLine<'_>,
    text: &mut String,
) -> Result<bool> {
    insert_note(text, "# one-click recovery");
    restart_tablets(cluster).await?;
    enter("showtable".into(), text)?;

    let output = stela()?
        .args(["ops", "recoverdata", "--wait", "--nameservers", cluster.nameservers()])
        .stderr(Stdio::null())
        .output()?;
    let finished = output.status.success();
    insert_note(
        text,
        &format!("$ ops recoverdata --wait\nstatus {}", output.status.code().unwrap_or(-1)),
    );

    enter("showtable".into(), text)?;
    enter("confget auto_failover".into(), text)?;
    Ok(finished)
}

/// Restarts all tablets, and recovers each partition manually. `before` lists the partitions before any failure.
async fn replay_data_recovery(
    cluster: &mut Cluster,
    client: &Client,
    before: &[PartitionRow],
    enter: EnterLine<'_>,
    text: &mut String,
) -> Result<()> {
    insert_note(text, "# manual data recovery");
    restart_tablets(cluster).await?;
    enter("showtable flow".into(), text)?;
    let tablets: Vec<String> =
        before[0].replicas.iter().map(|replica| replica.endpoint.clone()).collect();
    for tablet in &tablets {
        enter(format!("updatetablealive flow * {tablet} no"), text)?;
    }

    // The operator chooses each leader, and recovers the other replicas from it.
    let tid = client.table("drill", "flow").await?.tid();
    for (pid, leader) in [(0, &tablets[1]), (1, &tablets[2])] {
        for line in
            [format!("loadtable flow {tid} {pid} 144000 8"), format!("gettablestatus {tid} {pid}")]
        {
            let masked_line = line.replace(&format!(" {tid} "), " TID ");
            let printed = tablet_client(leader, &line)?;
            insert_note(text, &format!("$ client {leader} {masked_line}\n{}", printed.trim_end()));
        }
        enter(format!("updatetablealive flow {pid} {leader} yes"), text)?;
        for other in tablets.iter().filter(|tablet| *tablet != leader) {
            enter(format!("recovertable flow {pid} {other}"), text)?;
        }
    }

    await_ops(client).await?;
    await_fully_replicated(client, Duration::from_secs(30)).await?;
    enter("showtable flow".into(), text)?;
    Ok(())
}

/// Inserts lines that do not come from the terminal into the transcript, before the last prompt.
fn insert_note(text: &mut String, lines: &str) {
    let prompt = text.rfind('\n').map_or(0, |newline| newline + 1);
    text.insert_str(prompt, &format!("{lines}\n"));
}

async fn partitions(client: &Client) -> Result<Vec<PartitionRow>> {
    let reply = client.admin().show_table("drill", "flow", false).await?;
    Ok(reply.tables.into_iter().flat_map(|table| table.partitions).collect())
}

async fn await_partitions(
    client: &Client,
    description: &str,
    holds: impl Fn(&[PartitionRow]) -> bool,
) -> Result<()> {
    let deadline = std::time::Instant::now() + Duration::from_secs(30);
    loop {
        let partitions = partitions(client).await?;
        if holds(&partitions) {
            return Ok(());
        }
        ensure!(
            std::time::Instant::now() < deadline,
            "timed out waiting until {description}: {partitions:?}"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Waits until the nameservers show a tablet as offline.
async fn await_offline(client: &Client, victim: &str) -> Result<()> {
    let deadline = std::time::Instant::now() + Duration::from_secs(30);
    loop {
        let tablets = client.admin().show_tablet().await?.tablets;
        if tablets.iter().any(|tablet| tablet.endpoint == victim && !tablet.healthy) {
            return Ok(());
        }
        ensure!(std::time::Instant::now() < deadline, "{victim} is not offline");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn await_ops(client: &Client) -> Result<()> {
    let deadline = std::time::Instant::now() + Duration::from_secs(30);
    loop {
        let ops = client.admin().show_op_status("", "", None).await?.ops;
        let Some(op) = ops.iter().find(|op| op.end_time == 0) else { return Ok(()) };
        ensure!(std::time::Instant::now() < deadline, "{op:?} did not finish");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Restarts all tablets at the same time, as after a power failure.
async fn restart_tablets(cluster: &mut Cluster) -> Result<()> {
    for server in cluster.servers_with_role(Role::Tablet) {
        cluster.kill(server)?;
    }
    cluster.launch_all().await
}

/// Runs a command of the tablet client and returns its output, in the layout that the document shows.
fn tablet_client(endpoint: &str, line: &str) -> Result<String> {
    let output = stela()?
        .args(["--role=client", "--interactive=false", "--layout=classic"])
        .arg(format!("--endpoint={endpoint}"))
        .arg(format!("--cmd={line}"))
        .output()?;
    Ok(String::from_utf8(output.stdout)?)
}

/// Waits until a tablet is shown as offline and every partition has a serving leader.
async fn await_failover(client: &Client, victim: &str) -> Result<()> {
    let deadline = std::time::Instant::now() + Duration::from_secs(30);
    loop {
        let reply = client.admin().show_table("drill", "flow", false).await?;
        let partitions: Vec<_> = reply.tables.iter().flat_map(|table| &table.partitions).collect();
        let has_failed_over = |partition: &&PartitionRow| {
            partition.serving
                && partition
                    .replicas
                    .iter()
                    .all(|replica| replica.alive == (replica.endpoint != victim))
        };
        if !partitions.is_empty() && partitions.iter().all(has_failed_over) {
            return Ok(());
        }
        ensure!(std::time::Instant::now() < deadline, "no failover: {partitions:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

fn run_piped(cluster: &Cluster, lines: &str) -> Result<String> {
    let mut child = stela()?
        .arg("--role=ns_client")
        .arg(format!("--zk_cluster={}", cluster.nameservers()))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    child.stdin.take().context("no stdin")?.write_all(lines.as_bytes())?;
    Ok(String::from_utf8(child.wait_with_output()?.stdout)?)
}

/// Returns the lines of `text` between the `nth` line that ends with `suffix` and the next prompt.
fn command_output(text: &str, suffix: &str, nth: usize) -> Option<String> {
    let mut commands = text.lines().enumerate().filter(|(_, line)| line.ends_with(suffix));
    let (command_index, _) = commands.nth(nth - 1)?;
    let output = text.lines().skip(command_index + 1).take_while(|line| !line.contains("> "));
    Some(output.map(|line| format!("{line}\n")).collect())
}

fn matches_golden(label: &str, actual: &str, expected: &str) -> bool {
    if actual == expected {
        println!("{label}: as in the document ({} lines)", actual.lines().count());
        return true;
    }

    println!("{label}: DIFFERS");
    let actual: Vec<_> = actual.lines().collect();
    let expected: Vec<_> = expected.lines().collect();
    for i in 0..actual.len().max(expected.len()) {
        let actual_line = actual.get(i).copied().unwrap_or("");
        let expected_line = expected.get(i).copied().unwrap_or("");
        if actual_line == expected_line {
            println!("    {actual_line}");
        } else {
            println!("  - {expected_line}\n  + {actual_line}");
        }
    }
    false
}

fn mask(text: &str, endpoints: &mut BTreeMap<String, char>) -> String {
    let mut header: Vec<String> = Vec::new();
    let mut rows: Vec<String> = Vec::new();
    let mut previous_line = String::new();
    let mut out = String::new();

    // The rows of a table are buffered for sorting. The added empty line flushes the last table.
    for line in text.lines().chain([""]) {
        let tokens: Vec<&str> = line.split_whitespace().collect();
        if line.starts_with("------") {
            header = previous_line.split_whitespace().map(Into::into).collect();
            out.push_str("---\n");
        } else if tokens.is_empty() || line.contains("> ") || !line.starts_with("  ") {
            if header.first().is_some_and(|column| column == "op_id") {
                rows.sort_unstable();
            }
            for row in rows.drain(..) {
                out.extend([row.as_str(), "\n"]);
            }
            header.clear();
            if line.is_empty() {
                continue;
            }

            let words: Vec<String> =
                line.split(' ').map(|token| mask_endpoint(token, endpoints)).collect();
            let line = words.join(" ");
            let line = if line.starts_with("Welcome") {
                "Welcome to openmldb with version *"
            } else {
                line.as_str()
            };
            out.extend([line.trim_end(), "\n"]);
        } else {
            let cells: Vec<String> = tokens
                .iter()
                .enumerate()
                .map(|(index, token)| match header.get(index) {
                    Some(column) if MASKED_COLUMNS.contains(&column.as_str()) && *token != "-" => {
                        "*".into()
                    }
                    _ => mask_endpoint(token, endpoints),
                })
                .collect();
            if header.is_empty() {
                out.extend([cells.join(" ").as_str(), "\n"]);
            } else {
                rows.push(cells.join(" "));
            }
        }
        previous_line = line.into();
    }
    out
}

fn mask_endpoint(token: &str, endpoints: &mut BTreeMap<String, char>) -> String {
    let is_endpoint = token.split_once(':').is_some_and(|(ip, port)| {
        ip.split('.').count() == 4
            && ip.chars().all(|c| c.is_ascii_digit() || c == '.')
            && port.parse::<u16>().is_ok()
    });
    if !is_endpoint {
        return token.into();
    }

    let next = char::from(b'A' + u8::try_from(endpoints.len()).unwrap_or(25));
    endpoints.entry(token.into()).or_insert(next).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_only_endpoints_and_variable_columns() {
        let text = "10.0.0.1:1 > showtable\n  name  tid  pid  endpoint    role\n------------\n  flow  4    0    10.0.0.2:1  leader\n10.0.0.1:1 > ";
        let got = mask(text, &mut BTreeMap::new());
        assert_eq!(got, "A > showtable\nname tid pid endpoint role\n---\nflow * 0 B leader\nA >\n");
    }

    #[test]
    fn sorts_only_operation_rows() {
        let rows = |first: &str| format!("  {first}  pid\n-------\n  2  b\n  1  a\n");
        let masked = |first: &str| mask(&rows(first), &mut BTreeMap::new());
        assert_eq!(masked("op_id"), "op_id pid\n---\n* a\n* b\n");
        assert_eq!(masked("name"), "name pid\n---\n2 b\n1 a\n");
    }
}
