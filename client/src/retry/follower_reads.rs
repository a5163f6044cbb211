//! Chooses the replica for a read that any replica may serve, if the client has named its zone.
//!
//! In order of priority, a replica is preferred if it is in sync, has not failed a read recently, and is in the
//! client's zone. Keys are spread over equally good replicas by rendezvous hashing. The reads of one key, and so the
//! pages of one scan, therefore stay at one replica until the candidates change.

use std::sync::Arc;
use std::time::Duration;

use stela_types::code::{Code, Refusal};
use stela_types::locality::Zone;
use stela_types::route::murmur64;

use crate::table::routing::{Replica, Routes};
use crate::transport::connection::TabletConnection;
use crate::{Client, Shared};

/// The maximum age of the routes. No error reveals that a replica has left or rejoined the in-sync set.
const ROUTE_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// How long other tablets are preferred after one has failed a read.
const AVOIDANCE_PERIOD: Duration = Duration::from_secs(5);

impl Client {
    /// Names the zone in which this client runs, for all its clones and tables. An empty name removes the zone.
    ///
    /// Reads with [`ReadFrom::Any`](crate::ReadFrom::Any) or [`ReadFrom::After`](crate::ReadFrom::After) then prefer
    /// the in-sync replicas in this zone, including the leader. They go to other zones while no such replica responds.
    /// All other reads still go to the leader.
    ///
    /// # Errors
    /// Returns [`InvalidParameter`](Code::InvalidParameter) if `zone` is not a valid zone name.
    pub fn set_zone(&self, zone: &str) -> Result<(), Refusal> {
        let zone = zone.parse::<Zone>();
        *self.0.zone.lock() =
            zone.map_err(|e| Refusal::new(Code::InvalidParameter, e.to_string()))?;
        Ok(())
    }
}

/// The replica choices of one read.
pub(crate) struct ReplicaChooser {
    zone: Zone,
    /// The hash of the client, the partition and the key.
    affinity: u64,
    /// The replicas that this read has tried in the current round, in order.
    tried: Vec<Arc<TabletConnection>>,
}

impl ReplicaChooser {
    /// Returns `None` if the client has no zone.
    pub(crate) fn new(
        shared: &Arc<Shared>,
        routes: &Arc<Routes>,
        pid: u32,
        key: &[u8],
    ) -> Option<Self> {
        let zone = *shared.zone.lock();
        if zone.is_none() {
            return None;
        }

        routes.refresh_if_older(shared, ROUTE_REFRESH_INTERVAL);
        let affinity = murmur64(key, shared.affinity_seed ^ u64::from(pid));
        Some(Self { zone, affinity, tried: Vec::new() })
    }

    /// Returns the best replica that has not been tried in this round. A further call means that it has failed.
    pub(crate) fn choose(&mut self, replicas: &[Replica]) -> Option<Arc<TabletConnection>> {
        if let Some(failed) = self.tried.last() {
            failed.avoid_for(AVOIDANCE_PERIOD);
        }
        if replicas.iter().all(|replica| self.has_tried(replica)) {
            self.tried.clear();
        }

        let rank = |replica: &&Replica| {
            let weight = murmur64(replica.connection.endpoint().as_bytes(), self.affinity);
            (
                replica.is_in_sync,
                !replica.connection.is_avoided(),
                replica.zone == self.zone,
                weight,
            )
        };
        let untried = replicas.iter().filter(|replica| !self.has_tried(replica));
        let best = untried.max_by_key(rank)?.connection.clone();
        self.tried.push(best.clone());
        Some(best)
    }

    fn has_tried(&self, replica: &Replica) -> bool {
        self.tried.iter().any(|connection| Arc::ptr_eq(connection, &replica.connection))
    }
}
