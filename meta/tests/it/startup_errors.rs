//! Tests of starts that must fail quickly, report the cause and the remedy in one line, and change nothing on disk.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use stela_meta::{Config, RaftConfig};
use stela_proto::raft as pb;
use stela_proto::raft::raft_client::RaftClient;
use tonic::Code;

use crate::nodes::{Nodes, create_database, start, until};

/// Returns the contents of all files under `dir`, except the lock file.
fn read_tree(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            all.extend(read_tree(&path));
        } else if path.file_name().is_some_and(|n| n != "LOCK") {
            all.insert(path.clone(), std::fs::read(&path).unwrap());
        }
    }
    all
}

/// Returns whether a running log has both of its spare segments, the empty one and the filled one. After that, it
/// creates no more files.
fn has_spare_segments(log: &Path) -> bool {
    let lengths_of = |extension: &str| -> Vec<u64> {
        let files = std::fs::read_dir(log).unwrap().map(|entry| entry.unwrap());
        let files = files.filter(|f| f.path().extension().is_some_and(|e| e == extension));
        files.map(|f| f.metadata().map_or(0, |m| m.len())).collect()
    };
    let length = lengths_of("seg")[0];
    lengths_of("spare") == [length; 2]
}

/// Asserts that the start fails with `cause` and changes nothing in the directory.
fn assert_start_fails_unchanged(config: &Config, cause: &[&str]) {
    let before = (config.dir.exists(), read_tree(&config.dir));
    assert_start_fails(config, cause);
    assert!((config.dir.exists(), read_tree(&config.dir)) == before, "something changed on disk");
}

/// Asserts that the start fails quickly, with a one-line error that contains every string in `cause`.
fn assert_start_fails(config: &Config, cause: &[&str]) {
    let started = Instant::now();
    let text = start(config).err().expect("the start must fail").to_string();
    assert!(
        started.elapsed() < Duration::from_secs(10),
        "failing took {:?}: {text}",
        started.elapsed()
    );
    assert!(!text.contains('\n'), "more than one line: {text}");
    for word in cause {
        assert!(text.contains(word), "'{text}' does not name {word}");
    }
}

#[test]
fn invalid_settings_ports_clusters_and_directories_are_rejected() {
    let mut nodes = Nodes::ready(1, RaftConfig::default());
    let good = nodes.configs[0].clone();
    let fresh = |name: &str| Config { dir: nodes.path(name), ..good.clone() };
    let ours = good.endpoint.clone();
    let free = ours.replace(":7001", ":7002");

    assert_start_fails_unchanged(
        &Config { endpoint: free.clone(), ..fresh("a") },
        &[&free, "--nameservers"],
    );
    assert_start_fails_unchanged(&fresh("b"), &[&ours, "--endpoint"]); // the port is in use

    let list = vec![ours.clone(), free.clone()];
    let other = Config {
        endpoint: free.clone(),
        nameservers: list.clone(),
        cluster: "other".into(),
        ..fresh("c")
    };
    assert_start_fails_unchanged(&other, &[&ours, "'test'", "'other'", "--cluster"]);

    until("its log has spare segments", || has_spare_segments(&good.dir.join("log")));
    let locked = Config { endpoint: free.clone(), nameservers: list.clone(), ..good.clone() };
    // The running nameserver keeps writing to its log, so compare only the file names and the identity file.
    let files = || read_tree(&good.dir).into_keys().collect::<Vec<_>>();
    let identity = good.dir.join("NAMESERVER");
    let before = (files(), std::fs::read(&identity).unwrap());
    assert_start_fails(&locked, &[&ours, "runs with the same data"]);
    assert_eq!((files(), std::fs::read(&identity).unwrap()), before);

    let in_file = nodes.path("file");
    std::fs::write(&in_file, "x").unwrap();
    let unwritable = Config {
        endpoint: free.clone(),
        nameservers: vec![free.clone()],
        dir: in_file.join("d"),
        ..good.clone()
    };
    assert_start_fails_unchanged(&unwritable, &["file", "not writable"]);

    let node = nodes.node(0);
    node.propose(create_database("a")).unwrap();
    nodes.stop(0);
    assert_start_fails_unchanged(
        &Config { cluster: "other".into(), ..good.clone() },
        &["belongs to cluster 'test'", "--cluster"],
    );

    let dir_lock = stela_common::fs::lock_dir(&good.dir).unwrap();
    assert_start_fails_unchanged(&good, &["locked by process"]);
    drop(dir_lock);

    let text = std::fs::read_to_string(&identity).unwrap();
    std::fs::write(&identity, text.replace("nameserver 1", "nameserver 9")).unwrap();
    assert_start_fails_unchanged(&good, &["NAMESERVER", "format 9"]);
    std::fs::write(&identity, text.replace("node 1", "node 2")).unwrap();
    assert_start_fails_unchanged(&good, &["NAMESERVER is corrupt"]);
    std::fs::write(&identity, &text).unwrap();

    std::fs::write(good.dir.join("TABLET"), "{}").unwrap();
    assert_start_fails_unchanged(&good, &["belongs to a tablet", "--role"]);
    std::fs::remove_file(good.dir.join("TABLET")).unwrap();

    nodes.start_all();
    assert_eq!(nodes.node(0).databases(), ["a"]);
}

