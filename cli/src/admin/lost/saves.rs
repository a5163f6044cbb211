//! Groups the files of all tablets into saves, and relates the saves of one table to each other.
//!
//! The fate of a saved row may be decided by a later entry of the same save, by the longer save of another replica, in
//! the save of a child to which a split has moved the row's key, or by an entry that a later failure has lost.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use futures::future::join_all;
use stela_client::Client;
use stela_proto::tablet::{LostFile, LostKind, LostSplit};
use stela_types::ids::TableId;

use super::list::files;
use crate::admin::with_prefix;

/// Consecutive tails without a save ID belong together if they were written within this time, and so do the saves of
/// several replicas.
const MAX_SAVE_GAP_MS: u64 = 60_000;

/// The files that one replica wrote on one occasion: a snapshot, consecutive tails, or both in this order. A run without
/// its snapshot is a save of its own.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Save {
    pub endpoint: String,
    /// There is at least one file.
    pub files: Vec<LostFile>,
}

impl Save {
    /// Returns the save that a file begins or, if it is a tail, the unbroken sequence of tails around it.
    pub(super) fn around(endpoint: &str, file: &LostFile, listings: &[LostFile]) -> Self {
        let snapshot = (file.kind() != LostKind::Tail).then(|| file.clone());
        let files = snapshot.into_iter().chain(tails_saved_with(file, listings)).collect();
        Self { endpoint: endpoint.to_owned(), files }
    }

    pub(super) fn first_file(&self) -> &LostFile {
        &self.files[0]
    }

    pub(super) fn last_file(&self) -> &LostFile {
        &self.files[self.files.len() - 1]
    }

    pub(super) fn snapshot(&self) -> Option<&LostFile> {
        Some(self.first_file()).filter(|file| file.kind() == LostKind::Snapshot)
    }

    pub(super) fn tails(&self) -> impl Iterator<Item = &LostFile> {
        self.files.iter().filter(|file| file.kind() == LostKind::Tail)
    }

    /// Returns whether the replica had later entries than the files have, as after the removal of a file.
    pub(super) fn lacks_end(&self) -> bool {
        let last = self.last_file();
        last.kind() != LostKind::Run && last.last < last.applied
    }

    pub(super) fn is_intact(&self) -> bool {
        self.files.iter().all(|file| file.damage.is_empty())
    }

    /// Returns whether this save has all lost entries of the other. Two logs of a partition that end in the same epoch
    /// are identical up to the end of the shorter one.
    pub(super) fn covers(&self, other: &Self) -> bool {
        let (own, others) = (self.last_file(), other.last_file());
        let is_same_log = is_same_table(own, others)
            && own.pid == others.pid
            && own.last_epoch == others.last_epoch
            && own.last_epoch != 0;

        // A replica that saves a snapshot has merely trimmed the entries that another one saves as tails.
        let is_same_occasion = own.saved.abs_diff(others.saved) <= MAX_SAVE_GAP_MS;
        let starts_early_enough = self.first_file().first <= other.first_file().first
            || (other.snapshot().is_some() && is_same_occasion);
        is_same_log && self.is_intact() && starts_early_enough && own.last >= others.last
    }

    /// Orders saves by their usefulness: longer ones first, and then tails, which have no rows that were never lost.
    fn rank(&self) -> (u64, bool, bool) {
        (self.last_file().last, self.is_intact(), self.snapshot().is_none())
    }
}

/// The saves of all tablets.
#[derive(Default)]
pub(super) struct Saves {
    /// The files of each tablet that has answered.
    pub listings: Vec<(String, Vec<LostFile>)>,
    /// The tablets that have not answered, with the reason.
    pub unreachable: Vec<(String, String)>,
    saves: Vec<Save>,
}

impl Saves {
    /// Lists the files of one table, or of all tables.
    pub(super) async fn read(
        client: &Client,
        tid: Option<TableId>,
        timeout: Duration,
    ) -> Result<Self> {
        let tablets =
            client.admin().show_tablet().await.map_err(with_prefix("no tablets"))?.tablets;

        // The requests run concurrently, so that unreachable tablets cost the timeout only once.
        let replies = join_all(tablets.iter().map(|tablet| files(&tablet.endpoint, tid, timeout)));
        let replies = replies.await;

        let mut saves = Self::default();
        for (tablet, reply) in tablets.into_iter().zip(replies) {
            match reply {
                Ok(listings) => saves.add_tablet(tablet.endpoint, listings),
                Err(reason) => saves.unreachable.push((tablet.endpoint, format!("{reason:#}"))),
            }
        }
        Ok(saves)
    }

