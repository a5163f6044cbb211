//! Starts and stops a tablet.
//!
//! The port, the directory, its identity and the nameservers' cluster name are checked first. Nothing on disk is
//! changed until all checks pass.

pub mod error;
pub(crate) mod first_contact;
mod parts;

pub(crate) use self::parts::Parts;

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
use stela_engine::recovery::log_scan;
use stela_engine::snapshot::files::{self as snapshots, FoundSnapshots};
use stela_rest::Gateway;
use stela_shard::step::synced;
use stela_types::ids::PartitionKey;
use stela_types::level::{Level, PROOFS};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use self::error::StartError;
use self::first_contact::{await_cluster, probe_nameservers};
use crate::background::resource_limits::ResourceMonitor;
use crate::background::{expiry, log_compaction, scrub, size_sampling, tick};
use crate::config::Config;
use crate::directory::files::{Files, Identity};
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
    Box::pin(run_all(disk, config, stop, ready))
}

async fn run_all(
    disk: Disk,
    config: Config,
    stop: CancellationToken,
    ready: ReadyCallback<'_>,
) -> Result<(), StartError> {
    let listen_error = |source| StartError::Listen { endpoint: config.listen().to_owned(), source };
    let listener = tokio::select! {
        () = stop.cancelled() => return Ok(()),
        listener = listen::bind(config.listen()) => listener.map_err(listen_error)?,
    };
    let address = listener.local_addr().map_err(listen_error)?;

    let directory = |reason: String| StartError::Directory { dir: config.dir.clone(), why: reason };
    fs::check_accessible(&config.dir)?;
    let files = Files::new(disk.clone(), config.dir.clone());
    let identity = files.identity().map_err(|e| directory(e.to_string()))?;
    check_identity(&config, identity.as_ref())?;
    let fences = files.fences().map_err(|e| directory(e.to_string()))?;
    let security = secure::Security::process_default();
    security.allow_plain(!fences.encrypted);
    security.set_secret_recipients(match &identity {
        Some(identity) if identity.format >= PROOFS.0 => SendsSecret::ToNobody,
        _ => SendsSecret::To(config.nameservers.clone()),
    });
    config.guard.set_endpoint(&config.endpoint);
    let names = config.nameservers.iter().cloned();
    let names = names.chain([config.endpoint.clone(), config.listen().to_owned()]);
    config.guard.browsers.set_own_addresses(&names.collect::<Vec<_>>());
    let lock = || fs::lock_dir(&config.dir);
    // Lock an existing directory now. A new one is locked only after a nameserver of the cluster has answered.
    let early = if fs::exists(config.dir.join("LOCK")) { Some(lock()?) } else { None };
    if identity.is_some() {
        probe_nameservers(&config).await?;
    } else if let Some(found) = files.find_foreign_entry().map_err(|e| directory(e.to_string()))? {
        let found = found.display();
        return Err(directory(format!(
            "it is not empty and not a tablet's (it has {found}); give an empty one, or correct --db_root_path"
        )));
    } else {
        fs::check_writable(&config.dir)?;
        if !await_cluster(&config, &listener, &stop).await? {
            return Ok(());
        }
    }
    let _lock = match early {
        Some(lock) => lock,
        None => lock()?,
    };
    fs::keep_private(&config.dir);
    if identity.is_none() {
        let identity = Identity {
            format: Level::FIRST.0,
            cluster: config.cluster.clone(),
            endpoint: config.endpoint.clone(),
            dir_uuid: format!("{:032x}", rand::random::<u128>()),
        };
        files.create(&identity).map_err(|e| directory(e.to_string()))?;
    } else {
        files.set_endpoint(&config.endpoint).map_err(|e| directory(e.to_string()))?;
    }

    let endpoint = config.endpoint.clone();
    // The tablet keeps working between the request to stop and the end of its handover.
    let (stop_requested, stop) = (stop, CancellationToken::new());
    // Cancelling on return also aborts a running snapshot.
    let _stopped = stop.clone().drop_guard();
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
    outcome.map_err(|e| match e {
        ServeError::Outcast(reason) => reason.into(),
        ServeError::Serve(reason) => StartError::Serve { endpoint, why: reason },
    })
}

/// Closes the log, which marks the shutdown as clean.
pub(crate) fn close(node: &Node) {
    if let Err(e) = node.log.close() {
        tracing::error!(error = %e, "the log was not closed cleanly");
    }
}

