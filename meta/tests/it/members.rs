//! Tests of adding, removing, moving and replacing nameservers.

use std::time::{Duration, Instant};

use stela_meta::raft::membership::voters::MembershipChange;
use stela_meta::raft::recovery;
use stela_meta::{Config, RaftConfig, StartError};
use stela_meta_state::command::Command;
use stela_proto::nameserver::ChangeMembersRequest;
use stela_proto::nameserver::change_members_request::Change;
use stela_types::code::Code;
use stela_types::level::Level;

use crate::control::{Cluster, LEASE_MS};
use crate::nodes::{Nodes, REASON, create_database, start, until};
use crate::storage::copy_dir;

/// Long enough that another nameserver would be elected if the leader sent no heartbeats.
const STABLE_LEADERSHIP_PERIOD: Duration = Duration::from_secs(2);

impl Nodes {
    /// Moves a stopped nameserver to another port, and updates the nameserver lists of the `informed` members. Returns
    /// the new endpoint.
    fn move_to(&mut self, n: usize, port: u16, informed: &[usize]) -> String {
        let old = self.configs[n].endpoint.clone();
        let (host, _) = old.rsplit_once(':').unwrap();
        let new = format!("{host}:{port}");
        self.configs[n].endpoint.clone_from(&new);
        for at in informed {
            for endpoint in &mut self.configs[*at].nameservers {
                if *endpoint == old {
                    endpoint.clone_from(&new);
                }
            }
        }
        new
    }

    /// Starts an additional nameserver with an empty directory, and returns its index.
    fn add(&mut self, port: u16) -> usize {
        let first = self.configs[0].clone();
        let endpoint = first.endpoint.replace(":7001", &format!(":{port}"));
        let nameservers = first.nameservers.iter().cloned().chain([endpoint.clone()]).collect();
        let dir = self.path(&port.to_string());
        self.configs.push(Config { endpoint, nameservers, dir, bootstrap: false, ..first });
        self.running.push(None);
        self.start_all();
        self.configs.len() - 1
    }

    /// Returns the addresses of the voters, as the leader sees them.
    fn voters(&self) -> Vec<String> {
        let mut members = Vec::new();
        until("the leader shows its members", || {
            let leader = self.node(self.leader());
            leader.run(leader.group.committed_members()).map(|seen| members = seen).is_ok()
        });
        members.into_iter().filter(|m| m.voter).map(|m| m.endpoint).collect()
    }

    /// Requests a membership change at the leader, and retries until it succeeds.
    fn change_membership(&self, change: &MembershipChange) {
        until(&format!("{change:?}"), || {
            let leader = self.node(self.leader());
            leader.run(leader.group.change_members(change)).is_ok()
        });
    }
}

#[test]
fn wiped_nameserver_joins_through_a_leader_that_its_list_does_not_name() {
    let mut nodes = Nodes::ready(3, RaftConfig::default());
    let added = nodes.add(7004);
    let endpoint = nodes.configs[added].endpoint.clone();
    let leader = nodes.node(nodes.leader());
    let promotion = MembershipChange::Promote(endpoint.clone());
    until("it votes", || leader.run(leader.group.change_members(&promotion)).is_ok());
    leader.run(leader.group.hand_over_because(&[&endpoint], REASON)).unwrap();

    nodes.stop(0);
    std::fs::rename(nodes.dir(0), nodes.path("wiped")).unwrap();
    nodes.start_all();
    assert!(nodes.node(0).group.node().is_some());
    assert_eq!(nodes.leader(), added);
}

#[test]
fn leader_without_a_quorum_gives_no_hint() {
    let mut nodes = Nodes::ready(3, RaftConfig::default());
    let leader = nodes.leader();
    let group = nodes.node(leader).group.clone();
    assert_eq!(group.leader_hint(), nodes.configs[leader].endpoint);

    nodes.kill((leader + 1) % 3);
    nodes.kill((leader + 2) % 3);
    until("the leader no longer names itself", || group.leader_hint().is_empty());
    assert!(nodes.node(leader).leadership().here);
}

