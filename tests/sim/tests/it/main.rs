//! Runs whole simulations. As unit tests, these would make Cargo optimize the simulations a second time.
#![allow(clippy::unwrap_used)] // test helpers may panic

mod replication;
mod standby;
