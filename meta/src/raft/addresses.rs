//! Where the nameservers answer today. A member is its directory, which has a uuid. Its address may change at a
//! restart.
//!
//! **Invariants**
//! * An address counts once the nameserver there has named its directory, and until another one answers there.
//! * The leader writes new addresses into the membership. Until then the members find each other by asking the
//!   addresses of their lists, of the membership, and those from which members have asked. So a group also finds itself
//!   if all of its addresses have changed at once.
//! * A name may lead to another nameserver than the one that runs under it, until it is resolved anew. Such an answer does
//!   not count.
//! * Of two processes with the same directory, the one that answers where the group knows the directory stays.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use openraft::ChangeMembers;
use parking_lot::Mutex;
use stela_common::version;
use stela_proto::raft as pb;
use stela_types::endpoint;
use tokio::time::{sleep, timeout};

use super::error::DEADLINE;
use super::node::RaftNode;
use super::types::Peer;
use crate::bootstrap::{Answers, ask};

/// The pause between two rounds of questions while the group has a leader.
const CALM: Duration = Duration::from_secs(10);
/// The same while it has none.
const SEARCHING: Duration = Duration::from_millis(300);
/// At most this many addresses from which members have asked are kept for the next round.
const HINTS: usize = 16;

/// The addresses that were found. Clones share them.
#[derive(Clone, Default)]
pub struct Addresses(Arc<Mutex<KnownAddresses>>);

#[derive(Default)]
struct KnownAddresses {
    by_uuid: BTreeMap<String, String>,
    /// The version of the process with each directory, as it has said last.
    versions: BTreeMap<String, String>,
    hints: BTreeSet<String>,
}

impl Addresses {
    /// The address at which this member answers; the one in the membership if no other was found.
    #[must_use]
    pub fn of(&self, peer: &Peer) -> String {
        self.0.lock().by_uuid.get(&peer.dir_uuid).unwrap_or(&peer.endpoint).clone()
    }

    /// The nameserver there has named its directory.
    pub(super) fn learn(&self, dir_uuid: &str, endpoint: &str) {
        let mut found = self.0.lock();
        found.by_uuid.retain(|uuid, at| uuid == dir_uuid || at != endpoint);
        found.by_uuid.insert(dir_uuid.to_owned(), endpoint.to_owned());
    }

    /// The version that the member with this directory runs; empty: not known, or an earlier one that does not say it.
    #[must_use]
    pub fn version_of(&self, dir_uuid: &str) -> String {
        self.0.lock().versions.get(dir_uuid).cloned().unwrap_or_default()
    }

    /// The process with this directory has told its version.
    pub(super) fn runs(&self, dir_uuid: &str, version: &str) {
        self.0.lock().versions.insert(dir_uuid.to_owned(), version.to_owned());
    }

    /// A member says that it answers there. It is asked in the next round.
    pub(super) fn hint(&self, endpoint: &str) {
        let mut found = self.0.lock();
        if found.hints.len() < HINTS && endpoint::check(endpoint).is_ok() {
            found.hints.insert(endpoint.to_owned());
        }
    }

    fn take_hints(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.0.lock().hints)
    }
}

/// Asks regularly, until the member ends.
pub(super) async fn run(node: Weak<RaftNode>) {
    let Some(mut leadership) = node.upgrade().map(|node| node.leadership()) else { return };
    loop {
        let led = {
            let Some(node) = node.upgrade().filter(|node| !node.is_stopping()) else { return };
            node.look_around().await;
            leadership.borrow_and_update().leader.is_some()
        };
        tokio::select! {
            () = sleep(if led { CALM } else { SEARCHING }) => {}
            changed = leadership.changed() => if changed.is_err() { return },
        }
    }
}

