//! Suggests how to start servers that are down, in the way that their cluster is deployed.

use stela_common::supervisor::Supervisor;

use super::{Facts, Finding, MAX_LISTED_NAMES, quoted};

impl Finding {
    /// Adds the commands that start these servers, and says where to run them. `role` is `nameserver` or `tablet`.
    pub(super) fn suggest_start<'a>(
        &mut self,
        facts: &Facts,
        role: &str,
        endpoints: impl IntoIterator<Item = &'a String>,
    ) {
        let endpoints: Vec<&str> = endpoints.into_iter().map(String::as_str).collect();
        let Some(first) = endpoints.first() else { return };
        let listed = endpoints.iter().copied().take(MAX_LISTED_NAMES);

        let hint = match supervisor(facts, role, first) {
            Supervisor::Kubernetes => {
                self.commands.extend(listed.flat_map(pod_commands));
                self.commands.dedup();
                "Kubernetes restarts a pod automatically, so find out what prevents that"
            }
            Supervisor::Systemd => {
                let start = |endpoint| {
                    format!(
                        "sudo systemctl start stela-{role}  # on {}",
                        host(endpoint).escape_debug()
                    )
                };
                self.commands.extend(listed.map(start));
                &format!("journalctl -u stela-{role} shows why a {role} has stopped")
            }
            Supervisor::Scripts => {
                let arguments: Vec<String> = endpoints.iter().copied().map(quoted).collect();
                self.suggest(format!("deploy/start-all.sh {}", arguments.join(" ")));
                "run the script where you started the cluster"
            }
            Supervisor::Other => &format!(
                "to start a {role}, run its previous command, service or container with the same data directory"
            ),
        };
        self.remedy += &format!("; {hint}");
    }
}

/// Infers the supervisor of a server that cannot be asked: from its address, or else from the most similar server.
fn supervisor(facts: &Facts, role: &str, endpoint: &str) -> Supervisor {
    if pod_and_namespace(endpoint).is_some() {
        return Supervisor::Kubernetes;
    }

    let reports = facts.answering_servers().filter_map(|(other, metrics)| {
        // Sharing the host counts most, and sharing the role breaks ties.
        let similarity =
            (host(other) == host(endpoint), metrics.label("stela_info", "role") == Some(role));
        Some((similarity, metrics.label("stela_supervisor_info", "kind")?))
    });
    reports.max().map_or(Supervisor::Other, |(_, name)| Supervisor::from_name(name))
}

fn pod_commands(endpoint: &str) -> Vec<String> {
    let Some((pod, namespace)) = pod_and_namespace(endpoint) else {
        return vec!["kubectl get pods --all-namespaces --output wide".into()];
    };
    let command =
        |action| format!("kubectl --namespace {} {action} {}", quoted(namespace), quoted(pod));
    vec![command("describe pod"), command("logs --tail=20")]
}

/// Parses the address of a pod of a stateful set, which begins with `POD.SERVICE.NAMESPACE.svc`.
fn pod_and_namespace(endpoint: &str) -> Option<(&str, &str)> {
    let labels: Vec<&str> = host(endpoint).split('.').collect();
    let [pod, _, namespace, "svc", ..] = labels[..] else { return None };
    let (_, ordinal) = pod.rsplit_once('-')?;
    ordinal.parse::<u32>().is_ok().then_some((pod, namespace))
}

fn host(endpoint: &str) -> &str {
    endpoint.rsplit_once(':').map_or(endpoint, |(host, _)| host)
}
