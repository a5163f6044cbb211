//! An operator's changes to the replication between clusters. They run on the active controller, which knows the
//! progress of the standbys.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::select_ok;
use stela_client::secure::Channel;
use stela_meta_state::command::Command;
use stela_meta_state::standby::{Membership, Site, StandbyChange, StandbyGroup};
use stela_meta_state::state::State;
use stela_proto::common::{ReplicationMode, Status};
use stela_proto::nameserver::change_replication_request::Change;
use stela_proto::standby::sites_client::SitesClient;
use stela_proto::{nameserver as pb, standby};
use stela_standby::generation::{ClusterId, Generation};
use stela_standby::wire::level;
use stela_types::code::{Code, Refusal};
use stela_types::schema::check_name;
use stela_types::wire::{self, Malformed};

use super::nameserver::NameserverService;
use crate::control::standby::connect;
use crate::control::standby::wire::{decode_site, encode_membership, encode_site};

/// How long the nameservers of another cluster have to answer. A client's attempt lasts at most 8 s.
const REMOTE_TIMEOUT: Duration = Duration::from_millis(3500);
/// A switchover starts only if the standby lags less than this, because writes are paused while it catches up.
const MAX_SWITCHOVER_LAG: Duration = Duration::from_secs(10);
/// A table without a first copy does not prevent a switchover below this size. It has probably just been created.
const MAX_UNCOPIED_BYTES: u64 = 1 << 20;
/// The maximum number of addresses for a new standby.
const MAX_SEEDS: usize = 16;

fn invalid(text: impl Into<String>) -> Refusal {
    Refusal::new(Code::InvalidParameter, text)
}

impl NameserverService {
    /// Applies a change. Returns a warning for the operator, or an empty string.
    pub(super) async fn apply_replication_change(
        &self,
        request: pb::ChangeReplicationRequest,
    ) -> Result<String, Refusal> {
        self.raise_level_of_new_cluster().await?;
        let before = self.read(State::replication).await?;
        if before.is_some() {
            self.control().forget_offered_group();
        }

        let change = match request.change.ok_or(Malformed("change"))? {
            Change::Add(add) => self.join_standby(before.as_ref(), add).await?,
            Change::Remove(alias) => StandbyChange::RemoveStandby(alias),
            Change::Switchover(alias) => {
                check_switchover(&self.control().replication_status(), &alias)?;
                if let Some(obstacle) = self.control().switchover_obstacle(&alias) {
                    let text =
                        format!("{obstacle}, so the switchover was not started: see stela doctor");
                    return Err(Refusal::new(Code::Behind, text));
                }
                StandbyChange::BeginSwitchover(alias)
            }
            Change::AbortSwitchover(_) => StandbyChange::AbortSwitchover(None),
            Change::Failover(generation) => StandbyChange::FailOver(generation.into()),
            Change::Detach(_) => StandbyChange::Leave(None),
            Change::Open(_) => StandbyChange::Open,
            Change::LeaderMode(is_leader) => StandbyChange::SetLeaderMode(is_leader),
            Change::Allow(consent) => {
                self.control().allow_join(consent);
                return Ok(String::new());
            }
            Change::Repair(repair) => self.prepare_repair(&repair).await?,
        };

        let reply = self.write(Command::Replication(change.clone()), request.request).await;
        wire::outcome(reply.status.as_ref())?;

        Ok(match (change, before) {
            (StandbyChange::RemoveStandby(alias), Some(before)) => {
                self.release_standby(&before, &alias).await
            }
            (StandbyChange::AddStandby { membership, .. }, _) => {
                self.group().store().read(|state| missing_database_warning(state, &membership))
            }
            _ => String::new(),
        })
    }

    /// Returns the change that starts or cancels a repair, and creates the database of a table that it restores.
    async fn prepare_repair(&self, request: &pb::RepairTable) -> Result<StandbyChange, Refusal> {
        let change = self.control().plan_repair(request)?;
        let restores_table = matches!(change, StandbyChange::BeginRepair { restored: Some(_), .. });
        let has_database = request.db.is_empty()
            || self.read(|state| state.databases.contains_key(&request.db)).await?;

        if restores_table && !has_database {
            let reply =
                self.write(Command::CreateDatabase { name: request.db.clone() }, None).await;
            wire::outcome(reply.status.as_ref())?;
        }
        Ok(change)
    }

