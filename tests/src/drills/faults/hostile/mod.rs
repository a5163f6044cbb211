//! What servers do about those who do not belong: idle and half-open connections, messages that are announced and never
//! sent, floods of frames, deep nesting, wrong identities, paths instead of names, and a user who tries every call.
//!
//! Pass: every server lives and stays small, each attempt is refused, writers beside it take at most twice as long, and no
//! log has a secret.

mod impostors;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use stela_client::secure::{Channel, Credentials, Security};
use stela_client::{Client, Options};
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

use crate::cluster::{Cluster, Extra, Role, Setup, stela};
use crate::drills::{Outcome, Plan};
use crate::workload::{DB, await_whole, create_table};

const TABLE: &str = "guarded";
const WHOLE: Duration = Duration::from_secs(60);
const SECRET: &str = "canary-of-the-servers";
/// Connections that send nothing, or half a request.
const IDLE: usize = 10_000;
/// Frames of a flood.
const FRAMES: u32 = 20_000;
/// The writes by which their time is judged.
const WRITES: u64 = 300;
/// Slower writes than this are slow in any case.
const SLOW: Duration = Duration::from_millis(20);
/// What a server may grow by, MB.
const GROWS: u64 = 300;

const OPENING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const SETTINGS: u8 = 4;
const HEADERS: u8 = 1;
const DATA: u8 = 0;
const RESET: u8 = 3;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 4;

/// A frame of HTTP/2.
fn frame(kind: u8, flags: u8, stream: u32, body: &[u8]) -> Vec<u8> {
    let len = u32::try_from(body.len()).unwrap_or(0).to_be_bytes();
    [&len[1..], &[kind, flags], &stream.to_be_bytes(), body].concat()
}

/// The headers of a put, without compression.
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
    // The server may refuse it before it has read everything.
    let _ = tcp.write_all(first).await;
    Ok(tcp)
}

/// Sends the same frames again and again until the server ends the connection, or there were enough.
async fn flood(to: &str, first: Vec<u8>, next: impl Fn(u32) -> Vec<u8>) -> Result<bool> {
    let begun = [OPENING, &frame(SETTINGS, 0, 0, &[]), &first].concat();
    let (mut read, mut write) = open(to, &begun).await?.into_split();
    let ended = tokio::spawn(async move {
        let mut answers = vec![0; 1 << 16];
        while read.read(&mut answers).await.is_ok_and(|read| read > 0) {}
    });
    for n in 0..FRAMES {
        if write.write_all(&next(1 + 2 * n)).await.is_err() || ended.is_finished() {
            return Ok(true);
        }
    }
    Ok(tokio::time::timeout(Duration::from_secs(1), ended).await.is_ok())
}

fn memory(cluster: &Cluster) -> Result<u64> {
    let mut all = 0;
    for pid in cluster.pids() {
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
        let kib: u64 =
            line.and_then(|l| l.trim().strip_suffix("kB")?.trim().parse().ok()).unwrap_or(0);
        all = all.max(kib >> 10);
    }
    Ok(all)
}

/// The 99th percentile of the time that a write takes.
async fn p99(client: &Client) -> Result<Duration> {
    let table = client.table(DB, TABLE).await?;
    let mut took = Vec::new();
    for n in 0..WRITES {
        let begun = Instant::now();
        client.put(&table, vec![table.plain(format!("k{n}"), "v", 1 + n)]).await?;
        took.push(begun.elapsed());
    }
    took.sort_unstable();
    Ok(took[took.len() * 99 / 100])
}

/// Opens connections that never become requests, and floods of frames.
async fn harass(to: Vec<String>) -> Result<()> {
    let mut kept = Vec::new();
    for n in 0..IDLE {
        let half: &[u8] = [&b""[..], b"GET /metr", b"PRI * HT"][n % 3];
        kept.push(open(&to[n % to.len()], half).await?);
    }
    // A gigabyte is announced, and ten bytes come.
    let huge = [&[0u8][..], &(1u32 << 30).to_be_bytes(), &[1; 10]].concat();
    // Groups in groups: the parser must not follow them for ever.
    let nested = vec![0x0b; 10_000];
    let deep = [&[0u8][..], &(nested.len() as u32).to_be_bytes(), &nested].concat();
    for endpoint in &to {
        for body in [&huge, &deep] {
            let call =
                [frame(HEADERS, END_HEADERS, 1, &headers()), frame(DATA, 1, 1, body)].concat();
            kept.push(
                open(endpoint, &[OPENING, &frame(SETTINGS, 0, 0, &[]), &call].concat()).await?,
            );
        }
        let reset = |n| {
            let begun = frame(HEADERS, END_HEADERS, n, &headers());
            [begun, frame(RESET, 0, n, &8u32.to_be_bytes())].concat()
        };
        ensure!(flood(endpoint, Vec::new(), reset).await?, "{endpoint} takes a flood of resets");
        let more = |_| frame(CONTINUATION, 0, 1, &[0; 1024]);
        let begun = frame(HEADERS, 0, 1, &headers());
        ensure!(flood(endpoint, begun, more).await?, "{endpoint} takes headers without an end");
    }
    Ok(())
}

async fn channel(endpoint: &str, security: &Security) -> Result<Channel> {
    let address = Endpoint::from_shared(format!("http://{endpoint}"))?;
    Ok(security.connect(&address).await?)
}

