//! Tracks the current addresses of the nameservers. A member is identified by its directory UUID, and its address may
//! change at a restart.
//!
//! **Invariants**
//! * An address is associated with a directory once the nameserver there reports that UUID, and until a different one
//!   responds there.
//! * The leader writes new addresses into the membership. Until then, members discover each other by polling the
//!   addresses in their configured list, in the membership, of members that contacted them, and of their leaders. A
//!   group therefore recovers even if all of its addresses change simultaneously.
//! * A host name may lead to the wrong nameserver until it is resolved again. Such replies are ignored.
//! * If two processes run with the same directory, the one at the address known to the group keeps running.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use openraft::ChangeMembers;
use parking_lot::Mutex;
use stela_common::version;
use stela_proto::raft as pb;
use stela_types::endpoint;
use stela_types::locality::Locality;
use tokio::time::{Instant, timeout};

use super::introduce::{PeerReplies, introduce_to_peers};
use crate::raft::error::REQUEST_TIMEOUT;
use crate::raft::node::RaftNode;
use crate::raft::types::Peer;

/// The interval between discovery rounds while this nameserver is part of a quorum, and knows where all members
/// answer.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The interval between discovery rounds at all other times.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The maximum number of address hints kept for the next round.
const MAX_HINTS: usize = 16;

/// The discovered addresses of the members. Clones share the same data.
#[derive(Clone, Default)]
pub struct Addresses(Arc<Mutex<KnownAddresses>>);

#[derive(Default)]
struct KnownAddresses {
    /// The discovered address, by directory UUID.
    by_uuid: BTreeMap<String, String>,
    /// The last reported software version, by directory UUID.
    versions: BTreeMap<String, String>,
    /// The last reported failure domains, by directory UUID.
    localities: BTreeMap<String, Locality>,
    /// The addresses that members have claimed, and that no discovery round has verified yet.
    hints: BTreeSet<String>,
}

impl Addresses {
    /// Returns the member's discovered address, or the one in the membership if none was discovered.
    #[must_use]
    pub fn endpoint_of(&self, peer: &Peer) -> String {
        self.0.lock().by_uuid.get(&peer.dir_uuid).unwrap_or(&peer.endpoint).clone()
    }

    /// Records that the nameserver at `endpoint` reported this directory UUID.
    pub(in crate::raft) fn learn(&self, dir_uuid: &str, endpoint: &str) {
        let mut addresses = self.0.lock();
        addresses.by_uuid.retain(|uuid, address| uuid == dir_uuid || address != endpoint);
        addresses.by_uuid.insert(dir_uuid.to_owned(), endpoint.to_owned());
    }

    /// Returns the member's software version, or an empty string if it has not reported one.
    #[must_use]
    pub fn version_of(&self, dir_uuid: &str) -> String {
        self.0.lock().versions.get(dir_uuid).cloned().unwrap_or_default()
    }

    /// Records the software version of the process with this directory.
    pub(in crate::raft) fn record_version(&self, dir_uuid: &str, version: &str) {
        self.0.lock().versions.insert(dir_uuid.to_owned(), version.to_owned());
    }

    /// Returns the member's failure domains, which are the defaults if it has not reported any.
    pub(in crate::raft) fn locality_of(&self, dir_uuid: &str) -> Locality {
        self.0.lock().localities.get(dir_uuid).cloned().unwrap_or_default()
    }

    /// Records the failure domains that the process with this directory reports.
    pub(in crate::raft) fn record_locality(
        &self,
        dir_uuid: &str,
        reported: Option<&stela_proto::common::Locality>,
    ) {
        let locality = reported.and_then(|reported| reported.try_into().ok()).unwrap_or_default();
        self.0.lock().localities.insert(dir_uuid.to_owned(), locality);
    }

