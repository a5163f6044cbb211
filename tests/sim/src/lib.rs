//! A deterministic simulation of replication and failover. It runs the servers' own decision code under one seeded
//! scheduler.
//!
//! These parts are real: [`State::apply_with`](stela_meta_state::state::State::apply_with), the controller's
//! [`VolatileState`](stela_meta::control::volatile_state::VolatileState) with the planner, and the tablet's decisions with
//! what carries them out: [`stela_replica`] and [`stela_shard`]. Everything around them is simulated:
//! * the rows and the log of a tablet
//! * disks that lose unsynced data in a power cut
//! * connections that break and lose messages
//! * clocks that drift
//! * a meta group whose proposals are delayed, lost, repeated or never answered
//! * a failure detector that suspects tablets which are alive
//!
//! After every step the [`oracle`] checks the promises. At the end all faults stop, and the cluster must recover in
//! bounded time.
//!
//! Faults happen at random, and at the points of the protocol where they do most harm ([`profile`]). [`coverage`]
//! counts what a batch of seeds has exercised; a batch that covers too little proves nothing. The simulation must
//! detect each deliberate [`mistake`] that the rules name.
//!
//! A seed and a profile determine a run. `stela-tests sim --seed N --trace` repeats it and prints each step.

mod client;
mod clock;
mod commands;
mod context;
mod controller;
pub mod coverage;
mod crash;
mod disk;
mod fault;
mod images;
mod inject;
mod kept;
mod links;
pub mod mistake;
mod nameserver;
mod operator;
pub mod oracle;
mod pace;
mod passes;
mod point;
pub mod profile;
mod random;
mod register;
mod registry;
pub mod report;
pub mod run;
mod serve;
mod shell;
mod streams;
mod tablet;
#[cfg(test)]
mod tests;
mod told;
mod wire;
mod world;
