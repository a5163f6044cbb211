//! Operator commands that the demo runs, and others that it prints for the user to try.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::sql::SqlServer;
use super::{DB, TABLE};
use crate::local::cluster::Cluster;
use crate::local::data_dir::quoted;
use crate::local::screen::Screen;
use crate::local::server::Role;

/// The time limit for a command of `ns_client`.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs an `ns_client` command against the cluster, using this binary, and prints the command and its output.
pub(super) async fn ns_client(screen: &mut Screen, nameservers: &str, words: &str) -> Result<()> {
    let mut command = tokio::process::Command::new(std::env::current_exe()?);
    command
        .args(["--role=ns_client", "--interactive=false"])
        .arg(format!("--zk_cluster={nameservers}"))
        .arg(format!("--database={DB}"))
        .arg(format!("--cmd={words}"))
        .stdin(Stdio::null())
        .kill_on_drop(true);

    let output =
        tokio::time::timeout(COMMAND_TIMEOUT, command.output()).await.with_context(|| {
            format!("ns_client does not answer {words} within {} s", COMMAND_TIMEOUT.as_secs())
        })??;

    let text = String::from_utf8_lossy(&output.stdout);
    let answer: String = text
        .lines()
        .filter(|line| !line.starts_with("ns leader: "))
        .map(|line| format!("{line}\n"))
        .collect();
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success() && !answer.is_empty(),
        "ns_client {words} failed: {answer}{stderr}"
    );

    screen.block(&format!("  ns_client > {words}\n{answer}"))?;
    Ok(())
}

/// Prints how to use a cluster that keeps running. Released scripts read the addresses after `--zk_cluster=`.
pub(super) fn how_to_connect(
    screen: &mut Screen,
    cluster: &Cluster,
    sql: Option<&SqlServer>,
) -> Result<()> {
    let program = quoted(&cluster.program().to_string_lossy());
    let nameservers = cluster.nameservers();
    let console = cluster.endpoints(Role::Nameserver).into_iter().next().unwrap_or_default();
    let tablet = cluster.endpoints(Role::Tablet).into_iter().next().unwrap_or_default();
    let pids: Vec<String> = cluster
        .servers
        .iter()
        .filter_map(|server| server.pid())
        .chain(sql.and_then(|sql| sql.process.pid()))
        .map(|pid| pid.to_string())
        .collect();

    let query = sql.map_or_else(String::new, |SqlServer { address, .. }| {
        format!(
            "  # query it with SQL\n  psql -h {} -p {} -d {DB} -c 'SELECT count(*) FROM {TABLE}'\n",
            address.ip(),
            address.port()
        )
    });

    // The image's entry point sets this variable. On the host, the container's process IDs belong to other processes.
    let stop = match std::env::var_os("IN_STELA_IMAGE") {
        Some(_) => "# press Ctrl-C, or stop the container with podman stop or docker stop".into(),
        None => {
            format!("kill {} && sleep 2 && {}", pids.join(" "), cluster.home().removal_command())
        }
    };

    screen.title("The cluster stays up; to continue manually:")?;
    let text = format!(
        "  # see it in a browser\n\
         \x20 http://{console}/console\n\
         \x20 # check its health\n\
         \x20 {program} doctor --nameservers {nameservers}\n\
         \x20 # ask the nameservers: showtablet, use {DB}, showtable, scan {TABLE} load.1m metric 0 0, help\n\
         \x20 {program} ns-client --nameservers {nameservers}\n\
         \x20 # in OpenMLDB's spelling: --role=ns_client --zk_cluster={nameservers}\n\
         \x20 # ask a tablet: gettablestatus, help\n\
         \x20 {program} client --endpoint={tablet}\n\
         {query}\
         \x20 # store more rows, from CSV\n\
         \x20 echo my.metric,$(date +%s%3N),42 | {program} import --nameservers {nameservers} \\\n\
         \x20   --db {DB} --table {TABLE} --no-header --columns metric,ts,value\n\
         \x20 # stop it, and remove its data\n\
         \x20 {stop}\n"
    );
    screen.lines(&text)?;
    Ok(())
}