/// The first format level at which a tablet may change its address.
const ADDRESS_CHANGE_LEVEL: Level = Level(2);
/// The first format level at which a tablet records where its log ended (R14).
const LOG_END_FENCE_LEVEL: Level = Level(3);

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
    let directory =
        |e: io::Error| StartError::Directory { dir: config.dir.clone(), why: e.to_string() };
    let options = log::Options { segment_bytes: config.segment_bytes, ..Default::default() };
    let (log, recovery) = Log::open(disk, &files.log_dir(), options, |e| {
        // After a failed sync, the page cache may differ from the disk, so nothing may be acknowledged any more.
        tracing::error!(error = %e, "a sync of the log failed; the tablet exits");
        stela_common::logging::flush();
        std::process::exit(74);
    })?;
    for damage in &recovery.corruption {
        tracing::error!(path = %damage.path.display(), at = %damage.at, bytes = damage.bytes, reason = %damage.reason, partitions = ?damage.suspects, "the log is corrupt");
    }
    let found = open_snapshots(&files).map_err(directory)?;
    let tables = files.tables().map_err(directory)?;
    if let Err(error) = files.remove_index_checkpoint() {
        tracing::warn!(%error, "cannot remove the index checkpoint of an earlier version");
    }
    let mut loaded = log_scan::replay(&log, &recovery, &found);
    let marked = DirectoryLevel::from_files(&files).map_err(directory)?;
    let stored = files.fences().map_err(directory)?;
    let mut fences = stored.clone();
    fences.unclean |= !recovery.clean;
    if fences.log_end.is_start() && marked.level() >= LOG_END_FENCE_LEVEL {
        fences.log_end = recovery.end;
    }
    if fences != stored {
        files.set_fences(&fences).map_err(directory)?;
    }
    config.guard.set_cluster_id(&fences.cluster_id);
    let control = Control::new(tables, fences);
    let cluster = Membership::new(heartbeat::generate_incarnation(), marked);
    let parts = Parts::new(Node::new(config.clone(), files, log, stop, cluster, control));
    let node = &parts.node;
    let here: Vec<_> = node
        .control()
        .tables
        .values()
        .map(|held| (Arc::new(held.table.clone()), held.pids.clone()))
        .collect();
    let mut pending = Vec::new();
    for (table, pids) in here {
        for key in pids.into_iter().map(|pid| PartitionKey { tid: table.tid, pid }) {
            let found = loaded.remove(&key).unwrap_or_default();
            pending.extend(node.add_replica(&mut node.shard(key), key, table.clone(), found));
        }
    }
    let orphans = loaded.into_iter().filter(|(_, l)| !l.purged);
    for (key, orphan) in orphans {
        tracing::warn!(%key, "found a replica of an unknown partition; it is kept and not served");
        node.shard(key).orphans.insert(key, orphan);
    }
    if let Err(error) = parts.maintenance.remove_unfinished_merges() {
        tracing::warn!(%error, "cannot remove the output of an interrupted merge");
    }
    // Intact replicas do not need the extra snapshots that a crash left behind.
    node.keys().into_iter().for_each(|key| node.remove_obsolete_snapshots(key));
    Ok((parts, pending))
}

/// Opens the snapshots of all partitions and verifies every checksum.
fn open_snapshots(files: &Files) -> io::Result<BTreeMap<PartitionKey, FoundSnapshots>> {
    let listed = snapshots::list(&files.snapshots())?.into_iter().collect();
    let open = |(key, paths): (PartitionKey, Vec<PathBuf>)| {
        (key, FoundSnapshots::open(files.disk(), key, &paths))
    };
    Ok(in_parallel(listed, open).into_iter().collect())
}

enum ServeError {
    Outcast(JoinError),
    Serve(String),
}

