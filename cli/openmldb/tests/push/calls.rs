//! What a tablet may answer to somebody who wants its log.

use std::io::ErrorKind;
use std::time::Duration;

use stela_openmldb::push::call::{self, Error};
use stela_stand_in::{Options, Tablet};
use tokio::net::{TcpListener, TcpSocket};

use crate::delivery::impatient;
use crate::support::soon;

/// An address that refuses connections. It belongs to the test for as long as the socket is there.
fn nobody() -> (TcpSocket, String) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    (socket, address)
}

#[tokio::test]
async fn known_codes_have_names() {
    let (_socket, nobody) = nobody();
    let (leader, other) =
        (Tablet::start(impatient()).await.unwrap(), Tablet::start(impatient()).await.unwrap());
    let tablet = call::Tablet::new(leader.address());
    let missing = tablet.add_replica(5, 0, &nobody).await;
    assert!(matches!(missing, Err(Error::NoTable)), "{missing:?}");
    leader.create(5, 0, 1);
    tablet.add_replica(5, 0, &nobody).await.unwrap();
    let twice = tablet.add_replica(5, 0, &nobody).await;
    assert!(matches!(twice, Err(Error::AlreadyAdded)), "{twice:?}");
    // The second time, it is gone already.
    for _ in 0..2 {
        tablet.del_replica(5, 0, &nobody).await.unwrap();
        assert!(leader.replicas(5, 0).is_empty());
    }
    leader.change_leader(&other, 5, 0, 0);
    let follower = tablet.del_replica(5, 0, &nobody).await;
    assert!(matches!(follower, Err(Error::NotLeader)), "{follower:?}");
}

#[tokio::test]
async fn a_tablet_may_want_a_password() {
    let (_socket, nobody) = nobody();
    let login = Some(("anna".to_owned(), "secret".to_owned()));
    let leader = Tablet::start(Options { login, ..impatient() }).await.unwrap();
    leader.create(5, 0, 1);
    let tablet = call::Tablet::new(leader.address());
    for stranger in [tablet.clone(), tablet.clone().login("anna", "Secret")] {
        let refused = stranger.add_replica(5, 0, &nobody).await;
        assert!(matches!(refused, Err(Error::Closed)), "{refused:?}");
    }
    tablet.login("anna", "secret").add_replica(5, 0, &nobody).await.unwrap();
}

#[tokio::test]
async fn a_tablet_may_be_silent_or_gone() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (_socket, nobody) = nobody();
    let address = silent.local_addr().unwrap().to_string();
    let tablet = call::Tablet::new(address).patience(Duration::from_millis(20));
    let late = soon(tablet.add_replica(5, 0, &nobody)).await;
    assert!(matches!(&late, Err(Error::Unreachable(e)) if e.kind() == ErrorKind::TimedOut));
    let gone = call::Tablet::new(&nobody).add_replica(5, 0, &nobody).await;
    assert!(
        matches!(&gone, Err(Error::Unreachable(e)) if e.kind() == ErrorKind::ConnectionRefused),
        "{gone:?}"
    );
}
