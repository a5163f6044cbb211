//! Runs the server and the tasks of an open tablet.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::FusedFuture as _;
use stela_client::Options;
use stela_common::{discovery, listen};
use stela_rest::Gateway;
use stela_shard::step::synced;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use super::{Parts, ReadyCallback};
use crate::background::resource_limits::ResourceMonitor;
use crate::background::{expiry, log_compaction, merge_scheduler, scrub, size_sampling, tick};
use crate::directory::ballast;
use crate::nameserver::error::JoinError;
use crate::nameserver::{drops, heartbeat, leaderless, removal};
use crate::node::Node;
use crate::replication::{rebuild, stream};
use crate::service::http;
use crate::{split, standby, write};

/// The reason why a tablet has stopped serving without being asked to.
pub(super) enum ServeError {
    Outcast(JoinError),
    Serve(String),
}

/// Runs the server and all tasks, until the tablet has handed over its partitions or one of them fails.
pub(super) async fn serve(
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
    tasks.spawn(split::run(maintenance.clone()));
    tasks.spawn(split::run_preparations(maintenance.clone()));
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
