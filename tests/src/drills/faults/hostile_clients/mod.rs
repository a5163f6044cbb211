//! Checks that servers withstand hostile clients. The drill tries idle and half-open connections, messages that are
//! announced but never sent, floods of HTTP/2 frames, deeply nested messages, forged identities, path traversal, and a
//! read-only user who calls every method.
//!
//! Pass: every server survives with bounded memory, and every attempt is rejected. Concurrent writes are stored, their
//! latency at most doubles, and no log contains a secret.

mod impostors;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_client::secure::{Channel, Credentials, Security};
use stela_client::{Client, Code, Options, ReadFrom, TableHandle};
use stela_common::fs;
use stela_proto::DESCRIPTOR;
use stela_proto::nameserver::ChangeUserRequest;
use stela_proto::tablet::LostReadRequest;
use stela_proto::tablet::tablet_client::TabletClient;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Endpoint;
use tonic_prost::ProstCodec;

use crate::cluster::{Cluster, ExtraSettings, Role, Setup, stela};
use crate::drills::{Outcome, Plan};
use crate::truthfulness::observe;
use crate::wait::until_ok;
use crate::workload::{DB, RowDigest, await_fully_replicated, create_table, key_per_partition};

const TABLE: &str = "guarded";
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(60);
const SECRET: &str = "canary-of-the-servers";
/// The number of connections that send nothing, or only part of a request.
const IDLE_CONNECTIONS: usize = 10_000;
/// The maximum number of sends in one flood.
const FLOOD_LENGTH: u32 = 20_000;
/// The number of writes from which the latency percentile is computed.
const LATENCY_SAMPLES: u64 = 300;
/// A write latency up to this value always passes, even if it is more than twice the baseline.
const ACCEPTABLE_LATENCY: Duration = Duration::from_millis(20);
/// The maximum growth in the memory of the largest server.
const MAX_MEMORY_GROWTH_MIB: u64 = 300;

const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const SETTINGS: u8 = 4;
const HEADERS: u8 = 1;
const DATA: u8 = 0;
const RESET: u8 = 3;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 4;

/// Encodes an HTTP/2 frame.
fn frame(kind: u8, flags: u8, stream: u32, body: &[u8]) -> Vec<u8> {
    let len = u32::try_from(body.len()).unwrap_or(0).to_be_bytes();
    [&len[1..], &[kind, flags], &stream.to_be_bytes(), body].concat()
}

/// Encodes the headers of a put request, without compression.
fn headers() -> Vec<u8> {
    let pairs = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", "/stela.tablet.Tablet/Put"),
        (":authority", "x"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];
    let text = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
    pairs.iter().flat_map(|(name, value)| [vec![0], text(name), text(value)].concat()).collect()
}

async fn open(to: &str, first: &[u8]) -> Result<TcpStream> {
    let mut tcp = TcpStream::connect(to).await?;
    // The server may close the connection before it has read everything.
    let _ = tcp.write_all(first).await;
    Ok(tcp)
}

/// Sends `first`, and then the frames produced by `next`, until the server closes the connection or the flood is
/// complete. Returns whether the server closed the connection.
async fn flood(to: &str, first: Vec<u8>, next: impl Fn(u32) -> Vec<u8>) -> Result<bool> {
    let opening = [HTTP2_PREFACE, &frame(SETTINGS, 0, 0, &[]), &first].concat();
    let (mut read, mut write) = open(to, &opening).await?.into_split();
    let closed = tokio::spawn(async move {
        let mut answers = vec![0; 1 << 16];
        while read.read(&mut answers).await.is_ok_and(|read| read > 0) {}
    });

    for n in 0..FLOOD_LENGTH {
        if write.write_all(&next(1 + 2 * n)).await.is_err() || closed.is_finished() {
            return Ok(true);
        }
    }
    Ok(tokio::time::timeout(Duration::from_secs(1), closed).await.is_ok())
}

/// Returns the anonymous resident memory of the largest server, in MiB.
fn max_memory_mib(cluster: &Cluster) -> Result<u64> {
    let mut largest = 0;
    for pid in cluster.pids() {
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
        let kib: u64 = line
            .and_then(|value| value.trim().strip_suffix("kB")?.trim().parse().ok())
            .unwrap_or(0);
        largest = largest.max(kib >> 10);
    }
    Ok(largest)
}

