//! Tests authorization on a cluster with authentication enabled: every kind of caller tries the RPCs and HTTP routes of
//! servers in several states.
//!
//! Pass: every server denies each call to all callers that lack the permission for it. This includes a nameserver that
//! has no metadata yet, and a tablet that was restarted without its peer authentication flags. A watch ends when its
//! user loses access.
//!
//! **Invariant**: [`CALLS`] and [`ROUTES`] list every RPC and HTTP route. An unlisted one fails the drill.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::{Buf, BufMut, Bytes};
use futures::{StreamExt as _, TryStreamExt as _};
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy::Client as Http;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, Value};
use stela_client::secure::{Channel, Credentials, Security};
use stela_client::{Client, NewTable, Options};
use stela_common::fs;
use stela_common::guard::Route;
use stela_proto::nameserver::ChangeUserRequest;
use stela_types::code::Code;
use stela_types::level::Level;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http;
use tonic::transport::Endpoint;
use tonic::{Request, Status};

use crate::cluster::{Cluster, Role as Server, Setup, stela};
use crate::drills::compatibility::upgrade::other;
use crate::drills::{Outcome, Plan};
use crate::workload::await_level;

/// The database that most requests target.
const DB: &str = "a";
const TABLE: &str = "t";
/// The timeout for a call that should be allowed. A call that is still blocked by then counts as not denied.
const REFUSAL_LIMIT: Duration = Duration::from_millis(700);
/// The timeout for a call that must be denied, which is long enough for a busy machine.
const REFUSAL: Duration = Duration::from_secs(20);
/// A revoked permission must stop working on every server within this time.
const OUT: Duration = Duration::from_secs(4);

/// The permission that a call requires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Right {
    /// The call is open to everyone.
    None,
    /// Any authenticated user may make the call.
    Login,
    /// A minimum role in the target database: 1 is reader, 2 is writer and 3 is operator.
    Here(u8),
    /// A minimum role in all databases. The ranks are the same, and 4 is admin.
    All(u8),
    /// Only servers of the cluster may make the call.
    Server,
}

use Right::{All, Here, Login};

