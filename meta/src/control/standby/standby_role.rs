//! The standby's controller: applies the primary's catalog, gives its tablets the primary's routes, and stores its
//! watermarks.
//!
//! **Invariants**
//! * The standby makes its tables match the newest catalog of its generation (X12).
//! * Before it drops a table that it cannot adapt to the catalog, it saves the table's entries to `lost+found/` (X13).
//! * The standby has every write that the primary's lineage acknowledged before a stored *watermark*, which is a time
//!   on the primary's clock. The metadata keeps the watermarks across elections (X8).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use stela_common::clock::{Millis, wall_ms};
use stela_meta_state::standby::{StandbyChange, StandbyGroup, Watermarks};
use stela_meta_state::standby_catalog::{self, Catalog, CatalogPlan};
use stela_meta_state::state::State;
use stela_proto::{heartbeat, standby as pb};
use stela_standby::REPAIR_LEVEL;
use stela_standby::clock::SKEW_TOLERANCE_MS;
use stela_standby::generation::Generation;
use stela_standby::surplus::Conflict;
use stela_types::code::Code;
use stela_types::ids::{StreamId, TableId};
use stela_types::schema::Table;
use stela_types::wire::Malformed;

use super::obstacles::is_dropped_and_down;
use super::wire::decode_catalog;
use super::{Control, GroupState};

/// The interval at which the watermarks are stored. Only a standby that also loses its leaders depends on them.
const WATERMARK_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of changes in one Raft entry.
const MAX_BATCH_CHANGES: usize = 100;

/// The volatile state of a standby's controller.
#[derive(Default)]
pub(super) struct StandbyState {
    /// The newest catalog, and its hash.
    catalog: Option<(Catalog, u64)>,
    routes: Option<(Generation, pb::Routes)>,
    /// The hash of the catalog that the metadata matched in the last pass.
    applied_hash: Option<u64>,
    /// The reason why each of these tables cannot be created.
    missing_tables: BTreeMap<StreamId, String>,
    /// Why the last change from the catalog was rejected.
    error: Option<String>,
    next_watermarks_at: Millis,
}

impl StandbyState {
    /// Stores a catalog and routes from the primary of the current generation, unless they are outdated.
    pub(super) fn receive(
        &mut self,
        replication: &StandbyGroup,
        catalog: Option<pb::Catalog>,
        routes: Option<pb::Routes>,
    ) -> Result<(), Malformed> {
        let generation = replication.role.generation();
        if let Some(message) = catalog {
            let hash = message.hash;
            let catalog = decode_catalog(message, generation)?;

            // The standby has consented to one scope, which the primary must not widen.
            let agreed = &replication.membership;
            let has_same_scope = catalog.membership.users == agreed.users
                && catalog.membership.databases == agreed.databases;
            if !has_same_scope
                || !catalog.membership.sites.contains_key(&replication.role.cluster())
            {
                return Err(Malformed("catalog.membership"));
            }

            let stored_version = self.catalog.as_ref().map(|(stored, _)| stored.version);
            let newest_version = stored_version.max(replication.mirrored);
            if newest_version.is_none_or(|newest| catalog.version >= newest) {
                self.catalog = Some((catalog, hash));
            }
        }

        let newest_routes =
            self.routes.as_ref().map(|(generation, routes)| (*generation, routes.index));
        if let Some(routes) = routes
            && newest_routes.is_none_or(|newest| (generation, routes.index) >= newest)
        {
            self.routes = Some((generation, routes));
        }
        Ok(())
    }

    /// Returns the catalog of a generation, and its hash.
    pub(super) fn catalog(&self, generation: Generation) -> Option<&(Catalog, u64)> {
        self.catalog.as_ref().filter(|(catalog, _)| catalog.version.generation == generation)
    }

    fn routes(&self, generation: Generation) -> Option<&pb::Routes> {
        self.routes.as_ref().filter(|(stored, _)| *stored == generation).map(|(_, routes)| routes)
    }

    /// Returns the index below which the catalogs or the routes of the current generation are ignored.
    fn highest_index(&self, replication: &StandbyGroup) -> u64 {
        let generation = replication.role.generation();
        let received = self.catalog(generation).map(|(catalog, _)| catalog.version.index);
        let routes = self.routes(generation).map(|routes| routes.index);
        let mirrored = replication.mirrored.filter(|version| version.generation == generation);
        received.max(routes).max(mirrored.map(|version| version.index)).unwrap_or(0)
    }
}

impl GroupState {
    /// Returns whether the standby has the primary's catalog, and all entries up to the seals (X9). A dropped table
    /// whose tablets are down does not count.
    pub(super) fn is_drained(&self, state: &State, replication: &StandbyGroup) -> bool {
        self.has_drained(state, replication.role.generation(), |table| {
            !is_dropped_and_down(state, table)
        })
    }

