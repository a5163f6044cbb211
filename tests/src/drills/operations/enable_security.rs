//! Enables authentication, TLS and peer secrets on a cluster that started without them, while clients write. Then
//! rotates the secrets and certificates of all servers, and removes a user.
//!
//! Pass: authorized clients see no errors, no acknowledged row is lost, and the removed user is locked out within 2 s.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_client::secure::{Credentials, Security};
use stela_client::{Client, Options, ReadFrom, TableHandle};
use stela_common::fs;
use stela_proto::nameserver::ChangeUserRequest;
use stela_types::code::Code;

use crate::cluster::{Cluster, stela};
use crate::drills::{Outcome, Plan};
use crate::truthfulness::observe;
use crate::workload::{DB, await_fully_replicated, create_table};

const TABLE: &str = "guarded";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const LOCKOUT_LIMIT: Duration = Duration::from_secs(2);
/// The number of rows written between two steps of the drill.
const ROWS_PER_STEP: u64 = 40;
/// The pause after each write, which leaves CPU time for the restarting servers.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for the servers to reload changed files, which they check once per second.
const RELOAD_DELAY: Duration = Duration::from_millis(1500);

/// The directory with the servers' certificates, keys and peer secrets.
struct SecurityFiles {
    dir: PathBuf,
}

impl SecurityFiles {
    fn path(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }

    fn run_cert_command(&self, args: &[&str]) -> Result<()> {
        let mut command = stela()?;
        command.arg("cert").args(args).arg("--dir").arg(&self.dir);
        let output = command.output()?;
        ensure!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    fn write_secrets(&self, secrets: &[&str]) -> Result<()> {
        Ok(fs::write(self.dir.join("secrets"), secrets.join("\n"))?)
    }

    fn flags(&self) -> Vec<String> {
        let flag = |name: &str, file: &str| format!("--{name}={}", self.path(file));
        vec![
            flag("tls_cert", "server.pem"),
            flag("tls_key", "server-key.pem"),
            flag("tls_ca", "ca.pem"),
            flag("peer_secrets", "secrets"),
        ]
    }
}

/// A client that writes rows sequentially.
struct Writer {
    name: &'static str,
    acked: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    task: tokio::task::JoinHandle<WriterResult>,
}

/// The result of a writer. An error holds the time and the code of the write that failed.
type WriterResult = Result<(), (Instant, Code)>;

/// What a stopped [`Writer`] has achieved.
struct WriterReport {
    name: &'static str,
    acked: u64,
    result: WriterResult,
}

async fn connect(cluster: &Cluster, credentials: &Credentials) -> Result<Client> {
    let security = Security::new(credentials).map_err(anyhow::Error::msg)?;
    let options = Options { timeout: Duration::from_secs(20), ..cluster.nameservers().into() };
    Ok(Client::connect_with(options, security).await?)
}

impl Writer {
    async fn start(
        cluster: &Cluster,
        name: &'static str,
        credentials: &Credentials,
    ) -> Result<Self> {
        let client = connect(cluster, credentials).await?;
        let table: Arc<TableHandle> = client.table(DB, TABLE).await?;

        let acked = Arc::new(AtomicU64::new(0));
        let stop = Arc::new(AtomicBool::new(false));
        let count = acked.clone();
        let should_stop = stop.clone();
        let task = tokio::spawn(async move {
            while !should_stop.load(Ordering::Relaxed) {
                let n = 1 + count.load(Ordering::Relaxed);
                let row = table.plain(name, n.to_string(), n);
                observe(&table, None, client.put(&table, vec![row]))
                    .await
                    .map_err(|e| (Instant::now(), e.refusal().code))?;
                count.store(n, Ordering::Relaxed);
                tokio::time::sleep(WRITE_INTERVAL).await;
            }
            Ok(())
        });
        Ok(Self { name, acked, stop, task })
    }