/// Performs a series of writes and returns their 99th percentile latency.
async fn measure_write_p99(client: &Client) -> Result<Duration> {
    let table = client.table(DB, TABLE).await?;
    let mut latencies = Vec::new();
    for n in 0..LATENCY_SAMPLES {
        let started = Instant::now();
        observe(&table, None, client.put(&table, vec![table.plain(format!("k{n}"), "v", 1 + n)]))
            .await?;
        latencies.push(started.elapsed());
    }

    latencies.sort_unstable();
    Ok(latencies[latencies.len() * 99 / 100])
}

/// Opens connections that never complete a request, sends malformed messages, and floods each server with frames.
async fn send_hostile_traffic(to: Vec<String>) -> Result<()> {
    let mut connections = Vec::new();
    for n in 0..IDLE_CONNECTIONS {
        let partial_request: &[u8] = [&b""[..], b"GET /metr", b"PRI * HT"][n % 3];
        connections.push(open(&to[n % to.len()], partial_request).await?);
    }

    // This message announces 1 GiB but delivers only ten bytes.
    let huge = [&[0u8][..], &(1u32 << 30).to_be_bytes(), &[1; 10]].concat();
    // Deeply nested protobuf groups, which the parser must not follow without limit.
    let nested = vec![0x0b; 10_000];
    let deep = [&[0u8][..], &(nested.len() as u32).to_be_bytes(), &nested].concat();
    for endpoint in &to {
        for body in [&huge, &deep] {
            let call =
                [frame(HEADERS, END_HEADERS, 1, &headers()), frame(DATA, 1, 1, body)].concat();
            connections.push(
                open(endpoint, &[HTTP2_PREFACE, &frame(SETTINGS, 0, 0, &[]), &call].concat())
                    .await?,
            );
        }

        let reset = |n| {
            let opening = frame(HEADERS, END_HEADERS, n, &headers());
            [opening, frame(RESET, 0, n, &8u32.to_be_bytes())].concat()
        };
        ensure!(
            flood(endpoint, Vec::new(), reset).await?,
            "{endpoint} did not close the connection during a flood of stream resets"
        );

        let continuation = |_| frame(CONTINUATION, 0, 1, &[0; 1024]);
        let opening = frame(HEADERS, 0, 1, &headers());
        ensure!(
            flood(endpoint, opening, continuation).await?,
            "{endpoint} did not close the connection during a flood of CONTINUATION frames"
        );
    }
    Ok(())
}

async fn channel(endpoint: &str, security: &Security) -> Result<Channel> {
    let address = Endpoint::from_shared(format!("http://{endpoint}"))?;
    Ok(security.connect(&address).await?)
}

/// Calls every method as a user who may only read one database. Returns the methods that were not denied.
async fn call_every_method(cluster: &Cluster, reader: &Security) -> Result<Vec<String>> {
    let pool = prost_reflect::DescriptorPool::decode(DESCRIPTOR)?;
    let nameserver =
        channel(cluster.nameservers().split(',').next().unwrap_or_default(), reader).await?;
    let tablet = &cluster.servers[cluster.servers_with_role(Role::Tablet)[0]].endpoint;
    let tablet = channel(tablet, reader).await?;

    let mut allowed = Vec::new();
    for method in pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
        let service = method.parent_service().full_name().to_owned();
        let is_tablet_service =
            ["stela.tablet.Tablet", "stela.replication.Replication", "stela.standby.Source"]
                .contains(&service.as_str());
        let mut client = tonic::client::Grpc::new(if is_tablet_service {
            tablet.clone()
        } else {
            nameserver.clone()
        });
        client.ready().await?;

        let path = PathAndQuery::try_from(format!("/{service}/{}", method.name()))?;
        let mut request = tonic::Request::new(());
        request.set_timeout(Duration::from_secs(2));
        let codec = ProstCodec::<(), ()>::default();
        let reply = client.server_streaming(request, path, codec).await;

        // The calls between clusters accept only a replication secret, so a user's password does not authenticate.
        let denial = if service.starts_with("stela.standby.") {
            tonic::Code::Unauthenticated
        } else {
            tonic::Code::PermissionDenied
        };
        if !reply.is_err_and(|status| status.code() == denial) {
            allowed.push(method.name().to_owned());
        }
    }

    allowed.sort();
    Ok(allowed)
}

