//! Checks the safety invariants, using global knowledge that no process in the cluster has.
//!
//! Once any replica exposes an entry as committed, the entry permanently becomes part of the partition's *agreed* log.
//! The oracle checks these invariants after every step:
//! * Every trusted member of the in-sync set, and every eligible replica that may be elected, has the entire agreed log
//!   on disk (with `sync=interval`, at least written).
//! * No replica truncates entries that it has exposed as committed, or exposes different entries at their offsets.
//! * Acknowledged writes are in the agreed log. Only one incarnation of one tablet acknowledges writes in each epoch,
//!   and no request appears in the log twice (R32).
//! * When a write is acknowledged, it is on disk in as many zones as `min_insync_zones` requires (R36).
//! * A leader read returns everything that was acknowledged or read before. A follower read returns at least what its
//!   client has seen before, and at least what the same replica has returned before (R35).
//! * If two logs have an entry with the same offset and epoch, they are identical up to that entry (log matching).
//! * No tablet sends a message in a lower epoch than it has used before.
//!
//! Only an election that is recorded as unclean (R16) relaxes these invariants. The agreed log is then truncated to
//! what the elected replica has, and events from earlier epochs are ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use stela_shard::replica::ReadPosition;
use stela_types::eligibility::EntryId;
use stela_types::ids::{Epoch, Incarnation, Offset, PartitionKey, TableId};

use super::disk::{Entry, Log, WriteId};

/// Identifies a tablet process by node and incarnation.
type ProcessId = (usize, Incarnation);

/// An acknowledged write to a table with `min_insync_zones` above 1.
#[derive(Clone, Copy, Debug)]
pub struct ZonedWrite {
    /// The partition.
    pub key: PartitionKey,
    /// The offset at which the write was acknowledged.
    pub offset: Offset,
    /// The id of the write.
    pub id: WriteId,
    /// The number of zones that must have the write.
    pub min_zones: u32,
}

/// Everything that the oracle has observed about one partition.
#[derive(Default)]
struct PartitionHistory {
    /// Every entry ever written, with its value and the epoch of the preceding entry.
    written: BTreeMap<(Offset, Epoch), (WriteId, Epoch)>,
    agreed: Vec<(Epoch, WriteId)>,
    offsets_by_write: BTreeMap<WriteId, Offset>,
    acknowledged: Offset,
    read: Offset,
    leaders: BTreeMap<Epoch, ProcessId>,
    /// Whether the table has ever had `ack=leader`, in which case entries may be lost after they were read (R34).
    weak_durability: bool,
    /// The last unclean epoch. Events from earlier epochs are ignored.
    last_unclean_epoch: Epoch,
    unclean_elections: u64,
    /// The position that each process returned for its last follower read.
    follower_read_positions: BTreeMap<ProcessId, ReadPosition>,
    /// The highest epoch in which each tablet has sent a message.
    highest_sent_epochs: BTreeMap<usize, Epoch>,
}

/// The invariant checker. It holds the history of every partition and the first violation.
#[derive(Default)]
pub struct Oracle {
    partitions: BTreeMap<PartitionKey, PartitionHistory>,
    acknowledged: BTreeMap<(PartitionKey, WriteId), Offset>,
    dropped: BTreeSet<TableId>,
    acknowledged_count: u64,
    violation: Option<String>,
}

impl PartitionHistory {
    fn agreed_entry(&self, offset: Offset) -> Option<(Epoch, WriteId)> {
        let index = usize::try_from(offset.0.checked_sub(1)?).ok()?;
        self.agreed.get(index).copied()
    }
}

impl Oracle {
    /// Records a violation. Only the first violation of an execution is kept.
    pub fn report_violation(&mut self, description: fmt::Arguments<'_>) {
        self.violation.get_or_insert_with(|| description.to_string());
    }

    /// Returns the first violation, if any.
    pub fn violation(&self) -> Option<&str> {
        self.violation.as_deref()
    }

    /// Returns the number of distinct writes that were acknowledged.
    pub fn acknowledged_count(&self) -> u64 {
        self.acknowledged_count
    }

