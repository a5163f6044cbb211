//! Tests authorization on a cluster with authentication enabled: every kind of caller tries the RPCs and HTTP routes of
//! servers in several states.
//!
//! Pass: every server denies each call to all callers that lack the permission for it. This includes a nameserver that
//! has no metadata yet, and a tablet that was restarted without its peer authentication flags. A watch ends when its
//! user loses access.
//!
//! **Invariant**: [`CALLS`] and [`ROUTES`] list every RPC and HTTP route. An unlisted one fails the drill.

mod grpc;
mod permissions;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use http_body_util::{BodyExt as _, Full};
use hyper_util::client::legacy::Client as Http;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use prost::Message as _;
use prost_reflect::DescriptorPool;
use stela_client::secure::{Channel, Credentials, Security};
use stela_client::{Client, NewTable, Options};
use stela_common::fs;
use stela_proto::nameserver::ChangeUserRequest;
use stela_types::level::Level;
use tonic::codegen::http;
use tonic::transport::Endpoint;

use self::grpc::{build_request, is_denied};
use self::permissions::Permission::{self, Global, InDb, Login};
use self::permissions::{CALLS, ROUTES, unlisted_calls};
use crate::cluster::{Cluster, Role as Server, Setup, stela};
use crate::drills::compatibility::upgrade::other_version;
use crate::drills::{Outcome, Plan};
use crate::workload::await_level;

/// The database that most requests target.
const DB: &str = "a";
const TABLE: &str = "t";
/// The timeout for a call that should be allowed. A call that is still blocked by then counts as not denied.
const ALLOWED_CALL_TIMEOUT: Duration = Duration::from_millis(700);
/// The timeout for a call that must be denied, which is long enough for a busy machine.
const DENIED_CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// A revoked permission must stop working on every server within this time.
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(4);

/// An identity that sends requests.
struct Caller {
    name: &'static str,
    credentials: Credentials,
    /// Whether the caller's credentials are valid.
    is_authenticated: bool,
    /// The rank of the caller's role in [`DB`], or 0 if it has none.
    db_rank: u8,
    /// The rank of the caller's role in all databases, or 0 if it has none.
    global_rank: u8,
}

impl Caller {
    fn unauthenticated(name: &'static str, credentials: Credentials) -> Self {
        Self { name, credentials, is_authenticated: false, db_rank: 0, global_rank: 0 }
    }

    /// Returns how many requests to send concurrently. Unauthenticated callers send several, because a server that has
    /// no access policy waits for one before each denial.
    fn concurrency(&self) -> usize {
        if self.is_authenticated { 1 } else { 16 }
    }

    fn has_permission(&self, permission: Permission) -> bool {
        match permission {
            Permission::None => true,
            Login => self.is_authenticated,
            InDb(role) => self.db_rank.max(self.global_rank) >= role,
            Global(role) => self.global_rank >= role,
            Permission::Server => false,
        }
    }
}

/// The number of calls checked, and those that were wrongly allowed or denied.
#[derive(Default)]
struct CheckResults {
    count: usize,
    violations: Vec<String>,
}

/// A server under test.
struct TargetServer<'a> {
    endpoint: &'a str,
    role: Server,
    /// A description of the server's unusual state for the report, or empty for a normal server.
    state: &'a str,
    tid: u32,
}

impl CheckResults {
    fn record(&mut self, call: &str, caller: &Caller, allowed: bool, denied: bool) {
        self.count += 1;
        if allowed == denied {
            let verdict = if denied { "is wrongly denied" } else { "is wrongly allowed" };
            self.violations.push(format!("{} {verdict}: {call}", caller.name));
        }
    }
}

