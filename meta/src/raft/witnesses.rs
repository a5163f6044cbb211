//! Prevents the election of a nameserver that lacks committed entries, using other nameservers and tablets as witnesses
//! (O20).
//!
//! A directory restored from a stale disk snapshot lacks entries that it had acknowledged. Together with a nameserver
//! that never had those entries, it forms a majority that would elect a leader without them.
//!
//! **Invariants**
//! * A nameserver neither stands for election nor votes for a candidate while any witness knows of a committed entry
//!   that the candidate lacks.
//! * Until it hears from a leader, a restarted nameserver waits for the other nameservers and for one tablet. It waits
//!   at most [`ALL`], or [`SOME`] if some nameserver does not respond. During that time only the longest log can be
//!   elected.
//! * Reports from tablets count only until a leader is heard. After that the leader reports what is committed, so a
//!   tablet from an earlier cluster cannot block an election.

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

/// How long a restarted nameserver waits for the other nameservers or, if all of them respond, for a tablet.
const ALL: Duration = Duration::from_secs(1);
/// How long a restarted nameserver waits for a tablet if some nameserver does not respond.
const SOME: Duration = Duration::from_secs(3);
/// The interval between eligibility checks while the nameserver may not stand for election.
const LOOK: Duration = Duration::from_millis(50);
/// The interval between eligibility checks while the nameserver may stand for election.
const CALM: Duration = Duration::from_millis(500);

/// The log positions that another nameserver has reported.
#[derive(Clone, Copy, Default, Debug)]
struct Claim {
    committed: Option<LogId>,
    last: Option<LogId>,
}

/// The highest term and the highest index of the decisions that tablets have received.
#[derive(Clone, Debug)]
struct Decided {
    term: u64,
    index: u64,
    /// The address of a tablet that reported `index`.
    endpoint: String,
}

/// The evidence that witnesses have provided about the group's log.
#[derive(Default, Debug)]
pub(super) struct Known {
    /// The reports of the other nameservers, by directory UUID.
    members: BTreeMap<String, Claim>,
    /// The directory UUIDs of the nameservers that responded in the last round.
    answering: BTreeSet<String>,
    /// Whether one of the responding nameservers reported a leader.
    named: bool,
    /// The combined reports of the tablets that have searched for a leader.
    tablets: Option<Decided>,
    /// Whether this process has heard from a leader.
    led: bool,
}

/// The inputs of the eligibility check other than the witnesses' evidence.
#[derive(Clone, Default, Debug)]
pub(super) struct Situation {
    /// The time since the process started.
    pub(super) age: Duration,
    /// The other voters.
    pub(super) voters: Vec<Peer>,
    /// Whether the cluster has healthy tablets.
    pub(super) tablets: bool,
}

/// The reason why a candidate must not be elected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Objection {
    /// More witnesses may still respond, or another nameserver has a longer log.
    Early,
    /// The candidate lacks the committed entry with this index. The string is the witness's directory UUID or tablet
    /// address.
    Lacks(u64, String),
}

impl Known {
    /// Records the commit index and log end that a nameserver reported.
    pub(super) fn has(&mut self, dir_uuid: &str, committed: Option<LogId>, last: Option<LogId>) {
        let claim = self.members.entry(dir_uuid.to_owned()).or_default();
        claim.committed = claim.committed.max(committed);
        claim.last = last;
    }

    /// Records which nameservers responded in the last round, and whether one of them reported a leader.
    pub(super) fn answer(&mut self, directories: BTreeSet<String>, leader_reported: bool) {
        (self.answering, self.named) = (directories, leader_reported);
    }

    /// Records that a tablet has received decisions up to this term and index. 0 means that it has received none, or
    /// that its version does not report the term.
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

    /// Records a message from the leader with this directory, and its commit index.
    pub(super) fn led(&mut self, dir_uuid: &str, committed: Option<LogId>) {
        self.led = true;
        if self.members.get(dir_uuid).is_none_or(|claim| claim.committed < committed) {
            self.members.entry(dir_uuid.to_owned()).or_default().committed = committed;
        }
    }

