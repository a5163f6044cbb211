//! Decides whether a primary's leader copies its partition from a standby (X17). [`reset`](super::reset) then makes
//! the copy.

use stela_standby::history::History;
use stela_standby::leader::Comparison;
use stela_standby::role::Mode;
use stela_types::ids::PartitionKey;

use super::append::with_leader;
use super::fetch::fetch_history;
use super::reset::Goal;
use crate::node::Node;
use crate::replication::rebuild::RebuildError;
use crate::write::standby_leader::Leader;

/// Returns the reset that a primary's leader has to start, once it knows the standby's leader.
pub(super) fn pending_goal(node: &Node, leader: &Leader<'_>) -> Option<Goal> {
    if leader.view.role.mode() == Mode::Standby || leader.repair.is_none() {
        return None;
    }
    let endpoint = node.cluster.standby.source_of(leader.stream, leader.key.pid)?;
    Some(Goal::Repair { endpoint })
}

/// Returns the history of the standby's leader at `endpoint`, or finishes the repair if there is nothing to copy.
pub(super) async fn history_to_copy(
    node: &Node,
    key: PartitionKey,
    endpoint: &str,
) -> Result<Option<History>, RebuildError> {
    let source = fetch_history(node, key, endpoint).await;
    let source = source.map_err(|refusal| RebuildError::Transient(refusal.text))?;

    let is_needed = with_leader(node, key, |leader, _| {
        // The repair may have been canceled during the request.
        pending_goal(node, leader)?;
        leader.replica.standby.fetch.problem = None;
        let is_needed = leader.view.compare(&leader.log(), &source) != Comparison::Stale;
        if !is_needed {
            leader.finish_repair();
        }
        Some(is_needed)
    });
    let is_needed = is_needed.flatten().ok_or(RebuildError::Unwanted)?;
    Ok(is_needed.then_some(source))
}