    /// Returns whether the catalog of this generation is applied, and every needed table is sealed.
    fn has_drained(
        &self,
        state: &State,
        generation: Generation,
        is_needed: impl Fn(&Table) -> bool,
    ) -> bool {
        let catalog = self.standby.catalog(generation);
        let has_catalog = catalog.is_some_and(|(_, hash)| Some(*hash) == self.standby.applied_hash);
        let mut tables = state.replicated_tables().filter(|(_, table)| is_needed(table));
        has_catalog
            && tables.all(|(_, table)| self.progress.is_sealed(state, generation, table.tid))
    }

    /// Adds a standby's part to its state for another cluster.
    pub(super) fn describe_standby(
        &self,
        state: &State,
        replication: &StandbyGroup,
        site: &mut pb::Site,
    ) {
        let generation = replication.role.generation();
        site.catalog_hash = self.standby.catalog(generation).map_or(0, |(_, hash)| *hash);
        site.routes_hash = self.standby.routes(generation).map_or(0, |routes| routes.hash);
        site.drained = self.is_drained(state, replication);
        site.visible_drained = self.has_drained(state, generation, |table| table.hidden.is_none());
        site.problem = self.standby.error.clone().unwrap_or_default();
        site.catalog_index = self.standby.highest_index(replication);

        site.tables = self.table_progress(state, generation);
        site.tables.extend(self.standby.missing_tables.iter().map(|(stream, problem)| {
            pb::TableProgress { stream: stream.0, problem: problem.clone(), ..Default::default() }
        }));
    }

    /// Returns the progress of each replicated table. Marks the tables that keep rows which the primary lacks, and adds
    /// what the primary needs to copy them.
    fn table_progress(&self, state: &State, generation: Generation) -> Vec<pb::TableProgress> {
        let mut tables = self.progress.tables(state, generation);

        // A table is *held* if the standby keeps it unchanged, because following the catalog would remove rows.
        let conflicts = state.catalog_record().held;
        let repairs = state.divergence().repairs;
        let diverged = self.progress.diverged_partitions(state, generation);
        let catalog = self.standby.catalog(generation).map(|(catalog, _)| catalog);

        // `tables` has one entry for each of `replicated_tables`, in the same order.
        for (progress, (stream, table)) in tables.iter_mut().zip(state.replicated_tables()) {
            progress.filled_version = table.filled_version();
            progress.repairing = repairs.contains_key(&stream);

            if let Some(conflict) = conflicts.get(&stream) {
                let source = catalog.and_then(|catalog| catalog.tables.get(&stream));
                progress.has_other_ttl = *conflict == Conflict::Ttl
                    || source.is_some_and(|source| standby_catalog::has_other_ttl(source, table));

                // The message's `held` field carries the held table's definition, and `problem` carries the conflict.
                let own_definition = Table { before: Vec::new(), ..table.clone() };
                progress.held = Some((&own_definition).into());
                progress.problem = match source {
                    Some(source) if source.partition_num < table.partition_num => format!(
                        "the primary lacks a split: it has {} partitions, and the standby has {}",
                        source.partition_num, table.partition_num
                    ),
                    _ => describe_conflict(*conflict).to_owned(),
                };
                progress.diverged = true;
            } else if let Some(pids) = diverged.get(&stream) {
                let pids: Vec<String> = pids.iter().map(ToString::to_string).collect();
                progress.problem = format!(
                    "the primary lacks entries that the standby has in partition {}",
                    pids.join(", ")
                );
                progress.diverged = true;
            }

            if catalog.is_some_and(|catalog| catalog.repairing.contains(&stream)) {
                let leaders = state
                    .partitions_of(table.tid)
                    .map(|(_, partition)| state.tablets.get(&partition.leader));
                progress.leaders = leaders
                    .map(|tablet| tablet.map(|tablet| tablet.endpoint.clone()).unwrap_or_default())
                    .collect();
            }
        }
        tables
    }

    /// Returns the change that stores the diverged partitions, if they have changed.
    fn divergence_change(&self, state: &State, generation: Generation) -> Option<StandbyChange> {
        let diverged = self.progress.diverged_partitions(state, generation);
        let has_changed = state.level >= REPAIR_LEVEL && diverged != state.divergence().partitions;
        has_changed.then_some(StandbyChange::RecordDivergence(diverged))
    }

    /// Returns the change that stores the skew of the primary's clock, if it has changed.
    fn clock_skew_change(&self, state: &State, generation: Generation) -> Option<StandbyChange> {
        let measured_ms = self.peers.get(&generation.primary)?.clock_skew_ms?;
        let stored_ms = state.peer_record().clock_skews_ms.remove(&generation.primary).unwrap_or(0);
        let has_changed =
            state.level >= REPAIR_LEVEL && measured_ms.abs_diff(stored_ms) > SKEW_TOLERANCE_MS;
        has_changed.then_some(StandbyChange::RecordClockSkew(generation.primary, measured_ms))
    }

