//! Starts and stops a tablet.
//!
//! The port, the directory, its identity and the nameservers' cluster name are checked first. Nothing on disk is
//! changed until all checks pass.

pub(crate) mod error;
mod first_contact;
mod parts;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, FusedFuture as _};
use stela_client::Options;
use stela_client::secure::{self, SendsSecret};
use stela_common::fs::{self, Disk};
use stela_common::log::{self, Log};
use stela_common::{discovery, listen};
use stela_engine::recovery::loading::{PendingLoad, in_parallel};
use stela_engine::recovery::log_scan::{self, RecoveredReplica};
use stela_engine::snapshot::files::{self as snapshots, FoundSnapshots};
use stela_rest::Gateway;
use stela_shard::step::synced;
use stela_types::ids::PartitionKey;
use stela_types::level::{Level, PROOFS};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use self::error::StartError;
use self::first_contact::{await_cluster, probe_nameservers};
pub(crate) use self::parts::Parts;
use crate::background::resource_limits::ResourceMonitor;
use crate::background::{expiry, log_compaction, merge_scheduler, scrub, size_sampling, tick};
use crate::config::Config;
use crate::directory::ballast;
use crate::directory::files::{Fences, Files, Identity};
use crate::directory::level::DirectoryLevel;
use crate::nameserver::error::JoinError;
use crate::nameserver::{drops, heartbeat, leaderless, removal};
use crate::node::{Control, Membership, Node};
use crate::replication::{rebuild, stream};
use crate::service::http;
use crate::{standby, write};

/// Runs a tablet until `stop` is cancelled; `ready` is called when it is registered and serves.
///
/// # Errors
/// [`StartError`].
pub fn run<'a>(
    config: Config,
    stop: CancellationToken,
    ready: impl FnOnce(SocketAddr) + Send + 'a,
) -> Running<'a> {
    run_on(Disk::real(), config, stop, ready)
}

/// The future of a running tablet. It is boxed so that the tablet is compiled once in this crate, rather than in every
/// crate that starts one.
pub type Running<'a> = BoxFuture<'a, Result<(), StartError>>;
type ReadyCallback<'a> = Box<dyn FnOnce(SocketAddr) + Send + 'a>;

/// Runs a tablet on the given disk, which tests use to record operations and inject faults.
///
/// # Errors
/// [`StartError`].
pub fn run_on<'a>(
    disk: Disk,
    config: Config,
    stop: CancellationToken,
    ready: impl FnOnce(SocketAddr) + Send + 'a,
) -> Running<'a> {
    run_boxed(disk, config, stop, Box::new(ready))
}

fn run_boxed(
    disk: Disk,
    config: Config,
    stop: CancellationToken,
    ready: ReadyCallback<'_>,
) -> Running<'_> {
    Box::pin(run_tablet(disk, config, stop, ready))
}

async fn run_tablet(
    disk: Disk,
    config: Config,
    stop_requested: CancellationToken,
    ready: ReadyCallback<'_>,
) -> Result<(), StartError> {
    let listen_error = |source| StartError::Listen { endpoint: config.listen().to_owned(), source };
    let listener = tokio::select! {
        () = stop_requested.cancelled() => return Ok(()),
        listener = listen::bind(config.listen()) => listener.map_err(listen_error)?,
    };
    let address = listener.local_addr().map_err(listen_error)?;

    let files = Files::new(disk.clone(), config.dir.clone());
    let Some(_lock) = claim_directory(&config, &files, &listener, &stop_requested).await? else {
        return Ok(());
    };

    // The tablet keeps working between the request to stop and the end of its handover.
    let stop = CancellationToken::new();
    // Cancelling on return also aborts a running snapshot.
    let _stopped = stop.clone().drop_guard();

    // Large replicas are loaded while the tablet already serves the others.
    let endpoint = config.endpoint.clone();
    let (parts, pending) = open(config, disk, files, stop.clone())?;
    let loading = tokio::task::spawn_blocking({
        let maintenance = parts.maintenance.clone();
        move || maintenance.load(pending)
    });
    let outcome = serve(&parts, listener, address, ready, &stop_requested).await;

    stop.cancel();
    // Wait for loading to stop. A panic in that task has already exited the process.
    let _ = loading.await;
    let closing = tokio::task::spawn_blocking(move || close(&parts.node));
    let _ = closing.await;

    outcome.map_err(|error| match error {
        ServeError::Outcast(reason) => reason.into(),
        ServeError::Serve(reason) => StartError::Serve { endpoint, why: reason },
    })
}