    /// Returns the reason why a candidate whose log ends with `last` must not be elected, if there is one.
    pub(super) fn objection(&self, last: Option<LogId>, context: &Situation) -> Option<Objection> {
        let committed = self.members.iter().filter_map(|(who, c)| Some((c.committed?, who)));
        let member = committed.max().filter(|(id, _)| Some(*id) > last);
        let member = member.map(|(id, who)| (id.index, who));
        // A log that has all committed entries ends with at least the tablets' term and at least their index.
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
        let responds = |peer: &&Peer| self.answering.contains(&peer.dir_uuid);
        let all_responded = context.voters.iter().all(|peer| responds(&peer));
        let longer = |peer: &Peer| self.members.get(&peer.dir_uuid).is_some_and(|c| c.last > last);
        let too_early = ((!all_responded || self.named) && context.age < ALL)
            || (context.tablets
                && self.tablets.is_none()
                && context.age < if all_responded { ALL } else { SOME })
            || (context.age < SOME && context.voters.iter().filter(responds).any(longer));
        too_early.then_some(Objection::Early)
    }
}

/// A leader counts as lost after this long without a message. It normally sends several in that time.
const SILENCE: Duration = Duration::from_secs(2);

/// The election eligibility state of this process.
pub(super) struct Witnesses {
    started: Instant,
    /// The time when a leader's message was last accepted.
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

/// Enables openraft's elections only while this nameserver is eligible. Runs until the node stops.
pub(super) async fn run(node: Weak<RaftNode>) {
    let mut term_seeded = false;
    loop {
        let delay = {
            let Some(node) = node.upgrade().filter(|node| !node.is_stopping()) else { return };
            let Some(member) = node.member() else { return };
            if node.leadership().borrow().here {
                node.witnesses().known.lock().led = true;
            }
            let objection = node.objection(node.log().ends().last);
            if objection.is_none() && !std::mem::replace(&mut term_seeded, true) {
                node.begin_terms(member).await;
            }
            let postponed_until = node.witnesses().postponed_until.lock();
            let may_stand = objection.is_none() && *postponed_until <= Instant::now();
            member.raft.runtime_config().elect(may_stand);
            drop(postponed_until);
            let delay = if may_stand { CALM } else { LOOK };
            node.tell(objection);
            delay
        };
        sleep(delay).await;
    }
}

impl RaftNode {
    /// Skips the wait for witnesses, because the directory was empty at startup and cannot have lost entries.
    pub(crate) fn forgets_nothing(&self) {
        self.witnesses().known.lock().led = true;
    }

    /// Records that a tablet has received decisions up to this term and index, so that no nameserver with a shorter log
    /// is elected (O20).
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

    /// Records that a leader's message was accepted.
    pub(super) fn heard_leader(&self, dir_uuid: &str, committed: Option<LogId>) {
        *self.witnesses().heard.lock() = Some(Instant::now());
        self.witnesses().known.lock().led(dir_uuid, committed);
    }

    /// Returns whether this nameserver is the leader or has recently heard from one. Recency matters because a member
    /// that knows of its own removal never stands for election, and would otherwise keep its last leader forever.
    pub(super) fn is_led(&self) -> bool {
        let leadership = self.leadership().borrow().clone();
        let silence = self.channels().stretched(SILENCE);
        let heard = self.witnesses().heard.lock().is_some_and(|at| at.elapsed() < silence);
        leadership.here || (leadership.leader.is_some() && heard)
    }

    /// Records the log positions that members reported in a discovery round.
    pub(super) fn heard_members(&self, answers: &Answers, members: &[Peer]) {
        let ours = |answer: &&pb::IntroduceReply| {
            let member = members.iter().any(|peer| peer.dir_uuid == answer.dir_uuid);
            member && answer.cluster == self.cluster()
        };
        let answers: Vec<_> = answers.values().flatten().filter(ours).collect();
        let mut evidence = self.witnesses().known.lock();
        for answer in &answers {
            let id = |id: &Option<pb::LogId>| id.as_ref().map(codec::log_id_of);
            evidence.has(&answer.dir_uuid, id(&answer.committed), id(&answer.last));
        }
        let named = answers.iter().any(|answer| !answer.leader.is_empty());
        evidence.answer(answers.into_iter().map(|answer| answer.dir_uuid.clone()).collect(), named);
    }