/// The methods that a reader of one database may call. Tablets additionally check access to the requested table.
const READER_METHODS: [&str; 14] = [
    "Aggregate",
    "Changes",
    "Cluster",
    "ConfirmAccessChange",
    "Count",
    "Get",
    "Identity",
    "Scan",
    "ScanColumns",
    "Session",
    "ShowDb",
    "ShowQuotas",
    "ShowReplication",
    "Traverse",
];

pub(crate) async fn run(plan: Plan) -> Result<Outcome> {
    let home = tempfile::tempdir()?;
    let secrets = home.path().join("secrets");
    fs::write(&secrets, SECRET)?;
    let extra = ExtraSettings {
        flags: vec![format!("--peer_secrets={}", secrets.display())],
        ..ExtraSettings::default()
    };
    let setup = Setup { nameserver: extra.clone(), tablet: extra, ..plan.measuring_setup() };
    let cluster = Cluster::start(&setup).await?;

    let anonymous = cluster.client().await?;
    create_table(&anonymous, TABLE, 6, 3).await?;
    await_fully_replicated(&anonymous, REPLICATION_TIMEOUT).await?;

    let root = create_user(&anonymous, "root", "*", "admin").await?;
    let reader = create_user(&anonymous, "reader", DB, "reader").await?;
    let table = anonymous.table(DB, TABLE).await?;
    anonymous.admin().set_access(Some(true), None).await?;
    let client = Client::connect_with(Options::from(cluster.nameservers()), root.clone()).await?;
    log_in_to_tablets(&anonymous, &client, &table).await?;

    let mut violations = check_hostile_traffic(plan, &cluster, &client).await?;

    let allowed = call_every_method(&cluster, &reader).await?;
    println!("a reader may call {}", allowed.join(", "));
    if allowed.iter().any(|method| !READER_METHODS.contains(&method.as_str())) {
        violations.push("a reader may call a method that its role does not allow".into());
    }

    // Authenticated callers send forged identities and invalid file names.
    let peer = Credentials { peer_secrets: Some(secrets), ..Credentials::default() };
    let peer = Security::new(&peer).map_err(anyhow::Error::msg)?;
    violations.extend(impostors::send_forged_messages(&cluster, &client, &peer).await?);
    let tablet = &cluster.servers[cluster.servers_with_role(Role::Tablet)[0]].endpoint;
    let mut tablet = TabletClient::new(channel(tablet, &root).await?);
    for name in ["../../../etc/passwd", "/etc/passwd", "a\0b", &"x".repeat(4096)] {
        let reply =
            tablet.lost_read(LostReadRequest { name: name.into(), ..Default::default() }).await;
        if reply.is_ok_and(|reply| reply.into_inner().status.is_none_or(|status| status.code == 0))
        {
            violations.push(format!("a tablet served a file for the invalid name {name:?}"));
        }
    }

    violations.extend(find_leaked_secrets(&cluster, &home.path().join("bundle.tar.gz"))?);
    violations.extend(cluster.panics());
    for violation in &violations {
        println!("WRONG: {violation}");
    }
    Ok(if violations.is_empty() { Outcome::Pass } else { Outcome::Fail })
}

/// Creates a user whose password is recognizable in logs, and returns the settings to connect as that user.
async fn create_user(anonymous: &Client, name: &str, db: &str, role: &str) -> Result<Security> {
    let request = ChangeUserRequest {
        name: name.into(),
        create: true,
        password: Some(format!("canary-of-{name}")),
        roles: [(db.to_owned(), role.to_owned())].into(),
        ..ChangeUserRequest::default()
    };
    anonymous.admin().change_user(request).await?;

    let user = Some((name.to_owned(), format!("canary-of-{name}")));
    let security = Security::new(&Credentials { user, ..Credentials::default() });
    security.map_err(anyhow::Error::msg)
}

