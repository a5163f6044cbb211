//! Carries out what the leading nameserver sends: one message after the other, on a thread that may wait for the disk.
//!
//! New tables and fences are synced before they take effect, which takes seconds on a slow disk. Heartbeats go on
//! meanwhile, and so do leases: a partition that no waiting message names has heard all decisions about it, so the lease
//! in a later message holds for it at once (R17).

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};

use stela_client::secure::{self, SendsSecret};
use stela_common::clock::{Millis, ms};
use stela_common::guard::Access;
use stela_proto::heartbeat as pb;
use stela_types::ids::{PartitionKey, TableId};
use stela_types::level::{Level, PROOFS};
use tokio::task::JoinHandle;

use crate::assignments;
use crate::disk::Fences;
use crate::error::{Ended, Outcast};
use crate::level::RaiseError;
use crate::node::Node;
use crate::told::Told;

/// The most messages that wait. The nameserver sends large ones in parts of about 1 MiB.
const WAITING: usize = 32;

/// Nameservers before this level do not hear of progress with a message. One that takes longer than [`SILENT`] makes the
/// tablet count as silent there, and its leases have to end.
const PROGRESS: Level = Level(3);
const SILENT: Duration = Duration::from_secs(8);

/// The messages of one stream that are not carried out yet.
#[derive(Default)]
pub(crate) struct Decisions {
    waiting: VecDeque<(pb::HeartbeatDown, Told)>,
    /// The partitions and tables that the present one names, its end, and when it began.
    under_way: Option<(Vec<Named>, UnderWay, Instant)>,
}

/// Returns the message when it is carried out.
type UnderWay = JoinHandle<Result<pb::HeartbeatDown, Ended>>;

/// What a message is about: a table, or one partition of it.
type Named = (TableId, Option<PartitionKey>);

fn named(told: &Told) -> Vec<Named> {
    let views = told.views.iter().map(|(_, view)| view.key);
    let keys = views.chain(told.removals.iter().map(|removal| removal.key));
    let tables = told.drops.iter().map(|order| (order.tid, None));
    keys.map(|key| (key.tid, Some(key))).chain(tables).collect()
}

impl Decisions {
    /// Whether another message may be read.
    pub(crate) fn has_room(&self) -> bool {
        self.waiting.len() < WAITING
    }

    /// Adds a message, and what was read of it.
    pub(crate) fn add(&mut self, node: &Arc<Node>, down: pb::HeartbeatDown, told: Told) {
        let until = lease(&down).filter(|_| !down.more && is_current(node, &down));
        // A lease replaces the one before. So those that come while the disk works take no room.
        if self.waiting.back().is_some_and(|(before, _)| is_bare(before) && is_bare(&down)) {
            self.waiting.pop_back();
        }
        self.waiting.push_back((down, told));
        if let Some(until) = until {
            self.renew_others(node, until);
        }
        self.go_on(node);
    }

    /// Extends the lease of the partitions that have nothing to hear. If there is no message to carry out but the last
    /// one, that does it for all.
    fn renew_others(&self, node: &Node, until: Millis) {
        let silent = |(_, _, began): &(_, _, Instant)| began.elapsed() > SILENT;
        if node.level() < PROGRESS && self.under_way.as_ref().is_some_and(silent) {
            return;
        }
        let waiting = self.waiting.iter().flat_map(|(_, told)| named(told));
        let under_way = self.under_way.iter().flat_map(|(names, ..)| names.iter().copied());
        let mut names: Vec<Named> = waiting.chain(under_way).collect();
        if names.is_empty() && self.under_way.is_none() {
            return;
        }
        names.sort_unstable();
        let has = |name: Named| names.binary_search(&name).is_ok();
        renew(node, until, |key| !has((key.tid, None)) && !has((key.tid, Some(key))));
    }

    fn go_on(&mut self, node: &Arc<Node>) {
        if self.under_way.is_none()
            && let Some((down, told)) = self.waiting.pop_front()
        {
            let (names, node) = (named(&told), node.clone());
            let carried_out =
                tokio::task::spawn_blocking(move || carry_out(&node, &down, told).map(|()| down));
            self.under_way = Some((names, carried_out, Instant::now()));
        }
    }

    /// Waits until the next message is carried out, and returns it.
    ///
    /// # Errors
    /// It was not, and the stream must end: nothing after it may be carried out.
    pub(crate) async fn next(&mut self, node: &Arc<Node>) -> Result<pb::HeartbeatDown, Ended> {
        let Some((_, under_way, _)) = &mut self.under_way else {
            return std::future::pending().await;
        };
        let ended = under_way.await;
        self.under_way = None;
        let done = match ended {
            Ok(ended) => ended?,
            // It panicked, which ends the process, or the tablet stops.
            Err(_) => return Err(Ended::Elsewhere(String::new())),
        };
        node.is_informed(self.waiting.is_empty() && !done.more, done.lease_ms);
        self.go_on(node);
        Ok(done)
    }

    /// The stream has ended: drops what waits, and waits for what is under way.
    pub(crate) async fn end(&mut self, node: &Node) {
        if !self.waiting.is_empty() || self.under_way.is_some() {
            node.is_informed(false, 0);
        }
        self.waiting.clear();
        if let Some((_, under_way, _)) = self.under_way.take() {
            // What it did not carry out is sent again.
            let _ = under_way.await;
        }
    }
}

