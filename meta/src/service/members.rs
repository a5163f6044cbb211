//! Lists and changes the members of the nameservers' Raft group. The Raft leader handles these requests.

use stela_proto::nameserver as pb;
use stela_proto::nameserver::change_members_request::Change as RequestedChange;
use stela_types::code::{Code, Refusal};
use stela_types::wire;

use super::nameserver::{NameserverService, write_reply};
use crate::connectivity;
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

        write_reply(change_voters(group, &change).await.map(|()| Committed::done(0)))
    }
}

async fn change_voters(group: &Group, change: &MembershipChange) -> Result<(), Refusal> {
    connectivity::check_change(group, change).await?;
    group.change_members(change).await
}

/// Transfers the leadership from the nameserver at `from` to the one at `to`. An empty address stands for any.
async fn transfer_leadership(group: Group, from: String, to: String) -> Result<(), Refusal> {
    let to = (!to.is_empty()).then_some(to.as_str());
    let endpoint = group.endpoint();

    // The request may be the retry of one that has deposed `from` already.
    let has_leader_changed = !from.is_empty() && from != endpoint;
    if has_leader_changed && group.leadership().borrow().here && to.is_none_or(|to| to == endpoint)
    {
        return Ok(());
    }

    match hand_over(&group, to).await {
        // The refusal must not claim that nothing has changed.
        Err(refusal) if has_leader_changed && refusal.code == Code::InvalidParameter => {
            let text = format!("{}, and {endpoint} leads instead of {from}", refusal.text);
            Err(Refusal::new(Code::SetFailed, text))
        }
        outcome => outcome,
    }
}

async fn hand_over(group: &Group, to: Option<&str>) -> Result<(), Refusal> {
    let successors = connectivity::successors(group, to).await?;
    let successors: Vec<&str> = successors.iter().map(String::as_str).collect();
    group.hand_over_because(&successors, "an operator requested it").await
}
