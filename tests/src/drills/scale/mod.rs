//! Drills with many tables, tablets or connections, and with large data.

pub(super) mod backup_speed;
pub(super) mod larger_than_memory;
pub(super) mod many_tables;
pub(super) mod mass_failure;
pub(super) mod noisy_neighbor;
pub(super) mod openmldb_speed;
pub(super) mod split_cost;
pub(super) mod split_memory;
pub(super) mod startup_time;
pub(super) mod steady_state;
pub(super) mod unread_responses;
pub(super) mod worst_requests;
pub(super) mod write_amplification;
pub(super) mod write_stalls;
