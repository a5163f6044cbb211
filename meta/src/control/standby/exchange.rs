//! Exchanges states with the controllers of the other clusters (X2). A request and its reply have the same content, so
//! a change reaches the other side in half a round trip, whichever side has made it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use stela_client::secure::Channel;
use stela_common::clock::{Millis, wall_ms};
use stela_common::guard::{Guard, RemoteError};
use stela_meta_state::standby::{StandbyChange, StandbyGroup};
use stela_meta_state::state::State;
use stela_proto::standby as pb;
use stela_proto::standby::sites_client::SitesClient;
use stela_standby::REPAIR_LEVEL;
use stela_standby::clock::skew_ms;
use stela_standby::generation::{ClusterId, Generation};
use stela_standby::wire::generation;
use stela_types::code::{Code, Refusal};
use stela_types::wire::{self, Malformed};
use tokio::time::{sleep, timeout};

use super::wire::{decode_site, encode_site};
use super::{Control, GroupState};

const EXCHANGE_INTERVAL: Duration = Duration::from_millis(250);
/// The delay before the next nameserver is tried.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Allows for a large catalog on a slow network. A dead connection fails sooner.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// A cluster counts as disconnected after this long without an exchange.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(3);
/// The size limit of a state, which may have many tables.
pub(crate) const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// What this controller knows of another cluster.
pub(super) struct Peer {
    /// The last state that it sent, without its catalog and routes.
    pub(super) site: pb::Site,
    last_contact: Option<Millis>,
    /// The start of the current series of exchanges, or else the time when this controller first tried one.
    since: Millis,
    /// Why the last exchange failed.
    pub(super) error: Option<String>,
    /// How far its clock is ahead of this cluster's, once that has been measured.
    pub(super) clock_skew_ms: Option<i64>,
}

impl Default for Peer {
    fn default() -> Self {
        Self {
            site: pb::Site::default(),
            last_contact: None,
            since: Millis::now(),
            error: None,
            clock_skew_ms: None,
        }
    }
}

impl Peer {
    pub(super) fn is_connected(&self, now: Millis) -> bool {
        self.last_contact.is_some_and(|last| now.since(last) < CONTACT_TIMEOUT)
    }

    /// Returns for how long the cluster has been connected or disconnected.
    pub(super) fn age(&self, now: Millis) -> Duration {
        match self.last_contact {
            Some(last_contact) if !self.is_connected(now) => now.since(last_contact),
            _ => now.since(self.since),
        }
    }

    /// Records a contact, and the cluster's state unless a newer one has overtaken it.
    fn record(&mut self, site: pb::Site, now: Millis) {
        self.last_contact = Some(now);
        self.error = None;

        // Sequence numbers are comparable only within a series, and each new controller starts its own series.
        if site.series != self.site.series || site.sequence > self.site.sequence {
            self.site = site;
        }
    }

    pub(super) fn generation(&self) -> Option<Generation> {
        self.site.generation.map(Into::into)
    }
}

/// The failure of one exchange.
struct ExchangeError {
    refusal: Refusal,
    /// The other cluster's leading nameserver, or an empty string if it is unknown.
    leader: String,
}

impl From<Refusal> for ExchangeError {
    fn from(refusal: Refusal) -> Self {
        Self { refusal, leader: String::new() }
    }
}

/// Returns a client of another cluster's nameserver.
pub(crate) fn connect(guard: &Guard, address: &str) -> Result<SitesClient<Channel>, RemoteError> {
    Ok(SitesClient::new(guard.remote_channel(address)?)
        .max_decoding_message_size(MAX_MESSAGE_BYTES))
}

impl GroupState {
    /// Returns this cluster's state for another one.
    fn describe(&mut self, state: &State, replication: &StandbyGroup, to: ClusterId) -> pb::Site {
        let generation = replication.role.generation();
        self.sequence += 1;
        let mut site = pb::Site {
            series: self.series,
            sequence: self.sequence,
            group: replication.group,
            cluster: replication.role.cluster().0,
            to_cluster: to.0,
            alias: replication.membership.alias_of(replication.role.cluster()),
            generation: Some(generation.into()),
            primary: replication.primary().map(|primary| encode_site(generation.primary, primary)),
            ..Default::default()
        };

        if replication.is_standby() {
            self.describe_standby(state, replication, &mut site);
        } else if let Some(peer) =
            self.peers.get(&to).filter(|peer| peer.is_connected(Millis::now()))
        {
            // The catalog and the routes may be large, so they are sent only if the standby lacks them.
            let published = self.primary.publish(state, replication);
            let is_same_generation = peer.generation() == Some(generation);
            if !is_same_generation || peer.site.catalog_hash != published.catalog.hash {
                site.catalog = Some(published.catalog.clone());
            }
            if !is_same_generation || peer.site.routes_hash != published.routes.hash {
                site.routes = Some(published.routes.clone());
            }
        }
        site
    }

