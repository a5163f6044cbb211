//! Collects the metadata and metrics that the servers of a cluster report.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::future::join_all;
use stela_client::secure::Security;
use stela_client::{Client, Code};
use stela_common::clock::wall_ms;
use stela_common::code::Refusal;
use stela_proto::nameserver as pb;
use stela_types::defaults::{MIN_INSYNC, TableDefaults};
use stela_types::drill::{DRILL, DrillRecord};
use tokio::sync::Notify;

use crate::diagnosis::PASSIVE_SCRAPE_QUERY;
use crate::metrics::{MAX_CLOCK_SKEW_SECS, ServerMetrics, slow_syncs};
use crate::names::ALL_JOBS;
use crate::pauses::read_past_pauses;
use crate::quoting::quoted;
use crate::readiness::{ALL_LINKS_QUERY, BROKEN_LINKS};
use crate::readiness::{DISK_HANGS, LAGS};
use crate::standbys::standby_of;

/// How long a slow server or a paused partition may take to recover before it is reported.
const RESAMPLE_DELAY: Duration = Duration::from_secs(2);
/// A leader that no quorum has acknowledged for this long has lost it.
const MAX_QUORUM_SILENCE_SECS: f64 = 1.0;
/// A leader that answers requests, but has had no quorum for this long, cannot commit its entries.
const MIN_STALL_SECS: f64 = 2.0;
/// How long requests to the leader may still take once the nameservers' metrics show that there is none.
const NO_QUORUM_GRACE_PERIOD: Duration = Duration::from_millis(500);
/// The timeout for the metrics of an offline tablet. It is short, because a lost machine never answers.
const OFFLINE_PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The probes of a nameserver's broken links take at most this many times its `stela_raft_deadline_seconds`.
const LINK_PROBE_DEADLINES: f64 = 12.0;

/// The metrics of the servers that answered, by address.
pub type Samples = BTreeMap<String, ServerMetrics>;

/// Fetches the metrics of these servers.
async fn fetch_metrics(
    endpoints: Vec<String>,
    timeout: Duration,
) -> BTreeMap<String, anyhow::Result<ServerMetrics>> {
    let security = Security::process_default();
    let path = format!("/metrics?{PASSIVE_SCRAPE_QUERY}");
    let metrics = join_all(endpoints.iter().map(|endpoint| async {
        let started_secs = wall_ms() as f64 / 1000.0;
        let response =
            tokio::time::timeout(timeout, security.get_within(endpoint, &path, timeout)).await;
        let text = response
            .unwrap_or_else(|_| Err("it does not answer".into()))
            .map_err(anyhow::Error::msg)?;
        let uncertainty_secs = (wall_ms() as f64 / 1000.0 - started_secs) / 2.0;

        // The server read its clock at some point during the request, so the midpoint is off by at most half its
        // duration.
        let mut metrics = ServerMetrics::parse(text, started_secs + uncertainty_secs);
        // An offset that the response time can explain does not count as clock skew.
        if metrics.clock_offset.abs() <= uncertainty_secs + MAX_CLOCK_SKEW_SECS {
            metrics.clock_offset = 0.0;
        }
        Ok(metrics)
    }));
    let metrics = metrics.await;
    endpoints.into_iter().zip(metrics).collect()
}

/// Returns the metrics of the tablets that run although the nameservers consider them offline.
async fn probe_offline_tablets(tablets: &[pb::TabletRow], timeout: Duration) -> Samples {
    let endpoints = tablets
        .iter()
        .filter(|tablet| !tablet.healthy && tablet.unreachable.is_empty())
        .filter(|tablet| !tablet.leaving || tablet.replicas > 0)
        .map(|tablet| tablet.endpoint.clone())
        .collect();
    let replies = fetch_metrics(endpoints, timeout).await;
    replies.into_iter().filter_map(|(endpoint, metrics)| Some((endpoint, metrics.ok()?))).collect()
}

