//! `stela table show` and `set`.

use std::process::ExitCode;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use stela_client::Client;
use stela_proto::nameserver::{PartitionRow, ReplicaChange, TableRow};
use stela_types::options::REPLICA_COUNT_LEVEL;
use stela_types::plural::pluralize;
use stela_types::schema::{ColumnType, Index, Table as Definition, Ttl, TtlKind};

use super::patience::Patience;
use super::table::ExplicitTarget;
use super::{Cluster, with_prefix};
use crate::options;
use crate::print::{Answer, Cell, Table};
use crate::table_changes::TableChanges;

/// The arguments of `stela table set`.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct SetArgs {
    #[command(flatten)]
    target: ExplicitTarget,
    /// The options to change; the others keep their values
    #[arg(required = true, value_name = "OPTION=VALUE")]
    options: Vec<String>,
    /// Change the TTL of only this index
    #[arg(long, value_name = "NAME")]
    index: Option<String>,
    /// Show progress until every partition has its replicas, or until none can get them for --timeout
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// Changes a table, and prints the result.
pub(super) async fn set(args: &SetArgs) -> Result<ExitCode> {
    let SetArgs { target, cluster, .. } = args;
    let changes = TableChanges::parse(&args.options, args.index.as_deref())?;
    let client = cluster.connect().await?;
    let (db, name) = target.resolve(&client).await?;
    let applied = changes.apply(&client, db, name).await;
    applied.map_err(with_prefix(&format!("cannot change the options of {}", target.table)))?;

    if args.wait {
        await_replicas(&client, target, cluster).await?;
        if changes.options.replicas.is_some() {
            check_no_deletion(&client, db, name).await?;
        }
    }

    let (definition, row) = fetch(&client, target).await?;
    if let Some(requested) = changes.options.replicas.filter(|_| args.wait) {
        let count = definition.replica_num;
        ensure!(
            count == requested,
            "another command has set replicas={count} for {} meanwhile",
            target.table
        );

        let is_short = |partition: &&PartitionRow| partition.replicas.len() < requested as usize;
        if let Some(partition) = row.partitions.iter().find(is_short) {
            bail!(
                "another command has left pid {} of {} with {}: repeat this command to add the others",
                partition.pid,
                target.table,
                pluralize(partition.replicas.len(), "replica", "replicas")
            );
        }
    }

    // Released scripts expect only the options, where they have changed only those.
    let is_newer_change = changes.changes_ttl() || changes.options.level() >= REPLICA_COUNT_LEVEL;
    let output = if is_newer_change {
        definition_table(&definition, row.replica_change.as_ref())
    } else {
        options::options_table(&definition.options)
    };
    cluster.print_answer(&Answer::table(output))
}

/// Prints the whole definition of a table.
pub(super) async fn show(target: &ExplicitTarget, cluster: &Cluster) -> Result<ExitCode> {
    let client = cluster.connect().await?;
    let (definition, row) = fetch(&client, target).await?;
    cluster.print_answer(&Answer::table(definition_table(&definition, row.replica_change.as_ref())))
}

async fn await_replicas(client: &Client, target: &ExplicitTarget, cluster: &Cluster) -> Result<()> {
    let mut patience = Patience::new(cluster.request_timeout());
    while let Some(change) = fetch(client, target).await?.1.replica_change {
        let progress = describe_change(&change);
        if !patience.wait(format!("replicas: {progress}"), !change.blocked).await {
            bail!("the replica count of {} is set, but not reached yet: {progress}", target.table);
        }
    }
    Ok(())
}

