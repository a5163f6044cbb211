//! One user opens 500 connections, requests large scans, aggregates and watches over HTTP and gRPC, and never reads the
//! responses.
//!
//! Pass: the memory of each server grows by at most its buffer budget plus 20 %, and every put and get of another user
//! succeeds meanwhile.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use stela_client::secure::{Credentials, Security};
use stela_client::{Client, ColumnType, NewTable, Options};
use stela_common::budget::DEFAULT_BYTES;
use stela_common::fs;
use stela_proto::nameserver::ChangeUserRequest;
use stela_proto::tablet as pb;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Endpoint;
use tonic_prost::ProstCodec;

use crate::cluster::{Cluster, ExtraSettings, Setup};
use crate::drills::{Outcome, Plan};
use crate::truthfulness::observe;

const CONNECTIONS: usize = 500;
const PASSWORD: &str = "password-of-the-drill";
const FIRST_TIME: u64 = 1_790_000_000_000;
const ROWS: u64 = 500;
const ROW_BYTES: usize = 20_000;
/// The default is longer than the 20 s for which a request waits for the buffer budget.
const DEFAULT_SECONDS: u64 = 30;

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let home = tempfile::tempdir()?;
    let cluster = start_cluster(home.path()).await?;
    let anonymous = cluster.client().await?;
    anonymous.create_table(table_definition()).await?;

    let writer = add_user(&anonymous, "writer", "admin").await?;
    let reader = add_user(&anonymous, "reader", "reader").await?;
    anonymous.admin().set_access(Some(true), None).await?;
    let client = Client::connect_with(Options::from(cluster.nameservers()), writer).await?;

    let table = client.table("", "docs").await?;
    let large = |n: u64| json!(["large", FIRST_TIME + n, "x".repeat(ROW_BYTES)]);
    for n in 0..ROWS {
        table.put(&large(n)).await?;
    }

    let memory = |server| {
        cluster
            .proc_stat(server, "status", "RssAnon:")
            .context("a server has exited")
            .map(|kib| kib << 10)
    };
    let baseline = [memory(0)?, memory(1)?];
    // The connections must stay open until the end of the drill.
    let (_sockets, _calls) = send_unread_requests(&cluster, &reader, table.tid()).await?;

    let started = Instant::now();
    let mut growth = [0; 2];
    let mut slowest = Duration::ZERO;
    let mut rounds = 0;
    while started.elapsed().as_secs() < plan.seconds.unwrap_or(DEFAULT_SECONDS) {
        let round_start = Instant::now();
        let row = json!({"k": "other", "at": FIRST_TIME + rounds, "doc": "y".repeat(ROW_BYTES)});
        observe(&table, None, table.put(&row)).await.context("a put of the other user")?;
        let stored = table.get::<Value>("other").await.context("a get of the other user")?;
        ensure!(stored == Some(row), "the other user did not read its own write");
        slowest = slowest.max(round_start.elapsed());
        rounds += 1;

        for server in 0..2 {
            growth[server] = growth[server].max(memory(server)?.saturating_sub(baseline[server]));
        }
        // This paces the load.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    let limit = DEFAULT_BYTES as u64 * 6 / 5;
    println!(
        "the nameserver grew by {} MiB and the tablet by {} MiB; the limit is {} MiB",
        growth[0] >> 20,
        growth[1] >> 20,
        limit >> 20
    );
    println!("another user made {rounds} puts and gets; the slowest pair took {slowest:.1?}");

    ensure!(growth.iter().all(|bytes| *bytes > 10 << 20), "the reader's requests had no effect");
    let passed = growth.iter().all(|bytes| *bytes <= limit) && cluster.panics().is_empty();
    Ok(if passed { Outcome::Pass } else { Outcome::Fail })
}

