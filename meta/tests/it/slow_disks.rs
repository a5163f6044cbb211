//! Nameservers whose syncs take longer than an election timeout.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use stela_common::fs::{Disk, Handle, Hook, Op, Recorder, SyncReason, Synced};
use stela_doctor::readiness::DISK_HANGS;
use stela_meta::raft::membership::voters::MembershipChange;
use stela_meta::{ProposeError, RaftConfig};
use stela_meta_state::command::{Command, RequestId};
use stela_meta_state::reply::Reply;
use stela_types::level::Level;

use crate::nodes::{Nodes, REASON, create_database, until};

/// The duration of a slow sync. An election starts at most 1 s after the last heartbeat.
const SLOW_SYNC: Duration = Duration::from_millis(1300);

fn start() -> (Nodes, [Arc<Recorder>; 3]) {
    let mut nodes = Nodes::new(3, RaftConfig::default());
    let disks = [(); 3].map(|()| Arc::new(Recorder::new().without_physical_sync()));
    for (config, disk) in nodes.configs.iter_mut().zip(&disks) {
        config.log_disk = Disk::recording(disk.clone());
    }
    nodes.start_all();
    nodes.node(0).propose(Command::SetLevel { level: Level::KNOWN }).unwrap();
    (nodes, disks)
}

#[test]
fn slow_syncs_cause_no_election_and_do_not_delay_the_confirmation_of_leadership() {
    let (nodes, disks) = start();
    let leader = nodes.leader();
    let node = nodes.node(leader);
    let term = node.leadership().term;
    disks.iter().for_each(|disk| disk.slow(true));
    let group = node.group.clone();
    let proposal =
        node.handle().spawn(async move { group.propose(create_database("shop"), None).await });

    // The leader's disk recovers first. The entry is stalled for long enough that the followers are asked about it (O23).
    let mut confirmations = Vec::new();
    for released in [&disks[leader..=leader], &disks[..]] {
        let started = Instant::now();
        while started.elapsed() < SLOW_SYNC {
            let delay = async { tokio::time::sleep(SLOW_SYNC / 10).await };
            confirmations.push(node.run(async { tokio::join!(node.group.confirm(), delay).0 }));
        }
        released.iter().for_each(|disk| disk.slow(false));
    }
    node.run(proposal).unwrap().unwrap();
    assert!(confirmations.iter().all(Result::is_ok), "{confirmations:?}");
    until("all members have the entry", || (0..3).all(|n| nodes.node(n).databases() == ["shop"]));
    assert_eq!([0, 1, 2].map(|n| nodes.node(n).leadership().term), [term; 3]);
}

/// A disk on which, once it is slow, the sync of a vote outlasts a candidate's election timeout.
#[derive(Default)]
struct SlowVotes(AtomicBool);

impl Hook for SlowVotes {
    fn handle(&self) -> Handle {
        Handle(0)
    }

    fn run(&self, _: Op, run: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        run()
    }

    fn sync(
        &self,
        _: Synced,
        _: SyncReason,
        _: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        if self.0.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(RaftConfig::default().election_max_ms + 100));
        }
        Ok(())
    }
}

/// Kills the leader after the disks of this many followers have become slow, and requires another one to commit.
fn fail_over_with_slow_votes(slow_followers: usize) {
    let mut nodes = Nodes::new(3, RaftConfig::default());
    let disks = [(); 3].map(|()| Arc::new(SlowVotes::default()));
    for (config, disk) in nodes.configs.iter_mut().zip(&disks) {
        config.log_disk = Disk::with_hook(disk.clone());
    }
    nodes.start_all();
    nodes.node(0).propose(Command::SetLevel { level: Level::KNOWN }).unwrap();

    let first = nodes.leader();
    for follower in 1..=slow_followers {
        disks[(first + follower) % 3].0.store(true, Ordering::Relaxed);
    }
    nodes.kill(first);
    nodes.node(nodes.leader()).propose(create_database("shop")).unwrap();
}

#[test]
fn o17_a_fast_candidate_waits_for_a_slow_voter() {
    fail_over_with_slow_votes(1);
}

#[test]
fn o17_a_leader_is_elected_although_every_vote_is_slow() {
    fail_over_with_slow_votes(2);
}

#[test]
fn retries_of_a_slow_proposal_append_no_further_entries() {
    let (nodes, disks) = start();
    let leader = nodes.leader();
    let node = nodes.node(leader);
    let before = node.propose(create_database("before")).unwrap();
    let request = Some(RequestId { client: 7, seq: 1 });
    let propose = || node.run(node.group.propose(create_database("shop"), request));

    (0..3).filter(|n| *n != leader).for_each(|follower| disks[follower].slow(true));
    let timed_out = propose();
    disks.iter().for_each(|disk| disk.slow(false));
    assert_eq!(timed_out, Err(ProposeError::Unknown));

    // The second of these retries arrives after the entry has been applied.
    assert_eq!(propose().unwrap().reply, Reply::Done);
    assert_eq!(propose().unwrap().reply, Reply::Done);
    let after = node.propose(create_database("after")).unwrap();
    assert_eq!(after.index, before.index + 2);
}

