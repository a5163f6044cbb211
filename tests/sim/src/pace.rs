//! The timeouts and intervals of the simulated servers.

use stela_common::clock::ms;
use stela_replica::message::Timing;

/// Durations beside [`Timing`], in milliseconds, as the real servers use them.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// The timing of the replicas' cores.
    pub timing: Timing,
    /// The lease of a tablet, as its holder counts it.
    pub lease: u64,
    /// The interval between heartbeats.
    pub heartbeat: u64,
    /// The interval between keep-alives of a stream.
    pub keep_alive: u64,
    /// The longest time for which a commit offset waits for records that it can go with.
    pub ride: u64,
    /// The interval between ticks.
    pub tick: u64,
    /// After this silence a tablet leaves a nameserver, and a call without a reply has failed.
    pub silence: u64,
    /// The pause before a retry.
    pub again: u64,
    /// A connection that delivers nothing for this long is given up.
    pub half_open: u64,
}

impl Pace {
    /// After this silence, in milliseconds, a follower leaves the in-sync set.
    pub fn lag(&self) -> u64 {
        self.timing.replica_lag.as_millis() as u64
    }

    /// The values of the servers.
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

    /// The same proportions in a third of the time, so that more happens in a run.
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