    /// Stores another cluster's state.
    fn receive(&mut self, replication: &StandbyGroup, mut site: pb::Site) -> Result<(), Malformed> {
        let from = ClusterId(site.cluster);
        let own = replication.role.generation();
        let now = Millis::now();

        // Only the primary of the current generation may supply the catalog and the routes.
        let catalog = site.catalog.take();
        let routes = site.routes.take();
        if from == own.primary && generation(site.generation)? == own {
            self.standby.receive(replication, catalog, routes)?;
        }

        let peer = self.peers.entry(from).or_default();
        if !peer.is_connected(now) {
            tracing::info!(
                cluster = replication.membership.alias_of(from),
                "connected to another cluster"
            );
            peer.since = now;
        }
        peer.record(site, now);
        Ok(())
    }
}

/// Checks that a state comes from another cluster of this group, and is meant for this cluster.
fn check_sender(state: &State, site: &pb::Site) -> Result<(), Refusal> {
    let text = match state.replication().filter(|replication| replication.group == site.group) {
        _ if state.site_id().ok() != Some(ClusterId(site.to_cluster)) => {
            "another cluster is at this address now, for example one that was restored from a backup: remove the standby, drop its tables, and add it again"
        }
        None => {
            "the other cluster no longer replicates with this one: run stela replication remove on this cluster, but keep its tables if the other one was rolled back, because they may be the last copy"
        }
        Some(replication) if is_member(state, &replication, site)? => return Ok(()),
        Some(_) => {
            "the other cluster no longer replicates with this one: to resume without a new copy, run stela replication add on the primary; otherwise, run stela replication remove on this cluster"
        }
    };
    Err(Refusal::new(Code::WrongCluster, text))
}

/// Returns whether the sender and its primary belong to the group. They may have joined while this cluster was
/// unreachable. Below format level 5, nothing would tell them from removed ones.
fn is_member(
    state: &State,
    replication: &StandbyGroup,
    site: &pb::Site,
) -> Result<bool, Malformed> {
    let sender = ClusterId(site.cluster);
    let generation = generation(site.generation)?;
    let is_listed = |id: ClusterId| replication.membership.sites.contains_key(&id);
    let own = replication.role.generation();
    let may_be_new = generation > own || (generation == own && replication.is_standby());
    if !may_be_new || state.level < REPAIR_LEVEL {
        return Ok(is_listed(sender));
    }

    let removed = state.peer_record().removed;
    Ok([sender, generation.primary].iter().all(|id| is_listed(*id) || !removed.contains(id)))
}

impl Control {
    /// Returns this cluster's state for another one, unless it has left the group.
    fn describe_for(&self, to: ClusterId) -> Option<pb::Site> {
        let site =
            self.with_group(|sites, state, replication| sites.describe(state, replication, to))?;
        Some(pb::Site {
            nameservers: self.nameservers(),
            level: self.group.store().read(|state| state.level.0),
            permitted_level: self.permitted_level().0,
            obstacle: self.promotion_obstacle().unwrap_or_default(),
            time: self.cluster_time_ms(),
            ..site
        })
    }

    fn cluster_time_ms(&self) -> u64 {
        self.volatile.lock().clocks.time(wall_ms(), Millis::now())
    }

    /// Returns the addresses of this cluster's nameservers.
    pub(crate) fn nameservers(&self) -> Vec<String> {
        self.group.members().into_iter().map(|(_, endpoint)| endpoint).collect()
    }

    /// Adopts a higher generation from another cluster's state (X2), and stores the rest.
    async fn receive(&self, site: pb::Site) -> Result<(), Refusal> {
        let replication = self
            .group
            .store()
            .read(|state| check_sender(state, &site).map(|()| state.replication()))?;
        let generation = generation(site.generation)?;

        if replication.is_some_and(|replication| replication.role.generation() < generation) {
            let (_, primary) = decode_site(site.primary.clone().ok_or(Malformed("primary"))?);
            let alias = primary.alias.clone();
            let change = StandbyChange::Observe { group: site.group, generation, primary };
            self.change_replication(vec![change]).await?;
            tracing::info!(
                primary = alias,
                generation.lineage.failovers,
                generation.switchovers,
                "adopted a new generation"
            );
        }

        let needs_pass = site.drained || site.catalog.is_some() || site.routes.is_some();
        self.with_group(|sites, _, replication| sites.receive(replication, site)).transpose()?;
        if needs_pass {
            self.standby.pass_wakeup.notify_one();
        }
        Ok(())
    }

