//! Lists and changes the members of the nameservers' Raft group. The Raft leader handles these requests.

use stela_proto::nameserver as pb;
use stela_proto::nameserver::change_members_request::Change as Asked;
use stela_types::code::Refusal;
use stela_types::wire;

use super::nameserver::{NameserverService, written};
use crate::group::Committed;
use crate::raft::voters::{Change, Member};

impl NameserverService {
    pub(super) async fn members(&self) -> Result<pb::MembersReply, Refusal> {
        let row = |m: Member| pb::MemberRow {
            id: m.id,
            endpoint: m.endpoint,
            voter: m.voter,
            leader: m.leader,
            answers: m.answers,
            behind: m.behind,
        };
        let members = self.group().committed_members().await?.into_iter().map(row).collect();
        Ok(pb::MembersReply { status: wire::ok(), members })
    }

    pub(super) async fn change(&self, request: pb::ChangeMembersRequest) -> pb::WriteReply {
        let (group, asked) = (self.group(), request.change());
        let pb::ChangeMembersRequest { endpoint, instead_of, .. } = request;
        let change = match asked {
            Asked::Promote => Change::Promote(endpoint),
            Asked::Remove => Change::Remove(endpoint),
            Asked::Replace => Change::Replace { old: instead_of, new: endpoint },
            Asked::Lead => {
                let to = (!endpoint.is_empty()).then_some(endpoint.as_str());
                return written(group.hand_over(to).await.map(|()| Committed::done(0)));
            }
        };
        written(group.change_members(&change).await.map(|()| Committed::done(0)))
    }
}