/// Starts one nameserver and one tablet, whose peer secret is stored in `home`.
async fn start_cluster(home: &Path) -> Result<Cluster> {
    let secrets = home.join("secrets");
    fs::write(&secrets, "secret-of-the-servers")?;

    let extra = ExtraSettings {
        flags: vec![format!("--peer_secrets={}", secrets.display())],
        ..ExtraSettings::default()
    };
    let setup = Setup {
        nameservers: 1,
        tablets: 1,
        nameserver: extra.clone(),
        tablet: extra,
        ..Setup::default()
    };
    Cluster::start(&setup).await
}

fn table_definition() -> NewTable {
    NewTable::new("docs")
        .column("k", ColumnType::Varchar)
        .column("at", ColumnType::Timestamp)
        .column("doc", ColumnType::Varchar)
        .index("k", &["k"], Some("at"))
        .partitions(1)
}

/// Sends the reader's requests. Returns the HTTP connections, and the tasks that hold the gRPC calls open.
async fn send_unread_requests(
    cluster: &Cluster,
    reader: &Security,
    tid: u32,
) -> Result<(Vec<TcpStream>, JoinSet<Result<()>>)> {
    let day = format!("start={FIRST_TIME}&end={}", FIRST_TIME + 86_400_000);
    let queries = [
        "rows?k=large&limit=10000",
        &format!("rows?k=large&last=doc&every=1m&window=24h&fill=true&{day}"),
        "watch",
    ];
    let tablet = &cluster.servers[1].endpoint;
    let target = Some(pb::Target { tid, ..Default::default() });

    // There are eight kinds of request: three HTTP queries to each of the two servers, and two gRPC methods.
    let mut sockets = Vec::new();
    let mut calls = JoinSet::new();
    for n in 0..CONNECTIONS {
        match n % 8 {
            6 => {
                let scan = pb::ScanRequest { target, key: "large".into(), ..Default::default() };
                calls.spawn(call(reader.clone(), tablet.clone(), "Scan", scan));
            }
            7 => {
                let changes = pb::ChangesRequest { target, after: Some(1), ..Default::default() };
                calls.spawn(call(reader.clone(), tablet.clone(), "Changes", changes));
            }
            kind => {
                sockets.push(get(&cluster.servers[kind % 2].endpoint, queries[kind / 2]).await?)
            }
        }
    }
    Ok((sockets, calls))
}

async fn add_user(client: &Client, name: &str, role: &str) -> Result<Security> {
    let request = ChangeUserRequest {
        name: name.into(),
        create: true,
        password: Some(PASSWORD.into()),
        roles: [("*".to_owned(), role.to_owned())].into(),
        ..ChangeUserRequest::default()
    };
    client.admin().change_user(request).await?;
    let user = Some((name.to_owned(), PASSWORD.to_owned()));
    Security::new(&Credentials { user, ..Credentials::default() }).map_err(anyhow::Error::msg)
}

/// Sends an HTTP request as the reader.
async fn get(server: &str, query: &str) -> Result<TcpStream> {
    let mut socket = TcpStream::connect(server).await?;
    let login = STANDARD.encode(format!("reader:{PASSWORD}"));
    let request = format!(
        "GET /tables/docs/{query} HTTP/1.1\r\nhost: {server}\r\nauthorization: Basic {login}\r\n\r\n"
    );
    socket.write_all(request.as_bytes()).await?;
    Ok(socket)
}

/// Calls a tablet method on a separate connection, and never reads the response.
async fn call(
    reader: Security,
    tablet: String,
    method: &str,
    request: impl prost::Message + 'static,
) -> Result<()> {
    let address =
        Endpoint::from_shared(format!("http://{tablet}"))?.initial_stream_window_size(1024);
    let mut client = tonic::client::Grpc::new(reader.connect(&address).await?);
    client.ready().await?;

    let path = PathAndQuery::try_from(format!("/stela.tablet.Tablet/{method}"))?;
    let _unread = client
        .server_streaming(tonic::Request::new(request), path, ProstCodec::<_, ()>::default())
        .await?;
    std::future::pending().await
}
