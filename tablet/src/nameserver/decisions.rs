//! Applies the messages of the nameserver leader in order, on a thread that may block on the disk.
//!
//! New tables and fences are synced before they take effect, which takes seconds on a slow disk. Heartbeats and lease
//! renewals continue meanwhile: a partition that no queued message mentions is up to date, so the lease in a later
//! message applies to it immediately (R17).
//!
//! The *fences* are the highest controller epoch and decision index seen so far, by which stale orders are rejected. A
//! large update is split into several messages, of which all but the last have `more` set.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use stela_client::secure::{self, SendsSecret};
use stela_common::clock::{Millis, ms};
use stela_common::guard::Access;
use stela_proto::heartbeat as pb;
use stela_types::ids::{PartitionKey, TableId};
use stela_types::level::{Level, PROOFS};
use tokio::task::JoinHandle;

use super::directives::NameserverUpdate;
use super::error::{HeartbeatEnd, JoinError};
use super::{Applier, assignments};
use crate::directory::files::Fences;
use crate::directory::level::RaiseError;
use crate::node::Node;

/// The nameserver splits large messages into parts of about 1 MiB, so this also bounds memory.
const MAX_QUEUED_MESSAGES: usize = 32;

/// The format level from which nameservers see a tablet's progress on a message. Below it, a tablet that spends longer
/// than [`SILENCE_TIMEOUT`] on one message is considered silent, so its leases must expire.
const PROGRESS_REPORT_LEVEL: Level = Level(3);
const SILENCE_TIMEOUT: Duration = Duration::from_secs(8);

/// The messages of one heartbeat stream that have not been applied yet.
#[derive(Default)]
pub(crate) struct DecisionQueue {
    waiting: VecDeque<(pb::HeartbeatDown, NameserverUpdate)>,
    in_progress: Option<ApplyTask>,
}

/// A message that is being applied.
struct ApplyTask {
    targets: Vec<AffectedTarget>,
    /// The task, which returns the message once it has applied it.
    handle: JoinHandle<Result<pb::HeartbeatDown, HeartbeatEnd>>,
    started_at: Instant,
}

/// A table, or one of its partitions, that a message affects.
type AffectedTarget = (TableId, Option<PartitionKey>);

fn affected_targets(update: &NameserverUpdate) -> Vec<AffectedTarget> {
    let views = update.views.iter().map(|(_, view)| view.key);
    let keys = views.chain(update.removals.iter().map(|removal| removal.key));
    let tables = update.drops.iter().map(|order| (order.tid, None));
    keys.map(|key| (key.tid, Some(key))).chain(tables).collect()
}

impl DecisionQueue {
    /// Returns whether the queue can accept another message.
    pub(crate) fn has_capacity(&self) -> bool {
        self.waiting.len() < MAX_QUEUED_MESSAGES
    }

    /// Queues a message together with its validated content.
    pub(crate) fn add(
        &mut self,
        applier: &Arc<Applier>,
        down: pb::HeartbeatDown,
        update: NameserverUpdate,
    ) {
        let node = &applier.node;

        // Quota grants need no disk, so they apply immediately. In the queue, their message could be superseded by a
        // later lease, and they would be lost.
        if let Some(granted) = &down.quotas
            && is_current(node, &down)
        {
            let mut quotas = applier.admission.quotas.lock();
            quotas.replace(&granted.grants, Instant::now());
            applier.admission.has_quotas.store(!quotas.is_empty(), Ordering::Relaxed);
        }

        // A lease counts only in the last message of an update, and only from the current nameserver leader.
        let until = lease_expiry(&down).filter(|_| !down.more && is_current(node, &down));

        // A lease supersedes the previous one, so lease-only messages do not pile up while the disk is busy.
        let follows_lease =
            self.waiting.back().is_some_and(|(previous, _)| is_lease_only(previous));
        if follows_lease && is_lease_only(&down) {
            self.waiting.pop_back();
        }
        self.waiting.push_back((down, update));

        if let Some(until) = until {
            self.renew_unaffected(node, until);
        }
        self.publish_backlog(applier);
        self.start_next(applier);
    }

    /// Tells the task that applies a message whether it delays other decisions.
    fn publish_backlog(&self, applier: &Applier) {
        let has_decisions = self.waiting.iter().any(|(down, _)| !is_lease_only(down));
        applier.decisions_waiting.store(has_decisions, Ordering::Relaxed);
    }

    /// Extends the lease of the partitions that no pending message affects. Does nothing if no changes are pending,
    /// because applying the last message then renews all partitions.
    fn renew_unaffected(&self, node: &Node, until: Millis) {
        let is_silent = |task: &ApplyTask| task.started_at.elapsed() > SILENCE_TIMEOUT;
        if node.level() < PROGRESS_REPORT_LEVEL && self.in_progress.as_ref().is_some_and(is_silent)
        {
            return;
        }

        let waiting = self.waiting.iter().flat_map(|(_, update)| affected_targets(update));
        let in_progress = self.in_progress.iter().flat_map(|task| task.targets.iter().copied());
        let mut targets: Vec<AffectedTarget> = waiting.chain(in_progress).collect();
        if targets.is_empty() && self.in_progress.is_none() {
            return;
        }

        targets.sort_unstable();
        let is_affected = |target: AffectedTarget| targets.binary_search(&target).is_ok();
        renew(node, until, |key| {
            !is_affected((key.tid, None)) && !is_affected((key.tid, Some(key)))
        });
    }

