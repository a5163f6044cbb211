//! The metadata of a cluster as a pure state machine, and the planner.
//!
//! [`State::apply`](state::State::apply) applies one batch of commands at one Raft index, and is the only way to change
//! the state. It uses no clock and no random numbers, so all nameservers that apply the same log have the same state.
//! [`plan`] compares the state with the tablets' reports and returns the next safe commands.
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
pub mod mirror;
pub mod mutations;
pub mod object;
pub mod observed;
pub mod op;
pub mod order;
pub mod placement;
pub mod plan;
mod queue;
pub mod recovery;
pub mod replication;
pub mod reply;
pub mod roster;
pub mod state;
pub mod timeline;

#[cfg(test)]
mod tests;
