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
    let mut cluster = Cluster::start(&Setup::default().tolerating_stragglers()).await?;
    let client = cluster.client().await?;
    create_table(&client, "flow", 2, 3).await?;
    await_fully_replicated(&client, Duration::from_secs(30)).await?;
    // A tablet that was slow to create its replicas may have left and rejoined their in-sync sets. Delete those
    // operations, so that they do not appear in the transcript.
    await_ops(&client).await?;
    client.admin().delete_ops("done", "").await?;
    let shown = client.admin().show_table("drill", "flow", false).await?;
    let partition = shown
        .tables
        .first()
        .and_then(|t| t.partitions.first())
        .context("the table has no partition")?;
    let victim =
        partition.replicas.iter().find(|r| r.leader).context("no leader")?.endpoint.clone();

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
    let at = cluster.find(&victim).context("unknown tablet")?;
    cluster.kill(at)?;
    await_failover(&client, &victim).await?;
    for line in ["showtablet", "showtable", "showopstatus"] {
        enter(line, &mut text)?;
    }

    let mut endpoints = BTreeMap::new();
    let actual = mask(&text, &mut endpoints);
    let mut passed = matches_golden("in a terminal", &actual, AUTOMATIC_MODE_GOLDEN);

    let piped = run_piped(&cluster, "use drill\nshowtable flow\n")?;
    let actual = mask(&piped, &mut endpoints);
    let table = command_output(AUTOMATIC_MODE_GOLDEN, "> showtable", 2).unwrap_or_default();
    let expected = format!("ns leader: A\nUse database: drill\n{table}");
    let actual = actual
        .lines()
        .skip_while(|l| l.starts_with("Welcome"))
        .map(|l| format!("{l}\n"))
        .collect::<String>();
    passed &= matches_golden("through a pipe", &actual, &expected);
    cluster.launch(at)?;
    cluster.await_ready(at).await?;
    await_fully_replicated(&client, Duration::from_secs(30)).await?;
    passed &= run_manual_mode(&mut cluster, &client).await?;
    ensure!(cluster.panics().is_empty(), "a server panicked: {:?}", cluster.panics());
    Ok(if passed { Outcome::Pass } else { Outcome::Fail })
}

