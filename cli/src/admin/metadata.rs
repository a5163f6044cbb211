//! `stela cluster backup`, `restore` and `adopt`: metadata-only backup and recovery, for when all nameserver disks are
//! lost but the tablets still have their data.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use stela_client::Client;
use stela_client::secure::{self, Channel};
use stela_common::fs;
use stela_meta::raft::recovery;
use stela_proto::nameserver as ns;
use stela_proto::tablet::tablet_client::TabletClient;
use stela_proto::tablet::{GetTableStatusRequest, IdentityRequest, TableSchemaRequest};
use stela_types::code::{Code, Refusal};
use stela_types::schema::Table as Definition;
use stela_types::wire;
use tonic::transport::Endpoint;

use super::{Cluster, block_on, confirm, with_prefix};
use crate::print::{Answer, Cell, Table};

/// How long to wait for a running tablet to register with the new nameservers.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for a registered tablet to respond. DNS may deny the name of a new pod for 30 s.
const REACHABILITY_TIMEOUT: Duration = Duration::from_secs(40);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The limits of a direct connection to a tablet.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// Saves the metadata to a file.
pub(super) fn backup(to: &Path, cluster: &Cluster) -> Result<ExitCode> {
    block_on(async {
        let client = cluster.connect().await?;
        let saved =
            client.admin().metadata().await.map_err(with_prefix("no nameserver answers"))?;

        let failed = || format!("{} cannot be written", to.display());
        // The file contains password hashes, so only its owner may read it.
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
        fs::replace(&fs::Disk::real(), to, &saved.data).with_context(failed)?;

        if saved.without_passwords {
            crate::eprint_error(
                "the file has no passwords and no tokens: only an admin can save them",
            );
        }
        let size = Cell::size(saved.data.len() as u64).text;
        cluster
            .print_answer(&Answer::done(format!("saved the metadata to {} ({size})", to.display())))
    })
}

/// Creates a nameserver directory from a metadata backup.
pub(super) fn restore(file: &Path, dir: &Path, endpoint: &str) -> Result<ExitCode> {
    block_on(async {
        let restored = recovery::restore_directory(file, dir, endpoint).await?;
        crate::print_stdout(&format!(
            "{} is the directory of nameserver {endpoint} of cluster {} (tables: {}, tablets: {}).\n\
             Start it with --nameservers={endpoint}, and all tablets with the same list. Then run stela cluster adopt, and add new nameservers with stela cluster add.\n",
            dir.display(),
            restored.cluster,
            restored.tables.len(),
            restored.tablets.len(),
        ));

        if restored.is_locked {
            crate::eprint_error(
                "authentication is required, but no admin can log in because the file has no passwords. stela user with --peer_secrets adds one (docs/operate/security.md)",
            );
        }
        Ok(ExitCode::SUCCESS)
    })
}

/// The replicas of one table that exist on tablets but are missing from the metadata.
struct OrphanedReplicas {
    table: Definition,
    /// Whether the table itself is in the metadata.
    is_in_metadata: bool,
    /// For each partition, its highest epoch and the tablets that host a replica.
    partitions: BTreeMap<u32, (u64, Vec<String>)>,
}

