//! The group and the short form of every drill.

use crate::drills::Drill;

/// What a drill checks, which decides what may run beside its short form.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Group {
    /// Kills and failovers with a time limit. They are timed, and run alone.
    Failover,
    /// Reactions to the product's own timeouts. These drills mostly wait, and run only beside each other.
    Detection,
    /// Results that do not depend on the speed of the machine. These drills run beside any load.
    Correctness,
    /// Comparisons of throughput or latency. Only `nightly` enforces their limits, so their short forms check the rows,
    /// and run beside any load.
    Speed,
}

/// How the suite runs a drill.
#[derive(Clone, Copy)]
pub struct ShortForm {
    pub group: Group,
    /// The arguments that shorten the drill, or `None` if only `nightly` runs it.
    pub arguments: Option<&'static str>,
    /// Roughly how long the short form takes. The longest ones start first, so that none runs alone at the end.
    pub seconds: u32,
}

/// Returns the short form of a drill. The match has no wildcard, so a new drill does not compile until it has one.
pub fn short_form(drill: Drill) -> ShortForm {
    use Drill::*;
    use Group::*;

    let (group, seconds, arguments) = match drill {
        ClockSkew => (Failover, 30, "--rounds 5"),
        DiskFaults => (Failover, 20, "--rounds 3"),
        FailureDetector => (Failover, 10, ""),
        HalfOpenConnections => (Failover, 10, "--rounds 1"),
        IsolateLeader => (Failover, 20, "--rounds 1 --longest 6"),
        IsolateNameservers => (Failover, 20, "--rounds 1 --longest 6"),
        KillAll => (Failover, 10, "--rounds 2"),
        KillBothLeaders => (Failover, 10, "--rounds 3"),
        KillLeader => (Failover, 20, "--rounds 3"),
        KillNameserver => (Failover, 20, "--rounds 3"),
        LeaderTransfer => (Failover, 10, "--rounds 16"),
        ManyTables => (Failover, 10, "--rounds 200"),
        MassFailure => (Failover, 40, "--rounds 2"),
        PauseLeader => (Failover, 10, "--rounds 2 --longest 5"),
        PowerLoss => (Failover, 10, "--rounds 2"),
        RollingRestart => (Failover, 10, ""),
        SecondFailures => (Failover, 30, ""),
        StandbyOverWan => (Failover, 100, "--rounds 4"),
        StopBothLeaders => (Failover, 20, "--rounds 10"),
        SwizzleClog => (Failover, 10, "--rounds 1"),
        ZoneLoss => (Failover, 80, "--rounds 1"),

        Alerts => (Detection, 60, ""),
        // An odd seed would also upgrade from the last release.
        CombinedFaults => (Detection, 130, "--rounds 2 --seed 2"),
        LeadersTogether => (Detection, 70, "--rounds 1"),
        NameserverBandwidth => (Detection, 10, ""),
        NameserverLatency => (Detection, 20, ""),
        PartialPartitions => (Detection, 50, "--rounds 3 --longest 12"),
        Runbook => (Detection, 120, ""),
        SlowFollower => (Detection, 40, "--rounds 1"),
        SlowLink => (Detection, 30, ""),
        WanLatency => (Detection, 110, ""),

        AddressChange => (Correctness, 50, ""),
        AggregateQueries => (Correctness, 10, "--rounds 1"),
        Authorization => (Correctness, 10, ""),
        AuthorizationMixed => (Correctness, 30, ""),
        Backup => (Correctness, 40, "--rounds 3"),
        BackupAzure => (Correctness, 80, "--rounds 2"),
        BackupS3 => (Correctness, 90, "--rounds 2"),
        BackwardCompatibility => (Correctness, 70, ""),
        ClientFailover => (Correctness, 10, "--rounds 2"),
        CommandOutput => (Correctness, 30, ""),
        CrashConsistency => (Correctness, 140, "--rounds 1000"),
        DataRoundTrip => (Correctness, 10, "--rounds 2"),
        DiskCorruption => (Correctness, 20, "--rounds 4"),
        DiskLoss => (Correctness, 10, "--rounds 2"),
        FailoverSetting => (Correctness, 10, "--rounds 1"),
        IncrementalBackup => (Correctness, 10, ""),
        IndexBackfill => (Correctness, 20, ""),
        KillDuringOperations => (Correctness, 20, "--rounds 9"),
        KillDuringSnapshots => (Correctness, 20, "--rounds 2"),
        LargerThanMemory => (Correctness, 50, "--longest 128"),
        ManualRecovery => (Correctness, 50, ""),
        Membership => (Correctness, 30, ""),
        DocumentedCommands => (Correctness, 260, ""),
        ReplicaCount => (Correctness, 30, ""),
        MetadataLoss => (Correctness, 10, ""),
        OneReplica => (Correctness, 10, "--rounds 2"),
        ContinuousBackup => (Correctness, 60, ""),
        OpenmldbAcceptance => (Correctness, 130, ""),
        OpenmldbFaults => (Correctness, 30, ""),
        OpenmldbHistory => (Correctness, 20, "--rounds 24"),
        OpenmldbImport => (Correctness, 10, ""),
        OpenmldbTool => (Correctness, 10, ""),
        OpenmldbTranscript => (Correctness, 10, ""),
        QuorumLoss => (Correctness, 10, ""),
        RandomCommands => (Correctness, 10, "--seconds 10"),
        RowReplacement => (Correctness, 10, ""),
        SnapshotInstalls => (Correctness, 50, "--rounds 18"),
        Split => (Correctness, 100, "--rounds 1"),
        SplitBackup => (Correctness, 10, ""),
        SplitStandby => (Correctness, 30, ""),
        StaleDisk => (Correctness, 20, "--rounds 2"),
        StandbyDisasters => (Correctness, 60, ""),
        StandbyUpgrade => (Correctness, 60, ""),
        Standbys => (Correctness, 20, ""),
        SteadyState => (Correctness, 110, "--seconds 100"),
        ToggleFailover => (Correctness, 10, "--rounds 3"),
        TwoReplicas => (Correctness, 10, "--rounds 2"),
        UnreadResponses => (Correctness, 20, ""),

        BackupSpeed => (Speed, 20, "--stored-mb 100"),
        // This drill runs for ten minutes and occupies every core.
        CpuOverload => return ShortForm { group: Speed, arguments: None, seconds: 0 },
        EnableSecurity => (Speed, 20, ""),
        HostileClients => (Speed, 10, ""),
        NoisyNeighbor => (Speed, 20, "--rounds 1"),
        OpenmldbFollow => (Speed, 30, "--seconds 10"),
        OpenmldbSpeed => (Speed, 10, "--imported 200000"),
        Quotas => (Speed, 10, "--rounds 2"),
        // The leader sends a snapshot only if the rows exceed one log segment.
        SlowCopy => (Speed, 50, "--copied-mb 80"),
        SplitCost => (Speed, 110, "--split-rows 500000"),
        // With fewer rows, the fixed memory of each partition would dominate.
        SplitMemory => return ShortForm { group: Speed, arguments: None, seconds: 0 },
        StartupTime => (Speed, 10, "--rounds 100"),
        WorstRequests => (Speed, 150, "--seconds 1"),
        WriteAmplification => (Speed, 30, "--stored-mb 300 --log-keep-mb 64"),
        WriteStalls => (Speed, 60, "--partitions 200 --keys 100000 --rows 50000 --imported 100000"),
    };
    ShortForm { group, arguments: Some(arguments), seconds }
}

#[cfg(test)]
mod tests {
    use clap::{Parser as _, ValueEnum as _};

    use super::*;

    #[test]
    fn every_short_form_is_a_valid_command_line() {
        for &drill in Drill::value_variants() {
            let arguments = short_form(drill).arguments.unwrap_or("");
            let line = format!("stela-tests drill {drill} --untimed {arguments}");
            assert!(crate::Command::try_parse_from(line.split_whitespace()).is_ok(), "{line}");
        }
    }
}