/// Every RPC, with its required permission and the request field that names the database or table.
const CALLS: [(&str, Right, &str); 90] = [
    ("nameserver.Nameserver/Cluster", Login, ""),
    ("nameserver.Nameserver/ShowDb", Login, ""),
    ("nameserver.Nameserver/ShowTable", Here(1), "db"),
    ("nameserver.Nameserver/UseDb", Here(1), "name"),
    ("nameserver.Nameserver/CreateTable", Here(3), "table.db"),
    ("nameserver.Nameserver/DropTable", Here(3), "db"),
    ("nameserver.Nameserver/SetTable", Here(3), "db"),
    ("nameserver.Nameserver/AlterTable", Here(3), "table.db"),
    ("nameserver.Nameserver/Undrop", Here(3), "table.db"),
    ("nameserver.Nameserver/ShowTablet", All(1), ""),
    ("nameserver.Nameserver/ShowOpStatus", All(1), ""),
    ("nameserver.Nameserver/ConfGet", All(1), ""),
    ("nameserver.Nameserver/Candidates", All(1), ""),
    ("nameserver.Nameserver/ShowJobs", All(1), ""),
    ("nameserver.Nameserver/ShowLevel", All(1), ""),
    ("nameserver.Nameserver/Members", All(1), ""),
    ("nameserver.Nameserver/ConfSet", All(3), ""),
    ("nameserver.Nameserver/CreateDb", All(3), ""),
    ("nameserver.Nameserver/DropDb", All(3), ""),
    ("nameserver.Nameserver/ChangeLeader", All(3), ""),
    ("nameserver.Nameserver/Elect", All(3), ""),
    ("nameserver.Nameserver/AddReplica", All(3), ""),
    ("nameserver.Nameserver/DelReplica", All(3), ""),
    ("nameserver.Nameserver/Migrate", All(3), ""),
    ("nameserver.Nameserver/OfflineEndpoint", All(3), ""),
    ("nameserver.Nameserver/RecoverEndpoint", All(3), ""),
    ("nameserver.Nameserver/RecoverTable", All(3), ""),
    ("nameserver.Nameserver/UpdateTableAlive", All(3), ""),
    ("nameserver.Nameserver/SetTablePartition", All(3), ""),
    ("nameserver.Nameserver/MakeSnapshot", All(3), ""),
    ("nameserver.Nameserver/CancelOp", All(3), ""),
    ("nameserver.Nameserver/DeleteOp", All(3), ""),
    ("nameserver.Nameserver/SetSdkEndpoint", All(3), ""),
    ("nameserver.Nameserver/StartJob", All(3), ""),
    ("nameserver.Nameserver/CancelJob", All(3), ""),
    ("nameserver.Nameserver/RaiseLevel", All(3), ""),
    ("nameserver.Nameserver/HoldLevel", All(3), ""),
    ("nameserver.Nameserver/ChangeMembers", All(3), ""),
    ("nameserver.Nameserver/ForgetTablet", All(3), ""),
    ("nameserver.Nameserver/BeginRestore", All(3), ""),
    ("nameserver.Nameserver/EndRestore", All(3), ""),
    ("nameserver.Nameserver/AdoptTable", All(3), ""),
    ("nameserver.Nameserver/SaveMetadata", All(3), ""),
    ("nameserver.Nameserver/ShowAccess", All(4), ""),
    ("nameserver.Nameserver/SetAccess", All(4), ""),
    ("nameserver.Nameserver/ChangeUser", All(4), ""),
    ("heartbeat.Registry/Register", Right::Server, ""),
    ("heartbeat.Registry/Heartbeat", Right::Server, ""),
    ("heartbeat.Registry/ChangeInSync", Right::Server, ""),
    ("raft.Raft/AppendEntries", Right::Server, ""),
    ("raft.Raft/Vote", Right::Server, ""),
    ("raft.Raft/CurrentVote", Right::Server, ""),
    ("raft.Raft/InstallSnapshot", Right::Server, ""),
    ("raft.Raft/Introduce", Right::Server, ""),
    ("raft.Raft/Forward", Right::Server, ""),
    ("raft.Raft/ReadIndex", Right::Server, ""),
    ("raft.Raft/Reach", Right::Server, ""),
    ("raft.Raft/Digest", Right::Server, ""),
    ("raft.Raft/State", Right::Server, ""),
    ("raft.Raft/Lead", Right::Server, ""),
    ("raft.Raft/Hold", Right::Server, ""),
    ("replication.Replication/Stream", Right::Server, ""),
    ("replication.Replication/Fetch", Right::Server, ""),
    ("replication.Replication/Compare", Right::Server, ""),
    ("tablet.Tablet/Identity", Login, ""),
    ("tablet.Tablet/Get", Here(1), "target.tid"),
    ("tablet.Tablet/Scan", Here(1), "target.tid"),
    ("tablet.Tablet/Count", Here(1), "target.tid"),
    ("tablet.Tablet/Traverse", Here(1), "target.tid"),
    ("tablet.Tablet/Changes", Here(1), "target.tid"),
    ("tablet.Tablet/Aggregate", Here(1), "target.tid"),
    ("tablet.Tablet/Put", Here(2), "target.tid"),
    ("tablet.Tablet/Delete", Here(2), "target.tid"),
    ("tablet.Tablet/PutIfNewest", Here(2), "put.target.tid"),
    ("tablet.Tablet/Session", Login, ""),
    ("tablet.Tablet/GetTableStatus", All(1), ""),
    ("tablet.Tablet/GetFollower", All(1), ""),
    ("tablet.Tablet/TableSchema", All(1), ""),
    ("tablet.Tablet/MakeSnapshot", All(3), ""),
    ("tablet.Tablet/FillIndex", All(3), ""),
    ("tablet.Tablet/LostList", All(3), ""),
    ("tablet.Tablet/LostRead", All(3), ""),
    ("tablet.Tablet/LostRemove", All(3), ""),
    ("tablet.Tablet/LoadTable", All(3), ""),
    ("tablet.Tablet/DropReplica", All(3), ""),
    ("tablet.Tablet/PauseSnapshot", All(3), ""),
    ("tablet.Tablet/RecoverSnapshot", All(3), ""),
    ("tablet.Tablet/SendSnapshot", All(3), ""),
    ("tablet.Tablet/SetExpire", All(3), ""),
    ("tablet.Tablet/Backup", All(3), ""),
];

