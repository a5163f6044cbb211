//! O20: whether a nameserver has what the group had committed, by what other nameservers and tablets know.
//!
//! A directory that was restored from an image lacks entries that it had confirmed. Together with a nameserver that
//! never had them it is a majority, which would elect a leader without them.
//!
//! **Invariants**
//! * A nameserver neither stands for election nor votes for another one while somebody knows of a committed entry that
//!   the candidate lacks.
//! * Until it has heard a leader, a nameserver that has started waits for the others and for one tablet, at most for
//!   [`ALL`], or [`SOME`] if not all nameservers answer. Within that time only the longest log is elected.
//! * What tablets say counts until then. Later the leader has told what is committed, and a tablet that belongs to an
//!   earlier cluster cannot prevent an election.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::{Duration, Instant};

use openraft::raft::{VoteRequest, VoteResponse};
use parking_lot::Mutex;
use stela_common::clock::wall_ms;
use stela_proto::raft as pb;
use tokio::time::sleep;

use super::codec;
use super::node::{Member, RaftNode};
use super::types::{LogId, Peer, Vote};
use crate::bootstrap::Answers;

/// How long a nameserver that starts waits for another one or, if all others answer, for a tablet.
const ALL: Duration = Duration::from_secs(1);
/// How long it waits for a tablet if not all nameservers answer.
const SOME: Duration = Duration::from_secs(3);
/// The interval at which it checks whether it may stand for election.
const LOOK: Duration = Duration::from_millis(50);
/// The same while it may.
const CALM: Duration = Duration::from_millis(500);

/// What another nameserver has.
#[derive(Clone, Copy, Default, Debug)]
struct Claim {
    committed: Option<LogId>,
    last: Option<LogId>,
}

/// The highest term and the highest index of decisions that tablets know.
#[derive(Clone, Debug)]
struct Decided {
    term: u64,
    index: u64,
    /// The address of a tablet that knows the latter.
    endpoint: String,
}

/// What is known here of the logs of others.
#[derive(Default, Debug)]
pub(super) struct Known {
    /// By the uuid of the directory.
    members: BTreeMap<String, Claim>,
    /// The directories of those that answered in the last round.
    answering: BTreeSet<String>,
    /// One of them has named a leader.
    named: bool,
    /// What the tablets know that have asked for a leader.
    tablets: Option<Decided>,
    /// A leader was heard.
    led: bool,
}

/// What else the decision depends on.
#[derive(Clone, Default, Debug)]
pub(super) struct Situation {
    /// The time since the start.
    pub(super) age: Duration,
    /// The other voters.
    pub(super) voters: Vec<Peer>,
    /// The cluster has tablets.
    pub(super) tablets: bool,
}

/// Why the owner of a log must not be elected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Objection {
    /// Others may still answer, or have a longer log.
    Early,
    /// It lacks this committed entry. The nameserver with that directory, or the tablet at that address, knows it.
    Lacks(u64, String),
}

impl Known {
    /// The nameserver with this directory has these entries.
    pub(super) fn has(&mut self, dir_uuid: &str, committed: Option<LogId>, last: Option<LogId>) {
        let claim = self.members.entry(dir_uuid.to_owned()).or_default();
        claim.committed = claim.committed.max(committed);
        claim.last = last;
    }

    /// These directories answer, and no other. `named`: one of them says that there is a leader.
    pub(super) fn answer(&mut self, directories: BTreeSet<String>, named: bool) {
        (self.answering, self.named) = (directories, named);
    }

    /// A tablet knows decisions up to this term and index. 0: it knows none, or its version does not tell the term.
    pub(super) fn tablet_has(&mut self, term: u64, index: u64, endpoint: &str) {
        if self.led || index == 0 {
            return;
        }
        let first = || Decided { term, index, endpoint: endpoint.to_owned() };
        let known = self.tablets.get_or_insert_with(first);
        known.term = known.term.max(term);
        if index > known.index {
            (known.index, known.endpoint) = (index, endpoint.to_owned());
        }
    }

    /// The leader with this directory has committed this.
    pub(super) fn led(&mut self, dir_uuid: &str, committed: Option<LogId>) {
        self.led = true;
        if self.members.get(dir_uuid).is_none_or(|claim| claim.committed < committed) {
            self.members.entry(dir_uuid.to_owned()).or_default().committed = committed;
        }
    }

