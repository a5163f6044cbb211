//! Answers whether servers can be stopped now without interrupting the cluster (R22c).

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use stela_client::secure::Security;
use stela_doctor::readiness::ALL_LINKS_QUERY;
use stela_meta_state::plan::{self, Harm, Loss, Voter};
use stela_proto::nameserver as pb;
use stela_types::code::{Code, Refusal};
use stela_types::locality::is_on_server;
use stela_types::wire::{self, Malformed};

use super::nameserver::NameserverService;
use crate::raft::membership::voters::MemberStatus;

/// A nameserver that takes longer than this to confirm its readiness does not count towards the quorum.
const READINESS_TIMEOUT: Duration = Duration::from_secs(5);

impl NameserverService {
    pub(super) async fn judge_stop(
        &self,
        request: pb::CheckStopRequest,
    ) -> Result<pb::CheckStopReply, Refusal> {
        if request.servers.is_empty() {
            return Err(Malformed("servers").into());
        }
        let members = self.group().committed_members().await?;
        self.check_servers_exist(&request.servers, &members)?;

        let is_stopping =
            |endpoint: &str| request.servers.iter().any(|server| is_on_server(endpoint, server));
        let voters = assess_voters(&members, &is_stopping).await;
        let is_tolerated = request.allow_single_replica && voters.len() == 1;
        let quorum_loss = plan::quorum_loss(&voters);
        let loss = if quorum_loss.is_some() { Loss::StopWithQuorum } else { Loss::Stop };

        let mut reply = pb::CheckStopReply { status: wire::ok(), ..Default::default() };
        if is_tolerated { &mut reply.warnings } else { &mut reply.obstacles }.extend(quorum_loss);

        self.control().read_state(|volatile, state| {
            let observed = volatile.observed();
            let stopping = state.tablets.iter().filter(|(_, tablet)| is_stopping(&tablet.endpoint));
            let tablets: BTreeSet<_> = stopping.map(|(id, _)| *id).collect();
            let impact = plan::impact(state, observed, loss, &tablets, |_| true);

            let is_obstacle = |harm: Harm| {
                harm.is_unsafe() && !(request.allow_single_replica && harm == Harm::Unreplicated)
            };
            reply.obstacles.extend(impact.describe(state, is_obstacle));
            reply.warnings.extend(impact.describe(state, |harm| !is_obstacle(harm)));
            reply.progress = plan::recovery_progress(state, observed).unwrap_or_default();
            reply.is_loading = observed
                .replicas
                .iter()
                .any(|((_, tablet), report)| report.loading && state.is_healthy(*tablet));
        });
        Ok(reply)
    }

    /// Rejects an unknown server, for which a mistyped address would otherwise get a yes.
    fn check_servers_exist(
        &self,
        servers: &[String],
        members: &[MemberStatus],
    ) -> Result<(), Refusal> {
        let mut endpoints: Vec<String> = self
            .group()
            .store()
            .read(|state| state.tablets.values().map(|tablet| tablet.endpoint.clone()).collect());
        endpoints.extend(members.iter().map(|member| member.endpoint.clone()));

        let is_known =
            |server: &&String| endpoints.iter().any(|endpoint| is_on_server(endpoint, server));
        match servers.iter().find(|server| !is_known(server)) {
            None => Ok(()),
            Some(unknown) => Err(Refusal::new(
                Code::EndpointNotFound,
                format!(
                    "no server is known at {unknown}: stela cluster placement lists the addresses"
                ),
            )),
        }
    }
}

/// Asks the voters that would remain whether they are ready, unless no running voter stops.
async fn assess_voters(
    members: &[MemberStatus],
    is_stopping: &impl Fn(&str) -> bool,
) -> Vec<Voter> {
    let voters = members.iter().filter(|member| member.voter);
    let stops = |member: &MemberStatus| member.responsive && is_stopping(&member.endpoint);

    // Ordinary readiness guarantees the links for the loss of one voter.
    let path = match voters.clone().filter(|member| stops(member)).count() {
        0 => None,
        1 => Some("/readyz".to_owned()),
        _ => Some(format!("/readyz?{ALL_LINKS_QUERY}")),
    };

    let security = Security::process_default();
    let assess = async |member: &MemberStatus| {
        let is_ready = match &path {
            Some(path) if member.responsive && !stops(member) => {
                security.get_within(&member.endpoint, path, READINESS_TIMEOUT).await.is_ok()
            }
            _ => member.responsive,
        };
        Voter { endpoint: member.endpoint.clone(), stops: stops(member), is_ready }
    };
    let mut checks = Vec::new();
    for member in voters {
        checks.push(assess(member));
    }
    join_all(checks).await
}
