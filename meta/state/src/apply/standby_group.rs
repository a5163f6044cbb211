//! Changes the membership and the role of a cluster in replication between clusters.
//!
//! Invariants: a table has a stream ID only while the cluster belongs to a group. On a primary, every visible table of
//! a replicated database has one. Only the primary's users can change such tables, and only while it is not draining.

use serde::Serialize;
use stela_standby::REPAIR_LEVEL;
use stela_standby::generation::{ClusterId, Generation};
use stela_standby::role::{Mode, Role, RoleError};
use stela_types::code::{Code, Refusal};
use stela_types::ids::{StreamId, TableId};
use stela_types::level::Level;
use stela_types::route::murmur64;
use stela_types::schema::check_name;
use stela_types::standby::read_only::{READ_ONLY_LEVEL, ReadOnly};

use super::{Outcome, Step};
use crate::command::{AccessChange, Command};
use crate::divergence;
use crate::object::Key;
use crate::op::{OpKind, OpStatus};
use crate::order::{Order, TableRef};
use crate::reply::Reply;
use crate::standby::{
    LEADER_MODE, Membership, READ_ONLY, REPLICATION, Site, StandbyChange, StandbyGroup, WATERMARKS,
};
use crate::state::{Setting, State};

/// The format level from which a stream ID contains the ID that its table has in its first cluster.
const STREAM_ORIGIN_LEVEL: Level = Level(6);
/// The maximum number of clusters in a group.
const MAX_SITES: usize = 16;

pub(super) fn invalid(text: impl Into<String>) -> Refusal {
    Refusal::new(Code::InvalidParameter, text)
}

pub(super) fn not_replicating() -> Refusal {
    invalid(
        "this cluster is neither a primary nor a standby: add a standby with stela replication add",
    )
}

/// Describes a rejected change of the role, with aliases instead of cluster IDs.
fn role_error(replication: &StandbyGroup, error: RoleError) -> Refusal {
    let ids = replication.membership.sites.iter();
    invalid(
        ids.fold(error.to_string(), |text, (id, site)| text.replace(&id.to_string(), &site.alias)),
    )
}

impl State {
    /// Checks that this cluster can add a standby with this alias.
    ///
    /// # Errors
    /// Fails below format level 4, on a standby, during a switchover, or if the alias is invalid or in use.
    pub fn check_new_standby(&self, alias: &str) -> Result<(), Refusal> {
        self.site_id()?;
        check_name("standby", alias).map_err(|error| invalid(error.to_string()))?;

        if self.read_only().is_some() {
            return Err(invalid(
                "this cluster is a removed standby: run stela replication open first",
            ));
        }

        let Some(replication) = self.replication() else { return Ok(()) };
        replication.check_writable()?;
        if replication.membership.find(alias).is_some() {
            return Err(invalid(format!(
                "replica cluster alias duplicate: {alias} has already been added; choose another alias for another cluster"
            )));
        }
        if replication.membership.sites.len() >= MAX_SITES {
            return Err(invalid(format!("a primary can have at most {} standbys", MAX_SITES - 1)));
        }
        Ok(())
    }

    /// Returns the databases whose tables a command changes.
    fn changed_databases<'a>(&'a self, command: &'a Command) -> Vec<&'a str> {
        let database_of = |tid: &TableId| self.tables.get(tid).map(|table| table.db.as_str());
        match command {
            Command::CreateDatabase { name: db }
            | Command::DropDatabase { name: db }
            | Command::SetTableDefaults { db, .. }
            | Command::DropTable { db, .. } => vec![db],
            // A test restore creates a table that never becomes visible.
            Command::CreateTable { table, .. } if table.hidden.is_none() => vec![&table.db],
            Command::CreateDegradedTable { table, .. } => vec![&table.db],
            // Each cluster has its own values for some options, such as those about zones.
            Command::SetTable { db, changes, .. } if changes.is_replicated() => vec![db],
            Command::Order(Order::Alter { table, .. } | Order::Undrop { table, .. }) => match table
            {
                TableRef::Name { db, .. } => vec![db],
                TableRef::Id(tid) => database_of(tid).into_iter().collect(),
            },
            Command::EndRestore { restored } => restored.keys().filter_map(database_of).collect(),
            _ => vec![],
        }
    }