    /// Why the owner of a log that ends with `last` must not be elected; `None`: it may be.
    pub(super) fn objection(&self, last: Option<LogId>, now: &Situation) -> Option<Objection> {
        let committed = self.members.iter().filter_map(|(who, c)| Some((c.committed?, who)));
        let member = committed.max().filter(|(id, _)| Some(*id) > last);
        let member = member.map(|(id, who)| (id.index, who));
        // A log with everything that was committed ends with no lower term, and with no lower index.
        let (term, index) = last.map_or((0, 0), |id| (id.leader_id.term, id.index));
        let tablets = self.tablets.as_ref().filter(|_| !self.led);
        let tablets = tablets.filter(|known| known.term > term || known.index > index);
        let tablet = tablets.map(|known| (known.index, &known.endpoint));
        if let Some((index, who)) = member.max(tablet) {
            return Some(Objection::Lacks(index, who.clone()));
        }
        if self.led {
            return None;
        }
        let answers = |peer: &&Peer| self.answering.contains(&peer.dir_uuid);
        let all = now.voters.iter().all(|peer| answers(&peer));
        let longer = |peer: &Peer| self.members.get(&peer.dir_uuid).is_some_and(|c| c.last > last);
        let waits = ((!all || self.named) && now.age < ALL)
            || (now.tablets && self.tablets.is_none() && now.age < if all { ALL } else { SOME })
            || (now.age < SOME && now.voters.iter().filter(answers).any(longer));
        waits.then_some(Objection::Early)
    }
}

/// A leader sends something several times in that time.
const SILENCE: Duration = Duration::from_secs(2);

/// What this process knows.
pub(super) struct Witnesses {
    started: Instant,
    /// When a leader's message was last accepted.
    heard: Mutex<Option<Instant>>,
    /// The member does not stand for election before this time.
    postponed_until: Mutex<Instant>,
    known: Mutex<Known>,
}

impl Default for Witnesses {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            heard: Mutex::default(),
            postponed_until: Mutex::new(Instant::now()),
            known: Mutex::default(),
        }
    }
}

/// Lets the library stand for election while this nameserver may, until the member ends.
pub(super) async fn run(node: Weak<RaftNode>) {
    let mut begun = false;
    loop {
        let pause = {
            let Some(node) = node.upgrade().filter(|node| !node.is_stopping()) else { return };
            let Some(member) = node.member() else { return };
            if node.leadership().borrow().here {
                node.witnesses().known.lock().led = true;
            }
            let objection = node.objection(node.log().ends().last);
            if objection.is_none() && !std::mem::replace(&mut begun, true) {
                node.begin_terms(member).await;
            }
            let postponed_until = node.witnesses().postponed_until.lock();
            let may_stand = objection.is_none() && *postponed_until <= Instant::now();
            member.raft.runtime_config().elect(may_stand);
            drop(postponed_until);
            let pause = if may_stand { CALM } else { LOOK };
            node.tell(objection);
            pause
        };
        sleep(pause).await;
    }
}

impl RaftNode {
    /// This directory was empty when the process started: it has forgotten nothing.
    pub(crate) fn forgets_nothing(&self) {
        self.witnesses().known.lock().led = true;
    }

    /// A tablet knows the decisions up to this term and index. A nameserver that has fewer is not elected (O20).
    pub fn tablet_has(&self, term: u64, index: u64, endpoint: &str) {
        self.witnesses().known.lock().tablet_has(term, index, endpoint);
        let last = self.log().ends().last.map_or(0, |id| id.index);
        if index > last && self.leadership().borrow().here {
            tracing::error!(
                endpoint,
                index,
                last,
                "a tablet knows later decisions than the nameservers, and obeys none until they reach that index: the nameservers have lost metadata, or the tablet belongs to an earlier cluster"
            );
        }
    }

    /// Keeps this member from standing for election for at least this long.
    pub(super) fn postpone_election(&self, delay: Duration) {
        let mut postponed_until = self.witnesses().postponed_until.lock();
        *postponed_until = Instant::now() + delay;
        if let Some(member) = self.member() {
            member.raft.runtime_config().elect(false);
        }
    }

    /// A leader's message was accepted.
    pub(super) fn heard_leader(&self, dir_uuid: &str, committed: Option<LogId>) {
        *self.witnesses().heard.lock() = Some(Instant::now());
        self.witnesses().known.lock().led(dir_uuid, committed);
    }