/// Fails if an operator has queued the deletion of a replica, which ends a change before it is complete.
async fn check_no_deletion(client: &Client, db: &str, name: &str) -> Result<()> {
    let reply = client.admin().show_op_status(db, name, None).await;
    let ops = reply.map_err(with_prefix("cannot list the operations"))?.ops;

    let deletion = ops.iter().find(|op| op.r#type == "kDelReplicaOP" && op.end_time == 0);
    if let Some(pid) = deletion.and_then(|op| op.pid) {
        bail!(
            "another command deletes a replica of pid {pid}: repeat this command to add it again"
        );
    }
    Ok(())
}

/// Returns the definition of a table, with the lowest number for which `min_insync=majority` now stands, and its state.
async fn fetch(client: &Client, target: &ExplicitTarget) -> Result<(Definition, TableRow)> {
    let (db, name) = target.resolve(client).await?;
    let missing =
        |cause: &str| anyhow!("{}: {cause}; ns_client's showtable lists the tables", target.table);

    // A handle explains a missing table, whereas a listing would only be empty.
    client.table(db, name).await.map_err(|refusal| missing(&refusal.text))?;
    let reply = client.admin().show_table(db, name, false).await;
    let rows = reply.map_err(|refusal| missing(&refusal.text))?.tables;
    let row = rows.into_iter().next().ok_or_else(|| missing("it has just been dropped"))?;

    let table = row.table.as_ref().context("the reply has no definition")?;
    let mut definition = Definition::try_from(table)?;
    if definition.options.min_insync_majority {
        let minimums = row.partitions.iter().map(|partition| partition.min_insync);
        definition.options.min_insync = minimums.min().unwrap_or(definition.options.min_insync);
    }
    Ok((definition, row))
}

fn describe_change(change: &ReplicaChange) -> String {
    let left = pluralize(change.partitions_left, "partition", "partitions");
    match change.detail.as_str() {
        "" => format!("{left} left"),
        detail => format!("{left} left; {detail}"),
    }
}

/// Returns the options, followed by the rest of the definition.
fn definition_table(definition: &Definition, change: Option<&ReplicaChange>) -> Table {
    let mut output = options::options_table(&definition.options);
    let mut push = |name: &str, value: Cell| output.push(vec![Cell::text(name), value]);

    if definition.options.min_insync_majority {
        push("min_insync_majority", Cell::true_false(true));
    }
    push("partitions", Cell::number(definition.partition_num));
    push("replicas", Cell::number(definition.replica_num));
    if definition.declared_replicas > definition.replica_num {
        push("declared_replicas", Cell::number(definition.declared_replicas));
    }
    if let Some(change) = change {
        push("replica_change", Cell::text(describe_change(change)));
    }

    for column in &definition.columns {
        let constraint = if column.not_null { " not null" } else { "" };
        let kind = match column.kind {
            ColumnType::Varchar => "string".to_owned(),
            other => other.to_string().to_lowercase(),
        };
        push(&format!("column {}", column.name), Cell::text(format!("{kind}{constraint}")));
    }
    for (_, index) in definition.live_indexes() {
        push(&format!("index {}", index.name), Cell::text(describe_index(index)));
    }
    output
}

fn describe_index(index: &Index) -> String {
    let mut parts = Vec::new();
    if !index.columns.is_empty() {
        parts.push(format!("key={}", index.columns.join(",")));
    }
    parts.extend(index.ts.as_ref().map(|column| format!("time={column}")));
    parts.extend(index.time_unit.map(|unit| format!("time_unit={unit}")));
    parts.push(describe_ttl(index.ttl));
    if index.added.filling {
        parts.push("(backfilling)".into());
    }
    parts.join(" ")
}

fn describe_ttl(ttl: Ttl) -> String {
    let Ttl { kind, abs, lat } = ttl;
    match kind {
        TtlKind::Absolute => format!("ttl_minutes={abs}"),
        TtlKind::Latest => format!("ttl_rows={lat}"),
        TtlKind::AbsOrLat => format!("ttl_minutes={abs} ttl_rows={lat}"),
        TtlKind::AbsAndLat => {
            format!("ttl_minutes={abs} ttl_rows={lat} (a row expires beyond both)")
        }
    }
}
