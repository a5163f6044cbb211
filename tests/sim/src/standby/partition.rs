//! One partition in one cluster, as its leader sees it.
//!
//! The model keeps the guarantees of replication inside a cluster: entries commit in order, an election may lose
//! uncommitted entries, and only an unclean election loses committed ones. It may also bring back a former leader's
//! divergent log. A new leader knows the metadata as of its election, and learns of later changes with a delay.

use std::num::NonZeroU64;

use stela_meta_state::divergence::Repair;
use stela_standby::history::{History, Marker};
use stela_standby::leader::{Consent, LeaderView};
use stela_standby::role::Role;
use stela_standby::watermark::Completeness;
use stela_types::ids::Epoch;

/// The request ID of a write.
pub(super) type WriteId = usize;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Entry {
    Write(WriteId),
    Marker(Marker),
}

/// The state from which a leader answers other clusters. Positions are numbers of entries, which equal offsets.
#[derive(Clone, Debug)]
pub(super) struct Leader {
    pub view: LeaderView,
    /// All entries, including those that a snapshot has replaced.
    pub log: Vec<Entry>,
    pub committed: usize,
    /// The position of the oldest retained snapshot. Earlier entries can be neither sent nor rewound.
    pub trimmed: usize,
}

#[derive(Clone, Debug)]
pub(super) struct Partition {
    pub leader: Leader,
    /// The previous leader, which may still answer requests.
    pub deposed: Option<Leader>,
    /// A former leader that has been offline since, and that an unclean election may choose.
    pub offline: Option<Leader>,
    /// The positions of the writes whose clients wait for an acknowledgement from the current leader.
    pub waiting: Vec<usize>,
    pub completeness: Completeness,
    pub lost_and_found: Vec<Entry>,
    /// Whether the last comparison found entries that the primary lacks.
    pub is_diverged: bool,
    /// The repair that the leader knows of.
    pub repair: Option<Repair>,
    /// The ID of the last repair that a leader has finished.
    pub repaired: u64,
}

pub(super) fn writes(entries: &[Entry]) -> impl Iterator<Item = WriteId> + '_ {
    entries.iter().filter_map(|entry| match entry {
        Entry::Write(write) => Some(*write),
        Entry::Marker(_) => None,
    })
}

pub(super) fn history_of(entries: &[Entry]) -> History {
    let mut history = History::default();
    for entry in entries {
        history.push(match entry {
            Entry::Marker(marker) => Some(*marker),
            Entry::Write(_) => None,
        });
    }
    history
}

impl Leader {
    /// Removes the entries after the first `kept`, and returns them.
    pub fn truncate(&mut self, kept: usize) -> Vec<Entry> {
        self.committed = self.committed.min(kept);
        self.trimmed = self.trimmed.min(kept);
        self.log.split_off(kept)
    }

    /// Returns the entries after the prefix that this log shares with another.
    pub fn entries_missing_from(&self, other: &[Entry]) -> &[Entry] {
        let shared = self.log.iter().zip(other).take_while(|(own, other)| own == other).count();
        &self.log[shared..]
    }

    pub fn history(&self) -> History {
        history_of(&self.log)
    }

    pub fn committed_history(&self) -> History {
        history_of(&self.log[..self.committed])
    }
}

impl Partition {
    pub fn new(role: Role, nonce: Option<NonZeroU64>) -> Self {
        let view = LeaderView { role, epoch: Epoch(1), nonce, consent: Consent::None };
        Self {
            leader: Leader { view, log: Vec::new(), committed: 0, trimmed: 0 },
            deposed: None,
            offline: None,
            waiting: Vec::new(),
            completeness: Completeness::default(),
            lost_and_found: Vec::new(),
            is_diverged: false,
            repair: None,
            repaired: 0,
        }
    }

    /// Returns whether the entire log has been saved.
    pub fn is_saved(&self) -> bool {
        self.lost_and_found.ends_with(&self.leader.log)
    }

    pub fn finish_repair(&mut self) {
        self.repaired = self.repair.take().map_or(self.repaired, |repair| repair.id);
    }

    /// Removes the entries after the first `kept`, and returns them.
    pub fn truncate(&mut self, kept: usize) -> Vec<Entry> {
        self.waiting.retain(|position| *position < kept);
        self.leader.truncate(kept)
    }

    /// Replaces the leader, and returns the entries that the new one lacks.
    pub fn elect(&mut self, leader: Leader) -> Vec<Entry> {
        let deposed = self.deposed.insert(std::mem::replace(&mut self.leader, leader));
        self.waiting.clear();
        deposed.entries_missing_from(&self.leader.log).to_vec()
    }
}