    /// Returns the history of a partition, or `None` if its table was dropped.
    fn history(&mut self, key: PartitionKey) -> Option<&mut PartitionHistory> {
        (!self.dropped.contains(&key.tid)).then(|| self.partitions.entry(key).or_default())
    }

    /// Returns the history of a partition, or `None` if its table was dropped or `epoch` precedes the last unclean
    /// election.
    fn history_in_epoch(
        &mut self,
        key: PartitionKey,
        epoch: Epoch,
    ) -> Option<&mut PartitionHistory> {
        self.history(key).filter(|history| epoch >= history.last_unclean_epoch)
    }

    /// Forgets a dropped table, to which the invariants no longer apply.
    pub fn forget_table(&mut self, tid: TableId) {
        self.dropped.insert(tid);
        self.partitions.retain(|key, _| key.tid != tid);
        self.acknowledged.retain(|(key, _), _| key.tid != tid);
    }

    /// Records that the partition's table now has `ack=leader`, which disables the read checks.
    pub fn mark_weak_durability(&mut self, key: PartitionKey) {
        if let Some(history) = self.history(key) {
            history.weak_durability = true;
        }
    }

    /// Forgets the reads of a deleted replica, because a later replica in the same process starts empty.
    pub fn forget_replica(&mut self, key: PartitionKey, process: ProcessId) {
        if let Some(history) = self.history(key) {
            history.follower_read_positions.remove(&process);
        }
    }

    /// Forgets the epochs in which a node has sent messages, because the node has lost the data that recorded them.
    pub fn forget_sent_epochs(&mut self, node: usize) {
        for history in self.partitions.values_mut() {
            history.highest_sent_epochs.remove(&node);
        }
    }

    /// Checks that a tablet does not send a message in a lower epoch than before.
    pub fn check_sent_epoch(&mut self, node: usize, key: PartitionKey, epoch: Epoch) {
        let Some(history) = self.history(key) else { return };
        let previous_epoch = history.highest_sent_epochs.insert(node, epoch).unwrap_or_default();
        if previous_epoch > epoch {
            self.report_violation(format_args!(
                "{key}: {node} sends a message in epoch {epoch} after one in epoch {previous_epoch}"
            ));
        }
    }

    /// Checks the log matching property for an entry that a replica has just appended.
    pub fn check_append(
        &mut self,
        node: usize,
        key: PartitionKey,
        offset: Offset,
        entry: Entry,
        log: &Log,
    ) {
        let previous_epoch = log.epoch_at(Offset(offset.0 - 1));
        let Some(history) = self.history(key) else { return };

        // If all logs agree on each entry and on the epoch before it, they match by induction.
        let appended = (entry.id, previous_epoch);
        let recorded = *history.written.entry((offset, entry.epoch)).or_insert(appended);
        if recorded != appended {
            self.report_violation(format_args!(
                "{key}: log matching: entry {offset} of epoch {} on {node} is {:?} after an entry of epoch {previous_epoch}; elsewhere it is {:?} after one of epoch {}",
                entry.epoch, entry.id, recorded.0, recorded.1
            ));
        }
    }

    /// Checks the entries after `from` up to `to`, which a replica exposes as committed, against the agreed log, and
    /// extends the agreed log with the new ones.
    pub fn check_commit(
        &mut self,
        node: usize,
        (key, epoch): (PartitionKey, Epoch),
        from: Offset,
        to: Offset,
        log: &Log,
    ) {
        let Some(history) = self.history_in_epoch(key, epoch) else { return };

        let mut violation = None;
        for (offset, entry) in log.entries_from(from.next()).take_while(|(offset, _)| *offset <= to)
        {
            match history.agreed_entry(offset) {
                Some(agreed) if agreed == (entry.epoch, entry.id) => {}
                Some(agreed) => {
                    let epoch = entry.epoch;
                    violation = Some(format!(
                        "{node} shows an entry of epoch {epoch} at {offset}; the agreed one is of epoch {}",
                        agreed.0
                    ));
                    break;
                }
                // After an unclean election, a replica's committed entries may start beyond the current end of the
                // agreed log.
                None if offset.0 > history.agreed.len() as u64 + 1 => break,
                None => {
                    history.agreed.push((entry.epoch, entry.id));
                    if let Some(first) = history.offsets_by_write.insert(entry.id, offset) {
                        violation =
                            Some(format!("{:?} is there twice, at {first} and {offset}", entry.id));
                        break;
                    }
                }
            }
        }

        if to > log.last() {
            violation = Some(format!(
                "{node} shows entries up to {to}, but its log ends at {}",
                log.last()
            ));
        }
        if let Some(description) = violation {
            self.report_violation(format_args!("{key}: committed entries: {description}"));
        }
    }

