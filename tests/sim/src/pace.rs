//! The timeouts and intervals of the simulated servers.

use stela_common::clock::ms;
use stela_replica::message::Timing;

/// The timeouts and intervals of the servers. All fields except the [`Timing`] are in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// The timing of the replica cores.
    pub timing: Timing,
    /// The duration of a tablet's lease, as measured by the tablet.
    pub lease: u64,
    /// The interval between heartbeats.
    pub heartbeat: u64,
    /// The interval between keep-alives on a replication stream.
    pub keep_alive: u64,
    /// The maximum time that a commit offset is held back to be piggybacked on records.
    pub ride: u64,
    /// The interval between ticks.
    pub tick: u64,
    /// The time without a message after which a tablet abandons its heartbeat stream.
    pub silence: u64,
    /// The delay before a retry.
    pub again: u64,
    /// The time after which a connection that delivers nothing is closed.
    pub half_open: u64,
}

impl Pace {
    /// Returns the time after which a silent follower is removed from the in-sync set, in milliseconds.
    pub fn lag(&self) -> u64 {
        self.timing.replica_lag.as_millis() as u64
    }

    /// The values that the production servers use.
    pub const REAL: Self = Self {
        timing: Timing::REAL,
        lease: 2000,
        heartbeat: 200,
        keep_alive: 100,
        ride: 5,
        tick: 25,
        silence: 1000,
        again: 50,
        half_open: 4000,
    };

    /// The production values scaled to about a third, so that more happens in a run.
    pub const BRISK: Self = Self {
        timing: Timing {
            read_lease: ms(100),
            read_lease_grantor: ms(110),
            replica_lag: ms(300),
            propose_again: ms(150),
            slow_follower: ms(15),
            slow_for: ms(1500),
        },
        lease: 700,
        heartbeat: 70,
        keep_alive: 35,
        ride: 2,
        tick: 25,
        silence: 350,
        again: 20,
        half_open: 1400,
    };
}
