//! Turns a nameserver with an empty directory into a Raft member. The nameserver either bootstraps a new group with the
//! others in `--nameservers`, or is added by an existing group.
//!
//! **Invariants**
//! * Only the first nameserver of the sorted list bootstraps a group. It does so only if, within one polling round,
//!   every other nameserver reports an empty directory, the same list, and the `--bootstrap` flag. The others join once
//!   a peer reports that their directory is in the membership. There is therefore only one first log entry, even if
//!   nameservers are wiped or restarted in the meantime.
//! * While a cluster is new, only nameservers with the same [initial access policy](crate::initial_access) form it.
//! * Once any listed nameserver belongs to a group, an empty directory never bootstraps another. It waits to be added
//!   to the membership.
//! * The node ID is persisted before any message is sent or accepted under that ID. The directory counts as empty until
//!   the first vote or entry is written. After a crash before that write the nameserver reports an empty directory;
//!   after a later crash it is a member.
//! * The reason for waiting is logged when it changes, and otherwise only at long intervals.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use stela_proto::raft as pb;
use stela_types::level::Level;
use tokio::time::Instant;

use crate::config::{Config, initial_policy};
use crate::error::StartError;
use crate::identity::Identity;
use crate::raft::network::channels::Channels;
use crate::raft::network::introduce::{PeerReplies, introduce_to_peers};
use crate::raft::node::RaftNode;
use crate::raft::types::Peer;

/// The delay between two rounds of polling the other nameservers.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The interval at which an unchanged reason for waiting is logged again.
const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The remedy for nameservers that disagree about the initial access policy.
const SAME_ACCESS_REMEDY: &str =
    "give all nameservers the same --admin_password_file, --admin_user and --bootstrap_tls";

/// The next action of a nameserver with an empty directory.
#[derive(Clone, PartialEq, Eq, Debug)]
enum BootstrapStep {
    /// Bootstrap a new group with these members.
    Bootstrap(BTreeMap<u64, Peer>),
    /// Join the existing group with this node ID.
    Join(u64),
    /// Wait, for this reason.
    Wait(String),
}

/// Checks, before anything is written, that the other nameservers belong to the same cluster. Unreachable nameservers
/// are ignored.
///
/// # Errors
/// Fails if a nameserver belongs to another cluster, the group uses a format level that this version does not support,
/// or another process is running with a copy of this directory.
pub async fn check_cluster(config: &Config, identity: Option<&Identity>) -> Result<(), StartError> {
    // The node ID is 0 until the directory becomes a member of a group.
    let member = identity.filter(|identity| identity.node != 0);
    let dir_uuid = member.map(|identity| identity.dir_uuid.clone()).unwrap_or_default();
    let cluster = config.cluster.clone();
    let channels = Channels::new(&config.raft);
    let request = pb::IntroduceRequest {
        from: Some(pb::Identity { cluster, dir_uuid: dir_uuid.clone(), ..Default::default() }),
        ..Default::default()
    };

    let mut answers = introduce_to_peers(&channels, peer_endpoints(config), &request).await;
    check_peer_replies(config, &answers)?;
    let Some(identity) = member else { return Ok(()) };

    // Another process with this directory may still be running at a previous address.
    let recorded_endpoints = answers.values().flatten().map(|answer| answer.known_at.clone());
    let previous_endpoints: BTreeSet<String> = recorded_endpoints
        .chain([identity.endpoint.clone()])
        .filter(|endpoint| {
            !endpoint.is_empty() && *endpoint != config.endpoint && !answers.contains_key(endpoint)
        })
        .collect();
    answers.extend(introduce_to_peers(&channels, previous_endpoints, &request).await);

    let has_same_directory = |answer: &Option<pb::IntroduceReply>| {
        answer.as_ref().is_some_and(|answer| answer.dir_uuid == dir_uuid)
    };
    match answers.into_iter().find(|(_, answer)| has_same_directory(answer)) {
        Some((endpoint, _)) => Err(StartError::InUse { dir: config.dir.clone(), endpoint }),
        None => Ok(()),
    }
}

/// Returns the configured nameservers other than this one.
fn peer_endpoints(config: &Config) -> BTreeSet<String> {
    config.list().into_iter().filter(|endpoint| *endpoint != config.endpoint).collect()
}

