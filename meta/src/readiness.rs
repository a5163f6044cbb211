//! Decides whether a nameserver is ready.
//!
//! **Invariant**: once all nameservers are ready, the group keeps its quorum if any one of them stops.

use stela_doctor::readiness::BROKEN_LINKS;

use crate::connectivity;
pub use crate::connectivity::RequiredLinks;
use crate::group::Group;

/// Checks that the group can rely on this nameserver.
///
/// # Errors
/// Returns the reason why the nameserver is not ready.
pub async fn check(group: &Group, links: RequiredLinks) -> Result<(), String> {
    let has_leader = group.leadership().borrow().leader.is_some();
    if let Some(problem) = group.channels().credential_problems().current(has_leader) {
        return Err(problem);
    }
    if !has_leader {
        let waiting = group.waiting().borrow().clone();
        return Err(waiting.unwrap_or_else(|| "no nameserver is known to lead".into()));
    }
    if group.is_cut_off() {
        return Err("it leads, and no majority of the nameservers answers it".into());
    }
    if group.guard().access().is_none() {
        return Err("it has not confirmed the access policy yet".into());
    }

    let (replication, broken_links) =
        tokio::join!(group.check_ready(), connectivity::own_broken_links(group, links));
    replication?;
    broken_links.map_or(Ok(()), |links| Err(format!("{BROKEN_LINKS}{links}")))
}
