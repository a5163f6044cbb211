//! Runs every command of the nameserver client and the tablet client on real processes, with each success and error
//! case, and compares the output with golden files.
//!
//! A golden file contains commands (`> ...`), each followed by its output, and events between them (`~ ...`). Endpoints
//! are replaced by their role (`N1` is the nameserver leader, `T1` the first tablet), and cells that differ from run to
//! run by `*`. Consecutive spaces are collapsed, because the column widths depend on the endpoints. Each command runs
//! in a separate process.
//!
//! The rows have timestamps in 1970, so a session disables expiry before it sets an absolute TTL on their table.
//!
//! Pass: the output equals the golden file, and the file covers every command of the reference.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use stela_client::Client;
use stela_common::fs;

use crate::cluster::{Cluster, Role, Setup, stela};
use crate::drills::{Outcome, Plan};
use crate::workload::DB;

const NS_CLIENT: &str = include_str!("../../../golden/ns_client.txt");
const CLIENT: &str = include_str!("../../../golden/client.txt");

/// The nameserver client's commands in the command reference.
const NS_COMMANDS: [&str; 51] = [
    "addindex",
    "addrepcluster",
    "addreplica",
    "addtablefield",
    "cancelop",
    "changeleader",
    "confget",
    "confset",
    "connectzk",
    "count",
    "create",
    "createdb",
    "delete",
    "deleteindex",
    "deleteop",
    "delreplica",
    "disconnectzk",
    "drop",
    "dropdb",
    "exit",
    "get",
    "gettablepartition",
    "help",
    "info",
    "makesnapshot",
    "man",
    "migrate",
    "offlineendpoint",
    "preview",
    "put",
    "quit",
    "recoverendpoint",
    "recovertable",
    "removerepcluster",
    "scan",
    "setsdkendpoint",
    "settablepartition",
    "setttl",
    "showcatalogversion",
    "showdb",
    "showns",
    "showopstatus",
    "showrepcluster",
    "showschema",
    "showsdkendpoint",
    "showtable",
    "showtablet",
    "switchmode",
    "synctable",
    "updatetablealive",
    "use",
];
const TABLET_COMMANDS: [&str; 24] = [
    "addreplica",
    "changerole",
    "connectzk",
    "count",
    "delete",
    "deleteindex",
    "delreplica",
    "disconnectzk",
    "drop",
    "exit",
    "getfollower",
    "gettablestatus",
    "help",
    "loadtable",
    "makesnapshot",
    "man",
    "pausesnapshot",
    "preview",
    "quit",
    "recoversnapshot",
    "sendsnapshot",
    "setexpire",
    "setttl",
    "showschema",
];
/// Columns whose cells are masked.
const MASKED_COLUMNS: [&str; 14] = [
    "tid",
    "offset",
    "leader_offset",
    "record_cnt",
    "memused",
    "diskused",
    "age",
    "op_id",
    "drop_time",
    "start_time",
    "execute_time",
    "end_time",
    "version",
    "skiplist_height",
];
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn run(_: Plan) -> Result<Outcome> {
    let mut cluster = Cluster::start(&Setup { tablets: 4, ..Setup::default() }).await?;
    let client = cluster.client().await?;
    client.admin().create_db(DB).await?;
    let work_dir = tempfile::tempdir()?;

    let mut passed = true;
    for (role, golden, reference) in
        [("ns_client", NS_CLIENT, &NS_COMMANDS[..]), ("client", CLIENT, &TABLET_COMMANDS[..])]
    {
        let mut session = Session::new(&cluster, &client, work_dir.path().to_owned()).await?;
        let mut actual = String::new();
        let mut used = BTreeSet::new();
        let mut cases = 0;
        let mut failures = 0;
        for line in golden.lines() {
            if let Some(command) = line.strip_prefix("> ") {
                let printed = session.run_command(&cluster, role, command)?;
                used.insert(command.split(' ').next().unwrap_or_default().to_owned());
                cases += 1;
                let failed = printed.contains("error msg") || printed.contains("Fail");
                failures += usize::from(failed || printed.contains("ormat"));
                actual.push_str(&format!("{line}\n{printed}"));
            } else if let Some(event) = line.strip_prefix("~ ") {
                apply_event(&mut cluster, &client, &mut session, event).await?;
                actual.push_str(&format!("{line}\n"));
            } else if cases == 0 {
                // The lines before the first command describe the file.
                actual.push_str(&format!("{line}\n"));
            }
        }

        let missing: Vec<&&str> =
            reference.iter().filter(|command| !used.contains(**command)).collect();
        println!(
            "{role}: {} commands, {cases} cases, {failures} of them errors; not tried: {missing:?}",
            used.len()
        );
        passed &= missing.is_empty() && matches_golden(role, &actual, golden)?;
    }

    ensure!(cluster.panics().is_empty(), "a server panicked: {:?}", cluster.panics());
    Ok(if passed { Outcome::Pass } else { Outcome::Fail })
}

