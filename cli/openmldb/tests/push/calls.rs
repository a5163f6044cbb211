//! Tests of a tablet's responses to requests that add or remove a replica.

use std::io::ErrorKind;
use std::time::Duration;

use stela_openmldb::push::call::{self, Error};
use stela_stand_in::{Options, Tablet};
use tokio::net::{TcpListener, TcpSocket};

use crate::delivery::short_timeouts;
use crate::support::within_timeout;

/// Returns an address that refuses connections. The address stays reserved for as long as the socket is alive.
fn reserve_closed_port() -> (TcpSocket, String) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    (socket, address)
}

#[tokio::test]
async fn known_status_codes_map_to_error_variants() {
    let (_socket, closed_address) = reserve_closed_port();
    let (leader, other) = (
        Tablet::start(short_timeouts()).await.unwrap(),
        Tablet::start(short_timeouts()).await.unwrap(),
    );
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
    let (_socket, closed_address) = reserve_closed_port();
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
    let (_socket, closed_address) = reserve_closed_port();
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
