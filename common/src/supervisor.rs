//! Detects what has started this server, so that `stela doctor` can suggest commands that work there.

use std::sync::LazyLock;

use crate::fs;

/// The system that starts and stops a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Supervisor {
    /// The server runs in a pod.
    Kubernetes,
    /// The server runs as the unit `stela-nameserver` or `stela-tablet`.
    Systemd,
    /// The deployment scripts have started the server.
    Scripts,
    /// The server was started in any other way.
    Other,
}

impl Supervisor {
    /// Returns the supervisor of this process.
    #[must_use]
    pub fn current() -> Self {
        static CURRENT: LazyLock<Supervisor> = LazyLock::new(|| {
            let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
            Supervisor::detect(|name| std::env::var_os(name).is_some(), &cgroups)
        });
        *CURRENT
    }

    /// Derives the supervisor from the environment variables and the contents of `/proc/self/cgroup`.
    fn detect(is_set: impl Fn(&str) -> bool, cgroups: &str) -> Self {
        let mut groups = cgroups.lines().filter_map(|line| line.rsplit('/').next());
        let is_shipped_unit = match groups.rfind(|group| group.ends_with(".service")) {
            Some(unit) => ["stela-nameserver.service", "stela-tablet.service"].contains(&unit),
            // A cgroup namespace hides the name of the unit.
            None => is_set("NOTIFY_SOCKET"),
        };

        if is_set("STARTED_BY_STELA_SCRIPTS") {
            Self::Scripts
        } else if is_shipped_unit {
            Self::Systemd
        } else if is_set("KUBERNETES_SERVICE_HOST") {
            Self::Kubernetes
        } else {
            Self::Other
        }
    }

    /// Returns the label of the metric `stela_supervisor_info`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Kubernetes => "kubernetes",
            Self::Systemd => "systemd",
            Self::Scripts => "scripts",
            Self::Other => "other",
        }
    }

    /// Parses the result of [`name`](Self::name).
    #[must_use]
    pub fn from_name(name: &str) -> Self {
        let supervisors = [Self::Kubernetes, Self::Systemd, Self::Scripts];
        supervisors.into_iter().find(|supervisor| supervisor.name() == name).unwrap_or(Self::Other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_shipped_units_count_as_systemd() {
        for (variable, cgroups, expected) in [
            ("", "0::/system.slice/stela-tablet.service\n", Supervisor::Systemd),
            ("NOTIFY_SOCKET", "0::/\n", Supervisor::Systemd),
            ("NOTIFY_SOCKET", "0::/system.slice/runner.service\n", Supervisor::Other),
            ("INVOCATION_ID", "0::/user@1000.service/terminal.scope\n", Supervisor::Other),
            ("KUBERNETES_SERVICE_HOST", "0::/\n", Supervisor::Kubernetes),
            ("STARTED_BY_STELA_SCRIPTS", "", Supervisor::Scripts),
        ] {
            assert_eq!(Supervisor::detect(|name| name == variable, cgroups), expected, "{cgroups}");
            assert_eq!(Supervisor::from_name(expected.name()), expected);
        }
    }
}