/// Closes the log, which marks the shutdown as clean.
pub(crate) fn close(node: &Node) {
    if let Err(error) = node.log.close() {
        tracing::error!(%error, "the log was not closed cleanly");
    }
}

/// The first format level at which a tablet may change its address.
const ADDRESS_CHANGE_LEVEL: Level = Level(2);
/// The first format level at which a tablet records where its log ended (R14).
const LOG_END_FENCE_LEVEL: Level = Level(3);

/// Checks, locks and initializes the directory. Returns its lock, or `None` if the tablet is stopped first.
async fn claim_directory(
    config: &Config,
    files: &Files,
    listener: &TcpListener,
    stop: &CancellationToken,
) -> Result<Option<fs::DirLock>, StartError> {
    let directory_error = |error: io::Error| StartError::directory(config, error);
    fs::check_accessible(&config.dir)?;
    let identity = files.identity().map_err(directory_error)?;
    check_identity(config, identity.as_ref())?;
    let fences = files.fences().map_err(directory_error)?;
    configure_security(config, identity.as_ref(), &fences);

    // Lock an existing directory now. A new one is locked only after a nameserver of the cluster has answered.
    let has_lock_file = fs::exists(config.dir.join("LOCK"));
    let early_lock = if has_lock_file { Some(fs::lock_dir(&config.dir)?) } else { None };
    if identity.is_some() {
        probe_nameservers(config).await?;
    } else {
        check_unused(config, files)?;
        fs::check_writable(&config.dir)?;
        if !await_cluster(config, listener, stop).await? {
            return Ok(None);
        }
    }
    let lock = match early_lock {
        Some(lock) => lock,
        None => fs::lock_dir(&config.dir)?,
    };

    // All checks have passed, so the directory may be changed.
    fs::keep_private(&config.dir);
    if identity.is_none() {
        files.create(&new_identity(config)).map_err(directory_error)?;
    } else {
        files.set_endpoint(&config.endpoint).map_err(directory_error)?;
    }
    Ok(Some(lock))
}

/// Applies what the directory records about the cluster's security, before the first connection is made.
fn configure_security(config: &Config, identity: Option<&Identity>, fences: &Fences) {
    let security = secure::Security::process_default();
    security.allow_plain(!fences.encrypted);
    security.set_secret_recipients(match identity {
        Some(identity) if identity.format >= PROOFS.0 => SendsSecret::ToNobody,
        _ => SendsSecret::To(config.nameservers.clone()),
    });

    config.guard.set_endpoint(&config.endpoint);
    let mut addresses = config.nameservers.clone();
    addresses.extend([config.endpoint.clone(), config.listen().to_owned()]);
    config.guard.browsers.set_own_addresses(&addresses);
}

/// Checks that nothing else uses a directory that has no identity.
fn check_unused(config: &Config, files: &Files) -> Result<(), StartError> {
    let foreign =
        files.find_foreign_entry().map_err(|error| StartError::directory(config, error))?;
    let Some(path) = foreign else { return Ok(()) };

    let reason = format!(
        "it is not empty and not a tablet's (it has {}); give an empty one, or correct --db_root_path",
        path.display()
    );
    Err(StartError::directory(config, reason))
}

fn new_identity(config: &Config) -> Identity {
    Identity {
        format: Level::FIRST.0,
        cluster: config.cluster.clone(),
        endpoint: config.endpoint.clone(),
        dir_uuid: format!("{:032x}", rand::random::<u128>()),
    }
}

