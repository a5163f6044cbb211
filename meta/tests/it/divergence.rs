//! Tests a nameserver whose state has diverged from that of the others, as after a software bug or a memory or disk
//! fault.

use std::sync::Arc;

use stela_common::fs::Disk;
use stela_meta::identity::{Identity, IdentityStore};
use stela_meta::raft::storage::snapshot::Snapshots;
use stela_meta::raft::storage::stored;
use stela_meta::raft::types::Image;

use crate::nodes::{Nodes, create_database, small_limits, until};

/// Removes database `name` from the stored state of a stopped nameserver, as if it had never been created.
fn remove_stored_database(nodes: &Nodes, n: usize, name: &str) {
    let dir = nodes.dir(n);
    let owner =
        IdentityStore::new(Disk::real(), dir.clone(), Identity::read(&dir).unwrap().unwrap());
    let segment = small_limits().segment_bytes;
    let fatal = |e| panic!("{e}");
    let opened = stored::open(Disk::real(), &dir, segment, owner, Arc::new(()), fatal);
    let (log, machine) = opened.unwrap();
    let (meta, image) = machine.capture().unwrap();
    machine.copy().close();
    drop((log, machine));

    // Without its applied state, the nameserver restarts from the modified snapshot.
    let mut state = (*image.state().unwrap()).clone();
    assert!(state.databases.remove(name).is_some());
    let (snapshots, _) = Snapshots::open(Disk::real(), &dir).unwrap();
    snapshots.store(&meta, &Image::encode(&state).unwrap()).unwrap();
    assert_eq!(snapshots.meta(), Some(meta));
    std::fs::remove_dir_all(dir.join("applied")).unwrap();
}

/// The majority's state wins, whichever member has diverged and whether or not it is the leader.
#[test]
fn diverged_nameserver_adopts_and_persists_the_majority_state() {
    for diverged in 0..3 {
        let mut nodes = Nodes::ready(3, small_limits());
        for name in ["one", "two", "three"] {
            nodes.node(0).propose(create_database(name)).unwrap();
        }
        let all = ["one", "three", "two"];
        assert_eq!(nodes.node(diverged).databases(), all); // waits until the entries are applied

        (0..3).for_each(|n| nodes.stop(n));
        remove_stored_database(&nodes, diverged, "two");
        nodes.start_all();

        let has_all = |nodes: &Nodes, n: usize| {
            let names = nodes
                .node(n)
                .group
                .store()
                .read(|s| s.databases.keys().cloned().collect::<Vec<_>>());
            names == all
        };
        until("the diverged member has the majority's state", || has_all(&nodes, diverged));
        let others = (0..3).filter(|n| *n != diverged);
        assert!(
            others.clone().all(|n| has_all(&nodes, n)),
            "a correct member was treated as diverged"
        );

        // The member serves reads again, and the adopted state survives a restart.
        until("the member serves reads", || {
            let node = nodes.node(diverged);
            node.run(node.group.linearizable()).is_ok()
        });
        nodes.kill(diverged);
        nodes.start_all();
        assert!(has_all(&nodes, diverged));
    }
}