/// Adds orphaned replicas to the metadata. Partitions that were waiting for this step resume serving.
pub(super) fn adopt(without: &[String], yes: bool, cluster: &Cluster) -> Result<ExitCode> {
    block_on(async {
        let client = cluster.connect().await?;
        let tablets = tablets(&client, without).await?;

        let prompt = format!(
            "Replicas on tablets that are not listed will be lost. The tablets are {}. Are these all?",
            tablets.join(", ")
        );
        if !confirm(&prompt, yes)? {
            crate::print_stdout("Nothing was changed.\n");
            return Ok(ExitCode::FAILURE);
        }

        let mut answer = Answer::default();
        let columns = ["database", "name", "tid", "partitions", "found copies", "adopted"];
        let mut output = Table::new(&columns);
        for (tid, orphans) in find_orphans(&client, &tablets).await? {
            let adopted = adopt_table(&client, &orphans).await;
            answer.failed |= adopted.is_err();

            // A table that only waited for this command has nothing to report.
            let OrphanedReplicas { table, is_in_metadata, partitions } = orphans;
            let copies: usize = partitions.values().map(|(_, endpoints)| endpoints.len()).sum();
            if is_in_metadata && partitions.is_empty() && adopted.is_ok() {
                continue;
            }

            output.push(vec![
                Cell::text(&table.db),
                Cell::text(&table.name),
                Cell::number(tid),
                Cell::number(table.partition_num),
                Cell::number(copies as u64),
                Cell::text(adopted.map_or_else(|refusal| refusal.text, |()| "yes".into())),
            ]);
        }

        answer.parts = if output.rows.is_empty() {
            Answer::done("the metadata names every copy that the tablets have").parts
        } else {
            Answer::table(output).parts
        };
        cluster.print_answer(&answer)
    })
}

/// Adds the replicas of one table to the metadata. A table that the metadata lacks needs a replica of every partition.
async fn adopt_table(client: &Client, orphans: &OrphanedReplicas) -> Result<(), Refusal> {
    let mut partitions = Vec::new();
    for pid in 0..orphans.table.partition_num {
        let (epoch, endpoints) = match orphans.partitions.get(&pid) {
            Some(replicas) => replicas.clone(),
            None if orphans.is_in_metadata => (0, Vec::new()),
            None => {
                let text = "no tablet that runs has its other partitions: start all tablets";
                return Err(Refusal::new(Code::PidNotFound, text));
            }
        };
        partitions.push(ns::AdoptedPartition { epoch, endpoints });
    }

    client.admin().adopt_table(&orphans.table, partitions).await.map(drop)
}