/// Returns the members that answer the leader's heartbeats, but lag or have a broken link or disk, each with the
/// reason.
async fn find_unready_members(facts: &Facts, timeout: Duration) -> BTreeMap<String, String> {
    let security = Security::process_default();
    let path = format!("/readyz?{ALL_LINKS_QUERY}");
    let answering = facts.members.iter().filter(|member| member.answers);
    let checks = answering.map(|member| async {
        let metrics = facts.servers.get(&member.endpoint)?.as_ref().ok()?;
        let deadline_secs = metrics.get("stela_raft_deadline_seconds").unwrap_or(0.0);
        let probing = Duration::try_from_secs_f64(LINK_PROBE_DEADLINES * deadline_secs);
        let timeout = timeout.max(probing.unwrap_or_default());

        let started_at = Instant::now();
        let error = security.get_within(&member.endpoint, &path, timeout).await.err()?;

        // A check that times out is still waiting for an entry. The other reasons have findings of their own.
        let start = [LAGS, DISK_HANGS, BROKEN_LINKS].iter().find_map(|reason| error.find(reason));
        let timed_out = (started_at.elapsed() >= timeout).then_some(LAGS);
        let reason = start.map(|start| error[start..].trim_end()).or(timed_out)?;
        Some((member.endpoint.clone(), reason.to_owned()))
    });
    join_all(checks).await.into_iter().flatten().collect()
}

/// Returns whether an error comes from an HTTP response, whose status code is then its first word.
fn starts_with_http_status(error: &anyhow::Error) -> bool {
    error.to_string().split_once(' ').is_some_and(|(word, _)| word.parse::<u16>().is_ok())
}

/// A snapshot of the state of a cluster.
#[derive(Default, Debug)]
pub struct Facts {
    /// The nameservers, as their leader sees them.
    pub members: Vec<pb::MemberRow>,
    /// The tablets.
    pub tablets: Vec<pb::TabletRow>,
    /// The visible tables.
    pub tables: Vec<pb::TableRow>,
    /// The recorded operations.
    pub ops: Vec<pb::OpRow>,
    /// The recorded jobs.
    pub jobs: Vec<pb::JobRow>,
    /// The placement of servers and tables, unless the leading nameserver is too old to report it or did not respond.
    pub placement: Option<pb::ShowPlacementReply>,
    /// The error of the request for `placement`, unless the nameserver is too old for it.
    pub placement_error: Option<String>,
    /// The databases that have a quota.
    pub quotas: Vec<pb::QuotaRow>,
    /// The state of replication between clusters, which is empty if the nameserver did not report it.
    pub replication: pb::ShowReplicationReply,
    /// The value of `default_min_insync`, or empty if the nameserver did not report it.
    pub default_min_insync: String,
    /// The default for `min_insync` of each database that has one.
    pub database_min_insync: BTreeMap<String, String>,
    /// The record of the latest drill or rolling restart, if there has been one.
    pub drill: Option<DrillRecord>,
    /// The time of the snapshot, in seconds since 1970.
    pub now_secs: u64,
    /// The reason why the format level cannot be raised, or empty.
    pub level_waits: String,
    /// The voting nameservers or, if they are unknown, those from the command line.
    pub nameservers: Vec<String>,
    /// The members that answer the leader but are not ready, or have a broken link, each with the reason.
    pub unready: BTreeMap<String, String>,
    /// Whether the leader had uncommitted entries, and no leader has committed any during the readiness checks.
    pub has_stalled_entry: bool,
    /// Metrics of the same servers from a few seconds earlier.
    pub earlier: Samples,
    /// The metrics of each server by address, or the error from fetching them.
    pub servers: BTreeMap<String, anyhow::Result<ServerMetrics>>,
    /// The metrics of the offline tablets that run. They are not in `servers`, because their view is outdated.
    pub running_offline: Samples,
    /// The requests to the leading nameserver that failed, each with its error.
    pub missing: Vec<String>,
    /// The reason why no leading nameserver has confirmed the list of members.
    pub leader_error: Option<String>,
    /// The reason why a nameserver could not examine its cluster at all.
    pub connect_error: Option<String>,
    /// The reason why the examining nameserver is not yet a member of a Raft group.
    pub waiting: Option<String>,
    /// The alias of the primary, if the cluster is a standby.
    pub standby_of: Option<String>,
}