    /// Checks a replica that is about to truncate its log after `to`, having exposed the entries up to `exposed` as
    /// committed.
    ///
    /// A replica may truncate agreed entries that it has not exposed, which happens when it is out of sync and follows
    /// an old leader. If a member of the in-sync set does so, [`Oracle::check_member`] detects it.
    pub fn check_truncation(
        &mut self,
        node: usize,
        key: PartitionKey,
        to: Offset,
        exposed: Offset,
        log: &Log,
    ) {
        let Some(history) = self.history(key) else { return };
        let mut removed = log.entries_from(to.next()).take_while(|(offset, _)| *offset <= exposed);
        if removed
            .any(|(offset, entry)| history.agreed_entry(offset) == Some((entry.epoch, entry.id)))
        {
            self.report_violation(format_args!(
                "{key}: {node} truncates its log to {to} after showing {exposed} as committed"
            ));
        }
    }

    /// Checks a leader's acknowledgement of a write, including that the epoch has only one leader.
    pub fn check_acknowledgement(
        &mut self,
        key: PartitionKey,
        epoch: Epoch,
        process: ProcessId,
        offset: Offset,
        id: WriteId,
    ) {
        self.check_sent_epoch(process.0, key, epoch);
        let Some(history) = self.history_in_epoch(key, epoch) else { return };
        history.acknowledged = history.acknowledged.max(offset);

        let leader = *history.leaders.entry(epoch).or_insert(process);
        if leader != process {
            self.report_violation(format_args!(
                "{key}: two leaders acknowledge in epoch {epoch}: incarnation {} of {} and incarnation {} of {}",
                leader.1, leader.0, process.1, process.0
            ));
        }
        self.check_write_committed(key, epoch, process, offset, id);
    }

    /// Checks that an acknowledged write is in the agreed log at `offset`, and counts it. Call this directly for a
    /// retry of a write that is already committed.
    pub fn check_write_committed(
        &mut self,
        key: PartitionKey,
        epoch: Epoch,
        process: ProcessId,
        offset: Offset,
        id: WriteId,
    ) {
        let Some(history) = self.history_in_epoch(key, epoch) else { return };
        let agreed = history.agreed_entry(offset);
        if agreed.is_none_or(|(_, agreed_id)| agreed_id != id) {
            self.report_violation(format_args!(
                "{key}: {} acknowledges {id:?} at {offset} in epoch {epoch}, where {agreed:?} is committed",
                process.0
            ));
        }

        self.acknowledged_count += u64::from(self.acknowledged.insert((key, id), offset).is_none());
    }

    /// Checks that `zones`, which have a just acknowledged write on disk, are as many as its table requires (R36).
    pub fn check_zones(&mut self, write: &ZonedWrite, zones: &BTreeSet<&str>) {
        let ZonedWrite { key, offset, id, min_zones } = *write;
        if self.history(key).is_some() && (zones.len() as u64) < u64::from(min_zones) {
            self.report_violation(format_args!(
                "{key}: {id:?} is acknowledged at {offset} while it is on disk in the zones {zones:?}; {min_zones} are required (R36)"
            ));
        }
    }

    /// Returns the minimum offset that a linearizable read starting now must return.
    pub fn min_read_offset(&mut self, key: PartitionKey) -> Offset {
        self.history(key).map_or(Offset(0), |history| history.acknowledged.max(history.read))
    }