impl TargetServer<'_> {
    /// Checks the calls of all callers concurrently, and adds the outcomes to `results`.
    async fn check_callers(&self, callers: &[Caller], results: &mut CheckResults) -> Result<()> {
        let checks = callers.iter().map(|caller| self.check_caller(caller));
        for checked in futures::future::try_join_all(checks).await? {
            results.count += checked.count;
            results.violations.extend(checked.violations);
        }
        Ok(())
    }

    async fn check_caller(&self, caller: &Caller) -> Result<CheckResults> {
        let security = Security::new(&caller.credentials).map_err(anyhow::Error::msg)?;
        let channel =
            security.connect_lazy(&Endpoint::from_shared(format!("http://{}", self.endpoint))?);

        let mut checked = CheckResults::default();
        self.check_rpcs(caller, &channel, &mut checked).await?;
        self.check_routes(caller, &mut checked).await?;
        Ok(checked)
    }

    /// Tries the [`CALLS`] that this server serves, and adds the outcomes to `checked`.
    async fn check_rpcs(
        &self,
        caller: &Caller,
        channel: &Channel,
        checked: &mut CheckResults,
    ) -> Result<()> {
        let is_tablet = self.role == Server::Tablet;
        let served: &[&str] = if is_tablet {
            &["tablet.", "replication.", "standby.Source"]
        } else {
            &["nameserver.", "raft.", "heartbeat.", "standby.Sites"]
        };
        let pool = DescriptorPool::decode(stela_proto::DESCRIPTOR)?;

        let mut requests = Vec::new();
        for (path, permission, field) in CALLS {
            let is_served = served.iter().any(|served| path.starts_with(served));
            let allowed = caller.has_permission(permission);
            let time_limit = if allowed { ALLOWED_CALL_TIMEOUT } else { DENIED_CALL_TIMEOUT };
            let (service, name) = path.split_once('/').context("no call")?;
            // Servers and clients make these handshake calls first, before the access policy is available.
            let is_handshake = matches!(name, "Cluster" | "Identity") && !self.state.is_empty();
            // Allowed calls that would modify the cluster are skipped, because their replies would prove nothing more.
            if !is_served
                || is_handshake
                || (allowed && matches!(permission, InDb(3) | Global(3..)))
            {
                continue;
            }

            let service = pool.get_service_by_name(&format!("stela.{service}"));
            let method =
                service.and_then(|service| service.methods().find(|method| method.name() == name));
            let descriptor = method.with_context(|| format!("there is no {path}"))?.input();
            let body = match field {
                "" => Bytes::new(),
                field => build_request(descriptor, field, self.tid)?.encode_to_vec().into(),
            };
            let channel = channel.clone();
            requests.push(async move {
                anyhow::Ok((path, allowed, is_denied(channel, path, body, time_limit).await?))
            });
        }

        let mut results = futures::stream::iter(requests).buffered(caller.concurrency());
        while let Some((path, allowed, denied)) = results.try_next().await? {
            checked.record(&format!("{path} {}", self.state), caller, allowed, denied);
        }
        Ok(())
    }

    /// Tries the [`ROUTES`] that this server serves, and adds the outcomes to `checked`.
    async fn check_routes(&self, caller: &Caller, checked: &mut CheckResults) -> Result<()> {
        let client: Http<HttpConnector, Full<Bytes>> =
            Http::builder(TokioExecutor::new()).build_http();
        let mut requests = Vec::new();
        for (method, path, permission, only) in ROUTES {
            let allowed = caller.has_permission(permission);
            let time_limit = if allowed { ALLOWED_CALL_TIMEOUT } else { DENIED_CALL_TIMEOUT };
            let is_served = only.is_none_or(|only| only == self.role);
            if !is_served || (allowed && matches!(permission, InDb(2..) | Global(3..))) {
                continue;
            }

            let path = path.replace("{db}", DB).replace("{table}", TABLE).replace("{file}", "data");
            let uri = format!("http://{}{path}", self.endpoint);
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
            checked.record(&format!("{method} {path} {}", self.state), caller, allowed, denied);
        }
        Ok(())
    }
}

