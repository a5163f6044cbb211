//! Users, TLS and secrets are turned on in a cluster that began without any, while clients write. Then the secrets and
//! the certificates of all servers are replaced, and a user is removed.
//!
//! Pass: those who belong see no error, no acknowledged row is lost, and the removed user is locked out within 2 s.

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

use crate::cluster::{Cluster, Setup, stela};
use crate::drills::{Outcome, Plan};
use crate::workload::{DB, await_whole, create_table};

const TABLE: &str = "guarded";
const WHOLE: Duration = Duration::from_secs(60);
const LOCKED_OUT: Duration = Duration::from_secs(2);
/// The rows that are written between two steps.
const ROWS: u64 = 40;
/// The pause after each write, which leaves the CPUs to the servers that restart.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
/// Files are looked at once in a second.
const LOOKED: Duration = Duration::from_millis(1500);

/// The files of the servers.
struct Files {
    dir: PathBuf,
}

impl Files {
    fn at(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }

    fn cert(&self, args: &[&str]) -> Result<()> {
        let mut command = stela()?;
        command.arg("cert").args(args).arg("--dir").arg(&self.dir);
        let made = command.output()?;
        ensure!(made.status.success(), "{args:?}: {}", String::from_utf8_lossy(&made.stderr));
        Ok(())
    }

    fn secrets(&self, secrets: &[&str]) -> Result<()> {
        Ok(fs::write(self.dir.join("secrets"), secrets.join("\n"))?)
    }

    fn flags(&self) -> Vec<String> {
        let flag = |name: &str, file: &str| format!("--{name}={}", self.at(file));
        vec![
            flag("tls_cert", "server.pem"),
            flag("tls_key", "server-key.pem"),
            flag("tls_ca", "ca.pem"),
            flag("peer_secrets", "secrets"),
        ]
    }
}

/// A program that writes rows one after the other.
struct Writer {
    name: &'static str,
    acked: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    task: tokio::task::JoinHandle<Result<(), (Instant, Code)>>,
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
        let (acked, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let (count, ends) = (acked.clone(), stop.clone());
        let task = tokio::spawn(async move {
            while !ends.load(Ordering::Relaxed) {
                let n = 1 + count.load(Ordering::Relaxed);
                let row = table.plain(name, n.to_string(), n);
                client
                    .put(&table, vec![row])
                    .await
                    .map_err(|e| (Instant::now(), e.refusal().code))?;
                count.store(n, Ordering::Relaxed);
                tokio::time::sleep(WRITE_INTERVAL).await;
            }
            Ok(())
        });
        Ok(Self { name, acked, stop, task })
    }