/// Runs the document's commands for manual mode. Returns whether the transcript matches and the one-click recovery
/// succeeded.
async fn run_manual_mode(cluster: &mut Cluster, client: &Client) -> Result<bool> {
    let leader = |partition: &PartitionRow| {
        let leader = partition.replicas.iter().find(|r| r.leader && r.alive);
        leader.map(|r| r.endpoint.clone()).unwrap_or_default()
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
    let (victim, follower) = (leader(&before[0]), leader(&before[1]));
    ensure!(victim != follower, "one tablet leads both partitions");
    enter("confset auto_failover false".into(), &mut text)?;

    insert_note(&mut text, "# a node fails");
    let at = cluster.find(&victim).context("unknown tablet")?;
    cluster.kill(at)?;
    await_partitions(client, "the other partition serves without the failed node", |p| {
        p[1].serving && p[1].replicas.iter().all(|r| r.in_sync != (r.endpoint == victim))
    })
    .await?;
    // The partition leader may detect the failure before the nameservers do.
    await_offline(client, &victim).await?;
    enter("showtablet".into(), &mut text)?;
    enter(format!("offlineendpoint {victim}"), &mut text)?;
    await_ops(client).await?;
    await_partitions(client, "both partitions are serving", |p| p.iter().all(|p| p.serving))
        .await?;
    enter("showtable".into(), &mut text)?;
    enter("changeleader flow 0".into(), &mut text)?;
    enter(format!("recoverendpoint {victim}"), &mut text)?;

    insert_note(&mut text, "# the node has recovered");
    cluster.launch(at)?;
    cluster.await_ready(at).await?;
    enter("showtablet".into(), &mut text)?;
    enter(format!("recoverendpoint {victim}"), &mut text)?;
    await_ops(client).await?;
    await_fully_replicated(client, Duration::from_secs(30)).await?;
    enter("showopstatus".into(), &mut text)?;
    enter("showtable".into(), &mut text)?;
    enter(format!("recovertable flow 0 {victim}"), &mut text)?;

    insert_note(&mut text, "# one-click recovery");
    restart_tablets(cluster).await?;
    enter("showtable".into(), &mut text)?;
    let output = stela()?
        .args(["ops", "recoverdata", "--wait", "--nameservers", cluster.nameservers()])
        .stderr(Stdio::null())
        .output()?;
    let finished = output.status.success();
    insert_note(
        &mut text,
        &format!("$ ops recoverdata --wait\nstatus {}", output.status.code().unwrap_or(-1)),
    );
    enter("showtable".into(), &mut text)?;
    enter("confget auto_failover".into(), &mut text)?;

    insert_note(&mut text, "# manual data recovery");
    restart_tablets(cluster).await?;
    enter("showtable flow".into(), &mut text)?;
    let tablets: Vec<String> = before[0].replicas.iter().map(|r| r.endpoint.clone()).collect();
    for tablet in &tablets {
        enter(format!("updatetablealive flow * {tablet} no"), &mut text)?;
    }
    let tid = client.table("drill", "flow").await?.tid();
    for (pid, leader) in [(0, &tablets[1]), (1, &tablets[2])] {
        for line in
            [format!("loadtable flow {tid} {pid} 144000 8"), format!("gettablestatus {tid} {pid}")]
        {
            let masked_line = line.replace(&format!(" {tid} "), " TID ");
            let printed = tablet_client(leader, &line)?;
            insert_note(
                &mut text,
                &format!("$ client {leader} {masked_line}\n{}", printed.trim_end()),
            );
        }
        enter(format!("updatetablealive flow {pid} {leader} yes"), &mut text)?;
        for other in tablets.iter().filter(|t| *t != leader) {
            enter(format!("recovertable flow {pid} {other}"), &mut text)?;
        }
    }
    await_ops(client).await?;
    await_fully_replicated(client, Duration::from_secs(30)).await?;
    enter("showtable flow".into(), &mut text)?;
    enter("confset auto_failover true".into(), &mut text)?;
    let actual = mask(&text, &mut BTreeMap::new());
    Ok(matches_golden("in manual mode", &actual, MANUAL_MODE_GOLDEN) && finished)
}

/// Inserts lines that do not come from the terminal into the transcript, before the last prompt.
fn insert_note(text: &mut String, lines: &str) {
    let prompt = text.rfind('\n').map_or(0, |at| at + 1);
    text.insert_str(prompt, &format!("{lines}\n"));
}

async fn partitions(client: &Client) -> Result<Vec<PartitionRow>> {
    let shown = client.admin().show_table("drill", "flow", false).await?;
    Ok(shown.tables.into_iter().flat_map(|t| t.partitions).collect())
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
        if tablets.iter().any(|t| t.endpoint == victim && !t.healthy) {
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
    for at in cluster.servers_with_role(Role::Tablet) {
        cluster.kill(at)?;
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
        let shown = client.admin().show_table("drill", "flow", false).await?;
        let partitions: Vec<_> = shown.tables.iter().flat_map(|t| &t.partitions).collect();
        let done = |p: &&PartitionRow| {
            p.serving && p.replicas.iter().all(|r| r.alive == (r.endpoint != victim))
        };
        if !partitions.is_empty() && partitions.iter().all(done) {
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
    let at = text
        .lines()
        .enumerate()
        .filter(|(_, l)| l.ends_with(suffix))
        .map(|(n, _)| n)
        .nth(nth - 1)?;
    Some(
        text.lines()
            .skip(at + 1)
            .take_while(|l| !l.contains("> "))
            .map(|l| format!("{l}\n"))
            .collect(),
    )
}

fn matches_golden(label: &str, actual: &str, expected: &str) -> bool {
    if actual == expected {
        println!("{label}: as in the document ({} lines)", actual.lines().count());
        return true;
    }
    println!("{label}: DIFFERS");
    let (actual, expected): (Vec<_>, Vec<_>) =
        (actual.lines().collect(), expected.lines().collect());
    for n in 0..actual.len().max(expected.len()) {
        let (g, w) = (actual.get(n).copied().unwrap_or(""), expected.get(n).copied().unwrap_or(""));
        if g == w {
            println!("    {g}");
        } else {
            println!("  - {w}\n  + {g}");
        }
    }
    false
}

fn mask(text: &str, endpoints: &mut BTreeMap<String, char>) -> String {
    let mut header: Vec<String> = Vec::new();
    let mut rows: Vec<String> = Vec::new();
    let mut previous_line = String::new();
    let mut out = String::new();
    for line in text.lines().chain([""]) {
        let tokens: Vec<&str> = line.split_whitespace().collect();
        if line.starts_with("------") {
            header = previous_line.split_whitespace().map(Into::into).collect();
            out.push_str("---\n");
        } else if tokens.is_empty() || line.contains("> ") || !line.starts_with("  ") {
            if header.first().is_some_and(|h| h == "op_id") {
                rows.sort_unstable();
            }
            rows.drain(..).for_each(|row| out.extend([row.as_str(), "\n"]));
            header.clear();
            if line.is_empty() {
                continue;
            }
            let words: Vec<String> = line.split(' ').map(|t| mask_endpoint(t, endpoints)).collect();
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
                .map(|(at, t)| match header.get(at) {
                    Some(column) if MASKED_COLUMNS.contains(&column.as_str()) && *t != "-" => {
                        "*".into()
                    }
                    _ => mask_endpoint(t, endpoints),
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