    /// Makes another cluster a standby, and returns the change that records it.
    async fn join_standby(
        &self,
        before: Option<&StandbyGroup>,
        add: pb::AddStandby,
    ) -> Result<StandbyChange, Refusal> {
        let (own_id, name, precheck) = self
            .read(|state| {
                (state.site_id(), state.cluster.clone(), state.check_new_standby(&add.alias))
            })
            .await?;
        let own_id = own_id?;

        // The first standby creates the replication group.
        let (group, generation, membership) = match before {
            Some(replication) => {
                (replication.group, replication.role.generation(), replication.membership.clone())
            }
            None => (
                self.control().offer_group(&add),
                Generation::first(own_id),
                first_membership(own_id, name, self.control().nameservers(), &add)?,
            ),
        };

        let site = Site {
            alias: add.alias.clone(),
            name: add.cluster.clone(),
            seeds: add.nameservers.clone(),
            nameservers: Vec::new(),
        };
        if precheck.is_err() {
            // The state machine rejects this too, unless it is the retry of the request that added the standby.
            return Ok(StandbyChange::AddStandby { group, membership, cluster: own_id, site });
        }
        check_addition(&membership, &add)?;

        let request = standby::JoinRequest {
            group,
            generation: Some(generation.into()),
            membership: Some(encode_membership(&membership)),
            standby: Some(encode_site(ClusterId(0), &site)),
            is_open: self.read(|state| !state.access().on).await?,
        };
        let join = async |mut client: SitesClient<Channel>| {
            let reply = client.join(request.clone()).await?.into_inner();
            Ok((reply.status, (reply.standby, level(reply.level))))
        };
        let (standby, standby_level) = self.call_any(&add.nameservers, join).await?;
        let (cluster, site) = decode_site(standby.ok_or(Malformed("standby"))?);

        // A standby of version 0.4 joins whatever the primary's level is, so it must be released again.
        let own_level = self.group().store().read(|state| state.level);
        if standby_level < own_level {
            let mut text = format!(
                "this cluster is at format level {own_level}, but the standby is at level {standby_level}: upgrade the standby's servers and let its level rise (see stela cluster level)"
            );
            if let Err(error) = self.send_leave(group, generation, cluster, &site).await {
                text = format!("{text}; also run stela replication remove --detach there: {error}");
            }
            return Err(Refusal::new(Code::LevelTooLow, text));
        }
        Ok(StandbyChange::AddStandby { group, membership, cluster, site })
    }

    /// Makes a standby of this group and generation an independent cluster.
    async fn send_leave(
        &self,
        group: u64,
        generation: Generation,
        cluster: ClusterId,
        site: &Site,
    ) -> Result<(), Refusal> {
        let request = standby::LeaveRequest {
            group,
            generation: Some(generation.into()),
            cluster: cluster.0,
        };
        let leave = async |mut client: SitesClient<Channel>| {
            Ok((client.leave(request).await?.into_inner().status, ()))
        };
        self.call_any(&site.addresses(), leave).await
    }

    /// Tells a removed standby that it is independent. Returns a warning if that fails.
    async fn release_standby(&self, before: &StandbyGroup, alias: &str) -> String {
        let Some((cluster, site)) = before.membership.find(alias) else { return String::new() };
        match self.send_leave(before.group, before.role.generation(), cluster, site).await {
            Ok(()) => String::new(),
            Err(error) => format!(
                "standby {alias} has not been told, and may stay read-only until you run stela replication remove --detach there: {error}"
            ),
        }
    }

    /// Calls the nameservers of another cluster concurrently, and returns the first definite answer.
    async fn call_any<T, F>(
        &self,
        addresses: &[String],
        call: impl Fn(SitesClient<Channel>) -> F,
    ) -> Result<T, Refusal>
    where
        F: Future<Output = Result<(Option<Status>, T), tonic::Status>>,
    {
        let guard = self.group().guard();
        let call = &call;
        let attempt = async |address: &String| {
            let client = connect(guard, address).map_err(|error| error.to_string())?;
            let reply = tokio::time::timeout(REMOTE_TIMEOUT, call(client)).await;
            let reply =
                reply.unwrap_or_else(|_| Err(tonic::Status::deadline_exceeded("no answer")));
            let (status, value) =
                reply.map_err(|status| guard.remote_error(address, &status).to_string())?;

            // After a retryable rejection, another nameserver may still give a definite answer.
            match wire::outcome(status.as_ref()) {
                Err(refusal)
                    if matches!(refusal.code, Code::NotLeader | Code::SetFailed | Code::Busy) =>
                {
                    Err(format!("{address}: {refusal}"))
                }
                outcome => Ok(outcome.map(|()| value)),
            }
        };

        if addresses.is_empty() {
            return Err(invalid("the other cluster has no known nameserver"));
        }
        let answered = select_ok(addresses.iter().map(|address| Box::pin(attempt(address)))).await;
        let (outcome, _pending) =
            answered.map_err(|error| invalid(format!("connect ns failed: {error}")))?;
        outcome
    }
}

