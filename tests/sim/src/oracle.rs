//! Checks the promises from outside, with knowledge that no process of the cluster has.
//!
//! The first replica that shows an entry as committed fixes it permanently: it becomes part of the *agreed* log of the
//! partition. The oracle checks after every step:
//! * Every trusted member of the in-sync set has the whole agreed log, synced (for `sync=interval`: written).
//! * No replica truncates entries that it has shown, or shows another entry in their place.
//! * Acknowledged writes are in the agreed log. In each epoch only one incarnation of one tablet acknowledges, and no
//!   request is in the log twice (R32).
//! * A leader's read shows everything that was acknowledged or read before. A follower's read shows at least what its
//!   reader has seen before, and at least what that copy has shown before (R35).
//! * Two logs with an entry of the same offset and epoch are equal up to this entry.
//! * No tablet sends messages in a lower epoch than it has used before.
//!
//! Only an election that is recorded as unclean (R16) takes promises back: the log of the elected copy becomes the
//! agreed log, and messages of earlier epochs no longer count.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use stela_shard::replica::ReadPosition;
use stela_types::ids::{Epoch, Incarnation, Offset, PartitionKey, TableId};

use super::disk::{Entry, Id, Log};

/// A tablet and its incarnation.
type Run = (usize, Incarnation);

#[derive(Default)]
struct Promised {
    /// Each entry that was ever written, with its value and the epoch of the entry before it.
    written: BTreeMap<(Offset, Epoch), (Id, Epoch)>,
    agreed: Vec<(Epoch, Id)>,
    places: BTreeMap<Id, Offset>,
    acknowledged: Offset,
    read: Offset,
    leaders: BTreeMap<Epoch, Run>,
    /// The table has, or had, `ack=leader`: entries that were read may be lost (R34).
    weak: bool,
    /// The last unclean epoch. What happens in earlier epochs no longer counts.
    era: Epoch,
    uncleans: u64,
    /// How many unclean epochs and entries each copy has shown to readers.
    shown: BTreeMap<Run, ReadPosition>,
    /// The highest epoch in which each tablet has sent a message.
    spoke: BTreeMap<usize, Epoch>,
}

/// The promises, and the first one that was broken.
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
        let place = usize::try_from(offset.0.checked_sub(1)?).ok()?;
        self.agreed.get(place).copied()
    }
}

impl Oracle {
    /// Records a broken promise. Only the first one is kept.
    pub fn broken(&mut self, what: fmt::Arguments<'_>) {
        self.broken.get_or_insert_with(|| what.to_string());
    }

    /// The first promise that was broken.
    pub fn verdict(&self) -> Option<&str> {
        self.broken.as_deref()
    }

    /// How many writes were acknowledged.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The promises of a partition, unless its table was dropped.
    fn of(&mut self, key: PartitionKey) -> Option<&mut Promised> {
        (!self.dropped.contains(&key.tid)).then(|| self.partitions.entry(key).or_default())
    }

    /// The promises of a partition, unless the epoch no longer counts.
    fn of_epoch(&mut self, key: PartitionKey, epoch: Epoch) -> Option<&mut Promised> {
        self.of(key).filter(|p| epoch >= p.era)
    }

    /// Forgets a dropped table: no promise holds for it any more.
    pub fn dropped(&mut self, tid: TableId) {
        self.dropped.insert(tid);
        self.partitions.retain(|key, _| key.tid != tid);
        self.acknowledged.retain(|(key, _), _| key.tid != tid);
    }

    /// The table has `ack=leader` now.
    pub fn weaken(&mut self, key: PartitionKey) {
        if let Some(promised) = self.of(key) {
            promised.weak = true;
        }
    }

    /// The copy of that run is deleted. A later one there is another copy, which has shown nothing yet.
    pub fn deleted(&mut self, key: PartitionKey, by: Run) {
        if let Some(promised) = self.of(key) {
            promised.shown.remove(&by);
        }
    }

    /// The machine has lost data, and does not know the epochs in which it has sent messages.
    pub fn forgets(&mut self, at: usize) {
        for promised in self.partitions.values_mut() {
            promised.spoke.remove(&at);
        }
    }

