//! A quorum that is lost although enough nameservers are running.

use super::*;
use crate::readiness::BROKEN_LINKS;
use crate::readiness::{DISK_HANGS, LAGS};

const FOLLOWS: &str = "stela_raft_has_leader 1\n";
const LEADS_NO_QUORUM: &str = "stela_raft_has_leader 1\nstela_raft_quorum_silent_seconds 4\n";

/// Returns the facts about running nameservers, each given by its last index and further metrics. Only the `links`
/// work.
fn group(members: &[(u64, &str)], links: &[(usize, usize)]) -> Facts {
    let mut facts = Facts { leader_error: Some("timeout".into()), ..Facts::default() };
    for (member, (last_index, more)) in members.iter().enumerate() {
        let mut text =
            format!("stela_raft_last_term 1\nstela_raft_last_index {last_index}\n{more}");
        for peer in (0..members.len()).filter(|peer| *peer != member) {
            let is_up = links.contains(&(member, peer)) || links.contains(&(peer, member));
            text += &format!("stela_raft_peer_up{{peer=\"n{peer}\"}} {}\n", u8::from(is_up));
        }

        facts.nameservers.push(format!("n{member}"));
        facts.servers.insert(format!("n{member}"), Ok(ServerMetrics::parse(text, 0.0)));
    }
    facts
}

fn three_voters() -> Facts {
    let facts = healthy();
    let nameservers = facts.members.iter().map(|member| member.endpoint.clone()).collect();
    Facts { nameservers, ..facts }
}

fn quorum_finding(facts: &Facts) -> Finding {
    findings(facts).into_iter().find(|finding| finding.row == "no-majority").expect("a lost quorum")
}

#[test]
fn a_leader_that_holds_back_a_follower_is_named() {
    let members = [(9, LEADS_NO_QUORUM), (9, FOLLOWS), (8, ""), (8, ""), (1, "")];
    let finding = quorum_finding(&group(&members, &[(0, 1), (1, 2), (1, 3), (2, 3)]));

    assert_eq!(
        finding.title,
        "the nameservers have no quorum, although 5 of 5 are running; these links are down: \
         n0 and n2, n0 and n3, n0 and n4, n1 and n4, n2 and n4, n3 and n4"
    );
    assert!(finding.remedy.contains("stop the leader n0,"), "{}", finding.remedy);
}

#[test]
fn a_link_is_named_if_the_only_connected_member_has_an_old_log() {
    let members = [(9, LEADS_NO_QUORUM), (5, ""), (8, ""), (8, ""), (8, "")];
    let finding = quorum_finding(&group(&members, &[(1, 2), (1, 3), (1, 4)]));
    assert!(finding.remedy.ends_with("only the link from n2 to n3"), "{}", finding.remedy);
}

#[test]
fn an_election_that_can_succeed_needs_no_remedy() {
    let finding = quorum_finding(&group(&[(9, ""), (8, ""), (9, "")], &[(0, 1)]));
    assert!(finding.remedy.starts_with("an election takes"), "{}", finding.remedy);
}

#[test]
fn a_leader_that_answers_but_cannot_commit_has_no_quorum() {
    let mut facts = healthy();
    facts.members[0].leader = true;
    facts.servers.insert("n1:1".into(), Ok(ServerMetrics::parse(LEADS_NO_QUORUM.into(), 0.0)));
    assert!(quorum_finding(&facts).title.ends_with("leader n1:1 cannot commit changes"));

    facts.tables[0].partitions[0].serving = false;
    assert!(findings(&facts).iter().all(|finding| !finding.title.contains("not served")));
}

#[test]
fn a_hung_disk_and_a_link_between_followers_are_reported_despite_a_quorum() {
    let hangs = "stela_raft_has_leader 1\nstela_raft_sync_running_seconds 30\n";
    let mut facts = group(&[(9, FOLLOWS), (9, FOLLOWS), (8, hangs)], &[(0, 1), (0, 2)]);
    facts.leader_error = None;

    let warnings = findings(&facts).into_iter().filter(|finding| finding.row == "nameserver-down");
    let titles: Vec<String> = warnings.map(|finding| finding.title).collect();
    assert_eq!(
        titles,
        [
            "the disk of nameserver n2 hangs",
            "these links between the nameservers are down: n1 and n2"
        ]
    );
}