impl RaftNode {
    async fn look_around(self: &Arc<Self>) {
        let mut asked = self.addresses().take_hints();
        asked.extend(self.config().list());
        self.with_membership(|m| {
            asked.extend(m.nodes().flat_map(|(_, p)| [p.endpoint.clone(), self.addresses().of(p)]))
        });
        asked.remove(self.endpoint());
        let question = pb::IntroduceRequest {
            from: Some(pb::Identity {
                cluster: self.cluster().to_owned(),
                dir_uuid: self.dir_uuid().to_owned(),
                ..Default::default()
            }),
            member_at: self.endpoint().to_owned(),
            version: version::with_commit(),
            ..Default::default()
        };
        let mut answers = ask(self.channels(), asked.clone(), &question).await;
        asked.insert(self.endpoint().to_owned());
        for (endpoint, answer) in &mut answers {
            let Some(own) = answer.as_ref().map(|answer| &answer.endpoint) else { continue };
            let is_right = !misleads(endpoint, own, &asked);
            self.channels().answered(endpoint, is_right);
            answer.take_if(|_| !is_right);
        }
        for answer in answers.values().flatten() {
            self.addresses().runs(&answer.dir_uuid, &answer.version);
        }
        let members = self.with_membership(|m| m.nodes().map(|(_, peer)| peer.clone()).collect());
        let members: Vec<Peer> = members.unwrap_or_default();
        self.heard_members(&answers, &members);
        for (dir_uuid, endpoint) in found(&answers, self.cluster(), members) {
            if dir_uuid != self.dir_uuid() {
                self.addresses().learn(&dir_uuid, &endpoint);
            }
        }
        if let Some(endpoint) = replaced_at(&answers, self.dir_uuid()) {
            self.set_replaced(endpoint);
        }
        if !self.is_led() && self.is_removed(&answers) {
            self.set_removed();
        }
        if self.leadership().borrow().here {
            self.correct_addresses().await;
        }
    }

    /// Returns whether the leader has removed this directory from the members. One that does not know it yet has an
    /// older membership than this nameserver.
    fn is_removed(&self, answers: &Answers) -> bool {
        let Some(member) = self.member() else { return false };
        let stored = member.raft.metrics().borrow().membership_config.clone();
        let known = stored.log_id().map_or(0, |id| id.index);
        answers.iter().filter_map(|(endpoint, a)| Some((endpoint, a.as_ref()?))).any(|(at, a)| {
            let leads = a.state() == pb::DirState::Group && a.leader == *at;
            leads && a.members_at >= known && a.members_at > 0 && a.admitted == 0
        })
    }

    /// Writes the addresses that have changed into the membership.
    async fn correct_addresses(&self) {
        let moved = self.with_membership(|m| {
            let moved = m.nodes().filter_map(|(id, peer)| {
                let endpoint = self.addresses().of(peer);
                let dir_uuid = peer.dir_uuid.clone();
                (endpoint != peer.endpoint).then_some((*id, Peer { endpoint, dir_uuid }))
            });
            moved.collect::<BTreeMap<u64, Peer>>()
        });
        let Some((member, moved)) = self.member().zip(moved.filter(|moved| !moved.is_empty()))
        else {
            return;
        };
        let Some(_alone) = self.admission.begin() else { return };
        for (id, peer) in &moved {
            tracing::info!(id, endpoint = peer.endpoint, "a nameserver has another address now");
        }
        let change = member.raft.change_membership(ChangeMembers::SetNodes(moved), true);
        match timeout(DEADLINE, change).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::warn!(%error, "the address is not stored yet"),
            Err(_) => tracing::warn!("the address is not stored yet: no quorum"),
        }
    }
}

/// Whether a name has led to a nameserver that runs under another one of the `known` endpoints.
fn misleads(asked: &str, its_own: &str, known: &BTreeSet<String>) -> bool {
    asked.parse::<SocketAddr>().is_err() && asked != its_own && known.contains(its_own)
}

