//! One polling round: discovers the tables and their leaders, and checks that each leader sends its log to the
//! receiver.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use crate::PartitionId;
use crate::push::call::Error;
use crate::push::messages::{Followers, LOADING, Manifest, Status};
use crate::push::nameserver::{Nameservers, NoLeaderError};
use crate::push::tables::TableInfo;
use anyhow::{Result, anyhow, bail};
use futures::stream::{self, StreamExt as _};
use parking_lot::Mutex;
use stela_client::{Client, Refusal};
use stela_common::clock::wall_ms;

use super::super::checkpoints::{CheckpointStore, MigrationState};
use super::super::definition::define;
use super::super::import::{self, TableImport};
use super::super::{EXIT_PARTIAL, name};
use super::applier::FollowedPartition;
use super::release::release;
use super::senders;
use super::source::SourceTable;
use super::status::LeaderReport;
use super::target::{FollowSink, FollowedTable};

const MAX_CONCURRENT_TABLETS: usize = 16;

/// A followed partition whose leader is being polled.
struct PolledPartition {
    target: Arc<FollowedTable>,
    /// The position of the partition among those of `target`.
    position: usize,
    /// The last entry that may have been stored before the poll.
    reach: u64,
}

/// The state of a running `follow` command.
pub(super) struct FollowSession<'a> {
    pub(super) args: &'a import::Args,
    pub(super) client: &'a Client,
    pub(super) checkpoints: &'a CheckpointStore,
    pub(super) from: &'a Nameservers,
    /// The address at which the leaders reach the receiver.
    pub(super) listen: &'a str,
    /// The directory for snapshots fetched from the leaders.
    pub(super) fetch: Option<PathBuf>,
    pub(super) store: &'a Arc<FollowSink>,
    /// How long a leader may take to find an entry that it may have deleted.
    pub(super) seek_timeout: Duration,
    /// The messages already printed, which are not repeated.
    pub(super) reported: HashSet<String>,
    /// The OpenMLDB ids of the tables that are not followed.
    pub(super) skipped_tables: BTreeSet<u32>,
    /// The tables whose migration has begun, until the first round has checked them against OpenMLDB's list.
    pub(super) incomplete_tables: BTreeSet<String>,
    /// Whether OpenMLDB has listed any selected table.
    pub(super) has_found_tables: bool,
    /// The exit status of the command.
    pub(super) status: u8,
}

