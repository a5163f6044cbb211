//! Disrupts an import from OpenMLDB in several ways: another table is restored concurrently, the user lacks permission
//! or is removed, the table is dropped, the tablets' disks are full, or strings are not UTF-8.
//!
//! Pass: the command either succeeds or reports the problem. Once the problem is fixed, the same command resumes, and
//! the table contains each row exactly once.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use rustix::process::{Pid, Signal, kill_process};
use stela_client::secure::{Credentials, Security};
use stela_client::{Client, Options, Value};
use stela_common::fs;
use stela_openmldb::rows::Value as Field;
use stela_openmldb::survey::{Column, DataType, Index, Ttl};
use stela_proto::nameserver::ChangeUserRequest;
use stela_stand_in::write::{Writer, table};
use tokio::process::{Child, Command};

use crate::cluster::{Cluster, ExtraSettings, Role, Setup, stela};
use crate::drills::{Outcome, Plan};
use crate::faults::{Disk, Faults};

/// The database to which the file writer assigns its tables.
const DB: &str = "db";
const ROWS: i64 = 20_000;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// "Beijing" in the GBK encoding.
const GBK_CITY: &[u8] = b"\xb1\xb1\xbe\xa9";

struct Drill {
    cluster: Cluster,
    client: Client,
    dir: std::path::PathBuf,
}

pub(crate) async fn run(_: Plan) -> Result<Outcome> {
    let secret = tempfile::NamedTempFile::new()?;
    fs::write(secret.path(), "a secret of the servers")?;
    let flags = vec![format!("--peer_secrets={}", secret.path().display())];
    let extra = ExtraSettings { flags, ..ExtraSettings::default() };
    let nameserver = extra.clone();
    let tablet = extra;
    let setup = Setup { faults: true, nameserver, tablet, ..Setup::default() };
    let cluster = Cluster::start(&setup).await?;

    let dir = cluster.root().join("openmldb");
    write_source_files(&dir)?;
    let client = cluster.client().await?;
    let mut drill = Drill { cluster, client, dir };

    drill.check_non_utf8_strings().await?;
    drill.check_concurrent_restore().await?;
    drill.check_dropped_table().await?;
    drill.check_full_disk().await?;
    drill.check_permissions().await?;

    ensure!(drill.cluster.panics().is_empty(), "panics: {:?}", drill.cluster.panics());
    Ok(Outcome::Pass)
}

/// Writes the files of a table whose first row contains a GBK string.
fn write_source_files(dir: &std::path::Path) -> Result<()> {
    let column = |name: &str, kind| Column { name: name.into(), kind, not_null: false };
    let columns = vec![column("number", DataType::BigInt), column("city", DataType::Text)];
    let index = Index {
        name: "by_number".into(),
        columns: vec!["number".into()],
        time: None,
        ttl: Ttl::default(),
        dropped: false,
    };

    let mut writer = Writer::new(dir, &table(7, "moved", columns, vec![index], 1), 0)?;
    for number in 0..ROWS {
        let city = if number == 0 { GBK_CITY } else { b"Oslo" };
        writer.put(1_700_000_000_000, &[Field::BigInt(number), Field::Text(Bytes::from(city))])?;
    }
    Ok(writer.finish()?)
}

/// The exit status of a command, and its combined stdout and stderr.
struct CommandOutput(Option<i32>, String);

impl CommandOutput {
    /// Resumes the command if it is suspended, and waits for it to exit.
    async fn wait_for(command: Child) -> Result<Self> {
        signal(&command, Signal::CONT)?;
        let output = tokio::time::timeout(WAIT_TIMEOUT, command.wait_with_output()).await??;
        let printed = [output.stdout, output.stderr].concat();
        Ok(Self(output.status.code(), String::from_utf8_lossy(&printed).into_owned()))
    }

    fn expect(&self, status: i32, message: &str) -> Result<()> {
        println!("{}", self.1.trim_end());
        let is_expected = self.0 == Some(status) && self.1.contains(message);
        ensure!(
            is_expected,
            "the command exited with {:?}; expected status {status} and {message:?}",
            self.0
        );
        Ok(())
    }
}

fn signal(command: &Child, signal: Signal) -> Result<()> {
    let pid = command.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    Ok(kill_process(pid.context("the command has exited")?, signal)?)
}