/// Every HTTP route, with its required permission and, if only one kind of server has the route, that kind.
const ROUTES: [(&str, &str, Right, Option<Server>); 31] = [
    ("GET", "/health", Right::None, None),
    ("GET", "/livez", Right::None, None),
    ("GET", "/readyz", Right::None, None),
    ("GET", "/openapi.json", Right::None, None),
    ("GET", "/metrics", Login, None),
    ("GET", "/log", All(1), None),
    ("PUT", "/log", All(3), None),
    ("POST", "/log", All(3), None),
    ("GET", "/console", All(1), Some(Server::Nameserver)),
    ("GET", "/console/", All(1), Some(Server::Nameserver)),
    ("GET", "/console/{file}", All(1), Some(Server::Nameserver)),
    ("POST", "/NameServer/ShowTable", All(1), Some(Server::Nameserver)),
    ("POST", "/TabletServer/LoadTable", All(3), Some(Server::Tablet)),
    ("GET", "/dbs", Login, None),
    ("POST", "/refresh", Login, None),
    ("POST", "/dbs", All(3), None),
    ("DELETE", "/dbs/{db}", All(3), None),
    ("GET", "/dbs/{db}/tables", Here(1), None),
    ("POST", "/dbs/{db}/tables", Here(3), None),
    ("GET", "/dbs/{db}/tables/{table}", Here(1), None),
    ("PUT", "/dbs/{db}/tables/{table}", Here(2), None),
    ("PATCH", "/dbs/{db}/tables/{table}", Here(3), None),
    ("DELETE", "/dbs/{db}/tables/{table}", Here(3), None),
    ("GET", "/dbs/{db}/tables/{table}/rows", Here(1), None),
    ("POST", "/dbs/{db}/tables/{table}/rows", Here(2), None),
    ("PUT", "/dbs/{db}/tables/{table}/rows", Here(2), None),
    ("DELETE", "/dbs/{db}/tables/{table}/rows", Here(2), None),
    ("GET", "/dbs/{db}/tables/{table}/count", Here(1), None),
    ("GET", "/dbs/{db}/tables/{table}/watch", Here(1), None),
    ("GET", "/tables", All(1), None),
    ("GET", "/unknown", Right::Server, None),
];

/// An identity that sends requests.
struct Caller {
    name: &'static str,
    credentials: Credentials,
    /// Whether the caller's credentials are valid.
    known: bool,
    /// The rank of the caller's role in [`DB`], or 0 if it has none.
    here: u8,
    /// The rank of the caller's role in all databases, or 0 if it has none.
    all: u8,
}

impl Caller {
    fn stranger(name: &'static str, credentials: Credentials) -> Self {
        Self { name, credentials, known: false, here: 0, all: 0 }
    }

    /// Returns how many requests to send concurrently. Unauthenticated callers send several, because a server that has
    /// no access policy waits for one before each denial.
    fn concurrency(&self) -> usize {
        if self.known { 1 } else { 16 }
    }

    fn may(&self, permission: Right) -> bool {
        match permission {
            Right::None => true,
            Login => self.known,
            Here(role) => self.here.max(self.all) >= role,
            All(role) => self.all >= role,
            Right::Server => false,
        }
    }
}

/// A gRPC codec that passes messages through as raw bytes.
#[derive(Clone, Copy, Default)]
struct Plain;

impl Codec for Plain {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for Plain {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put(message);
        Ok(())
    }
}