    /// Whether it leads, or follows a leader that has sent something recently. One that was removed with its own consent
    /// has a leader for ever, as it does not stand for election.
    pub(super) fn is_led(&self) -> bool {
        let leadership = self.leadership().borrow().clone();
        let silence = self.channels().stretched(SILENCE);
        let heard = self.witnesses().heard.lock().is_some_and(|at| at.elapsed() < silence);
        leadership.here || (leadership.leader.is_some() && heard)
    }

    /// The members among those that were asked have answered what they have.
    pub(super) fn heard_members(&self, answers: &Answers, members: &[Peer]) {
        let ours = |answer: &&pb::IntroduceReply| {
            let member = members.iter().any(|peer| peer.dir_uuid == answer.dir_uuid);
            member && answer.cluster == self.cluster()
        };
        let answers: Vec<_> = answers.values().flatten().filter(ours).collect();
        let mut known = self.witnesses().known.lock();
        for answer in &answers {
            let id = |id: &Option<pb::LogId>| id.as_ref().map(codec::log_id_of);
            known.has(&answer.dir_uuid, id(&answer.committed), id(&answer.last));
        }
        let named = answers.iter().any(|answer| !answer.leader.is_empty());
        known.answer(answers.into_iter().map(|answer| answer.dir_uuid.clone()).collect(), named);
    }

    /// The last entry that is known here to be committed.
    pub(super) fn committed(&self) -> Option<LogId> {
        self.store().last().max(self.log().committed())
    }

    /// The other voters.
    fn other_voters(&self) -> Vec<Peer> {
        let others = self.with_membership(|m| {
            let voters = m.voter_ids().filter_map(|id| m.get_node(&id));
            voters.filter(|peer| peer.dir_uuid != self.dir_uuid()).cloned().collect()
        });
        others.unwrap_or_default()
    }

    fn objection(&self, last: Option<LogId>) -> Option<Objection> {
        let now = Situation {
            age: self.witnesses().started.elapsed(),
            voters: self.other_voters(),
            tablets: self.store().read(|state| state.tablets.values().any(|t| t.healthy)),
        };
        self.witnesses().known.lock().objection(last, &now)
    }

    /// The answer to a candidate that must not be elected; `None`: the library decides.
    pub(super) fn refuse_vote(&self, request: &VoteRequest<u64>) -> Option<VoteResponse<u64>> {
        let objection = self.objection(request.last_log_id)?;
        tracing::debug!(?objection, candidate = %request.vote, "refuses to vote");
        let vote = self.member()?.raft.metrics().borrow().vote;
        Some(VoteResponse::new(vote, self.log().ends().last, false))
    }

    /// A restored directory has forgotten votes, too, and could give others in the same terms. So the terms after a
    /// start without a leader are later than all before: they begin with the time in seconds. That is coarse enough for
    /// nameservers that start together to have the same.
    async fn begin_terms(&self, member: &Member) {
        if self.witnesses().known.lock().led || !self.is_voter() {
            return;
        }
        let vote = Vote::new(wall_ms() / 1000, member.id);
        let voted = member.raft.vote(VoteRequest::new(vote, self.log().ends().last)).await;
        if let Err(error) = voted {
            tracing::debug!(%error, "the member has ended");
        }
    }

    /// Says why there is no leader, once for each reason.
    fn tell(&self, objection: Option<Objection>) {
        let led = self.leadership().borrow().leader.is_some();
        let Some(Objection::Lacks(index, who)) = objection.filter(|_| !led) else {
            return self.end_waiting();
        };
        let others = self.other_voters();
        let named = others.iter().find(|peer| peer.dir_uuid == who);
        let is_tablet = named.is_none();
        let who = named.map_or(who, |peer| self.addresses().of(peer));
        let answering = self.witnesses().known.lock().answering.clone();
        let silent = others.iter().filter(|peer| !answering.contains(&peer.dir_uuid));
        let silent: Vec<String> = silent.map(|peer| self.addresses().of(peer)).collect();
        let last = self.log().ends().last.map_or(0, |id| id.index);
        let mut text = lacking(last, index, &who, &silent);
        if is_tablet {
            text.push_str(&format!(
                "; if the tablet {who} belongs to an earlier cluster, stop it and start the nameservers again"
            ));
        }
        if self.set_waiting(text.clone()) {
            tracing::error!(endpoint = self.endpoint(), "waits: {text}");
        }
    }
}