/// Waits until this empty directory is a member of a group, then starts the Raft node.
///
/// # Errors
/// Fails if the nameserver list is invalid, a disk write fails, or the Raft node cannot start.
pub async fn become_member(
    node: &Arc<RaftNode>,
    config: &Config,
    identity: &Identity,
) -> Result<(), StartError> {
    let channels = node.channels().clone();
    let mut last_logged = Instant::now();
    loop {
        let request = pb::IntroduceRequest {
            from: Some(pb::Identity {
                cluster: config.cluster.clone(),
                dir_uuid: identity.dir_uuid.clone(),
                ..Default::default()
            }),
            nameservers: config.list().into_iter().collect(),
            bootstrap: config.bootstrap,
            endpoint: config.endpoint.clone(),
            level: Level::KNOWN.0,
            ..Default::default()
        };
        let answers = introduce_to_peers(&channels, peer_endpoints(config), &request).await;
        check_peer_replies(config, &answers)?;

        // Only the leader adds a learner, and it may have joined the group after this list was written.
        let leaders = answers.values().flatten().map(|answer| answer.leader.clone());
        let mut unlisted_leaders: BTreeSet<String> = leaders.collect();
        unlisted_leaders.retain(|leader| !leader.is_empty() && !config.list().contains(leader));
        introduce_to_peers(&channels, unlisted_leaders, &request).await;

        match next_step(config, identity, &answers)? {
            BootstrapStep::Bootstrap(members) => {
                let own_id = members
                    .iter()
                    .find(|(_, peer)| peer.dir_uuid == identity.dir_uuid)
                    .map_or(0, |(id, _)| *id);
                tracing::info!(
                    cluster = config.cluster,
                    members = members.len(),
                    "bootstrapping the nameserver group"
                );

                node.mark_fresh_directory();
                start(node, own_id).await?;
                return node.bootstrap(members).await;
            }
            BootstrapStep::Join(id) => {
                tracing::info!(cluster = config.cluster, id, "joining the group of nameservers");
                // The policy of an existing cluster applies, even if it leaves the cluster open.
                if answers.values().flatten().all(|answer| answer.initial_access.is_empty()) {
                    config.guard.policy_freshness.set_expects_authentication(false);
                }
                return start(node, id).await;
            }
            BootstrapStep::Wait(reason) => {
                if node.set_waiting(reason.clone()) || last_logged.elapsed() > WAIT_LOG_INTERVAL {
                    tracing::warn!(endpoint = config.endpoint, "waits: {reason}");
                    last_logged = Instant::now();
                }
            }
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Persists the initial access policy and the node ID, then starts the Raft node.
async fn start(node: &Arc<RaftNode>, id: u64) -> Result<(), StartError> {
    initial_policy::store(&node.config().dir, node.config().initial_access.as_ref())?;
    node.owner().change(|identity| identity.node = id)?;
    node.start(id).await
}

/// Checks that all peers that replied belong to this cluster, and use a format level that this version supports.
fn check_peer_replies(config: &Config, answers: &PeerReplies) -> Result<(), StartError> {
    for (endpoint, answer) in answers {
        if let Some(answer) = answer
            && answer.cluster != config.cluster
        {
            return Err(StartError::OtherCluster {
                endpoint: endpoint.clone(),
                theirs: answer.cluster.clone(),
                ours: config.cluster.clone(),
            });
        }
    }

    let levels = answers.values().flatten().map(|answer| Level::of_message(answer.level));
    match levels.max() {
        Some(level) if level > Level::KNOWN => Err(StartError::TooOld { level }),
        _ => Ok(()),
    }
}

/// Decides what this empty directory does next, given one round of replies.
fn next_step(
    config: &Config,
    identity: &Identity,
    answers: &PeerReplies,
) -> Result<BootstrapStep, StartError> {
    let responders = || {
        answers
            .iter()
            .filter_map(|(endpoint, answer)| answer.as_ref().map(|answer| (endpoint, answer)))
    };

    // A group that has assigned this directory a node ID takes precedence over any bootstrap.
    if let Some((endpoint, answer)) = responders().find(|(_, answer)| answer.admitted != 0) {
        let is_forming_with_policy = !answer.initial_access.is_empty();
        if is_forming_with_policy && let Some(mismatch) = access_mismatch(config, answer) {
            return Ok(BootstrapStep::Wait(format!("{endpoint} {mismatch}")));
        }
        return Ok(BootstrapStep::Join(answer.admitted));
    }

    // A nameserver that is listed under two addresses must not become two members.
    let mut endpoint_by_uuid =
        BTreeMap::from([(identity.dir_uuid.as_str(), config.endpoint.as_str())]);
    for (endpoint, answer) in responders() {
        if let Some(duplicate) = endpoint_by_uuid.insert(&answer.dir_uuid, endpoint) {
            return Err(StartError::Config(format!(
                "{duplicate} and {endpoint} are the same nameserver; name each one once in --nameservers"
            )));
        }
    }

    if let Some((endpoint, _)) =
        responders().find(|(_, answer)| answer.state() == pb::DirState::Group)
    {
        return Ok(BootstrapStep::Wait(format!(
            "{endpoint} has a group already; this empty directory comes in as a learner when the group's leader takes it in"
        )));
    }
    if !config.bootstrap {
        return Ok(BootstrapStep::Wait("the directory is empty and no group takes it in; to found one, start it with --bootstrap".into()));
    }

    // Every peer must consent in this round, and only the first nameserver of the list then acts.
    let list = config.list();
    let mut reasons = Vec::new();
    for (endpoint, answer) in answers {
        if let Some(obstacle) = bootstrap_obstacle(config, &list, answer.as_ref()) {
            reasons.push(format!("{endpoint} ({obstacle})"));
        }
    }

    if !reasons.is_empty() {
        return Ok(BootstrapStep::Wait(format!(
            "to found the group it waits for {}",
            reasons.join(", ")
        )));
    }

    match list.first() {
        Some(first) if *first != config.endpoint => {
            Ok(BootstrapStep::Wait(format!("{first} is about to found the group")))
        }
        _ => Ok(BootstrapStep::Bootstrap(members(config, identity, answers))),
    }
}

/// Describes why a peer does not consent to bootstrapping the nameservers in `list`. Returns `None` if it consents.
fn bootstrap_obstacle(
    config: &Config,
    list: &BTreeSet<String>,
    answer: Option<&pb::IntroduceReply>,
) -> Option<String> {
    let Some(answer) = answer else {
        let silence = if config.guard.has_peer_credentials() {
            "does not answer, or does not accept this nameserver's certificate or --peer_secrets"
        } else {
            "does not answer"
        };
        return Some(silence.to_owned());
    };

    let peer_list: BTreeSet<String> = answer.nameservers.iter().cloned().collect();
    if peer_list != *list {
        return Some(format!("was started with the list {}", Vec::from_iter(peer_list).join(",")));
    }

    // A peer with an initial access policy sends its fingerprint in place of the flag.
    if !answer.bootstrap && answer.initial_access.is_empty() {
        return Some("was started without --bootstrap".to_owned());
    }
    access_mismatch(config, answer)
}

/// Describes how a peer's initial access policy differs from this nameserver's, if it does.
fn access_mismatch(config: &Config, answer: &pb::IntroduceReply) -> Option<String> {
    let difference = match (config.initial_fingerprint(), &answer.initial_access[..]) {
        (ours, theirs) if ours == theirs => return None,
        (_, []) => "was started without --admin_password_file",
        ([], _) => "was started with --admin_password_file, unlike this nameserver",
        _ => "has another administrator, password or --bootstrap_tls",
    };
    Some(format!("{difference}: {SAME_ACCESS_REMEDY}"))
}

/// Returns the members of a new group, numbered from 1 in endpoint order.
fn members(config: &Config, identity: &Identity, answers: &PeerReplies) -> BTreeMap<u64, Peer> {
    // Every peer has replied by now, so the only endpoint without a reply is this nameserver's own.
    let uuid = |endpoint: &String| match answers.get(endpoint) {
        Some(Some(answer)) => answer.dir_uuid.clone(),
        _ => identity.dir_uuid.clone(),
    };
    let peers =
        config.list().into_iter().map(|endpoint| Peer { dir_uuid: uuid(&endpoint), endpoint });
    (1..).zip(peers).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(own: &str) -> Config {
        let list = ["c:1", "a:1", "b:1"].map(String::from).to_vec();
        Config { bootstrap: true, ..Config::new(own.into(), list, "/nowhere".into(), "c".into()) }
    }

    fn empty(uuid: &str) -> pb::IntroduceReply {
        pb::IntroduceReply {
            cluster: "c".into(),
            dir_uuid: uuid.into(),
            nameservers: ["b:1", "c:1", "a:1"].map(String::from).to_vec(),
            bootstrap: true,
            ..Default::default()
        }
    }

    fn answers(of: &[(&str, Option<pb::IntroduceReply>)]) -> PeerReplies {
        of.iter().map(|(e, a)| ((*e).to_owned(), a.clone())).collect()
    }

    fn step(own: &str, of: &[(&str, Option<pb::IntroduceReply>)]) -> BootstrapStep {
        let config = config(own);
        let identity = Identity { dir_uuid: format!("u{own}"), ..Identity::generate(&config) };
        next_step(&config, &identity, &answers(of)).unwrap()
    }

    fn waits_for(step: &BootstrapStep, text: &str) {
        assert!(
            matches!(step, BootstrapStep::Wait(what) if what.contains(text)),
            "{step:?} does not name {text}"
        );
    }

    #[test]
    fn first_nameserver_bootstraps_when_all_peers_are_empty_and_agree() {
        let BootstrapStep::Bootstrap(members) =
            step("a:1", &[("b:1", Some(empty("ub"))), ("c:1", Some(empty("uc")))])
        else {
            panic!("not founded")
        };
        let shown: Vec<_> =
            members.iter().map(|(id, p)| (*id, p.endpoint.as_str(), p.dir_uuid.as_str())).collect();
        assert_eq!(shown, [(1, "a:1", "ua:1"), (2, "b:1", "ub"), (3, "c:1", "uc")]);
        waits_for(
            &step("b:1", &[("a:1", Some(empty("ua"))), ("c:1", Some(empty("uc")))]),
            "a:1 is about to found",
        );
    }

    #[test]
    fn wait_reason_names_the_blocking_peer() {
        waits_for(
            &step("a:1", &[("b:1", Some(empty("ub"))), ("c:1", None)]),
            "c:1 (does not answer)",
        );
        let other =
            pb::IntroduceReply { nameservers: vec!["a:1".into(), "b:1".into()], ..empty("uc") };
        waits_for(
            &step("a:1", &[("b:1", Some(empty("ub"))), ("c:1", Some(other))]),
            "c:1 (was started with the list a:1,b:1)",
        );
        let plain = pb::IntroduceReply { bootstrap: false, ..empty("uc") };
        waits_for(
            &step("a:1", &[("b:1", Some(empty("ub"))), ("c:1", Some(plain))]),
            "c:1 (was started without",
        );
    }

    #[test]
    fn a_nameserver_without_the_initial_policy_neither_bootstraps_nor_joins() {
        let secured = pb::IntroduceReply {
            initial_access: (0..32).collect(),
            bootstrap: false,
            ..empty("uc")
        };
        let accepting = pb::IntroduceReply { admitted: 1, ..secured.clone() };
        for answer in [secured, accepting] {
            let step = step("a:1", &[("b:1", Some(empty("ub"))), ("c:1", Some(answer))]);
            waits_for(&step, "was started with --admin_password_file");
        }
    }

    #[test]
    fn does_not_bootstrap_when_a_group_exists() {
        let group = pb::IntroduceReply { state: pb::DirState::Group.into(), ..empty("uc") };
        waits_for(
            &step("a:1", &[("b:1", Some(empty("ub"))), ("c:1", Some(group.clone()))]),
            "c:1 has a group",
        );
        let named = pb::IntroduceReply { admitted: 3, ..group };
        assert_eq!(step("a:1", &[("b:1", None), ("c:1", Some(named))]), BootstrapStep::Join(3));
    }

    #[test]
    fn rejects_duplicate_server_and_foreign_cluster() {
        let config = config("a:1");
        let identity = Identity { dir_uuid: "ua".into(), ..Identity::generate(&config) };
        let twice = answers(&[("b:1", Some(empty("ub"))), ("c:1", Some(empty("ub")))]);
        let refused = next_step(&config, &identity, &twice).unwrap_err().to_string();
        assert!(refused.contains("b:1 and c:1 are the same nameserver"), "{refused}");
        let other = pb::IntroduceReply { cluster: "d".into(), ..empty("ub") };
        let refused = check_peer_replies(&config, &answers(&[("b:1", Some(other)), ("c:1", None)]))
            .unwrap_err()
            .to_string();
        assert!(
            refused.contains("b:1") && refused.contains("'d'") && refused.contains("--cluster"),
            "{refused}"
        );
    }
}
