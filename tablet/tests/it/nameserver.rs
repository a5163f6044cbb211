//! A fake nameserver for tablets. It registers them, grants leases, accepts every in-sync set proposal for the current
//! version, and elects the leaders that a test chooses.
//!
//! The fake nameserver in `stela-test-support` differs in that it serves clients and does not handle tablets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use stela_proto::common;
use stela_proto::heartbeat as pb;
use stela_proto::heartbeat::registry_server::{Registry, RegistryServer};
use stela_proto::nameserver as ns;
use stela_proto::nameserver::nameserver_server::{Nameserver, NameserverServer};
pub use stela_test_support::CLUSTER;
use stela_test_support::{listen, serve};
use stela_types::code::{Code, Refusal};
use stela_types::wire;
use tokio::sync::watch;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use crate::cluster::until;

/// A registered tablet.
#[derive(Clone, Debug, Default)]
pub struct Tablet {
    pub endpoint: String,
    pub incarnation: u64,
    pub registrations: Vec<pb::RegisterRequest>,
}

#[derive(Debug, Default)]
pub struct State {
    pub index: u64,
    pub tablets: BTreeMap<u32, Tablet>,
    pub tables: BTreeMap<u32, common::Table>,
    /// The partitions by table id and partition id, each with the index of its last change.
    pub partitions: BTreeMap<(u32, u32), (u64, common::Partition)>,
    /// The dropped tables by id, each with the index of the drop and the index of the table's creation.
    pub drops: BTreeMap<u32, (u64, u64)>,
    pub reports: BTreeMap<(u32, u32, u32), pb::ReplicaReport>,
    /// The ids of the dropped tables whose deletion a tablet has confirmed.
    pub confirmed_drops: Vec<u32>,
    /// The removed replicas by tablet, table and partition, each with the index of the removal and the index of the
    /// table's creation.
    pub removals: BTreeMap<(u32, u32, u32), (u64, u64)>,
    /// The removed replicas whose data the tablet has completely deleted.
    pub removed: BTreeSet<(u32, u32, u32)>,
    /// The index up to which each tablet has applied all decisions.
    pub known_indexes: BTreeMap<u32, u64>,
    /// The duration of granted leases. If it is 0, no leases are granted.
    pub lease_ms: u32,
    /// If set, in-sync set proposals have no effect and are answered with an unknown outcome.
    pub ignore_proposals: bool,
    /// The tablets that receive leases but no metadata updates.
    pub withhold_updates_from: BTreeSet<u32>,
    /// The tablets that are announced as offline.
    pub offline: BTreeSet<u32>,
    /// The incarnations whose next heartbeat is rejected, once, as if they were not registered.
    pub forgotten_incarnations: Vec<u64>,
    /// The active format level.
    pub level: u32,
    /// The format in which updates are sent.
    pub update_format: UpdateFormat,
    /// The Raft term that each tablet last reported.
    pub terms: BTreeMap<u32, u64>,
    /// The known index that the tablet reported at the start of each heartbeat stream.
    pub stream_start_indexes: Vec<u64>,
    /// The quota grants, with the index of their last change.
    pub quotas: (u64, Vec<pb::QuotaGrant>),
    /// The first heartbeat of each tablet.
    pub first_heartbeats: BTreeMap<u32, pb::HeartbeatUp>,
    /// The latest heartbeat of each tablet.
    pub heartbeats: BTreeMap<u32, pb::HeartbeatUp>,
}

/// The format in which partition assignments are sent to a tablet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum UpdateFormat {
    /// The format of the first version: one message, in which each partition carries its table definition.
    #[default]
    SingleMessage,
    /// One message per partition, with the table definition sent separately, ahead of the partition.
    Split,
    /// Like the split format, but only the first message is sent.
    FirstMessageOnly,
    /// Like the split format, but the table definitions are omitted.
    WithoutTables,
}

#[derive(Clone)]
pub struct FakeNameserver {
    pub state: Arc<Mutex<State>>,
    changed: Arc<watch::Sender<u64>>,
    pub endpoint: String,
}

impl FakeNameserver {
    /// Starts the server on the current runtime.
    pub async fn start() -> Self {
        let (listener, endpoint) = listen();
        let state = State { lease_ms: 2000, ..State::default() };
        let fake = Self {
            state: Arc::new(Mutex::new(state)),
            changed: Arc::new(watch::Sender::new(0)),
            endpoint,
        };

        let services = Routes::new(NameserverServer::new(fake.clone()))
            .add_service(RegistryServer::new(fake.clone()));
        tokio::spawn(serve(listener, services));
        fake
    }

