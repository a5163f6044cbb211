//! Chooses the remedies for partitions that are not served. An unclean election can lose writes, so it is suggested
//! only where no other command helps.

use std::collections::BTreeSet;

use stela_proto::nameserver::PartitionRow;

use super::{Facts, Finding, MAX_LISTED_NAMES};

/// The reason why a partition is not served. The variants are in the order in which their remedies should be tried.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Obstacle {
    CutOffTablets,
    StaleMetadata,
    /// `auto_failover` is off, or an operator holds a replica back.
    ManualControl,
    PendingFailover,
    /// The leader is below the table's minimums, and has entries that may not be committed (R48).
    UnconfirmedEntries,
    StoppedTablets,
    NoCompleteReplica,
}

impl Obstacle {
    /// Classifies a partition by its tablets, and by the command or setting that the nameserver's reason names.
    pub(super) fn of(facts: &Facts, partition: &PartitionRow) -> Self {
        let reason = &partition.waits;
        let tablets = || partition.replicas.iter().map(|replica| replica.endpoint.as_str());
        if reason.contains("cluster adopt") {
            Self::StaleMetadata
        } else if reason.contains("auto_failover") || reason.contains("updatetablealive") {
            Self::ManualControl
        } else if partition.awaits_members {
            Self::UnconfirmedEntries
        } else if tablets().any(|tablet| facts.running_offline.contains_key(tablet)) {
            Self::CutOffTablets
        } else if reason.contains("is loading") || reason.contains("the lease of") {
            Self::PendingFailover
        } else if tablets().any(|tablet| facts.is_tablet_down(tablet)) {
            Self::StoppedTablets
        } else if reason.contains("ops elect") {
            Self::NoCompleteReplica
        } else {
            Self::PendingFailover
        }
    }

    const fn remedy(self) -> &'static str {
        match self {
            Self::CutOffTablets => "they return when their running tablets are online again",
            Self::StaleMetadata => {
                "once all tablets run, update the metadata from their replicas: stela cluster adopt"
            }
            Self::ManualControl => "recover their leaders: stela ops recoverdata --wait",
            Self::PendingFailover => {
                "wait for the failover or for the replicas to load; if this persists, check the logs of their tablets"
            }
            Self::UnconfirmedEntries => {
                "to serve from a single replica, lower the minimums until the others are back"
            }
            Self::StoppedTablets => "if the replicas are permanently lost: stela ops elect --help",
            Self::NoCompleteReplica => {
                "where no replica is known to be complete: stela ops elect --help"
            }
        }
    }
}

impl Finding {
    /// Sets the remedy for partitions that have these obstacles, and replicas on the `stopped` tablets. `overrides`
    /// are the commands that let lone leaders commit their entries.
    pub(super) fn suggest_recovery(
        &mut self,
        facts: &Facts,
        obstacles: &BTreeSet<Obstacle>,
        stopped: &BTreeSet<String>,
        overrides: &BTreeSet<String>,
    ) {
        // An override weakens a guarantee, so it is not among the commands that the doctor suggests running.
        let overrides: Vec<&str> =
            overrides.iter().take(MAX_LISTED_NAMES).map(String::as_str).collect();
        let describe = |obstacle: &Obstacle| match obstacle {
            Obstacle::UnconfirmedEntries => {
                format!("{}: {}", obstacle.remedy(), overrides.join(", "))
            }
            _ => obstacle.remedy().to_owned(),
        };
        let remedies: Vec<String> = obstacles.iter().map(describe).collect();
        self.further_remedy = remedies.join("; ");

        let first_step = if stopped.is_empty() { "" } else { "start their tablets; " };
        self.remedy = format!("{first_step}{}", self.further_remedy);
        self.suggest_start(facts, "tablet", stopped);
        if obstacles.contains(&Obstacle::ManualControl) {
            self.suggest(facts.command("ops recoverdata --wait"));
        }
    }
}