/// Where each directory answers. Of two processes with the same directory, the one at the stored address counts.
fn found(answers: &Answers, cluster: &str, members: Vec<Peer>) -> BTreeMap<String, String> {
    let ours = |(endpoint, answer): (&String, &Option<pb::IntroduceReply>)| {
        let answer = answer.as_ref().filter(|answer| answer.cluster == cluster)?;
        Some((answer.dir_uuid.clone(), endpoint.clone()))
    };
    let mut found: BTreeMap<String, String> = answers.iter().filter_map(ours).collect();
    for Peer { endpoint, dir_uuid } in members {
        let answer = answers.get(&endpoint).and_then(Option::as_ref);
        if answer.is_some_and(|answer| answer.dir_uuid == dir_uuid) {
            found.insert(dir_uuid, endpoint);
        }
    }
    found
}

/// The address of another process with the same directory, if the group knows the directory there.
pub(crate) fn replaced_at(answers: &Answers, dir_uuid: &str) -> Option<String> {
    let known: BTreeSet<&str> =
        answers.values().flatten().map(|answer| answer.known_at.as_str()).collect();
    let same = answers.iter().filter(|(_, a)| a.as_ref().is_some_and(|a| a.dir_uuid == dir_uuid));
    same.map(|(endpoint, _)| endpoint).find(|endpoint| known.contains(endpoint.as_str())).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(uuid: &str, endpoint: &str) -> Peer {
        Peer { endpoint: endpoint.into(), dir_uuid: uuid.into() }
    }

    #[test]
    fn an_address_is_that_of_the_directory_which_answered_there_last() {
        let addresses = Addresses::default();
        let (a, b) = (peer("a", "old:1"), peer("b", "old:2"));
        assert_eq!(addresses.of(&a), "old:1");
        addresses.learn("a", "new:1");
        assert_eq!((addresses.of(&a), addresses.of(&b)), ("new:1".into(), "old:2".into()));
        // The second takes the address of the first, which is nowhere to be found now.
        addresses.learn("b", "new:1");
        assert_eq!((addresses.of(&a), addresses.of(&b)), ("old:1".into(), "new:1".into()));
    }

    #[test]
    fn a_name_misleads_if_a_nameserver_with_another_name_answers() {
        let known = ["a:1", "b:1", "127.0.0.1:1"].map(String::from).into();
        assert!(misleads("a:1", "b:1", &known));
        assert!(!misleads("a:1", "a:1", &known));
        assert!(!misleads("a:1", "", &known), "an earlier version does not say its name");
        assert!(!misleads("a:1", "inside:1", &known), "this may be the only way to it");
        assert!(!misleads("127.0.0.1:1", "b:1", &known), "an address leads where it leads");
    }

    #[test]
    fn hints_are_bounded_and_are_addresses() {
        let addresses = Addresses::default();
        addresses.hint("0.0.0.0:1");
        addresses.hint("no address");
        assert!(addresses.take_hints().is_empty());
        (1..100).for_each(|port| addresses.hint(&format!("a:{port}")));
        assert_eq!(addresses.take_hints().len(), HINTS);
        assert!(addresses.take_hints().is_empty());
    }

    #[test]
    fn the_process_that_the_group_knows_stays() {
        let answer = |uuid: &str, known_at: &str| {
            let (dir_uuid, known_at) = (uuid.into(), known_at.into());
            Some(pb::IntroduceReply { dir_uuid, known_at, ..Default::default() })
        };
        let answers = |known_at: &str| -> Answers {
            [("a:1", answer("u", "")), ("b:1", answer("v", known_at)), ("c:1", None)]
                .map(|(endpoint, answer)| (endpoint.to_owned(), answer))
                .into()
        };
        assert_eq!(replaced_at(&answers("a:1"), "u").as_deref(), Some("a:1"));
        let twice: Answers = [("a:1", answer("u", "")), ("b:1", answer("u", ""))]
            .map(|(endpoint, answer)| (endpoint.to_owned(), answer))
            .into();
        for stored in ["a:1", "b:1"] {
            assert_eq!(found(&twice, "", vec![peer("u", stored)])["u"], stored);
        }
        assert_eq!(replaced_at(&answers("here:1"), "u"), None, "the other one has to end");
        assert_eq!(replaced_at(&answers("a:1"), "w"), None);
    }
}