impl Decoder for Plain {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

/// The leading status field that most replies have in common.
#[derive(Clone, PartialEq, prost::Message)]
struct Said {
    #[prost(message, optional, tag = "1")]
    status: Option<stela_proto::common::Status>,
}

/// Builds a request in which only the possibly nested field at `path` is set, to `tid` or to the database name.
fn message(descriptor: MessageDescriptor, path: &str, tid: u32) -> Result<DynamicMessage> {
    let mut message = DynamicMessage::new(descriptor.clone());
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    let field = descriptor
        .get_field_by_name(name)
        .with_context(|| format!("no {path} in {descriptor:?}"))?;
    let value = match field.kind().as_message() {
        Some(inner) => Value::Message(self::message(inner.clone(), rest, tid)?),
        None if name == "tid" => Value::U32(tid),
        None => Value::String(DB.to_owned()),
    };
    message.set_field(&field, value);
    Ok(message)
}

/// Sends a call, and returns whether authentication or authorization denies it.
async fn is_refused(
    channel: Channel,
    path: &str,
    message: Bytes,
    time_limit: Duration,
) -> Result<bool> {
    let mut client = tonic::client::Grpc::new(channel);
    let path = http::uri::PathAndQuery::try_from(format!("/stela.{path}"))?;
    let call = async {
        client.ready().await.map_err(|e| Status::unavailable(e.to_string()))?;
        client
            .server_streaming(Request::new(message), path, Plain)
            .await?
            .into_inner()
            .message()
            .await
    };
    let Ok(response) = tokio::time::timeout(time_limit, call).await else { return Ok(false) };
    Ok(match response {
        Ok(reply) => {
            let decoded =
                reply.and_then(|reply| Said::decode(reply).ok()).and_then(|decoded| decoded.status);
            decoded.is_some_and(|status| status.code == Code::NotAllowed as i32)
        }
        Err(status) => match status.code() {
            tonic::Code::Unauthenticated | tonic::Code::PermissionDenied => true,
            _ => status.message().contains("has not received the access policy"),
        },
    })
}

/// The number of calls checked, and those that were wrongly allowed or denied.
#[derive(Default)]
struct Judged {
    count: usize,
    wrong: Vec<String>,
}

/// A server under test.
struct Asked<'a> {
    at: &'a str,
    role: Server,
    /// A description of the server's unusual state for the report, or empty for a normal server.
    state: &'a str,
    tid: u32,
}

impl Judged {
    fn expect(&mut self, call: &str, caller: &Caller, allowed: bool, denied: bool) {
        self.count += 1;
        if allowed == denied {
            let found = if denied { "is wrongly denied" } else { "is wrongly allowed" };
            self.wrong.push(format!("{} {found}: {call}", caller.name));
        }
    }
}