/// Checks that this version can read the directory, and that it belongs to this tablet.
fn check_identity(config: &Config, identity: Option<&Identity>) -> Result<(), StartError> {
    let Some(identity) = identity else { return Ok(()) };
    if identity.format > Level::KNOWN.0 {
        return Err(StartError::Newer { dir: config.dir.clone(), found: identity.format });
    }

    // Before level 2 the nameservers know a tablet by its address only.
    let may_move =
        identity.format >= ADDRESS_CHANGE_LEVEL.0 || identity.endpoint == config.endpoint;
    if identity.cluster != config.cluster || !may_move {
        return Err(StartError::Foreign {
            dir: config.dir.clone(),
            endpoint: identity.endpoint.clone(),
            cluster: identity.cluster.clone(),
        });
    }
    Ok(())
}

/// Opens the tablet in a directory. Returns the replicas that are still to be loaded.
pub(crate) fn open(
    config: Config,
    disk: Disk,
    files: Files,
    stop: CancellationToken,
) -> Result<(Parts, Vec<PendingLoad>), StartError> {
    let directory_error = |error: io::Error| StartError::directory(&config, error);
    let (log, recovery) = open_log(&config, disk, &files)?;

    let snapshots = open_snapshots(&files).map_err(directory_error)?;
    let tables = files.tables().map_err(directory_error)?;
    if let Err(error) = files.remove_index_checkpoint() {
        tracing::warn!(%error, "cannot remove the index checkpoint of an earlier version");
    }
    let recovered = log_scan::replay(&log, &recovery, &snapshots);

    let level = DirectoryLevel::from_files(&files).map_err(directory_error)?;
    let fences = record_start(&files, &recovery, level.level()).map_err(directory_error)?;

    config.guard.set_cluster_id(&fences.cluster_id);
    let control = Control::new(tables, fences);
    let cluster = Membership::new(heartbeat::generate_incarnation(), level);
    let parts = Parts::new(Node::new(config.clone(), files, log, stop, cluster, control));
    let pending = add_replicas(&parts.node, recovered);

    if let Err(error) = parts.maintenance.remove_unfinished_merges() {
        tracing::warn!(%error, "cannot remove the output of an interrupted merge");
    }
    // Intact replicas do not need the extra snapshots that a crash left behind.
    for key in parts.node.keys() {
        parts.node.remove_obsolete_snapshots(key);
    }
    Ok((parts, pending))
}

/// Opens the log, and reports its corrupt parts.
fn open_log(
    config: &Config,
    disk: Disk,
    files: &Files,
) -> Result<(Log, log::Recovery), StartError> {
    let options = log::Options { segment_bytes: config.segment_bytes, ..Default::default() };
    let (log, recovery) = Log::open(disk, &files.log_dir(), options, |error| {
        // After a failed sync, the page cache may differ from the disk, so nothing may be acknowledged any more.
        tracing::error!(%error, "a sync of the log failed; the tablet exits");
        stela_common::logging::flush();
        std::process::exit(74);
    })?;

    for corruption in &recovery.corruption {
        tracing::error!(
            path = %corruption.path.display(),
            at = %corruption.at,
            bytes = corruption.bytes,
            reason = %corruption.reason,
            partitions = ?corruption.suspects,
            "the log is corrupt"
        );
    }
    Ok((log, recovery))
}

/// Durably records in the fences how and where the log had ended before this start (R14), and returns them.
fn record_start(files: &Files, recovery: &log::Recovery, level: Level) -> io::Result<Fences> {
    let stored = files.fences()?;
    let mut fences = stored.clone();
    fences.unclean |= !recovery.clean;
    if fences.log_end.is_start() && level >= LOG_END_FENCE_LEVEL {
        fences.log_end = recovery.end;
    }

    if fences != stored {
        files.set_fences(&fences)?;
    }
    Ok(fences)
}