impl Facts {
    /// Queries all servers. `seeds` lists the nameservers from the command line, and `earlier` holds the samples of the
    /// previous snapshot, if any. The requests run concurrently, so that frozen servers cost `timeout` only once.
    ///
    /// # Errors
    /// Fails if the user is not authorized to read the cluster state. This is not a finding, because it says nothing
    /// about the cluster's health.
    pub async fn gather(
        client: &Client,
        seeds: &[String],
        timeout: Duration,
        earlier: Option<Samples>,
    ) -> anyhow::Result<Self> {
        let timeout = client.extend_timeout(timeout);

        // Without a quorum, the requests to the leader would only time out, so the survey cancels them.
        let quorum_lost = Notify::new();
        let survey = async {
            let survey = Self::survey_nameservers(client, seeds, timeout).await;
            if survey.is_majority_silent() && !survey.has_quorum_witness() {
                tokio::time::sleep(NO_QUORUM_GRACE_PERIOD).await;
                quorum_lost.notify_one();
            }
            survey
        };
        let query = async {
            tokio::select! {
                facts = Box::pin(Self::query_leader(client, timeout)) => facts,
                () = quorum_lost.notified() => Ok(Self { leader_error: Some("no quorum".into()), ..Self::default() }),
            }
        };
        let (survey, facts) = tokio::join!(Box::pin(survey), query);

        let mut facts = facts?;
        facts.now_secs = wall_ms() / 1000;
        facts.standby_of = survey.standby_of;
        facts.servers.extend(survey.servers);
        if facts.nameservers.is_empty() {
            facts.nameservers = survey.nameservers;
        }

        // The readiness checks may take seconds, so the metrics are rechecked after them.
        let awaited_index = facts.uncommitted_index();
        let started_at = Instant::now();
        facts.unready = find_unready_members(&facts, timeout).await;
        let waited = started_at.elapsed();
        facts.servers.extend(fetch_metrics(facts.nameservers_to_recheck(), timeout).await);
        facts.has_stalled_entry =
            awaited_index.is_some_and(|index| facts.is_stalled_at(index, waited));

        match earlier {
            Some(earlier) => facts.earlier = earlier,
            None => facts.resample_slow_servers(timeout).await,
        }
        Ok(facts)
    }

    /// Collects the facts that need no quorum: the nameservers, their metrics, and the role of the cluster.
    async fn survey_nameservers(client: &Client, seeds: &[String], timeout: Duration) -> Self {
        let cluster = client.admin().cluster().await.unwrap_or_default();
        let voters = cluster.nameservers.iter().filter(|row| row.voter);
        let mut nameservers: Vec<String> = voters.map(|row| row.endpoint.clone()).collect();
        if nameservers.is_empty() {
            nameservers = seeds.to_vec();
        }

        let learners = cluster.nameservers.iter().filter(|row| !row.voter);
        let endpoints =
            learners.map(|row| row.endpoint.clone()).chain(nameservers.clone()).collect();
        let servers = fetch_metrics(endpoints, timeout).await;
        Self {
            nameservers,
            servers,
            standby_of: cluster.role.and_then(standby_of),
            ..Self::default()
        }
    }