    /// Records the outcome of planning with the catalog that has this hash, and updates the routes for the tablets.
    fn adopt_plan(&mut self, state: &State, generation: Generation, hash: u64, plan: &CatalogPlan) {
        self.standby.applied_hash = plan.is_current.then_some(hash);
        self.standby.missing_tables.clone_from(&plan.problems);

        let Some(mut routes) =
            self.standby.routes(generation).and_then(|routes| routes.routes.clone())
        else {
            return;
        };
        routes.tables.retain(|route| plan.followed.contains(&StreamId(route.stream)));

        let sources = heartbeat::Sources {
            routes: Some(routes),
            abandoned: plan.abandoned.iter().map(|stream| stream.0).collect(),
            paused: state.divergence().partitions.keys().map(|stream| stream.0).collect(),
        };

        // Heartbeat streams compare the pointer, so an equal value must not replace it.
        if self.sources.as_deref() != Some(&sources) {
            self.sources = Some(Arc::new(sources));
        }
    }

    /// Returns the change that stores the watermarks, if it is due and they have advanced.
    fn watermark_change(&mut self, state: &State, generation: Generation) -> Option<StandbyChange> {
        let now = Millis::now();
        if now < self.standby.next_watermarks_at {
            return None;
        }
        self.standby.next_watermarks_at = now.plus(WATERMARK_INTERVAL);

        self.progress.prune(state);
        let mut times = self.progress.complete_until(state, generation);
        times.retain(|_, time| *time != 0);
        let tables =
            times.iter().map(|(tid, time)| (*tid, (*time, state.rollbacks(*tid)))).collect();

        let has_advanced = times != state.watermarks(generation.lineage);
        has_advanced.then_some(StandbyChange::RecordWatermarks(Watermarks {
            lineage: generation.lineage,
            tables,
        }))
    }
}

fn describe_conflict(conflict: Conflict) -> &'static str {
    match conflict {
        Conflict::Missing => "the primary lacks the table, and the standby keeps it",
        Conflict::Definition => "the primary lacks changes that the standby's table has",
        Conflict::Ttl => "the primary's TTL may expire rows that only the standby has",
        Conflict::Dropped => {
            "the table is dropped on the primary, but the standby may have a later version"
        }
    }
}

/// Returns the next changes from the catalog.
fn plan_mirror(control: &Control) -> Option<Vec<StandbyChange>> {
    let mut sites = control.standby.state.lock();
    control.read_state(|volatile, state| {
        let generation = state.replication()?.role.generation();
        let (catalog, hash) = sites.standby.catalog(generation)?;
        let readiness = |tid: TableId| sites.progress.readiness(state, generation, tid);
        let place = |table: &Table| volatile.place_table(state, table);

        let plan = standby_catalog::plan(state, catalog, readiness, place, wall_ms());
        let version = catalog.version;
        let hash = *hash;
        sites.adopt_plan(state, generation, hash, &plan);

        let changes = plan.changes.into_iter();
        Some(changes.map(|change| StandbyChange::Mirror(version, Box::new(change))).collect())
    })
}

/// Runs one pass on a standby.
pub(super) async fn pass(control: &Control) {
    let own_changes = control.with_group(|sites, state, replication| {
        let generation = replication.role.generation();
        let mut changes: Vec<_> = sites.progress.requested_resets(state, replication).collect();
        changes.extend(sites.watermark_change(state, generation));
        changes.extend(sites.divergence_change(state, generation));
        changes.extend(sites.clock_skew_change(state, generation));
        changes.extend(sites.finished_repairs(state, replication));
        changes
    });

    for batch in own_changes.unwrap_or_default().chunks(MAX_BATCH_CHANGES) {
        if let Err(error) = control.change_replication(batch.to_vec()).await {
            tracing::debug!(%error, "the progress of the partitions was not recorded");
        }
    }

    let mut first_refusal = None;
    for batch in plan_mirror(control).unwrap_or_default().chunks(MAX_BATCH_CHANGES) {
        let outcome = control.change_replication(batch.to_vec()).await;
        if let Err(refusal) = outcome
            && refusal.code != Code::StaleEpoch
        {
            first_refusal.get_or_insert(refusal);
        }
    }

    // The error is kept for the status, and logged only when it changes.
    let error = first_refusal
        .map(|refusal| format!("the standby cannot apply a change of the primary: {refusal}"));
    let previous =
        std::mem::replace(&mut control.standby.state.lock().standby.error, error.clone());
    if let Some(error) = error {
        if previous.as_ref() != Some(&error) {
            tracing::warn!(error, "cannot follow the primary's catalog; will retry");
        }
        // Even a rejected change is a Raft entry, which would start the next pass immediately.
        tokio::time::sleep(super::PASS_INTERVAL).await;
    }
}
