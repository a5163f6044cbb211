//! A partition with all its replicas, and the choice of the replica to read.

use crate::files::Files;
use crate::history::{self, PassedOver};
use crate::log::Log;
use crate::problem::{Lost, Problem};
use crate::replica::Copy;

/// A partition.
#[derive(Clone, Debug, PartialEq)]
pub struct Part {
    /// Its number.
    pub pid: u32,
    /// Its copies; none: its rows are missing.
    pub copies: Vec<Copy>,
    /// The copy to read: the one with the latest history, of those that are not damaged at first sight.
    pub best: Option<usize>,
    /// The copy with the latest history, even if it is damaged.
    pub latest: Option<usize>,
    /// The copies that differ from the best one.
    pub passed_over: Vec<PassedOver>,
}

impl Part {
    /// Chooses another copy that is as far, if the best one is damaged and the other is not. Where there is such a choice,
    /// this reads whole logs.
    pub fn avoid_damage(&mut self) {
        let Some(best) = self.best.map(|at| &self.copies[at]) else { return };
        let is_as_far = |copy: &Copy| (copy.term, copy.last) == (best.term, best.last);
        let is_whole = |copy: &Copy| {
            Log::new(Files::find(&copy.dir, copy.pid).into()).all(|entry| entry.is_ok())
        };
        if best.problems.is_empty() && self.copies.iter().filter(|copy| is_as_far(copy)).count() > 1
        {
            self.best =
                self.copies.iter().position(|copy| is_as_far(copy) && is_whole(copy)).or(self.best);
        }
    }
}

pub(crate) fn part(pid: u32, mut copies: Vec<Copy>) -> Part {
    let first = history::latest(&copies, 0..copies.len());
    // What is left of a damaged copy is more than an empty one has.
    let is_whole = |at: &usize| copies[*at].problems.is_empty() && copies[*at].last > 0;
    let whole = || history::latest(&copies, (0..copies.len()).filter(is_whole));
    let best = first.filter(is_whole).or_else(whole).or(first);
    let passed_over = first
        .filter(|_| first == best)
        .map(|at| history::passed_over(&copies, &copies[at]))
        .unwrap_or_default();
    if let (Some(first), Some(best)) = (first, best)
        && (copies[best].term, copies[best].last) != (copies[first].term, copies[first].last)
    {
        let (dir, other) = (copies[best].dir.clone(), copies[first].dir.clone());
        // After a change of leader, a longer log may still have other entries in the end.
        let last = copies[first].last;
        let lost = Lost::new(last.min(copies[best].last + 1), last);
        copies[best].problems.push(Problem::Behind { pid, dir, other, lost });
    }
    Part { pid, copies, best, latest: first, passed_over }
}