/// The state of a golden session, including the placeholders for values that differ from run to run.
struct Session {
    /// Maps placeholders such as `N1` and `T1` to endpoints.
    names: BTreeMap<String, String>,
    dir: std::path::PathBuf,
    /// The endpoint that the tablet client connects to.
    tablet: String,
    tid: String,
}

impl Session {
    async fn new(cluster: &Cluster, client: &Client, dir: std::path::PathBuf) -> Result<Self> {
        let leader = client.leader().await?;
        let mut names: BTreeMap<String, String> = BTreeMap::new();
        names.insert("N1".into(), leader.clone());
        let others = cluster.servers_with_role(Role::Nameserver).into_iter();
        let others = others
            .map(|index| &cluster.servers[index].endpoint)
            .filter(|endpoint| **endpoint != leader);
        for (number, endpoint) in (2..).zip(others) {
            names.insert(format!("N{number}"), endpoint.clone());
        }

        for (number, index) in (1..).zip(cluster.servers_with_role(Role::Tablet)) {
            names.insert(format!("T{number}"), cluster.servers[index].endpoint.clone());
        }

        let tablet = names["T1"].clone();
        let tid = match client.table(DB, "flow").await {
            Ok(table) => table.tid().to_string(),
            Err(_) => String::new(),
        };
        Ok(Self { names, dir, tablet, tid })
    }

    fn expand_placeholders(&self, line: &str) -> String {
        let expand = |word: &str| match word {
            word if word.contains("TID") => word.replace("TID", &self.tid),
            word => self.names.get(word).cloned().unwrap_or_else(|| word.to_owned()),
        };
        line.split(' ').map(expand).collect::<Vec<_>>().join(" ")
    }

    /// Runs a command and returns its masked output.
    fn run_command(&self, cluster: &Cluster, role: &str, line: &str) -> Result<String> {
        let mut command = stela()?;
        command
            .arg("--interactive=false")
            .arg(format!("--role={role}"))
            .arg(format!("--cmd={}", self.expand_placeholders(line)))
            .env("STELA_LAYOUT", "current")
            .current_dir(&self.dir)
            .stdin(Stdio::null());
        match role {
            "ns_client" => command
                .arg(format!("--zk_cluster={}", cluster.nameservers()))
                .arg(format!("--database={DB}")),
            _ => command.arg(format!("--endpoint={}", self.tablet)),
        };

        let output = command.output()?;
        ensure!(output.status.success(), "{line} exited with {}", output.status);
        let text = String::from_utf8(output.stdout)?;
        Ok(self.mask(&text))
    }