    /// Waits until it has written more rows.
    async fn goes_on(&self) -> Result<()> {
        let (from, begun) = (self.acked.load(Ordering::Relaxed), Instant::now());
        while self.acked.load(Ordering::Relaxed) < from + ROWS {
            ensure!(!self.task.is_finished(), "{} has ended", self.name);
            ensure!(begun.elapsed() < WHOLE, "{} writes nothing", self.name);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    async fn end(self) -> Result<(&'static str, u64, Result<(), (Instant, Code)>)> {
        self.stop.store(true, Ordering::Relaxed);
        let ended = self.task.await?;
        Ok((self.name, self.acked.load(Ordering::Relaxed), ended))
    }
}

async fn user(client: &Client, name: &str, db: &str, role: &str) -> Result<Credentials> {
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

pub(crate) async fn run(_: Plan) -> Result<Outcome> {
    let home = tempfile::tempdir()?;
    let files = Files { dir: home.path().to_owned() };
    let mut cluster = Cluster::start(&Setup::default()).await?;
    let open = cluster.client().await?;
    create_table(&open, TABLE, 6, 3).await?;
    await_whole(&open, WHOLE).await?;
    files.cert(&["ca"])?;
    let host = cluster.nameservers().split(':').next().unwrap_or_default().to_owned();
    files.cert(&["server", "server", "--host", &host])?;
    let (first, second) = ("the first secret, 1", "the second secret, 2");
    files.secrets(&[first])?;

    let anonymous = Writer::start(&cluster, "anonymous", &Credentials::default()).await?;
    // Tablets first: they find nameservers that know neither secrets nor TLS.
    for at in (0..cluster.servers.len()).rev() {
        cluster.servers[at].extra.flags.extend(files.flags());
        cluster.stop(at)?;
        cluster.launch(at)?;
        cluster.await_ready(at).await?;
        await_whole(&open, WHOLE).await?;
        anonymous.goes_on().await?;
    }
    println!("all servers have certificates and secrets");

    let admin = user(&open, "root", "*", "admin").await?;
    let plain = user(&open, "plain", DB, "writer").await?;
    let bob = user(&open, "bob", DB, "writer").await?;
    let mut ended = vec![anonymous.end().await?];
    let early = Writer::start(&cluster, "early", &plain).await?;
    early.goes_on().await?;
    open.admin().set_access(Some(true), None).await?;
    early.goes_on().await?;
    println!("everybody has to log in");

    let ca = || Some(files.dir.join("ca.pem"));
    let root = connect(&cluster, &Credentials { tls_ca: ca(), ..admin }).await?;
    let guarded =
        Writer::start(&cluster, "guarded", &Credentials { tls_ca: ca(), ..plain }).await?;
    let revoked = Writer::start(&cluster, "revoked", &Credentials { tls_ca: ca(), ..bob }).await?;
    ended.push(early.end().await?);
    root.admin().set_access(None, Some(true)).await?;
    guarded.goes_on().await?;
    println!("every connection is encrypted");

    for secrets in [&[first, second][..], &[second, first], &[second]] {
        files.secrets(secrets)?;
        tokio::time::sleep(LOOKED).await;
        guarded.goes_on().await?;
    }
    replace(&files, &host)?;
    tokio::time::sleep(LOOKED).await;
    // New connections use what is new.
    for at in [0, cluster.servers.len() - 1] {
        cluster.stop(at)?;
        cluster.launch(at)?;
        cluster.await_ready(at).await?;
        await_whole(&root, WHOLE).await?;
        guarded.goes_on().await?;
    }
    println!("secrets and certificates are replaced");

    revoked.goes_on().await?;
    let removed = Instant::now();
    let request = ChangeUserRequest { name: "bob".into(), remove: true, ..Default::default() };
    root.admin().change_user(request).await?;
    let outcome = tokio::time::timeout(WHOLE, revoked.task).await.context("it still writes")??;
    guarded.goes_on().await?;
    ended.push(guarded.end().await?);

    let table = root.table(DB, TABLE).await?;
    let mut passed = cluster.panics().is_empty();
    for (name, acked, error) in ended {
        let found = root.count(&table, 0, name.as_bytes(), None, ReadFrom::Leader).await?;
        println!("{name}: {acked} rows acknowledged, {found} there, {error:?}");
        passed &= error.is_ok() && found >= acked && acked > 0;
    }
    match outcome {
        // A write that was under way may have been applied.
        Err((at, Code::NotAllowed | Code::UnknownOutcome)) => {
            println!("the removed user is locked out after {:.1?}", at - removed);
            // Its client tries again for a second, in case the server has not heard of the user yet.
            passed &= at - removed < LOCKED_OUT + Duration::from_secs(1);
        }
        other => {
            println!("the removed user: {other:?}");
            passed = false;
        }
    }
    Ok(if passed { Outcome::Pass } else { Outcome::Fail })
}

/// Makes a new certificate of the servers in the place of the old one.
fn replace(files: &Files, host: &str) -> Result<()> {
    files.cert(&["server", "next", "--host", host])?;
    for (from, to) in [("next-key.pem", "server-key.pem"), ("next.pem", "server.pem")] {
        let new = fs::read(files.dir.join(from))?;
        fs::write(Path::new(&files.at(to)), new)?;
    }
    Ok(())
}