    /// Checks that a leader read, which returns the entries up to `returned`, is linearizable.
    ///
    /// If the leader requested its permits after the read arrived, the result may omit writes made since then. In that
    /// case `floor_at_start` is the minimum offset at the time of arrival.
    pub fn check_leader_read(
        &mut self,
        node: usize,
        (key, epoch): (PartitionKey, Epoch),
        returned: Offset,
        floor_at_start: Option<Offset>,
    ) {
        let Some(history) = self.history_in_epoch(key, epoch) else { return };
        if history.weak_durability {
            return;
        }

        let current_floor = history.acknowledged.max(history.read);
        let floor = floor_at_start
            .map_or(current_floor, |floor_at_start| floor_at_start.min(current_floor));
        history.read = history.read.max(returned);

        if returned < floor {
            self.report_violation(format_args!(
                "{key}: a read at {node} in epoch {epoch} shows entries up to {returned}, but {floor} was acknowledged or read before"
            ));
        }
    }

    /// Checks that a follower read, which returns the entries up to `returned`, is monotonic both for the replica and
    /// for the client, which has already seen `seen` (R35).
    pub fn check_follower_read(
        &mut self,
        key: PartitionKey,
        process: ProcessId,
        returned: ReadPosition,
        seen: ReadPosition,
    ) {
        let Some(history) = self.history(key).filter(|history| !history.weak_durability) else {
            return;
        };

        let previous =
            history.follower_read_positions.insert(process, returned).unwrap_or_default();
        let node = process.0;
        if returned < previous {
            self.report_violation(format_args!(
                "{key}: a read at follower {node} shows {returned:?}, but an earlier one has shown {previous:?}"
            ));
        } else if returned < seen {
            self.report_violation(format_args!(
                "{key}: a read at follower {node} shows {returned:?}, but its reader has seen {seen:?}"
            ));
        }
    }

    /// Checks that a replica which may be elected has the entire agreed log. `log` is the part of its log that is as
    /// durable as the table requires.
    pub fn check_member(&mut self, node: usize, key: PartitionKey, log: &Log) {
        let Some(history) = self.partitions.get(&key) else { return };
        let agreed = Offset(history.agreed.len() as u64);
        let Some((epoch, _)) = history.agreed.last() else { return };

        // By log matching, a log that has the last agreed entry also has all earlier ones.
        if log.epoch_at(agreed) != *epoch {
            let acknowledged = history.acknowledged;
            let epoch = *epoch;
            self.report_violation(format_args!(
                "{key}: {node} may be elected, but lacks committed entry {agreed} of epoch {epoch} (acknowledged: {acknowledged}); its log ends at {}",
                log.last()
            ));
        }
    }

    /// Returns whether `log` contains the entire agreed log.
    pub fn has_agreed_log(&self, key: PartitionKey, log: &Log) -> bool {
        self.partitions
            .get(&key)
            .is_none_or(|history| self.agreed_prefix_len(key, log) == history.agreed.len())
    }

    /// Returns the length of the common prefix of `log` and the agreed log.
    pub fn agreed_prefix_len(&self, key: PartitionKey, log: &Log) -> usize {
        let agreed = self.partitions.get(&key).map_or(&[][..], |history| &history.agreed);
        let pairs = agreed.iter().zip(log.entries_from(Offset(1)));
        pairs.take_while(|(agreed, (_, entry))| **agreed == (entry.epoch, entry.id)).count()
    }

    /// Returns the number of unclean elections that the oracle has seen in a partition.
    pub fn unclean_elections(&self, key: PartitionKey) -> u64 {
        self.partitions.get(&key).map_or(0, |history| history.unclean_elections)
    }

    /// Returns whether the partition itself has had an unclean election. Its count includes those of its ancestors.
    pub fn has_had_unclean_election(&self, key: PartitionKey) -> bool {
        self.partitions.get(&key).is_some_and(|history| history.last_unclean_epoch > Epoch(0))
    }

    /// Starts the history of a child with that of its parent, whose agreed log must end at the split point (S3).
    pub fn start_child(
        &mut self,
        parent: PartitionKey,
        child: PartitionKey,
        point: EntryId,
        unclean_elections: u64,
    ) {
        let Some(history) = self.history(parent) else { return };
        let agreed_end = EntryId {
            epoch: history.agreed.last().map_or(Epoch(0), |(epoch, _)| *epoch),
            offset: Offset(history.agreed.len() as u64),
        };
        let inherited = PartitionHistory {
            agreed: history.agreed.clone(),
            offsets_by_write: history.offsets_by_write.clone(),
            acknowledged: history.acknowledged,
            read: history.read,
            weak_durability: history.weak_durability,
            unclean_elections,
            ..PartitionHistory::default()
        };

        self.partitions.insert(child, inherited);
        if agreed_end != point {
            self.report_violation(format_args!(
                "{parent}: it splits at {point:?}, but its agreed log ends at {agreed_end:?}"
            ));
        }
    }

