//! Gives tablets leaders of the drill's table, so that a fault causes a failover. The planner balances the leaders of
//! all tables together, and may leave a tablet without any of this one.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use stela_proto::nameserver::PartitionRow;
use stela_types::code::Refusal;

use super::operator::wait::Wait;
use super::runner::Drill;
use super::topology::Server;
use crate::local::replication;

/// The time after which a move is requested again.
const REQUEST_INTERVAL: Duration = Duration::from_secs(2);

fn has_replica(partition: &PartitionRow, tablet: &Server) -> bool {
    partition.replicas.iter().any(|replica| replica.endpoint == tablet.endpoint)
}

impl Drill<'_, '_> {
    /// Gives a tablet the leadership of a partition, unless it has one or is drained.
    pub(crate) async fn make_tablet_lead(&mut self, tablet: &Server) -> Result<()> {
        if self.operator.topology.drained.contains(&tablet.endpoint) {
            return Ok(());
        }

        let wait = Wait::new(format!("{tablet} leads no partition of the drill's table"));
        let mut next_request = Instant::now();
        let mut status = String::new();
        loop {
            let partitions = self.partitions().await?;
            let led = replication::leaders(&partitions);
            if led.contains_key(&tablet.endpoint) {
                return Ok(());
            }

            // The partition is taken from the tablet that leads most.
            let partition = partitions.iter().max_by_key(|partition| {
                let leader = replication::leader(partition);
                (has_replica(partition, tablet), leader.map(|leader| led[&leader.endpoint].len()))
            });
            let partition = partition.context("the drill's table has no partitions")?;

            // A single replica cannot be migrated, and a second one would change what the drill tests.
            if partition.replicas.len() == 1 {
                return Ok(());
            }
            if Instant::now() >= next_request {
                let refusal = self.request_move(partition, tablet).await.err();
                status =
                    refusal.map_or_else(|| format!("a leader moves to {tablet}"), |it| it.text);
                next_request = Instant::now() + REQUEST_INTERVAL;
            }
            self.operator.pause(&wait, &status).await?;
        }
    }

    /// Moves the leadership to the tablet, or first a follower if the tablet has no replica.
    async fn request_move(&self, partition: &PartitionRow, tablet: &Server) -> Result<(), Refusal> {
        let admin = self.operator.client.admin();
        let table = self.table_name();
        let follower = partition.replicas.iter().find(|replica| !replica.leader);

        let outcome = match follower.filter(|_| !has_replica(partition, tablet)) {
            Some(follower) => {
                admin
                    .migrate(&follower.endpoint, table, vec![partition.pid], &tablet.endpoint)
                    .await
            }
            None => {
                admin.change_leader(&table.db, &table.name, partition.pid, &tablet.endpoint).await
            }
        };
        outcome.map(drop)
    }
}
