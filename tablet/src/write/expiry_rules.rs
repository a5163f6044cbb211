//! Decides when a leader logs [expiry rules](stela_engine::expiry::index_expiry), and sweeps the memtables by them.
//!
//! Rules *cover* others if they remove every row that the others remove. To *lift* rules is to log less strict ones in
//! their place, for example after a TTL has been extended from one day to a week.
//!
//! **Invariants**
//! * No client's write follows rules that are stricter than the table's TTL in the log: [`lift_before_write`] precedes
//!   every such write. A longer TTL, disabled expiry and a corrected clock therefore apply to all later rows.
//! * Rules are logged only if they can remove rows, so a table in which nothing expires has only its clients' entries.

use std::sync::Arc;
use std::time::{Duration, Instant};

use stela_client::metering::Pacer;
use stela_engine::entry::{ExpiryRange, Writer};
use stela_engine::expiry::ttl::ExpiryRules;
use stela_engine::format::EXPIRY_RULES_LEVEL;
use stela_engine::store::Store;
use stela_engine::store::unlogged_rules::UnloggedRules;
use stela_engine::write::expire::ExpiryCursor;
use stela_shard::batch::PendingWork;
use stela_shard::replica::RequestId;
use stela_types::code::Code;
use stela_types::ids::{Epoch, Offset, PartitionKey};
use stela_types::schema::{Table, TtlKind};

use super::own_entries::{append_without_caller, prepare_append};
use crate::node::Node;
use crate::replica::LocalReplica;

/// Logged rules lag the cluster time by this many milliseconds. A delayed heartbeat sets that time back, and rules from
/// the future must be lifted.
const CLOCK_MARGIN_MS: u64 = 1000;
/// The margin for a rule with both a cutoff and a position, which is expensive to lift.
const WIDE_CLOCK_MARGIN_MS: u64 = 60_000;

/// Returns the rules that a leader logs for an index at the cluster time `now`.
fn rules_to_log(store: &Store, index: usize, now: u64) -> ExpiryRules {
    let margin = match store.table().indexes[index].ttl.kind {
        TtlKind::AbsAndLat => WIDE_CLOCK_MARGIN_MS,
        _ => CLOCK_MARGIN_MS,
    };
    store.ttl_rules(index, now.saturating_sub(margin))
}

/// Returns whether this replica is a leader that may log rules. A standby receives them from its primary.
fn may_log(node: &Node, replica: &LocalReplica) -> bool {
    node.level() >= EXPIRY_RULES_LEVEL
        && replica.core.serving()
        && !replica.health.is_suspended()
        && !node.cluster.standby.is_standby_of(replica)
}

/// Returns whether the rules at the end of a leader's log would remove rows that the table's TTLs retain.
fn must_lift(node: &Node, replica: &mut LocalReplica) -> Result<bool, Code> {
    replica.load_appended_rules(&node.log)?;
    let appended = replica.appended_rules();
    if appended.is_empty() {
        return Ok(false);
    }

    let now = node.time.now();
    let is_stricter = |(index, rules): (usize, &ExpiryRules)| {
        !replica.store.ttl_rules(index, now).cover_all(rules)
    };
    let known_indexes = replica.store.table().indexes.len();
    Ok(appended.iter().enumerate().take(known_indexes).any(is_stricter))
}

/// Logs the rules of the table's TTLs if those in the log are stricter. A client's write may follow only on success.
pub(crate) fn lift_before_write(
    node: &Node,
    replica: &mut LocalReplica,
    key: PartitionKey,
    work: &mut PendingWork<LocalReplica>,
) -> Result<(), Code> {
    log_unlogged_rules(node, replica, key, work)?;
    if node.level() >= EXPIRY_RULES_LEVEL && must_lift(node, replica)? {
        log_current_rules(node, replica, key, work)?;
    }
    Ok(())
}

/// Logs the rules of the table's TTLs. It keeps the rules in the log that are more recent but not too strict.
fn log_current_rules(
    node: &Node,
    replica: &mut LocalReplica,
    key: PartitionKey,
    work: &mut PendingWork<LocalReplica>,
) -> Result<(), Code> {
    log_unlogged_rules(node, replica, key, work)?;
    replica.load_appended_rules(&node.log)?;
    let now = node.time.now();
    let store = &replica.store;

    let rules_of = |index: usize| {
        let allowed = store.ttl_rules(index, now);
        let appended = replica.appended_rules().get(index).cloned().unwrap_or_default();
        let mut rules = rules_to_log(store, index, now);
        rules.extend(appended.iter().filter(|rule| allowed.cover(*rule)));
        rules
    };
    let by_index: Vec<ExpiryRules> = (0..store.table().indexes.len()).map(rules_of).collect();
    append(node, replica, key, work, &by_index)
}