#[test]
fn a_leader_whose_disk_hangs_commits_through_its_followers() {
    let (nodes, disks) = start();
    let leader = nodes.leader();
    let node = nodes.node(leader);
    let term = node.leadership().term;

    disks[leader].slow(true);
    let proposal = node.propose(create_database("shop"));
    disks[leader].slow(false);

    proposal.unwrap();
    assert_eq!(node.databases(), ["shop"]);
    assert_eq!(node.leadership().term, term);
}

#[test]
fn o23_a_follower_abandons_a_leader_whose_entries_do_not_commit() {
    let (mut nodes, disks) = start();
    let leader = nodes.leader();
    let follower = (leader + 1) % 3;
    nodes.kill((leader + 2) % 3);
    until("the follower knows its leader", || nodes.node(follower).leadership().leader.is_some());

    disks[leader].slow(true);
    let group = nodes.node(leader).group.clone();
    let proposal = async move { group.propose(create_database("shop"), None).await };
    nodes.node(leader).handle().spawn(proposal);
    until("the follower has timed out", || nodes.node(follower).leadership().leader.is_none());
    let node = nodes.node(leader);
    let confirmation = node.run(node.group.confirm());
    disks[leader].slow(false);

    assert!(confirmation.is_ok(), "leases must continue while no other leader is elected");
    assert_eq!(nodes.node(follower).databases(), ["shop"]);
}

#[test]
fn a_voter_is_not_removed_if_the_remaining_majority_needs_a_hung_disk() {
    let (nodes, disks) = start();
    let leader = nodes.leader();
    let node = nodes.node(leader);
    let removal = MembershipChange::Remove(nodes.configs[(leader + 2) % 3].endpoint.clone());

    disks[(leader + 1) % 3].slow(true);
    let outcome = node.run(node.group.change_members(&removal));
    disks[(leader + 1) % 3].slow(false);

    let refusal = outcome.unwrap_err();
    assert!(refusal.text.contains("not a majority"), "{refusal}");
}

#[test]
fn a_follower_is_not_ready_while_its_disk_lacks_an_entry() {
    let (nodes, disks) = start();
    let leader = nodes.leader();
    let follower = (leader + 1) % 3;
    let readiness = || nodes.node(follower).run(nodes.node(follower).group.check_ready());

    disks[follower].slow(true);
    nodes.node(leader).propose(create_database("shop")).unwrap();
    let while_slow = readiness();
    disks[follower].slow(false);

    assert!(while_slow.is_err());
    until("the follower is ready", || readiness().is_ok());
}

#[test]
fn proposals_resume_if_the_successor_answers_but_does_not_catch_up() {
    let (nodes, disks) = start();
    let leader = nodes.leader();
    let node = nodes.node(leader);
    let successor = (leader + 1) % 3;
    let endpoint = &nodes.configs[successor].endpoint;
    node.propose(create_database("a")).unwrap();
    until("the successor has responded", || nodes.node(successor).databases() == ["a"]);

    disks[successor].slow(true);
    node.propose(create_database("b")).unwrap();
    let transfer = node.run(node.group.hand_over_because(&[endpoint], REASON));
    let proposal = node.propose(create_database("c"));
    disks[successor].slow(false);

    let refusal = transfer.unwrap_err();
    assert!(refusal.text.contains("has not stored the last entries"), "{refusal}");
    proposal.unwrap();
    assert_eq!(node.databases(), ["a", "b", "c"]);
}

#[test]
fn a_transfer_passes_over_a_voter_whose_disk_hangs_although_it_has_every_entry() {
    for offset in [1, 2] {
        let (nodes, disks) = start();
        let leader = nodes.leader();
        let node = nodes.node(leader);
        let hung = (leader + offset) % 3;
        node.propose(create_database("a")).unwrap();
        until("the voter is ready", || {
            let voter = nodes.node(hung);
            voter.run(voter.group.check_ready()).is_ok()
        });

        disks[hung].slow(true);
        let named =
            node.run(node.group.hand_over_because(&[&nodes.configs[hung].endpoint], REASON));
        let kept_role = node.leadership().here;
        let any = node.run(node.group.hand_over_because(&[], REASON));
        disks[hung].slow(false);

        assert!(named.unwrap_err().text.contains("check its disk") && kept_role);
        any.unwrap();
        until("the remaining voter leads", || nodes.leader() == 3 - leader - hung);
    }
}

#[test]
fn an_idle_nameserver_is_not_ready_while_its_disk_hangs() {
    let (nodes, disks) = start();
    let follower = (nodes.leader() + 1) % 3;
    let node = nodes.node(follower);
    let readiness = || node.run(node.group.check_ready());
    until("the follower is ready", || readiness().is_ok());

    disks[follower].slow(true);
    until("the follower notices its disk", || readiness() == Err(DISK_HANGS));
    disks[follower].slow(false);
    until("the follower is ready again", || readiness().is_ok());
}
