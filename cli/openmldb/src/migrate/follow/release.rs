//! Takes the receiver out at the leaders of OpenMLDB, which keep their logs for as long as they have to send them.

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
As long as a receiver is added, the tablets of OpenMLDB keep their logs for it, and their disks fill. follow takes it out \
when it ends. This command does it if follow was killed and will not be started again.

Example: stela openmldb release --from 10.0.0.1:6527 --listen 10.0.0.9:40123")]
pub struct ReleaseArgs {
    #[command(flatten)]
    origin: Origin,
    /// Where the receiver listened, as follow said
    #[arg(long, value_name = "HOST:PORT")]
    listen: String,
}

pub(crate) fn run(args: &ReleaseArgs) -> Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let from = args.origin.nameservers()?;
    let left = runtime.block_on(async {
        let tables = from.tables().await;
        let tables = tables.map_err(|why| anyhow!("no nameserver of OpenMLDB answers: {why}"))?;
        resume(&from, &tables, &args.listen).await;
        anyhow::Ok(release(&from, &args.listen, None).await)
    })?;
    Ok(if left { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Lets leaders make snapshots again that may have been sending one to the receiver.
async fn resume(from: &Nameservers, tables: &[TableInfo], listen: &str) {
    for table in tables {
        for partition in &table.partitions {
            let (Some(leader), place) =
                (partition.leader(), PartitionId::new(table.tid, partition.pid))
            else {
                continue;
            };
            let tablet = from.tablet(leader);
            let logs = tablet.logs(&[place]).await.unwrap_or_default();
            let followers = logs.iter().flatten().flat_map(|log| &log.followers);
            if followers.into_iter().any(|follower| follower.endpoint == listen)
                && let Err(error) = tablet.resume_snapshots(place).await
            {
                tell_left(listen, &format!("{leader}: {error}"));
            }
        }
    }
}

/// Takes the receiver out of all tables, or of one. Returns whether that is certain, and says if not.
pub(super) async fn release(from: &Nameservers, listen: &str, only: Option<u32>) -> bool {
    let tables = match from.tables().await {
        Ok(tables) => tables,
        Err(why) => {
            tell_left(listen, &format!("no nameserver answers: {why}"));
            return false;
        }
    };
    let (mut silent, mut left) = (BTreeMap::<&str, String>::new(), BTreeSet::new());
    for table in tables.iter().filter(|table| only.is_none_or(|tid| tid == table.tid)) {
        for partition in &table.partitions {
            // A tablet that the nameserver has replaced may not know that yet, so all replicas are asked.
            for replica in &partition.replicas {
                let (endpoint, leads) =
                    (&*replica.endpoint, partition.leader() == Some(&replica.endpoint));
                let known = silent.get(endpoint).cloned();
                let failure = match known {
                    Some(why) => Some(why),
                    None => match from
                        .tablet(endpoint)
                        .del_replica(table.tid, partition.pid, listen)
                        .await
                    {
                        Ok(()) | Err(Error::NoTable | Error::NotLeader) => None,
                        Err(error) => Some(error.to_string()),
                    },
                };
                let Some(why) = failure else { continue };
                if leads && left.insert(endpoint) {
                    tell_left(listen, &format!("{endpoint}: {why}"));
                }
                silent.insert(endpoint, why);
            }
        }
    }
    left.is_empty()
}

fn tell_left(listen: &str, why: &str) {
    stela_terminal::complain(&format!(
        "OpenMLDB may keep logs for {listen}: {why}; later use stela openmldb release --listen {listen}"
    ));
}
