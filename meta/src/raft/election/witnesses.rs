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
//!   at most [`PEER_WAIT_TIMEOUT`], or [`TABLET_WAIT_TIMEOUT`] if some nameserver does not respond. Until
//!   [`TABLET_WAIT_TIMEOUT`], only the longest log can be elected.
//! * Reports from tablets count only until a leader is heard. After that the leader reports what is committed, so a
//!   tablet from an earlier cluster cannot block an election.
//! * Until it hears from a leader, a restarted voter takes part in no election before it has seeded its term (O21). It
//!   does so only once an election is under way or possible, because the higher term would depose a working leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::{Duration, Instant};

use futures::future::join_all;
use parking_lot::Mutex;
use stela_common::clock::wall_ms;
use stela_proto::raft as pb;
use tokio::time::sleep;

use crate::host::{self, Mistake};
use crate::probe;
use crate::raft::codec;
use crate::raft::network::introduce::PeerReplies;
use crate::raft::node::{RaftNode, RunningMember};
use crate::raft::types::{LogId, PRE_VOTE_LEVEL, Peer, Vote, VoteRequest, VoteResponse};

/// The interval at which the eligibility of this nameserver is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long a restarted nameserver waits for the other nameservers or, if all of them respond, for a tablet.
const PEER_WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a restarted nameserver waits for a tablet if some nameserver does not respond, and yields to a longer log.
const TABLET_WAIT_TIMEOUT: Duration = Duration::from_secs(3);
/// The time before each round of asking the tablets. Usually a leader is heard first, and no tablet is asked.
const ASK_INTERVAL: Duration = Duration::from_millis(250);
/// The number of tablets that a restarted nameserver asks. All that follow the leader know about the same.
const MAX_ASKED_TABLETS: usize = 16;

/// The log positions that another nameserver has reported.
#[derive(Clone, Copy, Default, Debug)]
struct PeerLogReport {
    committed: Option<LogId>,
    last: Option<LogId>,
}

/// The highest term and the highest index of the decisions that tablets have received.
#[derive(Clone, Debug)]
struct TabletReport {
    term: u64,
    index: u64,
    /// The address of a tablet that reported `index`.
    endpoint: String,
}

/// The evidence that witnesses have provided about the group's log.
#[derive(Default, Debug)]
struct WitnessEvidence {
    /// The reports of the other nameservers, by directory UUID.
    members: BTreeMap<String, PeerLogReport>,
    /// The directory UUIDs of the nameservers that responded in the last round.
    responding: BTreeSet<String>,
    /// The directory UUIDs of the responding nameservers that reported a leader.
    reporting_leader: BTreeSet<String>,
    /// The combined reports of the tablets that have searched for a leader.
    tablets: Option<TabletReport>,
    /// Whether the wait after a restart is over: this process has heard from a leader, has led, or started empty.
    leader_seen: bool,
    /// Whether this process has seeded its term.
    term_seeded: bool,
}

/// The inputs of the eligibility check other than the witnesses' evidence.
#[derive(Clone, Default, Debug)]
struct ElectionContext {
    /// The time since the process started.
    uptime: Duration,
    /// The other voters.
    voters: Vec<Peer>,
    /// Whether the cluster has healthy tablets.
    has_tablets: bool,
}

/// The reason why a candidate must not be elected.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Objection {
    /// More witnesses may still respond, or another nameserver has a longer log.
    TooEarly,
    /// The candidate lacks the committed entry with this index. The string is the witness's directory UUID or tablet
    /// address.
    MissingEntry(u64, String),
}

impl WitnessEvidence {
    /// Records the commit index and log end that a nameserver reported.
    fn record_peer(&mut self, dir_uuid: &str, committed: Option<LogId>, last: Option<LogId>) {
        let report = self.members.entry(dir_uuid.to_owned()).or_default();
        report.committed = report.committed.max(committed);
        report.last = last;
    }

    /// Records which nameservers responded in the last round, and which of them reported a leader.
    fn record_round(&mut self, responding: BTreeSet<String>, reporting_leader: BTreeSet<String>) {
        self.responding = responding;
        self.reporting_leader = reporting_leader;
    }

