//! Tests of a tablet's responses to requests that add or remove a replica.

use std::io::ErrorKind;
use std::time::Duration;

use stela_openmldb::push::call::{self, Error};
use stela_stand_in::{Options, Tablet};
use stela_test_support::ClosedPort;
use tokio::net::TcpListener;

use crate::delivery::short_timeouts;
use crate::support::within_timeout;

#[tokio::test]
async fn known_status_codes_map_to_error_variants() {
    let closed_port = ClosedPort::reserve();
    let closed_address = closed_port.endpoint.clone();
    let leader = Tablet::start(short_timeouts()).await.unwrap();
    let other = Tablet::start(short_timeouts()).await.unwrap();
    let tablet = call::Tablet::new(leader.address());

    let missing = tablet.add_replica(5, 0, &closed_address).await;
    assert!(matches!(missing, Err(Error::NoTable)), "{missing:?}");

    leader.create(5, 0, 1);
    tablet.add_replica(5, 0, &closed_address).await.unwrap();
    let twice = tablet.add_replica(5, 0, &closed_address).await;
    assert!(matches!(twice, Err(Error::AlreadyAdded)), "{twice:?}");

    // The second call succeeds although the replica has already been removed.
    for _ in 0..2 {
        tablet.del_replica(5, 0, &closed_address).await.unwrap();
        assert!(leader.replicas(5, 0).is_empty());
    }

    leader.change_leader(&other, 5, 0, 0);
    let follower = tablet.del_replica(5, 0, &closed_address).await;
    assert!(matches!(follower, Err(Error::NotLeader)), "{follower:?}");
}

#[tokio::test]
async fn tablet_may_require_a_password() {
    let closed_port = ClosedPort::reserve();
    let closed_address = closed_port.endpoint.clone();
    let login = Some(("anna".to_owned(), "secret".to_owned()));
    let leader = Tablet::start(Options { login, ..short_timeouts() }).await.unwrap();
    leader.create(5, 0, 1);
    let tablet = call::Tablet::new(leader.address());
    for unauthenticated in [tablet.clone(), tablet.clone().login("anna", "Secret")] {
        let refused = unauthenticated.add_replica(5, 0, &closed_address).await;
        assert!(matches!(refused, Err(Error::Closed)), "{refused:?}");
    }
    tablet.login("anna", "secret").add_replica(5, 0, &closed_address).await.unwrap();
}

#[tokio::test]
async fn unresponsive_or_stopped_tablet_is_unreachable() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let closed_port = ClosedPort::reserve();
    let closed_address = closed_port.endpoint.clone();
    let address = silent.local_addr().unwrap().to_string();
    let tablet = call::Tablet::new(address).with_timeout(Duration::from_millis(20));
    let late = within_timeout(tablet.add_replica(5, 0, &closed_address)).await;
    assert!(matches!(&late, Err(Error::Unreachable(e)) if e.kind() == ErrorKind::TimedOut));
    let gone = call::Tablet::new(&closed_address).add_replica(5, 0, &closed_address).await;
    assert!(
        matches!(&gone, Err(Error::Unreachable(e)) if e.kind() == ErrorKind::ConnectionRefused),
        "{gone:?}"
    );
}
