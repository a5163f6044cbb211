//! A deterministic simulation of replication and failover. It runs the servers' production decision logic under a
//! single seeded scheduler.
//!
//! The production code under test is [`State::apply_with`](stela_meta_state::state::State::apply_with), the
//! controller's [`VolatileState`](stela_meta::control::volatile_state::VolatileState) with its planner, and the
//! tablet's replication logic in [`stela_replica`] and [`stela_shard`]. Everything around that code is simulated:
//! * the rows and the log of each tablet
//! * disks that lose unsynced data in a power cut
//! * connections that break and lose messages
//! * clocks that drift
//! * a metadata group whose proposals are delayed, lost, duplicated or never answered
//! * a failure detector that suspects live tablets
//!
//! The [`oracle`] checks the safety invariants after every step. At the end of an execution all faults stop, and the
//! cluster must recover within a bounded time. In some profiles one tablet first stays down or cut off, and the
//! liveness oracle checks that the others make the partitions writable without it.
//!
//! Each tablet runs on its own machine. The code identifies both by the index of the machine, called `node`, and
//! numbers the successive processes on a machine by `generation`.
//!
//! Faults are injected at random times, and at the protocol points where they do the most harm (see [`profile`]).
//! [`coverage`] counts what a batch of seeds has exercised, because a passing batch with too little coverage proves
//! nothing. The simulation must also detect every deliberate rule violation listed in [`mistake`].
//!
//! The simulation of the nameservers runs the same tablets and oracles through [`external`].
//!
//! Any profile of level 5 can also [`split`] its table.
//!
//! A seed and a profile fully determine an execution. `stela-tests sim --seed N --trace` replays one and prints each
//! step.

mod client;
mod clock;
mod commands;
mod connections;
mod context;
mod controller;
pub mod coverage;
mod crash;
mod directives;
mod disk;
pub mod external;
mod fault;
mod inject;
mod invariants;
pub mod liveness;
pub mod mistake;
mod nameserver;
mod operator;
pub mod oracle;
mod planning;
mod point;
mod procedures;
pub mod profile;
mod register;
mod registry;
mod replica;
pub mod report;
mod retention;
pub mod run;
mod serve;
mod shell;
pub mod slow_servers;
mod split;
mod stale_disks;
mod streams;
mod tablet;
mod timing;
mod wire;
mod world;