    fn add_tablet(&mut self, endpoint: String, listings: Vec<LostFile>) {
        // A snapshot claims the tails that follow it, so the snapshots come first.
        let (tails, snapshots): (Vec<_>, Vec<_>) =
            listings.iter().partition(|file| file.kind() == LostKind::Tail);

        let mut claimed = BTreeSet::new();
        for file in snapshots.into_iter().chain(tails) {
            if claimed.contains(&file.name) {
                continue;
            }
            let save = Save::around(&endpoint, file, &listings);
            claimed.extend(save.files.iter().map(|file| file.name.clone()));
            self.saves.push(save);
        }
        self.listings.push((endpoint, listings));
    }

    pub(super) fn listings_of(&self, endpoint: &str) -> &[LostFile] {
        let tablet = self.listings.iter().find(|(other, _)| other == endpoint);
        tablet.map_or(&[], |(_, listings)| listings)
    }

    /// Returns the selected saves by partition, without those that another one covers.
    pub(super) fn distinct(&self, is_selected: impl Fn(&LostFile) -> bool) -> Vec<&Save> {
        let mut ranked: Vec<&Save> = self.saves.iter().collect();
        ranked.retain(|save| is_selected(save.first_file()));
        ranked.sort_by_key(|save| std::cmp::Reverse(save.rank()));

        let mut distinct: Vec<&Save> = Vec::new();
        for save in ranked {
            if !distinct.iter().any(|better| better.covers(save)) {
                distinct.push(save);
            }
        }
        distinct.sort_by_key(|save| (save.first_file().pid, save.first_file().saved));
        distinct
    }

    /// Returns the longest save of another replica whose tails continue this one.
    pub(super) fn continuation(&self, save: &Save) -> Option<&Save> {
        let end = save.last_file().last;
        let continuations = self.saves.iter().filter(|other| {
            other.covers(save)
                && other.last_file().last > end
                && other.snapshot().is_none_or(|snapshot| snapshot.last <= end)
        });
        continuations.max_by_key(|other| other.rank())
    }

    /// Returns the save of the child that a split in the parent's file has created.
    pub(super) fn of_child(&self, parent: &LostFile, split: LostSplit) -> Option<&Save> {
        let candidates = self.saves.iter().filter(|save| {
            let first = save.first_file();
            let reaches_split = first.kind() != LostKind::Run && first.first <= split.offset;
            is_same_table(first, parent) && first.pid == split.child && reaches_split
        });

        // The child may also have been saved on other occasions.
        let gap_ms = |save: &Save| save.first_file().saved.abs_diff(parent.saved);
        let closest = candidates.clone().min_by_key(|save| gap_ms(save))?;
        let replicas = candidates.filter(|save| *save == closest || save.covers(closest));
        replicas.max_by_key(|save| save.rank())
    }

    /// Returns the tail that has the split which created the partition of a file.
    pub(super) fn parent_tail(&self, child: &LostFile) -> Option<(&LostFile, LostSplit)> {
        let intact = self.saves.iter().filter(|save| save.is_intact());
        let tails = intact.flat_map(Save::tails).filter(|tail| is_same_table(tail, child));
        let with_split = tails.filter_map(|tail| {
            let split = tail.splits.iter().find(|split| split.child == child.pid)?;
            let origin = self.of_child(tail, *split)?.first_file();
            (origin.saved.abs_diff(child.saved) <= MAX_SAVE_GAP_MS).then_some((tail, *split))
        });
        with_split.min_by_key(|(tail, _)| tail.saved.abs_diff(child.saved))
    }

    /// Returns whether a file is only the seed of a child, all of whose lost rows are in the save of its parent.
    pub(super) fn is_redundant_seed(&self, file: &LostFile) -> bool {
        file.kind() == LostKind::Snapshot
            && self.parent_tail(file).is_some_and(|(_, split)| file.last < split.offset)
    }
}

/// Returns whether two files are of the same table. After a loss of metadata, another table may have its ID.
pub(super) fn is_same_table(a: &LostFile, b: &LostFile) -> bool {
    let created = |file: &LostFile| file.table.as_ref().map(|table| table.created);
    a.tid == b.tid && created(a).zip(created(b)).is_none_or(|(a, b)| a == b)
}

/// Returns the unbroken sequence of tails that contains a tail, or that follows a snapshot.
fn tails_saved_with(file: &LostFile, listings: &[LostFile]) -> Vec<LostFile> {
    let is_of_same_save = |other: &&LostFile| {
        let has_entries = other.first <= other.last;
        let is_same_partition = (other.tid, other.pid) == (file.tid, file.pid);
        is_same_partition
            && other.kind() == LostKind::Tail
            && other.save_id == file.save_id
            && has_entries
    };
    let candidates = listings.iter().filter(is_of_same_save);

    let start = match file.kind() {
        LostKind::Tail => Some(file),
        LostKind::Snapshot => candidates
            .clone()
            .filter(|tail| continues_snapshot(tail, file))
            .min_by_key(|tail| tail.saved),
        LostKind::Run => None,
    };
    let Some(start) = start else { return Vec::new() };
    let mut tails = vec![start.clone()];

    // The sequence grows forwards and, unless it starts at a snapshot, backwards.
    let mut last = start;
    loop {
        let successors = candidates.clone().filter(|other| precedes(last, other));
        let Some(next) = closest_in_time(last, successors) else { break };
        tails.push(next.clone());
        last = next;
    }
    if file.kind() == LostKind::Snapshot {
        return tails;
    }

    loop {
        let predecessors = candidates.clone().filter(|other| precedes(other, &tails[0]));
        let Some(previous) = closest_in_time(&tails[0], predecessors) else { return tails };
        tails.insert(0, previous.clone());
    }
}