/// The text for a nameserver that lacks committed entries.
fn lacking(last: u64, index: u64, who: &str, silent: &[String]) -> String {
    let start = match silent {
        [] => "the nameserver that has it".to_owned(),
        silent => silent.join(", "),
    };
    format!(
        "{who} knows that entry {index} was committed, and this directory, which ends at entry {last}, lacks it: to lose nothing, this nameserver neither leads nor votes for one that lacks it; start {start}; if that is lost for good, stop all nameservers and run stela cluster recover on the directory with the highest last entry"
    )
}

#[cfg(test)]
mod tests {
    use openraft::testing::log_id;

    use super::*;

    const LATE: Duration = Duration::from_secs(60);

    fn peer(name: &str) -> Peer {
        Peer { endpoint: format!("{name}:1"), dir_uuid: name.into() }
    }

    /// The situation of one of three nameservers.
    fn after(age: Duration, tablets: bool) -> Situation {
        Situation { age, voters: vec![peer("b"), peer("c")], tablets }
    }

    fn answering(names: &[&str]) -> Known {
        let mut known = Known::default();
        known.answer(names.iter().map(|name| (*name).to_owned()).collect(), false);
        known
    }

    fn at(term: u64, index: u64) -> Option<LogId> {
        Some(log_id(term, 1, index))
    }

    #[test]
    fn nobody_leads_who_lacks_what_another_one_knows_to_be_committed() {
        let mut known = answering(&["b", "c"]);
        known.has("b", at(2, 10), at(2, 12));
        let lacks = |index: u64, who: &str| Some(Objection::Lacks(index, who.into()));
        assert_eq!(known.objection(at(2, 9), &after(LATE, false)), lacks(10, "b"));
        assert_eq!(known.objection(at(2, 10), &after(LATE, false)), None);
        assert_eq!(known.objection(at(1, 50), &after(LATE, false)), lacks(10, "b"), "uncommitted");
        known.tablet_has(2, 11, "t:1");
        assert_eq!(known.objection(at(2, 10), &after(LATE, true)), lacks(11, "t:1"));
        known.tablet_has(3, 7, "u:1");
        assert_eq!(known.objection(at(2, 50), &after(LATE, true)), lacks(11, "t:1"), "uncommitted");
        assert_eq!(known.objection(at(3, 11), &after(LATE, true)), None);
    }

    #[test]
    fn after_a_leader_was_heard_tablets_of_another_cluster_prevent_nothing() {
        let mut known = Known::default();
        known.tablet_has(0, 5_000, "t:1");
        assert!(known.objection(at(2, 10), &after(LATE, true)).is_some());
        known.led("b", at(2, 10));
        known.tablet_has(0, 6_000, "t:1");
        assert_eq!(known.objection(at(2, 10), &after(Duration::ZERO, true)), None);
        assert!(known.objection(at(2, 9), &after(LATE, true)).is_some(), "the leader had more");
    }

    #[test]
    fn at_the_start_it_waits_for_the_others_and_a_tablet_but_not_for_ever() {
        let waits = |known: &Known, tablets: bool| {
            let ms = (0..100).map(|n| n * 50);
            let early = |ms: &u64| {
                let now = after(Duration::from_millis(*ms), tablets);
                known.objection(at(1, 1), &now) == Some(Objection::Early)
            };
            ms.take_while(early).count() as u64 * 50
        };
        assert_eq!(waits(&answering(&["b", "c"]), false), 0);
        assert_eq!(waits(&answering(&["b", "c"]), true), 1_000);
        assert_eq!(waits(&answering(&["b"]), false), 1_000);
        assert_eq!(waits(&answering(&["b"]), true), 3_000);
        let mut told = answering(&["b"]);
        told.tablet_has(0, 1, "t:1");
        assert_eq!(waits(&told, true), 1_000);
        told.answer(["b".to_owned(), "c".to_owned()].into(), false);
        assert_eq!(waits(&told, true), 0);
        told.answer(["b".to_owned(), "c".to_owned()].into(), true);
        assert_eq!(waits(&told, true), 1_000, "a leader is about to be heard");
        told.answer(["b".to_owned(), "c".to_owned()].into(), false);
        told.has("b", None, at(1, 2));
        assert_eq!(waits(&told, true), 3_000, "the longest log leads");
        assert_eq!(told.objection(at(1, 2), &after(Duration::ZERO, true)), None);
    }
}
