//! The metadata of a cluster as a pure state machine, and the planner.
//!
//! [`State::apply`](state::State::apply) applies one batch of commands at one Raft index, and is the only way to change
//! the state. It uses no clock and no random numbers, so all nameservers that apply the same log have the same state.
//! [`plan`] compares the state with the tablets' reports and returns the next safe commands.
//!
//! The modules form layers. Each module imports only modules that are listed before it.
//!
//! 1. **Records.** [`op`]: operations on one partition. [`job`]: work on many partitions. [`event`]: an event of the
//!    timeline. [`roster`]: the status of the nameservers. [`reply`]: the result of a command. [`partition`]: the
//!    replicas and leaders of one partition.
//! 2. **State.** [`state`]: the replicated metadata. [`object`]: the same metadata as keyed records for storage.
//!    [`observed`]: the tablets' reports, which are not replicated.
//! 3. **Rules.** [`eligibility`]: replicas outside the in-sync set that may lead. [`queue`]: the operations that may
//!    start. [`divergence`] and [`standby`]: replication between clusters. [`recovery`]: the state after a loss of
//!    quorum. [`split`]: when a table may split. [`mutations`]: deliberate violations of the rules, for the simulation.
//! 4. **Commands.** [`order`]: operator commands. [`command`]: all commands of the Raft log.
//! 5. **Policies.** [`placement`]: where replicas and leaders go. [`standby_catalog`]: how a standby follows its primary.
//! 6. **Transitions.** [`timeline`]: derives events from commands. [`apply`]: applies commands. [`check`]: verifies the
//!    result.
//! 7. **Planning.** [`plan`]: chooses the next commands.
//!
//! Invariants: this crate uses no clock, disk, network or unordered map. Time is an input, and every rejection is
//! returned as a value. [`check`] verifies the invariants of a state and of a state transition.

pub mod apply;
pub mod check;
pub mod command;
pub mod divergence;
mod eligibility;
pub mod event;
pub mod job;
pub mod mutations;
pub mod object;
pub mod observed;
pub mod op;
pub mod order;
mod partition;
pub mod placement;
pub mod plan;
mod queue;
pub mod recovery;
pub mod reply;
pub mod roster;
mod split;
pub mod standby;
pub mod standby_catalog;
pub mod state;
pub mod timeline;
pub mod unassigned;