    /// Collects the metadata from the leading nameserver, and the metrics of the tablets.
    async fn query_leader(client: &Client, timeout: Duration) -> anyhow::Result<Self> {
        let admin = client.admin();
        let tablets_with_metrics = async {
            let tablets = admin.show_tablet().await?.tablets;
            let online = tablets.iter().filter(|tablet| tablet.healthy);
            let endpoints = online.map(|tablet| tablet.endpoint.clone()).collect();
            let probe_timeout = client.extend_timeout(OFFLINE_PROBE_TIMEOUT);
            let (metrics, running_offline) = tokio::join!(
                fetch_metrics(endpoints, timeout),
                probe_offline_tablets(&tablets, probe_timeout),
            );
            Ok::<_, Refusal>((tablets, metrics, running_offline))
        };

        let read_tables = || async { Ok(admin.show_table("", "", true).await?.tables) };

        let (
            members,
            tablets,
            tables,
            jobs,
            ops,
            levels,
            placement,
            quotas,
            replication,
            minimum,
            databases,
            drill,
        ) = tokio::join!(
            admin.members(),
            Box::pin(tablets_with_metrics),
            Box::pin(read_past_pauses(read_tables, RESAMPLE_DELAY)),
            admin.show_jobs(ALL_JOBS),
            admin.show_op_status("", "", None),
            admin.show_level(),
            Box::pin(admin.show_placement()),
            Box::pin(admin.show_quotas()),
            Box::pin(admin.show_replication()),
            Box::pin(admin.conf_get("default_min_insync")),
            Box::pin(admin.show_db()),
            Box::pin(admin.conf_get(DRILL)),
        );

        if let Err(error) = &tablets
            && error.code == Code::NotAllowed
        {
            anyhow::bail!("cannot examine the cluster: {}", error.text);
        }

        let mut facts = Self::default();
        match members {
            Ok(reply) => facts.members = reply.members,
            Err(error) => facts.leader_error = Some(error.text),
        }
        let voters = facts.members.iter().filter(|member| member.voter);
        facts.nameservers = voters.map(|member| member.endpoint.clone()).collect();

        (facts.tablets, facts.servers, facts.running_offline) =
            facts.accept("the tablets", tablets).unwrap_or_default();
        facts.tables = facts.accept("the tables", tables).unwrap_or_default();
        facts.ops = facts.accept("the operations", ops).unwrap_or_default().ops;
        facts.jobs = facts.accept("the jobs", jobs).unwrap_or_default().jobs;
        facts.quotas = facts.accept("the quotas", quotas).unwrap_or_default().quotas;
        facts.replication = facts.accept("the replication", replication).unwrap_or_default();
        // A nameserver of an earlier release does not know this setting.
        let minimum = minimum.ok().and_then(|reply| reply.rows.into_iter().next());
        facts.default_min_insync = minimum.map(|row| row.value).unwrap_or_default();
        for (db, defaults) in databases.unwrap_or_default().table_defaults {
            let minimum = TableDefaults::from(defaults)
                .iter()
                .find(|(name, _)| *name == MIN_INSYNC)
                .map(|(_, value)| value.to_owned());
            facts.database_min_insync.extend(minimum.map(|value| (db, value)));
        }

        let drill = drill.ok().and_then(|reply| reply.rows.into_iter().next());
        facts.drill = drill.and_then(|row| serde_json::from_str(&row.value).ok());

        let placement_error =
            placement.as_ref().err().filter(|error| error.code != Code::LevelTooLow);
        facts.placement_error = placement_error.map(|error| error.text.clone());
        facts.placement = facts.accept("the placement", placement);

        let mut waits = levels.into_iter().filter_map(|(_, level)| Some(level.ok()?.waits));
        facts.level_waits = waits.find(|reason| !reason.is_empty()).unwrap_or_default();
        Ok(facts)
    }

    /// Returns the nameservers whose metrics must be fetched after the survey. Normally these are the members that only
    /// the leader knew. If no leader answered although one was reported, they are the voters that responded, which may
    /// have noticed its loss since. A stalled leader may have recovered since, and any voter may have applied the
    /// leader's uncommitted entries.
    fn nameservers_to_recheck(&self) -> Vec<String> {
        let has_answered =
            |endpoint: &&String| self.servers.get(*endpoint).is_some_and(Result::is_ok);
        let answering = self.nameservers.iter().filter(has_answered).cloned();
        if self.leader_error.is_some() && self.has_quorum_witness() {
            return answering.collect();
        }

        let members = self.members.iter().map(|member| member.endpoint.clone());
        let unknown = members.filter(|endpoint| !self.servers.contains_key(endpoint));
        if self.stalled_leader().is_some() || self.uncommitted_index().is_some() {
            return unknown.chain(answering).collect();
        }
        unknown.collect()
    }

    /// Returns the index of the leader's first entry that no nameserver has applied.
    pub(crate) fn uncommitted_index(&self) -> Option<f64> {
        let leader = &self.members.iter().find(|member| member.leader)?.endpoint;
        let last_index = self.servers.get(leader)?.as_ref().ok()?.get("stela_raft_last_index")?;
        let applied_index = self.highest_applied_index()?;
        (applied_index < last_index).then_some(applied_index + 1.0)
    }

    /// Returns whether no nameserver has applied the entry at `index`, although the doctor has `waited` long enough.
    pub(crate) fn is_stalled_at(&self, index: f64, waited: Duration) -> bool {
        waited.as_secs_f64() >= MIN_STALL_SECS
            && self.highest_applied_index().is_some_and(|applied| applied < index)
    }

    fn highest_applied_index(&self) -> Option<f64> {
        let servers = self.servers.values().flatten();
        servers.filter_map(|metrics| metrics.get("stela_raft_applied_index")).reduce(f64::max)
    }

    /// Returns a reply, or records that it is missing. A request that an older release lacks does not count as missing.
    fn accept<T>(&mut self, subject: &str, reply: Result<T, Refusal>) -> Option<T> {
        if let Err(error) = &reply
            && error.code != Code::LevelTooLow
        {
            self.missing.push(format!("{subject}: {}", error.text));
        }
        reply.ok()
    }