async fn serve(
    parts: &Parts,
    listener: TcpListener,
    address: SocketAddr,
    ready: ReadyCallback<'_>,
    stop_requested: &CancellationToken,
) -> Result<(), ServeError> {
    let Parts { node, admission, maintenance, utilization, streams, standby, applier } = parts;
    let service = parts.service();
    let mut routes = Routes::builder();
    routes.add_service(service.tablet()).add_service(service.replication());
    service.add_session_route(&mut routes);
    routes.add_service(standby::source_service(standby.clone()));
    discovery::attach(&mut routes, "stela.tablet.Tablet");
    let own = Arc::downgrade(node);
    let gateway = Gateway::new(move || {
        let node = own.upgrade();
        let cluster = node.as_ref().map(|node| node.config.cluster.clone());
        Options { cluster, ..Options::new(node.map_or_else(Vec::new, |node| node.nameservers())) }
    });
    let calls = http::router(service).merge(stela_rest::router(gateway));
    let guard = &node.config.guard;
    let (links, opened) = mpsc::unbounded_channel();
    stela_common::http::attach(&mut routes, calls, guard.clone());
    let options = listen::ServerOptions {
        idle_timeout: *guard.http_idle_timeout.read(),
        ping_timeout: Duration::from_secs(20),
        large_windows: true,
    };
    let connections = listen::incoming(listener, guard.clone(), Some(links));
    let server = listen::serve(connections, routes.routes(), options, node.stop.cancelled());
    let (registered, mut is_registered) = watch::channel(false);

    let mut tasks = tokio::task::JoinSet::new();
    for at in 0..node.shard_count() {
        tasks.spawn(write::drain(node.clone(), admission.clone(), at));
        tasks.spawn(forward_sync_notifications(node.clone(), at));
        tasks.spawn(node.clone().run_deferred_work(at));
    }
    tasks.spawn(stream::maintain_follower_streams(streams.clone()));
    tasks.spawn(stream::serve_links(streams.clone(), opened));
    tasks.spawn(tick::tick(maintenance.clone(), admission.clone(), utilization.clone()));
    tasks.spawn(drops::run(applier.clone()));
    tasks.spawn(leaderless::run(node.clone()));
    tasks.spawn(expiry::run_expiry_scans(node.clone()));
    tasks.spawn(rebuild::run(maintenance.clone()));
    tasks.spawn(removal::run(maintenance.clone()));
    tasks.spawn(standby::run(standby.clone(), admission.clone()));
    tasks.spawn(log_compaction::run_log_compaction(maintenance.clone()));
    for lane in crate::background::merge_scheduler::LANES {
        tasks.spawn(crate::background::merge_scheduler::run(maintenance.clone(), lane));
    }
    tasks.spawn(ResourceMonitor::start(node.clone()).run());
    if node.config.disk_reserve > 0 {
        tasks.spawn(crate::directory::ballast::maintain(
            node.files.dir().to_owned(),
            node.stop.clone(),
        ));
    }
    tasks.spawn(size_sampling::run(node.clone()));
    if !node.config.scrub.is_zero() {
        tasks.spawn(scrub::scrub(node.clone()));
    }
    let mut server = std::pin::pin!(server);
    // Heartbeats get their own thread, so that data work cannot delay them.
    let heartbeat = on_own_thread("heartbeat", heartbeat::run(parts.heartbeats(), registered));
    let mut heartbeat = std::pin::pin!(heartbeat.fuse());
    let mut handed_over = std::pin::pin!(async {
        stop_requested.cancelled().await;
        node.cluster.lifecycle.hand_over(|| node.signals.report.notify_one()).await;
    });
    let mut ready = Some(ready);
    let ended = loop {
        tokio::select! {
            // Do not wait for clients to close their streams; acknowledged writes are already in the log.
            () = &mut handed_over => break Ok(()),
            () = node.stop.cancelled() => break Ok(()),
            ended = &mut server => break ended.map_err(|e| ServeError::Serve(e.to_string())),
            ended = &mut heartbeat => match ended {
                Ok(ended) => break ended.map_err(ServeError::Outcast),
                Err(reason) => break Err(ServeError::Serve(format!("heartbeats cannot be sent: {reason}"))),
            },
            Ok(()) = is_registered.changed(), if ready.is_some() => {
                if let Some(ready) = ready.take() {
                    ready(address);
                }
            }
            Some(ended) = tasks.join_next() => {
                if node.stop.is_cancelled() {
                    break Ok(());
                }
                // These tasks never exit on their own, and the tablet must not run without any of them.
                break Err(ServeError::Serve(format!("a task of the tablet ended: {ended:?}")));
            }
        }
    };
    node.stop.cancel();
    if !heartbeat.is_terminated() {
        // Wait for the heartbeat task, which may be writing to the directory that is closed next.
        let _ = heartbeat.await;
    }
    ended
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
    let (sender, ended) = oneshot::channel();
    std::thread::Builder::new().name(name.into()).spawn(move || {
        // The receiver is gone if the tablet has exited with an error.
        let _ = sender.send(runtime.block_on(future));
        runtime.shutdown_background();
    })?;
    ended.await.map_err(io::Error::other)
}

/// Notifies the cores of a shard about completed syncs. The sync thread does not do this itself, because it would block
/// on the shard lock.
pub(crate) async fn forward_sync_notifications(node: Arc<Node>, at: usize) {
    let mut end = node.log.watch_synced();
    loop {
        let to = *end.borrow_and_update();
        node.with_shard_at(at, |context| synced(context, to));
        tokio::select! {
            () = node.stop.cancelled() => return,
            changed = end.changed() => if changed.is_err() { return },
        }
    }
}