/// Creates a user with the given roles, and returns credentials with a token for that user.
async fn create_user(
    admin: &Client,
    name: &'static str,
    roles: &[(&str, &str)],
) -> Result<Credentials> {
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

async fn create_callers(admin: &Client, dir: &Path) -> Result<Vec<Caller>> {
    let roles = [("reader", 1), ("writer", 2), ("operator", 3)];
    let mut callers = vec![Caller::unauthenticated("nobody", Credentials::default())];
    for (role, rank) in roles {
        let credentials = create_user(admin, role, &[(DB, role)]).await?;
        callers.push(Caller {
            name: role,
            credentials,
            is_authenticated: true,
            db_rank: rank,
            global_rank: 0,
        });
    }

    for (name, role, rank) in [("reader of all", "reader", 1), ("admin", "admin", 4)] {
        let credentials = create_user(admin, name, &[("*", role)]).await?;
        callers.push(Caller {
            name,
            credentials,
            is_authenticated: true,
            db_rank: 0,
            global_rank: rank,
        });
    }

    let credentials = create_user(admin, "reader of another", &[("b", "operator")]).await?;
    callers.push(Caller {
        name: "operator of another",
        credentials,
        is_authenticated: true,
        db_rank: 0,
        global_rank: 0,
    });

    // These callers present credentials that are no longer valid.
    let removed = create_user(admin, "removed", &[("*", "admin")]).await?;
    let revoked = create_user(admin, "ended", &[("*", "admin")]).await?;
    for request in [
        ChangeUserRequest { name: "removed".into(), remove: true, ..Default::default() },
        ChangeUserRequest { name: "ended".into(), end_token: "drill".into(), ..Default::default() },
    ] {
        admin.admin().change_user(request).await?;
    }
    callers.push(Caller::unauthenticated("a removed admin", removed));
    callers.push(Caller::unauthenticated("an admin with a revoked token", revoked));

    fs::write(dir.join("wrong"), "another secret, of 1")?;
    let wrong = Credentials { peer_secrets: Some(dir.join("wrong")), ..Credentials::default() };
    callers.push(Caller::unauthenticated("a server with a wrong secret", wrong));
    Ok(callers)
}

/// Returns whether an HTTP watch ends when its user is removed.
async fn watch_ends_on_user_removal(admin: &Client, endpoint: &str) -> Result<bool> {
    let credentials = create_user(admin, "watcher", &[(DB, "reader")]).await?;
    let client: Http<HttpConnector, Full<Bytes>> = Http::builder(TokioExecutor::new()).build_http();
    let request = http::Request::get(format!("http://{endpoint}/dbs/{DB}/tables/{TABLE}/watch"));
    let token = credentials.token.unwrap_or_default();
    let request = request.header("authorization", format!("Bearer {token}"));
    let mut reply = client.request(request.body(Full::default())?).await?;
    ensure!(reply.status().is_success(), "cannot start the watch: {}", reply.status());
    reply.body_mut().frame().await.context("the watch is empty")??;

    let removed_at = Instant::now();
    let request = ChangeUserRequest { name: "watcher".into(), remove: true, ..Default::default() };
    admin.admin().change_user(request).await?;

    let drain =
        async { while reply.body_mut().frame().await.is_some_and(|frame| frame.is_ok()) {} };
    let ended = tokio::time::timeout(REVOCATION_TIMEOUT, drain).await.is_ok();
    println!("the watch of a removed user: ended {ended}, after {:.1?}", removed_at.elapsed());
    Ok(ended)
}

/// Runs the drill on servers of this version.
pub(crate) async fn run(_: Plan) -> Result<Outcome> {
    Ok(if check_cluster(None).await? { Outcome::Pass } else { Outcome::Fail })
}

/// Runs the drill with one nameserver of the last release, which keeps its format level active.
pub(crate) async fn run_mixed(_: Plan) -> Result<Outcome> {
    Ok(if check_cluster(Some(other_version::previous_binary()?)).await? {
        Outcome::Pass
    } else {
        Outcome::Fail
    })
}

/// Runs all checks on one cluster, and returns whether they passed. If `older` is given, one nameserver runs that
/// binary.
async fn check_cluster(older: Option<PathBuf>) -> Result<bool> {
    let home = tempfile::tempdir()?;
    let secrets = home.path().join("secrets");
    fs::write(&secrets, "the secret of this drill")?;
    let flags = vec![format!("--peer_secrets={}", secrets.display())];
    let level =
        if older.is_some() { Level(other_version::previous_release().level) } else { Level::KNOWN };
    let mut cluster = start_cluster(older, &flags).await?;
    let last = cluster.servers.len() - 1;
    let anonymous = cluster.client().await?;
    await_level(&anonymous, level).await?;

    anonymous.create_db(DB).await?;
    anonymous.create_table(NewTable::new(TABLE).in_db(DB).partitions(1).replicas(1)).await?;
    let reply = anonymous.admin().show_table(DB, TABLE, false).await?.tables;
    let tid = reply.first().and_then(|row| row.table.as_ref()).context("no table")?.tid;

    let root = create_user(&anonymous, "root", &[("*", "admin")]).await?;
    anonymous.admin().set_access(Some(true), None).await?;
    let security = Security::new(&root).map_err(anyhow::Error::msg)?;
    let options: Options = cluster.nameservers().into();
    let admin = Client::connect_with(options, security).await?;
    let callers = create_callers(&admin, home.path()).await?;

    let nameserver = cluster.servers[0].endpoint.clone();
    let tablet = cluster.servers[last].endpoint.clone();
    let levels = admin.admin().show_level().await.into_iter();
    let level = levels.filter_map(|(_, reply)| Some(reply.ok()?.level)).max().unwrap_or(0);
    let missing = unlisted_calls()?;

    let mut results = CheckResults::default();
    for (endpoint, role) in [(&nameserver, Server::Nameserver), (&tablet, Server::Tablet)] {
        TargetServer { endpoint, role, state: "", tid }
            .check_callers(&callers, &mut results)
            .await?;
    }

    check_nameserver_without_metadata(&cluster, home.path(), &flags, tid, &mut results).await?;

    let watch_ended = watch_ends_on_user_removal(&admin, &tablet).await?;
    cluster.check_recovery();

    // Simulate an operator who restarts the tablet and forgets the flags.
    cluster.stop(last)?;
    cluster.servers[last].extra.flags.clear();
    cluster.launch(last)?;
    await_listening(&tablet, "the tablet to listen").await?;
    let unauthenticated = [Caller::unauthenticated("nobody", Credentials::default())];
    let state = "at a tablet that was started without its flags";
    let target = TargetServer { endpoint: &tablet, role: Server::Tablet, state, tid };
    target.check_callers(&unauthenticated, &mut results).await?;

    let CheckResults { violations, count } = results;
    println!(
        "level {level}: {count} calls, {} with a wrong answer; {} are not in the table",
        violations.len(),
        missing.len()
    );
    for violation in &violations {
        println!("  {violation}");
    }
    for call in &missing {
        println!("  {call} is not listed in CALLS or ROUTES");
    }
    Ok(violations.is_empty() && missing.is_empty() && watch_ended && cluster.panics().is_empty())
}

/// Starts a cluster whose last server is its only tablet. If `older` is given, one of three nameservers runs it.
async fn start_cluster(older: Option<PathBuf>, flags: &[String]) -> Result<Cluster> {
    let extra = crate::cluster::ExtraSettings { flags: flags.to_vec(), ..Default::default() };
    let setup = Setup {
        nameservers: if older.is_some() { 3 } else { 1 },
        tablets: 1,
        nameserver: extra.clone(),
        tablet: extra,
        ..Setup::default()
    };

    let [a, b, c]: [u8; 3] = rand::random();
    let mut cluster = Cluster::prepare(&setup, [a.clamp(1, 254), b, c.clamp(1, 250)])?;
    let last = cluster.servers.len() - 1;
    if older.is_some() {
        cluster.servers[last - 1].program = older;
    }
    cluster.launch_all().await?;
    Ok(cluster)
}

/// Checks a nameserver that has no metadata and that the others cannot reach, so that it cannot authenticate anyone.
async fn check_nameserver_without_metadata(
    cluster: &Cluster,
    home: &Path,
    flags: &[String],
    tid: u32,
    results: &mut CheckResults,
) -> Result<()> {
    let (host, port) = cluster.servers[0].endpoint.rsplit_once(':').context("no port")?;
    let new = format!("{host}:{}", port.parse::<u16>()? + 7);
    let mut child = stela()?
        .args(["--role=nameserver", "--endpoint=127.255.255.254:1"])
        .arg(format!("--listen={new}"))
        .arg(format!("--nameservers={},127.255.255.254:1", cluster.nameservers()))
        .arg(format!("--db_root_path={}", home.join("new").display()))
        .args(flags)
        .spawn()?;
    await_listening(&new, "the new nameserver").await?;

    let unauthenticated = [Caller::unauthenticated("nobody", Credentials::default())];
    let state = "at a nameserver without metadata";
    let target = TargetServer { endpoint: &new, role: Server::Nameserver, state, tid };
    let outcome = target.check_callers(&unauthenticated, results).await;

    // The process must end even if the check has failed.
    child.kill()?;
    child.wait()?;
    outcome
}

/// Waits until `endpoint` accepts connections. `subject` completes the error message.
async fn await_listening(endpoint: &str, subject: &str) -> Result<()> {
    let started = Instant::now();
    while tokio::net::TcpStream::connect(endpoint).await.is_err() {
        ensure!(started.elapsed() < Duration::from_secs(30), "timed out waiting for {subject}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}