    /// Returns whether enough of the other `voters` are without a leader to elect one together with this nameserver.
    /// Half of all voters can be a quorum during a membership change.
    fn is_election_possible(&self, voters: &[Peer]) -> bool {
        let is_leaderless = |peer: &&Peer| {
            self.responding.contains(&peer.dir_uuid)
                && !self.reporting_leader.contains(&peer.dir_uuid)
        };
        let leaderless = voters.iter().filter(is_leaderless).count() + 1;
        2 * leaderless > voters.len()
    }

    /// Records that a tablet has received decisions up to this term and index. 0 means that it has received none, or
    /// that its version does not report the term.
    fn record_tablet(&mut self, term: u64, index: u64, endpoint: &str) {
        if self.leader_seen || index == 0 {
            return;
        }

        let first = || TabletReport { term, index, endpoint: endpoint.to_owned() };
        let report = self.tablets.get_or_insert_with(first);
        report.term = report.term.max(term);
        if index > report.index {
            report.index = index;
            report.endpoint = endpoint.to_owned();
        }
    }

    /// Records a message from the leader with this directory, and its commit index.
    fn record_leader(&mut self, dir_uuid: &str, committed: Option<LogId>) {
        self.leader_seen = true;
        if self.members.get(dir_uuid).is_none_or(|report| report.committed < committed) {
            self.members.entry(dir_uuid.to_owned()).or_default().committed = committed;
        }
    }

    /// Returns the reason why a candidate whose log ends with `last` must not be elected, if there is one.
    fn objection(&self, last: Option<LogId>, context: &ElectionContext) -> Option<Objection> {
        if let Some((index, witness)) = self.missing_entry(last) {
            return Some(Objection::MissingEntry(index, witness.clone()));
        }
        if !self.leader_seen && self.is_too_early(last, context) {
            return Some(Objection::TooEarly);
        }
        None
    }

    /// Returns the index and a witness of a committed entry that a log ending with `last` lacks.
    fn missing_entry(&self, last: Option<LogId>) -> Option<(u64, &String)> {
        let committed =
            self.members.iter().filter_map(|(witness, report)| Some((report.committed?, witness)));
        let member = committed.max().filter(|(id, _)| Some(*id) > last);
        let member = member.map(|(id, witness)| (id.index, witness));

        // A log that has all committed entries ends with at least the tablets' term and at least their index.
        let (term, index) = last.map_or((0, 0), |id| (id.leader_id.term, id.index));
        let tablets = self.tablets.as_ref().filter(|_| !self.leader_seen);
        let tablets = tablets.filter(|report| report.term > term || report.index > index);
        let tablet = tablets.map(|report| (report.index, &report.endpoint));

        member.max(tablet)
    }

    /// Returns whether one of the `voters` responds, and has every entry that a witness knows to be committed.
    fn has_complete_log(&self, voters: &[Peer]) -> bool {
        let responding = voters.iter().filter(|peer| self.responding.contains(&peer.dir_uuid));
        let mut reports = responding.filter_map(|peer| self.members.get(&peer.dir_uuid));
        reports.any(|report| self.missing_entry(report.last).is_none())
    }

    /// Returns whether a restarted nameserver must still wait before it helps to elect a log that ends with `last`.
    fn is_too_early(&self, last: Option<LogId>, context: &ElectionContext) -> bool {
        let responds = |peer: &&Peer| self.responding.contains(&peer.dir_uuid);
        let all_responded = context.voters.iter().all(|peer| responds(&peer));
        let leader_reported = !self.reporting_leader.is_empty();
        let awaits_peers =
            (!all_responded || leader_reported) && context.uptime < PEER_WAIT_TIMEOUT;

        // A silent nameserver may have entries of which only the tablets know, so they then get more time.
        let tablet_timeout = if all_responded { PEER_WAIT_TIMEOUT } else { TABLET_WAIT_TIMEOUT };
        let awaits_tablet =
            context.has_tablets && self.tablets.is_none() && context.uptime < tablet_timeout;

        let has_longer_log =
            |peer: &Peer| self.members.get(&peer.dir_uuid).is_some_and(|report| report.last > last);
        let yields_to_longer_log = context.uptime < TABLET_WAIT_TIMEOUT
            && context.voters.iter().filter(responds).any(has_longer_log);

        awaits_peers || awaits_tablet || yields_to_longer_log
    }
}

