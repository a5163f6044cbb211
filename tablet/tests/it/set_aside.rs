//! Copies that were set aside because their leader lacks what they know as committed.

use std::path::Path;

use stela_common::fs::{self, Disk};
use stela_proto::tablet as pb;
use stela_types::code::Code;

use crate::cluster::*;
use crate::nameserver::FakeNameserver;

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(&Disk::real(), to).unwrap();
    for path in files(from) {
        let to = to.join(path.file_name().unwrap());
        match fs::read(&path) {
            Ok(bytes) => fs::write(&to, bytes).unwrap(),
            Err(_) => copy(&path, &to),
        }
    }
}

/// The leader returns with an older disk and leads again. The two others have all rows. One of them is elected by hand
/// while the first one still leads: it serves all rows at once, and both others join it.
#[tokio::test]
async fn a_copy_that_was_set_aside_serves_when_it_is_elected_and_the_others_join_it() {
    let nameserver = FakeNameserver::start().await;
    let homes = [(); 3].map(|()| Home::new(&nameserver));
    let first = homes[0].start().await;
    let others = [homes[1].start().await, homes[2].start().await];
    nameserver.create(table(1, 3), &[1, 2, 3]);
    nameserver.elect(TID, 1, &[1, 2, 3]);
    first.client().await.store("k", 1, "old").await;
    first.stop().await;
    let image = homes[0].path().with_extension("image");
    copy(&homes[0].path(), &image);

    let first = homes[0].start().await;
    nameserver.elect(TID, 1, &[1, 2, 3]);
    let mut leader = first.client().await;
    leader.store("k", 2, "new").await;
    leader.store("k", 3, "new").await;
    let committed = |tablet| nameserver.report(tablet, TID, 0).commit;
    until("all know that it is committed", || committed(2) == 3 && committed(3) == 3).await;
    first.kill().await;
    fs::remove_dir_all(homes[0].path()).unwrap();
    fs::rename(&image, homes[0].path()).unwrap();
    let first = homes[0].start().await;
    nameserver.elect(TID, 1, &[1]);
    let mut leader = first.client().await;
    leader.store("k", 4, "only here").await;

    let aside = |tablet| nameserver.report(tablet, TID, 0);
    until("both are set aside", || aside(2).set_aside && aside(3).set_aside).await;
    assert!(aside(2).quarantined, "older nameservers must not elect it");
    assert_eq!((aside(2).offset, aside(2).commit, aside(2).last_epoch), (3, 3, 2));
    let mut chosen = others[0].client().await;
    let refused = chosen.get("k", 0).await;
    assert_eq!(said(&refused.status).0, Code::Quarantined as i32);

    nameserver.elect_unclean(TID, 2);
    until("it serves", || nameserver.report(2, TID, 0).serving).await;
    let rows = [(3, "new".to_owned()), (2, "new".into()), (1, "old".into())];
    assert_eq!(chosen.rows("k", pb::ReadFrom::Leader).await, rows);
    until("the others have joined", || nameserver.in_sync(TID, 0).len() == 3).await;
    until("they have all rows", || committed(1) == 3 && committed(3) == 3).await;
    for tablet in [&first, &others[1]] {
        assert_eq!(tablet.client().await.rows("k", pb::ReadFrom::Any).await, rows);
    }
    assert_eq!(homes[0].lost_and_found().len(), 1, "what only the old leader had is kept");
    assert!(homes[1].lost_and_found().is_empty() && homes[2].lost_and_found().is_empty());
}
