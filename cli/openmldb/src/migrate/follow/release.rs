//! Removes the receiver from OpenMLDB's leaders, which retain their logs for as long as it is registered.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use crate::PartitionId;
use crate::push::call::Error;
use crate::push::nameserver::Nameservers;
use crate::push::tables::TableInfo;
use anyhow::{Result, anyhow};

use super::origin::Origin;

/// The arguments of `stela openmldb release`.
#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "\
As long as a receiver is added, the tablets of OpenMLDB keep their logs for it, and their disks fill. follow removes it \
when it exits. Use this command if follow was killed and will not be started again.

Example: stela openmldb release --from 10.0.0.1:6527 --listen 10.0.0.9:40123")]
pub struct ReleaseArgs {
    #[command(flatten)]
    origin: Origin,
    /// The address at which the receiver listened, as printed by follow
    #[arg(long, value_name = "HOST:PORT")]
    listen: String,
}

pub(crate) fn run(args: &ReleaseArgs) -> Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let nameservers = args.origin.nameservers()?;
    let is_released = runtime.block_on(async {
        let tables = nameservers.tables().await;
        let tables =
            tables.map_err(|reason| anyhow!("no nameserver of OpenMLDB answers: {reason}"))?;
        resume_paused_snapshots(&nameservers, &tables, &args.listen).await;
        anyhow::Ok(release(&nameservers, &args.listen, None).await)
    })?;
    Ok(if is_released { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Resumes snapshots on leaders that may have paused them to send one to the receiver.
async fn resume_paused_snapshots(nameservers: &Nameservers, tables: &[TableInfo], listen: &str) {
    for table in tables {
        for partition in &table.partitions {
            let Some(leader) = partition.leader() else { continue };
            let id = PartitionId::new(table.tid, partition.pid);

            let tablet = nameservers.tablet(leader);
            let logs = tablet.log_states(&[id]).await.unwrap_or_default();
            let followers = logs.iter().flatten().flat_map(|log| &log.followers);
            if followers.into_iter().any(|follower| follower.endpoint == listen)
                && let Err(error) = tablet.resume_snapshots(id).await
            {
                warn_not_released(listen, &format!("{leader}: {error}"));
            }
        }
    }
}

/// Removes the receiver from all tables, or from table `only`. Returns whether all leaders confirmed it, and warns
/// about those that did not.
pub(super) async fn release(nameservers: &Nameservers, listen: &str, only: Option<u32>) -> bool {
    let tables = match nameservers.tables().await {
        Ok(tables) => tables,
        Err(reason) => {
            warn_not_released(listen, &format!("no nameserver answers: {reason}"));
            return false;
        }
    };

    // A tablet that has failed once is not called again.
    let mut failed_tablets = BTreeMap::<&str, String>::new();
    let mut unreleased = BTreeSet::new();
    for table in tables.iter().filter(|table| only.is_none_or(|tid| tid == table.tid)) {
        for partition in &table.partitions {
            // A replaced leader may not know that yet, so the request goes to all replicas.
            for replica in &partition.replicas {
                let endpoint = replica.endpoint.as_str();
                let reason = if let Some(reason) = failed_tablets.get(endpoint) {
                    reason.clone()
                } else {
                    let tablet = nameservers.tablet(endpoint);
                    match tablet.del_replica(table.tid, partition.pid, listen).await {
                        Ok(()) | Err(Error::NoTable | Error::NotLeader) => continue,
                        Err(error) => error.to_string(),
                    }
                };

                if partition.leader() == Some(endpoint) && unreleased.insert(endpoint) {
                    warn_not_released(listen, &format!("{endpoint}: {reason}"));
                }
                failed_tablets.insert(endpoint, reason);
            }
        }
    }
    unreleased.is_empty()
}

fn warn_not_released(listen: &str, reason: &str) {
    stela_terminal::eprint_error(&format!(
        "OpenMLDB may keep logs for {listen}: {reason}; later use stela openmldb release --listen {listen}"
    ));
}