    /// Starts to apply the oldest queued message, unless another one is being applied.
    fn start_next(&mut self, applier: &Arc<Applier>) {
        if self.in_progress.is_none()
            && let Some((down, update)) = self.waiting.pop_front()
        {
            self.publish_backlog(applier);

            let targets = affected_targets(&update);
            let applier = applier.clone();
            let handle = tokio::task::spawn_blocking(move || {
                apply_message(&applier, &down, update).map(|()| down)
            });
            self.in_progress = Some(ApplyTask { targets, handle, started_at: Instant::now() });
        }
    }

    /// Waits until the next message has been applied, and returns it.
    ///
    /// # Errors
    /// Fails if the message could not be applied. The stream must then be closed, because later messages must not be
    /// applied.
    pub(crate) async fn next(
        &mut self,
        applier: &Arc<Applier>,
    ) -> Result<pb::HeartbeatDown, HeartbeatEnd> {
        let Some(ApplyTask { handle, .. }) = &mut self.in_progress else {
            return std::future::pending().await;
        };
        let outcome = handle.await;
        self.in_progress = None;
        let down = match outcome {
            Ok(outcome) => outcome?,
            // The task panicked, which exits the process, or the tablet is stopping.
            Err(_) => return Err(HeartbeatEnd::Reconnect(String::new())),
        };

        let is_up_to_date = self.waiting.is_empty() && !down.more;
        applier.node.lease.set_decisions_applied(is_up_to_date, down.lease_ms);
        self.start_next(applier);
        Ok(down)
    }

    /// Discards the queued messages after the stream has closed, and waits for the one being applied.
    pub(crate) async fn discard_and_wait(&mut self, applier: &Applier) {
        if !self.waiting.is_empty() || self.in_progress.is_some() {
            applier.node.lease.set_decisions_applied(false, 0);
        }

        self.waiting.clear();
        // The next nameserver may have urgent decisions.
        applier.decisions_waiting.store(true, Ordering::Relaxed);
        if let Some(ApplyTask { handle, .. }) = self.in_progress.take() {
            // The nameserver resends whatever was not applied.
            let _ = handle.await;
        }
    }
}

/// Returns whether a message carries no changes, so that any later message supersedes it.
fn is_lease_only(down: &pb::HeartbeatDown) -> bool {
    let pb::HeartbeatDown {
        views, drops, tablets, drains, more, tables, nameservers, access, ..
    } = down;
    views.is_empty()
        && drops.is_empty()
        && tablets.is_empty()
        && drains.is_empty()
        && tables.is_empty()
        && !more
        && nameservers.is_empty()
        && access.is_empty()
        && down.sources.is_none()
}

/// Returns the expiry time of the lease that a message grants, if any.
fn lease_expiry(down: &pb::HeartbeatDown) -> Option<Millis> {
    (down.lease_sent != 0).then(|| Millis(down.lease_sent).plus(ms(down.lease_ms.into())))
}

/// Returns whether the message's controller epoch is at least the highest seen so far (R20).
fn is_current(node: &Node, down: &pb::HeartbeatDown) -> bool {
    down.controller_epoch >= node.control().fences.controller
}

/// Extends the lease of the partitions selected by `is_selected`.
pub(crate) fn renew(node: &Node, until: Millis, is_selected: impl Fn(PartitionKey) -> bool) {
    node.with_each_shard(|context| stela_shard::step::renew(context, until, &is_selected));
}

/// Updates the fences, making them durable before they take effect. Only one thread calls this at a time: either the
/// registration or the task that applies decisions.
pub(crate) fn set_fences(
    applier: &Applier,
    change: impl FnOnce(&mut Fences),
) -> std::io::Result<()> {
    let node = &applier.node;
    let mut fences = node.control().fences.clone();
    change(&mut fences);

    match node.files.set_fences(&fences).inspect_err(|e| node.resources.note_write_error(e)) {
        // A tablet that cannot store its fences can apply no decision and would serve nothing.
        Err(e) if e.kind() == ErrorKind::StorageFull && node.log.release_spare() => {
            tracing::warn!("disk is full; released a preallocated log segment to store the fences");
            node.files.set_fences(&fences)?;
        }
        stored => stored?,
    }

    node.control().fences = fences;
    applier.record_progress();
    Ok(())
}

