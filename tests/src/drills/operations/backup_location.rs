//! Backup locations for drills: a directory, or an independent implementation of S3 or Azure Blob Storage.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_common::fs;
use tokio::process::{Child, Command};

const BUCKET: &str = "backups";
const PORT: u16 = 4568;
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// An account that exists only in the drill. Its key is "drill" in Base64.
const AZURE_ACCOUNT: &str = "drill";
const AZURE_KEY: &str = "ZHJpbGw=";

/// A backup location, and the environment variables that a command needs to access it.
pub(crate) struct Location {
    pub(crate) url: String,
    pub(crate) environment: Vec<(&'static str, String)>,
    /// The object store process, which is killed on drop.
    _store: Option<Child>,
}

impl Location {
    pub(crate) fn directory(home: &Path) -> Result<Self> {
        let dir = home.join("directory");
        fs::create_dir_all(&fs::Disk::real(), &dir)?;
        let url = dir.to_str().context("the path is not UTF-8")?.to_owned();
        Ok(Self { url, environment: Vec::new(), _store: None })
    }

    /// Starts moto, and creates a bucket with object lock and a default retention.
    pub(crate) async fn moto() -> Result<Self> {
        let (store, endpoint) =
            start_store(Command::new("moto_server"), "--host", "--port").await?;
        create_bucket(&["s3", &endpoint, BUCKET]).await?;

        let environment = vec![
            ("AWS_ENDPOINT", endpoint),
            ("AWS_ALLOW_HTTP", "true".into()),
            ("AWS_REGION", "us-east-1".into()),
            ("AWS_ACCESS_KEY_ID", "drill".into()),
            ("AWS_SECRET_ACCESS_KEY", "drill".into()),
        ];
        Ok(Self { url: format!("s3://{BUCKET}/stela"), environment, _store: Some(store) })
    }

    /// Starts Azurite, and creates a container that is accessed with a connection string.
    pub(crate) async fn azurite() -> Result<Self> {
        let mut command = Command::new("azurite-blob");
        command.args([
            "--silent",
            "--inMemoryPersistence",
            "--disableTelemetry",
            "--skipApiVersionCheck",
        ]);
        command.env("AZURITE_ACCOUNTS", format!("{AZURE_ACCOUNT}:{AZURE_KEY}"));
        let (store, endpoint) = start_store(command, "--blobHost", "--blobPort").await?;
        create_bucket(&["azure", &endpoint, BUCKET, AZURE_ACCOUNT, AZURE_KEY]).await?;

        let connection = format!(
            "AccountName={AZURE_ACCOUNT};AccountKey={AZURE_KEY};BlobEndpoint={endpoint}/{AZURE_ACCOUNT};"
        );
        let environment = vec![("AZURE_STORAGE_CONNECTION_STRING", connection)];
        Ok(Self { url: format!("az://{BUCKET}/stela"), environment, _store: Some(store) })
    }
}

/// Starts an object store on a random loopback address, and returns the process and its URL once it is listening.
async fn start_store(
    mut command: Command,
    host_flag: &str,
    port_flag: &str,
) -> Result<(Child, String)> {
    let [a, b]: [u8; 2] = rand::random();
    let host = format!("127.201.{a}.{}", b.clamp(1, 254));
    let program = command.as_std().get_program().to_string_lossy().into_owned();
    command.args([host_flag, &host, port_flag, &PORT.to_string()]);
    command.stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    let mut store = command
        .spawn()
        .with_context(|| format!("{program} is not on the PATH: `.ci/run clients` installs it"))?;

    let started = Instant::now();
    while tokio::net::TcpStream::connect((host.as_str(), PORT)).await.is_err() {
        ensure!(store.try_wait()?.is_none(), "{program} has exited");
        ensure!(started.elapsed() < START_TIMEOUT, "timed out waiting for {program} to listen");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok((store, format!("http://{host}:{PORT}")))
}

async fn create_bucket(args: &[&str]) -> Result<()> {
    let script = include_str!("create_bucket.py");
    let output = Command::new("python3").args(["-c", script]).args(args).output().await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
