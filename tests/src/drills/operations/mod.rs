//! Drills for operator tasks: backups, security, membership changes, monitoring and recovery procedures.

pub(super) mod address_change;
pub(super) mod alerts;
pub(super) mod authorization;
pub(super) mod backup;
pub(super) mod backup_location;
pub(super) mod data_round_trip;
pub(super) mod enable_security;
pub(super) mod failover_setting;
pub(super) mod incremental_backup;
pub(super) mod index_backfill;
pub(super) mod leader_transfer;
pub(super) mod leaders_together;
pub(super) mod manual_recovery;
pub(super) mod membership;
pub(super) mod metadata_loss;
pub(super) mod metrics;
pub(super) mod prometheus;
pub(super) mod quorum_loss;
pub(super) mod quotas;
pub(super) mod random_commands;
pub(super) mod runbook;
pub(super) mod split;
pub(super) mod split_backup;
pub(super) mod standby_disasters;
pub(super) mod standbys;
pub(super) mod toggle_failover;
