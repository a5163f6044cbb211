//! The gRPC service for the nameservers of other clusters.

use std::sync::Arc;

use stela_meta_state::command::Command;
use stela_meta_state::standby::StandbyChange;
use stela_meta_state::state::State;
use stela_proto::nameserver::nameserver_server::Nameserver as _;
use stela_proto::nameserver::{JoinConsent, ShowReplicationRequest};
use stela_proto::standby as pb;
use stela_proto::standby::sites_server::Sites;
use stela_standby::generation::ClusterId;
use stela_standby::wire::generation;
use stela_types::code::{Code, Refusal};
use stela_types::wire::{self, Malformed};
use tonic::{Request, Response, Status};

use super::nameserver::NameserverService;
use crate::control::standby::wire::{decode_membership, decode_site, encode_site};

/// The service for other clusters.
pub struct StandbyPeerService(pub(super) Arc<NameserverService>);

impl StandbyPeerService {
    async fn propose(&self, change: StandbyChange) -> Result<(), Refusal> {
        wire::outcome(self.0.write(Command::Replication(change), None).await.status.as_ref())
    }

    /// Makes this cluster a standby, and returns its entry for the primary.
    async fn try_join(&self, request: pb::JoinRequest) -> Result<pb::Member, Refusal> {
        self.0.raise_level_of_new_cluster().await?;
        let (own_id, name) = self.0.read(|state| (state.site_id(), state.cluster.clone())).await?;
        let own_id = own_id?;
        let (_, mut site) = decode_site(request.standby.ok_or(Malformed("standby"))?);
        if !site.name.is_empty() && site.name != name {
            let text = format!(
                "the other cluster is named '{name}', not '{}': correct the name or the addresses",
                site.name
            );
            return Err(Refusal::new(Code::WrongCluster, text));
        }

        // This cluster completes its own entry, which the primary has built from the operator's request.
        site.name = name;
        site.nameservers = self.0.control().nameservers();
        let mut membership = decode_membership(request.membership)?;
        membership.sites.insert(own_id, site.clone());

        // Anyone who reaches an open primary could add an admin there, and would then administer this cluster.
        if membership.users && request.is_open && self.0.read(|state| state.access().on).await? {
            let text = "the other cluster requires a login, so it takes no users from a primary that does not: \
                        run stela access on here first, or omit --users";
            return Err(Refusal::new(Code::InvalidParameter, text));
        }

        let group = request.group;
        let generation = generation(request.generation)?;
        let consent = JoinConsent { primary: generation.primary.0, users: membership.users };
        self.check_consent(group, consent).await?;

        self.propose(StandbyChange::Join { group, generation, membership }).await?;
        Ok(encode_site(own_id, &site))
    }

    /// Checks that an admin has agreed to joining this group. Without authentication, every caller is an admin.
    async fn check_consent(&self, group: u64, needed: JoinConsent) -> Result<(), Refusal> {
        let has_joined = move |state: &State| {
            state.replication().is_some_and(|replication| {
                replication.group == group && replication.membership.users == needed.users
            })
        };
        if self.0.read(|state| !state.access().on || has_joined(state)).await? {
            return Ok(());
        }

        // The consent is kept by the active controller, which may be another nameserver.
        let status = self.0.show_replication(Request::new(ShowReplicationRequest {})).await;
        let status = status.map_err(|_| Code::NotLeader)?.into_inner();
        wire::outcome(status.status.as_ref())?;
        let has_consent = status.consent.is_some_and(|consent| {
            consent.primary == needed.primary && (consent.users || !needed.users)
        });

        // The primary asks all nameservers, and another one may have used up the consent.
        if has_consent || self.0.read(has_joined).await? {
            return Ok(());
        }

        let text = format!(
            "the other cluster has not consented to becoming a standby: one of its admins must run stela replication allow {}{} there",
            ClusterId(needed.primary),
            if needed.users { " --users" } else { "" }
        );
        Err(Refusal::new(Code::NotAllowed, text))
    }

    async fn try_leave(&self, request: pb::LeaveRequest) -> Result<(), Refusal> {
        let (own_id, replication) =
            self.0.read(|state| (state.site_id().ok(), state.replication())).await?;
        if own_id != Some(ClusterId(request.cluster)) {
            return Err(Refusal::new(Code::WrongCluster, "another cluster is at this address now"));
        }
        if replication.is_none_or(|replication| replication.group != request.group) {
            return Ok(());
        }

        // The primary asks all nameservers, and another one may have been faster.
        let outcome =
            self.propose(StandbyChange::Leave(Some(generation(request.generation)?))).await;
        if self.0.read(|state| state.replication().is_none()).await? { Ok(()) } else { outcome }
    }
}

#[tonic::async_trait]
impl Sites for StandbyPeerService {
    async fn join(
        &self,
        request: Request<pb::JoinRequest>,
    ) -> Result<Response<pb::JoinReply>, Status> {
        let joined = self.try_join(request.into_inner()).await;
        let level = self.0.group().store().read(|state| state.level.0);
        Ok(Response::new(match joined {
            Ok(standby) => pb::JoinReply { status: wire::ok(), standby: Some(standby), level },
            Err(refusal) => pb::JoinReply { status: wire::refused(&refusal), standby: None, level },
        }))
    }

    async fn leave(
        &self,
        request: Request<pb::LeaveRequest>,
    ) -> Result<Response<pb::LeaveReply>, Status> {
        let outcome = self.try_leave(request.into_inner()).await;
        Ok(Response::new(pb::LeaveReply {
            status: outcome.map_or_else(|refusal| wire::refused(&refusal), |()| wire::ok()),
        }))
    }

    async fn exchange(
        &self,
        request: Request<pb::Site>,
    ) -> Result<Response<pb::ExchangeReply>, Status> {
        Ok(Response::new(self.0.control().answer_exchange(request.into_inner()).await))
    }
}
