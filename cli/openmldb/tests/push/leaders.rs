//! Tests of leader changes, leader restarts, and log retention for a receiver.

use stela_openmldb::PartitionId;
use stela_openmldb::push::call::{self, Error};
use stela_openmldb::push::messages::code;
use stela_stand_in::Tablet;

use crate::delivery::{put, short_timeouts};
use crate::support::{Caller, Receiver, append_request, within_timeout};

#[tokio::test]
async fn leader_retains_its_log_until_the_receiver_catches_up_or_is_removed() {
    let leader = Tablet::start(short_timeouts()).await.unwrap();
    let receiver = Receiver::start().await;
    let tablet = call::Tablet::new(leader.address());
    leader.create(5, 0, 1);
    put(&leader, 5, 0, 40);

    receiver.sink.follow(5, 0, vec![]);
    tablet.add_replica(5, 0, &receiver.address).await.unwrap();
    within_timeout(leader.caught_up(5, 0)).await;

    receiver.sink.blocked_partition.send_replace(Some(PartitionId::new(5, 0)));
    put(&leader, 5, 0, 10);
    assert_eq!(leader.trim(5, 0), 41);

    tablet.del_replica(5, 0, &receiver.address).await.unwrap();
    assert_eq!(leader.trim(5, 0), 51);
    assert!(leader.replicas(5, 0).is_empty());
}

#[tokio::test]
async fn receiver_follows_the_new_leader_and_rejects_the_old_one() {
    let old = Tablet::start(short_timeouts()).await.unwrap();
    let new = Tablet::start(short_timeouts()).await.unwrap();
    let receiver = Receiver::start().await;
    old.create(5, 0, 1);
    put(&old, 5, 0, 50);
    receiver.sink.follow(5, 0, vec![]);
    call::Tablet::new(old.address()).add_replica(5, 0, &receiver.address).await.unwrap();
    within_timeout(old.caught_up(5, 0)).await;

    let end = old.change_leader(&new, 5, 0, 4);
    assert_eq!(end, 46);
    put(&new, 5, 0, 20);
    // The new leader never had the last entries.
    receiver.sink.follow(5, 0, new.log(5, 0)[..46].to_vec());
    let again = call::Tablet::new(old.address()).add_replica(5, 0, &receiver.address).await;
    assert!(matches!(again, Err(Error::NotLeader)), "{again:?}");
    call::Tablet::new(new.address()).add_replica(5, 0, &receiver.address).await.unwrap();
    within_timeout(new.caught_up(5, 0)).await;
    assert_eq!(receiver.sink.log(5, 0), new.log(5, 0));
    assert_eq!(receiver.sink.log(5, 0).last().unwrap().term, 2);

    let mut stale_leader = Caller::connect(&receiver).await;
    stale_leader.append(1, &append_request(5, 0, 67..=67)).await;
    assert_eq!(stale_leader.append_response().await.1.code, code::NOT_APPENDED);
    assert_eq!(receiver.sink.log(5, 0).len(), 66);
}

#[tokio::test]
async fn receiver_must_be_added_again_after_a_leader_restart() {
    let leader = Tablet::start(short_timeouts()).await.unwrap();
    let receiver = Receiver::start().await;
    let tablet = call::Tablet::new(leader.address());
    leader.create(5, 0, 1);

    receiver.sink.follow(5, 0, vec![]);
    tablet.add_replica(5, 0, &receiver.address).await.unwrap();
    within_timeout(leader.caught_up(5, 0)).await;

    leader.restart();
    put(&leader, 5, 0, 5);
    tablet.add_replica(5, 0, &receiver.address).await.unwrap();
    within_timeout(leader.caught_up(5, 0)).await;
    assert_eq!(receiver.sink.log(5, 0), leader.log(5, 0));
}