    /// Records an address that a member claims, to be verified in the next round.
    pub(in crate::raft) fn hint(&self, endpoint: &str) {
        let mut addresses = self.0.lock();
        if addresses.hints.len() < MAX_HINTS && endpoint::check(endpoint).is_ok() {
            addresses.hints.insert(endpoint.to_owned());
        }
    }

    fn has_hints(&self) -> bool {
        !self.0.lock().hints.is_empty()
    }

    fn take_hints(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.0.lock().hints)
    }
}

/// Runs discovery rounds until the node stops.
pub(in crate::raft) async fn run(node: Weak<RaftNode>) {
    let Some(mut leadership) = node.upgrade().map(|node| node.leadership()) else { return };
    let mut next_idle_round = Instant::now();
    let mut warned_ms = 0;
    loop {
        {
            let Some(node) = node.upgrade().filter(|node| !node.is_stopping()) else { return };
            let has_broken_link = node.channels().links().states().iter().any(|(_, is_up)| !is_up);
            let is_urgent = !node.has_majority() || has_broken_link || node.addresses().has_hints();
            if is_urgent || Instant::now() >= next_idle_round {
                node.discover_peers().await;
                node.channels().links().log_long_round_trip(&node.config().raft, &mut warned_ms);
                next_idle_round = Instant::now() + IDLE_POLL_INTERVAL;
            }
        }

        match timeout(FAST_POLL_INTERVAL, leadership.changed()).await {
            Ok(Ok(())) => next_idle_round = Instant::now(),
            Ok(Err(_)) => return,
            Err(_) => {}
        }
    }
}

impl RaftNode {
    /// Returns every address at which another member may be running, and consumes the hints.
    fn take_candidate_endpoints(&self) -> BTreeSet<String> {
        let mut endpoints = self.addresses().take_hints();
        endpoints.extend(self.config().list());
        self.with_membership(|membership| {
            for (_, peer) in membership.nodes() {
                endpoints.insert(peer.endpoint.clone());
                endpoints.insert(self.addresses().endpoint_of(peer));
            }
        });

        endpoints.remove(self.endpoint());
        endpoints
    }

    /// Runs one discovery round.
    async fn discover_peers(self: &Arc<Self>) {
        let mut endpoints = self.take_candidate_endpoints();
        let request = pb::IntroduceRequest {
            from: Some(pb::Identity {
                cluster: self.cluster().to_owned(),
                dir_uuid: self.dir_uuid().to_owned(),
                ..Default::default()
            }),
            member_at: self.endpoint().to_owned(),
            locality: Some((&self.config().locality).into()),
            version: version::with_commit(),
            ..Default::default()
        };
        let mut answers = introduce_to_peers(self.channels(), endpoints.clone(), &request).await;

        // A stale host name may have led to the wrong nameserver, whose reply must not count.
        endpoints.insert(self.endpoint().to_owned());
        for (endpoint, answer) in &mut answers {
            let Some(reported) = answer.as_ref().map(|answer| &answer.endpoint) else { continue };
            let is_right = !is_misresolved(endpoint, reported, &endpoints);
            self.channels().record_resolution(endpoint, is_right);
            if !is_right {
                *answer = None;
            }
        }

        for answer in answers.values().flatten() {
            self.addresses().record_version(&answer.dir_uuid, &answer.version);
            self.addresses().record_locality(&answer.dir_uuid, answer.locality.as_ref());
        }

        let members = self.with_membership(|membership| {
            membership.nodes().map(|(_, peer)| peer.clone()).collect()
        });
        let members: Vec<Peer> = members.unwrap_or_default();
        self.record_member_replies(&answers, &members);

        // The leader may have joined while this nameserver was down, and only its reply can reveal a removal.
        if !self.has_majority() {
            let replies =
                answers.values().flatten().filter(|reply| reply.cluster == self.cluster());
            replies.for_each(|reply| self.addresses().hint(&reply.leader));
        }
        for (dir_uuid, endpoint) in discovered_endpoints(&answers, self.cluster(), members) {
            if dir_uuid != self.dir_uuid() {
                self.addresses().learn(&dir_uuid, &endpoint);
            }
        }

        let peers: Vec<String> = self.peers().into_iter().map(|(endpoint, _)| endpoint).collect();
        self.channels().links().retain(&peers);

        // The replies may show that the group no longer uses this process, which must then exit.
        if let Some(endpoint) = replaced_at(&answers, self.dir_uuid()) {
            self.set_replaced(endpoint);
        }
        if !self.has_majority() && self.is_removed(&answers) {
            self.set_removed();
        }

        if self.leadership().borrow().here {
            self.store_changed_addresses().await;
        }
    }