    /// A tablet sends a message in that epoch.
    pub fn speaks(&mut self, at: usize, key: PartitionKey, epoch: Epoch) {
        let Some(promised) = self.of(key) else { return };
        let before = promised.spoke.insert(at, epoch).unwrap_or_default();
        if before > epoch {
            self.broken(format_args!(
                "{key}: {at} sends a message in epoch {epoch} after one in epoch {before}"
            ));
        }
    }

    /// A replica has written an entry.
    pub fn appended(
        &mut self,
        at: usize,
        key: PartitionKey,
        offset: Offset,
        entry: Entry,
        log: &Log,
    ) {
        let before = log.epoch_at(Offset(offset.0 - 1));
        let Some(promised) = self.of(key) else { return };
        let new = (entry.id, before);
        let known = *promised.written.entry((offset, entry.epoch)).or_insert(new);
        if known != new {
            self.broken(format_args!(
                "{key}: log matching: entry {offset} of epoch {} on {at} is {:?} after an entry of epoch {before}; elsewhere it is {:?} after one of epoch {}",
                entry.epoch, entry.id, known.0, known.1
            ));
        }
    }

    /// A replica in that epoch shows entries as committed.
    pub fn committed(
        &mut self,
        at: usize,
        (key, epoch): (PartitionKey, Epoch),
        from: Offset,
        to: Offset,
        log: &Log,
    ) {
        let Some(promised) = self.of_epoch(key, epoch) else { return };
        let mut wrong = None;
        for (offset, entry) in log.from(from.next()).take_while(|(offset, _)| *offset <= to) {
            match promised.at(offset) {
                Some(known) if known == (entry.epoch, entry.id) => {}
                Some(known) => {
                    let epoch = entry.epoch;
                    wrong = Some(format!(
                        "{at} shows an entry of epoch {epoch} at {offset}; the agreed one is of epoch {}",
                        known.0
                    ));
                    break;
                }
                // After an unclean election a copy may have more committed entries than are in the agreed log so far.
                None if offset.0 > promised.agreed.len() as u64 + 1 => break,
                None => {
                    promised.agreed.push((entry.epoch, entry.id));
                    if let Some(first) = promised.places.insert(entry.id, offset) {
                        wrong =
                            Some(format!("{:?} is there twice, at {first} and {offset}", entry.id));
                        break;
                    }
                }
            }
        }
        if to > log.last() {
            wrong =
                Some(format!("{at} shows entries up to {to}, but its log ends at {}", log.last()));
        }
        if let Some(what) = wrong {
            self.broken(format_args!("{key}: committed entries: {what}"));
        }
    }

    /// A replica is about to truncate its entries beyond `to`, and has shown those up to `shown` as committed. It may
    /// truncate agreed entries that it has not shown: it followed an old leader and is not in sync. For a member in
    /// sync [`Oracle::member`] detects this.
    pub fn truncated(
        &mut self,
        at: usize,
        key: PartitionKey,
        to: Offset,
        shown: Offset,
        log: &Log,
    ) {
        let Some(promised) = self.of(key) else { return };
        let mut cut = log.from(to.next()).take_while(|(offset, _)| *offset <= shown);
        if cut.any(|(offset, e)| promised.at(offset) == Some((e.epoch, e.id))) {
            self.broken(format_args!(
                "{key}: {at} truncates its log to {to} after showing {shown} as committed"
            ));
        }
    }

    /// A leader acknowledges a write.
    pub fn acknowledged(
        &mut self,
        key: PartitionKey,
        epoch: Epoch,
        by: Run,
        offset: Offset,
        id: Id,
    ) {
        self.speaks(by.0, key, epoch);
        let Some(promised) = self.of_epoch(key, epoch) else { return };
        promised.acknowledged = promised.acknowledged.max(offset);
        let leader = *promised.leaders.entry(epoch).or_insert(by);
        if leader != by {
            self.broken(format_args!(
                "{key}: two leaders acknowledge in epoch {epoch}: run {} of {} and run {} of {}",
                leader.1, leader.0, by.1, by.0
            ));
        }
        self.repeated(key, epoch, by, offset, id);
    }