#[test]
fn wiped_nameserver_joins_as_a_new_member_and_replaces_the_old_one() {
    let mut nodes = Nodes::ready(3, RaftConfig::default());
    let leader = nodes.leader();
    let wiped = (leader + 1) % 3;
    nodes.node(leader).propose(create_database("a")).unwrap();
    let old = nodes.node(wiped).group.node().unwrap();

    nodes.stop(wiped);
    std::fs::rename(nodes.dir(wiped), nodes.path("wiped")).unwrap();
    nodes.start_all();
    let new = nodes.node(wiped).group.node().unwrap();
    assert!(new != old && new.0 > 7, "{new} is a node ID that was used before");
    until("the new member has replaced the old voter", || {
        let voters = nodes.node(leader).group.voters();
        voters.len() == 3 && voters.contains(&new.0) && !voters.contains(&old.0)
    });

    // The new member is now needed for a quorum.
    nodes.kill(leader);
    assert_eq!(nodes.node(wiped).databases(), ["a"]);
    assert!(nodes.node(nodes.leader()).propose(create_database("b")).is_ok());
    nodes.start_all();

    // The old directory no longer belongs to a member.
    nodes.stop(wiped);
    std::fs::rename(nodes.dir(wiped), nodes.path("new")).unwrap();
    std::fs::rename(nodes.path("wiped"), nodes.dir(wiped)).unwrap();
    nodes.start(wiped);
    let error = nodes.running[wiped].take().unwrap().wait_for_failure();
    assert!(matches!(error, StartError::Removed { .. }), "{error}");
}

#[test]
fn group_recovers_when_all_addresses_have_changed() {
    let mut nodes = Nodes::ready(3, RaftConfig::default());
    nodes.node(0).propose(create_database("a")).unwrap();
    (0..3).for_each(|n| nodes.stop(n));
    let moved = [0, 1, 2].map(|n| nodes.move_to(n, 7101 + n as u16, &[0, 1, 2]));
    nodes.start_all();
    assert_eq!(nodes.node(0).databases(), ["a"]);
    until("the members have the new addresses", || {
        (0..3).all(|n| {
            let members = nodes.node(n).group.members();
            members.into_iter().map(|(_, endpoint)| endpoint).eq(moved.iter().cloned())
        })
    });
}

#[test]
fn moved_member_is_found_by_members_with_outdated_lists() {
    let mut nodes = Nodes::ready(3, RaftConfig::default());
    let leader = nodes.leader();
    let moving = (leader + 1) % 3;
    nodes.stop(moving);
    let moved = nodes.move_to(moving, 7109, &[moving]);
    nodes.start_all();
    assert!(nodes.node(moving).propose(create_database("a")).is_ok());
    until("the leader has stored the address", || nodes.voters().contains(&moved));
    // Without the third member, the moved one is needed for a quorum.
    nodes.kill((leader + 2) % 3);
    assert_eq!(nodes.node(leader).databases(), ["a"]);
}

#[test]
fn copied_directory_is_rejected_while_the_original_runs() {
    let mut nodes = Nodes::ready(1, RaftConfig::default());
    nodes.stop(0);
    crate::storage::copy_dir(&nodes.dir(0), &nodes.path("copy"));
    let original = nodes.configs[0].endpoint.clone();
    nodes.start_all();
    let copy = nodes.move_to(0, 7108, &[]);
    let config = Config {
        dir: nodes.path("copy"),
        nameservers: vec![original.clone(), copy],
        ..nodes.configs[0].clone()
    };
    let refused = start(&config).err().expect("the start must fail").to_string();
    assert!(refused.contains(&original) && refused.contains("is a copy"), "{refused}");
}

#[test]
fn group_grows_to_three_members_and_shrinks_to_one() {
    let mut nodes = Nodes::ready(1, RaftConfig::default());
    let first = nodes.configs[0].endpoint.clone();
    nodes.node(0).propose(create_database("a")).unwrap();

    for port in [7002, 7003] {
        let n = nodes.add(port);
        nodes.change_membership(&MembershipChange::Promote(nodes.configs[n].endpoint.clone()));
    }
    assert_eq!(nodes.voters().len(), 3);

    // The new members have a quorum without the first one.
    nodes.kill(0);
    assert!(nodes.node(nodes.leader()).propose(create_database("b")).is_ok());
    nodes.start_all();

    let next = nodes.configs[1].endpoint.clone();
    if nodes.leader() != 1 {
        let leader = nodes.node(nodes.leader());
        leader.run(leader.group.hand_over_because(&[&next], REASON)).unwrap();
    }
    assert_eq!(nodes.leader(), 1);

    // Remove the leader itself and one other member.
    nodes.change_membership(&MembershipChange::Remove(next));
    nodes.change_membership(&MembershipChange::Remove(nodes.configs[2].endpoint.clone()));
    until("one member is left", || nodes.node(0).group.members().len() == 1);
    for n in [1, 2] {
        let error = nodes.running[n].take().unwrap().wait_for_failure();
        assert!(matches!(error, StartError::Removed { .. }), "{error}");
    }
    assert_eq!(nodes.voters(), [first]);
    assert_eq!(nodes.node(0).databases(), ["a", "b"]);
}

