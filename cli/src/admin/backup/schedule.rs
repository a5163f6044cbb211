//! `stela backup schedule`: sets and shows the schedule on which the leading nameserver makes backups.

use std::process::ExitCode;

use anyhow::Result;
use stela_client::Admin;
use stela_meta::control::backups::Schedule;
use stela_types::code::Code;

use crate::admin::time::time_cell;
use crate::admin::{Cluster, with_prefix};
use crate::print::{Answer, Cell, Table};

/// Returns the value of a cluster setting, or `None` if it is not set.
async fn setting(admin: &Admin, key: &str) -> Result<Option<String>> {
    match admin.conf_get(key).await {
        Ok(reply) => Ok(reply.rows.into_iter().next().map(|row| row.value)),
        Err(error)
            if matches!(
                error.code,
                Code::NotAllowed | Code::RpcFailed | Code::NotLeader | Code::Busy
            ) =>
        {
            Err(with_prefix("cannot read the schedule")(error))
        }
        // The setting has never been set.
        Err(_) => Ok(None),
    }
}

/// Sets the schedule if `new` is given, then prints the current schedule.
pub(super) async fn run(new: Option<String>, cluster: &Cluster) -> Result<ExitCode> {
    let client = cluster.connect().await?;
    let admin = client.admin();
    if let Some(new) = new {
        admin
            .conf_set("backup_schedule", &new)
            .await
            .map_err(with_prefix("cannot set the schedule"))?;
    }

    let schedule = setting(&admin, "backup_schedule").await?;
    let Some(schedule) = schedule.and_then(|text| serde_json::from_str::<Schedule>(&text).ok())
    else {
        return cluster.print_answer(&Answer::done("no backups are scheduled"));
    };

    // The newest operation shows whether a backup is running, or why the last one failed.
    let ops = admin
        .show_op_status("", "", None)
        .await
        .map_err(with_prefix("cannot list the operations"))?
        .ops;
    let newest = ops.into_iter().filter(|op| op.r#type == "kBackupOP").max_by_key(|op| op.id);
    let newest = newest
        .map(|op| if op.why.is_empty() { op.status } else { format!("{}: {}", op.status, op.why) });

    let mut table = Table::new(&["place", "every", "keep", "log", "last", "newest_op"]);
    let last = setting(&admin, "backup_last").await?.and_then(|last| last.parse().ok());
    table.push(vec![
        Cell::text(schedule.to),
        Cell::age(schedule.every_s * 1000),
        Cell::number(schedule.keep as u64),
        Cell::yes_no(schedule.log),
        last.map_or_else(Cell::none, time_cell),
        newest.map_or_else(Cell::none, Cell::text),
    ]);
    cluster.print_answer(&Answer::table(table))
}
