//! The simulated operator, who requests planned switches, runs `confset`, creates, changes and drops tables, assigns
//! zones, and orders the unclean elections that the planner must not decide (R16).

use stela_meta_state::command::{Command, Elect};
use stela_meta_state::state::Partition;
use stela_types::ids::{PartitionKey, TableId, TabletId, Version};
use stela_types::locality::Locality;
use stela_types::schema::{Ack, Index, OptionChanges, Options, Read, Sync, Table};

use super::context::Context;
use super::nameserver::{Nameserver, ProposalOrigin};
use super::profile::Profile;
use super::tablet::tablet_id_of;

impl Nameserver {
    fn submit(&mut self, command: Command, context: &mut Context) {
        self.propose(vec![command], ProposalOrigin::Operator, 0, context);
    }

    /// Starts a planned switch (R12) for a random partition that this tablet leads.
    pub fn start_planned_switch(&mut self, node: usize, context: &mut Context) {
        let led_keys = self.state.partitions.iter().filter(|(_, partition)| {
            partition.leader == tablet_id_of(node)
                && partition.in_sync.len() > 1
                && partition.switch.is_none()
        });
        let led_keys: Vec<_> = led_keys.map(|(key, _)| *key).collect();

        if let Some(key) = context.random.pick(&led_keys).copied() {
            let other = (node + 1 + context.random.index(context.profile.tablets - 1))
                % context.profile.tablets;
            let target = context.random.chance(500).then_some(tablet_id_of(other));
            self.submit(Command::Switch { key, target }, context);
        }
    }

    /// Runs `confset auto_failover`.
    pub fn set_auto_failover(&mut self, on: bool, context: &mut Context) {
        self.submit(auto_failover(on), context);
    }

    /// Creates a temporary table in addition to the permanent one, unless three tables exist already.
    pub fn create_table(&mut self, context: &mut Context) {
        if self.state.tables.len() < 3 {
            let command = self.next_create_command(&context.profile, 1);
            self.submit(command, context);
        }
    }

    /// Returns the command that creates the next table, with its replicas placed round-robin.
    pub fn next_create_command(&mut self, profile: &Profile, partitions: u32) -> Command {
        self.tables_created += 1;

        let replicas = |pid| {
            let first = usize::try_from(pid).unwrap_or(0);
            (0..profile.replicas)
                .map(|replica| tablet_id_of((first + replica) % profile.tablets))
                .collect()
        };
        let placement =
            (0..partitions).map(|pid| pid + self.tables_created - 1).map(replicas).collect();

        Command::CreateTable { table: table(self.tables_created, profile, partitions), placement }
    }

    /// Drops one of the temporary tables.
    pub fn drop_table(&mut self, context: &mut Context) {
        let temporary: Vec<_> =
            self.state.tables.values().filter(|table| table.tid != TableId(1)).collect();
        if let Some(table) = context.random.pick(&temporary) {
            let command = Command::DropTable { db: table.db.clone(), name: table.name.clone() };
            self.submit(command, context);
        }
    }

    /// Changes the options of a random table. The permanent table keeps its ack level, so that its durability
    /// guarantees hold for the entire execution.
    pub fn change_table(&mut self, context: &mut Context) {
        let tables: Vec<_> = self.state.tables.values().collect();
        let Some(table) = context.random.pick(&tables) else { return };
        let db = table.db.clone();
        let name = table.name.clone();

        let min_insync = Some(1 + u32::from(context.random.chance(400)));
        let is_temporary = table.tid != TableId(1);
        let ack = if context.random.chance(500) { Ack::Leader } else { Ack::All };
        let ack = is_temporary.then_some(ack);
        let read = Some(Read::from_flag(context.random.chance(500)));
        // Several zones require `ack=all`.
        let min_insync_zones = (!context.profile.zones.is_empty())
            .then(|| 1 + u32::from(ack != Some(Ack::Leader) && context.random.chance(700)));

        let changes =
            OptionChanges { ack, min_insync, read, min_insync_zones, ..Default::default() };
        self.submit(Command::SetTable { db, name, changes }, context);
    }

    /// Gives the permanent table a random number of replicas.
    pub fn change_replica_count(&mut self, context: &mut Context) {
        let Some(table) = self.state.tables.get(&TableId(1)) else { return };
        let replicas = u32::try_from(1 + context.random.index(context.profile.tablets)).ok();
        let changes = OptionChanges { replicas, ..Default::default() };
        self.submit(
            Command::SetTable { db: table.db.clone(), name: table.name.clone(), changes },
            context,
        );
    }

    /// Records a tablet's zone in the metadata, or removes it if `zone` is empty. The command is applied immediately,
    /// because nothing would retry a lost proposal.
    pub fn set_zone(&mut self, node: usize, zone: &str, context: &mut Context) {
        let tablet = tablet_id_of(node);
        let Some(incarnation) =
            self.state.tablets.get(&tablet).map(|registered| registered.incarnation)
        else {
            return;
        };

        let locality = Locality::new(zone, "").expect("a profile must have valid zone names");
        self.apply_commands(context, &[Command::SetLocality { tablet, incarnation, locality }]);
        self.push_updates(context);
    }

    /// Records the zone that the profile assigns to a tablet, if any.
    pub fn restore_zone(&mut self, node: usize, context: &mut Context) {
        if let Some(zone) = context.profile.zones.get(node) {
            self.set_zone(node, zone, context);
        }
    }