    /// Waits until [`ROWS_PER_STEP`] more rows have been acknowledged.
    async fn await_progress(&self) -> Result<()> {
        let from = self.acked.load(Ordering::Relaxed);
        let started = Instant::now();
        while self.acked.load(Ordering::Relaxed) < from + ROWS_PER_STEP {
            ensure!(!self.task.is_finished(), "the writer {} has stopped", self.name);
            ensure!(started.elapsed() < WAIT_TIMEOUT, "the writer {} makes no progress", self.name);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    async fn finish(self) -> Result<WriterReport> {
        self.stop.store(true, Ordering::Relaxed);
        let result = self.task.await?;
        Ok(WriterReport { name: self.name, acked: self.acked.load(Ordering::Relaxed), result })
    }
}

async fn create_user(client: &Client, name: &str, db: &str, role: &str) -> Result<Credentials> {
    let request = ChangeUserRequest {
        name: name.into(),
        create: true,
        roles: [(db.to_owned(), role.to_owned())].into(),
        new_token: "drill".into(),
        ..ChangeUserRequest::default()
    };
    let token = client.admin().change_user(request).await?.token;
    Ok(Credentials { token: Some(token), ..Credentials::default() })
}

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let home = tempfile::tempdir()?;
    let files = SecurityFiles { dir: home.path().to_owned() };
    let mut cluster = Cluster::start(&plan.measuring_setup()).await?;
    let anonymous_client = cluster.client().await?;
    create_table(&anonymous_client, TABLE, 6, 3).await?;
    await_fully_replicated(&anonymous_client, WAIT_TIMEOUT).await?;

    files.run_cert_command(&["ca"])?;
    let host = cluster.nameservers().split(':').next().unwrap_or_default().to_owned();
    files.run_cert_command(&["server", "server", "--host", &host])?;
    let first = "the first secret, 1";
    let second = "the second secret, 2";
    files.write_secrets(&[first])?;

    let anonymous = Writer::start(&cluster, "anonymous", &Credentials::default()).await?;
    // Restart the tablets first, so that they meet nameservers that have neither secrets nor TLS yet.
    for server in (0..cluster.servers.len()).rev() {
        cluster.servers[server].extra.flags.extend(files.flags());
        restart(&mut cluster, server, &anonymous_client, &anonymous).await?;
    }
    println!("all servers have certificates and secrets");

    let admin = create_user(&anonymous_client, "root", "*", "admin").await?;
    let plain = create_user(&anonymous_client, "plain", DB, "writer").await?;
    let bob = create_user(&anonymous_client, "bob", DB, "writer").await?;
    let mut finished = vec![anonymous.finish().await?];
    let early = Writer::start(&cluster, "early", &plain).await?;
    early.await_progress().await?;
    anonymous_client.admin().set_access(Some(true), None).await?;
    early.await_progress().await?;
    println!("everybody has to log in");

    let ca = || Some(files.dir.join("ca.pem"));
    let root = connect(&cluster, &Credentials { tls_ca: ca(), ..admin }).await?;
    let guarded =
        Writer::start(&cluster, "guarded", &Credentials { tls_ca: ca(), ..plain }).await?;
    let revoked = Writer::start(&cluster, "revoked", &Credentials { tls_ca: ca(), ..bob }).await?;
    finished.push(early.finish().await?);
    root.admin().set_access(None, Some(true)).await?;
    guarded.await_progress().await?;
    println!("every connection is encrypted");

    // Consecutive lists share a secret, because the servers do not reload the file at the same time.
    for secrets in [&[first, second][..], &[second, first], &[second]] {
        files.write_secrets(secrets)?;
        tokio::time::sleep(RELOAD_DELAY).await;
        guarded.await_progress().await?;
    }
    rotate_certificate(&files, &host)?;
    tokio::time::sleep(RELOAD_DELAY).await;
    // Restart two servers, so that new connections use the new secret and certificate.
    for server in [0, cluster.servers.len() - 1] {
        restart(&mut cluster, server, &root, &guarded).await?;
    }
    println!("secrets and certificates are replaced");

    revoked.await_progress().await?;
    let removed_at = Instant::now();
    let request = ChangeUserRequest { name: "bob".into(), remove: true, ..Default::default() };
    root.admin().change_user(request).await?;
    let outcome = tokio::time::timeout(WAIT_TIMEOUT, revoked.task)
        .await
        .context("the removed user can still write")??;
    guarded.await_progress().await?;
    finished.push(guarded.finish().await?);

    evaluate(plan, &cluster, &root, finished, outcome, removed_at).await
}

/// Restarts a server, and waits until the cluster has recovered and `writer` has made progress.
async fn restart(
    cluster: &mut Cluster,
    server: usize,
    client: &Client,
    writer: &Writer,
) -> Result<()> {
    cluster.stop(server)?;
    cluster.launch(server)?;
    cluster.await_ready(server).await?;
    await_fully_replicated(client, WAIT_TIMEOUT).await?;
    writer.await_progress().await
}

/// Checks that the authorized writers have lost nothing, and that the removed user was locked out in time.
async fn evaluate(
    plan: Plan,
    cluster: &Cluster,
    root: &Client,
    reports: Vec<WriterReport>,
    revoked_result: WriterResult,
    removed_at: Instant,
) -> Result<Outcome> {
    let table = root.table(DB, TABLE).await?;
    let mut passed = cluster.panics().is_empty();
    for WriterReport { name, acked, result } in reports {
        let stored = root.count(&table, 0, name.as_bytes(), None, ReadFrom::Leader).await?;
        println!("{name}: {acked} rows acknowledged, {stored} there, {result:?}");
        passed &= result.is_ok() && stored >= acked && acked > 0;
    }

    match revoked_result {
        // A write that was in flight may have been applied.
        Err((rejected_at, Code::NotAllowed | Code::UnknownOutcome)) => {
            println!("the removed user is locked out after {:.1?}", rejected_at - removed_at);
            // The client retries for one second, in case the server has not yet learned of the user.
            let is_in_time = rejected_at - removed_at < LOCKOUT_LIMIT + Duration::from_secs(1);
            passed &= is_in_time || !plan.enforce_time_limits;
        }
        other => {
            println!("the removed user: {other:?}");
            passed = false;
        }
    }
    Ok(if passed { Outcome::Pass } else { Outcome::Fail })
}

/// Replaces the servers' certificate and key with new ones.
fn rotate_certificate(files: &SecurityFiles, host: &str) -> Result<()> {
    files.run_cert_command(&["server", "next", "--host", host])?;
    for (from, to) in [("next-key.pem", "server-key.pem"), ("next.pem", "server.pem")] {
        let new = fs::read(files.dir.join(from))?;
        fs::write(Path::new(&files.path(to)), new)?;
    }
    Ok(())
}
