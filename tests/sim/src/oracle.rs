//! Checks the safety invariants, using global knowledge that no process in the cluster has.
//!
//! Once any replica exposes an entry as committed, the entry permanently becomes part of the partition's *agreed* log.
//! The oracle checks these invariants after every step:
//! * Every trusted member of the in-sync set has the entire agreed log on disk (with `sync=interval`, at least
//!   written).
//! * No replica truncates entries that it has exposed as committed, or exposes different entries at their offsets.
//! * Acknowledged writes are in the agreed log. Only one incarnation of one tablet acknowledges writes in each epoch,
//!   and no request appears in the log twice (R32).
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
use stela_types::ids::{Epoch, Incarnation, Offset, PartitionKey, TableId};

use super::disk::{Entry, Id, Log};

/// Identifies a tablet process by node and incarnation.
type Run = (usize, Incarnation);

/// Everything that the oracle has observed about one partition.
#[derive(Default)]
struct Promised {
    /// Every entry ever written, with its value and the epoch of the preceding entry.
    written: BTreeMap<(Offset, Epoch), (Id, Epoch)>,
    agreed: Vec<(Epoch, Id)>,
    places: BTreeMap<Id, Offset>,
    acknowledged: Offset,
    read: Offset,
    leaders: BTreeMap<Epoch, Run>,
    /// Whether the table has ever had `ack=leader`, in which case entries may be lost after they were read (R34).
    weak: bool,
    /// The last unclean epoch. Events from earlier epochs are ignored.
    era: Epoch,
    uncleans: u64,
    /// The position that each process returned for its last follower read.
    shown: BTreeMap<Run, ReadPosition>,
    /// The highest epoch in which each tablet has sent a message.
    spoke: BTreeMap<usize, Epoch>,
}

/// The invariant checker. It holds the history of every partition and the first violation.
#[derive(Default)]
pub struct Oracle {
    partitions: BTreeMap<PartitionKey, Promised>,
    acknowledged: BTreeMap<(PartitionKey, Id), Offset>,
    dropped: BTreeSet<TableId>,
    count: u64,
    broken: Option<String>,
}

impl Promised {
    fn at(&self, offset: Offset) -> Option<(Epoch, Id)> {
        let index = usize::try_from(offset.0.checked_sub(1)?).ok()?;
        self.agreed.get(index).copied()
    }
}

impl Oracle {
    /// Records a violation. Only the first violation of a run is kept.
    pub fn broken(&mut self, description: fmt::Arguments<'_>) {
        self.broken.get_or_insert_with(|| description.to_string());
    }

    /// Returns the first violation, if any.
    pub fn verdict(&self) -> Option<&str> {
        self.broken.as_deref()
    }

    /// Returns the number of distinct writes that were acknowledged.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the history of a partition, or `None` if its table was dropped.
    fn of(&mut self, key: PartitionKey) -> Option<&mut Promised> {
        (!self.dropped.contains(&key.tid)).then(|| self.partitions.entry(key).or_default())
    }

    /// Returns the history of a partition, or `None` if its table was dropped or `epoch` precedes the last unclean
    /// election.
    fn of_epoch(&mut self, key: PartitionKey, epoch: Epoch) -> Option<&mut Promised> {
        self.of(key).filter(|p| epoch >= p.era)
    }

    /// Forgets a dropped table, to which the invariants no longer apply.
    pub fn dropped(&mut self, tid: TableId) {
        self.dropped.insert(tid);
        self.partitions.retain(|key, _| key.tid != tid);
        self.acknowledged.retain(|(key, _), _| key.tid != tid);
    }

    /// Records that the partition's table now has `ack=leader`, which disables the read checks.
    pub fn weaken(&mut self, key: PartitionKey) {
        if let Some(history) = self.of(key) {
            history.weak = true;
        }
    }

    /// Forgets the reads of a deleted replica, because a later replica in the same process starts empty.
    pub fn deleted(&mut self, key: PartitionKey, process: Run) {
        if let Some(history) = self.of(key) {
            history.shown.remove(&process);
        }
    }

    /// Forgets the epochs in which a node has sent messages, because the node has lost the data that recorded them.
    pub fn forgets(&mut self, node: usize) {
        for history in self.partitions.values_mut() {
            history.spoke.remove(&node);
        }
    }

    /// Checks that a tablet does not send a message in a lower epoch than before.
    pub fn speaks(&mut self, node: usize, key: PartitionKey, epoch: Epoch) {
        let Some(history) = self.of(key) else { return };
        let before = history.spoke.insert(node, epoch).unwrap_or_default();
        if before > epoch {
            self.broken(format_args!(
                "{key}: {node} sends a message in epoch {epoch} after one in epoch {before}"
            ));
        }
    }

