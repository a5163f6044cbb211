//! What a release wrote into files: a backup with a log, which has the metadata, too, and exported rows. A new cluster
//! takes them. It also gets the calls of a program over HTTP.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use stela_common::fs;
use stela_golden as golden;

use super::commands::Runner;
use super::level::Level;
use super::level_2::{self, data};
use super::{LIMIT, http, level_1, level_3, listing, pack, same, sessions};
use crate::cluster::{Cluster, Setup};
use crate::workload::await_whole;

/// The archive with these files.
pub const ARCHIVE: &str = "files.tar.gz";
/// The endings of exported files.
pub const EXPORTED: [&str; 2] = ["csv", "parquet"];
/// How keys begin that were written after the moment that is restored.
pub const TOO_LATE: &str = "too late";

/// Takes all of them; tells how many rows were restored.
pub async fn open(level: Level) -> Result<usize> {
    let dir = tempfile::tempdir()?;
    pack::unpack(&golden::path(&format!("{}/{ARCHIVE}", level.name())), dir.path())?;
    let cluster = Cluster::start(
        &Setup { nameservers: 1, tablets: 1, ..Setup::default() }.with_generous_timeouts(),
    )
    .await?;
    let nameservers = cluster.nameservers().to_owned();
    let stela = Runner { nameservers, token: None, dir: dir.path().to_owned() };
    let calls = http::session(&cluster.servers[1].endpoint).await?;
    sessions::compare(&level.name(), "http", &calls)?;

    let moment = level.known("moment")?;
    let restore = format!("restore --from backups --at {moment} --replicas 1");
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
    await_whole(&client, LIMIT).await?;
    let rows = |facts: &str| -> String {
        let rows = facts.lines().filter(|l| l.starts_with("row ") && !l.contains(TOO_LATE));
        rows.map(|row| format!("{row}\n")).collect()
    };
    let released = fs::read_to_string(listing(level))?;
    let restored = level_1::read(&client).await?;
    ensure!(!restored.contains(TOO_LATE), "rows are restored that came after the moment");
    same(&rows(&released), &rows(&restored))?;
    if level >= Level(3) {
        let facts = released.lines().filter(|line| line.starts_with(level_3::DB));
        same(&facts.collect::<Vec<_>>().join("\n"), &level_3::data::read(&client).await?)?;
    }

    let readings = data::rows(&*client.table(level_2::DB, "readings").await?).await?;
    for ending in EXPORTED {
        let name = format!("from_{ending}");
        client.create_table(data::readings(level_2::DB, &name)).await?;
        let import =
            format!("import --db {} --table {name} exported/readings.{ending}", level_2::DB);
        stela.succeed(&import).await?;
        let imported = data::rows(&*client.table(level_2::DB, &name).await?).await?;
        ensure!(imported == readings, "{import} brings other rows: {imported:#?}");
    }
    begin_again(level, &stela).await?;
    ensure!(cluster.panics().is_empty(), "a server panicked: {:?}", cluster.panics());
    Ok(rows(&restored).lines().count())
}

/// A nameserver begins with the metadata of the backup.
async fn begin_again(level: Level, stela: &Runner) -> Result<()> {
    let backups = stela.succeed("backup list --from backups --output=json").await?;
    let backups: Value = serde_json::from_str(&backups)?;
    let newest = backups.as_array().and_then(|all| all.last()).context("there is no backup")?;
    let newest = newest["backup"].as_str().context("a backup without a name")?;
    // Clusters of drills have addresses of their own.
    let [a, b]: [u8; 2] = rand::random();
    let alone = Setup { nameservers: 1, tablets: 0, ..Setup::default() };
    let mut cluster = Cluster::place(&alone, [254, a, b.clamp(1, 250)])?;
    let server = &cluster.servers[0];
    let (to, endpoint) = (server.dir.display(), &server.endpoint);
    let file = format!("backups/{newest}/metadata");
    stela.succeed(&format!("cluster restore {file} --to {to} --endpoint {endpoint}")).await?;
    cluster.launch_all().await?;
    let client = level.connect(cluster.nameservers()).await?;
    let released = fs::read_to_string(listing(level))?;
    for fact in data::metadata(&client).await? {
        ensure!(released.lines().any(|line| line == fact), "the metadata has {fact}");
    }
    ensure!(client.databases().await?.iter().any(|name| name == level_2::DB));
    Ok(())
}
