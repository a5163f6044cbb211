//! The service that the active controller offers to tablets: registration (R14), heartbeats (R17) and in-sync set
//! proposals from partition leaders (R7).
//!
//! Invariants: a registration is answered only after it is committed and applied on this nameserver. A proposal gets a
//! definite result only if the result is certain ([`Verdict`]).

use std::collections::BTreeSet;
use std::sync::Arc;

use stela_common::log::Position;
use stela_meta_state::command::{ChangeInSync, Command, Register};
use stela_meta_state::reply::{Reply, Verdict};
use stela_meta_state::state::State;
use stela_proto::heartbeat as pb;
use stela_proto::heartbeat::registry_server::Registry;
use stela_types::code::{Code, Refusal};
use stela_types::eligibility::{ELIGIBILITY_LEVEL, EligibilityChange};
use stela_types::ids::{Epoch, Incarnation, PartitionKey, TableId, TabletId, Version};
use stela_types::level::Level;
use stela_types::locality::Locality;
use stela_types::wire;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::control::failpoints::{self, When};
use crate::control::{Control, heartbeat_stream};
use crate::group::{Committed, Group, ProposeError};

/// The service for tablets.
pub struct RegistryService {
    group: Group,
    control: Arc<Control>,
}

impl RegistryService {
    pub(super) fn new(group: Group, control: Arc<Control>) -> Self {
        Self { group, control }
    }

    /// Validates and commits a registration. Returns the tablet's ID and the index of the entry.
    async fn register_tablet(
        &self,
        request: pb::RegisterRequest,
    ) -> Result<(TabletId, u64), Refusal> {
        self.control.check_cluster_name(&request.cluster)?;

        // Every nameserver records the tablet as a witness, because that matters most while there is no leader.
        self.group.record_tablet_witness(
            request.known_term,
            request.known_index,
            &request.endpoint,
        );
        if self.control.active().borrow().is_none() {
            return Err(Code::NotLeader.into());
        }

        self.check_directory(&request)?;
        let tablet_level = Level::of_message(request.level);
        let level = self.group.store().read(|state| state.level);
        if tablet_level < level {
            return Err(Refusal::new(
                Code::InvalidParameter,
                heartbeat_stream::too_old_message(level, tablet_level),
            ));
        }
        let locality =
            request.locality.as_ref().map(Locality::try_from).transpose()?.unwrap_or_default();

        // Two processes must never act as the same tablet.
        let starts: Vec<Incarnation> =
            request.starts.iter().map(|incarnation| Incarnation(*incarnation)).collect();
        let incarnation = starts.last().copied().unwrap_or_default();
        let pb::RegisterRequest { endpoint, dir_uuid, .. } = &request;
        if let Some(address) =
            self.control.find_conflicting_process(endpoint, dir_uuid, incarnation).await
        {
            let text = format!(
                "another process answers at {address} as this tablet: stop that one first; if this directory is a copy, start with an empty one and another --endpoint"
            );
            return Err(Refusal::new(Code::InvalidParameter, text));
        }

        let key = |replica: &pb::Inventory| PartitionKey::new(replica.tid, replica.pid);
        let register = Register {
            endpoint: request.endpoint,
            starts,
            dir_uuid: request.dir_uuid,
            boot_id: request.boot_id,
            clean: request.clean,
            corrupt: request.inventory.iter().filter(|replica| replica.damaged).map(key).collect(),
            highest: TableId(
                request.inventory.iter().map(|replica| replica.tid).max().unwrap_or(0),
            ),
            // Format level 1 has no such field.
            level: if level.is_first() { level } else { tablet_level },
            log_end: if level < Level(3) { Position(0) } else { Position(request.log_end) },
        };
        let Committed { reply, index } =
            self.group.propose(Command::Register(register), None).await?;

        match reply {
            Reply::Registered(tablet) => {
                let inventory = request
                    .inventory
                    .iter()
                    .map(|replica| heartbeat_stream::inventory(incarnation, replica));
                self.control.registered(tablet, incarnation, locality, inventory);
                Ok((tablet, index))
            }
            other => Err(other.refusal().unwrap_or_else(|| Code::UnknownOutcome.into())),
        }
    }

    /// Rejects a directory that belongs to another cluster with the same name.
    fn check_directory(&self, request: &pb::RegisterRequest) -> Result<(), Refusal> {
        let accepts =
            |state: &State| state.accepts_directory(&request.cluster_id, &request.dir_uuid);
        if self.group.store().read(accepts) {
            return Ok(());
        }

        let text = format!(
            "this directory belongs to another cluster named '{}' (cluster ID {}): correct --nameservers, restore the metadata of that cluster with `stela cluster restore`, or start with an empty --db_root_path",
            request.cluster, request.cluster_id
        );
        Err(Refusal::new(Code::WrongCluster, text))
    }

    /// Probes the tablets that the proposals would remove, according to the local state.
    async fn probe_removed_members(&self, changes: &[ChangeInSync]) {
        let mut removed = BTreeSet::new();
        let mut isolates_leader = false;
        self.group.store().read(|state| {
            for change in changes {
                let Some(partition) = state.partitions.get(&change.key) else { continue };
                for member in &partition.in_sync {
                    if change.in_sync.iter().any(|proposed| proposed.tablet == member.tablet) {
                        continue;
                    }
                    removed.insert(member.tablet);
                    isolates_leader |= change.in_sync.len() == 1;
                }
            }
        });

        if !removed.is_empty() {
            self.control.probe_before_removal(&Vec::from_iter(removed), isolates_leader).await;
        }
    }