/// Returns a warning about the first replicated database that does not exist, or an empty string.
fn missing_database_warning(state: &State, membership: &Membership) -> String {
    match membership.databases.iter().find(|db| !state.databases.contains_key(*db)) {
        Some(db) => {
            format!("database {db} does not exist, and will be replicated once it is created")
        }
        None => String::new(),
    }
}

/// Returns the membership of a cluster that adds its first standby.
fn first_membership(
    own_id: ClusterId,
    name: String,
    nameservers: Vec<String>,
    add: &pb::AddStandby,
) -> Result<Membership, Refusal> {
    let alias = match add.primary_alias.as_str() {
        "" if name == add.alias => format!("{name}-1"),
        "" => name.clone(),
        alias => check_name("primary", alias)
            .map(|()| alias.to_owned())
            .map_err(|error| invalid(error.to_string()))?,
    };

    let site = Site { alias, name, seeds: Vec::new(), nameservers };
    Ok(Membership {
        sites: [(own_id, site)].into(),
        databases: add.databases.iter().cloned().collect(),
        users: add.users,
    })
}

/// Checks the addresses of a new standby, and that it replicates the same as the others.
fn check_addition(membership: &Membership, add: &pb::AddStandby) -> Result<(), Refusal> {
    if !(1..=MAX_SEEDS).contains(&add.nameservers.len()) {
        return Err(invalid(format!("give between 1 and {MAX_SEEDS} nameservers of the standby")));
    }
    for address in &add.nameservers {
        stela_types::endpoint::check_listen(address).map_err(|error| invalid(error.to_string()))?;
    }
    for db in &add.databases {
        check_name("database", db).map_err(|error| invalid(error.to_string()))?;
    }

    if membership.find(&add.alias).is_some() {
        return Err(invalid(format!(
            "replica cluster alias duplicate: {} is the alias of this cluster",
            add.alias
        )));
    }

    let databases: BTreeSet<String> = add.databases.iter().cloned().collect();
    let changes_databases = !databases.is_empty() && databases != membership.databases;
    let adds_users = add.users && !membership.users;
    if changes_databases || adds_users {
        return Err(invalid(
            "all standbys replicate the same databases and users: omit these options, or remove the other standbys first",
        ));
    }
    Ok(())
}

/// Checks that a standby can take over without a long pause. The state machine checks the rest.
fn check_switchover(status: &pb::ShowReplicationReply, alias: &str) -> Result<(), Refusal> {
    if status.mode() != ReplicationMode::Primary {
        return Ok(());
    }
    let standby = status.clusters.iter().find(|row| row.alias == alias && !row.is_primary);
    let Some(standby) = standby else {
        return Ok(());
    };

    // A table without a first copy has no time yet (0), so its lag is judged in bytes.
    let oldest = status.time.saturating_sub(MAX_SWITCHOVER_LAG.as_millis() as u64);
    let lags = |table: &&pb::SiteTableRow| match table.complete_until {
        0 => table.lag_bytes > MAX_UNCOPIED_BYTES,
        time => time < oldest,
    };

    let (code, reason) = if !standby.connected {
        (Code::InvalidParameter, format!("is unreachable ({})", standby.problem))
    } else if let Some(table) = standby.diverged_tables().next() {
        (
            Code::InvalidParameter,
            format!("has diverged in table {} ({})", table.name, table.problem),
        )
    } else if let Some(table) = standby.tables.iter().find(|table| !table.problem.is_empty()) {
        (Code::Behind, format!("has not caught up with table {} ({})", table.name, table.problem))
    } else if let Some(table) = standby.tables.iter().find(lags) {
        (Code::Behind, format!("has not caught up with table {}", table.name))
    } else if !standby.problem.is_empty() {
        (Code::Behind, format!("is not ready ({})", standby.problem))
    } else {
        return Ok(());
    };

    Err(Refusal::new(
        code,
        format!(
            "standby {alias} {reason}, so the switchover was not started: see stela replication status"
        ),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switchover_starts_only_if_the_standby_can_catch_up_quickly() {
        let check = |complete_until, lag_bytes, problem: &str| {
            let tables = vec![pb::SiteTableRow {
                complete_until,
                lag_bytes,
                problem: problem.into(),
                ..Default::default()
            }];
            let clusters = vec![pb::SiteRow {
                alias: "west".into(),
                connected: true,
                tables,
                ..Default::default()
            }];
            let mode = ReplicationMode::Primary.into();
            check_switchover(
                &pb::ShowReplicationReply { mode, time: 60_000, clusters, ..Default::default() },
                "west",
            )
            .is_ok()
        };
        assert_eq!([check(50_000, 0, ""), check(49_999, 0, "")], [true, false]);
        assert_eq!(
            [check(0, 100, ""), check(0, 2 << 20, ""), check(0, 0, "no tablets")],
            [true, false, false]
        );
    }
}