/// A transfer may be canceled at any time, for example by a timeout.
#[test]
fn member_can_still_lead_after_a_cancelled_leadership_transfer() {
    let nodes = Nodes::ready(3, RaftConfig::default());
    let first = nodes.leader();
    let node = nodes.node(first);

    let is_pending = node.run(async {
        let mut request = std::pin::pin!(node.group.hand_over_because(&[], REASON));
        futures::poll!(request.as_mut()).is_pending()
    });
    assert!(is_pending, "the transfer waits for the next leader");

    let endpoint = &nodes.configs[first].endpoint;
    until("the member stays leader for several election timeouts", || {
        let leader = nodes.leader();
        if leader != first {
            // The transfer may fail because an election is in progress.
            let _ = nodes
                .node(leader)
                .run(nodes.node(leader).group.hand_over_because(&[endpoint], REASON));
            return false;
        }
        let mut leadership = node.group.leadership();
        leadership.mark_unchanged();
        let changed =
            async { tokio::time::timeout(STABLE_LEADERSHIP_PERIOD, leadership.changed()).await };
        node.leadership().here && node.run(changed).is_err()
    });
}

#[test]
fn a_transfer_passes_over_a_voter_that_has_just_failed() {
    for offset in [1, 2] {
        let mut nodes = Nodes::ready(3, RaftConfig::default());
        let leader = nodes.leader();
        let failed = (leader + offset) % 3;
        let endpoint = nodes.configs[failed].endpoint.clone();
        nodes.node(leader).propose(create_database("a")).unwrap();
        until("the voter has responded", || nodes.node(failed).databases() == ["a"]);

        nodes.kill(failed);
        let node = nodes.node(leader);
        node.propose(create_database("b")).unwrap();
        let refusal = node.run(node.group.hand_over_because(&[&endpoint], REASON)).unwrap_err();
        assert!(refusal.text.contains("does not answer"), "{refusal}");

        node.run(node.group.hand_over_because(&[], REASON)).unwrap();
        until("the remaining voter leads", || nodes.leader() == 3 - leader - failed);
    }
}

#[test]
fn the_retry_of_a_transfer_does_not_transfer_again() {
    let cluster = Cluster::start(3, 0);
    let admin = cluster.client.admin();
    let leader = || {
        let members = cluster.block_on(admin.members()).unwrap().members;
        members.into_iter().find(|member| member.leader).unwrap().endpoint
    };
    let transfer = |from: &str, to: &str| {
        let request = ChangeMembersRequest {
            change: Change::Lead.into(),
            endpoint: to.to_owned(),
            instead_of: from.to_owned(),
        };
        cluster.block_on(admin.change_members(request))
    };

    let first = leader();
    until("the leader hands over", || transfer(&first, "").is_ok());
    let second = leader();
    assert_ne!(second, first);

    for to in ["", &second] {
        transfer(&first, to).unwrap();
        assert_eq!(leader(), second);
    }

    let refusal = transfer(&second, &second).unwrap_err();
    assert!(refusal.text.contains("leads already"), "{refusal}");

    let refusal = transfer(&first, "absent:1").unwrap_err();
    assert_eq!(refusal.code, Code::SetFailed, "{refusal}");
}

#[test]
fn a_dead_member_of_a_distant_group_is_removed_within_one_attempt_of_a_released_client() {
    let nodes = Nodes::new(3, RaftConfig::default().with_round_trip(300));
    let mut cluster = Cluster::on_nodes(nodes, LEASE_MS, 0);
    let admin = cluster.client.admin();
    let members = cluster.block_on(admin.members()).unwrap().members;
    let dead = members.into_iter().find(|member| !member.leader).unwrap().endpoint;

    let position = cluster.nameservers.iter().position(|other| other.endpoint == dead).unwrap();
    cluster.nameservers.remove(position).kill();
    until("the leader has noticed the failure", || {
        let members = cluster.block_on(admin.members()).unwrap().members;
        members.iter().any(|member| member.endpoint == dead && !member.answers)
    });

    // Released clients abandon an attempt after 8 s, of which the round trips of a real network take over 2 s.
    let started_at = Instant::now();
    let removal = ChangeMembersRequest {
        change: Change::Remove.into(),
        endpoint: dead,
        ..Default::default()
    };
    cluster.block_on(admin.change_members(removal)).unwrap();
    assert!(started_at.elapsed() < Duration::from_secs(6), "{:?}", started_at.elapsed());
}