/// Waits until all tablets except those in `without` have registered, and returns their addresses.
async fn tablets(client: &Client, without: &[String]) -> Result<Vec<String>> {
    let started = Instant::now();
    loop {
        let tablets =
            client.admin().show_tablet().await.map_err(with_prefix("no tablets"))?.tablets;
        if let Some(unknown) = without
            .iter()
            .find(|endpoint| tablets.iter().all(|tablet| tablet.endpoint != **endpoint))
        {
            bail!("there is no tablet {unknown}: showtablet lists them");
        }

        let required_tablets: Vec<_> =
            tablets.iter().filter(|tablet| !without.contains(&tablet.endpoint)).collect();
        let Some(offline) = required_tablets.iter().find(|tablet| !tablet.healthy) else {
            return Ok(required_tablets.iter().map(|tablet| tablet.endpoint.clone()).collect());
        };

        if started.elapsed() > REGISTRATION_TIMEOUT {
            let endpoint = &offline.endpoint;
            bail!(
                "tablet {endpoint} is offline: start it, or add --without {endpoint} if it is lost"
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until a tablet responds. One that has just started can register before others can reach it.
async fn connect_when_reachable(
    endpoint: &str,
    timeout: Duration,
) -> Result<TabletClient<Channel>> {
    let mut tablet = connect(endpoint)?;
    let started = Instant::now();

    while let Err(status) = tablet.identity(IdentityRequest::default()).await
        && status.code() == tonic::Code::Unavailable
    {
        if started.elapsed() > timeout {
            bail!(
                "tablet {endpoint} does not answer ({}): make it reachable from here, or add --without {endpoint} if it is lost",
                status.message()
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(tablet)
}

/// Finds the tables that have orphaned replicas or are waiting for [`adopt`].
async fn find_orphans(
    client: &Client,
    tablets: &[String],
) -> Result<BTreeMap<u32, OrphanedReplicas>> {
    let admin = client.admin();
    let mut tables = admin.show_table("", "", true).await.map_err(with_prefix("no tables"))?.tables;
    tables.extend(admin.show_dropped().await.map_err(with_prefix("no tables"))?.tables);

    // A table with a partition that is not served is adopted even if it has no orphaned replica.
    let mut orphans: BTreeMap<u32, OrphanedReplicas> = BTreeMap::new();
    let mut known: BTreeMap<u32, Definition> = BTreeMap::new();
    let mut listed_replicas: BTreeSet<(u32, u32, String)> = BTreeSet::new();
    for row in &tables {
        let Some(table) = &row.table else { continue };
        known.insert(table.tid, Definition::try_from(table)?);
        let waits = row.partitions.iter().any(|partition| !partition.serving);
        if waits {
            let table = Definition::try_from(table)?;
            orphans.insert(
                table.tid.0,
                OrphanedReplicas { table, is_in_metadata: true, partitions: BTreeMap::new() },
            );
        }
        for partition in &row.partitions {
            let replicas = partition.replicas.iter();
            listed_replicas.extend(
                replicas.map(|replica| (table.tid, partition.pid, replica.endpoint.clone())),
            );
        }
    }
    let tids = known.keys().copied();
    let served: BTreeSet<u32> = tids.filter(|tid| !orphans.contains_key(tid)).collect();

    // A replica is orphaned if the metadata does not list it, unless its partition is known and its table is fully
    // served. One replica of every other table is inspected too, because its definition may reveal a split.
    for endpoint in tablets {
        let mut tablet = connect_when_reachable(endpoint, REACHABILITY_TIMEOUT).await?;
        let failed = || format!("{endpoint} does not answer");
        let statuses = tablet.get_table_status(GetTableStatusRequest::default()).await;
        let mut inspected = BTreeSet::new();
        for row in statuses.with_context(failed)?.into_inner().rows {
            let known_table = known.get(&row.tid);
            let known_count = known_table.map_or(0, |table| table.partition_num);
            let is_accounted_for = (served.contains(&row.tid) && row.pid < known_count)
                || listed_replicas.contains(&(row.tid, row.pid, endpoint.clone()));
            if is_accounted_for && !inspected.insert(row.tid) {
                continue;
            }

            let request = TableSchemaRequest { tid: row.tid, pid: row.pid };
            let schema = tablet.table_schema(request).await.with_context(failed)?.into_inner();
            let has_split =
                schema.table.as_ref().is_some_and(|table| table.partition_num > known_count);
            if is_accounted_for && !has_split {
                continue;
            }
            wire::outcome(schema.status.as_ref()).map_err(with_prefix(endpoint))?;
            let table = schema.table.context("a tablet sends no definition")?;
            let table = Definition::try_from(&table)?;

            let found = orphans.entry(row.tid).or_insert_with(|| OrphanedReplicas {
                table: known_table.unwrap_or(&table).clone(),
                is_in_metadata: known_table.is_some(),
                partitions: BTreeMap::new(),
            });
            if found.table.created_index != table.created_index {
                // This replica belongs to another table that had the same id.
                continue;
            }

            // The metadata or another tablet may predate a split, and the count never decreases (S1).
            if table.partition_num > found.table.partition_num {
                found.table.partition_num = table.partition_num;
                found.table.split = table.split;
            }

            let (epoch, endpoints) = found.partitions.entry(row.pid).or_default();
            *epoch = row.epoch.max(*epoch);
            if !is_accounted_for {
                endpoints.push(endpoint.clone());
            }
        }
    }
    Ok(orphans)
}

fn connect(endpoint: &str) -> Result<TabletClient<Channel>> {
    let address = Endpoint::from_shared(format!("http://{endpoint}"))?;
    let address = address.connect_timeout(CONNECT_TIMEOUT).timeout(REQUEST_TIMEOUT);
    Ok(TabletClient::new(secure::connect_lazy(&address))
        .max_decoding_message_size(MAX_MESSAGE_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_unreachable_tablet_is_retried_and_then_reported_with_a_remedy() {
        let timeout = 2 * POLL_INTERVAL;
        let started = Instant::now();
        let error = connect_when_reachable("127.0.0.1:1", timeout).await.err().unwrap().to_string();
        assert!(started.elapsed() > timeout);
        assert!(error.ends_with("add --without 127.0.0.1:1 if it is lost"), "{error}");
    }
}
