//! The end of a move: everything is stored, compared, and set free.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::Result;

use super::super::compare::{self, Tally};
use super::super::import::One;
use super::super::marks::State;
use super::counts;
use super::round::Follow;
use super::target::Target;
use super::verify::received;

impl Follow<'_> {
    /// Compares every table with what was received, and with the offsets and counts of OpenMLDB. Returns `false` if entries came meanwhile. Otherwise the tables are
    /// complete, except those that differ. Programs wait for this, so a table that was compared before is only counted.
    pub(super) async fn finish(&mut self) -> Result<bool> {
        let mut compared = Vec::new();
        for (tid, target) in self.store.all() {
            let Some(to) = target.to.get() else { continue };
            let before = ends(&target);
            let counted = match target.is_verified.load(Ordering::Relaxed) {
                true => compare::count(to).await?,
                false => None,
            };
            let stored = match counted {
                Some(rows) => Tally { rows, ..received(&target) },
                None => compare::stored(self.client, to).await?,
            };
            compared.push((tid, target, stored, before));
        }
        let all_stored = self.look().await?;
        // A table may have appeared meanwhile.
        let is_compared =
            |(tid, _): &(u32, Arc<Target>)| compared.iter().any(|(known, ..)| known == tid);
        if !all_stored
            || !self.store.all().iter().all(is_compared)
            || compared.iter().any(|(_, target, _, before)| ends(target) != *before)
        {
            return Ok(false);
        }
        for (tid, target, stored, _) in compared {
            if self.store.target(tid).is_some() {
                self.complete(tid, &target, stored).await?;
            }
        }
        Ok(true)
    }

    async fn complete(&mut self, tid: u32, target: &Arc<Target>, stored: Tally) -> Result<()> {
        if !self.is_as_received(tid, target, stored).await {
            return Ok(());
        }
        let refused: u64 = target.parts.iter().map(|part| part.seen.lock().progress.refused).sum();
        let to = target.name();
        let table = target.source.lock().table.clone();
        let (args, client, marks) = (self.args, self.client, self.marks);
        let one = One { args, client, marks, table, then: State::Complete };
        // There may be other indexes than at the beginning, and other times to live.
        one.set_ttls(&one.define().await?).await?;
        if let Some(handle) = target.to.get()
            && let Err(error) = counts::compare_with_source(target, handle).await
        {
            self.give_up(tid, &to, &format!("{error:#}")).await;
            return Ok(());
        }
        let may_be_truncated = match target.to.get() {
            Some(handle) => counts::may_be_truncated(target, handle).await?,
            None => false,
        };
        marks.set_state(&to, State::Complete).await?;
        let state = match refused {
            0 if may_be_truncated => {
                self.status = self.status.max(super::super::PARTLY);
                "but OpenMLDB may have truncated some of them (compare with SELECT COUNT(*) there)"
                    .into()
            }
            0 => "complete".into(),
            _ => {
                self.status = self.status.max(super::super::PARTLY);
                format!("but {refused} changes were left out")
            }
        };
        stela_terminal::say(&format!(
            "{to}: {} rows, {state}: counted and compared\n",
            stored.rows
        ));
        Ok(())
    }
}

/// The last entry of each partition.
fn ends(target: &Target) -> Vec<u64> {
    target.parts.iter().map(|part| part.seen.lock().progress.last).collect()
}