#[test]
fn sole_survivor_recovers_with_its_own_state() {
    let mut nodes = Nodes::ready(3, RaftConfig::default());
    nodes.node(0).propose(create_database("a")).unwrap();
    until("the survivor has the entry", || nodes.node(2).databases() == ["a"]);
    (0..3).for_each(|n| nodes.kill(n));

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let dir = nodes.dir(2);
    let mut survivor = None;
    until("the survivor's directory is unlocked", || {
        survivor = runtime.block_on(recovery::inspect_directory(&dir)).ok();
        survivor.is_some()
    });
    assert_eq!(survivor.unwrap().others.len(), 2);

    let refused = runtime.block_on(recovery::recover(&dir)).unwrap_err().to_string();
    assert!(refused.contains("format level 1"), "{refused}");

    // The rejected recovery has changed nothing.
    nodes.start_all();
    let raise = Command::SetLevel { level: Level::KNOWN };
    nodes.node(0).propose(raise).unwrap();
    until("the survivor has the new level", || {
        nodes.node(2).databases();
        nodes.node(2).group.store().read(|s| s.level) == Level::KNOWN
    });

    (0..3).for_each(|n| nodes.stop(n));
    runtime.block_on(recovery::recover(&dir)).unwrap();
    nodes.start(2);
    nodes.node(2).await_ready();
    assert_eq!(nodes.node(2).databases(), ["a"]);
    assert_eq!(nodes.node(2).group.members().len(), 1);
    assert!(nodes.node(2).propose(create_database("b")).is_ok());

    // A member of the old Raft group returns after the recovery.
    nodes.start(0);
    let error = nodes.running[0].take().unwrap().wait_for_failure();
    assert!(matches!(error, StartError::Removed { .. }), "{error}");

    nodes.stop(2);
    nodes.start(2);
    nodes.node(2).await_ready();
    assert_eq!(nodes.node(2).databases(), ["a", "b"]);
}

#[test]
fn the_next_nameserver_can_stop_as_soon_as_a_wiped_one_is_ready() {
    let mut nodes = Nodes::ready(3, RaftConfig::default());
    let leader = nodes.leader();
    let wiped = (leader + 1) % 3;
    nodes.stop(wiped);
    std::fs::remove_dir_all(nodes.dir(wiped)).unwrap();
    nodes.start(wiped);

    until("the wiped nameserver is ready", || {
        nodes.node(wiped).run(nodes.node(wiped).group.check_ready()).is_ok()
    });
    nodes.kill(leader);
    nodes.node(wiped).propose_as(create_database("shop"), 1, 1).unwrap();
}

/// Without tablets, nothing tells the two replaced members that they must not elect a leader.
#[test]
fn replaced_members_that_return_from_disk_snapshots_cannot_lead_a_current_member() {
    let mut nodes = Nodes::ready(3, RaftConfig::default());
    let replaced = [0, 1];
    let current = 2;
    for n in replaced {
        nodes.stop(n);
        copy_dir(&nodes.dir(n), &nodes.path(&format!("image{n}")));
        nodes.start_all();
    }

    let spares = [7004, 7005].map(|port| nodes.add(port));
    for (old, new) in replaced.into_iter().zip(spares) {
        let [old_endpoint, new_endpoint] = [old, new].map(|n| nodes.configs[n].endpoint.clone());
        nodes
            .change_membership(&MembershipChange::Replace { old: old_endpoint, new: new_endpoint });
        nodes.kill(old);
    }
    nodes.node(current).propose_as(create_database("current"), 1, 1).unwrap();
    assert_eq!(nodes.node(current).databases(), ["current"]);
    for n in spares.into_iter().chain([current]) {
        nodes.stop(n);
    }

    for n in replaced {
        std::fs::remove_dir_all(nodes.dir(n)).unwrap();
        copy_dir(&nodes.path(&format!("image{n}")), &nodes.dir(n));
        nodes.start(n);
    }
    nodes.node(0).await_ready();

    // The stale leader's term is the highest, and its messages reach the current member first.
    nodes.start(current);
    let mut leadership = nodes.node(current).group.leadership();
    let changed =
        async { tokio::time::timeout(STABLE_LEADERSHIP_PERIOD, leadership.changed()).await };
    let _ = nodes.node(current).run(changed);
    nodes.start_all();
    assert_eq!(nodes.node(current).databases(), ["current"]);
}