fn append(
    node: &Node,
    replica: &mut LocalReplica,
    key: PartitionKey,
    work: &mut PendingWork<LocalReplica>,
    by_index: &[ExpiryRules],
) -> Result<(), Code> {
    prepare_append(node, replica, key, work).map_err(|refusal| refusal.code)?;
    let body = Writer::expiry_rules(node.time.now(), by_index);
    let no_request = RequestId { session: 0, seq: 0 };
    replica.last_own_entry = append_without_caller(replica, key, work, no_request, body)?;
    Ok(())
}

/// Returns the rules that this leader has yet to log, unless its log has changed since.
fn due_unlogged_rules(replica: &LocalReplica) -> Option<Vec<ExpiryRules>> {
    let rules = replica.store.unlogged_rules()?;
    (rules.after == (replica.core.epoch(), replica.core.last())).then(|| rules.by_index.clone())
}

/// Appends the rules that a change of the definition has left to be logged, and makes reads wait for them.
fn log_unlogged_rules(
    node: &Node,
    replica: &mut LocalReplica,
    key: PartitionKey,
    work: &mut PendingWork<LocalReplica>,
) -> Result<(), Code> {
    if let Some(by_index) = due_unlogged_rules(replica) {
        append(node, replica, key, work, &by_index)?;
        replica.reads_wait_for = replica.last_own_entry;
    }
    Ok(())
}

/// Removes the rows that have expired until now, before a leader adopts a definition with a longer TTL. Reads wait for
/// that entry, so no row that has been hidden becomes visible again.
pub(crate) fn before_definition_change(
    node: &Node,
    replica: &mut LocalReplica,
    key: PartitionKey,
    work: &mut PendingWork<LocalReplica>,
    new: &Table,
) {
    // The old rules matter only where the new TTL would retain rows that they hide.
    let now = node.time.now();
    let is_longer = |index: usize, old: &ExpiryRules| {
        let retention = new.indexes.get(index).map(|definition| definition.retention());
        retention.is_some_and(|retention| !ExpiryRules::new(&retention, now).cover_all(old))
    };

    if may_log(node, replica) {
        // The next write or sweep tries again.
        let _ = log_exact_rules(node, replica, key, work, now, is_longer);
    }
}

/// Removes the rows that have expired until now, before a nameserver commits a longer TTL, which this leader may not
/// live to adopt. Returns its epoch and the end of its log.
pub(crate) fn log_hidden_rows(node: &Node, key: PartitionKey) -> Result<(Epoch, Offset), Code> {
    node.with_shard(key, |context| {
        let replica = context.shard.partitions.get_mut(&key).ok_or(Code::NotServing)?;
        if !may_log(node, replica) {
            return Err(Code::NotServing);
        }

        log_exact_rules(node, replica, key, &mut context.work, node.time.now(), |_, _| true)?;
        Ok((replica.core.epoch(), replica.core.last()))
    })
}

/// Logs the rules of the selected indexes at the cluster time `now`, without a margin, unless they remove no row.
fn log_exact_rules(
    node: &Node,
    replica: &mut LocalReplica,
    key: PartitionKey,
    work: &mut PendingWork<LocalReplica>,
    now: u64,
    is_selected: impl Fn(usize, &ExpiryRules) -> bool,
) -> Result<(), Code> {
    replica.load_appended_rules(&node.log)?;
    let mut by_index =
        due_unlogged_rules(replica).unwrap_or_else(|| replica.appended_rules().to_vec());
    by_index.resize_with(replica.store.table().indexes.len(), ExpiryRules::default);

    let mut has_changed = false;
    for (index, rules) in by_index.iter_mut().enumerate() {
        let old = replica.store.ttl_rules(index, now);
        if is_selected(index, &old)
            && !rules.cover_all(&old)
            && replica.store.may_have_expired_rows(index, &old)
        {
            rules.extend(old.iter());
            has_changed = true;
        }
    }

    if has_changed {
        let after = (replica.core.epoch(), replica.core.last());
        let rules = UnloggedRules { by_index, after, log_end: node.log.end() };
        replica.store.set_unlogged_rules(Some(rules));
    }
    log_unlogged_rules(node, replica, key, work)
}