impl FollowSession<'_> {
    /// Runs one round. Returns whether the last entry of every leader is stored.
    pub(super) async fn poll_round(&mut self) -> Result<bool> {
        let infos = match self.tables().await {
            Ok(infos) => infos,
            Err(reason) => {
                self.report_once(format!("no nameserver of OpenMLDB answers: {reason}"));
                return Ok(false);
            }
        };
        senders::check_addresses(&infos)?;

        // The set of followed tables is brought in line with the nameserver's list.
        self.sync_tables(&infos).await;
        self.report_dropped_before_start(&infos).await;
        if infos.is_empty() {
            self.retain_selected(&mut self.from.tables().await.unwrap_or_default())?;
            self.report_once("there are no such tables in OpenMLDB yet".into());
        }
        self.has_found_tables |= !infos.is_empty();
        self.forget_dropped(&infos);

        // The leaders' reports show whether each table can still be followed.
        self.poll_leaders(&infos).await;
        for (tid, target) in self.store.followed_tables() {
            if !self.skipped_tables.contains(&tid)
                && let Err(error) = self.check_table(&target).await
            {
                self.abandon_table(tid, &target.name(), &format!("{error:#}")).await;
            }
        }

        Ok(infos
            .iter()
            .all(|info| self.skipped_tables.contains(&info.tid) || self.is_stored(info.tid)))
    }

    /// Starts following new tables, and applies schema changes to the others.
    async fn sync_tables(&mut self, infos: &[TableInfo]) {
        for info in infos {
            if self.skipped_tables.contains(&info.tid) {
                continue;
            }

            let result = match self.store.target(info.tid) {
                Some(target) => target.sync_definition(self.checkpoints, info).await,
                None => self.start_following(info).await,
            };
            match result {
                Ok(()) => {}
                // An error from the Stela cluster may be temporary, so the next round retries.
                Err(error) if error.chain().any(|cause| cause.is::<Refusal>()) => {
                    self.report_once(format!("{}: {error:#}", name(&info.table())));
                }
                Err(error) => {
                    self.abandon_table(info.tid, &name(&info.table()), &format!("{error:#}")).await;
                }
            }
        }
    }

    /// Reports the partly migrated tables that OpenMLDB dropped before the first round.
    async fn report_dropped_before_start(&mut self, infos: &[TableInfo]) {
        for table in std::mem::take(&mut self.incomplete_tables) {
            let (db, table_name) = table.split_once('/').unwrap_or(("", &table));
            if self.args.source.selection.includes(db, table_name)
                && infos.iter().all(|info| name(&info.table()) != table)
                && self.client.table(db, table_name).await.is_ok()
            {
                self.report_dropped(&table);
            }
        }
    }

    /// Stops following the tables that OpenMLDB no longer lists.
    fn forget_dropped(&mut self, infos: &[TableInfo]) {
        for (tid, target) in self.store.followed_tables() {
            if !infos.iter().any(|info| info.tid == tid) {
                self.report_dropped(&target.name());
                self.store.targets.write().remove(&tid);
            }
        }
    }

    /// Whether a table exists in Stela and has the last entry of each of its leaders.
    fn is_stored(&self, tid: u32) -> bool {
        self.store.target(tid).is_some_and(|target| {
            target.handle.get().is_some()
                && target.parts.iter().all(|part| part.status.lock().is_up_to_date())
        })
    }

    fn report_dropped(&mut self, table: &str) {
        self.report_once(format!("{table}: it was dropped in OpenMLDB, and stays here"));
        self.status = partial_unless_failed(self.status);
    }

    /// Returns the selected tables of OpenMLDB, and allows their tablets to connect.
    pub(super) async fn tables(&self) -> Result<Vec<TableInfo>, NoLeaderError> {
        let mut infos = self.from.tables().await?;
        // An ambiguous or contradictory name selects nothing, and `poll_round` reports it.
        if self.retain_selected(&mut infos).is_err() {
            infos.clear();
        }
        self.store.senders.update(&infos).await;
        Ok(infos)
    }

    /// Registers the receiver before it can accept entries, so that the leaders retain the logs of the tables that will
    /// be followed.
    pub(super) async fn retain_source_logs(&self) -> Result<()> {
        for info in &self.tables().await.unwrap_or_default() {
            if !self.will_follow(info).await? {
                continue;
            }

            for partition in &info.partitions {
                let Some(leader) = partition.leader() else { continue };
                // A failure is retried when the table is followed.
                let _ = self
                    .from
                    .tablet(leader)
                    .add_replica(info.tid, partition.pid, self.listen)
                    .await;
            }
        }
        Ok(())
    }

    /// Whether no known obstacle prevents following a table. [`start_following`](Self::start_following) reports the
    /// obstacles.
    pub(super) async fn will_follow(&self, info: &TableInfo) -> Result<bool> {
        let table = info.table();
        if table.unsupported.is_some() || self.skipped_tables.contains(&info.tid) {
            return Ok(false);
        }
        let Ok(defined) = define(&table, &table.name, 1) else { return Ok(false) };

        Ok(match self.table_import(info).state(&defined).await? {
            Some(state) => state != MigrationState::Complete,
            None => self.client.table(&defined.db, &defined.name).await.is_err(),
        })
    }

    fn retain_selected(&self, infos: &mut Vec<TableInfo>) -> Result<()> {
        infos.retain(TableInfo::is_user_table);
        self.args.source.selection.retain(infos, |info| (&info.db, &info.name))
    }

    pub(super) fn report_once(&mut self, text: String) {
        if !self.reported.contains(&text) {
            stela_terminal::eprint_status(&text);
            self.reported.insert(text);
        }
    }

    /// Stops following a table after an error, and lets OpenMLDB discard its logs.
    pub(super) async fn abandon_table(&mut self, tid: u32, name: &str, reason: &str) {
        stela_terminal::eprint_error(&format!("{name}: {reason}"));
        self.skipped_tables.insert(tid);
        self.status = 1;
        self.store.targets.write().remove(&tid);
        release(self.from, self.listen, Some(tid)).await;
    }

    pub(super) fn table_import(&self, info: &TableInfo) -> TableImport<'_> {
        let table = Arc::new(info.table());
        TableImport {
            args: self.args,
            client: self.client,
            checkpoints: self.checkpoints,
            table,
            final_state: MigrationState::Follows,
        }
    }

    /// Starts or resumes following a table.
    async fn start_following(&mut self, info: &TableInfo) -> Result<()> {
        let table = info.table();
        if let Some(reason) = &table.unsupported {
            bail!("it is left out: {reason}: {}", super::super::sql_export_hint(&table));
        }

        let defined = self.table_import(info).define().await?;
        let handle = match self.table_import(info).state(&defined).await? {
            Some(MigrationState::Complete) => {
                stela_terminal::eprint_status(&format!(
                    "{}: it was already migrated",
                    defined.full_name()
                ));
                self.skipped_tables.insert(info.tid);
                return Ok(());
            }
            Some(MigrationState::Begun) => {
                bail!("its import was interrupted: name the same directories again")
            }
            Some(MigrationState::Follows) => {
                Some(self.table_import(info).create(&defined, MigrationState::Follows).await?)
            }
            None if self.client.table(&defined.db, &defined.name).await.is_ok() => {
                bail!("the table exists already in Stela: drop it there")
            }
            None => None,
        };

        let parts: Vec<FollowedPartition> =
            info.partitions.iter().map(|partition| FollowedPartition::new(partition.pid)).collect();
        if let Some(handle) = &handle {
            for part in &parts {
                part.resume(self.checkpoints, handle, info.tid).await?;
            }
        }

        let target = FollowedTable {
            defined,
            source: Mutex::new(SourceTable::new(info)),
            handle: handle.map_or_else(OnceLock::new, OnceLock::from),
            parts,
            is_verified: false.into(),
            surplus_since: Mutex::default(),
        };
        target.sync_definition(self.checkpoints, info).await?;
        self.store.targets.write().insert(info.tid, Arc::new(target));
        Ok(())
    }

    /// Polls all leaders for the state of their logs, and registers the receiver where it is missing.
    async fn poll_leaders(&self, infos: &[TableInfo]) {
        // A leader that does not respond must not be judged by its previous report.
        for (_, target) in self.store.followed_tables() {
            for part in &target.parts {
                let mut status = part.status.lock();
                status.previous_leader_offset = status.leader_offset();
                status.report = None;
            }
        }

        let mut by_leader: BTreeMap<&str, Vec<PartitionId>> = BTreeMap::new();
        for info in infos.iter().filter(|info| !self.skipped_tables.contains(&info.tid)) {
            for partition in &info.partitions {
                if let Some(leader) = partition.leader() {
                    by_leader
                        .entry(leader)
                        .or_default()
                        .push(PartitionId::new(info.tid, partition.pid));
                }
            }
        }

        let polls =
            by_leader.iter().map(|(leader, partitions)| self.poll_leader(leader, partitions));
        stream::iter(polls).buffer_unordered(MAX_CONCURRENT_TABLETS).for_each(async |()| ()).await;
    }

    /// Polls one tablet for the partitions that it leads.
    async fn poll_leader(&self, leader: &str, partitions: &[PartitionId]) {
        let tablet = self.from.tablet(leader);

        // The stored positions are read before the leader's, so that entries arriving in between do not make its log
        // look too short.
        let parts: Vec<_> = partitions.iter().map(|id| self.polled_partition(*id)).collect();

        // Read the offset last. If the tablet restarts in between, the offset is 0, which is treated as unknown below.
        let Ok(snapshots) = tablet.manifests(partitions).await else { return };
        let Ok(statuses) = tablet.statuses().await else { return };
        let statuses: BTreeMap<_, _> = statuses
            .into_iter()
            .map(|status| (PartitionId::new(status.tid, status.pid), status))
            .collect();
        let logs = tablet.log_states(partitions).await.unwrap_or_default();

        for (((&PartitionId { tid, pid }, log), snapshot), part) in
            partitions.iter().zip(logs).zip(snapshots).zip(parts)
        {
            let Some(PolledPartition { target, position, reach }) = part else { continue };
            // A later round will find the new leader.
            let Ok(log) = log else { continue };

            let part = &target.parts[position];
            let report =
                self.leader_report(&log, statuses.get(&PartitionId { tid, pid }), snapshot);
            let is_added = report.acknowledged.is_some();
            let reregister = {
                let mut status = part.status.lock();
                status.record_report(report, reach, Instant::now());
                std::mem::take(&mut status.needs_reregistration)
            };

            // A leader asks for the receiver's position only when it adds the receiver.
            if reregister && is_added {
                let _ = tablet.del_replica(tid, pid, self.listen).await;
            }
            if reregister || !is_added {
                match tablet.add_replica(tid, pid, self.listen).await {
                    Ok(()) | Err(Error::AlreadyAdded | Error::NotLeader | Error::NoTable) => {}
                    Err(error) => part.status.lock().last_rejection = Some(error.to_string()),
                }
            }
        }
    }

    /// Looks up a partition and its stored position. Returns `None` if it is not followed.
    fn polled_partition(&self, id: PartitionId) -> Option<PolledPartition> {
        let target = self.store.target(id.tid)?;
        let position = target.parts.iter().position(|part| part.pid == id.pid)?;
        let reach = target.parts[position].status.lock().progress.max_possibly_stored();
        Some(PolledPartition { target, position, reach })
    }

    /// Combines a leader's responses about one partition.
    fn leader_report(
        &self,
        log: &Followers,
        status: Option<&Status>,
        snapshot: Option<Manifest>,
    ) -> LeaderReport {
        // The log offset was read after the status. If it is the lower one, the tablet may have restarted in between.
        let is_loading = status.map(|status| {
            status.state.is_none_or(|state| state == 0 || state == LOADING)
                || log.offset < status.offset
        });

        // The row count is usable only if the log did not move between the two calls.
        let current = status.filter(|status| status.offset == log.offset);
        let first_index = current.and_then(|status| status.indexes.first());
        let rows = first_index.map(|index| index.rows.iter().sum());

        let receiver = log.followers.iter().find(|follower| follower.endpoint == self.listen);
        let acknowledged = receiver.map(|follower| follower.offset);
        LeaderReport { offset: log.offset, is_loading, rows, acknowledged, snapshot }
    }

    /// Fails if a table can no longer be followed. Creates it in Stela once all of its logs are arriving.
    async fn check_table(&mut self, target: &FollowedTable) -> Result<()> {
        let now = Instant::now();
        let mut missing_logs = Vec::new();
        for part in &target.parts {
            let status = part.status.lock();
            if status.dropped {
                bail!("the table was dropped in Stela: run the same command to start over");
            }
            if let Some(reason) = status.divergence(now) {
                bail!("partition {}: {reason}: drop the table in Stela, and begin again", part.pid);
            }
            if status.is_log_missing(self.seek_timeout, now) {
                missing_logs.push(format!(
                    "{} (from entry {} on)",
                    part.pid,
                    status.progress.last + 1
                ));
            }
        }

        self.check_truncation(target, now)?;
        if !missing_logs.is_empty() {
            let remedy = match target.handle.get() {
                Some(_) => {
                    "wait longer with --seek-timeout, or drop the table in Stela, and begin again with --fetch, or with"
                }
                None => "use --fetch, or name",
            };
            bail!(
                "the leaders do not send the logs of the partitions {}: they probably have only later entries: {remedy} copies \
                of the tablets' data directories",
                missing_logs.join(", ")
            );
        }

        let is_arriving = |part: &FollowedPartition| {
            let status = part.status.lock();
            status.has_received || status.leader_offset() == Some(0)
        };
        if target.handle.get().is_none() && target.parts.iter().all(is_arriving) {
            self.create_table(target).await?;
        }
        Ok(())
    }

    /// Creates a table that is followed from its first entry, which lets the sink store its entries.
    async fn create_table(&self, target: &FollowedTable) -> Result<()> {
        let source = target.source.lock().clone();
        let import = TableImport {
            args: self.args,
            client: self.client,
            checkpoints: self.checkpoints,
            table: source.table.clone(),
            final_state: MigrationState::Follows,
        };
        let handle = import.create(&target.defined, MigrationState::Follows).await?;

        for part in &target.parts {
            part.resume(self.checkpoints, &handle, source.table.tid).await?;
        }
        target.handle.set(handle).map_err(|_| anyhow!("the table was created twice"))?;
        stela_terminal::eprint_status(&format!(
            "{}: followed from its first entry on",
            target.name()
        ));
        Ok(())
    }

    /// Prints the replication lag of each table.
    pub(super) fn print_progress(&self) {
        /// The insertion time that stands in while no partition lags.
        const NO_LAG: u64 = u64::MAX;

        for (tid, target) in self.store.followed_tables() {
            if self.skipped_tables.contains(&tid) {
                continue;
            }

            // The lag in time is that of the partition whose newest row is the oldest, among those that lag.
            let mut behind = 0;
            let mut oldest_put = NO_LAG;
            let mut waiting_for = None;
            for part in &target.parts {
                let status = part.status.lock();
                if waiting_for.is_none()
                    && let Some(reason) = status.wait_reason(Instant::now())
                {
                    waiting_for = Some(format!("partition {}: {reason}", part.pid));
                }
                let missing =
                    status.leader_offset().unwrap_or(0).saturating_sub(status.progress.last);
                if missing > 0 {
                    oldest_put = oldest_put.min(status.progress.put);
                }
                behind += missing;
            }

            let seconds = match oldest_put {
                NO_LAG => "0 s".into(),
                0 => "all of its time".into(),
                oldest_put => format!("{} s", wall_ms().saturating_sub(oldest_put) / 1000),
            };
            let waiting_for =
                waiting_for.map(|waiting_for| format!(": {waiting_for}")).unwrap_or_default();
            stela_terminal::eprint_status(&format!(
                "{}: {behind} entries and {seconds} behind{waiting_for}",
                target.name()
            ));
        }
    }
}

/// Returns the exit status after a partial result. An earlier failure takes precedence, although its number is lower.
pub(super) fn partial_unless_failed(status: u8) -> u8 {
    if status == 0 { EXIT_PARTIAL } else { status }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_result_does_not_hide_a_failure() {
        assert_eq!(
            [0, 1, EXIT_PARTIAL].map(partial_unless_failed),
            [EXIT_PARTIAL, 1, EXIT_PARTIAL]
        );
    }
}