    /// Returns whether the leader has removed this directory from the membership. A leader whose membership is older
    /// than the local one may simply not know the directory yet, and is ignored.
    fn is_removed(&self, answers: &PeerReplies) -> bool {
        let Some(member) = self.member() else { return false };
        let stored = member.membership();
        let local_index = stored.log_id().map_or(0, |id| id.index);

        // In a reply, `members_at` is the log index of the responder's membership, and `admitted` is the node ID that
        // this directory has in it, or 0 if it has none.
        answers.iter().any(|(endpoint, answer)| {
            let Some(answer) = answer else { return false };
            let leads = answer.state() == pb::DirState::Group && answer.leader == *endpoint;
            let is_current = answer.members_at >= local_index && answer.members_at > 0;
            leads && is_current && answer.admitted == 0
        })
    }

    /// Writes the addresses that have changed into the membership.
    async fn store_changed_addresses(&self) {
        let moved = self.with_membership(|membership| {
            let moved = membership.nodes().filter_map(|(id, peer)| {
                let endpoint = self.addresses().endpoint_of(peer);
                let dir_uuid = peer.dir_uuid.clone();
                (endpoint != peer.endpoint).then_some((*id, Peer { endpoint, dir_uuid }))
            });
            moved.collect::<BTreeMap<u64, Peer>>()
        });
        let Some(member) = self.member() else { return };
        let Some(moved) = moved.filter(|moved| !moved.is_empty()) else { return };

        let Some(_change) = self.membership_changes.begin() else { return };
        for (id, peer) in &moved {
            tracing::info!(id, endpoint = peer.endpoint, "a nameserver has another address now");
        }

        let keep_as_learners = true; // applies only to removed voters, and this change removes none
        let change =
            member.raft.change_membership(ChangeMembers::SetNodes(moved), keep_as_learners);
        match timeout(REQUEST_TIMEOUT, change).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::warn!(%error, "the address is not stored yet"),
            Err(_) => tracing::warn!("the address is not stored yet: no quorum"),
        }
    }
}

/// Returns whether a host name led to a nameserver that identifies itself as another one of `endpoints`.
fn is_misresolved(contacted: &str, reported: &str, endpoints: &BTreeSet<String>) -> bool {
    contacted.parse::<SocketAddr>().is_err()
        && contacted != reported
        && endpoints.contains(reported)
}

/// Maps each directory UUID to the endpoint that responded with it. If two processes have the same directory, the one
/// at the stored address wins.
fn discovered_endpoints(
    answers: &PeerReplies,
    cluster: &str,
    members: Vec<Peer>,
) -> BTreeMap<String, String> {
    let uuid_and_endpoint = |(endpoint, answer): (&String, &Option<pb::IntroduceReply>)| {
        let answer = answer.as_ref().filter(|answer| answer.cluster == cluster)?;
        Some((answer.dir_uuid.clone(), endpoint.clone()))
    };
    let mut endpoints: BTreeMap<String, String> =
        answers.iter().filter_map(uuid_and_endpoint).collect();

    for Peer { endpoint, dir_uuid } in members {
        let answer = answers.get(&endpoint).and_then(Option::as_ref);
        if answer.is_some_and(|answer| answer.dir_uuid == dir_uuid) {
            endpoints.insert(dir_uuid, endpoint);
        }
    }
    endpoints
}

