//! Starts, runs and stops a nameserver.
//!
//! Nothing on disk is modified until all startup checks have passed. They run in this order: the settings, the
//! directory's identity and formats, the cluster of the other nameservers, the port, and the directory lock.
//!
//! **Invariants**
//! * One listener serves all traffic: Raft messages, and requests from clients, tablets and HTTP tools.
//! * If openraft or the server stops unexpectedly, or a log sync fails, the process exits with an error.
//! * The nameserver reports readiness once it is a member and a linearizable read has succeeded.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use stela_client::secure;
use stela_client::secure::SendsSecret;
use stela_common::fs::{self, DirLock, Disk};
use stela_common::{discovery, listen};
use stela_meta_state::command::Command;
use stela_meta_state::state::State;
use stela_types::level::PROOFS;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;
use tonic::service::{Routes, RoutesBuilder};

use crate::bootstrap;
use crate::config::Config;
use crate::control::Control;
use crate::error::StartError;
use stela_client::Options;
use stela_rest::Gateway;

use crate::group::Group;
use crate::host;
use crate::http;
use crate::identity::{self, Identity, IdentityStore};
use crate::raft;
use crate::raft::node::RaftNode;
use crate::raft::storage::snapshot;
use crate::raft::storage::stored::LOG;
use crate::service::{self, NameserverService};

/// The time that in-flight calls get to finish during a clean shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a stopping leader tries to transfer its leadership. Docker allows a container 10 s to stop.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// A watch that receives the error of a failed log sync.
type SyncFailure = watch::Receiver<Option<Arc<io::Error>>>;

/// Runs a nameserver until `stop` is cancelled. `ready` is called once it is a member of its group and is serving.
///
/// # Errors
/// Fails if the nameserver cannot start or has to stop; see [`StartError`].
pub fn run<'a>(
    config: Config,
    stop: CancellationToken,
    ready: impl FnOnce(SocketAddr) + Send + 'a,
) -> Running<'a> {
    nameserver(config, stop, Box::new(ready))
}

/// The future of a running server. It is boxed so that the server is compiled once in this crate, instead of in every
/// crate that starts one.
pub type Running<'a> = BoxFuture<'a, Result<(), StartError>>;
type Ready<'a> = Box<dyn FnOnce(SocketAddr) + Send + 'a>;
type Attach<'a> = Box<dyn FnOnce(&Group, &mut RoutesBuilder) + Send + 'a>;

fn nameserver(config: Config, stop: CancellationToken, ready: Ready<'_>) -> Running<'_> {
    let guard = &config.guard;
    let others: Vec<String> =
        config.list().into_iter().filter(|other| *other != config.endpoint).collect();
    guard.policy_freshness.mark_unconfirmed();
    let request_timeout = config.raft.scale_timeout(service::AUTH_PROBE_TIMEOUT);
    guard.policy_freshness.set_open_probe(move || {
        Box::pin(service::peers_have_auth_disabled(others.clone(), request_timeout))
    });

    let preload_stop = config.preloads_tables.then(|| stop.clone());
    let service_config = config.clone();
    let attach = move |group: &Group, routes: &mut RoutesBuilder| {
        if let Some(simulation) = host::simulation() {
            simulation.observe(Arc::<RaftNode>::downgrade(group));
        }
        attach_services(service_config, group, routes, preload_stop);
    };
    run_boxed(config, stop, ready, Box::new(attach))
}

/// Starts the control loops, and adds the gRPC and HTTP services to `routes`. If `preload_stop` is set, tables are
/// preloaded until it is cancelled.
fn attach_services(
    config: Config,
    group: &Group,
    routes: &mut RoutesBuilder,
    preload_stop: Option<CancellationToken>,
) {
    let guard = config.guard.clone();
    let control = Control::start(group.clone(), &config);
    let nameserver =
        Arc::new(NameserverService::new(group.clone(), control.clone(), config.min_password));

    routes.add_service(service::nameserver(nameserver.clone()));
    routes.add_service(service::standby_peers(nameserver.clone()));
    routes.add_service(service::registry(group.clone(), control));
    discovery::attach(routes, "stela.nameserver.Nameserver");

    let router = http::router(nameserver, config.endpoint.clone());
    let gateway = Gateway::new(move || {
        // List this nameserver first, so that the gateway discovers the others through it.
        let mut seeds = vec![config.endpoint.clone()];
        seeds.extend(config.list().into_iter().filter(|other| *other != config.endpoint));
        Options { cluster: Some(config.cluster.clone()), ..Options::new(seeds) }
    });
    if let Some(stop) = preload_stop {
        let preloading = crate::preload::run(group.clone(), gateway.clone());
        tokio::spawn(stop.run_until_cancelled_owned(preloading));
    }

    let router = router.merge(stela_rest::router(gateway));
    stela_common::http::attach(routes, router, guard.clone());
    tokio::spawn(service::sync_access_policy(group.clone(), guard));
}

/// Like [`run`], but with custom services instead of the nameserver's own. `attach` receives the group before any
/// request is served.
///
/// # Errors
/// See [`run`].
pub fn run_with<'a>(
    config: Config,
    stop: CancellationToken,
    ready: impl FnOnce(SocketAddr) + Send + 'a,
    attach: impl FnOnce(&Group, &mut RoutesBuilder) + Send + 'a,
) -> Running<'a> {
    run_boxed(config, stop, Box::new(ready), Box::new(attach))
}

