//! Adds a standby, which needs the consent of one of its admins if it requires authentication.

use std::process::ExitCode;

use anyhow::{Context as _, Result};
use stela_client::Admin;
use stela_proto::nameserver::change_replication_request::Change;
use stela_proto::nameserver::{AddStandby, JoinConsent, SiteRow};
use stela_standby::generation::ClusterId;
use stela_types::code::Code;

use super::{apply, fetch_status};
use crate::admin::{Cluster, with_prefix};
use crate::print::Answer;

/// Runs `stela replication add`.
pub(super) async fn add(cluster: &Cluster, standby: AddStandby) -> Result<ExitCode> {
    let admin = cluster.connect().await?.admin();
    let change = Change::Add(standby.clone());
    let mut outcome = admin.change_replication(change.clone()).await;

    // A denial may mean that the standby's consent is missing.
    // If the caller cannot give it, the original error is reported.
    let is_denied = outcome.as_ref().is_err_and(|refusal| refusal.code == Code::NotAllowed);
    if is_denied && let Ok(standby_admin) = consent_as_caller(cluster, &standby).await {
        outcome = admin.change_replication(change).await;
        if outcome.is_err() {
            withdraw_consent(&standby_admin).await;
        }
    }

    let reply = outcome.map_err(with_prefix("cannot add the standby"))?;
    if !reply.warning.is_empty() {
        crate::eprint_error(&reply.warning);
    }
    cluster.print_answer(&Answer::done(format!(
        "standby {} was added; stela replication status shows the progress of the first copy",
        standby.alias
    )))
}

/// Runs `stela replication allow`.
pub(super) async fn allow(cluster: &Cluster, primary: &str, users: bool) -> Result<ExitCode> {
    let done = format!("cluster {primary} may add this cluster as a standby within an hour");
    apply(cluster, consent(primary, users)?, "cannot give the consent", done).await
}

/// Gives the standby's consent, which succeeds if the caller is an admin of both clusters. Returns the connection to the
/// standby.
async fn consent_as_caller(cluster: &Cluster, standby: &AddStandby) -> Result<Admin> {
    // A new cluster gets its ID only with the first attempt, so this connects again.
    let primary = cluster.connect().await?;

    // Only an admin may read the access policy. If the primary has denied the caller itself, a consent would stay
    // unused, and let someone else take over the standby.
    primary.admin().show_access().await?;
    let users = standby.users || fetch_status(&primary.admin()).await?.users;

    let site = SiteRow { nameservers: standby.nameservers.clone(), ..SiteRow::default() };
    let admin = cluster.connect_to(&site).await?.admin();
    admin.change_replication(consent(&primary.cluster_id(), users)?).await?;
    Ok(admin)
}

/// Withdraws an unused consent, with which another admin of the primary could take over the standby.
async fn withdraw_consent(standby: &Admin) {
    // A cluster keeps only its latest consent, and no primary has the ID 0.
    let nobody = Change::Allow(JoinConsent::default());
    if let Err(refusal) = standby.change_replication(nobody).await {
        crate::eprint_error(&format!(
            "the standby's consent was not withdrawn, so any admin of this cluster can add it within an hour: {}",
            refusal.text
        ));
    }
}

fn consent(cluster_id: &str, users: bool) -> Result<Change> {
    let primary = ClusterId::from_cluster_id(cluster_id).with_context(|| {
        format!(
            "'{cluster_id}' is not a valid cluster ID: confget cluster_id shows it on the primary"
        )
    })?;
    Ok(Change::Allow(JoinConsent { primary: primary.0, users }))
}
