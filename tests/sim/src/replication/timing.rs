//! The timeouts and intervals of the simulated servers.

use stela_common::clock::ms;
use stela_replica::message::Timing;

/// The timeouts and intervals of the servers. All fields except the [`Timing`] are in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// The timing of the replica cores.
    pub timing: Timing,
    /// The duration of a tablet's lease, as measured by the tablet.
    pub lease_ms: u64,
    /// The interval between heartbeats.
    pub heartbeat_interval_ms: u64,
    /// The interval between keep-alives on a replication stream.
    pub keep_alive_interval_ms: u64,
    /// The maximum time that a commit offset is held back to be piggybacked on records.
    pub commit_linger_ms: u64,
    /// The interval between ticks.
    pub tick_interval_ms: u64,
    /// The time without a message after which a tablet abandons its heartbeat stream.
    pub stream_timeout_ms: u64,
    /// The delay before a retry.
    pub retry_delay_ms: u64,
    /// The time after which a connection that delivers nothing is closed.
    pub half_open_timeout_ms: u64,
}

impl Timeouts {
    /// Returns the time after which a silent follower is removed from the in-sync set, in milliseconds.
    pub fn replica_lag_ms(&self) -> u64 {
        self.timing.replica_lag.as_millis() as u64
    }

    /// The values that the production servers use.
    pub const REAL: Self = Self {
        timing: Timing::REAL,
        lease_ms: 2000,
        heartbeat_interval_ms: 200,
        keep_alive_interval_ms: 100,
        commit_linger_ms: 5,
        tick_interval_ms: 25,
        stream_timeout_ms: 1000,
        retry_delay_ms: 50,
        half_open_timeout_ms: 4000,
    };

    /// The production values scaled to about a third, so that more happens in an execution.
    pub const FAST: Self = Self {
        timing: Timing {
            read_lease: ms(100),
            read_lease_grantor: ms(110),
            replica_lag: ms(300),
            propose_again: ms(150),
            slow_follower: ms(15),
            slow_for: ms(1500),
        },
        lease_ms: 700,
        heartbeat_interval_ms: 70,
        keep_alive_interval_ms: 35,
        commit_linger_ms: 2,
        tick_interval_ms: 25,
        stream_timeout_ms: 350,
        retry_delay_ms: 20,
        half_open_timeout_ms: 1400,
    };
}