/// Returns the address of another process with the same directory, if that is the address known to the group.
fn replaced_at(answers: &PeerReplies, dir_uuid: &str) -> Option<String> {
    let recorded_endpoints: BTreeSet<&str> =
        answers.values().flatten().map(|answer| answer.known_at.as_str()).collect();
    let duplicates = answers
        .iter()
        .filter(|(_, answer)| answer.as_ref().is_some_and(|answer| answer.dir_uuid == dir_uuid));
    duplicates
        .map(|(endpoint, _)| endpoint)
        .find(|endpoint| recorded_endpoints.contains(endpoint.as_str()))
        .cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(uuid: &str, endpoint: &str) -> Peer {
        Peer { endpoint: endpoint.into(), dir_uuid: uuid.into() }
    }

    #[test]
    fn address_belongs_to_last_responding_directory() {
        let addresses = Addresses::default();
        let a = peer("a", "old:1");
        let b = peer("b", "old:2");
        assert_eq!(addresses.endpoint_of(&a), "old:1");
        addresses.learn("a", "new:1");
        assert_eq!(
            (addresses.endpoint_of(&a), addresses.endpoint_of(&b)),
            ("new:1".into(), "old:2".into())
        );
        // The second member takes over the address of the first, which falls back to its stored address.
        addresses.learn("b", "new:1");
        assert_eq!(
            (addresses.endpoint_of(&a), addresses.endpoint_of(&b)),
            ("old:1".into(), "new:1".into())
        );
    }

    #[test]
    fn detects_host_name_resolving_to_another_nameserver() {
        let endpoints = ["a:1", "b:1", "127.0.0.1:1"].map(String::from).into();
        assert!(is_misresolved("a:1", "b:1", &endpoints));
        assert!(!is_misresolved("a:1", "a:1", &endpoints));
        assert!(!is_misresolved("a:1", "", &endpoints), "an earlier version does not say its name");
        assert!(!is_misresolved("a:1", "inside:1", &endpoints), "this may be the only way to it");
        assert!(
            !is_misresolved("127.0.0.1:1", "b:1", &endpoints),
            "an address leads where it leads"
        );
    }

    #[test]
    fn hints_are_bounded_and_validated() {
        let addresses = Addresses::default();
        addresses.hint("0.0.0.0:1");
        addresses.hint("no address");
        assert!(addresses.take_hints().is_empty());
        (1..100).for_each(|port| addresses.hint(&format!("a:{port}")));
        assert_eq!(addresses.take_hints().len(), MAX_HINTS);
        assert!(addresses.take_hints().is_empty());
    }

    #[test]
    fn duplicate_process_at_known_address_wins() {
        let answer = |uuid: &str, known_at: &str| {
            let dir_uuid = uuid.into();
            let known_at = known_at.into();
            Some(pb::IntroduceReply { dir_uuid, known_at, ..Default::default() })
        };
        let answers = |known_at: &str| -> PeerReplies {
            [("a:1", answer("u", "")), ("b:1", answer("v", known_at)), ("c:1", None)]
                .map(|(endpoint, answer)| (endpoint.to_owned(), answer))
                .into()
        };
        assert_eq!(replaced_at(&answers("a:1"), "u").as_deref(), Some("a:1"));
        let twice: PeerReplies = [("a:1", answer("u", "")), ("b:1", answer("u", ""))]
            .map(|(endpoint, answer)| (endpoint.to_owned(), answer))
            .into();
        for stored in ["a:1", "b:1"] {
            assert_eq!(discovered_endpoints(&twice, "", vec![peer("u", stored)])["u"], stored);
        }
        assert_eq!(replaced_at(&answers("here:1"), "u"), None, "the other one has to end");
        assert_eq!(replaced_at(&answers("a:1"), "w"), None);
    }
}