    /// A leader acknowledges a repeated write that was committed before.
    pub fn repeated(&mut self, key: PartitionKey, epoch: Epoch, by: Run, offset: Offset, id: Id) {
        let Some(promised) = self.of_epoch(key, epoch) else { return };
        let agreed = promised.at(offset);
        if agreed.is_none_or(|(_, there)| there != id) {
            self.broken(format_args!(
                "{key}: {} acknowledges {id:?} at {offset} in epoch {epoch}, where {agreed:?} is committed",
                by.0
            ));
        }
        self.count += u64::from(self.acknowledged.insert((key, id), offset).is_none());
    }

    /// What a read that begins now has to show at least.
    pub fn floor(&mut self, key: PartitionKey) -> Offset {
        self.of(key).map_or(Offset(0), |promised| promised.acknowledged.max(promised.read))
    }

    /// A leader answers a read with its entries up to `shown`. If it asked for a permit after the read had begun, the
    /// answer may lack what was written since: `begun` is what there was then.
    pub fn served(
        &mut self,
        at: usize,
        (key, epoch): (PartitionKey, Epoch),
        shown: Offset,
        begun: Option<Offset>,
    ) {
        let Some(promised) = self.of_epoch(key, epoch) else { return };
        if promised.weak {
            return;
        }
        let now = promised.acknowledged.max(promised.read);
        let floor = begun.map_or(now, |begun| begun.min(now));
        promised.read = promised.read.max(shown);
        if shown < floor {
            self.broken(format_args!(
                "{key}: a read at {at} in epoch {epoch} shows entries up to {shown}, but {floor} was acknowledged or read before"
            ));
        }
    }

    /// A follower answers a read with its entries up to `shown`. The reader has seen `seen` before (R35).
    pub fn followed(
        &mut self,
        key: PartitionKey,
        by: Run,
        shown: ReadPosition,
        seen: ReadPosition,
    ) {
        let Some(promised) = self.of(key).filter(|promised| !promised.weak) else { return };
        let before = promised.shown.insert(by, shown).unwrap_or_default();
        let at = by.0;
        if shown < before {
            self.broken(format_args!(
                "{key}: a read at follower {at} shows {shown:?}, but an earlier one has shown {before:?}"
            ));
        } else if shown < seen {
            self.broken(format_args!(
                "{key}: a read at follower {at} shows {shown:?}, but its reader has seen {seen:?}"
            ));
        }
    }

    /// Checks a trusted member of the in-sync set. `log` is the part that is as durable as the table requires.
    pub fn member(&mut self, at: usize, key: PartitionKey, log: &Log) {
        let Some(promised) = self.partitions.get(&key) else { return };
        let agreed = Offset(promised.agreed.len() as u64);
        let Some((epoch, _)) = promised.agreed.last() else { return };
        if log.epoch_at(agreed) != *epoch {
            let (acknowledged, epoch) = (promised.acknowledged, *epoch);
            self.broken(format_args!(
                "{key}: {at} is in sync and trusted, but lacks committed entry {agreed} of epoch {epoch} (acknowledged: {acknowledged}); its log ends at {}",
                log.last()
            ));
        }
    }

    /// The number of agreed entries that the log has.
    pub fn known_of(&self, key: PartitionKey, log: &Log) -> usize {
        let agreed = self.partitions.get(&key).map_or(&[][..], |p| &p.agreed);
        let both = agreed.iter().zip(log.from(Offset(1)));
        both.take_while(|(agreed, (_, e))| **agreed == (e.epoch, e.id)).count()
    }

    /// The number of unclean epochs of a partition that the oracle knows.
    pub fn uncleans(&self, key: PartitionKey) -> u64 {
        self.partitions.get(&key).map_or(0, |p| p.uncleans)
    }