fn with_token(token: &str) -> Result<Security> {
    let credentials = Credentials { token: Some(token.into()), ..Credentials::default() };
    Security::new(&credentials).map_err(anyhow::Error::msg)
}

fn import(
    nameservers: &str,
    dir: &std::path::Path,
    name: &str,
    extra_args: &[&str],
) -> Result<Child> {
    let mut import = Command::from(stela()?);
    import
        .args(["openmldb", "import", "--nameservers", nameservers, "--as", name])
        .args(extra_args);
    let import = import.arg(dir).stdout(std::process::Stdio::piped());
    Ok(import.stderr(std::process::Stdio::piped()).kill_on_drop(true).spawn()?)
}

impl Drill {
    fn import(&self, name: &str, extra_args: &[&str]) -> Result<Child> {
        import(
            self.cluster.nameservers(),
            &self.dir,
            name,
            &[&["--encoding", "gbk"], extra_args].concat(),
        )
    }

    /// Returns the sorted row numbers, and the city of row 0.
    async fn rows(&self, name: &str) -> Result<(Vec<i64>, Option<String>)> {
        let table = self.client.table(DB, name).await?;
        let mut rows = Vec::new();
        let mut city = None;
        let mut cursor = Bytes::new();
        loop {
            let page = self.client.traverse(&table, 0, table.first_index(), 0, cursor).await?;
            for (.., value) in page.rows {
                if let [Value::BigInt(number), Value::Varchar(text)] = &table.decode(&value)?[..] {
                    rows.push(*number);
                    city = city.or_else(|| (*number == 0).then(|| text.clone()));
                }
            }
            match page.next {
                Some(next) => cursor = next,
                None => break,
            }
        }

        rows.sort_unstable();
        Ok((rows, city))
    }

    async fn verify_table(&self, name: &str) -> Result<()> {
        let (rows, city) = self.rows(name).await?;
        ensure!(
            rows.iter().copied().eq(0..ROWS),
            "the {} rows of {name} differ from the source",
            rows.len()
        );
        ensure!(
            city.as_deref() == Some("\u{5317}\u{4eac}"),
            "the first city of {name} is {city:?}"
        );
        Ok(())
    }

