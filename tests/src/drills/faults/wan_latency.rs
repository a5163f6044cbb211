//! Two sites are a round trip of 300 ms apart. The primary has a nameserver and a tablet in each, so that Raft messages,
//! heartbeats and probes cross the link. Its standby is in the second site. The drill runs without TLS, and then with
//! TLS and peer secrets, whose handshakes take two more round trips. Each partition has a replica in both sites.
//!
//! Pass: the cluster forms, and no tablet is considered unreachable. The standby catches up and takes over. Commands in
//! the first site read and write it without a warning.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use stela_client::{Client, TableHandle};
use stela_common::fs;
use tokio::process::Command;

use super::standby_over_wan::wan::{self, LinkQuality, Wan};
use crate::cluster::{Cluster, Role, Setup, isolated_command};
use crate::drills::promise::Promise;
use crate::drills::{Outcome, Plan, verdict};
use crate::site::{self, await_standbys};
use crate::truthfulness::observe;
use crate::workload::{DB, await_fully_replicated, create_table};

const LINK: LinkQuality = LinkQuality { one_way_delay: Duration::from_millis(150), loss_rate: 0.0 };
/// The writes outlast the time after which a nameserver gives up on a tablet that fails its probes.
const WRITE_DURATION: Duration = Duration::from_secs(16);
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(30);
const TABLE: &str = "distant";

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    wan::enter_namespace()?;
    let wan = Wan::start(plan.seed, LINK)?;
    let home = tempfile::tempdir()?;
    let launchers = [wan.launcher(0, home.path())?, wan.launcher(1, home.path())?];

    let dir = home.path().display();
    let hosts = format!("{},{}", wan::address(0), wan::address(1));
    let in_home = format!("--dir={dir}");
    run_command(&launchers[0], &["cert", "ca", &in_home]).await?;
    run_command(&launchers[0], &["cert", "server", "node", "--host", &hosts, &in_home]).await?;
    for name in ["peer", "replication"] {
        fs::write(home.path().join(name), format!("{:032x}\n", rand::random::<u128>()))?;
    }

    let ca_flag = format!("--tls_ca={dir}/ca.pem");
    let tls_flags = [
        ca_flag.clone(),
        format!("--tls_cert={dir}/node.pem"),
        format!("--tls_key={dir}/node-key.pem"),
        format!("--peer_secrets={dir}/peer"),
        format!("--replication_secrets={dir}/replication"),
    ];

    for (server_flags, client_flag) in [(&[][..], None), (&tls_flags[..], Some(ca_flag.as_str()))] {
        println!("{} TLS", if client_flag.is_some() { "with" } else { "without" });
        let clusters = Box::pin(start_clusters(&launchers, server_flags)).await?;
        let scenario = Box::pin(run_scenario(&clusters, &launchers[0], client_flag)).await;
        let outcome = verdict::conclude_all(plan, clusters, scenario);
        if !matches!(outcome, Outcome::Pass) {
            return Ok(outcome);
        }
    }
    Ok(Outcome::Pass)
}

/// Starts the primary and the future standby.
async fn start_clusters(launchers: &[PathBuf; 2], flags: &[String]) -> Result<[Cluster; 2]> {
    let setup = |site: usize, servers: usize| {
        let mut setup = Setup {
            nameservers: servers,
            tablets: servers,
            address: Some(wan::address(site)),
            program: Some(launchers[site].clone()),
            ..Setup::production()
        };
        setup.nameserver.flags.extend_from_slice(flags);
        setup.tablet.flags.extend_from_slice(flags);
        setup
    };

    let mut stretched = setup(0, 2);
    stretched.nameserver.flags.push("--nameserver_round_trip_ms=300".into());
    let mut primary = Cluster::prepare(&stretched, [0, 0, 1])?;
    for role in [Role::Nameserver, Role::Tablet] {
        let index = primary.servers_with_role(role)[1];
        let server = &mut primary.servers[index];
        server.endpoint =
            server.endpoint.replace(&wan::address(0).to_string(), &wan::address(1).to_string());
        server.program = Some(launchers[1].clone());
        primary.change_address(index)?;
    }
    primary.launch_all().await?;

    Ok([primary, Cluster::start(&setup(1, 2)).await?])
}

async fn run_scenario(
    [primary, standby]: &[Cluster; 2],
    launcher: &Path,
    client_flag: Option<&str>,
) -> Result<Vec<Promise>> {
    // Each tablet leads one partition, and one of them is distant from the leading nameserver.
    let client = primary.client().await?;
    let table = create_table(&client, TABLE, 2, 2).await?;
    let written = write_rows(&client, &table).await?;

    // Both replicas are in sync, so each read needs a permit that has crossed the link.
    await_fully_replicated(&client, REPLICATION_TIMEOUT).await?;
    let export = ["export", "--db", DB, "--table", TABLE, "--to", "-"];
    let stretched_rows = site::run(primary, &export.join(" ")).await?.matches("replicated").count();
    ensure!(
        stretched_rows as u64 == written,
        "the primary returned {stretched_rows} of {written} rows"
    );

    // The standby copies the rows and takes over.
    let add =
        format!("replication add west --standby {} --primary-alias east", standby.nameservers());
    site::run(primary, &add).await?;
    await_standbys(primary).await?;
    site::run(primary, "replication switchover west").await?;

    // Every server of the new primary is distant from these clients.
    let command = async |cluster: &Cluster, words: &[&str]| {
        let list = format!("--nameservers={}", cluster.nameservers());
        run_command(launcher, &[words, &[list.as_str()], client_flag.as_slice()].concat()).await
    };
    let database = format!("--database={DB}");
    let put = format!("--cmd=put {TABLE} last 1 replicated");
    let put_output = command(standby, &["--role=ns_client", &database, &put]).await?;
    let exported = command(standby, &export).await?;
    let members = command(primary, &["--role=ns_client", "--cmd=showns"]).await?;

    let rows = exported.matches("replicated").count() as u64;
    let unreachable = primary.log_lines_containing("accepts no connections");
    Ok(vec![
        Promise::new(
            format!("a distant client read {rows} of {} rows", written + 1),
            rows == written + 1,
        ),
        Promise::new(
            format!("the shell printed no warning: {put_output:?}"),
            !put_output.contains("stela:"),
        ),
        Promise::new(
            "showns lists both nameservers",
            primary.nameservers().split(',').all(|endpoint| members.contains(endpoint)),
        ),
        Promise::new(
            format!("no tablet was considered unreachable: {unreachable:?}"),
            unreachable.is_empty(),
        ),
    ])
}

/// Writes one row at a time for [`WRITE_DURATION`], and returns the number of rows.
async fn write_rows(client: &Client, table: &TableHandle) -> Result<u64> {
    let started = Instant::now();
    let mut written = 0_u64;
    while started.elapsed() < WRITE_DURATION {
        let put = client.put(table, vec![table.plain(format!("key{written}"), "replicated", 1)]);
        observe(table, None, put).await?;
        written += 1;
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
    Ok(written)
}

/// Runs `stela` in a site, and returns all of its output.
async fn run_command(launcher: &Path, args: &[&str]) -> Result<String> {
    let output = Command::from(isolated_command(launcher)).args(args).output().await?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "stela {}: {text}", args.join(" "));
    Ok(text)
}
