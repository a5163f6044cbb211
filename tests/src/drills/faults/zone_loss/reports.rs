//! Checks that `ShowPlacement`, the metrics and `stela doctor` state what the cluster survives.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use stela_proto::nameserver::{PartitionRow, ShowPlacementReply, Survival};
use tokio::process::Command;

use super::ZONES;
use super::placement::zones_of;
use crate::cluster::{Role, stela};
use crate::drills::http::HttpClient;
use crate::drills::stage::Stage;
use crate::wait::until_ok;
use crate::workload::DB;

/// The time within which the reports must reflect a change. It is shorter than the delay of a background repair.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
/// The findings of `stela doctor` that must not appear while all zones are up.
const PLACEMENT_WARNINGS: [&str; 5] = [
    "few-insync-zones",
    "leader-zone-missing",
    "misplaced-replicas",
    "quorum-less-safe",
    "zones-incomplete",
];

/// A row of the JSON output of `stela doctor`.
#[derive(Debug, Deserialize)]
struct DoctorRow {
    row: String,
    finding: String,
    survives: Option<String>,
}

/// Waits until all reports match the actual state of the cluster.
pub async fn await_correct(stage: &Stage) -> Result<()> {
    until_ok("the reports match the placement", REPORT_TIMEOUT, async || {
        let reported = stage.client.admin().show_placement().await?;
        check_placement_reply(stage, &reported).await?;
        check_metrics(stage, &reported).await?;
        check_doctor(stage, &reported).await
    })
    .await
}

/// Compares the reply with the zones of the in-sync replicas and of the running nameservers.
async fn check_placement_reply(stage: &Stage, reported: &ShowPlacementReply) -> Result<()> {
    let cluster = &stage.cluster;
    let spans_zones = |partition: &PartitionRow| {
        zones_of(
            cluster,
            partition.replicas.iter().filter(|replica| replica.in_sync && replica.alive),
        )
        .len()
            > 1
    };
    let tables = stage.client.admin().show_table(DB, "", false).await?.tables;
    let expected: BTreeMap<&str, bool> = tables
        .iter()
        .filter_map(|row| {
            Some((row.table.as_ref()?.name.as_str(), row.partitions.iter().all(spans_zones)))
        })
        .collect();

    let actual: BTreeMap<&str, bool> = reported
        .tables
        .iter()
        .map(|table| (table.name.as_str(), table.survives() == Survival::SurvivesZone))
        .collect();
    ensure!(
        actual == expected,
        "surviving a zone is {expected:?}, but ShowPlacement reports {actual:?}"
    );

    // Two of three voters survive no further failure.
    let has_all_voters = cluster.present(Role::Nameserver).len() == ZONES.len();
    let expected = if has_all_voters { Survival::SurvivesZone } else { Survival::SurvivesNothing };
    let actual = reported.quorum_survives();
    ensure!(actual == expected, "the quorum is {expected:?}, but ShowPlacement reports {actual:?}");
    Ok(())
}

async fn check_metrics(stage: &Stage, reported: &ShowPlacementReply) -> Result<()> {
    let leader = HttpClient::new(&stage.client.leader().await?);
    for table in &reported.tables {
        let label = format!("table=\"{}\"", table.name);
        let value = leader.metric("stela_table_survival", &[&label]).await?;
        ensure!(
            value == f64::from(table.survives),
            "stela_table_survival is {value} for {table:?}"
        );
    }

    let value = leader.metric("stela_quorum_survival", &[]).await?;
    let quorum = reported.quorum_survives();
    ensure!(
        value == f64::from(reported.quorum_survives),
        "stela_quorum_survival is {value} for {quorum:?}"
    );
    Ok(())
}

async fn check_doctor(stage: &Stage, reported: &ShowPlacementReply) -> Result<()> {
    let mut doctor = Command::from(stela()?);
    doctor.args(["doctor", "--output", "json", "--nameservers", stage.cluster.nameservers()]);
    let output = doctor.kill_on_drop(true).output().await?;
    let rows: Vec<DoctorRow> = serde_json::from_slice(&output.stdout)
        .with_context(|| format!("invalid output of stela doctor: {output:?}"))?;

    let states = |id: &str, subject: &str, survival: Survival| {
        let word = match survival {
            Survival::SurvivesNothing => "nothing",
            Survival::SurvivesServer => "server",
            Survival::SurvivesHost => "host",
            Survival::SurvivesZone => "zone",
        };
        let mut statements =
            rows.iter().filter(|row| row.row == id && row.finding.contains(subject));
        statements.any(|row| row.survives.as_deref() == Some(word))
    };

    for table in &reported.tables {
        ensure!(
            states("table-survival", &table.name, table.survives()),
            "doctor contradicts {table:?}: {rows:?}"
        );
    }
    let quorum = reported.quorum_survives();
    ensure!(
        states("quorum-survival", "quorum", quorum),
        "doctor contradicts the quorum's {quorum:?}: {rows:?}"
    );

    let has_all_zones = quorum == Survival::SurvivesZone;
    let warning =
        rows.iter().find(|row| has_all_zones && PLACEMENT_WARNINGS.contains(&row.row.as_str()));
    ensure!(warning.is_none(), "doctor warns about a correct placement: {warning:?}");
    Ok(())
}
