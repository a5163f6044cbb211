//! Turns a scenario into steps. It sends no request.

use std::fmt;

use anyhow::{Result, bail, ensure};

use super::args::{Args, Scenario};
use super::topology::{Server, Topology, select};
use crate::local::server::Role;

/// One fault and its recovery. A step begins and ends with a healthy cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// Moves the leadership away from a server, stops and starts it, and moves a tablet's leaders back.
    Restart(Server),
    /// Kills servers one after the other, and then starts all of them.
    Kill(Vec<Server>),
    /// Kills these servers at once, and starts them.
    KillAll(Vec<Server>),
    /// Kills a tablet with `auto_failover` off, and fails over by commands.
    ManualFailover(Server),
    /// Kills all tablets with `auto_failover` off, and recovers each partition by commands.
    ManualRecovery(Vec<Server>),
}

impl Step {
    /// Returns whether the step interrupts the service on purpose.
    pub(crate) fn is_outage(&self) -> bool {
        match self {
            Self::Restart(_) => false,
            Self::Kill(servers) => servers.len() > 1,
            Self::KillAll(_) | Self::ManualFailover(_) | Self::ManualRecovery(_) => true,
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Restart(server) => write!(f, "restart {server}"),
            Self::Kill(servers) => {
                let names: Vec<String> = servers.iter().map(Server::to_string).collect();
                write!(f, "kill {}", names.join(", then "))
            }
            Self::KillAll(servers) => write!(f, "kill all {} servers", servers.len()),
            Self::ManualFailover(tablet) => write!(f, "kill {tablet}, and fail over manually"),
            Self::ManualRecovery(_) => f.write_str("kill all tablets, and recover manually"),
        }
    }
}

/// Returns the steps of all rounds.
pub(crate) fn steps(args: &Args, topology: &Topology) -> Result<Vec<Step>> {
    ensure!(
        !topology.active_tablets().is_empty(),
        "the cluster has no tablet for the drill's table: start one"
    );
    ensure!(
        topology.auto_failover || args.scenario != Scenario::KillTablet,
        "with auto_failover off, a killed tablet's partitions get no new leader: turn it on, or run manual-failover"
    );

    let candidates = match args.scenario {
        Scenario::RollingRestart | Scenario::KillAll => topology.servers.clone(),
        Scenario::KillTablet | Scenario::ManualFailover => topology.active_tablets(),
        Scenario::KillNameserver => topology.with_role(Role::Nameserver),
        Scenario::Cleanup => bail!("cleanup has no steps"),
    };
    let mut targets = select(candidates, &args.servers)?;
    let nameservers = topology.with_role(Role::Nameserver).len();
    let stops_one_nameserver = args.scenario != Scenario::KillAll
        && targets.iter().any(|server| server.role == Role::Nameserver);
    ensure!(
        !stops_one_nameserver
            || nameservers >= 3
            || (nameservers == 1 && args.allow_single_replica),
        "the nameservers would lose their quorum: use three, or a single one with --allow-single-replica"
    );

    let down = usize::from(args.down);
    ensure!(
        down <= targets.len(),
        "--down must be at most {}, the number of tablets",
        targets.len()
    );

    let mut steps = Vec::new();
    for _ in 0..args.rounds {
        match args.scenario {
            Scenario::RollingRestart => steps.extend(targets.iter().cloned().map(Step::Restart)),
            Scenario::KillAll => steps.push(Step::KillAll(targets.clone())),
            // A scenario with an outage has one fault per round, and each round begins with another tablet.
            Scenario::KillTablet if down > 1 => {
                steps.push(Step::Kill(targets[..down].to_vec()));
                targets.rotate_left(1);
            }
            Scenario::ManualFailover => {
                steps.push(Step::ManualFailover(targets[0].clone()));
                targets.rotate_left(1);
                if args.manual_recovery {
                    steps.push(Step::ManualRecovery(topology.with_role(Role::Tablet)));
                }
            }
            Scenario::KillTablet | Scenario::KillNameserver | Scenario::Cleanup => {
                steps.extend(targets.iter().map(|server| Step::Kill(vec![server.clone()])));
            }
        }
    }
    Ok(steps)
}

/// Formats steps as a numbered list.
pub(crate) fn format(steps: &[impl fmt::Display]) -> String {
    steps.iter().zip(1..).map(|(step, number)| format!("{number:>4}. {step}\n")).collect()
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;
    use crate::invocation::parser_of;

    fn plan(line: &str, auto_failover: bool) -> Result<Vec<String>> {
        let words = format!("drill {line} --nameservers n:1");
        let matches = parser_of("drill").unwrap().try_get_matches_from(words.split(' '))?;
        let servers = ["n:1", "a:1", "b:1", "old:1"].map(|endpoint| {
            Server::new(if endpoint == "n:1" { Role::Nameserver } else { Role::Tablet }, endpoint)
        });
        let topology =
            Topology { servers: servers.to_vec(), drained: vec!["old:1".into()], auto_failover };

        let steps = steps(&Args::from_arg_matches(&matches)?, &topology)?;
        let label = |step: &Step| format!("{step}{}", if step.is_outage() { "!" } else { "" });
        Ok(steps.iter().map(label).collect())
    }

    #[test]
    fn scenarios_have_their_steps_and_declare_outages() {
        for (line, expected) in [
            ("kill-tablet", &["kill tablet a:1", "kill tablet b:1"][..]),
            ("kill-nameserver --allow-single-replica", &["kill nameserver n:1"]),
            ("kill-all", &["kill all 4 servers!"]),
            (
                "rolling-restart --servers old:1,n:1 --allow-single-replica",
                &["restart nameserver n:1", "restart tablet old:1"],
            ),
            (
                "kill-tablet --down 2 --rounds 2",
                &["kill tablet a:1, then tablet b:1!", "kill tablet b:1, then tablet a:1!"],
            ),
            (
                "manual-failover --manual-recovery",
                &[
                    "kill tablet a:1, and fail over manually!",
                    "kill all tablets, and recover manually!",
                ],
            ),
        ] {
            assert_eq!(plan(line, true).unwrap(), expected, "{line}");
        }
    }

    #[test]
    fn impossible_plans_are_refused_with_a_remedy() {
        for (line, auto_failover, remedy) in [
            ("kill-tablet", false, "run manual-failover"),
            ("kill-nameserver", true, "--allow-single-replica"),
            ("kill-tablet --down 3", true, "at most 2"),
            ("kill-tablet --servers n:1", true, "some of these: a:1, b:1"),
        ] {
            let error = plan(line, auto_failover).unwrap_err().to_string();
            assert!(error.contains(remedy), "{line}: {error}");
        }
    }
}