fn run_boxed<'a>(
    config: Config,
    stop: CancellationToken,
    ready: Ready<'a>,
    attach: Attach<'a>,
) -> Running<'a> {
    Box::pin(run_all(config, stop, ready, attach))
}

/// Runs the startup checks, opens the directory, serves until the nameserver stops, and closes the directory.
async fn run_all(
    config: Config,
    stop: CancellationToken,
    ready: Ready<'_>,
    attach: Attach<'_>,
) -> Result<(), StartError> {
    config.check()?;
    check_directory(&config)?;

    // Allow plaintext until the metadata requires TLS, because the other nameservers may not support TLS yet.
    let security = secure::Security::process_default();
    security.allow_plain(true);
    let identity = Identity::read(&config.dir)?;
    let list = config.list().into_iter().collect();
    security.set_secret_recipients(match &identity {
        Some(identity) if identity.level >= PROOFS => SendsSecret::ToNobody,
        _ => SendsSecret::To(list),
    });

    config.guard.set_endpoint(&config.endpoint);
    let names = config.list().into_iter().chain([config.endpoint.clone(), config.listen().into()]);
    config.guard.browsers.set_own_addresses(&names.collect::<Vec<_>>());
    bootstrap::check_cluster(&config, identity.as_ref()).await?;

    let bind_error = |source| StartError::Listen { endpoint: config.listen().to_owned(), source };
    let (connections, address) = tokio::select! {
        () = stop.cancelled() => return Ok(()),
        port = open_port(&config) => port.map_err(bind_error)?,
    };
    let lock = Arc::new(fs::lock_dir(&config.dir)?);
    fs::keep_private(&config.dir);

    // The lock now excludes other processes, but the directory may have changed since the first check.
    check_directory(&config)?;

    // The nameserver keeps working between the request to stop and the end of its handover.
    let stopping = CancellationToken::new();
    let _stopped = stopping.clone().drop_guard();
    let (node, sync_failure) = open(&config, lock, stopping.clone())?;

    let group = node.clone();
    let mut routes = Routes::builder();
    routes.add_service(raft::network::service::server(node.clone()));
    attach(&group, &mut routes);

    let stop_after_handover = async {
        stop.cancelled().await;
        // The voters of a candidate that exits would wait for it in vain.
        node.abstain_for(2 * HANDOVER_TIMEOUT);
        hand_over(&node).await;
        stopping.cancel();
        std::future::pending().await
    };
    let listening = Listening { connections, address, routes };
    let outcome = tokio::select! {
        outcome = serve(&node, &group, &config, listening, sync_failure, ready) => outcome,
        never = stop_after_handover => never,
    };

    stopping.cancel();
    node.close().await;
    outcome
}