/// Waits until every leader of the table requires a login, and then logs in. A tablet needs about 30 ms to verify a new
/// password, which would otherwise count as the latency of a write.
async fn log_in_to_tablets(anonymous: &Client, client: &Client, table: &TableHandle) -> Result<()> {
    for key in key_per_partition(table, "login") {
        until_ok("the tablet requires a login", REPLICATION_TIMEOUT, async || {
            let read = anonymous.get(table, 0, key.as_bytes(), 0, ReadFrom::Leader).await;
            ensure!(
                read.as_ref().is_err_and(|refusal| refusal.code == Code::NotAllowed),
                "{read:?}"
            );
            Ok(())
        })
        .await?;

        let table = client.table(DB, TABLE).await?;
        client.get(&table, 0, key.as_bytes(), 0, ReadFrom::Leader).await?;
    }
    Ok(())
}

/// Makes room for the hostile connections in the descriptor table of this process. Linux suspends a thread for about
/// 10 ms whenever it doubles that table, and the measured writes share their thread with the hostile traffic.
fn grow_descriptor_table() -> Result<()> {
    let highest = i32::try_from(IDLE_CONNECTIONS)?;
    let duplicate = rustix::io::fcntl_dupfd_cloexec(std::io::stderr(), highest);
    duplicate.map(drop).context("the limit of open files is too low: raise it with ulimit -n")
}

/// Compares write latency and memory use with and without hostile traffic. Returns the violations.
async fn check_hostile_traffic(
    plan: Plan,
    cluster: &Cluster,
    client: &Client,
) -> Result<Vec<String>> {
    let mut violations = Vec::new();
    grow_descriptor_table()?;
    let baseline_p99 = measure_write_p99(client).await?;
    let baseline_mib = max_memory_mib(cluster)?;

    let endpoints: Vec<String> =
        cluster.servers.iter().map(|server| server.endpoint.clone()).collect();
    let mut hostile_traffic = JoinSet::new();
    hostile_traffic.spawn(send_hostile_traffic(endpoints));
    let loaded_p99 = measure_write_p99(client).await?;
    while let Some(outcome) = hostile_traffic.join_next().await {
        if let Err(e) = outcome? {
            violations.push(format!("{e:#}"));
        }
    }

    let growth_mib = max_memory_mib(cluster)?.saturating_sub(baseline_mib);
    println!(
        "99 % of writes take {baseline_p99:.1?} alone, {loaded_p99:.1?} beside it; {growth_mib} MB more memory"
    );
    if plan.enforce_time_limits && loaded_p99 > ACCEPTABLE_LATENCY.max(baseline_p99 * 2) {
        violations.push("hostile traffic raised the write latency beyond its limit".into());
    }
    if growth_mib > MAX_MEMORY_GROWTH_MIB {
        violations.push("hostile traffic raised the memory use beyond its limit".into());
    }

    let stored = RowDigest::of_table(client, TABLE, "").await?.rows();
    if stored != 2 * LATENCY_SAMPLES {
        violations
            .push(format!("{stored} of {} acknowledged rows are stored", 2 * LATENCY_SAMPLES));
    }
    Ok(violations)
}

/// Searches the logs, and the output and bundle of `stela doctor`, for secrets. Returns the violation, if any.
fn find_leaked_secrets(cluster: &Cluster, bundle: &Path) -> Result<Option<String>> {
    let mut doctor = stela()?;
    doctor.args(["doctor", "--nameservers", cluster.nameservers(), "--user", "root"]);
    doctor.args(["--password=canary-of-root", "--bundle"]).arg(bundle);
    let report = doctor.output().context("cannot run stela doctor")?;

    let mut texts = vec![report.stdout, report.stderr];
    let packed = fs::read(bundle)?;
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(&packed[..]));
    for entry in archive.entries()? {
        let mut text = Vec::new();
        std::io::Read::read_to_end(&mut entry?, &mut text)?;
        texts.push(text);
    }
    texts.extend(cluster.log_lines_containing("").into_iter().map(String::into_bytes));

    // The peer secret and all passwords contain this word.
    let leaks =
        texts.iter().filter(|text| String::from_utf8_lossy(text).contains("canary")).count();
    println!("{} texts, {leaks} with a secret", texts.len());
    if leaks > 0 || texts.len() < 20 {
        return Ok(Some(
            "a log or diagnostic output contains a secret, or too few outputs were checked".into(),
        ));
    }
    Ok(None)
}