    /// Starts an import and suspends it once it has stored its first rows, so that it cannot finish before the fault is
    /// injected.
    async fn start_and_suspend(&self, name: &str, extra_args: &[&str]) -> Result<Child> {
        let import = self.import(name, extra_args)?;
        let started = Instant::now();
        loop {
            signal(&import, Signal::STOP)?;
            if self.rows(name).await.is_ok_and(|(rows, _)| !rows.is_empty()) {
                return Ok(import);
            }
            ensure!(started.elapsed() < WAIT_TIMEOUT, "nothing is imported to {name}");
            signal(&import, Signal::CONT)?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until every server accepts the token or, if `is_valid` is false, rejects it.
    async fn await_token(&self, token: &str, is_valid: bool) -> Result<()> {
        let security = with_token(token)?;
        let started = Instant::now();
        for server in &self.cluster.servers {
            while security.get(&server.endpoint, "/dbs").await.is_ok() != is_valid {
                ensure!(
                    started.elapsed() < WAIT_TIMEOUT,
                    "{} did not apply the user change",
                    server.endpoint
                );
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn import_and_verify(&self, name: &str, extra_args: &[&str]) -> Result<()> {
        CommandOutput::wait_for(self.import(name, extra_args)?).await?.expect(0, "complete")?;
        self.verify_table(name).await
    }

    async fn check_non_utf8_strings(&self) -> Result<()> {
        println!("\na string is not UTF-8");
        let inspect = |extra_args: &[&str]| {
            let mut inspect = Command::from(stela()?);
            inspect.args(["openmldb", "inspect"]).args(extra_args).arg(&self.dir);
            let inspect = inspect.stdout(std::process::Stdio::piped());
            anyhow::Ok(inspect.stderr(std::process::Stdio::piped()).kill_on_drop(true).spawn()?)
        };

        CommandOutput::wait_for(inspect(&[])?).await?.expect(3, "--encoding")?;
        CommandOutput::wait_for(inspect(&["--encoding", "gbk"])?).await?.expect(0, "complete")?;

        let without = import(self.cluster.nameservers(), &self.dir, "texts", &[])?;
        CommandOutput::wait_for(without).await?.expect(3, "--encoding")?;
        self.client.drop_table(DB, "texts").await?;
        self.import_and_verify("texts", &[]).await
    }

    async fn check_concurrent_restore(&self) -> Result<()> {
        println!("\nanother table is restored");
        let backup_dir = self.cluster.root().join("backups");
        fs::create_dir_all(&fs::Disk::real(), &backup_dir)?;
        let backup_dir = backup_dir.display().to_string();
        let command = |args: &[&str]| {
            let mut command = Command::from(stela()?);
            command.args(args).args(["--nameservers", self.cluster.nameservers()]);
            anyhow::Ok(command.kill_on_drop(true).output())
        };

        let saved = command(&["backup", "create", "--to", &backup_dir])?.await?;
        ensure!(saved.status.success(), "{saved:?}");

        let import = self.start_and_suspend("beside", &[]).await?;
        let args = ["restore", "--from", &backup_dir, "--table", "db/texts", "--as", "db/restored"];
        signal(&import, Signal::CONT)?;
        let restored = command(&args)?.await?;
        ensure!(restored.status.success(), "{restored:?}");

        CommandOutput::wait_for(import).await?.expect(0, "complete")?;
        self.verify_table("beside").await?;
        self.verify_table("restored").await
    }

    async fn check_dropped_table(&self) -> Result<()> {
        println!("\nthe table is dropped");
        let import = self.start_and_suspend("dropped", &[]).await?;
        self.client.drop_table(DB, "dropped").await?;
        CommandOutput::wait_for(import).await?.expect(1, "dropped")?;
        self.import_and_verify("dropped", &[]).await
    }

    async fn check_full_disk(&mut self) -> Result<()> {
        println!("\nthe disks are full");
        let import = self.start_and_suspend("full", &[]).await?;
        let full = Faults { disk: Disk { full: true, ..Disk::default() }, ..Faults::default() };
        for tablet in self.cluster.servers_with_role(Role::Tablet) {
            self.cluster.inject_faults(tablet, full).await?;
        }

        let output = CommandOutput::wait_for(import).await?;
        for tablet in self.cluster.servers_with_role(Role::Tablet) {
            self.cluster.inject_faults(tablet, Faults::default()).await?;
        }
        output.expect(1, "disk is full")?;

        // Tablets notice the free space only at their next disk check.
        let started = Instant::now();
        loop {
            let output = CommandOutput::wait_for(self.import("full", &[])?).await?;
            if !output.1.contains("disk is full") || started.elapsed() > WAIT_TIMEOUT {
                output.expect(0, "complete")?;
                return self.verify_table("full").await;
            }
        }
    }

    async fn check_permissions(&mut self) -> Result<()> {
        println!("\na user lacks permission, or is removed");
        let user = async |client: &Client, name: &str, role: &str| {
            let request = ChangeUserRequest {
                name: name.into(),
                create: true,
                roles: [("*".to_owned(), role.to_owned())].into(),
                new_token: "drill".into(),
                ..ChangeUserRequest::default()
            };
            anyhow::Ok(client.admin().change_user(request).await?.token)
        };

        let token = user(&self.client, "root", "admin").await?;
        self.client.admin().set_access(Some(true), None).await?;
        let options = Options::from(self.cluster.nameservers());
        let root = Client::connect_with(options, with_token(&token)?).await?;

        CommandOutput::wait_for(self.import("users", &[])?).await?.expect(1, "--user")?;
        let reader = user(&root, "reader", "reader").await?;
        CommandOutput::wait_for(self.import("users", &["--token", &reader])?)
            .await?
            .expect(1, "needs the role operator")?;

        // A user who is removed during the import stops it, and a new token resumes it.
        let mover = user(&root, "mover", "operator").await?;
        self.await_token(&mover, true).await?;
        self.client = root.clone();
        let import = self.start_and_suspend("users", &["--token", &mover]).await?;

        let removal =
            ChangeUserRequest { name: "mover".into(), remove: true, ..Default::default() };
        root.admin().change_user(removal).await?;
        self.await_token(&mover, false).await?;
        CommandOutput::wait_for(import).await?.expect(
            1,
            "the token is invalid or has expired; fix this, and run the same command to resume",
        )?;

        let mover = user(&root, "mover", "operator").await?;
        CommandOutput::wait_for(self.import("users", &["--token", &mover])?)
            .await?
            .expect(0, "complete")?;
        self.verify_table("users").await
    }
}