/// Stores the cluster ID of the nameserver that has registered this tablet.
fn learn_cluster_id(applier: &Applier, id: &str) -> Result<(), HeartbeatEnd> {
    let node = &applier.node;
    let current_id = node.config.guard.cluster_id();
    if current_id == id {
        return Ok(());
    }

    set_fences(applier, |fences| id.clone_into(&mut fences.cluster_id)).map_err(|error| {
        tracing::error!(%error, "cannot store the cluster ID");
        HeartbeatEnd::Reconnect(String::new())
    })?;

    if !current_id.is_empty() {
        // The clients inside this process are pinned to the old ID.
        let text =
            "the metadata was restored from a file without the cluster ID: start the tablet again";
        return Err(HeartbeatEnd::Rejected(JoinError::Refused(text.into())));
    }
    node.config.guard.set_cluster_id(id);
    Ok(())
}

/// Applies a nameserver message: first the fences (R20), then the changes, then the lease (R17).
fn apply_message(
    applier: &Arc<Applier>,
    down: &pb::HeartbeatDown,
    update: NameserverUpdate,
) -> Result<(), HeartbeatEnd> {
    let node = &applier.node;
    node.raise_level(Level::of_message(down.level)).map_err(|e| match e {
        RaiseError::Unknown(_) => HeartbeatEnd::Rejected(JoinError::Refused(e.to_string())),
        RaiseError::Disk { .. } => {
            tracing::error!(error = %e, "rejected a nameserver message");
            HeartbeatEnd::Reconnect(String::new())
        }
    })?;
    advance_fences(applier, down)?;

    learn_cluster_id(applier, &down.cluster_id)?;
    node.time.learn(down.time);
    update_access_policy(applier, &down.access);

    // A leader that has lost its quorum still opens streams, but it grants no lease.
    let freshness = &node.config.guard.policy_freshness;
    if down.lease_sent != 0 || !freshness.is_confirmed() {
        freshness.confirm();
    }

    let recipients =
        if node.level() >= PROOFS { SendsSecret::ToNobody } else { SendsSecret::ToAll };
    secure::Security::process_default().set_secret_recipients(recipients);
    if !down.nameservers.is_empty() {
        node.cluster.known_nameservers.write().clone_from(&down.nameservers);
    }

    // The role comes first, so that no replica leads under an older one than its predecessor.
    node.cluster.standby.update(down).map_err(|error| {
        tracing::error!(%error, "the nameserver's message is invalid");
        HeartbeatEnd::Reconnect(String::new())
    })?;
    assignments::apply(applier, update).map_err(|e| {
        tracing::error!(error = %e, "cannot apply the nameserver's decisions");
        HeartbeatEnd::Reconnect(String::new())
    })?;

    if !down.more {
        finish_update(node, down);
    }
    Ok(())
}

/// Rejects a message from a former nameserver leader, or else raises the fences to those of the message (R20).
fn advance_fences(applier: &Applier, down: &pb::HeartbeatDown) -> Result<(), HeartbeatEnd> {
    let node = &applier.node;
    let has_orders = !(down.tables.is_empty() && down.views.is_empty() && down.drops.is_empty());
    let fences = node.control().fences.clone();
    let has_stale_orders = has_orders && down.index < fences.decision;
    if !is_current(node, down) || has_stale_orders {
        tracing::warn!(
            controller = down.controller_epoch,
            index = down.index,
            "rejected a message from a former nameserver leader"
        );
        return Err(HeartbeatEnd::Reconnect(String::new()));
    }

    // A message without orders from the same leader, such as a lease renewal, needs no write to the disk.
    let has_new_orders = has_orders && down.index > fences.decision;
    if down.controller_epoch > fences.controller || has_new_orders {
        set_fences(applier, |fences| {
            fences.controller = down.controller_epoch;
            fences.decision = fences.decision.max(down.index);
        })
        .map_err(|e| {
            tracing::error!(error = %e, "cannot store the fences; the order was not applied");
            HeartbeatEnd::Reconnect(String::new())
        })?;
    }
    Ok(())
}

/// Activates the access policy of a message. `json` is empty if the message has none.
fn update_access_policy(applier: &Applier, json: &str) {
    let guard = &applier.node.config.guard;
    if json.is_empty() {
        // Nameservers of the first release have no users and send no access policy.
        if guard.access().is_none() {
            guard.update_policy(&Access::default());
        }
        return;
    }

    let access: Access = match serde_json::from_str(json) {
        Ok(access) => access,
        Err(error) => {
            tracing::error!(%error, "cannot read the access policy; keeping the current one");
            return;
        }
    };

    if guard.update_policy(&access)
        && let Err(error) = set_fences(applier, |fences| fences.encrypted = access.needs_tls())
    {
        tracing::warn!(%error, "cannot store whether connections must be encrypted");
    }
}

/// Records the Raft index and extends the lease, once the last message of an update has been applied.
fn finish_update(node: &Node, down: &pb::HeartbeatDown) {
    {
        let mut control = node.control();
        if down.index >= control.known_index {
            control.known_index = down.index;
            control.known_term = down.term;
        }
        if down.lease_sent != 0 {
            control.count_confirmation();
        }
    }

    if !(down.tables.is_empty() && down.drops.is_empty()) {
        // The nameserver acknowledges a change to a table only after the tablets have reported its index.
        node.signals.report.notify_one();
    }

    if let Some(until) = lease_expiry(down)
        && node.lease.extend(until)
    {
        renew(node, until, |_| true);
    }
}
