//! Tests the creation of a table while one of the tablets that were chosen for it fails.

use std::sync::mpsc::{self, Receiver, Sender};

use parking_lot::Mutex;
use stela_common::failpoint;
use stela_proto::nameserver::nameserver_client::NameserverClient;
use stela_proto::nameserver::{CreateTableRequest, RequestId, WriteReply};
use stela_types::wire;
use tokio::runtime::{Builder, Handle};

use crate::control::{Cluster, Nameserver, table};
use crate::nodes::{WAIT_TIMEOUT, until};

/// Pauses the nameserver's first creation of a table between its placement and its proposal. Returns a channel that
/// reports the pause, and one that ends it.
fn pause_after_placement(nameserver: &Nameserver) -> (Receiver<()>, Sender<()>) {
    let (report_pause, paused) = mpsc::channel();
    let (resume, resumed) = mpsc::channel();
    let first_pause = Mutex::new(Some((report_pause, resumed)));
    let runtime = nameserver.runtime_id();

    // The nameservers of all other tests in this process call the handler too.
    failpoint::install(move |name| {
        if name != "CreateTable.create.before" || Handle::current().id() != runtime {
            return;
        }
        let Some((report_pause, resumed)) = first_pause.lock().take() else { return };
        report_pause.send(()).unwrap();
        tokio::task::block_in_place(|| resumed.recv().unwrap());
    });

    (paused, resume)
}

/// Requests a table with replicas on three tablets, always with the same request ID.
fn request_table(endpoint: &str) -> WriteReply {
    let request = CreateTableRequest {
        table: Some((&table("t", 3, 2)).into()),
        request: Some(RequestId { client: 7, seq: 1 }),
        ..Default::default()
    };

    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut client = NameserverClient::connect(format!("http://{endpoint}")).await.unwrap();
        client.create_table(request).await.unwrap().into_inner()
    })
}

#[test]
fn a_table_is_placed_again_if_one_of_its_tablets_goes_offline_before_the_commit() {
    let mut cluster = Cluster::start(1, 3);
    cluster.block_on(cluster.client.admin().create_db("db")).unwrap();
    let nameserver = cluster.nameservers[0].endpoint.clone();
    let victim = cluster.tablets[0].endpoint.clone();

    let created = std::thread::scope(|scope| {
        let (paused, resume) = pause_after_placement(&cluster.nameservers[0]);
        let creation = scope.spawn(|| request_table(&nameserver));
        paused.recv_timeout(WAIT_TIMEOUT).unwrap();
        cluster.tablets[0].kill();
        until("the tablet is offline", || !cluster.is_healthy(&victim));
        resume.send(()).unwrap();
        creation.join().unwrap()
    });

    assert_eq!(created.status, wire::ok());
    let partitions = cluster.show_partitions("t");
    let replicas: Vec<_> = partitions.iter().flat_map(|partition| &partition.replicas).collect();
    assert_eq!(replicas.len(), 6);
    assert!(replicas.iter().all(|replica| replica.endpoint != victim), "{replicas:?}");

    let retried = request_table(&nameserver);
    assert_eq!((retried.status, retried.tid), (wire::ok(), created.tid));
}