    /// Modifies the state under a new index and pushes the update to the tablets.
    pub fn change<R>(&self, change: impl FnOnce(&mut State) -> R) -> R {
        let mut state = self.state.lock();
        state.index += 1;
        let result = change(&mut state);
        self.changed.send_replace(state.index);
        result
    }

    /// Creates a table whose partitions are all replicated to the given tablets. They start in epoch 0, without a
    /// leader.
    pub fn create(&self, table: common::Table, replicas: &[u32]) {
        self.change(|s| {
            let tid = table.tid;
            let index = s.index;
            for pid in 0..table.partition_num {
                let partition = common::Partition {
                    tid,
                    pid,
                    replicas: replicas.to_vec(),
                    ..Default::default()
                };
                s.partitions.insert((tid, pid), (index, partition));
            }
            s.tables.insert(tid, common::Table { created_index: index, ..table });
        });
    }

    /// Starts a new epoch for every partition of the table, with the given leader and in-sync set.
    pub fn elect(&self, tid: u32, leader: u32, in_sync: &[u32]) {
        self.start_epoch(tid, leader, in_sync, false);
    }

    /// Simulates an unclean election, in which an operator makes `leader` lead although writes may be lost (R16).
    pub fn elect_unclean(&self, tid: u32, leader: u32) {
        self.start_epoch(tid, leader, &[leader], true);
    }

    fn start_epoch(&self, tid: u32, leader: u32, in_sync: &[u32], unclean: bool) {
        self.change(|s| {
            let index = s.index;
            let incarnation_of = |id: &u32| s.tablets[id].incarnation;
            let members = in_sync.iter().map(|t| common::Member {
                tablet: *t,
                incarnation: incarnation_of(t),
                untrusted: false,
            });
            let members: Vec<_> = members.collect();
            let incarnation = incarnation_of(&leader);

            for ((_, _), (changed, partition)) in
                s.partitions.iter_mut().filter(|((t, _), _)| *t == tid)
            {
                *changed = index;
                partition.epoch += 1;
                partition.version = index;
                partition.leader = leader;
                partition.leader_incarnation = incarnation;
                partition.in_sync.clone_from(&members);
                if unclean {
                    partition.last_unclean = partition.epoch;
                    partition.uncleans += 1;
                }
            }
        });
    }

    /// Removes all of the tablet's replicas of the table.
    pub fn remove_replicas(&self, tablet: u32, tid: u32) {
        self.change(|s| {
            let index = s.index;
            let created = s.tables[&tid].created_index;
            for ((_, pid), (changed, p)) in s.partitions.iter_mut().filter(|((t, _), _)| *t == tid)
            {
                p.replicas.retain(|t| *t != tablet);
                p.in_sync.retain(|m| m.tablet != tablet);
                *changed = index;
                p.version = index;
                s.removals.insert((tablet, tid, *pid), (index, created));
            }
        });
    }

    /// Replaces the quota grants, and waits until the first tablet has them.
    pub async fn grant(&self, grants: Vec<pb::QuotaGrant>) {
        let index = self.change(|s| {
            s.quotas = (s.index, grants);
            s.index
        });
        until("the tablet has the grants", || self.last_heartbeat(1).known_index >= index).await;
    }

    pub fn drop_table(&self, tid: u32) {
        self.change(|s| {
            let created = s.tables.remove(&tid).unwrap().created_index;
            s.partitions.retain(|(t, _), _| *t != tid);
            let index = s.index;
            s.drops.insert(tid, (index, created));
        });
    }

    pub fn report(&self, tablet: u32, tid: u32, pid: u32) -> pb::ReplicaReport {
        self.state.lock().reports.get(&(tablet, tid, pid)).copied().unwrap_or_default()
    }

    pub fn last_heartbeat(&self, tablet: u32) -> pb::HeartbeatUp {
        self.state.lock().heartbeats.get(&tablet).cloned().unwrap_or_default()
    }

    pub fn in_sync(&self, tid: u32, pid: u32) -> Vec<u32> {
        self.state.lock().partitions[&(tid, pid)].1.in_sync.iter().map(|m| m.tablet).collect()
    }

    pub fn registration_count(&self, tablet: u32) -> usize {
        self.state.lock().tablets.get(&tablet).map_or(0, |t| t.registrations.len())
    }
}