    /// Returns the last entry that this nameserver knows to be committed.
    pub(super) fn committed(&self) -> Option<LogId> {
        self.store().last().max(self.log().committed())
    }

    /// Returns the voters other than this nameserver.
    fn other_voters(&self) -> Vec<Peer> {
        let others = self.with_membership(|m| {
            let voters = m.voter_ids().filter_map(|id| m.get_node(&id));
            voters.filter(|peer| peer.dir_uuid != self.dir_uuid()).cloned().collect()
        });
        others.unwrap_or_default()
    }

    fn objection(&self, last: Option<LogId>) -> Option<Objection> {
        let context = Situation {
            age: self.witnesses().started.elapsed(),
            voters: self.other_voters(),
            tablets: self.store().read(|state| state.tablets.values().any(|t| t.healthy)),
        };
        self.witnesses().known.lock().objection(last, &context)
    }

    /// Returns the rejection for a candidate that must not be elected, or `None` to let openraft decide.
    pub(super) fn refuse_vote(&self, request: &VoteRequest<u64>) -> Option<VoteResponse<u64>> {
        let objection = self.objection(request.last_log_id)?;
        tracing::debug!(?objection, candidate = %request.vote, "rejecting a vote request");
        let vote = self.member()?.raft.metrics().borrow().vote;
        Some(VoteResponse::new(vote, self.log().ends().last, false))
    }

    /// Seeds the term with the current time in seconds after a start without a leader. A restored directory has also
    /// forgotten its votes and could otherwise vote twice in one term. Seconds are coarse enough that nameservers that
    /// start together get the same term.
    async fn begin_terms(&self, member: &Member) {
        if self.witnesses().known.lock().led || !self.is_voter() {
            return;
        }
        let vote = Vote::new(wall_ms() / 1000, member.id);
        let voted = member.raft.vote(VoteRequest::new(vote, self.log().ends().last)).await;
        if let Err(error) = voted {
            tracing::debug!(%error, "cannot seed the term: raft has stopped");
        }
    }

    /// Publishes why no leader can be elected, and logs each distinct reason once.
    fn tell(&self, objection: Option<Objection>) {
        let has_leader = self.leadership().borrow().leader.is_some();
        let Some(Objection::Lacks(index, who)) = objection.filter(|_| !has_leader) else {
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

/// Builds the message for a nameserver that lacks committed entries.
fn lacking(last: u64, index: u64, witness: &str, silent: &[String]) -> String {
    let start = match silent {
        [] => "the nameserver that has it".to_owned(),
        silent => silent.join(", "),
    };
    format!(
        "{witness} knows that entry {index} was committed, and this directory, which ends at entry {last}, lacks it: to lose nothing, this nameserver neither leads nor votes for one that lacks it; start {start}; if that is lost for good, stop all nameservers and run stela cluster recover on the directory with the highest last entry"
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

    /// Returns the election context of one of three nameservers.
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
        let mut evidence = answering(&["b"]);
        evidence.tablet_has(0, 1, "t:1");
        assert_eq!(waits(&evidence, true), 1_000);
        evidence.answer(["b".to_owned(), "c".to_owned()].into(), false);
        assert_eq!(waits(&evidence, true), 0);
        evidence.answer(["b".to_owned(), "c".to_owned()].into(), true);
        assert_eq!(waits(&evidence, true), 1_000, "a leader is about to be heard");
        evidence.answer(["b".to_owned(), "c".to_owned()].into(), false);
        evidence.has("b", None, at(1, 2));
        assert_eq!(waits(&evidence, true), 3_000, "the longest log leads");
        assert_eq!(evidence.objection(at(1, 2), &after(Duration::ZERO, true)), None);
    }
}