    fn mask(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for (name, endpoint) in &self.names {
            text = text.replace(endpoint.as_str(), name);
        }

        // The line above a rule of dashes names the columns of the indented rows below it.
        let mut header = Vec::new();
        let mut previous_line = String::new();
        let mut out = String::new();
        for line in text.lines().filter(|line| !line.starts_with("ns leader:")) {
            let tokens: Vec<&str> = line.split_whitespace().collect();
            if line.starts_with("------") {
                header = previous_line.split_whitespace().map(str::to_owned).collect();
                out.push_str("---\n");
            } else if line.starts_with("  ") && !header.is_empty() {
                let cell = |(index, token): (usize, &&str)| match header.get(index) {
                    Some(column) if MASKED_COLUMNS.contains(&column.as_str()) && *token != "-" => {
                        "*".into()
                    }
                    _ => (*token).to_owned(),
                };
                // Drop size units that are printed as a separate word. They occur only in masked columns.
                let values = tokens.iter().filter(|token| !["K", "M"].contains(token));
                let cells = values.enumerate().map(cell);
                out.push_str(&cells.collect::<Vec<_>>().join(" "));
                out.push('\n');
            } else {
                header.clear();
                out.push_str(tokens.join(" ").as_str());
                out.push('\n');
            }
            previous_line = line.to_owned();
        }
        out
    }
}

async fn apply_event(
    cluster: &mut Cluster,
    client: &Client,
    session: &mut Session,
    event: &str,
) -> Result<()> {
    match event.split(' ').collect::<Vec<_>>()[..] {
        ["whole"] => {
            await_operations(client).await?;
            await_serving(client, "all replicas have caught up", true).await
        }
        ["ended"] => {
            await_operations(client).await?;
            await_serving(client, "all partitions are serving", false).await
        }
        ["kill", name] => {
            let endpoint = &session.names[name];
            cluster.kill(cluster.find(endpoint).context("no such server")?)?;

            let deadline = Instant::now() + WAIT_TIMEOUT;
            loop {
                let tablets = client.admin().show_tablet().await?.tablets;
                if tablets.iter().any(|tablet| tablet.endpoint == *endpoint && !tablet.healthy) {
                    return Ok(());
                }
                ensure!(Instant::now() < deadline, "{name} is not reported as offline");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        ["start", name] => {
            let server = cluster.find(&session.names[name]).context("no such server")?;
            cluster.launch(server)?;
            cluster.await_ready(server).await
        }
        ["at", name] => {
            session.tablet = session.names[name].clone();
            Ok(())
        }
        _ => bail!("unknown event '{event}'"),
    }
}

async fn await_operations(client: &Client) -> Result<()> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let ops = client.admin().show_op_status("", "", None).await?.ops;
        let Some(op) = ops.iter().find(|op| op.end_time == 0) else { return Ok(()) };
        ensure!(Instant::now() < deadline, "{op:?} did not finish");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Waits until all partitions are serving. With `require_caught_up`, all replicas must also be alive and at the same
/// offset.
async fn await_serving(client: &Client, description: &str, require_caught_up: bool) -> Result<()> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let tables = client.admin().show_table("", "", true).await?.tables;
        let is_ready = tables.iter().flat_map(|table| &table.partitions).all(|partition| {
            let offset = partition.replicas.first().map(|replica| replica.offset);
            let equal = partition
                .replicas
                .iter()
                .all(|replica| replica.alive && replica.known && Some(replica.offset) == offset);
            partition.serving && (equal || !require_caught_up)
        });
        if is_ready {
            return Ok(());
        }

        ensure!(Instant::now() < deadline, "timed out waiting until {description}: {tables:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Returns whether the two texts are equal. Otherwise prints the first difference, and saves the actual text next to
/// the test binary.
fn matches_golden(role: &str, actual: &str, expected: &str) -> Result<bool> {
    if actual == expected {
        return Ok(true);
    }

    let saved_path = std::env::current_exe()?.with_file_name(format!("golden-{role}.txt"));
    fs::write(&saved_path, actual)?;
    println!("{role}: DIFFERS; the actual output is in {}", saved_path.display());

    let actual: Vec<_> = actual.lines().collect();
    let expected: Vec<_> = expected.lines().collect();
    let first_difference = actual.iter().zip(&expected).take_while(|(a, b)| a == b).count();
    for i in first_difference.saturating_sub(3)..(first_difference + 6) {
        println!("  - {}\n  + {}", expected.get(i).unwrap_or(&""), actual.get(i).unwrap_or(&""));
    }
    Ok(false)
}