    /// An unclean epoch has begun with this log (R16). Returns the acknowledged writes that may be lost by it.
    pub fn unclean(
        &mut self,
        key: PartitionKey,
        (epoch, uncleans): (Epoch, u64),
        log: &Log,
    ) -> Vec<Id> {
        let Some(promised) = self.of(key) else { return Vec::new() };
        (promised.era, promised.uncleans) = (epoch, uncleans);
        let both = promised.agreed.iter().zip(log.from(Offset(1)));
        let kept = both.take_while(|(agreed, (_, e))| **agreed == (e.epoch, e.id)).count();
        let gone = promised.agreed.split_off(kept);
        for (_, id) in &gone {
            promised.places.remove(id);
        }
        let end = Offset(kept as u64);
        promised.acknowledged = promised.acknowledged.min(end);
        promised.read = promised.read.min(end);
        let lost = gone.into_iter().map(|(_, id)| id);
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

    /// A log with the writes of these numbers, in this epoch.
    fn log(epoch: u64, seqs: impl IntoIterator<Item = u64>) -> Log {
        let mut disk = Disk::default();
        for (at, seq) in seqs.into_iter().enumerate() {
            let record = Record::Entry(KEY, Offset(at as u64 + 1), entry(epoch, seq));
            disk.append(&[record]).unwrap();
        }
        disk.written(KEY).clone()
    }

    /// Three committed entries of epoch 1, two of them acknowledged.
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
    fn breaks(what: &str, step: impl FnOnce(&mut Oracle)) {
        let mut oracle = begun();
        step(&mut oracle);
        let verdict = oracle.verdict().unwrap_or("no promise is broken");
        assert!(verdict.contains(what), "{verdict}; expected: {what}");
    }

    #[test]
    fn each_promise_that_is_broken_is_noticed() {
        let (other, third) = ((1, Incarnation(8)), (0, Incarnation(9)));
        breaks("lacks committed entry 3", |g| g.member(1, KEY, &log(1, 1..=2)));
        breaks("lacks committed entry 3", |g| g.member(1, KEY, &log(2, 1..=3)));
        breaks("truncates its log to 2", |g| {
            g.truncated(1, KEY, Offset(2), Offset(3), &log(1, 1..=4))
        });
        breaks("the agreed one is of epoch 1", |g| {
            g.committed(1, (KEY, Epoch(2)), Offset(0), Offset(3), &log(2, 1..=3));
        });
        breaks("its log ends at 3", |g| {
            g.committed(1, (KEY, Epoch(1)), Offset(2), Offset(4), &log(1, 1..=3));
        });
        breaks("there twice", |g| {
            g.committed(0, (KEY, Epoch(1)), Offset(3), Offset(4), &log(1, [1, 2, 3, 1]));
        });
        breaks("two leaders acknowledge in epoch 1", |g| {
            g.acknowledged(KEY, Epoch(1), other, Offset(3), entry(1, 3).id);
        });
        breaks("two leaders acknowledge in epoch 1", |g| {
            g.acknowledged(KEY, Epoch(1), third, Offset(3), entry(1, 3).id);
        });
        breaks("where None is committed", |g| {
            g.acknowledged(KEY, Epoch(1), RUN, Offset(4), entry(1, 4).id);
        });
        breaks("but 2 was acknowledged or read before", |g| {
            g.served(1, (KEY, Epoch(2)), Offset(1), None);
        });
        breaks("but 3 was acknowledged or read before", |g| {
            g.served(0, (KEY, Epoch(1)), Offset(3), None);
            g.served(1, (KEY, Epoch(2)), Offset(2), None);
        });
        breaks("an earlier one has shown", |g| {
            g.followed(KEY, RUN, position(3), position(0));
            g.followed(KEY, RUN, position(2), position(0));
        });
        breaks("its reader has seen", |g| {
            g.followed(KEY, RUN, position(1), position(2));
        });
        breaks("after one in epoch 1", |g| g.speaks(0, KEY, Epoch(0)));
        breaks("log matching", |g| {
            g.appended(0, KEY, Offset(2), entry(1, 2), &log(1, 1..=2));
            g.appended(1, KEY, Offset(2), entry(1, 9), &log(1, 1..=2));
        });
    }

    #[test]
    fn an_unclean_epoch_takes_back_what_its_leader_does_not_have_and_no_more() {
        let mut oracle = begun();
        let lost = oracle.unclean(KEY, (Epoch(5), 1), &log(1, 1..=1));
        assert_eq!(lost, [entry(1, 2).id], "the second of two acknowledged writes");
        // Messages of the old leader no longer count, those of the new one do.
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
