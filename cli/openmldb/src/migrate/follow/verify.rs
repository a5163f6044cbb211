//! Compares the rows in Stela with the received entries, while applications keep writing to OpenMLDB.

use std::sync::atomic::Ordering;

use anyhow::{Result, bail, ensure};
use futures::future::join_all;

use super::super::compare::{self, Tally};
use super::applier::FollowedPartition;
use super::lease::CommandReply;
use super::round::FollowSession;
use super::target::FollowedTable;

impl FollowSession<'_> {
    /// Compares each table that has caught up for the first time, so that `--finish` only has to count.
    pub(super) async fn verify_new(&mut self) {
        // The leader's offset keeps moving, so it is enough to have reached that of the previous round.
        let keeps_up = |part: &FollowedPartition| {
            let status = part.status.lock();
            status.leader_offset().is_some_and(|end| {
                status.previous_leader_offset.unwrap_or(end) <= status.progress.last
                    && status.divergence(std::time::Instant::now()).is_none()
            })
        };

        for (tid, target) in self.store.followed_tables() {
            if !target.is_verified.load(Ordering::Relaxed) && target.parts.iter().all(keeps_up) {
                match self.verify(tid, &target).await {
                    Ok(line) => stela_terminal::print_stdout(&line),
                    // The table was abandoned, which has already printed the reason.
                    Err(_) if self.skipped_tables.contains(&tid) => {}
                    Err(error) => self.report_once(format!("{}: {error:#}", target.name())),
                }
            }
        }
    }

    /// Compares all tables up to their stored entries.
    pub(super) async fn verify_all(&mut self) -> CommandReply {
        let mut reply = CommandReply { text: String::new(), status: self.status };
        if reply.status != 0 {
            reply.text += "something was left out: see the output of the running follow\n";
        }

        for (tid, target) in self.store.followed_tables() {
            match self.verify(tid, &target).await {
                Ok(line) => reply.text += &line,
                Err(error) => {
                    reply.status = 1;
                    reply.text += &format!("{}: {error:#}\n", target.name());
                }
            }
        }
        reply
    }

    /// Compares one table and returns a result line. A table that differs is no longer followed.
    async fn verify(&mut self, tid: u32, target: &FollowedTable) -> Result<String> {
        // The progress describes the stored rows only while no batch or delete is unfinished.
        let _paused = join_all(target.parts.iter().map(FollowedPartition::pause_writes)).await;
        let is_settled = |part: &FollowedPartition| {
            let progress = &part.status.lock().progress;
            progress.batch.is_none() && progress.deleting.is_none()
        };
        let handle = target.handle.get().filter(|_| target.parts.iter().all(is_settled));
        let Some(handle) = handle else {
            bail!("it cannot be compared yet: entries are being stored")
        };

        let stored = compare::tally_stored(self.client, handle).await?;
        let is_equal = self.check_matches_received(tid, target, stored).await;
        ensure!(is_equal, "its rows differ: drop the table in Stela, and begin again");

        // Without a TTL, OpenMLDB's count is an upper bound on the stored rows.
        if let Some(rows) = target.source_rows()
            && rows < stored.rows
            && target.first_ttl().is_forever()
        {
            bail!("OpenMLDB has {rows} rows, and {} are stored", stored.rows);
        }

        target.is_verified.store(true, Ordering::Relaxed);
        Ok(format!("{}: {} rows so far: counted and compared\n", target.name(), stored.rows))
    }

    /// Whether the stored rows match the received ones. If not, the table is abandoned.
    pub(super) async fn check_matches_received(
        &mut self,
        tid: u32,
        target: &FollowedTable,
        stored: Tally,
    ) -> bool {
        let expected = expected_tally(target);
        if stored != expected {
            let reason = format!(
                "{} rows should be stored, and {} are, or they differ: drop the table in Stela, and begin again",
                expected.rows, stored.rows
            );
            self.abandon_table(tid, &target.name(), &reason).await;
        }
        stored == expected
    }
}

/// Returns the count and checksum of the rows that should be stored.
pub(super) fn expected_tally(target: &FollowedTable) -> Tally {
    target.parts.iter().fold(Tally::default(), |total, part| {
        let progress = &part.status.lock().progress;
        Tally { rows: total.rows + progress.rows, sum: total.sum.wrapping_add(progress.sum) }
    })
}