    /// Samples servers with slow disks or full buffers a second time, because the problem may be brief or in the past.
    async fn resample_slow_servers(&mut self, timeout: Duration) {
        self.earlier = self.samples();
        self.earlier
            .retain(|_, metrics| slow_syncs(metrics, None) > 0.0 || metrics.has_full_buffers());
        if !self.earlier.is_empty() {
            tokio::time::sleep(RESAMPLE_DELAY).await;
            self.servers
                .extend(fetch_metrics(self.earlier.keys().cloned().collect(), timeout).await);
        }
    }

    /// Returns the servers that have reported their metrics.
    pub(crate) fn answering_servers(&self) -> impl Iterator<Item = (&String, &ServerMetrics)> {
        self.servers
            .iter()
            .filter_map(|(endpoint, metrics)| Some((endpoint, metrics.as_ref().ok()?)))
    }

    /// Returns the metrics with which the next snapshot is compared.
    pub fn samples(&self) -> Samples {
        self.answering_servers()
            .map(|(endpoint, metrics)| (endpoint.clone(), metrics.clone()))
            .collect()
    }

    /// Returns the voting nameservers that sent no HTTP response, not even an error status.
    pub(crate) fn silent_voters(&self) -> Vec<String> {
        let is_silent = |endpoint: &&String| match self.servers.get(*endpoint) {
            Some(Err(error)) => !starts_with_http_status(error),
            _ => false,
        };
        self.nameservers.iter().filter(is_silent).cloned().collect()
    }

    /// Returns whether the voters that respond are too few for a quorum.
    pub(crate) fn is_majority_silent(&self) -> bool {
        self.silent_voters().len() * 2 >= self.nameservers.len()
    }

    /// Returns whether a nameserver reports that it leads a quorum, or a quorum reports a leader that does not answer
    /// the doctor. A single follower proves nothing, because a leader without a quorum still sends it heartbeats.
    pub(crate) fn has_quorum_witness(&self) -> bool {
        let mut followers = 0;
        for (_, metrics) in self.answering_servers() {
            match metrics.quorum_silence_secs() {
                Some(seconds) if seconds < MAX_QUORUM_SILENCE_SECS => return true,
                None if metrics.get("stela_raft_has_leader") == Some(1.0) => followers += 1,
                _ => {}
            }
        }

        let is_unseen = |endpoint: &String| !self.servers.get(endpoint).is_some_and(Result::is_ok);
        followers > 0
            && 2 * (followers + 1) > self.nameservers.len()
            && self.nameservers.iter().any(is_unseen)
    }

    /// Returns the leader if it has answered the doctor's requests, although its entries do not commit.
    pub(crate) fn stalled_leader(&self) -> Option<&String> {
        let leader = &self.members.iter().find(|member| member.leader)?.endpoint;
        let metrics = self.servers.get(leader)?.as_ref().ok()?;
        let is_silent = metrics.quorum_silence_secs() >= Some(MIN_STALL_SECS);
        (is_silent || self.has_stalled_entry).then_some(leader)
    }

    /// Returns whether a tablet is offline and does not answer the doctor either.
    pub(crate) fn is_tablet_down(&self, endpoint: &str) -> bool {
        !self.running_offline.contains_key(endpoint)
            && self.tablets.iter().any(|tablet| tablet.endpoint == endpoint && !tablet.healthy)
    }

    /// Returns whether writes are waiting for a follower's disk.
    pub(crate) fn has_slow_follower(&self) -> bool {
        let slow = "stela_tablet_slow_follower_seconds{";
        let mut metrics = self.servers.values().flatten();
        metrics.any(|metrics| metrics.values.keys().any(|name| name.starts_with(slow)))
    }

    /// Returns a complete `stela` command line for this cluster.
    pub fn command(&self, words: &str) -> String {
        format!("stela {words} --nameservers {}", quoted(&self.nameservers.join(",")))
    }

    /// Returns a complete command line that runs an `ns_client` command on this cluster.
    pub(crate) fn ns_command(&self, words: &str) -> String {
        format!(
            "stela ns-client --nameservers={} --cmd='{words}'",
            quoted(&self.nameservers.join(","))
        )
    }
}
