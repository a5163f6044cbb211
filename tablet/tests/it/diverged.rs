//! Tests diverged replicas, whose leader lacks entries that they know to be committed.

use std::path::Path;

use stela_common::fs::{self, Disk};
use stela_proto::tablet as pb;
use stela_types::code::Code;

use crate::cluster::*;
use crate::nameserver::FakeNameserver;

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(&Disk::real(), to).unwrap();
    for path in files(from) {
        let to = to.join(path.file_name().unwrap());
        match fs::read(&path) {
            Ok(bytes) => fs::write(&to, bytes).unwrap(),
            Err(_) => copy_dir(&path, &to),
        }
    }
}

/// The leader restarts from a stale disk and is re-elected, while the two other replicas have all rows. An operator
/// then elects one of those while the first is still leading. The new leader serves all rows immediately, and both
/// other replicas join it.
#[tokio::test]
async fn elected_diverged_replica_serves_and_others_join_it() {
    let nameserver = FakeNameserver::start().await;
    let homes = [(); 3].map(|()| TabletHome::new(&nameserver));
    let first = homes[0].start().await;
    let others = [homes[1].start().await, homes[2].start().await];
    nameserver.create(table(1, 3), &[1, 2, 3]);
    nameserver.elect(TID, 1, &[1, 2, 3]);
    first.client().await.store("k", 1, "old").await;
    first.stop().await;
    let stale_dir = homes[0].path().with_extension("image");
    copy_dir(&homes[0].path(), &stale_dir);

    let first = homes[0].start().await;
    nameserver.elect(TID, 1, &[1, 2, 3]);
    let mut leader = first.client().await;
    leader.store("k", 2, "new").await;
    leader.store("k", 3, "new").await;
    let committed = |tablet| nameserver.report(tablet, TID, 0).commit;
    until("both followers know the rows are committed", || committed(2) == 3 && committed(3) == 3)
        .await;

    // The leader returns with the stale copy of its directory, which lacks two committed rows.
    first.kill().await;
    fs::remove_dir_all(homes[0].path()).unwrap();
    fs::rename(&stale_dir, homes[0].path()).unwrap();
    let first = homes[0].start().await;
    nameserver.elect(TID, 1, &[1]);
    let mut leader = first.client().await;
    leader.store("k", 4, "only here").await;

    let report_of = |tablet| nameserver.report(tablet, TID, 0);
    until("both followers are diverged", || report_of(2).set_aside && report_of(3).set_aside).await;
    assert!(report_of(2).quarantined, "older nameservers must not elect a diverged replica");
    assert_eq!((report_of(2).offset, report_of(2).commit, report_of(2).last_epoch), (3, 3, 2));
    let mut chosen = others[0].client().await;
    let refused = chosen.get("k", 0).await;
    assert_eq!(code_and_text(&refused.status).0, Code::Quarantined as i32);

    nameserver.elect_unclean(TID, 2);
    until("the leader serves", || nameserver.report(2, TID, 0).serving).await;
    let rows = [(3, "new".to_owned()), (2, "new".into()), (1, "old".into())];
    assert_eq!(chosen.rows("k", pb::ReadFrom::Leader).await, rows);

    until("the other replicas join", || nameserver.in_sync(TID, 0).len() == 3).await;
    until("the other replicas have all rows", || committed(1) == 3 && committed(3) == 3).await;
    for tablet in [&first, &others[1]] {
        assert_eq!(tablet.client().await.rows("k", pb::ReadFrom::Any).await, rows);
    }
    assert_eq!(
        homes[0].lost_and_found().len(),
        1,
        "the entry that only the old leader had must be saved"
    );
    assert!(homes[1].lost_and_found().is_empty() && homes[2].lost_and_found().is_empty());
}