/// Adds a replica for each partition in the table records. Returns those that are still to be loaded.
fn add_replicas(
    node: &Arc<Node>,
    mut recovered: BTreeMap<PartitionKey, RecoveredReplica>,
) -> Vec<PendingLoad> {
    let hosted_tables: Vec<_> = node.control().tables.values().cloned().collect();
    let mut pending = Vec::new();
    for hosted in hosted_tables {
        let table = Arc::new(hosted.table);
        for pid in hosted.pids {
            let key = PartitionKey { tid: table.tid, pid };
            let replica = recovered.remove(&key).unwrap_or_default();
            pending.extend(node.add_replica(&mut node.shard(key), key, table.clone(), replica));
        }
    }

    // The remaining data belongs to no table record.
    for (key, orphan) in recovered.into_iter().filter(|(_, replica)| !replica.purged) {
        tracing::warn!(%key, "found a replica of an unknown partition; it is kept and not served");
        node.shard(key).orphans.insert(key, orphan);
    }
    pending
}

/// Opens the snapshots of all partitions and verifies every checksum.
fn open_snapshots(files: &Files) -> io::Result<BTreeMap<PartitionKey, FoundSnapshots>> {
    let listed = snapshots::list(&files.snapshots())?.into_iter().collect();
    let open = |(key, paths): (PartitionKey, Vec<PathBuf>)| {
        (key, FoundSnapshots::open(files.disk(), key, &paths))
    };
    Ok(in_parallel(listed, open).into_iter().collect())
}

/// The reason why a tablet has stopped serving without being asked to.
enum ServeError {
    Outcast(JoinError),
    Serve(String),
}

/// Runs the server and all tasks, until the tablet has handed over its partitions or one of them fails.
async fn serve(
    parts: &Parts,
    listener: TcpListener,
    address: SocketAddr,
    ready: ReadyCallback<'_>,
    stop_requested: &CancellationToken,
) -> Result<(), ServeError> {
    let node = &parts.node;
    let routes = routes(parts);
    let guard = &node.config.guard;
    let (links, opened_links) = mpsc::unbounded_channel();
    let options = listen::ServerOptions {
        idle_timeout: *guard.http_idle_timeout.read(),
        ping_timeout: Duration::from_secs(20),
        large_windows: true,
    };
    let connections = listen::incoming(listener, guard.clone(), Some(links));
    let server = listen::serve(connections, routes, options, node.stop.cancelled());

    let mut tasks = JoinSet::new();
    spawn_shard_tasks(parts, &mut tasks);
    tasks.spawn(stream::maintain_follower_streams(parts.streams.clone()));
    tasks.spawn(stream::serve_links(parts.streams.clone(), opened_links));
    spawn_background_tasks(parts, &mut tasks);
    let mut server = std::pin::pin!(server);

    // Heartbeats get their own thread, so that data work cannot delay them.
    let (registered, mut is_registered) = watch::channel(false);
    let heartbeat = on_own_thread("heartbeat", heartbeat::run(parts.heartbeats(), registered));
    let mut heartbeat = std::pin::pin!(heartbeat.fuse());
    let mut handed_over = std::pin::pin!(async {
        stop_requested.cancelled().await;
        node.cluster.lifecycle.hand_over(|| node.signals.report.notify_one()).await;
    });

    let mut ready = Some(ready);
    let outcome = loop {
        tokio::select! {
            // Do not wait for clients to close their streams; acknowledged writes are already in the log.
            () = &mut handed_over => break Ok(()),
            () = node.stop.cancelled() => break Ok(()),
            outcome = &mut server => break outcome.map_err(|error| ServeError::Serve(error.to_string())),
            outcome = &mut heartbeat => match outcome {
                Ok(outcome) => break outcome.map_err(ServeError::Outcast),
                Err(reason) => break Err(ServeError::Serve(format!("heartbeats cannot be sent: {reason}"))),
            },
            Ok(()) = is_registered.changed(), if ready.is_some() => {
                if let Some(ready) = ready.take() {
                    ready(address);
                }
            }
            Some(outcome) = tasks.join_next() => {
                if node.stop.is_cancelled() {
                    break Ok(());
                }
                // These tasks never exit on their own, and the tablet must not run without any of them.
                break Err(ServeError::Serve(format!("a task of the tablet ended: {outcome:?}")));
            }
        }
    };

    node.stop.cancel();
    if !heartbeat.is_terminated() {
        // Wait for the heartbeat task, which may be writing to the directory that is closed next.
        let _ = heartbeat.await;
    }
    outcome
}

