//! Lists and changes the members of the nameservers' Raft group. The Raft leader handles these requests.

use stela_proto::nameserver as pb;
use stela_proto::nameserver::change_members_request::Change as RequestedChange;
use stela_types::code::{Code, Refusal};
use stela_types::wire;

use super::nameserver::{NameserverService, write_reply};
use crate::group::{Committed, Group};
use crate::raft::membership::voters::{MemberStatus, MembershipChange};

impl NameserverService {
    pub(super) async fn members(&self) -> Result<pb::MembersReply, Refusal> {
        let row = |member: MemberStatus| pb::MemberRow {
            id: member.id,
            endpoint: member.endpoint,
            voter: member.voter,
            leader: member.leader,
            answers: member.responsive,
            behind: member.lag,
        };

        let members = self.group().committed_members().await?.into_iter().map(row).collect();
        Ok(pb::MembersReply { status: wire::ok(), members })
    }

    pub(super) async fn change(&self, request: pb::ChangeMembersRequest) -> pb::WriteReply {
        let group = self.group();
        let kind = request.change();
        let pb::ChangeMembersRequest { endpoint, instead_of, .. } = request;

        let change = match kind {
            RequestedChange::Promote => MembershipChange::Promote(endpoint),
            RequestedChange::Remove => MembershipChange::Remove(endpoint),
            RequestedChange::Replace => {
                MembershipChange::Replace { old: instead_of, new: endpoint }
            }
            RequestedChange::Lead => {
                // A transfer cannot be undone, so it continues if the client retries or exits.
                let transfer =
                    tokio::spawn(transfer_leadership(group.clone(), instead_of, endpoint));
                let transferred = transfer.await.unwrap_or_else(|_| Err(Code::NotLeader.into()));
                return write_reply(transferred.map(|()| Committed::done(0)));
            }
        };

        write_reply(group.change_members(&change).await.map(|()| Committed::done(0)))
    }
}

/// Transfers the leadership from the nameserver at `from` to the one at `to`. An empty address stands for any.
async fn transfer_leadership(group: Group, from: String, to: String) -> Result<(), Refusal> {
    let to = (!to.is_empty()).then_some(to.as_str());
    if from.is_empty() { group.hand_over(to).await } else { group.hand_over_from(&from, to).await }
}