    /// Checks the log matching property for an entry that a replica has just appended.
    pub fn appended(
        &mut self,
        node: usize,
        key: PartitionKey,
        offset: Offset,
        entry: Entry,
        log: &Log,
    ) {
        let previous_epoch = log.epoch_at(Offset(offset.0 - 1));
        let Some(history) = self.of(key) else { return };
        let new = (entry.id, previous_epoch);
        let known = *history.written.entry((offset, entry.epoch)).or_insert(new);
        if known != new {
            self.broken(format_args!(
                "{key}: log matching: entry {offset} of epoch {} on {node} is {:?} after an entry of epoch {previous_epoch}; elsewhere it is {:?} after one of epoch {}",
                entry.epoch, entry.id, known.0, known.1
            ));
        }
    }

    /// Checks the entries after `from` up to `to`, which a replica exposes as committed, against the agreed log, and
    /// extends the agreed log with the new ones.
    pub fn committed(
        &mut self,
        node: usize,
        (key, epoch): (PartitionKey, Epoch),
        from: Offset,
        to: Offset,
        log: &Log,
    ) {
        let Some(history) = self.of_epoch(key, epoch) else { return };
        let mut violation = None;
        for (offset, entry) in log.from(from.next()).take_while(|(offset, _)| *offset <= to) {
            match history.at(offset) {
                Some(known) if known == (entry.epoch, entry.id) => {}
                Some(known) => {
                    let epoch = entry.epoch;
                    violation = Some(format!(
                        "{node} shows an entry of epoch {epoch} at {offset}; the agreed one is of epoch {}",
                        known.0
                    ));
                    break;
                }
                // After an unclean election, a replica's committed entries may start beyond the current end of the
                // agreed log.
                None if offset.0 > history.agreed.len() as u64 + 1 => break,
                None => {
                    history.agreed.push((entry.epoch, entry.id));
                    if let Some(first) = history.places.insert(entry.id, offset) {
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
            self.broken(format_args!("{key}: committed entries: {description}"));
        }
    }

    /// Checks a replica that is about to truncate its log after `to`, having exposed the entries up to `exposed` as
    /// committed.
    ///
    /// A replica may truncate agreed entries that it has not exposed, which happens when it is out of sync and follows
    /// an old leader. If a member of the in-sync set does so, [`Oracle::member`] detects it.
    pub fn truncated(
        &mut self,
        node: usize,
        key: PartitionKey,
        to: Offset,
        exposed: Offset,
        log: &Log,
    ) {
        let Some(history) = self.of(key) else { return };
        let mut removed = log.from(to.next()).take_while(|(offset, _)| *offset <= exposed);
        if removed.any(|(offset, e)| history.at(offset) == Some((e.epoch, e.id))) {
            self.broken(format_args!(
                "{key}: {node} truncates its log to {to} after showing {exposed} as committed"
            ));
        }
    }

    /// Checks a leader's acknowledgement of a write, including that the epoch has only one leader.
    pub fn acknowledged(
        &mut self,
        key: PartitionKey,
        epoch: Epoch,
        process: Run,
        offset: Offset,
        id: Id,
    ) {
        self.speaks(process.0, key, epoch);
        let Some(history) = self.of_epoch(key, epoch) else { return };
        history.acknowledged = history.acknowledged.max(offset);
        let leader = *history.leaders.entry(epoch).or_insert(process);
        if leader != process {
            self.broken(format_args!(
                "{key}: two leaders acknowledge in epoch {epoch}: incarnation {} of {} and incarnation {} of {}",
                leader.1, leader.0, process.1, process.0
            ));
        }
        self.repeated(key, epoch, process, offset, id);
    }

    /// Checks that an acknowledged write is in the agreed log at `offset`, and counts it. Call this directly for a
    /// retry of a write that is already committed.
    pub fn repeated(
        &mut self,
        key: PartitionKey,
        epoch: Epoch,
        process: Run,
        offset: Offset,
        id: Id,
    ) {
        let Some(history) = self.of_epoch(key, epoch) else { return };
        let agreed = history.at(offset);
        if agreed.is_none_or(|(_, agreed_id)| agreed_id != id) {
            self.broken(format_args!(
                "{key}: {} acknowledges {id:?} at {offset} in epoch {epoch}, where {agreed:?} is committed",
                process.0
            ));
        }
        self.count += u64::from(self.acknowledged.insert((key, id), offset).is_none());
    }

    /// Returns the minimum offset that a linearizable read starting now must return.
    pub fn floor(&mut self, key: PartitionKey) -> Offset {
        self.of(key).map_or(Offset(0), |history| history.acknowledged.max(history.read))
    }

    /// Checks that a leader read, which returns the entries up to `returned`, is linearizable.
    ///
    /// If the leader requested its permits after the read arrived, the result may omit writes made since then. In that
    /// case `floor_at_start` is the minimum offset at the time of arrival.
    pub fn served(
        &mut self,
        node: usize,
        (key, epoch): (PartitionKey, Epoch),
        returned: Offset,
        floor_at_start: Option<Offset>,
    ) {
        let Some(history) = self.of_epoch(key, epoch) else { return };
        if history.weak {
            return;
        }
        let current_floor = history.acknowledged.max(history.read);
        let floor = floor_at_start
            .map_or(current_floor, |floor_at_start| floor_at_start.min(current_floor));
        history.read = history.read.max(returned);
        if returned < floor {
            self.broken(format_args!(
                "{key}: a read at {node} in epoch {epoch} shows entries up to {returned}, but {floor} was acknowledged or read before"
            ));
        }
    }

    /// Checks that a follower read, which returns the entries up to `returned`, is monotonic both for the replica and
    /// for the client, which has already seen `seen` (R35).
    pub fn followed(
        &mut self,
        key: PartitionKey,
        process: Run,
        returned: ReadPosition,
        seen: ReadPosition,
    ) {
        let Some(history) = self.of(key).filter(|history| !history.weak) else { return };
        let before = history.shown.insert(process, returned).unwrap_or_default();
        let node = process.0;
        if returned < before {
            self.broken(format_args!(
                "{key}: a read at follower {node} shows {returned:?}, but an earlier one has shown {before:?}"
            ));
        } else if returned < seen {
            self.broken(format_args!(
                "{key}: a read at follower {node} shows {returned:?}, but its reader has seen {seen:?}"
            ));
        }
    }

    /// Checks that a trusted member of the in-sync set has the entire agreed log. `log` is the part of its log that is
    /// as durable as the table requires.
    pub fn member(&mut self, node: usize, key: PartitionKey, log: &Log) {
        let Some(history) = self.partitions.get(&key) else { return };
        let agreed = Offset(history.agreed.len() as u64);
        let Some((epoch, _)) = history.agreed.last() else { return };
        if log.epoch_at(agreed) != *epoch {
            let (acknowledged, epoch) = (history.acknowledged, *epoch);
            self.broken(format_args!(
                "{key}: {node} is in sync and trusted, but lacks committed entry {agreed} of epoch {epoch} (acknowledged: {acknowledged}); its log ends at {}",
                log.last()
            ));
        }
    }

    /// Returns the length of the common prefix of `log` and the agreed log.
    pub fn known_of(&self, key: PartitionKey, log: &Log) -> usize {
        let agreed = self.partitions.get(&key).map_or(&[][..], |p| &p.agreed);
        let both = agreed.iter().zip(log.from(Offset(1)));
        both.take_while(|(agreed, (_, e))| **agreed == (e.epoch, e.id)).count()
    }

    /// Returns the number of unclean elections that the oracle has seen in a partition.
    pub fn uncleans(&self, key: PartitionKey) -> u64 {
        self.partitions.get(&key).map_or(0, |p| p.uncleans)
    }

    /// Starts an unclean epoch whose leader has `log` (R16). Truncates the agreed log to the common prefix, and returns
    /// the acknowledged writes that this discards.
    pub fn unclean(
        &mut self,
        key: PartitionKey,
        (epoch, unclean_elections): (Epoch, u64),
        log: &Log,
    ) -> Vec<Id> {
        let Some(history) = self.of(key) else { return Vec::new() };
        (history.era, history.uncleans) = (epoch, unclean_elections);
        let both = history.agreed.iter().zip(log.from(Offset(1)));
        let kept = both.take_while(|(agreed, (_, e))| **agreed == (e.epoch, e.id)).count();
        let discarded = history.agreed.split_off(kept);
        for (_, id) in &discarded {
            history.places.remove(id);
        }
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

    use super::super::disk::{Disk, Record};
    use super::*;

    const KEY: PartitionKey = PartitionKey { tid: TableId(1), pid: PartitionId(0) };
    const RUN: Run = (0, Incarnation(7));

    fn position(offset: u64) -> ReadPosition {
        ReadPosition { unclean_elections: 0, offset: Offset(offset) }
    }

    fn entry(epoch: u64, seq: u64) -> Entry {
        Entry { epoch: Epoch(epoch), id: Id { session: 1, seq }, commit: Offset(0) }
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
    fn begun() -> Oracle {
        let mut oracle = Oracle::default();
        oracle.committed(0, (KEY, Epoch(1)), Offset(0), Offset(3), &log(1, 1..=3));
        for n in 1..=2 {
            oracle.acknowledged(KEY, Epoch(1), RUN, Offset(n), entry(1, n).id);
        }
        assert_eq!((oracle.verdict(), oracle.count()), (None, 2));
        oracle
    }

    #[track_caller]
    fn breaks(expected: &str, step: impl FnOnce(&mut Oracle)) {
        let mut oracle = begun();
        step(&mut oracle);
        let violation = oracle.verdict().unwrap_or("no violation");
        assert!(violation.contains(expected), "{violation}; expected: {expected}");
    }

    #[test]
    fn each_promise_that_is_broken_is_noticed() {
        let (other, third) = ((1, Incarnation(8)), (0, Incarnation(9)));
        breaks("lacks committed entry 3", |oracle| oracle.member(1, KEY, &log(1, 1..=2)));
        breaks("lacks committed entry 3", |oracle| oracle.member(1, KEY, &log(2, 1..=3)));
        breaks("truncates its log to 2", |oracle| {
            oracle.truncated(1, KEY, Offset(2), Offset(3), &log(1, 1..=4))
        });
        breaks("the agreed one is of epoch 1", |oracle| {
            oracle.committed(1, (KEY, Epoch(2)), Offset(0), Offset(3), &log(2, 1..=3));
        });
        breaks("its log ends at 3", |oracle| {
            oracle.committed(1, (KEY, Epoch(1)), Offset(2), Offset(4), &log(1, 1..=3));
        });
        breaks("there twice", |oracle| {
            oracle.committed(0, (KEY, Epoch(1)), Offset(3), Offset(4), &log(1, [1, 2, 3, 1]));
        });
        breaks("two leaders acknowledge in epoch 1", |oracle| {
            oracle.acknowledged(KEY, Epoch(1), other, Offset(3), entry(1, 3).id);
        });
        breaks("two leaders acknowledge in epoch 1", |oracle| {
            oracle.acknowledged(KEY, Epoch(1), third, Offset(3), entry(1, 3).id);
        });
        breaks("where None is committed", |oracle| {
            oracle.acknowledged(KEY, Epoch(1), RUN, Offset(4), entry(1, 4).id);
        });
        breaks("but 2 was acknowledged or read before", |oracle| {
            oracle.served(1, (KEY, Epoch(2)), Offset(1), None);
        });
        breaks("but 3 was acknowledged or read before", |oracle| {
            oracle.served(0, (KEY, Epoch(1)), Offset(3), None);
            oracle.served(1, (KEY, Epoch(2)), Offset(2), None);
        });
        breaks("an earlier one has shown", |oracle| {
            oracle.followed(KEY, RUN, position(3), position(0));
            oracle.followed(KEY, RUN, position(2), position(0));
        });
        breaks("its reader has seen", |oracle| {
            oracle.followed(KEY, RUN, position(1), position(2));
        });
        breaks("after one in epoch 1", |oracle| oracle.speaks(0, KEY, Epoch(0)));
        breaks("log matching", |oracle| {
            oracle.appended(0, KEY, Offset(2), entry(1, 2), &log(1, 1..=2));
            oracle.appended(1, KEY, Offset(2), entry(1, 9), &log(1, 1..=2));
        });
    }

    #[test]
    fn an_unclean_epoch_takes_back_what_its_leader_does_not_have_and_no_more() {
        let mut oracle = begun();
        let lost = oracle.unclean(KEY, (Epoch(5), 1), &log(1, 1..=1));
        assert_eq!(lost, [entry(1, 2).id], "the second of two acknowledged writes");
        // Events from the old leader's epoch are ignored, while those from the new epoch are checked.
        oracle.acknowledged(KEY, Epoch(4), RUN, Offset(2), entry(1, 2).id);
        oracle.truncated(0, KEY, Offset(1), Offset(3), &log(1, 1..=3));
        oracle.served(1, (KEY, Epoch(5)), Offset(1), None);
        oracle.member(1, KEY, &log(1, 1..=1));
        assert_eq!(oracle.verdict(), None);
        oracle.truncated(0, KEY, Offset(0), Offset(3), &log(1, 1..=3));
        assert!(oracle.verdict().is_some_and(|v| v.contains("truncates its log to 0")));
    }

    #[test]
    fn nothing_is_promised_of_a_dropped_table() {
        let mut oracle = begun();
        oracle.dropped(KEY.tid);
        oracle.member(0, KEY, &log(1, []));
        oracle.served(0, (KEY, Epoch(1)), Offset(0), None);
        assert_eq!((oracle.verdict(), oracle.count()), (None, 2));
    }
}