/// Returns the gRPC services and the HTTP endpoints, which share one port.
fn routes(parts: &Parts) -> Routes {
    let service = parts.service();
    let mut routes = Routes::builder();
    routes.add_service(service.tablet()).add_service(service.replication());
    service.add_session_route(&mut routes);
    routes.add_service(standby::source_service(parts.standby.clone()));
    discovery::attach(&mut routes, "stela.tablet.Tablet");

    // The REST gateway is a client of the cluster, which it reaches through this tablet's nameservers.
    let node = Arc::downgrade(&parts.node);
    let gateway = Gateway::new(move || {
        let node = node.upgrade();
        let cluster = node.as_ref().map(|node| node.config.cluster.clone());
        Options { cluster, ..Options::new(node.map_or_else(Vec::new, |node| node.nameservers())) }
    });
    let router = http::router(service).merge(stela_rest::router(gateway));
    stela_common::http::attach(&mut routes, router, parts.node.config.guard.clone());
    routes.routes()
}

fn spawn_shard_tasks(parts: &Parts, tasks: &mut JoinSet<()>) {
    let Parts { node, admission, .. } = parts;
    for shard_index in 0..node.shard_count() {
        tasks.spawn(write::drain(node.clone(), admission.clone(), shard_index));
        tasks.spawn(forward_sync_notifications(node.clone(), shard_index));
        tasks.spawn(node.clone().run_deferred_work(shard_index));
    }
}

fn spawn_background_tasks(parts: &Parts, tasks: &mut JoinSet<()>) {
    let Parts { node, admission, maintenance, utilization, standby, applier, .. } = parts;
    tasks.spawn(tick::tick(maintenance.clone(), admission.clone(), utilization.clone()));
    tasks.spawn(drops::run(applier.clone()));
    tasks.spawn(leaderless::run(node.clone()));
    tasks.spawn(expiry::run_expiry_scans(node.clone()));
    tasks.spawn(rebuild::run(maintenance.clone()));
    tasks.spawn(removal::run(maintenance.clone()));
    tasks.spawn(standby::run(standby.clone(), admission.clone()));

    tasks.spawn(log_compaction::run_log_compaction(maintenance.clone()));
    for lane in merge_scheduler::LANES {
        tasks.spawn(merge_scheduler::run(maintenance.clone(), lane));
    }

    tasks.spawn(ResourceMonitor::start(node.clone()).run());
    if node.config.disk_reserve > 0 {
        tasks.spawn(ballast::maintain(node.files.dir().to_owned(), node.stop.clone()));
    }
    tasks.spawn(size_sampling::run(node.clone()));
    if !node.config.scrub.is_zero() {
        tasks.spawn(scrub::scrub(node.clone()));
    }
}

/// Runs a future on a thread with a runtime of its own.
///
/// # Errors
/// Fails if the thread or its runtime cannot be started, or if the future panics.
async fn on_own_thread<T: Send + 'static>(
    name: &str,
    future: impl Future<Output = T> + Send + 'static,
) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (sender, receiver) = oneshot::channel();
    std::thread::Builder::new().name(name.into()).spawn(move || {
        // The receiver is gone if the tablet has exited with an error.
        let _ = sender.send(runtime.block_on(future));
        runtime.shutdown_background();
    })?;
    receiver.await.map_err(io::Error::other)
}

/// Notifies the cores of a shard about completed syncs. The sync thread does not do this itself, because it would block
/// on the shard lock.
pub(crate) async fn forward_sync_notifications(node: Arc<Node>, shard_index: usize) {
    let mut synced_end = node.log.watch_synced();
    loop {
        let position = *synced_end.borrow_and_update();
        node.with_shard_at(shard_index, |context| synced(context, position));
        tokio::select! {
            () = node.stop.cancelled() => return,
            changed = synced_end.changed() => if changed.is_err() { return },
        }
    }
}