impl Asked<'_> {
    /// Checks the calls of all callers concurrently, and adds the outcomes to `results`.
    async fn by(&self, callers: &[Caller], results: &mut Judged) -> Result<()> {
        let checks = callers.iter().map(|caller| self.by_one(caller));
        for checked in futures::future::try_join_all(checks).await? {
            results.count += checked.count;
            results.wrong.extend(checked.wrong);
        }
        Ok(())
    }

    async fn by_one(&self, caller: &Caller) -> Result<Judged> {
        let mut checked = Judged::default();
        let tablet = self.role == Server::Tablet;
        let served: &[&str] = if tablet {
            &["tablet.", "replication."]
        } else {
            &["nameserver.", "raft.", "heartbeat."]
        };
        let pool = DescriptorPool::decode(stela_proto::DESCRIPTOR)?;
        let security = Security::new(&caller.credentials).map_err(anyhow::Error::msg)?;
        let channel = security.connect_lazy(&Endpoint::from_shared(format!("http://{}", self.at))?);
        let mut requests = Vec::new();
        for (path, permission, field) in CALLS {
            let is_served = served.iter().any(|served| path.starts_with(served));
            let allowed = caller.may(permission);
            let time_limit = if allowed { REFUSAL_LIMIT } else { REFUSAL };
            let (service, name) = path.split_once('/').context("no call")?;
            // Servers and clients make these handshake calls first, before the access policy is available.
            let is_handshake = matches!(name, "Cluster" | "Identity") && !self.state.is_empty();
            // Allowed calls that would modify the cluster are skipped, because their replies would prove nothing more.
            if !is_served || is_handshake || (allowed && matches!(permission, Here(3) | All(3..))) {
                continue;
            }
            let service = pool.get_service_by_name(&format!("stela.{service}"));
            let method = service.and_then(|s| s.methods().find(|m| m.name() == name));
            let descriptor = method.with_context(|| format!("there is no {path}"))?.input();
            let body = match field {
                "" => Bytes::new(),
                field => message(descriptor, field, self.tid)?.encode_to_vec().into(),
            };
            let channel = channel.clone();
            requests.push(async move {
                anyhow::Ok((path, allowed, is_refused(channel, path, body, time_limit).await?))
            });
        }
        let mut results = futures::stream::iter(requests).buffered(caller.concurrency());
        while let Some((path, allowed, denied)) = results.try_next().await? {
            checked.expect(&format!("{path} {}", self.state), caller, allowed, denied);
        }
        let client: Http<HttpConnector, Full<Bytes>> =
            Http::builder(TokioExecutor::new()).build_http();
        let mut requests = Vec::new();
        for (method, path, permission, only) in ROUTES {
            let allowed = caller.may(permission);
            let time_limit = if allowed { REFUSAL_LIMIT } else { REFUSAL };
            let is_served = only.is_none_or(|only| only == self.role);
            if !is_served || (allowed && matches!(permission, Here(2..) | All(3..))) {
                continue;
            }
            let path = path.replace("{db}", DB).replace("{table}", TABLE).replace("{file}", "data");
            let uri = format!("http://{}{path}", self.at);
            let mut request = http::Request::builder().method(method).uri(uri);
            if let Some(token) = &caller.credentials.token {
                request = request.header("authorization", format!("Bearer {token}"));
            }
            let response = client.request(request.body(Full::from("{}"))?);
            requests.push(async move {
                let denied = match tokio::time::timeout(time_limit, response).await {
                    Err(_) => false,
                    Ok(Err(_)) => true,
                    Ok(Ok(reply)) => match reply.status().as_u16() {
                        401 | 403 => true,
                        503 => {
                            let text = reply.into_body().collect().await?.to_bytes();
                            String::from_utf8_lossy(&text)
                                .contains("has not received the access policy")
                        }
                        _ => false,
                    },
                };
                anyhow::Ok((method, path, allowed, denied))
            });
        }
        let mut results = futures::stream::iter(requests).buffered(caller.concurrency());
        while let Some((method, path, allowed, denied)) = results.try_next().await? {
            checked.expect(&format!("{method} {path} {}", self.state), caller, allowed, denied);
        }
        Ok(checked)
    }
}

/// Returns the gRPC methods and HTTP routes that are missing from [`CALLS`] and [`ROUTES`].
fn missing() -> Result<Vec<String>> {
    let pool = DescriptorPool::decode(stela_proto::DESCRIPTOR)?;
    let known: BTreeSet<String> = CALLS.iter().map(|(path, ..)| format!("stela.{path}")).collect();
    let calls = pool.services().flat_map(|service| {
        let name = |method: prost_reflect::MethodDescriptor| {
            format!("{}/{}", method.parent_service().full_name(), method.name())
        };
        service.methods().map(name).collect::<Vec<_>>()
    });
    let mut missing: Vec<String> = calls.filter(|call| !known.contains(call)).collect();
    // `Restore` has no entry of its own. It requires the same permission as `Backup`.
    missing.retain(|call| call != "stela.tablet.Tablet/Restore");
    for route in Route::ALL {
        let (method, path) = (route.method(), route.path());
        if !ROUTES.iter().any(|(known, at, ..)| *known == method.as_str() && *at == path) {
            missing.push(format!("{method} {path}"));
        }
    }
    Ok(missing)
}

/// Creates a user with the given roles, and returns credentials with a token for that user.
async fn add(admin: &Client, name: &'static str, roles: &[(&str, &str)]) -> Result<Credentials> {
    let request = ChangeUserRequest {
        name: name.into(),
        create: true,
        roles: roles.iter().map(|(db, role)| ((*db).into(), (*role).into())).collect(),
        new_token: "drill".into(),
        ..ChangeUserRequest::default()
    };
    let token = admin.admin().change_user(request).await?.token;
    Ok(Credentials { token: Some(token), ..Credentials::default() })
}

