//! Collects the metadata and metrics that the servers of a cluster report.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use stela_client::Client;
use stela_client::secure::Security;
use stela_common::clock::wall_ms;
use stela_proto::nameserver as pb;

use super::metrics::{ServerMetrics, slow_syncs};
use super::quoting::quoted;

/// The delay before a disk that seems slow is sampled again.
const RESAMPLE_DELAY: Duration = Duration::from_secs(2);

/// Fetches the metrics of these servers.
async fn fetch_metrics(endpoints: Vec<String>) -> BTreeMap<String, anyhow::Result<ServerMetrics>> {
    let security = Security::process_default();
    let metrics = join_all(endpoints.iter().map(|endpoint| async {
        let started = wall_ms();
        let text = security.get(endpoint, "/metrics").await;
        let middle = (started + wall_ms()) as f64 / 2000.0;
        text.map(|text| ServerMetrics::parse(text, middle)).map_err(anyhow::Error::msg)
    }));
    let metrics = metrics.await;
    endpoints.into_iter().zip(metrics).collect()
}

/// A snapshot of the state of a cluster.
#[derive(Default, Debug)]
pub(super) struct Facts {
    pub(super) members: Vec<pb::MemberRow>,
    pub(super) tablets: Vec<pb::TabletRow>,
    pub(super) tables: Vec<pb::TableRow>,
    pub(super) ops: Vec<pb::OpRow>,
    /// The placement of servers and tables, unless the leading nameserver is too old to report it or did not respond.
    pub(super) placement: Option<pb::ShowPlacementReply>,
    /// The error of the request for `placement`, unless the nameserver is too old for it.
    pub(super) placement_error: Option<String>,
    pub(super) quotas: Vec<pb::QuotaRow>,
    /// The state of replication between clusters, which is empty if the nameserver did not report it.
    pub(super) replication: pb::ShowReplicationReply,
    /// The time of the snapshot, in seconds since 1970.
    pub(super) now_secs: u64,
    /// The reason why the format level cannot be raised, or empty.
    pub(super) level_waits: String,
    /// The voting nameservers or, if they are unknown, those from the command line.
    pub(super) nameservers: Vec<String>,
    /// Metrics of the same servers from a few seconds earlier.
    pub(super) earlier: BTreeMap<String, ServerMetrics>,
    /// The metrics of each server by address, or the error from fetching them.
    pub(super) servers: BTreeMap<String, anyhow::Result<ServerMetrics>>,
    /// The requests to the leading nameserver that failed, each with its error.
    pub(super) missing: Vec<String>,
}

impl Facts {
    /// Queries all servers. `given` lists the nameservers from the command line, and `before` is the previous snapshot,
    /// if any.
    ///
    /// # Errors
    /// Fails if the user is not authorized to read the cluster state. This is not a finding, because it says nothing
    /// about the cluster's health.
    pub(super) async fn gather(
        client: &Client,
        given: &[String],
        before: Option<&Self>,
    ) -> anyhow::Result<Self> {
        let admin = client.admin();
        let mut facts = Self { now_secs: wall_ms() / 1000, ..Self::default() };
        let (members, tablets, tables, ops, levels, cluster, placement, quotas, replication) = tokio::join!(
            admin.members(),
            admin.show_tablet(),
            Box::pin(admin.show_table("", "", true)),
            admin.show_op_status("", "", None),
            admin.show_level(),
            admin.cluster(),
            Box::pin(admin.show_placement()),
            Box::pin(admin.show_quotas()),
            Box::pin(admin.show_replication()),
        );
        if let Err(e) = &tablets
            && e.code == stela_client::Code::NotAllowed
        {
            anyhow::bail!("cannot examine the cluster: {}", e.text);
        }
        let mut missing = Vec::new();
        macro_rules! take {
            ($reply:ident.$rows:ident, $what:literal) => {
                match $reply {
                    Ok(reply) => facts.$rows = reply.$rows,
                    Err(e) => missing.push(format!("{}: {}", $what, e.text)),
                }
            };
        }
        take!(members.members, "the nameservers");
        take!(tablets.tablets, "the tablets");
        take!(tables.tables, "the tables");
        take!(ops.ops, "the operations");
        facts.missing = missing;
        match placement {
            Ok(placement) => facts.placement = Some(placement),
            Err(e) if e.code == stela_client::Code::LevelTooLow => {}
            Err(e) => facts.placement_error = Some(e.text),
        }
        facts.quotas = quotas.map(|reply| reply.quotas).unwrap_or_default();
        facts.replication = replication.unwrap_or_default();
        let voters = facts.members.iter().filter(|m| m.voter).map(|m| m.endpoint.clone());
        facts.nameservers = voters.collect();
        let known = cluster.map(|cluster| cluster.nameservers).unwrap_or_default();
        if facts.nameservers.is_empty() {
            let voters = known.iter().filter(|row| row.voter).map(|row| row.endpoint.clone());
            facts.nameservers = voters.collect();
        }
        if facts.nameservers.is_empty() {
            facts.nameservers = given.to_vec();
        }
        let waits = levels.into_iter().filter_map(|(_, level)| level.ok());
        facts.level_waits =
            waits.map(|level| level.waits).find(|w| !w.is_empty()).unwrap_or_default();
        let mut all: Vec<String> = facts.members.iter().map(|m| m.endpoint.clone()).collect();
        all.extend(facts.nameservers.iter().cloned());
        all.extend(known.into_iter().map(|row| row.endpoint));
        all.extend(facts.tablets.iter().filter(|t| t.healthy).map(|t| t.endpoint.clone()));
        all.sort();
        all.dedup();
        facts.servers = fetch_metrics(all).await;
        if let Some(before) = before {
            let before = before.servers.iter();
            let known = before.filter_map(|(at, it)| Some((at.clone(), it.as_ref().ok()?.clone())));
            facts.earlier = known.collect();
        } else {
            facts.resample_slow_disks().await;
        }
        Ok(facts)
    }

    /// Samples servers with slow disks a second time. Their counters are cumulative, so the slowness may be in the
    /// past.
    async fn resample_slow_disks(&mut self) {
        let slow = self.servers.iter().filter_map(|(endpoint, metrics)| {
            let metrics =
                metrics.as_ref().ok().filter(|metrics| slow_syncs(metrics, None) > 0.0)?;
            Some((endpoint.clone(), metrics.clone()))
        });
        self.earlier = slow.collect();
        if !self.earlier.is_empty() {
            tokio::time::sleep(RESAMPLE_DELAY).await;
            self.servers.extend(fetch_metrics(self.earlier.keys().cloned().collect()).await);
        }
    }

    /// Returns whether writes are waiting for a follower's disk.
    pub(super) fn has_slow_follower(&self) -> bool {
        let slow = "stela_tablet_slow_follower_seconds{";
        let mut metrics = self.servers.values().flatten();
        metrics.any(|metrics| metrics.values.keys().any(|name| name.starts_with(slow)))
    }

    /// Returns a complete `stela` command line for this cluster.
    pub(super) fn command(&self, words: &str) -> String {
        format!("stela {words} --nameservers {}", quoted(&self.nameservers.join(",")))
    }

    /// Returns a complete command line that runs an `ns_client` command on this cluster.
    pub(super) fn ns_command(&self, words: &str) -> String {
        format!(
            "stela ns-client --nameservers={} --cmd='{words}'",
            quoted(&self.nameservers.join(","))
        )
    }
}
