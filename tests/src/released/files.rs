//! Loads the files that a release wrote into a new cluster: a backup with its log and metadata, and exported rows. The
//! same cluster also serves the recorded HTTP calls.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use stela_common::fs;
use stela_golden as golden;

use super::commands::Runner;
use super::level::Level;
use super::level_2::{self, data};
use super::{
    WAIT_TIMEOUT, ensure_same_facts, http, level_1, level_3, level_4, level_5, listing_path, pack,
    sessions, shared_runs,
};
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
    let calls = http::session(&cluster.servers[1].endpoint).await?;
    sessions::compare(&level.name(), "http", &calls)?;

    let restore_time = level.recorded_value("moment")?;
    let restore = format!("restore --from backups --at {restore_time} --replicas 1");
    let commands = [
        "backup list --from backups",
        "backup list --from backups --output=json",
        "backup show --from backups",
        "backup show none --from backups",
        "backup verify --from backups",
        &restore,
        &restore,
    ];
    sessions::compare(&level.name(), "backup", &stela.session(&commands).await?)?;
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
    if level >= Level(3) {
        let facts = released.lines().filter(|line| line.starts_with(level_3::DB));
        ensure_same_facts(
            &facts.collect::<Vec<_>>().join("\n"),
            &level_3::data::read(&client).await?,
        )?;
    }
    if level >= Level(4) {
        let facts: Vec<&str> =
            released.lines().filter(|line| line.starts_with(level_4::DB)).collect();
        ensure_same_facts(&facts.join("\n"), &level_4::data::read(&client).await?)?;
        shared_runs::restore(&stela, &client).await?;
    }
    if level >= Level(5) {
        let facts: Vec<&str> =
            released.lines().filter(|line| line.starts_with(level_5::DB)).collect();
        ensure_same_facts(&facts.join("\n"), &level_5::data::read(&client).await?)?;
    }

    let readings = data::rows(&*client.table(level_2::DB, "readings").await?).await?;
    for extension in EXPORT_EXTENSIONS {
        let name = format!("from_{extension}");
        client.create_table(data::readings(level_2::DB, &name)).await?;
        let import =
            format!("import --db {} --table {name} exported/readings.{extension}", level_2::DB);
        stela.succeed(&import).await?;
        let imported = data::rows(&*client.table(level_2::DB, &name).await?).await?;
        ensure!(imported == readings, "{import} imported different rows: {imported:#?}");
    }
    restore_metadata(level, &stela).await?;
    ensure!(cluster.panics().is_empty(), "a server panicked: {:?}", cluster.panics());
    Ok(rows(&restored).lines().count())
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
    for fact in data::metadata(&client).await? {
        ensure!(
            released.lines().any(|line| line == fact),
            "unexpected fact in the restored metadata: {fact}"
        );
    }
    ensure!(client.databases().await?.iter().any(|name| name == level_2::DB));
    Ok(())
}