    /// Orders an unclean election for every partition that cannot elect a leader without risking acknowledged writes
    /// (R16).
    pub(super) fn repair_stuck_partitions(&mut self, context: &mut Context) {
        let stuck: Vec<_> = self
            .state
            .partitions
            .iter()
            .filter(|(key, partition)| self.is_stuck(**key, partition, context))
            .map(|(key, partition)| (*key, partition.version))
            .collect();

        for (key, expected) in stuck {
            let Some(leader) = self.choose_unclean_leader(key, context) else { continue };
            self.submit_unclean_election(key, expected, leader, context);
        }
    }

    /// Runs `stela ops elect --unclean` for this tablet in all partitions that have no leader (R16). The operator never
    /// chooses a quarantined replica.
    pub(super) fn elect_unclean(&mut self, leader: TabletId, context: &mut Context) {
        let leaderless = self.state.partitions.iter().filter(|(key, partition)| {
            let report = self.volatile.report_of(&self.state, **key, leader);
            self.has_no_lease(partition, context)
                && partition
                    .in_sync
                    .iter()
                    .all(|member| !self.state.is_electable(partition, member.tablet))
                && report.is_some_and(|report| !report.quarantined)
        });
        let leaderless: Vec<_> =
            leaderless.map(|(key, partition)| (*key, partition.version)).collect();

        for (key, expected) in leaderless {
            self.submit_unclean_election(key, expected, leader, context);
        }
    }

    fn submit_unclean_election(
        &mut self,
        key: PartitionKey,
        expected: Version,
        leader: TabletId,
        context: &mut Context,
    ) {
        let Some(incarnation) =
            self.state.tablets.get(&leader).map(|registered| registered.incarnation)
        else {
            return;
        };

        let unclean = Some("what each copy has".into());
        let chosen = Elect::automatic(key, expected, (leader, incarnation));
        let elect =
            Elect { auto: false, unclean, surrendered: self.declining_leader(key), ..chosen };
        self.submit(Command::Elect(elect), context);
    }

    /// Returns whether a partition needs an unclean election (R16): no member is electable although all its tablets are
    /// healthy, and the former leader's lease cannot be valid or it has declined its election.
    fn is_stuck(&self, key: PartitionKey, partition: &Partition, context: &Context) -> bool {
        let declining_leader = self.declining_leader(key);
        let none_electable = partition
            .in_sync
            .iter()
            .filter(|member| Some(member.tablet) != declining_leader)
            .all(|member| !self.state.is_electable(partition, member.tablet));
        let all_healthy =
            partition.replicas.iter().all(|replica| self.state.is_healthy(replica.tablet));
        let has_no_leader = self.has_no_lease(partition, context) || declining_leader.is_some();
        none_electable && all_healthy && has_no_leader
    }

    /// Returns whether the partition's leader has been replaced by a new incarnation, or has been silent for so long
    /// that its lease has expired (R16).
    fn has_no_lease(&self, partition: &Partition, context: &Context) -> bool {
        let leader = partition.leader;
        let incarnation = partition.leader_incarnation;
        let superseded = self
            .state
            .tablets
            .get(&leader)
            .is_some_and(|registered| registered.incarnation != incarnation);
        superseded
            || self
                .volatile
                .detector
                .liveness_of(leader, incarnation, self.local_time(context))
                .silent
    }

    /// Returns the intact replica with the longest reported log. Occasionally returns a random intact replica instead,
    /// to model an operator's mistake.
    fn choose_unclean_leader(&self, key: PartitionKey, context: &mut Context) -> Option<TabletId> {
        let partition = self.state.partitions.get(&key)?;
        let intact = partition.replicas.iter().filter_map(|replica| {
            let report = self.volatile.report_of(&self.state, key, replica.tablet)?;
            let log = (report.last_epoch, report.offset);
            (!report.quarantined).then_some((log, replica.tablet))
        });
        let mut intact: Vec<_> = intact.collect();
        intact.sort_unstable();

        if context.random.chance(100) && !context.healed {
            return context.random.pick(&intact).map(|(_, tablet)| *tablet);
        }
        intact.last().map(|(_, tablet)| *tablet)
    }
}

/// Returns the command for `confset auto_failover`.
pub(super) fn auto_failover(on: bool) -> Command {
    Command::SetConfig {
        key: "auto_failover".into(),
        value: on.to_string(),
        by: "simulation".into(),
    }
}

fn table(number: u32, profile: &Profile, partitions: u32) -> Table {
    let index = Index::new("idx0", &[]);
    Table {
        tid: TableId(0),
        stream: None,
        ttl_changed: 0,
        split: None,
        column_sources: Default::default(),
        db: String::new(),
        name: format!("t{number}"),
        columns: Vec::new(),
        indexes: vec![index],
        partition_num: partitions,
        replica_num: u32::try_from(profile.replicas).unwrap_or(1),
        options: Options {
            sync: if profile.sync_interval { Sync::Interval(100) } else { Sync::Commit },
            ack: if profile.ack_leader { Ack::Leader } else { Ack::All },
            min_insync: profile.min_insync,
            min_insync_majority: profile.min_insync_majority,
            min_insync_zones: profile.min_insync_zones,
            ..Options::default()
        },
        created_index: 0,
        added_columns: 0,
        hidden: None,
        created: 0,
        before: Vec::new(),
        declared_replicas: 0,
    }
}