impl State {
    /// Returns the changes after index `known_index` that concern the tablet.
    fn update_since(&self, tablet: u32, known_index: u64) -> pb::HeartbeatDown {
        let assigned = self.partitions.values().filter(|(changed, partition)| {
            *changed > known_index && partition.epoch > 0 && partition.replicas.contains(&tablet)
        });
        let views = assigned.map(|(_, partition)| pb::PartitionView {
            table: self.tables.get(&partition.tid).cloned(),
            partition: Some(partition.clone()),
        });

        let drops = self.drops.iter().filter(|(_, (index, _))| *index > known_index);
        let drops = drops.map(|(tid, (_, created))| pb::Dropped {
            tid: *tid,
            created_index: *created,
            ..Default::default()
        });

        let removals = self.removals.iter().filter(|((t, ..), _)| *t == tablet);
        let removals = removals.filter_map(|((_, tid, pid), (removal, created_index))| {
            let (changed, partition) = self.partitions.get(&(*tid, *pid))?;
            (*changed > known_index).then_some(pb::Dropped {
                tid: *tid,
                created_index: *created_index,
                pid: Some(*pid),
                removal: *removal,
                leader: partition.leader,
                epoch: partition.epoch,
            })
        });

        pb::HeartbeatDown {
            controller_epoch: 1,
            index: self.index,
            term: 7,
            views: views.collect(),
            drops: drops.chain(removals).collect(),
            tablets: self
                .tablets
                .iter()
                .map(|(id, t)| common::TabletAddress {
                    id: *id,
                    endpoint: t.endpoint.clone(),
                    incarnation: t.incarnation,
                    healthy: !self.offline.contains(id),
                })
                .collect(),
            status: wire::ok(),
            level: self.level,
            quotas: (self.quotas.0 > known_index)
                .then(|| pb::QuotaGrants { grants: self.quotas.1.clone() }),
            ..Default::default()
        }
    }

    /// Splits an update into messages according to the configured format.
    fn split_update(&self, down: pb::HeartbeatDown) -> Vec<pb::HeartbeatDown> {
        if self.update_format == UpdateFormat::SingleMessage
            || down.status.as_ref().is_some_and(|s| s.code != 0)
        {
            return vec![down];
        }
        let part = |down: &pb::HeartbeatDown| pb::HeartbeatDown {
            controller_epoch: down.controller_epoch,
            index: down.index,
            status: wire::ok(),
            more: true,
            ..Default::default()
        };
        let mut parts = Vec::new();
        for view in &down.views {
            let tables =
                view.table.clone().filter(|_| self.update_format != UpdateFormat::WithoutTables);
            let views = vec![pb::PartitionView { table: None, ..view.clone() }];
            let tables = tables.into_iter().collect();
            parts.push(pb::HeartbeatDown { tables, views, ..part(&down) });
        }
        if self.update_format == UpdateFormat::FirstMessageOnly {
            parts.truncate(1);
        } else {
            parts.push(pb::HeartbeatDown { views: Vec::new(), ..down });
        }
        parts
    }

    fn record_heartbeat(&mut self, up: &pb::HeartbeatUp) -> Result<(), Refusal> {
        if let Some(at) = self
            .forgotten_incarnations
            .iter()
            .position(|incarnation| *incarnation == up.incarnation)
        {
            self.forgotten_incarnations.remove(at);
            return Err(Code::StaleEpoch.into());
        }
        if self.tablets.get(&up.tablet).is_none_or(|t| t.incarnation != up.incarnation) {
            return Err(Code::StaleEpoch.into());
        }

        for report in &up.reports {
            self.reports.insert((up.tablet, report.tid, report.pid), *report);
        }
        self.confirmed_drops.extend(&up.dropped);
        self.removed.extend(up.removed.iter().map(|replica| (up.tablet, replica.tid, replica.pid)));
        self.known_indexes.insert(up.tablet, up.known_index);
        self.terms.insert(up.tablet, up.known_term);
        self.first_heartbeats.entry(up.tablet).or_insert_with(|| up.clone());
        self.heartbeats.insert(up.tablet, up.clone());
        Ok(())
    }
}

#[tonic::async_trait]
impl Registry for FakeNameserver {
    async fn register(
        &self,
        request: Request<pb::RegisterRequest>,
    ) -> Result<Response<pb::RegisterReply>, Status> {
        let request = request.into_inner();
        if request.cluster != CLUSTER {
            let status = wire::refused(&Refusal::new(
                Code::WrongCluster,
                format!("this is cluster {CLUSTER}"),
            ));
            return Ok(Response::new(pb::RegisterReply { status, ..Default::default() }));
        }

        let (tablet, index) = self.change(|s| {
            let existing_id =
                s.tablets.iter().find(|(_, t)| t.endpoint == request.endpoint).map(|(id, _)| *id);
            let id = existing_id.unwrap_or(u32::try_from(s.tablets.len()).unwrap() + 1);
            let tablet = s.tablets.entry(id).or_default();
            tablet.endpoint.clone_from(&request.endpoint);
            tablet.incarnation = *request.starts.last().unwrap();
            tablet.registrations.push(request.clone());

            // A trusted replica's in-sync set memberships pass to its new incarnation (R14).
            let index = s.index;
            let incarnation = tablet.incarnation;
            for (changed, partition) in s.partitions.values_mut() {
                for member in partition
                    .in_sync
                    .iter_mut()
                    .filter(|m| m.tablet == id && m.incarnation != incarnation)
                {
                    member.incarnation = incarnation;
                    partition.version = index;
                    *changed = index;
                }
            }
            (id, s.index)
        });

        let reply = pb::RegisterReply { status: wire::ok(), tablet, index, ..Default::default() };
        Ok(Response::new(reply))
    }