async fn callers(admin: &Client, dir: &Path) -> Result<Vec<Caller>> {
    let roles = [("reader", 1), ("writer", 2), ("operator", 3)];
    let mut all = vec![Caller::stranger("nobody", Credentials::default())];
    for (role, rank) in roles {
        let credentials = add(admin, role, &[(DB, role)]).await?;
        all.push(Caller { name: role, credentials, known: true, here: rank, all: 0 });
    }
    for (name, role, rank) in [("reader of all", "reader", 1), ("admin", "admin", 4)] {
        let credentials = add(admin, name, &[("*", role)]).await?;
        all.push(Caller { name, credentials, known: true, here: 0, all: rank });
    }
    let credentials = add(admin, "reader of another", &[("b", "operator")]).await?;
    all.push(Caller { name: "operator of another", credentials, known: true, here: 0, all: 0 });
    let removed = add(admin, "removed", &[("*", "admin")]).await?;
    let revoked = add(admin, "ended", &[("*", "admin")]).await?;
    for request in [
        ChangeUserRequest { name: "removed".into(), remove: true, ..Default::default() },
        ChangeUserRequest { name: "ended".into(), end_token: "drill".into(), ..Default::default() },
    ] {
        admin.admin().change_user(request).await?;
    }
    all.push(Caller::stranger("a removed admin", removed));
    all.push(Caller::stranger("an admin with a revoked token", revoked));
    fs::write(dir.join("wrong"), "another secret, of 1")?;
    let wrong = Credentials { peer_secrets: Some(dir.join("wrong")), ..Credentials::default() };
    all.push(Caller::stranger("a server with a wrong secret", wrong));
    Ok(all)
}

/// Returns whether an HTTP watch ends when its user is removed.
async fn watch_ends(admin: &Client, endpoint: &str) -> Result<bool> {
    let credentials = add(admin, "watcher", &[(DB, "reader")]).await?;
    let client: Http<HttpConnector, Full<Bytes>> = Http::builder(TokioExecutor::new()).build_http();
    let request = http::Request::get(format!("http://{endpoint}/dbs/{DB}/tables/{TABLE}/watch"));
    let token = credentials.token.unwrap_or_default();
    let request = request.header("authorization", format!("Bearer {token}"));
    let mut reply = client.request(request.body(Full::default())?).await?;
    ensure!(reply.status().is_success(), "cannot start the watch: {}", reply.status());
    reply.body_mut().frame().await.context("the watch is empty")??;
    let removed = Instant::now();
    let request = ChangeUserRequest { name: "watcher".into(), remove: true, ..Default::default() };
    admin.admin().change_user(request).await?;
    let drain =
        async { while reply.body_mut().frame().await.is_some_and(|frame| frame.is_ok()) {} };
    let ended = tokio::time::timeout(OUT, drain).await.is_ok();
    println!("the watch of a removed user: ended {ended}, after {:.1?}", removed.elapsed());
    Ok(ended)
}

/// The last release that authenticates peers with the raw secret.
const OLDER: &str = "3aefb4a";

/// Runs the drill on servers of this version.
pub(crate) async fn run(_: Plan) -> Result<Outcome> {
    Ok(if round(None).await? { Outcome::Pass } else { Outcome::Fail })
}

/// Runs the drill with one nameserver of an older release, which keeps its format level active.
pub(crate) async fn run_mixed(_: Plan) -> Result<Outcome> {
    Ok(if round(Some(other::binary(OLDER)?)).await? { Outcome::Pass } else { Outcome::Fail })
}

