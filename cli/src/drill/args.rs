//! The arguments of `stela drill`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::value_parser;

/// The longest duration that a flag accepts.
const MAX_DURATION: Duration = Duration::from_secs(7 * 24 * 3600);

/// What a drill does.
#[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Scenario {
    /// Stop and start each server in turn, as stela cluster restart does
    RollingRestart,
    /// Kill each tablet in turn, while it leads partitions
    KillTablet,
    /// Kill each nameserver in turn, while it leads the others
    KillNameserver,
    /// Kill all servers at once
    KillAll,
    /// With auto_failover off, kill a tablet, and use offlineendpoint and recoverendpoint
    ManualFailover,
    /// Inject no fault, but undo what a killed drill or rolling restart has left behind
    Cleanup,
}

impl Scenario {
    pub(crate) fn name(self) -> String {
        let value = clap::ValueEnum::to_possible_value(&self);
        value.map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}

/// The arguments of `stela drill`.
#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "\
Without --nameservers, the drill starts a temporary cluster on this machine. No environment variable or configuration \
file can direct it at another one. The exit status is 0 if it passed, 1 if it failed, and 2 if it could not run.

Examples:
  stela drill kill-tablet --min-insync majority --report drill.html
  stela drill rolling-restart --nameservers 10.0.0.1:6527 --cluster openmldb \\
      --hook /usr/share/stela/hooks/systemd --max-pause 1s")]
pub(crate) struct Args {
    /// The scenario
    pub(crate) scenario: Scenario,

    /// Repeat the scenario this many times
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u16).range(1..10_000))]
    pub(crate) rounds: u16,
    /// Stop or kill only these servers of an existing cluster
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',', requires = "nameservers")]
    pub(crate) servers: Vec<String>,
    /// For kill-tablet: kill this many tablets, one after the other, before starting them again
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u16).range(1..))]
    pub(crate) down: u16,
    /// For manual-failover: also kill all tablets, and recover each partition manually
    #[arg(long)]
    pub(crate) manual_recovery: bool,
    /// Keep a killed server down for at least this long
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = parse_duration)]
    pub(crate) downtime: Duration,
    /// The replicas of the drill's table (default: 3, or all tablets if there are fewer)
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    pub(crate) replicas: Option<u32>,
    /// The min_insync of the drill's table (default: the cluster's default_min_insync)
    #[arg(long, value_name = "N|majority")]
    pub(crate) min_insync: Option<String>,

    /// Fail if a partition that should be available serves no writes or no reads for this long
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(crate) max_pause: Option<Duration>,
    /// Fail if full replication takes longer than this after the start of a server
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(crate) max_recovery: Option<Duration>,
    /// Give up if a hook runs, or a recovery makes no progress, for this long
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = parse_duration)]
    pub(crate) step_timeout: Duration,

    /// Print the plan and check its preconditions, but change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Output format; with json, the progress goes to standard error
    #[arg(long, value_name = "FORMAT", default_value = "text", value_parser = ["text", "json"])]
    pub(crate) output: String,
    /// Write a self-contained page with charts of latency and errors
    #[arg(long, value_name = "FILE.html")]
    pub(crate) report: Option<PathBuf>,
    /// The name in the last line of the output, for the scripts in deploy/drills
    #[arg(long, hide = true)]
    pub(crate) name: Option<String>,

    /// Drill the existing cluster that has these nameservers; needs --cluster and --hook
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    pub(crate) nameservers: Vec<String>,
    /// The name of that cluster
    #[arg(long, value_name = "NAME", requires = "nameservers")]
    pub(crate) cluster: Option<String>,
    /// The executable that controls its servers; it is run as: FILE stop|kill|start ROLE HOST:PORT
    #[arg(long, value_name = "FILE", requires = "nameservers")]
    pub(crate) hook: Option<PathBuf>,
    /// Accept a scenario that interrupts the service of all tables on purpose
    #[arg(long)]
    pub(crate) allow_outage: bool,
    /// Accept that single-replica partitions, or a single nameserver, are unavailable while their server is down
    #[arg(long)]
    pub(crate) allow_single_replica: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub(crate) yes: bool,

    #[command(flatten)]
    pub(crate) temporary: TemporaryCluster,
}

/// The arguments that describe the temporary cluster.
#[derive(clap::Args, Clone, Debug)]
#[group(multiple = true, conflicts_with = "nameservers")]
pub(crate) struct TemporaryCluster {
    /// The number of nameservers of the temporary cluster
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u16).range(1..=7))]
    pub(crate) nameserver_count: u16,
    /// The number of its tablets
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u16).range(1..=32))]
    pub(crate) tablet_count: u16,
    /// Give it TLS and authentication
    #[arg(long)]
    pub(crate) secure: bool,
    /// A setting for confset, such as auto_failover=false. Can be repeated
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = parse_setting)]
    pub(crate) settings: Vec<(String, String)>,
    /// A flag of its nameservers, such as --nameserver-flag=--log=debug. Can be repeated
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    pub(crate) nameserver_flag: Vec<String>,
    /// A flag of its tablets. Can be repeated
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    pub(crate) tablet_flag: Vec<String>,
    /// Its data directory; must be empty or new (default: a temporary one)
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
}

impl Args {
    /// Rejects flags that do not fit the scenario.
    pub(crate) fn check(&self) -> Result<()> {
        ensure!(
            self.scenario != Scenario::Cleanup || !self.nameservers.is_empty(),
            "name the cluster to clean up with --nameservers"
        );
        ensure!(
            self.down == 1 || self.scenario == Scenario::KillTablet,
            "--down applies only to kill-tablet"
        );
        ensure!(
            !self.manual_recovery || self.scenario == Scenario::ManualFailover,
            "--manual-recovery applies only to manual-failover"
        );
        ensure!(
            self.servers.is_empty()
                || !(self.manual_recovery || self.scenario == Scenario::KillAll),
            "--servers cannot limit a scenario that kills all tablets"
        );
        Ok(())
    }
}

/// Parses a positive duration with a unit, such as `500ms`, `1.5s`, `2m` or `1h`.
pub(crate) fn parse_duration(text: &str) -> Result<Duration> {
    let units = [("ms", 0.001), ("s", 1.0), ("m", 60.0), ("h", 3600.0)];
    let seconds = units.iter().find_map(|(unit, seconds)| {
        let number: f64 = text.strip_suffix(unit)?.parse().ok()?;
        Some(number * seconds)
    });

    let duration = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    duration
        .filter(|duration| !duration.is_zero() && *duration <= MAX_DURATION)
        .context("write a time above 0 and up to 168h with its unit, such as 500ms, 1.5s or 2m")
}

fn parse_setting(text: &str) -> Result<(String, String)> {
    let (key, value) = text.split_once('=').context("write it as KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_needs_a_unit_and_is_bounded() {
        for (text, ms) in [("500ms", 500), ("1.5s", 1500), ("2m", 120_000), ("1h", 3_600_000)] {
            assert_eq!(parse_duration(text).unwrap(), Duration::from_millis(ms));
        }
        for text in ["", "5", "s", "0s", "-1s", "NaNs", "infs", "1e30h", "169h", "1 s", "1d"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }
}