/// Whether a message brings nothing that a later one does not bring, too.
fn is_bare(down: &pb::HeartbeatDown) -> bool {
    let pb::HeartbeatDown {
        views, drops, tablets, drains, more, tables, nameservers, access, ..
    } = down;
    let changes = [views.len(), drops.len(), tablets.len(), drains.len(), tables.len()];
    changes == [0; 5] && !more && nameservers.is_empty() && access.is_empty()
}

/// When the lease ends that a message grants.
fn lease(down: &pb::HeartbeatDown) -> Option<Millis> {
    (down.lease_sent != 0).then(|| Millis(down.lease_sent).plus(ms(down.lease_ms.into())))
}

/// Whether no later controller has given an order (R20).
fn is_current(node: &Node, down: &pb::HeartbeatDown) -> bool {
    down.controller_epoch >= node.control().fences.controller
}

/// Extends the lease of partitions.
pub(crate) fn renew(node: &Node, until: Millis, which: impl Fn(PartitionKey) -> bool) {
    node.act_on_all(|section| stela_shard::step::renew(section, until, &which));
}

/// Changes the fences: they are durable before they take effect. One thread at a time does this: the one that registers
/// or the one that carries out decisions.
pub(crate) fn set_fences(node: &Node, change: impl FnOnce(&mut Fences)) -> std::io::Result<()> {
    let mut fences = node.control().fences.clone();
    change(&mut fences);
    match node.files.set_fences(&fences) {
        // A tablet that cannot store them carries out no decision, and so serves nothing.
        Err(e) if e.kind() == ErrorKind::StorageFull && node.log.make_room() => {
            tracing::warn!(
                "the disk is full: a prepared segment of the log is given up for the fences"
            );
            node.files.set_fences(&fences)?;
        }
        stored => stored?,
    }
    node.control().fences = fences;
    node.progressed();
    Ok(())
}

/// Stores the cluster ID of the nameserver that has registered this tablet.
fn learn_cluster_id(node: &Node, id: &str) -> Result<(), Ended> {
    let known = node.config.guard.cluster_id();
    if known == id {
        return Ok(());
    }
    set_fences(node, |fences| id.clone_into(&mut fences.cluster_id)).map_err(|error| {
        tracing::error!(%error, "cannot store the cluster ID");
        Ended::Elsewhere(String::new())
    })?;
    if !known.is_empty() {
        // The clients inside this process are pinned to the old ID.
        let text =
            "the metadata was restored from a file without the cluster ID: start the tablet again";
        return Err(Ended::Outcast(Outcast::Refused(text.into())));
    }
    node.config.guard.set_cluster_id(id);
    Ok(())
}

/// Carries out a nameserver's message: fences first (R20), then the changes, then the lease (R17).
fn carry_out(node: &Arc<Node>, down: &pb::HeartbeatDown, told: Told) -> Result<(), Ended> {
    node.raise_level(Level::of_message(down.level)).map_err(|e| match e {
        RaiseError::Unknown(_) => Ended::Outcast(Outcast::Refused(e.to_string())),
        RaiseError::Disk { .. } => {
            tracing::error!(error = %e, "the nameserver's message is refused");
            Ended::Elsewhere(String::new())
        }
    })?;
    let orders = !(down.tables.is_empty() && down.views.is_empty() && down.drops.is_empty());
    {
        let fences = node.control().fences.clone();
        if !is_current(node, down) || (orders && down.index < fences.decision) {
            tracing::warn!(
                controller = down.controller_epoch,
                index = down.index,
                "a message of a nameserver that no longer leads is refused"
            );
            return Err(Ended::Elsewhere(String::new()));
        }
        if down.controller_epoch > fences.controller || (orders && down.index > fences.decision) {
            set_fences(node, |fences| {
                fences.controller = down.controller_epoch;
                fences.decision = fences.decision.max(down.index);
            })
            .map_err(|e| {
                tracing::error!(error = %e, "cannot store the fences: the order is not carried out");
                Ended::Elsewhere(String::new())
            })?;
        }
    }
    learn_cluster_id(node, &down.cluster_id)?;
    node.time.learn(down.time);
    if !down.access.is_empty() {
        match serde_json::from_str(&down.access) {
            Ok(access) => {
                if node.config.guard.learn(&access)
                    && let Err(error) =
                        set_fences(node, |fences| fences.encrypted = access.needs_tls())
                {
                    tracing::warn!(%error, "cannot store whether connections have to be encrypted");
                }
            }
            Err(error) => tracing::error!(%error, "cannot read who may do what: nothing changes"),
        }
    } else if node.config.guard.access().is_none() {
        // The first version has no users, and says nothing of them.
        node.config.guard.learn(&Access::default());
    }
    node.config.guard.rules.confirm();
    secure::Security::of_process().sends_secret(match node.level() >= PROOFS {
        true => SendsSecret::ToNobody,
        false => SendsSecret::ToAll,
    });
    if !down.nameservers.is_empty() {
        node.known_nameservers.write().clone_from(&down.nameservers);
    }
    assignments::apply(node, told).map_err(|e| {
        tracing::error!(error = %e, "cannot carry out what the nameserver decided");
        Ended::Elsewhere(String::new())
    })?;
    if down.more {
        return Ok(());
    }
    {
        let mut control = node.control();
        if down.index >= control.known_index {
            (control.known_index, control.known_term) = (down.index, down.term);
        }
        if down.lease_sent != 0 {
            control.confirmed();
        }
    }
    if let Some(until) = lease(down).filter(|until| node.extend_lease(*until)) {
        renew(node, until, |_| true);
    }
    Ok(())
}