    /// Starts an unclean epoch whose leader has `log` (R16). Truncates the agreed log to the common prefix, and returns
    /// the acknowledged writes that this discards.
    pub fn start_unclean_epoch(
        &mut self,
        key: PartitionKey,
        (epoch, unclean_elections): (Epoch, u64),
        log: &Log,
    ) -> Vec<WriteId> {
        let Some(history) = self.history(key) else { return Vec::new() };
        history.last_unclean_epoch = epoch;
        history.unclean_elections = unclean_elections;

        let pairs = history.agreed.iter().zip(log.entries_from(Offset(1)));
        let kept =
            pairs.take_while(|(agreed, (_, entry))| **agreed == (entry.epoch, entry.id)).count();
        let discarded = history.agreed.split_off(kept);
        for (_, id) in &discarded {
            history.offsets_by_write.remove(id);
        }

        // Later reads need not return what the election has discarded.
        let end = Offset(kept as u64);
        history.acknowledged = history.acknowledged.min(end);
        history.read = history.read.min(end);
        let lost = discarded.into_iter().map(|(_, id)| id);
        lost.filter(|id| self.acknowledged.remove(&(key, *id)).is_some()).collect()
    }
}

#[cfg(test)]
mod tests {
    use stela_types::ids::PartitionId;

    use super::super::disk::{Change, Disk, Record};
    use super::*;

    const KEY: PartitionKey = PartitionKey { tid: TableId(1), pid: PartitionId(0) };
    const PROCESS: ProcessId = (0, Incarnation(7));

    fn position(offset: u64) -> ReadPosition {
        ReadPosition { unclean_elections: 0, offset: Offset(offset) }
    }

    fn entry(epoch: u64, seq: u64) -> Entry {
        Entry {
            epoch: Epoch(epoch),
            id: WriteId { session: 1, seq },
            commit: Offset(0),
            change: Change::Keyless,
        }
    }

    /// Builds a log that holds the writes with these sequence numbers, all in one epoch.
    fn log(epoch: u64, seqs: impl IntoIterator<Item = u64>) -> Log {
        let mut disk = Disk::default();
        for (index, seq) in seqs.into_iter().enumerate() {
            let record = Record::Entry(KEY, Offset(index as u64 + 1), entry(epoch, seq));
            disk.append(&[record]).unwrap();
        }
        disk.written(KEY).clone()
    }

    /// Returns an oracle that has seen three committed entries in epoch 1, two of them acknowledged.
    fn oracle_with_history() -> Oracle {
        let mut oracle = Oracle::default();
        oracle.check_commit(0, (KEY, Epoch(1)), Offset(0), Offset(3), &log(1, 1..=3));
        for n in 1..=2 {
            oracle.check_acknowledgement(KEY, Epoch(1), PROCESS, Offset(n), entry(1, n).id);
        }
        assert_eq!((oracle.violation(), oracle.acknowledged_count()), (None, 2));
        oracle
    }

    #[track_caller]
    fn assert_violation(expected: &str, step: impl FnOnce(&mut Oracle)) {
        let mut oracle = oracle_with_history();
        step(&mut oracle);
        let violation = oracle.violation().unwrap_or("no violation");
        assert!(violation.contains(expected), "{violation}; expected: {expected}");
    }