/// Trims keys that have far more rows than their TTL retains. A leader logs the limit if it is not in force yet.
pub(crate) fn trim_overfull_keys(
    node: &Node,
    replica: &mut LocalReplica,
    key: PartitionKey,
    work: &mut PendingWork<LocalReplica>,
    keys: &[ExpiryRange],
) {
    for range in keys {
        replica.store.sweep_memtable_range(range);
    }

    // No time cutoff removes a row with the largest timestamp, so this tests only the limit on the number of rows.
    let lacks_limit = |range: &ExpiryRange| {
        let in_force = replica.store.expiry()[usize::from(range.index)].in_force();
        !in_force.is_expired(u64::MAX, range.ttl.ttl.lat)
    };
    if keys.iter().any(lacks_limit) && may_log(node, replica) && has_applied_own_entries(replica) {
        // The next sweep tries again.
        let _ = log_current_rules(node, replica, key, work);
    }
}

/// Logs the current rules if the replica leads, and if they may remove any row.
pub(crate) fn log_now(node: &Node, key: PartitionKey) {
    let now = node.time.now();
    node.with_shard(key, |context| {
        let Some(replica) = context.shard.partitions.get_mut(&key) else { return };
        let may_remove_rows = |index: usize| {
            replica.store.may_have_expired_rows(index, &rules_to_log(&replica.store, index, now))
        };
        if may_log(node, replica) && (0..replica.store.runs().len()).any(may_remove_rows) {
            // Without the entry, the earlier rules still apply.
            let _ = log_current_rules(node, replica, key, &mut context.work);
        }
    });
}

/// Frees the rows of a replica's memtables that count as removed. A leader then logs new rules if they would remove
/// more. Returns the time for which the shard was locked.
pub(crate) async fn sweep(node: &Arc<Node>, key: PartitionKey, pacer: &mut Pacer) -> Duration {
    let now = node.time.now();
    sample_runs(node, key, now).await;

    // The lock is released after each step, and the pacer lets this thread serve requests in between.
    let mut locked_time = Duration::ZERO;
    let mut has_expired_rows = false;
    let mut next = Some(ExpiryCursor::default());
    while let Some(cursor) = next {
        let started = Instant::now();
        let Some((has_expired_in_step, next_cursor)) = sweep_step(node, key, cursor, now) else {
            break;
        };
        has_expired_rows |= has_expired_in_step;
        next = next_cursor;
        locked_time += started.elapsed();
        pacer.tick().await;
    }

    node.with_shard(key, |context| {
        let Some(replica) = context.shard.partitions.get_mut(&key) else { return };
        if !may_log(node, replica) || !has_applied_own_entries(replica) {
            return;
        }

        let has_expired_in_runs = |index: usize| {
            let rules = rules_to_log(&replica.store, index, now);
            replica.store.may_have_expired_rows(index, &rules)
                && replica.store.would_remove_run_rows(index, &rules)
        };
        let is_useful =
            has_expired_rows || (0..replica.store.runs().len()).any(has_expired_in_runs);
        let has_unlogged_rules = due_unlogged_rules(replica).is_some();
        if is_useful || has_unlogged_rules || must_lift(node, replica) == Ok(true) {
            // The next sweep tries again.
            let _ = log_current_rules(node, replica, key, &mut context.work);
        }
    });
    locked_time
}

/// Performs one [step](Store::sweep_memtable) of a sweep, or returns `None` if the replica is not available.
///
/// The result is whether new rules would remove more rows, and the cursor of the next step, if there is one.
fn sweep_step(
    node: &Node,
    key: PartitionKey,
    cursor: ExpiryCursor,
    now: u64,
) -> Option<(bool, Option<ExpiryCursor>)> {
    let mut shard = node.shard(key);
    let replica = shard.partitions.get_mut(&key).filter(|replica| replica.loading().is_none())?;

    let rows_before = replica.store.records();
    let step = replica.store.sweep_memtable(cursor, |store, index| rules_to_log(store, index, now));
    if replica.store.records() != rows_before {
        shard.mark_report_changed(key);
    }
    Some(step)
}

/// Samples the timestamps of the runs in which rows have begun to expire.
async fn sample_runs(node: &Node, key: PartitionKey, now: u64) {
    let mut runs = Vec::new();
    if let Some(replica) = node.shard(key).partitions.get(&key) {
        for index in 0..replica.store.runs().len() {
            let rules = rules_to_log(&replica.store, index, now);
            runs.extend(replica.store.unsampled_runs(index, &rules));
        }
    }

    if !runs.is_empty() {
        // The task fails only if the tablet is stopping.
        let _ = tokio::task::spawn_blocking(move || {
            for run in &runs {
                run.sample_times();
            }
        })
        .await;
    }
}

/// Returns whether a leader has applied all entries that it has generated itself.
pub(crate) fn has_applied_own_entries(replica: &LocalReplica) -> bool {
    replica.last_own_entry == Offset(0) || replica.last_own_entry <= replica.applied
}