/// The election eligibility state of this process.
pub(in crate::raft) struct Witnesses {
    started: Instant,
    evidence: Mutex<WitnessEvidence>,
}

impl Witnesses {
    pub(in crate::raft) fn new() -> Self {
        Self { started: Instant::now(), evidence: Mutex::default() }
    }
}

/// Enables openraft's elections only while this nameserver is eligible. Runs until the node stops.
pub(in crate::raft) async fn run(node: Weak<RaftNode>) {
    loop {
        {
            let Some(node) = node.upgrade() else { return };
            let Some(member) = node.member() else { return };
            if node.is_stopping() {
                return node.configure_elections(member, false);
            }
            if node.leadership().borrow().here {
                node.witnesses().evidence.lock().leader_seen = true;
            }

            // A lagging voter seeds its term too, because doing so on a candidate's request would fail that election.
            let voters = node.other_voters();
            if node.witnesses().evidence.lock().is_election_possible(&voters) {
                node.seed_term_from_clock(member).await;
            }

            node.configure_elections(member, node.is_eligible());
            node.report_objection(node.objection(node.log().bounds().last));
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Asks the tablets for their last decisions while a restarted nameserver waits for witnesses. Those that follow other
/// nameservers never connect to this one, for example if it was replaced after its disk snapshot was taken.
pub(in crate::raft) async fn ask_tablets(node: Weak<RaftNode>) {
    loop {
        sleep(ASK_INTERVAL).await;
        let Some(node) = node.upgrade().filter(|node| !node.is_stopping()) else { return };
        let witnesses = node.witnesses();
        if witnesses.evidence.lock().leader_seen
            || witnesses.started.elapsed() > TABLET_WAIT_TIMEOUT
            || host::makes(Mistake::NoTabletProbes)
        {
            return;
        }

        let (cluster_id, endpoints) = node.store().read(|state| {
            let healthy = state.tablets.values().filter(|tablet| tablet.healthy);
            let endpoints = healthy.take(MAX_ASKED_TABLETS).map(|tablet| tablet.endpoint.clone());
            (state.cluster_id().to_owned(), Vec::from_iter(endpoints))
        });
        let ask = async |endpoint: &String| {
            let Some(reply) = probe::responder(endpoint).await else { return };
            let is_same_id = cluster_id.is_empty() || reply.cluster_id == cluster_id;
            if reply.cluster == node.cluster() && is_same_id {
                node.record_tablet_witness(reply.known_term, reply.known_index, endpoint);
            }
        };
        let mut requests = Vec::new();
        for endpoint in &endpoints {
            requests.push(ask(endpoint));
        }
        join_all(requests).await;
    }
}

impl RaftNode {
    /// Skips the wait for witnesses, because the directory was empty at startup and cannot have lost entries.
    pub(crate) fn mark_fresh_directory(&self) {
        self.witnesses().evidence.lock().leader_seen = true;
    }

    /// Records that a tablet has received decisions up to this term and index, so that no nameserver with a shorter log
    /// is elected (O20).
    pub fn record_tablet_witness(&self, term: u64, index: u64, endpoint: &str) {
        self.witnesses().evidence.lock().record_tablet(term, index, endpoint);

        let last = self.log().bounds().last.map_or(0, |id| id.index);
        if index > last && self.leadership().borrow().here {
            tracing::error!(
                endpoint,
                index,
                last,
                "a tablet knows later decisions than the nameservers, and obeys none until they reach that index: the nameservers have lost metadata, or the tablet belongs to an earlier cluster"
            );
        }
    }

    /// Switches openraft's elections on or off. Every switch wakes openraft, so only changes are made.
    fn configure_elections(&self, member: &RunningMember, may_stand: bool) {
        let switches = member.raft.runtime_config();
        let uses_pre_vote = self.supports_pre_vote() && !host::makes(Mistake::NoPreVote);
        if uses_pre_vote && !switches.is_pre_vote_enabled() {
            switches.pre_vote(true);
        }

        let abstains = tokio::time::Instant::now() < *self.abstains_until.lock();
        let must_wait = abstains || self.defers_elections();
        let may_stand = may_stand && !must_wait && !host::makes(Mistake::AdaptiveTimeout);
        if switches.is_elect_enabled() != may_stand {
            switches.elect(may_stand);
        }
    }

    /// Returns whether the active format level permits pre-votes and authorized transfers.
    pub(in crate::raft) fn supports_pre_vote(&self) -> bool {
        self.store().read(|state| state.level) >= PRE_VOTE_LEVEL
    }

    /// Returns whether the witnesses allow this nameserver to stand for election.
    pub(in crate::raft) fn is_eligible(&self) -> bool {
        self.objection(self.log().bounds().last).is_none() && !self.must_seed_term()
    }

    /// Records that a leader's message was accepted.
    pub(in crate::raft) fn record_leader_message(&self, dir_uuid: &str, committed: Option<LogId>) {
        self.witnesses().evidence.lock().record_leader(dir_uuid, committed);
    }

    /// Records the log positions that members reported in a discovery round.
    pub(in crate::raft) fn record_member_replies(&self, answers: &PeerReplies, members: &[Peer]) {
        let is_from_member = |answer: &&pb::IntroduceReply| {
            let member = members.iter().any(|peer| peer.dir_uuid == answer.dir_uuid);
            member && answer.cluster == self.cluster()
        };
        let answers: Vec<_> = answers.values().flatten().filter(is_from_member).collect();

        let mut evidence = self.witnesses().evidence.lock();
        for answer in &answers {
            let id = |id: &Option<pb::LogId>| id.as_ref().map(codec::decode_log_id);
            evidence.record_peer(&answer.dir_uuid, id(&answer.committed), id(&answer.last));
        }

        let reporting_leader = answers.iter().filter(|answer| !answer.leader.is_empty());
        evidence.record_round(
            answers.iter().map(|answer| answer.dir_uuid.clone()).collect(),
            reporting_leader.map(|answer| answer.dir_uuid.clone()).collect(),
        );
    }

    /// Returns the last entry that this nameserver knows to be committed.
    pub(in crate::raft) fn committed(&self) -> Option<LogId> {
        self.store().last().max(self.log().committed())
    }

    /// Returns the voters other than this nameserver.
    fn other_voters(&self) -> Vec<Peer> {
        let others = self.with_membership(|membership| {
            let voters = membership.voter_ids().filter_map(|id| membership.get_node(&id));
            voters.filter(|peer| peer.dir_uuid != self.dir_uuid()).cloned().collect()
        });
        others.unwrap_or_default()
    }

    fn objection(&self, last: Option<LogId>) -> Option<Objection> {
        let context = ElectionContext {
            uptime: self.witnesses().started.elapsed(),
            voters: self.other_voters(),
            has_tablets: self
                .store()
                .read(|state| state.tablets.values().any(|tablet| tablet.healthy)),
        };
        let objection = self.witnesses().evidence.lock().objection(last, &context);
        objection.filter(|_| !host::makes(Mistake::NoWitnesses))
    }

    /// Returns the rejection for a candidate that must not be elected, or `None` to let openraft decide.
    pub(in crate::raft) fn vote_rejection(&self, request: &VoteRequest) -> Option<VoteResponse> {
        let objection = self.objection(request.last_log_id)?;
        tracing::debug!(?objection, candidate = %request.vote, "rejecting a vote request");
        let vote = self.member()?.metrics().vote;
        Some(VoteResponse::new(vote, self.log().bounds().last, false))
    }

    fn must_seed_term(&self) -> bool {
        let is_voter = self.is_voter();
        let evidence = self.witnesses().evidence.lock();
        is_voter && !evidence.leader_seen && !evidence.term_seeded
    }

    /// Seeds the term with the current time in seconds after a start without a leader. A restored directory has also
    /// forgotten its votes and could otherwise vote twice in one term. Seconds are coarse enough that nameservers that
    /// start together get the same term.
    pub(in crate::raft) async fn seed_term_from_clock(&self, member: &RunningMember) {
        if !self.must_seed_term() {
            return;
        }

        let vote = Vote::new(wall_ms() / 1000, member.id);
        let voted = member.raft.vote(VoteRequest::new(vote, self.log().bounds().last)).await;
        if let Err(error) = voted {
            tracing::debug!(%error, "cannot seed the term: raft has stopped");
        }
        self.witnesses().evidence.lock().term_seeded = true;
    }

    /// Publishes why no leader can be elected, and logs each distinct reason once.
    fn report_objection(&self, objection: Option<Objection>) {
        // No operator is needed if the other nameservers know a leader, or one of them can become one.
        let others = self.other_voters();
        let has_leader = self.leadership().borrow().leader.is_some()
            || !self.witnesses().evidence.lock().reporting_leader.is_empty();
        let can_recover = has_leader || self.witnesses().evidence.lock().has_complete_log(&others);
        let Some(Objection::MissingEntry(index, witness)) = objection.filter(|_| !can_recover)
        else {
            return self.end_waiting();
        };

        let witness_peer = others.iter().find(|peer| peer.dir_uuid == witness);
        let is_tablet = witness_peer.is_none();
        let witness = witness_peer.map_or(witness, |peer| self.addresses().endpoint_of(peer));

        let answering = self.witnesses().evidence.lock().responding.clone();
        let silent = others.iter().filter(|peer| !answering.contains(&peer.dir_uuid));
        let silent: Vec<String> = silent.map(|peer| self.addresses().endpoint_of(peer)).collect();

        let last = self.log().bounds().last.map_or(0, |id| id.index);
        let mut text = missing_entry_message(last, index, &witness, &silent);
        if is_tablet {
            text.push_str(&format!(
                "; if the tablet {witness} belongs to an earlier cluster, stop it and start the nameservers again"
            ));
        }

        if self.set_waiting(text.clone()) {
            tracing::error!(endpoint = self.endpoint(), "waits: {text}");
        }
    }
}

/// Builds the message for a nameserver that lacks committed entries.
fn missing_entry_message(last: u64, index: u64, witness: &str, silent: &[String]) -> String {
    let start = match silent {
        [] => "the nameserver that has it".to_owned(),
        silent => silent.join(", "),
    };
    format!(
        "{witness} knows that entry {index} was committed, and this directory, which ends at entry {last}, lacks it: to lose nothing, this nameserver neither leads nor votes for one that lacks it; start {start}; if that runs already, restore the network to it; if it is lost for good, stop all nameservers and run stela cluster recover on the directory with the highest last entry"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::log_id;

    const LATE: Duration = Duration::from_secs(60);

    fn peer(name: &str) -> Peer {
        Peer { endpoint: format!("{name}:1"), dir_uuid: name.into() }
    }

    /// Returns the election context of one of three nameservers.
    fn after(age: Duration, tablets: bool) -> ElectionContext {
        ElectionContext { uptime: age, voters: vec![peer("b"), peer("c")], has_tablets: tablets }
    }

    fn answering(names: &[&str]) -> WitnessEvidence {
        let mut evidence = WitnessEvidence::default();
        evidence.record_round(names.iter().map(|name| (*name).to_owned()).collect(), [].into());
        evidence
    }

    fn at(term: u64, index: u64) -> Option<LogId> {
        Some(log_id(term, 1, index))
    }

    #[test]
    fn candidate_lacking_witnessed_entry_is_rejected() {
        let mut evidence = answering(&["b", "c"]);
        evidence.record_peer("b", at(2, 10), at(2, 12));
        let lacks = |index: u64, who: &str| Some(Objection::MissingEntry(index, who.into()));
        assert_eq!(evidence.objection(at(2, 9), &after(LATE, false)), lacks(10, "b"));
        assert_eq!(evidence.objection(at(2, 10), &after(LATE, false)), None);
        assert_eq!(
            evidence.objection(at(1, 50), &after(LATE, false)),
            lacks(10, "b"),
            "uncommitted"
        );
        evidence.record_tablet(2, 11, "t:1");
        assert_eq!(evidence.objection(at(2, 10), &after(LATE, true)), lacks(11, "t:1"));
        evidence.record_tablet(3, 7, "u:1");
        assert_eq!(
            evidence.objection(at(2, 50), &after(LATE, true)),
            lacks(11, "t:1"),
            "uncommitted"
        );
        assert_eq!(evidence.objection(at(3, 11), &after(LATE, true)), None);
    }

    #[test]
    fn only_a_responding_voter_with_every_committed_entry_ends_the_wait_for_an_operator() {
        let voters = ["b", "c"].map(peer);
        let mut evidence = answering(&["b"]);
        evidence.record_peer("b", at(2, 8), at(2, 9));
        evidence.record_peer("c", at(2, 10), at(2, 10));
        assert!(!evidence.has_complete_log(&voters));

        evidence.record_peer("b", at(2, 8), at(2, 10));
        assert!(evidence.has_complete_log(&voters));
    }

    #[test]
    fn tablet_reports_are_ignored_once_leader_is_seen() {
        let mut evidence = WitnessEvidence::default();
        evidence.record_tablet(0, 5_000, "t:1");
        assert!(evidence.objection(at(2, 10), &after(LATE, true)).is_some());
        evidence.record_leader("b", at(2, 10));
        evidence.record_tablet(0, 6_000, "t:1");
        assert_eq!(evidence.objection(at(2, 10), &after(Duration::ZERO, true)), None);
        assert!(evidence.objection(at(2, 9), &after(LATE, true)).is_some(), "the leader had more");
    }

    #[test]
    fn o21_an_election_needs_a_majority_without_a_leader() {
        let voters = ["b", "c", "d", "e"].map(peer);
        assert!(answering(&[]).is_election_possible(&[]));
        assert!(!answering(&[]).is_election_possible(&voters[..2]));
        assert!(answering(&["b"]).is_election_possible(&voters[..2]));
        assert!(!answering(&["b"]).is_election_possible(&voters));

        let mut evidence = answering(&["b", "c"]);
        assert!(evidence.is_election_possible(&voters));
        evidence.reporting_leader.insert("c".to_owned());
        assert!(!evidence.is_election_possible(&voters));
    }

    #[test]
    fn startup_wait_for_witnesses_is_bounded() {
        let waits = |evidence: &WitnessEvidence, tablets: bool| {
            let ms = (0..100).map(|n| n * 50);
            let early = |ms: &u64| {
                let now = after(Duration::from_millis(*ms), tablets);
                evidence.objection(at(1, 1), &now) == Some(Objection::TooEarly)
            };
            ms.take_while(early).count() as u64 * 50
        };

        assert_eq!(waits(&answering(&["b", "c"]), false), 0);
        assert_eq!(waits(&answering(&["b", "c"]), true), 1_000);
        assert_eq!(waits(&answering(&["b"]), false), 1_000);
        assert_eq!(waits(&answering(&["b"]), true), 3_000);

        let mut evidence = answering(&["b"]);
        evidence.record_tablet(0, 1, "t:1");
        assert_eq!(waits(&evidence, true), 1_000);
        evidence.record_round(["b".to_owned(), "c".to_owned()].into(), [].into());
        assert_eq!(waits(&evidence, true), 0);
        evidence.record_round(["b".to_owned(), "c".to_owned()].into(), ["b".to_owned()].into());
        assert_eq!(waits(&evidence, true), 1_000, "a leader is about to be heard");

        evidence.record_round(["b".to_owned(), "c".to_owned()].into(), [].into());
        evidence.record_peer("b", None, at(1, 2));
        assert_eq!(waits(&evidence, true), 3_000, "the longest log leads");
        assert_eq!(evidence.objection(at(1, 2), &after(Duration::ZERO, true)), None);
    }
}