/// Transfers leadership before a shutdown, so that the tablets' leases are renewed without waiting for an election.
async fn hand_over(node: &RaftNode) {
    let is_leader = node.leadership().borrow().here;
    if !is_leader || node.voters().len() < 2 || !node.store().read(State::auto_failover) {
        return;
    }

    let transfer = node.hand_over_because(&[], "it was shutting down");
    match tokio::time::timeout(HANDOVER_TIMEOUT, transfer).await {
        Ok(Ok(())) => tracing::info!("transferred leadership to another nameserver"),
        Ok(Err(error)) => tracing::info!(%error, "stopping without a transfer of leadership"),
        Err(_) => tracing::warn!("the transfer of leadership timed out"),
    }
}

/// Validates the data directory without modifying it.
///
/// # Errors
/// Fails if the directory belongs to another server, has a newer format, or is incomplete.
pub fn check_directory(config: &Config) -> Result<(), StartError> {
    fs::check_accessible(&config.dir)?;
    identity::check_directory_role(config)?;

    let Some(identity) = Identity::read(&config.dir)? else { return Ok(()) };
    identity.check(config)?;
    snapshot::check_snapshot_format(&config.dir)?;
    // The node ID is 0 until this nameserver has a number in its group. Before that, it cannot have voted.
    if identity.node != 0 && !fs::exists(config.dir.join(LOG)) {
        let what = "its log is missing: votes that it gave may be forgotten".into();
        return Err(StartError::Corrupt { dir: config.dir.clone(), what });
    }
    Ok(())
}

/// Opens the data directory, initializing it if it is new.
fn open(
    config: &Config,
    lock: Arc<DirLock>,
    stop: CancellationToken,
) -> Result<(Arc<RaftNode>, SyncFailure), StartError> {
    let identity = match Identity::read(&config.dir)? {
        Some(identity) => identity,
        None => {
            let identity = Identity::generate(config);
            identity.write(&Disk::real(), &config.dir)?;
            identity
        }
    };

    let (failure_sender, sync_failure) = watch::channel(None);
    let on_fatal = move |error: io::Error| {
        tracing::error!(%error, "a sync of the log failed: the nameserver stops");
        failure_sender.send_replace(Some(Arc::new(error)));
    };
    let owner = IdentityStore::new(Disk::real(), config.dir.clone(), identity.clone());
    let node = RaftNode::open(config, owner.clone(), lock, stop, on_fatal)?;

    // A member keeps its UUID wherever it runs, so only its addresses are updated.
    let list: Vec<String> = config.list().into_iter().collect();
    if !node.is_empty() {
        if identity.node == 0 {
            let what = "it has a log, but no number in the group".into();
            return Err(StartError::Corrupt { dir: config.dir.clone(), what });
        }
        if identity.endpoint != config.endpoint {
            tracing::info!(
                from = identity.endpoint,
                to = config.endpoint,
                "this nameserver has another address than before"
            );
        }
        owner.change(|identity| {
            identity.endpoint.clone_from(&config.endpoint);
            identity.nameservers = list;
        })?;
        return Ok((Arc::new(node), sync_failure));
    }

    if identity.nameservers == list && identity.endpoint == config.endpoint {
        return Ok((Arc::new(node), sync_failure));
    }

    // Generate a new UUID, which invalidates any bootstrap replies that were sent under the old list.
    owner.change(|identity| {
        *identity = Identity { hold: identity.hold, ..Identity::generate(config) }
    })?;
    Ok((Arc::new(node.with_reloaded_identity()), sync_failure))
}

type Connections = BoxStream<'static, io::Result<listen::Connection>>;

/// Binds the nameserver's port. Returns the connections that it will accept, and its address.
async fn open_port(config: &Config) -> io::Result<(Connections, SocketAddr)> {
    let guard = config.guard.clone();
    if let Some(simulation) = host::simulation() {
        let address = config.listen().parse().map_err(io::Error::other)?;
        let accept = move |wire| Ok(listen::Connection::simulated(wire, &guard));
        return Ok((simulation.listen().map(accept).boxed(), address));
    }

    // The guard must not report that the server is listening before the server polls for connections.
    let listener = listen::bind(config.listen()).await?;
    let address = listener.local_addr()?;
    let accepting = stream::once(async move { listen::incoming(listener, guard, None) });
    Ok((accepting.flatten().boxed(), address))
}