    async fn heartbeat(
        &self,
        request: Request<Streaming<pb::HeartbeatUp>>,
    ) -> Result<Response<tonic::codegen::BoxStream<pb::HeartbeatDown>>, Status> {
        let fake = self.clone();
        let changes =
            tokio_stream::wrappers::WatchStream::new(self.changed.subscribe()).map(|_| None);
        let inputs = futures::stream::select(request.into_inner().map(Some), changes);
        let mut tablet_and_index: Option<(u32, u64)> = None;
        let answers = inputs.flat_map(move |input| {
            let answer = fake.answer(input, &mut tablet_and_index);
            let messages =
                answer.map(|down| fake.state.lock().split_update(down)).unwrap_or_default();
            futures::stream::iter(messages.into_iter().map(Ok))
        });
        Ok(Response::new(until_rejected(answers).boxed()))
    }

    async fn change_in_sync(
        &self,
        request: Request<pb::ChangeInSyncRequest>,
    ) -> Result<Response<pb::ChangeInSyncReply>, Status> {
        let request = request.into_inner();
        if self.state.lock().ignore_proposals {
            return Ok(Response::new(pb::ChangeInSyncReply::default()));
        }
        let reply = |request: &pb::ChangeInSyncRequest| {
            let verdict = self.change(|s| {
                let index = s.index;
                let Some((changed, p)) = s.partitions.get_mut(&(request.tid, request.pid)) else {
                    return pb::Verdict::Rejected;
                };
                if (p.epoch, p.version) != (request.epoch, request.expected_version) {
                    return pb::Verdict::Rejected;
                }
                p.in_sync.clone_from(&request.in_sync);
                p.version = index;
                *changed = index;
                pb::Verdict::Applied
            });
            pb::ChangeInSyncReply { verdict: verdict.into(), ..Default::default() }
        };

        let first = reply(&request);
        Ok(Response::new(pb::ChangeInSyncReply {
            batched: request.batched.iter().map(reply).collect(),
            ..first
        }))
    }
}

impl FakeNameserver {
    fn answer(
        &self,
        input: Option<Result<pb::HeartbeatUp, Status>>,
        known: &mut Option<(u32, u64)>,
    ) -> Option<pb::HeartbeatDown> {
        let mut state = self.state.lock();
        let mut lease = None;
        let first = known.is_none();

        match input {
            Some(Ok(up)) => {
                if let Err(refusal) = state.record_heartbeat(&up) {
                    return Some(pb::HeartbeatDown {
                        status: wire::refused(&refusal),
                        ..Default::default()
                    });
                }
                if known.is_none() {
                    state.stream_start_indexes.push(up.known_index);
                }
                known.get_or_insert((up.tablet, up.known_index));
                lease = (state.lease_ms > 0).then_some(up.sent);
            }
            Some(Err(_)) => return None,
            None => {}
        }

        let (tablet, sent_index) = known.as_mut()?;
        let mut update = state.update_since(*tablet, *sent_index);
        if state.withhold_updates_from.contains(tablet) {
            update =
                pb::HeartbeatDown { index: *sent_index, views: vec![], drops: vec![], ..update };
        }
        if !first && update.index == *sent_index {
            update.tablets.clear();
        }
        *sent_index = update.index;

        if let Some(sent) = lease {
            update.lease_sent = sent;
            update.lease_ms = state.lease_ms;
        }
        Some(update)
    }
}

/// Ends the stream after the first reply with an error status.
fn until_rejected(
    answers: impl Stream<Item = Result<pb::HeartbeatDown, Status>>,
) -> impl Stream<Item = Result<pb::HeartbeatDown, Status>> {
    answers.scan(false, |ended, answer| {
        let next = (!*ended).then_some(answer);
        *ended = next.as_ref().is_none_or(|a| {
            a.as_ref().is_ok_and(|d| d.status.as_ref().is_some_and(|s| s.code != 0))
        });
        futures::future::ready(next)
    })
}

#[tonic::async_trait]
impl Nameserver for FakeNameserver {
    async fn cluster(
        &self,
        _: Request<ns::ClusterRequest>,
    ) -> Result<Response<ns::ClusterReply>, Status> {
        Ok(Response::new(ns::ClusterReply { cluster: CLUSTER.into(), ..Default::default() }))
    }
}
