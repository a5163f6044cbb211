//! The cluster that a drill starts if the operator names none.

use std::ffi::OsString;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use stela_client::secure::{Credentials, Security};
use stela_client::{Client, Options};
use stela_common::fs;

use super::args::TemporaryCluster;
use super::topology::{Server, Topology};
use crate::local::child;
use crate::local::cluster::{Cluster, Shape, await_format_level};
use crate::local::data_dir::ClusterDir;
use crate::local::server::Role;

/// The name of the cluster. No server of another cluster accepts a connection from one with this name.
pub(crate) const NAME: &str = "stela-drill";
/// The time limit for a server of the new cluster to become ready. It is generous, because a drill may run in a busy CI.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Chooses the addresses and the directory, without starting anything.
pub(crate) fn plan(args: &TemporaryCluster) -> Result<Cluster> {
    let flags = |given: &[String]| {
        let name = format!("--cluster={NAME}");
        given.iter().chain([&name]).map(OsString::from).collect()
    };
    let shape = Shape {
        nameservers: args.nameserver_count,
        tablets: args.tablet_count,
        nameserver_flags: flags(&args.nameserver_flag),
        tablet_flags: flags(&args.tablet_flag),
        ignores_environment: true,
        start_timeout: START_TIMEOUT,
    };
    Cluster::plan(ClusterDir::prepare("drill", args.dir.as_deref())?, shape, false)
}

/// Returns the topology that the cluster will have.
pub(crate) fn planned_topology(cluster: &Cluster, args: &TemporaryCluster) -> Topology {
    let setting = args.settings.iter().rfind(|(key, _)| key == "auto_failover");
    Topology {
        servers: cluster.servers.iter().map(|it| Server::new(it.role, &it.endpoint)).collect(),
        drained: Vec::new(),
        auto_failover: setting.is_none_or(|(_, value)| value.eq_ignore_ascii_case("true")),
    }
}

/// Starts the servers, and applies the settings. The operator's own credentials are not used.
pub(crate) async fn start(
    cluster: &mut Cluster,
    args: &TemporaryCluster,
) -> Result<(Client, Security)> {
    let security = if args.secure { secure(cluster)? } else { Security::default() };
    cluster.launch_all(Role::Nameserver).await?;
    cluster.launch_all(Role::Tablet).await?;

    let options = Options::new(cluster.endpoints(Role::Nameserver));
    let client = Client::connect_with(options, security.clone()).await?;
    await_format_level(&client).await?;
    for (key, value) in &args.settings {
        let reply = client.admin().conf_set(key, value).await;
        reply.with_context(|| format!("cannot apply --set {key}={value}"))?;
    }
    Ok((client, security))
}

/// Creates certificates and a password, and makes the servers require both. Returns the administrator's credentials.
fn secure(cluster: &mut Cluster) -> Result<Security> {
    let dir = cluster.home().path().to_owned();
    let endpoint = cluster.servers[0].endpoint.clone();
    let host = endpoint.rsplit_once(':').map_or(endpoint.as_str(), |(host, _)| host);
    run_cert_command(cluster.program(), &dir, &["ca"])?;
    run_cert_command(cluster.program(), &dir, &["server", "server", "--host", host])?;

    let password = format!("{:032x}", rand::random::<u128>());
    fs::write(dir.join("password"), &password).context("cannot write the password")?;

    let flag = |name: &str, file: &str| {
        let mut flag = OsString::from(format!("--{name}="));
        flag.push(dir.join(file));
        flag
    };
    let tls = [
        flag("tls_ca", "ca.pem"),
        flag("tls_cert", "server.pem"),
        flag("tls_key", "server-key.pem"),
    ];
    let shape = &mut cluster.shape;
    shape.tablet_flags.extend(tls.clone());
    shape.nameserver_flags.extend(tls);
    shape
        .nameserver_flags
        .extend([flag("admin_password_file", "password"), "--bootstrap_tls".into()]);

    let user = Some(("root".to_owned(), password));
    let credentials =
        Credentials { tls_ca: Some(dir.join("ca.pem")), user, ..Credentials::default() };
    Security::new(&credentials).map_err(anyhow::Error::msg)
}

fn run_cert_command(program: &Path, dir: &Path, words: &[&str]) -> Result<()> {
    let mut command = Command::new(program);
    command
        .arg("cert")
        .args(words)
        .args(["--cluster", NAME, "--dir"])
        .arg(dir)
        .stdin(Stdio::null());
    child::clear_settings(&mut command);

    let output = command.output().context("cannot create the certificates")?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "cannot create the certificates: {error}");
    Ok(())
}