    /// Rejects a change to replicated databases, tables or users, unless this cluster accepts writes. Returns whether
    /// the command changes a replicated database or table.
    pub(super) fn check_replicated_change(&self, command: &Command) -> Result<bool, Refusal> {
        let databases = self.changed_databases(command);
        let changes_users = matches!(
            command,
            Command::ChangeAccess(change) if !matches!(change, AccessChange::Switch { .. } | AccessChange::ServersTls(_))
        );
        if databases.is_empty() && !changes_users {
            return Ok(false);
        }

        // The tables of a removed standby must be dropped before it can be added again.
        let is_drop = matches!(command, Command::DropTable { .. } | Command::DropDatabase { .. });
        if let Some(read_only) = self.read_only().filter(|_| !is_drop) {
            databases.iter().try_for_each(|db| read_only.check_writable(db))?;
        }
        let Some(replication) = self.replication() else { return Ok(false) };

        let membership = &replication.membership;
        let changes_tables = databases.iter().any(|db| membership.covers(db));
        if changes_tables || (changes_users && membership.users) {
            replication.check_writable()?;
        }
        Ok(changes_tables)
    }
}

impl Step<'_> {
    pub(super) fn change_replication(&mut self, change: &StandbyChange) -> Outcome {
        match change {
            StandbyChange::SetLeaderMode(is_leader) => self.set_leader_mode(*is_leader)?,
            StandbyChange::AddStandby { group, membership, cluster, site } => {
                self.add_standby(*group, membership, *cluster, site)?;
            }
            StandbyChange::RemoveStandby(alias) => self.remove_standby(alias)?,
            StandbyChange::Join { group, generation, membership } => {
                self.join(*group, *generation, membership)?;
            }
            StandbyChange::Leave(ordered_in) => self.leave(*ordered_in)?,
            StandbyChange::Open => self.open()?,
            StandbyChange::Observe { group, generation, primary } => {
                self.observe_generation(*group, *generation, primary)?
            }
            StandbyChange::SetNameservers(cluster, nameservers) => {
                self.update_replication(|replication| {
                    replication.check_writable()?;
                    let site = replication
                        .membership
                        .sites
                        .get_mut(cluster)
                        .ok_or(Code::InvalidParameter)?;
                    site.nameservers.clone_from(nameservers);
                    Ok(())
                })?
            }

            StandbyChange::BeginSwitchover(alias) => self.begin_switchover(alias)?,
            StandbyChange::CompleteSwitchover(sealed) => {
                self.update_role(|role| role.complete_switchover([Some(*sealed)]))?
            }
            StandbyChange::AbortSwitchover(expected) => self.abort_switchover(*expected)?,
            StandbyChange::FailOver(expected) => {
                self.update_role(|role| role.fail_over(*expected))?
            }

            StandbyChange::Mirror(version, change) => self.mirror(*version, change)?,
            StandbyChange::RecordWatermarks(watermarks) => {
                self.standby()?;
                self.store_setting(WATERMARKS, watermarks);
            }
            StandbyChange::ResetPartition(key, epoch) => self.reset_partition(*key, *epoch)?,
            StandbyChange::RecordClockSkew(primary, skew_ms) => {
                self.standby()?;
                self.update_peer_record(|record| {
                    _ = record.clock_skews_ms.insert(*primary, *skew_ms)
                });
            }
            StandbyChange::AdvanceCatalog(seen) => self.advance_catalog(*seen)?,

            StandbyChange::RecordDivergence(partitions) => self.record_divergence(partitions)?,
            StandbyChange::BeginRepair { stream, repair, restored } => {
                self.begin_repair(*stream, repair, restored.as_deref())?
            }
            StandbyChange::EndRepair { id, partitions } => self.end_repair(*id, partitions),
            StandbyChange::CancelRepair(id) => self.cancel_repair(*id),
        }
        Ok(Reply::Done)
    }

    /// Follows a newer generation of this cluster's group. Any other generation is ignored.
    fn observe_generation(
        &mut self,
        group: u64,
        generation: Generation,
        primary: &Site,
    ) -> Result<(), Refusal> {
        self.update_replication(|replication| {
            if replication.group == group && generation > replication.role.generation() {
                replication.role.observe(generation);
                let sites = &mut replication.membership.sites;
                sites.entry(generation.primary).or_insert_with(|| primary.clone());
            }
            Ok(())
        })
    }

    fn begin_switchover(&mut self, alias: &str) -> Result<(), Refusal> {
        if !self.state.divergence().repairs.is_empty() {
            return Err(invalid("a table is being repaired: wait for the repair, or cancel it"));
        }

        self.update_replication(|replication| {
            let (successor, _) =
                replication.membership.find(alias).ok_or_else(|| unknown_alias(alias))?;
            replication
                .role
                .begin_switchover(successor)
                .map_err(|error| role_error(replication, error))
        })
    }

    fn abort_switchover(&mut self, expected: Option<Generation>) -> Result<(), Refusal> {
        self.update_role(|role| {
            if expected.is_some_and(|expected| expected != role.generation()) {
                return Err(RoleError::NoSwitchover);
            }
            role.abort_switchover()
        })
    }

    /// Like [`Self::update_replication`], for a change that concerns only the role.
    fn update_role(
        &mut self,
        change: impl FnOnce(&mut Role) -> Result<(), RoleError>,
    ) -> Result<(), Refusal> {
        self.update_replication(|replication| {
            change(&mut replication.role).map_err(|error| role_error(replication, error))
        })
    }

    /// Returns the replication metadata of a standby.
    pub(super) fn standby(&self) -> Result<StandbyGroup, Refusal> {
        let replication = self.state.replication().filter(StandbyGroup::is_standby);
        replication.ok_or_else(|| invalid("this is not follower: the cluster is not a standby"))
    }

    pub(super) fn store_setting(&mut self, key: &str, value: &impl Serialize) {
        let value = serde_json::to_string(value).unwrap_or_default();
        self.state
            .config
            .insert(key.to_owned(), Setting { value, by: String::new(), at: self.now });
        self.changed.insert(Key::Config(key.to_owned()));
    }

    pub(super) fn remove_setting(&mut self, key: &str) {
        if self.state.config.remove(key).is_some() {
            self.changed.insert(Key::Config(key.to_owned()));
        }
    }

    /// Changes the replication metadata, and adapts the tables if the cluster is promoted or demoted.
    fn update_replication(
        &mut self,
        change: impl FnOnce(&mut StandbyGroup) -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        let mut replication = self.state.replication().ok_or_else(not_replicating)?;
        let was_standby = replication.is_standby();
        let generation = replication.role.generation();
        change(&mut replication)?;

        // A repair lasts only for the generation in which it was ordered.
        if replication.role.generation() != generation {
            self.remove_repairs(|_| true);
        }
        if !replication.is_standby() {
            replication.reconciled = replication.role.generation().lineage;
        }
        self.store_setting(REPLICATION, &replication);
        self.count_failovers(replication.role.generation());

        match (was_standby, replication.is_standby()) {
            // The standby was promoted.
            (true, false) => {
                self.remove_setting(WATERMARKS);
                self.assign_streams();
                self.take_over_catalog();
            }
            // The primary was demoted.
            (false, true) => self.cancel_backfills(),
            _ => {}
        }
        Ok(())
    }

    /// Gives the replicated partitions the failover count of a generation, so that a watch or a read token from before
    /// a failover is not applied to other entries at the same offsets (R35).
    pub(super) fn count_failovers(&mut self, generation: Generation) {
        let failovers = generation.lineage.failovers;
        let version = self.version();
        for (key, partition) in &mut self.state.partitions {
            let is_replicated =
                self.state.tables.get(&key.tid).is_some_and(|table| table.stream.is_some());
            if is_replicated && partition.failovers < failovers {
                partition.failovers = failovers;
                partition.version = version;
                self.changed.insert(Key::Partition(*key));
            }
        }
    }

    fn set_leader_mode(&mut self, is_leader: bool) -> Result<(), Refusal> {
        match self.state.replication() {
            Some(replication) if replication.is_standby() => return replication.check_writable(),
            Some(_) if !is_leader => {
                return Err(invalid("zone not empty: remove the standbys first"));
            }
            _ if is_leader => self.store_setting(LEADER_MODE, &true),
            _ => self.remove_setting(LEADER_MODE),
        }
        Ok(())
    }

    fn add_standby(
        &mut self,
        group: u64,
        membership: &Membership,
        cluster: ClusterId,
        site: &Site,
    ) -> Result<(), Refusal> {
        self.state.check_new_standby(&site.alias)?;

        let own_id = self.state.site_id()?;
        let generation = Generation::first(own_id);
        let mut replication = self.state.replication().unwrap_or_else(|| StandbyGroup {
            group,
            role: Role::new(own_id, generation),
            membership: membership.clone(),
            mirrored: None,
            reconciled: generation.lineage,
        });
        if replication.group != group || cluster == own_id {
            return Err(invalid("the standbys have changed in the meantime: repeat the command"));
        }

        replication.membership.sites.insert(cluster, site.clone());
        self.store_setting(REPLICATION, &replication);
        self.assign_streams();
        self.revise_catalog();
        Ok(())
    }

    fn remove_standby(&mut self, alias: &str) -> Result<(), Refusal> {
        let mut replication = self.state.replication().ok_or_else(|| unknown_alias(alias))?;
        replication.check_writable()?;
        let standby =
            replication.membership.find(alias).filter(|(id, _)| *id != replication.role.cluster());
        let (cluster, _) = standby.ok_or_else(|| unknown_alias(alias))?;

        replication.membership.sites.remove(&cluster);
        self.remove_repairs(|repair| repair.from == cluster);
        self.update_peer_record(|record| _ = record.removed.insert(cluster));

        // The group ends with its last standby.
        if replication.membership.sites.len() > 1 {
            self.store_setting(REPLICATION, &replication);
        } else {
            self.store_setting(LEADER_MODE, &true);
            self.end_replication();
        }
        Ok(())
    }

    fn join(
        &mut self,
        group: u64,
        generation: Generation,
        membership: &Membership,
    ) -> Result<(), Refusal> {
        let own_id = self.state.site_id()?;
        if own_id == generation.primary {
            return Err(invalid(
                "cur nameserver is leader cluster: a cluster cannot be its own standby; give the nameservers of another cluster",
            ));
        }

        match self.state.replication() {
            Some(current) if !current.is_standby() => {
                return Err(invalid(
                    "cur nameserver is leader cluster: the other cluster is a primary, and loops and chains are not allowed; remove its standbys first",
                ));
            }
            // This cluster has already joined, so a repeated request succeeds without a change.
            Some(current) if current.group == group && current.role.generation() <= generation => {
                return Ok(());
            }
            // The primary may have failed to record an earlier attempt, in which case nothing has been copied.
            Some(current)
                if current.role.generation().primary == generation.primary
                    && current.mirrored.is_none() => {}
            Some(current) => {
                return Err(invalid(format!(
                    "already join zone: the other cluster is a standby of {}; run stela replication remove --detach there first",
                    current.membership.alias_of(current.role.generation().primary)
                )));
            }
            None => {}
        }

        let mut tables = self.state.tables.values();
        if let Some(table) =
            tables.find(|table| table.hidden.is_none() && membership.covers(&table.db))
        {
            return Err(Refusal::new(
                Code::TableExists,
                format!(
                    "compare table info error: table {} exists in the other cluster and would be overwritten; drop it there, or replicate only other databases",
                    table.full_name()
                ),
            ));
        }

        let replication = StandbyGroup {
            group,
            role: Role::new(own_id, generation),
            membership: membership.clone(),
            mirrored: None,
            reconciled: generation.lineage,
        };
        self.store_setting(REPLICATION, &replication);
        self.remove_setting(LEADER_MODE);
        self.remove_setting(READ_ONLY);
        Ok(())
    }

    fn leave(&mut self, ordered_in: Option<Generation>) -> Result<(), Refusal> {
        let replication = self.standby()?;
        if ordered_in.is_some_and(|generation| generation < replication.role.generation()) {
            return Err(invalid("the standby follows a newer primary"));
        }
        self.end_replication();

        // A cluster that has copied nothing is only being released from an addition that has failed.
        let is_removed = ordered_in.is_some() && replication.mirrored.is_some();
        if is_removed && self.state.level >= READ_ONLY_LEVEL {
            let membership = replication.membership;
            let former_primary = membership.alias_of(replication.role.generation().primary);
            let read_only = ReadOnly { databases: membership.databases, former_primary };
            self.store_setting(READ_ONLY, &read_only);
        }
        Ok(())
    }

    fn open(&mut self) -> Result<(), Refusal> {
        if self.state.replication().is_some_and(|replication| replication.is_standby()) {
            return Err(invalid(
                "this cluster is still a standby: remove it on the primary, or run stela replication remove --detach here",
            ));
        }
        self.remove_setting(READ_ONLY);
        Ok(())
    }

    /// Makes the cluster independent. It keeps all of its tables.
    fn end_replication(&mut self) {
        self.remove_setting(REPLICATION);
        self.remove_setting(WATERMARKS);
        for key in divergence::SETTINGS {
            self.remove_setting(key);
        }
        self.resume_backfills();

        for table in self.state.tables.values_mut() {
            if table.stream.take().is_some() {
                self.changed.insert(Key::Table(table.tid));
            }
        }
    }

    /// On a primary, starts replicating the tables that have become visible in a replicated database.
    pub(super) fn assign_streams(&mut self) {
        let Some(replication) =
            self.state.replication().filter(|replication| replication.role.mode() != Mode::Standby)
        else {
            return;
        };

        // A cluster that was rolled back reuses Raft indexes and table IDs. The time keeps its stream IDs distinct.
        let salt = if self.state.level >= REPAIR_LEVEL { self.now } else { 0 };
        let names_origin = self.state.level >= STREAM_ORIGIN_LEVEL;
        let unreplicated = self
            .state
            .tables
            .values_mut()
            .filter(|table| table.stream.is_none() && table.hidden.is_none());
        for table in unreplicated.filter(|table| replication.membership.covers(&table.db)) {
            let origin = [replication.role.cluster().0, self.index, table.tid.0.into()];
            let hash =
                murmur64(origin.map(u64::to_le_bytes).as_flattened(), replication.group ^ salt);
            let stream = if names_origin {
                StreamId::of_origin(table.tid, hash)
            } else {
                StreamId(hash.max(1))
            };
            table.stream = Some(stream);
            self.changed.insert(Key::Table(table.tid));
        }

        self.count_failovers(replication.role.generation());
        self.resume_backfills();
    }

    /// Starts the backfills that a former primary has not finished.
    fn resume_backfills(&mut self) {
        let unfinished = self
            .state
            .replicated_tables()
            .filter(|(_, table)| table.hidden.is_none() && table.filling().is_some());
        for tid in unfinished.map(|(_, table)| table.tid).collect::<Vec<_>>() {
            if !self.is_backfill_running(tid) {
                self.start_backfill(tid);
            }
        }
    }

    /// Cancels the backfills of replicated tables, which the new primary continues.
    fn cancel_backfills(&mut self) {
        let is_replicated =
            |tid| self.state.tables.get(&tid).is_some_and(|table| table.stream.is_some());
        let open = self.state.ops.iter().filter(|(_, op)| {
            op.kind == OpKind::AddIndex && !op.status.is_final() && is_replicated(op.key.tid)
        });
        for op in open.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.end_op(op, OpStatus::Canceled, "the cluster has become a standby");
        }
    }
}

fn unknown_alias(alias: &str) -> Refusal {
    invalid(format!(
        "replica name not found: there is no standby {alias}; see stela replication status"
    ))
}