/// Runs all checks on one cluster, and returns whether they passed. If `older` is given, one nameserver runs that
/// binary.
async fn round(older: Option<PathBuf>) -> Result<bool> {
    let home = tempfile::tempdir()?;
    let secrets = home.path().join("secrets");
    fs::write(&secrets, "the secret of this drill")?;
    let flags = vec![format!("--peer_secrets={}", secrets.display())];
    let extra = crate::cluster::Extra { flags: flags.clone(), ..Default::default() };
    let setup = Setup {
        nameservers: if older.is_some() { 3 } else { 1 },
        tablets: 1,
        nameserver: extra.clone(),
        tablet: extra,
        ..Setup::default()
    };
    let [a, b, c]: [u8; 3] = rand::random();
    let mut cluster = Cluster::place(&setup, [a.clamp(1, 254), b, c.clamp(1, 250)])?;
    let last = cluster.servers.len() - 1;
    let level = if older.is_some() { Level(2) } else { Level::KNOWN };
    if older.is_some() {
        cluster.servers[last - 1].program = older;
    }
    cluster.launch_all().await?;
    let anonymous = cluster.client().await?;
    await_level(&anonymous, level).await?;
    anonymous.create_db(DB).await?;
    anonymous.create_table(NewTable::new(TABLE).in_db(DB).partitions(1).replicas(1)).await?;
    let shown = anonymous.admin().show_table(DB, TABLE, false).await?.tables;
    let tid = shown.first().and_then(|row| row.table.as_ref()).context("no table")?.tid;
    let root = add(&anonymous, "root", &[("*", "admin")]).await?;
    anonymous.admin().set_access(Some(true), None).await?;
    let security = Security::new(&root).map_err(anyhow::Error::msg)?;
    let options: Options = cluster.nameservers().into();
    let admin = Client::connect_with(options, security).await?;
    let callers = callers(&admin, home.path()).await?;
    let (nameserver, tablet) =
        (cluster.servers[0].endpoint.clone(), cluster.servers[last].endpoint.clone());
    let levels = admin.admin().show_level().await.into_iter();
    let level = levels.filter_map(|(_, shown)| Some(shown.ok()?.level)).max().unwrap_or(0);
    let missing = missing()?;

    let mut results = Judged::default();
    for (at, role) in [(&nameserver, Server::Nameserver), (&tablet, Server::Tablet)] {
        Asked { at, role, state: "", tid }.by(&callers, &mut results).await?;
    }
    // A nameserver that has no metadata, and that the others cannot reach, cannot authenticate anyone.
    let (host, port) = nameserver.rsplit_once(':').context("no port")?;
    let new = format!("{host}:{}", port.parse::<u16>()? + 7);
    let mut child = stela()?
        .args(["--role=nameserver", "--endpoint=127.255.255.254:1"])
        .arg(format!("--listen={new}"))
        .arg(format!("--nameservers={},127.255.255.254:1", cluster.nameservers()))
        .arg(format!("--db_root_path={}", home.path().join("new").display()))
        .args(&flags)
        .spawn()?;
    let started = Instant::now();
    while tokio::net::TcpStream::connect(&new).await.is_err() {
        ensure!(
            started.elapsed() < Duration::from_secs(30),
            "timed out waiting for the new nameserver"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let unauthenticated = [Caller::stranger("nobody", Credentials::default())];
    let state = "at a nameserver without metadata";
    let target = Asked { at: &new, role: Server::Nameserver, state, tid };
    let outcome = target.by(&unauthenticated, &mut results).await;
    child.kill()?;
    child.wait()?;
    outcome?;

    let watch_ended = watch_ends(&admin, &tablet).await?;
    // Simulate an operator who restarts the tablet and forgets the flags.
    cluster.stop(last)?;
    cluster.servers[last].extra.flags.clear();
    cluster.launch(last)?;
    let started = Instant::now();
    while tokio::net::TcpStream::connect(&tablet).await.is_err() {
        ensure!(
            started.elapsed() < Duration::from_secs(30),
            "timed out waiting for the tablet to listen"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let state = "at a tablet that was started without its flags";
    let target = Asked { at: &tablet, role: Server::Tablet, state, tid };
    target.by(&unauthenticated, &mut results).await?;

    let Judged { wrong, count } = results;
    println!(
        "level {level}: {count} calls, {} with a wrong answer; {} are not in the table",
        wrong.len(),
        missing.len()
    );
    wrong.iter().for_each(|wrong| println!("  {wrong}"));
    missing.iter().for_each(|call| println!("  {call} is not listed in CALLS or ROUTES"));
    Ok(wrong.is_empty() && missing.is_empty() && watch_ended && cluster.panics().is_empty())
}