    #[test]
    fn detects_each_invariant_violation() {
        let other = (1, Incarnation(8));
        let third = (0, Incarnation(9));

        assert_violation("lacks committed entry 3", |oracle| {
            oracle.check_member(1, KEY, &log(1, 1..=2))
        });
        assert_violation("lacks committed entry 3", |oracle| {
            oracle.check_member(1, KEY, &log(2, 1..=3))
        });
        assert_violation("truncates its log to 2", |oracle| {
            oracle.check_truncation(1, KEY, Offset(2), Offset(3), &log(1, 1..=4))
        });

        assert_violation("the agreed one is of epoch 1", |oracle| {
            oracle.check_commit(1, (KEY, Epoch(2)), Offset(0), Offset(3), &log(2, 1..=3));
        });
        assert_violation("its log ends at 3", |oracle| {
            oracle.check_commit(1, (KEY, Epoch(1)), Offset(2), Offset(4), &log(1, 1..=3));
        });
        assert_violation("there twice", |oracle| {
            oracle.check_commit(0, (KEY, Epoch(1)), Offset(3), Offset(4), &log(1, [1, 2, 3, 1]));
        });

        assert_violation("two leaders acknowledge in epoch 1", |oracle| {
            oracle.check_acknowledgement(KEY, Epoch(1), other, Offset(3), entry(1, 3).id);
        });
        assert_violation("two leaders acknowledge in epoch 1", |oracle| {
            oracle.check_acknowledgement(KEY, Epoch(1), third, Offset(3), entry(1, 3).id);
        });
        assert_violation("where None is committed", |oracle| {
            oracle.check_acknowledgement(KEY, Epoch(1), PROCESS, Offset(4), entry(1, 4).id);
        });
        assert_violation("in the zones {\"a\"}; 2 are required", |oracle| {
            let write =
                ZonedWrite { key: KEY, offset: Offset(2), id: entry(1, 2).id, min_zones: 2 };
            oracle.check_zones(&write, &["a", "b"].into());
            oracle.check_zones(&write, &["a"].into());
        });

        assert_violation("but 2 was acknowledged or read before", |oracle| {
            oracle.check_leader_read(1, (KEY, Epoch(2)), Offset(1), None);
        });
        assert_violation("but 3 was acknowledged or read before", |oracle| {
            oracle.check_leader_read(0, (KEY, Epoch(1)), Offset(3), None);
            oracle.check_leader_read(1, (KEY, Epoch(2)), Offset(2), None);
        });
        assert_violation("an earlier one has shown", |oracle| {
            oracle.check_follower_read(KEY, PROCESS, position(3), position(0));
            oracle.check_follower_read(KEY, PROCESS, position(2), position(0));
        });
        assert_violation("its reader has seen", |oracle| {
            oracle.check_follower_read(KEY, PROCESS, position(1), position(2));
        });

        assert_violation("after one in epoch 1", |oracle| {
            oracle.check_sent_epoch(0, KEY, Epoch(0))
        });
        assert_violation("log matching", |oracle| {
            oracle.check_append(0, KEY, Offset(2), entry(1, 2), &log(1, 1..=2));
            oracle.check_append(1, KEY, Offset(2), entry(1, 9), &log(1, 1..=2));
        });
    }

    #[test]
    fn unclean_election_discards_only_entries_missing_from_new_leader() {
        let mut oracle = oracle_with_history();
        let lost = oracle.start_unclean_epoch(KEY, (Epoch(5), 1), &log(1, 1..=1));
        assert_eq!(lost, [entry(1, 2).id], "the second of two acknowledged writes");
        // Events from the old leader's epoch are ignored, while those from the new epoch are checked.
        oracle.check_acknowledgement(KEY, Epoch(4), PROCESS, Offset(2), entry(1, 2).id);
        oracle.check_truncation(0, KEY, Offset(1), Offset(3), &log(1, 1..=3));
        oracle.check_leader_read(1, (KEY, Epoch(5)), Offset(1), None);
        oracle.check_member(1, KEY, &log(1, 1..=1));
        assert_eq!(oracle.violation(), None);
        oracle.check_truncation(0, KEY, Offset(0), Offset(3), &log(1, 1..=3));
        assert!(oracle.violation().is_some_and(|v| v.contains("truncates its log to 0")));
    }

    #[test]
    fn dropped_table_is_not_checked() {
        let mut oracle = oracle_with_history();
        oracle.forget_table(KEY.tid);
        oracle.check_member(0, KEY, &log(1, []));
        oracle.check_leader_read(0, (KEY, Epoch(1)), Offset(0), None);
        assert_eq!((oracle.violation(), oracle.acknowledged_count()), (None, 2));
    }
}