#[test]
fn peer_with_wrong_identity_or_malformed_request_is_rejected() {
    let nodes = Nodes::ready(2, RaftConfig::default());
    let endpoint = nodes.configs[0].endpoint.clone();
    let uuid = |n: usize| nodes.node(0).run(introduce(nodes.configs[n].endpoint.clone())).dir_uuid;
    let good = pb::Identity {
        cluster: "test".into(),
        node: 2,
        dir_uuid: uuid(1),
        to: 1,
        to_dir_uuid: uuid(0),
    };

    let term = nodes.node(0).leadership().term;
    let request_vote = |from: Option<pb::Identity>, node: u64| {
        let vote = Some(pb::Vote { term: term + 50, node, committed: false });
        let request = pb::VoteRequest { from, vote, ..Default::default() };
        nodes.node(0).run(async {
            let mut client = RaftClient::connect(format!("http://{endpoint}")).await.unwrap();
            client.vote(request).await.map(|reply| reply.into_inner().granted).map_err(|e| e.code())
        })
    };
    let vote_with_identity = |change: fn(&mut pb::Identity)| {
        let mut from = good.clone();
        change(&mut from);
        request_vote(Some(from), 2)
    };

    assert_eq!(vote_with_identity(|f| f.cluster = "other".into()), Err(Code::PermissionDenied));
    assert_eq!(vote_with_identity(|f| f.to = 2), Err(Code::PermissionDenied));
    assert_eq!(vote_with_identity(|f| f.to_dir_uuid = "wiped".into()), Err(Code::PermissionDenied));
    assert_eq!(vote_with_identity(|f| f.to_dir_uuid.clear()), Err(Code::PermissionDenied));
    assert_eq!(vote_with_identity(|f| f.dir_uuid = "wiped".into()), Err(Code::PermissionDenied));

    assert_eq!(request_vote(None, 2), Err(Code::InvalidArgument));
    assert_eq!(
        request_vote(Some(good.clone()), 1),
        Err(Code::InvalidArgument),
        "the vote request names another candidate"
    );

    let junk = pb::ForwardRequest { from: Some(good.clone()), command: (&b"junk"[..]).into() };
    let refused = nodes.node(0).run(async {
        let mut client = RaftClient::connect(format!("http://{endpoint}")).await.unwrap();
        client.forward(junk).await.unwrap_err().code()
    });
    assert_eq!(refused, Code::InvalidArgument);

    // None of these requests has changed the term. The real peer's request is accepted, but the vote is denied because
    // there is a leader.
    assert_eq!(request_vote(Some(good.clone()), 2), Ok(false));
    assert_eq!(nodes.node(0).leadership().term, term);
    nodes.node(1).propose(create_database("a")).unwrap();
}

async fn introduce(endpoint: String) -> pb::IntroduceReply {
    let mut client = RaftClient::connect(format!("http://{endpoint}")).await.unwrap();
    client.introduce(pb::IntroduceRequest::default()).await.unwrap().into_inner()
}