/// Returns whether a tail has the entry after a snapshot. Below format level 5, a snapshot has the time of its
/// creation, and its first tail may overlap it.
fn continues_snapshot(tail: &LostFile, snapshot: &LostFile) -> bool {
    let has_next_entry = tail.first.saturating_sub(1) <= snapshot.last && snapshot.last < tail.last;
    tail.saved >= snapshot.saved && has_next_entry
}

/// Returns whether `b` starts at the offset after the end of `a`.
fn precedes(a: &LostFile, b: &LostFile) -> bool {
    a.last.checked_add(1) == Some(b.first)
}

/// Returns the candidate that was saved closest in time to `tail`, if that is within [`MAX_SAVE_GAP_MS`].
fn closest_in_time<'a>(
    tail: &LostFile,
    candidates: impl Iterator<Item = &'a LostFile>,
) -> Option<&'a LostFile> {
    let gap_ms = |other: &&LostFile| other.saved.abs_diff(tail.saved);
    candidates.min_by_key(gap_ms).filter(|other| gap_ms(other) <= MAX_SAVE_GAP_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tail(pid: u32, first: u64, last: u64) -> LostFile {
        let name = format!("{pid}_{first}-{last}");
        LostFile { name, pid, first, last, last_epoch: 3, ..Default::default() }
    }

    fn snapshot(pid: u32, last: u64) -> LostFile {
        let name = format!("{pid}_{last}.snap");
        LostFile { name, kind: LostKind::Snapshot.into(), ..tail(pid, 1, last) }
    }

    fn saves_of(tablets: &[&[LostFile]]) -> Saves {
        let mut saves = Saves::default();
        for (number, listings) in tablets.iter().enumerate() {
            saves.add_tablet(format!("t{number}"), listings.to_vec());
        }
        saves
    }

    fn endpoints(saves: &Saves) -> Vec<&str> {
        saves.distinct(|_| true).into_iter().map(|save| save.endpoint.as_str()).collect()
    }

    #[test]
    fn only_consecutive_tails_of_one_save_belong_together() {
        let tail = |first, last| LostFile { first, last, ..Default::default() };
        let listed = [
            tail(1, 4),
            tail(5, 8),
            tail(9, 9),
            LostFile { save_id: 7, ..tail(10, 11) },
            LostFile { saved: 2 * MAX_SAVE_GAP_MS, ..tail(10, 12) },
        ];
        assert_eq!(tails_saved_with(&listed[1], &listed), listed[..3]);

        let snapshot = LostFile { kind: LostKind::Snapshot.into(), ..tail(1, 6) };
        assert_eq!(tails_saved_with(&snapshot, &listed), listed[1..3]);
    }

    #[test]
    fn the_longest_replica_stands_for_the_others_unless_their_logs_differ() {
        let short = [tail(0, 5, 7)];
        let long = [tail(0, 5, 8), tail(0, 9, 9)];
        let saves = saves_of(&[&short, &long, &[snapshot(0, 6), tail(0, 7, 9)]]);
        assert_eq!(endpoints(&saves), ["t1"]);
        assert_eq!(saves.continuation(&saves.saves[0]).unwrap().files, long);

        let other_epoch = [LostFile { last_epoch: 2, ..tail(0, 5, 7) }];
        let damaged = [LostFile { damage: "corrupt".into(), ..tail(0, 5, 9) }];
        for listings in [[&other_epoch[..], &long], [&short, &damaged]] {
            let saves = saves_of(&listings);
            assert_eq!(endpoints(&saves).len(), 2);
            assert_eq!(saves.continuation(&saves.saves[0]), None);
        }
    }

    #[test]
    fn a_child_is_found_on_another_tablet_and_only_its_seed_is_redundant() {
        let split = LostSplit { child: 1, offset: 8 };
        let parent = [LostFile { splits: vec![split], ..tail(0, 5, 9) }];
        assert_eq!(saves_of(&[&parent]).of_child(&parent[0], split), None);

        for (snapshot_end, is_redundant) in [(7, true), (9, false)] {
            let child = [snapshot(1, snapshot_end), tail(1, snapshot_end + 1, 12)];
            let saves = saves_of(&[&parent, &child]);
            assert_eq!(saves.of_child(&parent[0], split).unwrap().files, child);
            assert_eq!(saves.is_redundant_seed(&child[0]), is_redundant);
            assert!(!saves_of(&[&child]).is_redundant_seed(&child[0]));
        }
    }
}