    /// Answers another cluster's exchange.
    pub(crate) async fn answer_exchange(&self, site: pb::Site) -> pb::ExchangeReply {
        let from = ClusterId(site.cluster);
        let is_active = self.active.borrow().is_some();
        let outcome =
            if is_active { self.receive(site).await } else { Err(Code::NotLeader.into()) };

        match outcome {
            Ok(()) => pb::ExchangeReply {
                status: wire::ok(),
                leader: String::new(),
                site: self.describe_for(from),
            },
            Err(refusal) => {
                let leader = self.group.leader_hint();
                pb::ExchangeReply { status: wire::refused(&refusal), leader, site: None }
            }
        }
    }

    /// Performs one exchange, and measures the other cluster's clock skew with it.
    async fn exchange(
        &self,
        client: &mut SitesClient<Channel>,
        address: &str,
        to: ClusterId,
    ) -> Result<(), ExchangeError> {
        let Some(site) = self.describe_for(to) else { return Ok(()) };
        let sent_ms = site.time;

        let reply = timeout(EXCHANGE_TIMEOUT, client.exchange(site)).await;
        let reply = reply.unwrap_or_else(|_| Err(tonic::Status::deadline_exceeded("no answer")));
        let reply = reply.map_err(|status| {
            let error = self.group.guard().remote_error(address, &status);
            Refusal::new(Code::RpcFailed, error.to_string())
        })?;

        let pb::ExchangeReply { status, leader, site } = reply.into_inner();
        wire::outcome(status.as_ref()).map_err(|refusal| ExchangeError { refusal, leader })?;
        let site = site.ok_or(Malformed("site")).map_err(Refusal::from)?;

        if let Some(skew_ms) = skew_ms(sent_ms, site.time, self.cluster_time_ms()) {
            self.standby.state.lock().peers.entry(to).or_default().clock_skew_ms = Some(skew_ms);
        }
        Ok(self.receive(site).await?)
    }

    /// Records and logs the failure of an exchange. An explanation from the other cluster is not replaced by the error
    /// of a nameserver that merely does not lead it.
    fn record_failure(&self, to: ClusterId, refusal: Refusal) {
        self.with_group(|sites, _, replication| {
            let peer = sites.peers.entry(to).or_default();
            let keeps_explanation = refusal.code == Code::NotLeader && peer.error.is_some();
            if peer.is_connected(Millis::now()) || keeps_explanation {
                return;
            }

            let is_first_failure = peer.error.is_none();
            peer.error = Some(refusal.text.clone());
            if is_first_failure {
                tracing::warn!(cluster = replication.membership.alias_of(to), error = %refusal, "cannot reach another cluster; will retry");
            }
        });
    }
}

/// Exchanges states with one cluster until the task is aborted.
pub(super) async fn run(control: Arc<Control>, to: ClusterId) {
    let mut clients: BTreeMap<String, SitesClient<Channel>> = BTreeMap::new();
    let mut wakeup = control.standby.exchange_wakeup.subscribe();
    let mut position = 0_usize;

    loop {
        let addresses = control.with_group(|sites, _, replication| {
            sites.peers.entry(to).or_default();
            replication.membership.sites.get(&to).map(|site| site.addresses())
        });
        let addresses = addresses.flatten().unwrap_or_default();
        clients.retain(|address, _| addresses.contains(address));
        let Some(address) = addresses.get(position % addresses.len().max(1)) else {
            sleep(EXCHANGE_INTERVAL).await;
            continue;
        };

        // This exchange carries all earlier changes, so only a later one shortens the pause after it.
        wakeup.mark_unchanged();
        let client = match clients.remove(address) {
            Some(client) => Ok(client),
            None => connect(control.group.guard(), address),
        };
        let outcome = match client {
            Ok(client) => {
                let client = clients.entry(address.clone()).or_insert(client);
                control.exchange(client, address, to).await
            }
            Err(error) => Err(Refusal::new(Code::RpcFailed, error.to_string()).into()),
        };
        let Err(ExchangeError { refusal, leader }) = outcome else {
            let _ = timeout(EXCHANGE_INTERVAL, wakeup.changed()).await;
            continue;
        };

        // The next attempt goes to the leader if the reply named one, and otherwise to the next nameserver.
        control.record_failure(to, refusal);
        position = addresses.iter().position(|address| *address == leader).unwrap_or(position + 1);
        sleep(RETRY_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delayed_state_does_not_replace_a_newer_one_of_the_same_controller() {
        let mut peer = Peer::default();
        let kept = [(7, 2), (7, 1), (7, 3), (8, 1)].map(|(series, sequence)| {
            peer.record(pb::Site { series, sequence, ..Default::default() }, Millis::now());
            (peer.site.series, peer.site.sequence)
        });
        assert_eq!(kept, [(7, 2), (7, 2), (7, 3), (8, 1)]);
    }
}