struct Listening {
    connections: Connections,
    address: SocketAddr,
    routes: RoutesBuilder,
}

/// Serves requests while the nameserver joins its group and afterwards, until it is stopped or fails.
async fn serve(
    node: &Arc<RaftNode>,
    group: &Group,
    config: &Config,
    listening: Listening,
    mut sync_failure: SyncFailure,
    ready: Ready<'_>,
) -> Result<(), StartError> {
    let Listening { connections, address, routes } = listening;
    let (drain, draining) = oneshot::channel::<()>();
    let options = listen::ServerOptions {
        idle_timeout: *config.guard.http_idle_timeout.read(),
        ping_timeout: Duration::from_secs(5),
        large_windows: false,
    };
    let server = listen::serve(connections, routes.routes(), options, async {
        let _ = draining.await; // shut down in either case
    });
    let mut server = std::pin::pin!(server);

    let stop = group.stop();
    let lifecycle = async {
        if node.is_empty() {
            bootstrap::become_member(node, config, &node.owner().get()).await?;
        } else {
            node.start(node.owner().get().node).await?;
        }
        tokio::spawn(name_cluster(group.clone()));

        // A linearizable read proves that the group has a leader, and that this member has caught up.
        while group.linearizable().await.is_err() {
            if group.stop().is_cancelled() {
                return std::future::pending().await; // the caller also waits for the stop
            }
            tracing::warn!(
                endpoint = config.endpoint,
                "waiting for a leader of the group of nameservers"
            );
        }
        if !node.is_voter() {
            tracing::warn!("following the group as a learner, without a vote until it is admitted");
        }

        raft::membership::level_hold::start_propagation(node).await;
        ready(address);
        std::future::pending::<Result<(), StartError>>().await
    };

    let outcome = tokio::select! {
        () = stop.cancelled() => Ok(()),
        ended = &mut server => Err(listen_error(config, ended)),
        error = sync_failed(&mut sync_failure) => Err(StartError::io(config.dir.join(LOG))(error)),
        error = node.wait_for_fatal_error() => Err(error),
        ended = lifecycle => ended,
    };

    stop.cancel();
    drop(drain);
    // Streams that clients keep open are dropped after this timeout.
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, server).await;
    outcome
}

fn listen_error(config: &Config, ended: io::Result<()>) -> StartError {
    let source = ended.err().unwrap_or_else(|| io::Error::other("the server has ended"));
    StartError::Listen { endpoint: config.listen().to_owned(), source }
}

async fn sync_failed(sync_failure: &mut SyncFailure) -> io::Error {
    match sync_failure.wait_for(Option::is_some).await.ok().and_then(|e| e.clone()) {
        Some(error) => io::Error::new(error.kind(), error.to_string()),
        None => std::future::pending().await, // the log was closed
    }
}

/// Ensures that the metadata has a cluster name, and returns whether it does.
async fn ensure_cluster_name(group: &Group) -> bool {
    if group.confirm().await.is_err() {
        return false;
    }
    if !group.store().read(|state| state.cluster.is_empty()) {
        return true;
    }

    let command = Command::Bootstrap { cluster: group.cluster().to_owned() };
    let proposed = group.propose_batch(vec![command]).await;
    if let Err(error) = &proposed {
        tracing::debug!(%error, "the group was not named");
    }
    proposed.is_ok()
}

/// Stores the cluster name as the group's first command, if this nameserver leads a group that has no name yet.
async fn name_cluster(group: Group) {
    let mut leadership = group.leadership();
    let stop = group.stop();
    loop {
        let unnamed = leadership.borrow_and_update().here
            && group.store().read(|state| state.cluster.is_empty());
        if unnamed && !ensure_cluster_name(&group).await {
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        }

        tokio::select! {
            () = stop.cancelled() => return,
            changed = leadership.changed() => if changed.is_err() { return },
        }
    }
}