    /// Proposes the changes in as few entries as possible. Returns one reply for each.
    async fn propose_changes(&self, changes: Vec<ChangeInSync>) -> Vec<pb::ChangeInSyncReply> {
        let commands: Vec<Command> = changes.into_iter().map(Command::ChangeInSync).collect();
        let mut replies = Vec::with_capacity(commands.len());
        let mut batch_size = commands.len();

        // Each batch starts at the first command without a reply. A batch that is too large is halved, and any other
        // failure leaves all remaining verdicts unknown.
        while let Some(batch) = commands[replies.len()..].chunks(batch_size).next() {
            let steps = failpoints::pass(&self.group, batch, When::Before);
            let explained = self.control.explain(batch);
            let proposed = match &explained[..] {
                // Only a single command can be forwarded to another nameserver.
                [command] => self
                    .group
                    .propose(command.clone(), None)
                    .await
                    .map(|committed| vec![committed.reply]),
                _ => self.group.propose_batch(explained).await.map(|committed| committed.reply),
            };
            failpoints::pass_again(&steps, When::After);

            match proposed {
                Ok(outcomes) => replies.extend(outcomes.iter().map(verdict_reply)),
                Err(ProposeError::TooLarge { .. }) if batch.len() > 1 => {
                    batch_size = batch.len() / 2
                }
                Err(error) => replies.resize(commands.len(), self.unknown_verdict(&error.into())),
            }
        }
        replies
    }

    fn unknown_verdict(&self, refusal: &Refusal) -> pb::ChangeInSyncReply {
        pb::ChangeInSyncReply {
            verdict: pb::Verdict::Unknown as i32,
            hint: self.group.leader_hint(),
            msg: refusal.text.clone(),
            ..Default::default()
        }
    }
}

/// Decodes a proposal. Tablets name the replicas to revoke at any level, but lower levels cannot record them.
fn decode_change(request: &pb::ChangeInSyncRequest, level: Level) -> ChangeInSync {
    let mut eligibility = EligibilityChange::default();
    if level >= ELIGIBILITY_LEVEL {
        eligibility.revoked = request.revoked.iter().copied().map(TabletId).collect();
        eligibility.commit_limit = request.commit_limit.map(Into::into);
    }

    ChangeInSync {
        key: PartitionKey::new(request.tid, request.pid),
        epoch: Epoch(request.epoch),
        expected: Version(request.expected_version),
        in_sync: request.in_sync.iter().map(Into::into).collect(),
        by: TabletId(request.tablet),
        by_incarnation: Incarnation(request.incarnation),
        eligibility,
        silent: Vec::new(),
    }
}

fn verdict_reply(reply: &Reply) -> pb::ChangeInSyncReply {
    let (verdict, version) = match reply.verdict() {
        Verdict::Applied(version) => (pb::Verdict::Applied, version.0),
        Verdict::Rejected => (pb::Verdict::Rejected, 0),
        Verdict::Unknown => (pb::Verdict::Unknown, 0),
    };
    let msg = reply.refusal().map(|refusal| refusal.text).unwrap_or_default();
    pb::ChangeInSyncReply { verdict: verdict as i32, version, msg, ..Default::default() }
}

#[tonic::async_trait]
impl Registry for RegistryService {
    async fn register(
        &self,
        request: Request<pb::RegisterRequest>,
    ) -> Result<Response<pb::RegisterReply>, Status> {
        let request = request.into_inner();
        let endpoint = request.endpoint.clone();
        Ok(Response::new(match self.register_tablet(request).await {
            Ok((tablet, index)) => {
                tracing::info!(%tablet, endpoint, index, "registered");
                pb::RegisterReply {
                    status: wire::ok(),
                    tablet: tablet.0,
                    leader: String::new(),
                    index,
                }
            }
            Err(refusal) => {
                tracing::debug!(endpoint, %refusal, "registration refused");
                pb::RegisterReply {
                    status: wire::refused(&refusal),
                    leader: self.group.leader_hint(),
                    ..Default::default()
                }
            }
        }))
    }

    async fn heartbeat(
        &self,
        request: Request<Streaming<pb::HeartbeatUp>>,
    ) -> Result<Response<tonic::codegen::BoxStream<pb::HeartbeatDown>>, Status> {
        let (sender, stream) = mpsc::channel(heartbeat_stream::SEND_QUEUE_CAPACITY);
        tokio::spawn(heartbeat_stream::serve_stream(
            self.control.clone(),
            request.into_inner(),
            sender,
        ));
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn change_in_sync(
        &self,
        request: Request<pb::ChangeInSyncRequest>,
    ) -> Result<Response<pb::ChangeInSyncReply>, Status> {
        let request = request.into_inner();
        if let Err(refusal) = self.control.check_cluster_name(&request.cluster) {
            return Ok(Response::new(self.unknown_verdict(&refusal)));
        }

        // The request is itself the first proposal, and carries the others in `batched`. The reply has the same shape.
        let level = self.group.store().read(|state| state.level);
        let requests = std::iter::once(&request).chain(&request.batched);
        let mut changes: Vec<ChangeInSync> =
            requests.map(|request| decode_change(request, level)).collect();
        self.probe_removed_members(&changes).await;
        self.control.read_state(|volatile, state| {
            for change in &mut changes {
                change.silent = volatile.silent_members(state, change);
            }
        });

        let mut replies = self.propose_changes(changes).await.into_iter();
        let first = replies.next().unwrap_or_default();
        Ok(Response::new(pb::ChangeInSyncReply { batched: replies.collect(), ..first }))
    }
}