/// Calls every method as a user who may only read one database. Returns those that were let in.
async fn tries_everything(cluster: &Cluster, reader: &Security) -> Result<Vec<String>> {
    let pool = prost_reflect::DescriptorPool::decode(DESCRIPTOR)?;
    let nameserver =
        channel(cluster.nameservers().split(',').next().unwrap_or_default(), reader).await?;
    let tablet = &cluster.servers[cluster.of(Role::Tablet)[0]].endpoint;
    let tablet = channel(tablet, reader).await?;
    let mut let_in = Vec::new();
    for method in pool.services().flat_map(|s| s.methods().collect::<Vec<_>>()) {
        let service = method.parent_service().full_name().to_owned();
        let there =
            ["stela.tablet.Tablet", "stela.replication.Replication"].contains(&service.as_str());
        let mut client =
            tonic::client::Grpc::new(if there { tablet.clone() } else { nameserver.clone() });
        client.ready().await?;
        let path = PathAndQuery::try_from(format!("/{service}/{}", method.name()))?;
        let mut request = tonic::Request::new(());
        request.set_timeout(Duration::from_secs(2));
        let codec = ProstCodec::<(), ()>::default();
        let reply = client.server_streaming(request, path, codec).await;
        if !reply.is_err_and(|status| status.code() == tonic::Code::PermissionDenied) {
            let_in.push(method.name().to_owned());
        }
    }
    let_in.sort();
    Ok(let_in)
}

/// What a reader of one database may call. The tablets verify the table.
const READER: [&str; 10] = [
    "Aggregate",
    "Changes",
    "Cluster",
    "Count",
    "Get",
    "Identity",
    "Scan",
    "Session",
    "ShowDb",
    "Traverse",
];

pub(crate) async fn run(_: Plan) -> Result<Outcome> {
    let home = tempfile::tempdir()?;
    let secrets = home.path().join("secrets");
    fs::write(&secrets, SECRET)?;
    let extra =
        Extra { flags: vec![format!("--peer_secrets={}", secrets.display())], ..Extra::default() };
    let setup = Setup { nameserver: extra.clone(), tablet: extra, ..Setup::default() };
    let cluster = Cluster::start(&setup).await?;
    let open = cluster.client().await?;
    create_table(&open, TABLE, 6, 3).await?;
    await_whole(&open, WHOLE).await?;
    let user = async |name: &str, db: &str, role: &str| {
        let request = ChangeUserRequest {
            name: name.into(),
            create: true,
            password: Some(format!("canary-of-{name}")),
            roles: [(db.to_owned(), role.to_owned())].into(),
            ..ChangeUserRequest::default()
        };
        open.admin().change_user(request).await?;
        let user = Some((name.to_owned(), format!("canary-of-{name}")));
        let security = Security::new(&Credentials { user, ..Credentials::default() });
        security.map_err(anyhow::Error::msg)
    };
    let (root, reader) = (user("root", "*", "admin").await?, user("reader", DB, "reader").await?);
    open.admin().set_access(Some(true), None).await?;
    let client = Client::connect_with(Options::from(cluster.nameservers()), root.clone()).await?;

    let mut wrong = Vec::new();
    let (alone, before) = (p99(&client).await?, memory(&cluster)?);
    let all: Vec<String> = cluster.servers.iter().map(|server| server.endpoint.clone()).collect();
    let mut harassing = JoinSet::new();
    harassing.spawn(harass(all));
    let beside = p99(&client).await?;
    while let Some(done) = harassing.join_next().await {
        if let Err(e) = done? {
            wrong.push(format!("{e:#}"));
        }
    }
    let grown = memory(&cluster)?.saturating_sub(before);
    println!(
        "99 % of writes take {alone:.1?} alone, {beside:.1?} beside it; {grown} MB more memory"
    );
    if beside > SLOW.max(alone * 2) || grown > GROWS {
        wrong.push("others notice it".into());
    }

    let let_in = tries_everything(&cluster, &reader).await?;
    println!("a reader may call {}", let_in.join(", "));
    if let_in.iter().any(|method| !READER.contains(&method.as_str())) {
        wrong.push("a reader may do too much".into());
    }

    // Somebody with the right to do so, and wrong names.
    let peer = Credentials { peer_secrets: Some(secrets), ..Credentials::default() };
    let peer = Security::new(&peer).map_err(anyhow::Error::msg)?;
    wrong.extend(impostors::believed(&cluster, &client, &peer).await?);
    let tablet = &cluster.servers[cluster.of(Role::Tablet)[0]].endpoint;
    let mut tablet = TabletClient::new(channel(tablet, &root).await?);
    for name in ["../../../etc/passwd", "/etc/passwd", "a\0b", &"x".repeat(4096)] {
        let reply = tablet.lost_read(LostReadRequest { name: name.into(), at: 0 }).await;
        if reply.is_ok_and(|reply| reply.into_inner().status.is_none_or(|status| status.code == 0))
        {
            wrong.push(format!("a file is read by the name {name:?}"));
        }
    }

    let bundle = home.path().join("bundle.tar.gz");
    let mut doctor = stela()?;
    doctor.args(["doctor", "--nameservers", cluster.nameservers(), "--user", "root"]);
    doctor.args(["--password=canary-of-root", "--bundle"]).arg(&bundle);
    let report = doctor.output().context("no report")?;
    let mut texts = vec![report.stdout, report.stderr];
    let packed = fs::read(&bundle)?;
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(&packed[..]));
    for entry in archive.entries()? {
        let mut text = Vec::new();
        std::io::Read::read_to_end(&mut entry?, &mut text)?;
        texts.push(text);
    }
    texts.extend(cluster.said("").into_iter().map(String::into_bytes));
    let found =
        texts.iter().filter(|text| String::from_utf8_lossy(text).contains("canary")).count();
    println!("{} texts, {found} with a secret", texts.len());
    if found > 0 || texts.len() < 20 {
        wrong.push("a secret is written down".into());
    }
    wrong.extend(cluster.panics());
    wrong.iter().for_each(|what| println!("WRONG: {what}"));
    Ok(if wrong.is_empty() { Outcome::Pass } else { Outcome::Fail })
}
