//! The operator of the cluster: planned switches, `confset`, creating, changing and dropping tables, and the unclean
//! election that no planner may decide (R16).

use stela_meta_state::command::{Command, Elect};
use stela_meta_state::state::Partition;
use stela_types::ids::{PartitionKey, TableId, TabletId, Version};
use stela_types::schema::{Ack, Index, OptionChanges, Options, Read, Sync, Table};

use super::context::Context;
use super::nameserver::{Nameserver, Origin};
use super::profile::Profile;
use super::tablet::id_of;

impl Nameserver {
    fn order(&mut self, command: Command, context: &mut Context) {
        self.propose(vec![command], Origin::Operator, 0, context);
    }

    /// R12: moves the leadership of all partitions that this tablet leads.
    pub fn switch(&mut self, at: usize, context: &mut Context) {
        let led =
            self.state.partitions.iter().filter(|(_, p)| {
                p.leader == id_of(at) && p.in_sync.len() > 1 && p.switch.is_none()
            });
        let led: Vec<_> = led.map(|(key, _)| *key).collect();
        if let Some(key) = context.random.pick(&led).copied() {
            let other = (at + 1 + context.random.index(context.profile.tablets - 1))
                % context.profile.tablets;
            let target = context.random.chance(500).then_some(id_of(other));
            self.order(Command::Switch { key, target }, context);
        }
    }

    /// `confset auto_failover`.
    pub fn set_auto_failover(&mut self, on: bool, context: &mut Context) {
        self.order(auto_failover(on), context);
    }

    /// Creates a table beside the permanent one.
    pub fn make_table(&mut self, context: &mut Context) {
        if self.state.tables.len() < 3 {
            let command = self.next_table(&context.profile, 1);
            self.order(command, context);
        }
    }

    /// The command that creates the next table, with its partitions on successive tablets.
    pub fn next_table(&mut self, profile: &Profile, partitions: u32) -> Command {
        self.made += 1;
        let replicas = |pid| {
            let first = usize::try_from(pid).unwrap_or(0);
            (0..profile.replicas).map(|at| id_of((first + at) % profile.tablets)).collect()
        };
        let placement = (0..partitions).map(|pid| pid + self.made - 1).map(replicas).collect();
        Command::CreateTable { table: table(self.made, profile, partitions), placement }
    }

    /// Drops one of the temporary tables.
    pub fn drop_table(&mut self, context: &mut Context) {
        let some: Vec<_> = self.state.tables.values().filter(|t| t.tid != TableId(1)).collect();
        if let Some(table) = context.random.pick(&some) {
            let command = Command::DropTable { db: table.db.clone(), name: table.name.clone() };
            self.order(command, context);
        }
    }

    /// Changes the options of a temporary table. The permanent one keeps its options, so that all promises hold for it.
    pub fn change_table(&mut self, context: &mut Context) {
        let tables: Vec<_> = self.state.tables.values().collect();
        let Some(table) = context.random.pick(&tables) else { return };
        let (db, name) = (table.db.clone(), table.name.clone());
        let min_insync = Some(1 + u32::from(context.random.chance(400)));
        let comes_and_goes = table.tid != TableId(1);
        let ack = if context.random.chance(500) { Ack::Leader } else { Ack::All };
        let ack = comes_and_goes.then_some(ack);
        let read = Some(Read::from_flag(context.random.chance(500)));
        let changes = OptionChanges { ack, min_insync, read, ..Default::default() };
        self.order(Command::SetTable { db, name, changes }, context);
    }

    /// Elects a leader where every election may lose acknowledged writes (R16).
    pub(super) fn operate(&mut self, context: &mut Context) {
        let stuck: Vec<_> = self
            .state
            .partitions
            .iter()
            .filter(|(_, p)| self.is_stuck(p, context))
            .map(|(key, p)| (*key, p.version))
            .collect();
        for (key, expected) in stuck {
            let Some(leader) = self.best_copy(key, context) else { continue };
            self.elect(key, expected, leader, context);
        }
    }

    /// `stela ops elect --unclean` for this tablet, of partitions without a leader (R16). An operator does not choose a
    /// damaged copy.
    pub(super) fn elect_unclean(&mut self, leader: TabletId, context: &mut Context) {
        let free = self.state.partitions.iter().filter(|(key, partition)| {
            let report = self.volatile.report_of(&self.state, **key, leader);
            self.has_no_lease(partition, context)
                && partition.in_sync.iter().all(|m| !self.state.is_electable(partition, m.tablet))
                && report.is_some_and(|report| !report.quarantined)
        });
        let free: Vec<_> = free.map(|(key, p)| (*key, p.version)).collect();
        for (key, expected) in free {
            self.elect(key, expected, leader, context);
        }
    }

    fn elect(
        &mut self,
        key: PartitionKey,
        expected: Version,
        leader: TabletId,
        context: &mut Context,
    ) {
        let Some(incarnation) = self.state.tablets.get(&leader).map(|t| t.incarnation) else {
            return;
        };
        let unclean = Some("what each copy has".into());
        let chosen = Elect::automatic(key, expected, (leader, incarnation));
        let elect = Elect { auto: false, unclean, ..chosen };
        self.order(Command::Elect(elect), context);
    }

    /// Returns whether a partition has no leader and no electable member, while all its replicas are healthy and no
    /// lease can be valid (R16).
    fn is_stuck(&self, partition: &Partition, context: &Context) -> bool {
        let lost = partition.in_sync.iter().all(|m| !self.state.is_electable(partition, m.tablet));
        let there = partition.replicas.iter().all(|r| self.state.is_healthy(r.tablet));
        lost && there && self.has_no_lease(partition, context)
    }

    /// Returns whether the leader of a partition can hold no lease any more (R16).
    fn has_no_lease(&self, partition: &Partition, context: &Context) -> bool {
        let (leader, run) = (partition.leader, partition.leader_incarnation);
        let succeeded = self.state.tablets.get(&leader).is_some_and(|t| t.incarnation != run);
        succeeded || self.volatile.detector.seen_as(leader, run, self.local(context)).silent
    }

    /// The copy with the longest log, as far as reported. Sometimes the operator chooses another one by mistake.
    fn best_copy(&self, key: PartitionKey, context: &mut Context) -> Option<TabletId> {
        let partition = self.state.partitions.get(&key)?;
        let whole = partition.replicas.iter().filter_map(|replica| {
            let report = self.volatile.report_of(&self.state, key, replica.tablet)?;
            let log = (report.last_epoch, report.offset);
            (!report.quarantined).then_some((log, replica.tablet))
        });
        let mut whole: Vec<_> = whole.collect();
        whole.sort_unstable();
        if context.random.chance(100) && !context.healed {
            return context.random.pick(&whole).map(|(_, tablet)| *tablet);
        }
        whole.last().map(|(_, tablet)| *tablet)
    }
}

/// `confset auto_failover`.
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
        db: String::new(),
        name: format!("t{number}"),
        columns: Vec::new(),
        indexes: vec![index],
        partition_num: partitions,
        replica_num: u32::try_from(profile.replicas).unwrap_or(1),
        options: Options {
            sync: if profile.interval { Sync::Interval(100) } else { Sync::Commit },
            ack: if profile.leader_alone { Ack::Leader } else { Ack::All },
            min_insync: profile.min_insync,
            ..Options::default()
        },
        created_index: 0,
        added_columns: 0,
        hidden: None,
        created: 0,
        before: Vec::new(),
    }
}
