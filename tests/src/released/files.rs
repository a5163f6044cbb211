//! Loads the files that a release wrote into a new cluster: a backup with its log and metadata, and exported rows.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use stela_client::Client;
use stela_common::fs;
use stela_golden as golden;

use super::commands::Runner;
use super::level::Level;
use super::stored::{level_1, level_2, level_3, level_4, level_5, level_6, zones_and_quotas};
use super::{WAIT_TIMEOUT, ensure_same_facts, listing_path, pack, sessions, shared_runs};
use crate::cluster::{Cluster, Setup};
use crate::workload::await_fully_replicated;

/// The name of the archive that contains these files.
pub const ARCHIVE: &str = "files.tar.gz";
/// The file extensions of the exported files.
pub const EXPORT_EXTENSIONS: [&str; 2] = ["csv", "parquet"];
/// The prefix of the keys that were written after the point in time that is restored.
pub const LATE_KEY_PREFIX: &str = "too late";

/// Restores the backup and imports the exported files. Returns the number of restored rows.
pub async fn restore_and_import(level: Level) -> Result<usize> {
    let dir = tempfile::tempdir()?;
    pack::unpack(&golden::path(&format!("{}/{ARCHIVE}", level.name())), dir.path())?;
    let cluster = Cluster::start(&Setup { nameservers: 1, tablets: 1, ..Setup::default() }).await?;
    let nameservers = cluster.nameservers().to_owned();
    let stela = Runner { nameservers, token: None, dir: dir.path().to_owned() };

    let restore_time = level.recorded_value("moment")?;
    let restore = format!("restore --from backups --at {restore_time} --replicas 1 --insecure");
    let commands = [
        "backup list --from backups",
        "backup list --from backups --output=json",
        "backup show --from backups",
        "backup show none --from backups",
        "backup verify --from backups",
        &restore,
        &restore,
    ];
    if level.is_newest() {
        sessions::compare("backup", &stela.session(&commands).await?)?;
    } else {
        for command in ["backup show --from backups", "backup verify --from backups", &restore] {
            stela.succeed(command).await?;
        }
    }

    let client = cluster.client().await?;
    await_fully_replicated(&client, WAIT_TIMEOUT).await?;
    let rows = |facts: &str| -> String {
        let rows = facts.lines().filter(|l| l.starts_with("row ") && !l.contains(LATE_KEY_PREFIX));
        rows.map(|row| format!("{row}\n")).collect()
    };
    let released = fs::read_to_string(listing_path(level))?;
    let restored = level_1::read(&client).await?;
    ensure!(
        !restored.contains(LATE_KEY_PREFIX),
        "rows written after the restore point were restored"
    );
    ensure_same_facts(&rows(&released), &rows(&restored))?;
    ensure_restored_tables(level, &client, &released).await?;
    if level >= Level(4) {
        shared_runs::restore(&stela, &client).await?;
    }

    let readings = level_2::rows(&*client.table(level_2::DB, "readings").await?).await?;
    for extension in EXPORT_EXTENSIONS {
        let name = format!("from_{extension}");
        client.create_table(level_2::readings(&name)).await?;
        let import =
            format!("import --db {} --table {name} exported/readings.{extension}", level_2::DB);
        stela.succeed(&import).await?;
        let imported = level_2::rows(&*client.table(level_2::DB, &name).await?).await?;
        ensure!(imported == readings, "{import} imported different rows: {imported:#?}");
    }
    restore_metadata(level, &stela).await?;
    ensure!(cluster.panics().is_empty(), "a server panicked: {:?}", cluster.panics());
    Ok(rows(&restored).lines().count())
}

/// Compares what each level has added to the backup with the lines of the listing `released` that concern it.
async fn ensure_restored_tables(level: Level, client: &Client, released: &str) -> Result<()> {
    let compare = |prefix: &str, found: String| {
        let facts: Vec<&str> = released.lines().filter(|line| line.starts_with(prefix)).collect();
        ensure_same_facts(&facts.join("\n"), &found)
    };

    if level >= Level(3) {
        compare(level_3::DB, level_3::read(client).await?)?;
    }
    if level >= Level(4) {
        compare(level_4::DB, level_4::read(client).await?)?;
    }
    if level >= Level(5) {
        compare(level_5::DB, level_5::read(client).await?)?;
    }
    if level >= Level(6) {
        compare(level_6::DB, level_6::read(client).await?)?;
        compare("quota of ", zones_and_quotas::read_quotas(client).await?)?;
    }
    Ok(())
}

/// Starts a nameserver from the metadata in the backup, and checks that metadata.
async fn restore_metadata(level: Level, stela: &Runner) -> Result<()> {
    let backups = stela.succeed("backup list --from backups --output=json").await?;
    let backups: Value = serde_json::from_str(&backups)?;
    let newest = backups.as_array().and_then(|all| all.last()).context("there is no backup")?;
    let newest = newest["backup"].as_str().context("a backup without a name")?;
    // The clusters of other drills use different addresses.
    let [a, b]: [u8; 2] = rand::random();
    let setup = Setup { nameservers: 1, tablets: 0, ..Setup::default() };
    let mut cluster = Cluster::prepare(&setup, [254, a, b.clamp(1, 250)])?;
    let server = &cluster.servers[0];
    let (to, endpoint) = (server.dir.display(), &server.endpoint);
    let file = format!("backups/{newest}/metadata");
    stela.succeed(&format!("cluster restore {file} --to {to} --endpoint {endpoint}")).await?;
    cluster.launch_all().await?;
    let client = level.connect(cluster.nameservers()).await?;
    let released = fs::read_to_string(listing_path(level))?;
    for fact in level_2::metadata(&client).await? {
        ensure!(
            released.lines().any(|line| line == fact),
            "unexpected fact in the restored metadata: {fact}"
        );
    }
    ensure!(client.databases().await?.iter().any(|name| name == level_2::DB));
    Ok(())
}