#[test]
fn a_stale_majority_is_not_told_to_wait_for_an_election() {
    let stale = "stela_raft_lacks_entries 1\n";
    let finding = quorum_finding(&group(&[(5, stale), (4, stale), (9, "")], &[(0, 1)]));
    assert!(finding.title.ends_with("n0 and all that it reaches lack committed metadata"));
    assert!(finding.remedy.ends_with("has-a-stale-disk"), "{}", finding.remedy);
}

#[test]
fn a_voter_that_does_not_catch_up_is_reported() {
    let facts = Facts { unready: [("n2:1".into(), LAGS.into())].into(), ..three_voters() };
    let titles: Vec<String> = findings(&facts).into_iter().map(|finding| finding.title).collect();
    assert_eq!(titles, ["nameserver n2:1 answers the leader, but has not caught up"]);
}

#[test]
fn a_link_that_only_the_readiness_check_reveals_is_reported() {
    let unready = [("n2:1".into(), format!("{BROKEN_LINKS}n2:1 to n3:1"))].into();
    let facts = Facts { unready, ..three_voters() };
    let titles: Vec<String> = findings(&facts).into_iter().map(|finding| finding.title).collect();
    assert_eq!(titles, ["these links between the nameservers are down: n2:1 to n3:1"]);
}

#[test]
fn a_link_that_is_down_in_one_direction_is_reported_if_its_source_is_not_ready() {
    let mut facts = three_voters();
    let cut_off = format!("{FOLLOWS}stela_raft_peer_up{{peer=\"n1:1\"}} 0\n");
    facts.servers.insert("n1:1".into(), Ok(ServerMetrics::parse(FOLLOWS.into(), 0.0)));
    facts.servers.insert("n2:1".into(), Ok(ServerMetrics::parse(cut_off, 0.0)));
    let names_link = |facts: &Facts| {
        findings(facts).iter().any(|finding| finding.title.ends_with("down: n2:1 to n1:1"))
    };
    assert!(!names_link(&facts));

    facts.unready.insert("n2:1".into(), LAGS.into());
    assert!(names_link(&facts));
}

#[test]
fn an_idle_group_has_no_quorum_if_most_disks_hang() {
    let mut facts = three_voters();
    for endpoint in ["n2:1", "n3:1"] {
        facts.servers.insert(endpoint.into(), Ok(ServerMetrics::parse(FOLLOWS.into(), 0.0)));
        facts.unready.insert(endpoint.into(), DISK_HANGS.into());
    }
    assert!(
        quorum_finding(&facts).title.starts_with("the nameservers have no quorum: the disks of")
    );
}

#[test]
fn an_entry_that_does_not_commit_during_the_checks_is_a_lost_quorum() {
    let mut facts = three_voters();
    facts.members[0].leader = true;
    let set_indexes = |facts: &mut Facts, endpoint: &str, last: u64, applied: u64| {
        let indexes = format!("stela_raft_last_index {last}\nstela_raft_applied_index {applied}\n");
        facts.servers.insert(endpoint.into(), Ok(ServerMetrics::parse(indexes, 0.0)));
    };
    set_indexes(&mut facts, "n1:1", 9, 7);
    set_indexes(&mut facts, "n2:1", 7, 7);
    assert_eq!(facts.uncommitted_index(), Some(8.0));

    let seconds = std::time::Duration::from_secs;
    assert!(!facts.is_stalled_at(8.0, seconds(1)));
    facts.has_stalled_entry = facts.is_stalled_at(8.0, seconds(3));
    assert!(quorum_finding(&facts).title.starts_with("the nameservers have no quorum"));

    // Another leader has replaced the entries with its own.
    set_indexes(&mut facts, "n2:1", 8, 8);
    assert!(!facts.is_stalled_at(8.0, seconds(3)));
}
