//! The controller's detectors of failure. The planner turns their verdicts into commands.
//!
//! | Verdict | Evidence | Default threshold | Effect | Module |
//! |---|---|---|---|---|
//! | A tablet has exited (R18) | Its stream has ended, and its port refuses connections | None | It is offline | [`failure_detector`] |
//! | A tablet is silent (R17) | It sends no heartbeat that requests a lease | 2.2 s | It is offline | [`failure_detector`] |
//! | A tablet is stuck | It makes no progress with an update | 10 s | Its heartbeats do not count | [`failure_detector`] |
//! | A tablet is suspected (R18b) | This nameserver and all of its peers find it silent | 0.5 s, more after jitter | It is offline, although it may have a lease | [`suspicion`] |
//! | A tablet is unreachable (R43) | It sends heartbeats, but two nameservers cannot connect to it | 1 s if it refuses, else 15 s | It is offline | [`reachability`] |
//! | Many tablets are silent (R19) | Over half of them, and at least three, send no heartbeats | 2.2 s | None is offline for another 2 s | [`mass_failure`] |
//! | This nameserver is cut off (R19b) | Another one reaches more tablets | 1 s of silence, and two rounds of probes | That one takes over | [`handover`] |
//! | A leader does not start (R23) | It neither serves nor waits for others | 2 s, doubling to 32 s | Another replica is elected | [`leader_timeout`] |
//! | A leader is isolated (R49) | It lacks its minimums, which the other replicas would meet | 3 s, doubling to 12 s | An eligible replica is elected | [`isolation`] |
//!
//! The simulation of the nameservers removes each detector in turn, and requires a seed that fails without it. The
//! replication simulation needs [`isolation`] for its liveness oracle.
//!
//! Whether a tablet is slow is decided by the tablets themselves (R7b).

pub mod failure_detector;
pub(super) mod handover;
pub(super) mod isolation;
pub mod leader_timeout;
pub mod mass_failure;
pub mod reachability;
pub mod suspicion;

use std::time::Duration;

/// The pause between two rounds of probes.
const PROBE_ROUND_INTERVAL: Duration = Duration::from_millis(200);
